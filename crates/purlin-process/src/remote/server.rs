//! Decodes messages from other nodes and passes them to a server.

use std::time::Duration;

use serde::{Serialize, de::DeserializeOwned};

use crate::{
    CallError, Consumed, Context, DecodeError, Envelope, Handle, Inbound, Message, MessageKind,
    ReplyTo, Response, Server, Undelivered,
    mailbox::envelope::{Body, HandlerFuture, QueuedMessage, no_deadline},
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
}

impl Inbound {
    /// Decodes `payload` as a message of type `M` for a server of type `S`.
    ///
    /// # Errors
    /// [`DecodeError::Undecodable`], when bytes are missing, left over or wrong.
    pub fn decode<S, M>(mut self, payload: &[u8]) -> Result<Envelope<S>, Undelivered>
    where
        S: Handle<M>,
        M: RemoteMessage,
    {
        match postcard::take_from_bytes::<M>(payload) {
            Ok((message, [])) => {
                let bytes = message.bytes();
                let (trace, deadline) = (self.trace.take().map(Box::new), self.deadline);
                let queued: Box<dyn QueuedMessage<S>> = match self {
                    // Plain casts are by far the most common, so they use a smaller type.
                    Self { reply: None, deadline: None, consumed, .. } => {
                        Box::new(ReceivedCast { message, consumed })
                    }
                    inbound => Box::new(ReceivedMessage { message, inbound }),
                };
                let deadline = deadline.unwrap_or_else(no_deadline);
                Ok(Envelope { body: Body::Cast(queued), bytes, deadline, trace })
            }
            Ok((_, rest)) => {
                Err(self.undecodable(M::KIND, format!("{} bytes are left over", rest.len())))
            }
            Err(error) => Err(self.undecodable(M::KIND, error.to_string())),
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
}

impl<S: Handle<M>, M: RemoteMessage> QueuedMessage<S> for ReceivedMessage<M> {
    fn handle<'a>(
        self: Box<Self>,
        server: &'a mut S,
        ctx: &'a mut Context<S>,
    ) -> Option<HandlerFuture<'a>> {
        let Self { message, inbound: Inbound { reply, consumed, deadline, .. } } = *self;
        drop(consumed);
        if deadline.is_some_and(|deadline| deadline <= ctx.now()) {
            // The caller has already timed out. Only its node knows the timeout, so report zero.
            if let Some(reply) = reply {
                reply.answer(Response::Failed(&CallError::Expired(Duration::ZERO)));
            }
            return None;
        }
        match server.handle_now(message, ctx) {
            Ok(value) => {
                if let Some(reply) = reply {
                    reply.answer(Response::Reply(&value));
                }
                None
            }
            Err(message) => Some(Box::pin(handle_and_reply(server, ctx, message, reply))),
        }
    }

    fn fail(self: Box<Self>, error: CallError) {
        self.inbound.refuse(error);
    }

    fn name(&self) -> &'static str {
        M::NAME
    }
}

async fn handle_and_reply<S: Handle<M>, M: RemoteMessage>(
    server: &mut S,
    ctx: &mut Context<S>,
    message: M,
    reply: Option<ReplyTo>,
) {
    let value = server.handle(message, ctx).await;
    if let Some(reply) = reply {
        reply.answer(Response::Reply(&value));
    }
}
