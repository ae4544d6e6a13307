//! Messages, and the traits that define a server.
//!
//! A server handles each message type with its own reply type, checked when the *caller* is
//! compiled: `cart.call(AddItem { .. })` exists only if `Cart: Handle<AddItem>`.

use std::future::Future;

use purlin_guard::Policy;

use crate::{Context, ExitReason};

mod info;
mod kind;

pub use info::Info;
pub use kind::MessageKind;

/// A message that can be sent to a process, with its reply type.
pub trait Message: Send + Sized + 'static {
    /// What a call with this message returns. A cast drops it.
    type Reply: Send + 'static;

    /// The message's name on the wire and in introspection, such as `Cart.add_item`.
    const NAME: &'static str;

    /// The message's kind on the wire.
    const KIND: MessageKind = MessageKind::of(Self::NAME);

    /// Creates the policy of the guard that admits calls with this message to a mailbox.
    ///
    /// Each node has one such guard, named [`Message::NAME`], for all its processes. A call holds
    /// its permit until it has been handled. Every reply in time is a success, whatever its value.
    /// Casts are not guarded.
    const GUARD_POLICY: Option<fn() -> Policy> = None;

    /// How many bytes the message holds, for the mailbox's bound in bytes.
    ///
    /// The default is the size of the value itself; messages that own large buffers add those.
    /// Messages from other nodes count with their encoded size instead when that is larger.
    fn bytes(&self) -> usize {
        size_of::<Self>()
    }
}

/// The state and lifecycle callbacks of a process. `#[server]` implements this trait.
///
/// One task runs all callbacks of a process sequentially, so `&mut self` needs no lock. A panic in
/// any callback makes the process exit with [`ExitReason::Panicked`]. It affects no other task or
/// process, except linked processes.
///
/// Use a process for concurrency, fault isolation or lifetime management, not to group functions.
///
/// ```
/// # mod purlin { pub use purlin_process as process; }
/// use purlin::process::{Context, ExitReason, Handle, Message, Processes, Server, SpawnOptions};
///
/// struct Counter(u64);
/// struct Add(u64);
///
/// impl Message for Add {
///     type Reply = u64;
///     const NAME: &'static str = "Counter.add";
/// }
/// impl Server for Counter {
///     const KIND: &'static str = "Counter";
///     type Args = u64;
///     async fn init(start: u64, _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
///         Ok(Counter(start))
///     }
/// }
/// impl Handle<Add> for Counter {
///     async fn handle(&mut self, add: Add, _ctx: &mut Context<Self>) -> u64 {
///         self.0 += add.0;
///         self.0
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// let processes = Processes::for_tests();
/// let counter = processes.spawn::<Counter>(40, SpawnOptions::default()).await.unwrap();
/// assert_eq!(counter.call(Add(2)).await, Ok(42));
/// # }
/// ```
pub trait Server: Send + Sized + 'static {
    /// What kind of server this is, for introspection, logs and metrics.
    const KIND: &'static str;

    /// The arguments of [`Server::init`]. A supervisor creates new ones for every restart.
    type Args: Send + 'static;

    /// Creates the state. The mailbox accepts messages as soon as the process is spawned, but they
    /// are handled only after this returns.
    ///
    /// # Errors
    /// The process exits with the returned reason, and the spawning caller receives it as
    /// [`SpawnError::Init`](crate::SpawnError::Init).
    fn init(
        args: Self::Args,
        ctx: &mut Context<Self>,
    ) -> impl Future<Output = Result<Self, ExitReason>> + Send;

    /// Handles notifications, such as timers and exits of linked or monitored processes. The
    /// default drops them.
    fn info(&mut self, info: Info, ctx: &mut Context<Self>) -> impl Future<Output = ()> + Send {
        let _ = ctx;
        tracing::trace!(server = Self::KIND, ?info, "info without a handler");
        std::future::ready(())
    }

    /// Cleans up: the last callback, on every exit but a kill and a failed `init`.
    ///
    /// After a panic the state is as the panic left it. Bounded by
    /// [`SpawnOptions::terminate_within`](crate::SpawnOptions::terminate_within).
    fn terminate(
        &mut self,
        reason: &ExitReason,
        ctx: &mut Context<Self>,
    ) -> impl Future<Output = ()> + Send {
        let _ = (reason, ctx);
        std::future::ready(())
    }

    /// Describes the state in one or two human-readable lines, on request. It runs between two
    /// messages, so keep it cheap. Do not include secrets.
    fn summary(&self) -> String {
        String::new()
    }
}

/// A [`Server`] that handles messages of type `M`.
pub trait Handle<M: Message>: Server {
    /// Handles one message and returns the reply. The reply to a cast is dropped.
    ///
    /// The future may be dropped at an await point when the process is killed or a linked
    /// process fails: keep the state consistent across awaits.
    fn handle(
        &mut self,
        message: M,
        ctx: &mut Context<Self>,
    ) -> impl Future<Output = M::Reply> + Send;

    /// Handles one message synchronously, or returns it to be handled asynchronously.
    ///
    /// This fast path for handlers that never await avoids boxing a future, which is a large share
    /// of the cost of a message. `#[server]` generates it for methods that are not `async`. The
    /// default returns the message.
    ///
    /// # Errors
    /// Returns the unchanged message, which is then passed to [`Handle::handle`].
    fn handle_now(&mut self, message: M, ctx: &mut Context<Self>) -> Result<M::Reply, M> {
        let _ = ctx;
        Err(message)
    }
}
