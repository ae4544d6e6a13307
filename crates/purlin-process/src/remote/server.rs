//! Decodes messages from other nodes and passes them to a server.

use std::time::Duration;

use purlin_core::Instant;
use purlin_guard::{Completion, Permit, Refusal};
use serde::{Serialize, de::DeserializeOwned};

use super::encode::{Reply, signature};
use crate::{
    CallError, Consumed, Context, DecodeError, Envelope, Handle, Inbound, Message, MessageKind,
    ReplyTo, Response, Server, Undelivered,
    guarded::method_completion,
    mailbox::envelope::{Body, HandlerFuture, QueuedMessage, no_deadline},
    shape::{self, ReplyForm},
    system::System,
};

/// A message that can be sent between nodes. Implemented for every message that is serializable and
/// has a serializable reply.
pub trait RemoteMessage:
    Message<Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned
{
}

impl<M> RemoteMessage for M where
    M: Message<Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned
{
}

/// A server that can decode its messages, so that other nodes can send to it.
///
/// `#[server]` generates the implementation. To write it manually:
///
/// ```
/// # use purlin_process::{Context, Envelope, ExitReason, Handle, Inbound, Message, MessageKind, RemoteServer, Server, Undelivered};
/// # struct Counter(u64);
/// # #[derive(serde::Serialize, serde::Deserialize)] struct Add(u64);
/// # impl Message for Add { type Reply = u64; const NAME: &'static str = "Counter.add"; }
/// # impl Server for Counter {
/// #     const KIND: &'static str = "Counter";
/// #     type Args = u64;
/// #     async fn init(start: u64, _ctx: &mut Context<Self>) -> Result<Self, ExitReason> { Ok(Counter(start)) }
/// # }
/// # impl Handle<Add> for Counter {
/// #     async fn handle(&mut self, add: Add, _ctx: &mut Context<Self>) -> u64 { self.0 += add.0; self.0 }
/// # }
/// impl RemoteServer for Counter {
///     fn receive(kind: MessageKind, payload: &[u8], inbound: Inbound)
///         -> Result<Envelope<Self>, Undelivered>
///     {
///         match kind {
///             Add::KIND => inbound.decode::<Self, Add>(payload),
///             _ => Err(inbound.unknown::<Self>(kind)),
///         }
///     }
/// }
/// ```
pub trait RemoteServer: Server {
    /// Decodes one message.
    ///
    /// # Errors
    /// The error holds `inbound`, so that the sender can be notified.
    fn receive(
        kind: MessageKind,
        payload: &[u8],
        inbound: Inbound,
    ) -> Result<Envelope<Self>, Undelivered>;

    /// The names of the methods, for callers in another language.
    #[doc(hidden)]
    const METHODS: &'static [&'static str] = &[];

    /// Calls `visitor` with the message type of `method`, or returns it if there is no such method.
    #[doc(hidden)]
    fn select<V: MessageVisitor<Self>>(method: &str, visitor: V) -> Result<V::Output, V> {
        let _ = method;
        Err(visitor)
    }
}

/// A function over the message types of the server `S`.
#[doc(hidden)]
pub trait MessageVisitor<S: Server> {
    /// The result.
    type Output;

    /// Runs the function for `M`.
    fn visit<M: RemoteMessage>(self) -> Self::Output
    where
        S: Handle<M>;
}

impl Inbound {
    /// Decodes `payload` as a message of type `M` for a server of type `S`.
    ///
    /// # Errors
    /// [`DecodeError::Undecodable`], when bytes are missing, left over or wrong, or when the sender's types differ
    /// so that the message or each reply would lose its meaning.
    pub fn decode<S, M>(mut self, payload: &[u8]) -> Result<Envelope<S>, Undelivered>
    where
        S: Handle<M>,
        M: RemoteMessage,
    {
        match shape::read::<M>(payload, signature::<M>(), self.reply.is_some()) {
            Ok((message, form)) => {
                let bytes = message.bytes();
                let (trace, deadline) = (self.trace.take().map(Box::new), self.deadline);
                let queued: Box<dyn QueuedMessage<S>> = match self {
                    // Plain casts are by far the most common, so they use a smaller type.
                    Self { reply: None, deadline: None, consumed, .. } => {
                        Box::new(ReceivedCast { message, consumed })
                    }
                    inbound => Box::new(ReceivedMessage { message, inbound, permit: None, form }),
                };
                let deadline = deadline.unwrap_or_else(no_deadline);
                Ok(Envelope { body: Body::Cast(queued), bytes, deadline, trace })
            }
            Err(error) => Err(self.undecodable(M::KIND, format!("{}: {error}", M::NAME))),
        }
    }

    fn undecodable(self, kind: MessageKind, reason: String) -> Undelivered {
        Undelivered::new(self, DecodeError::Undecodable { kind, reason })
    }

    /// Returns the error for a message kind that `S` does not handle.
    #[must_use]
    pub fn unknown<S: Server>(self, kind: MessageKind) -> Undelivered {
        Undelivered::new(self, DecodeError::UnknownMessage { kind, server: S::KIND })
    }
}

/// A plain cast from another node, waiting in a mailbox.
struct ReceivedCast<M> {
    message: M,
    consumed: Option<Consumed>,
}

impl<S: Handle<M>, M: Message> QueuedMessage<S> for ReceivedCast<M> {
    fn handle<'a>(
        self: Box<Self>,
        server: &'a mut S,
        ctx: &'a mut Context<S>,
    ) -> Option<HandlerFuture<'a>> {
        let Self { message, consumed } = *self;
        drop(consumed);
        let message = server.handle_now(message, ctx).err()?;
        Some(Box::pin(async move {
            drop(server.handle(message, ctx).await);
        }))
    }

    fn fail(self: Box<Self>, _error: CallError) {}

    fn name(&self) -> &'static str {
        M::NAME
    }
}

/// A message from another node, waiting in a mailbox.
struct ReceivedMessage<M> {
    message: M,
    inbound: Inbound,
    permit: Option<Box<Permit>>,
    form: ReplyForm,
}

impl<S: Handle<M>, M: RemoteMessage> QueuedMessage<S> for ReceivedMessage<M> {
    fn handle<'a>(
        self: Box<Self>,
        server: &'a mut S,
        ctx: &'a mut Context<S>,
    ) -> Option<HandlerFuture<'a>> {
        let Self { message, inbound: Inbound { reply, consumed, deadline, .. }, permit, form } =
            *self;
        drop(consumed);
        let caller = RemoteCaller { permit, reply };
        let remaining = deadline.map_or(Duration::MAX, |deadline| deadline - ctx.now());
        if remaining.is_zero() {
            // The caller has already timed out. Only its node knows the timeout, so report zero.
            caller.answer(ctx, true, Response::Failed(&CallError::Expired(Duration::ZERO)));
            return None;
        }
        let is_late = move |ctx: &Context<S>| deadline.is_some_and(|at| at <= ctx.now());
        match server.handle_now(message, ctx) {
            Ok(value) => {
                let is_late = remaining < SYNC_HANDLER_MAX && is_late(ctx);
                caller.answer(ctx, is_late, Response::Reply(&Reply(&value, form)));
                None
            }
            Err(message) => Some(Box::pin(async move {
                let value = server.handle(message, ctx).await;
                caller.answer(ctx, is_late(ctx), Response::Reply(&Reply(&value, form)));
            })),
        }
    }

    fn admit(&mut self, system: &System, deadline: &mut Instant) -> Result<(), Refusal> {
        if let Some(guard) = system.guard_of::<M>() {
            self.permit = Some(Box::new(guard.admit()?));
            *deadline = (system.clock.now() + guard.attempt_timeout()).min(*deadline);
            self.inbound.deadline = Some(*deadline);
        }
        Ok(())
    }

    fn fail(self: Box<Self>, error: CallError) {
        if let Some(permit) = self.permit {
            permit.finish(method_completion(&error));
        }
        self.inbound.refuse(error);
    }

    fn name(&self) -> &'static str {
        M::NAME
    }
}

/// A synchronous handler is assumed to finish within this time, which saves a clock reading.
const SYNC_HANDLER_MAX: Duration = Duration::from_secs(1);

/// The caller of the message that is being handled.
struct RemoteCaller {
    permit: Option<Box<Permit>>,
    reply: Option<ReplyTo>,
}

impl RemoteCaller {
    fn answer<S: Server>(self, ctx: &Context<S>, is_late: bool, response: Response<'_>) {
        // End the permit first, so that it is free when the caller's next request arrives.
        if let Some(permit) = self.permit {
            permit.finish(if is_late { Completion::Late } else { Completion::Success });
        }
        if let Some(reply) = self.reply {
            ctx.count_served(is_late);
            reply.answer(response);
        }
    }
}
