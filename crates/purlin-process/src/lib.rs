//! Processes: stateful message handlers with fault isolation and supervised restarts.
//!
//! A plain task with a channel does not report panics to its supervisor or its waiting callers, and
//! has no policy for overload, cancelled calls or node shutdown. Purlin's processes handle these
//! cases in the style of Erlang/OTP's `gen_server` and `supervisor`, with typed messages, bounded
//! mailboxes, deadlines, links, monitors, exit reasons and supervision trees.
//!
//! # How to use it
//! ```
//! # mod purlin { pub use purlin_process as process; }
//! use std::collections::BTreeMap;
//! use purlin::process::{ChildSpec, Processes, SpawnOptions, Strategy, SupervisorSpec};
//!
//! struct Cart {
//!     items: BTreeMap<String, u32>,
//! }
//!
//! # /*
//! #[purlin::server]
//! # */
//! # #[purlin_process::server(crate = "::purlin_process")]
//! impl Cart {
//!     #[init]
//!     fn open() -> Self {
//!         Self { items: BTreeMap::new() }
//!     }
//!
//!     /// Adds `count` of `sku` and returns its new quantity.
//!     #[call]
//!     fn add_item(&mut self, sku: String, count: u32) -> u32 {
//!         let have = self.items.entry(sku).or_default();
//!         *have += count;
//!         *have
//!     }
//!
//!     #[cast]
//!     fn clear(&mut self) {
//!         self.items.clear();
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let processes = Processes::for_tests();
//!
//! // Spawn a process. Its handle works on this node and on other nodes.
//! let cart = CartHandle::spawn(&processes).await?;
//! assert_eq!(cart.add_item("oak-beam".to_owned(), 2).await?, 2);
//! cart.clear().await?;
//!
//! // A supervisor restarts a failed process, at most three times in five seconds.
//! let child = ChildSpec::remote_server::<Cart>("cart", || ()).options(SpawnOptions::named("cart"));
//! let shop = processes.supervise(SupervisorSpec::new(Strategy::OneForOne).child(child)).await?;
//! let cart = CartHandle::from(processes.whereis::<Cart>("cart").ok_or("no cart")?);
//! assert_eq!(cart.add_item("nail".to_owned(), 40).await?, 40);
//! shop.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! The macro is optional: you can implement [`Server`] and [`Handle`] directly.
//!
//! The modules that do not depend on a server's type ([`AnyProcess`], the registry, the system and
//! the context) never import those that do (the mailbox, [`ProcessRef`] and the task).
//!
//! In reading order:
//! - [`message`]: [`Message`], [`Server`], [`Handle`], [`Info`]; [`id`]: process identifiers
//! - [`process`]: spawning, [`ProcessRef`] and the process task; [`context`]: the API for callbacks
//! - [`mailbox`]: the bounded queue; [`call`]: local calls; [`deadline`]: call timeouts
//! - [`exit`], [`link`], [`timer`]: exit reasons, links and monitors, and timers
//! - [`system`]: all [`Processes`] of a node; [`registry`]: their names; [`introspect`]: listings
//! - [`supervisor`]: restarting failed processes
//! - [`visit`]: a closure as a message
//! - [`remote`], [`address`]: the interface to processes on other nodes
//! - [`deploy`]: a test that finds an unsafe change of a type

pub mod address;
pub mod call;
pub mod context;
pub mod deadline;
pub mod deploy;
mod deprecated;
pub mod error;
pub mod exit;
mod guarded;
pub mod id;
pub mod introspect;
pub mod link;
pub mod mailbox;
pub mod message;
pub mod process;
pub mod registry;
pub mod remote;
#[doc(hidden)]
pub use purlin_core::shape;
mod small_map;
pub mod supervisor;
pub mod system;
pub mod timer;
#[doc(hidden)]
pub mod visit;

pub use address::Address;
pub use call::{CALL_WITHIN, Call};
pub use context::Context;
pub use deadline::Swept;
pub use error::{CallError, Callee, CastError, SpawnError};
pub use exit::{ExitReason, IntoExitReason};
pub use id::{MonitorId, Pid, ProcessId};
pub use introspect::{ProcessInfo, SummaryError};
pub use link::{DownSink, Monitored, Unwatch};
pub use mailbox::{Envelope, MailboxLimits, Overload};
pub use message::{Handle, Info, Message, MessageKind, Server};
pub use process::{AnyProcess, Phase, ProcessRef, SpawnOptions};
#[doc(hidden)]
pub use purlin_guard as guard;
pub use purlin_macros::server;
pub use registry::{Metadata, RegisterError, Registration, Registry};
pub use remote::{
    ConsumeRoute, Consumed, DecodeError, Encode, EncodeError, Inbound, Outbound, RemoteMessage,
    RemoteRef, RemoteServer, RemoteTarget, ReplyRoute, ReplySlot, ReplyTo, Response, Target,
    Undelivered, current_trace, with_trace,
};
pub use supervisor::{
    Backoff, ChildCounts, ChildError, ChildInfo, ChildSpec, ChildState, Intensity, Restart,
    Shutdown, Strategy, Supervisor, SupervisorRef, SupervisorSpec,
};
pub use system::{InboundCounts, ProcessLimits, Processes, ShutdownReport};
pub use visit::Visit;

#[doc(hidden)]
#[allow(deprecated, reason = "keeps a released path")]
pub use crate::deprecated::Answer;

/// Support for the code that `#[server]` generates. Do not use it directly.
#[doc(hidden)]
pub mod __private {
    pub use serde;

    pub use crate::{
        guarded::{CloneField, Field, UncloneableField, call_guarded},
        remote::MessageVisitor,
    };

    /// Estimates the heap bytes of a message field from its type, using autoref specialization.
    /// Method lookup on `&&Heap` selects the trait: it tries the receiver as is, then with one more
    /// reference, then with one fewer.
    #[derive(Debug)]
    pub struct Heap<'a, T>(pub &'a T);

    /// The heap size of strings and byte buffers.
    pub trait HeapOfBytes {
        /// The bytes owned.
        fn heap_bytes(&self) -> usize;
    }

    impl<T: AsRef<[u8]>> HeapOfBytes for &Heap<'_, T> {
        fn heap_bytes(&self) -> usize {
            self.0.as_ref().len()
        }
    }

    /// The heap size of vectors, excluding memory that their elements own.
    pub trait HeapOfItems {
        /// The bytes owned.
        fn heap_bytes(&self) -> usize;
    }

    impl<T> HeapOfItems for &&Heap<'_, Vec<T>> {
        fn heap_bytes(&self) -> usize {
            self.0.len() * size_of::<T>()
        }
    }

    /// The fallback for all other types.
    pub trait HeapUnknown {
        /// Returns 0, because the heap size is unknown.
        fn heap_bytes(&self) -> usize {
            0
        }
    }

    impl<T> HeapUnknown for Heap<'_, T> {}
}
