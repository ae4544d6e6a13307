//! Values instead of bytes, for topics that carry one type.

use std::{
    fmt,
    marker::PhantomData,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::Stream;
use purlin_core::text::{hex, parse_hex};
use purlin_host::shape::{self, Signature, portable};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    delivery::{Delivery, Published},
    error::{PublishError, SubscribeError},
    message::{Publication, SHAPE},
    options::SubscribeOptions,
    pubsub::TopicHandle,
    queue::Closed,
    subscription::Subscription,
};

#[doc(hidden)]
#[allow(deprecated, reason = "keeps a released path")]
pub use crate::deprecated::NotA;

/// The content type of typed payloads.
pub const POSTCARD: &str = "application/postcard";

/// A longer signature would fill the headers, so the description then follows the postcard.
const HEADER_SIGNATURE_BYTES_MAX: usize = 384;

/// A topic that carries values of `T`, encoded with postcard.
///
/// Each message describes its type. A subscriber with another type reads it by the names of fields and
/// variants, and gets a [`PayloadError`] if a value would change. Publish JSON bytes for other languages.
pub struct TypedTopic<T> {
    topic: TopicHandle,
    value: PhantomData<fn() -> T>,
}

impl TopicHandle {
    /// This topic with values of `T` instead of bytes.
    #[must_use]
    pub fn typed<T: Serialize + DeserializeOwned>(self) -> TypedTopic<T> {
        TypedTopic { topic: self, value: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned> TypedTopic<T> {
    /// The topic underneath, for bytes and the other ways to publish.
    #[must_use]
    pub fn as_untyped(&self) -> &TopicHandle {
        &self.topic
    }

    /// Encodes `value` as a publication, so that headers such as a conflation key can be added.
    ///
    /// # Errors
    /// [`PublishError::Encode`].
    pub fn encode(&self, value: &T) -> Result<Publication, PublishError> {
        let own = Signature::of::<T, ()>();
        let (signature, typed) = (own.encoded(), |it| Publication::new(it).content_type(POSTCARD));
        match portable::plain(value, own) {
            Some(bytes) if signature.len() <= HEADER_SIGNATURE_BYTES_MAX => {
                Ok(typed(bytes).header(SHAPE, &hex(signature)))
            }
            // Names take several times the space of the postcard.
            Some(bytes) if bytes.len() * 4 > signature.len() => {
                Ok(typed(portable::with_signature(bytes, signature)))
            }
            _ => portable::with_names(value).map(typed).map_err(|error| PublishError::Encode {
                topic: self.topic.topic().to_string(),
                reason: error.to_string(),
            }),
        }
    }

    /// As [`crate::PubSub::publish`].
    ///
    /// # Errors
    /// As [`crate::PubSub::publish`], and [`PublishError::Encode`].
    pub fn publish(&self, value: &T) -> Result<Published, PublishError> {
        self.topic.publish(self.encode(value)?)
    }

    /// As [`crate::PubSub::publish_within`].
    ///
    /// # Errors
    /// As [`crate::PubSub::publish_within`], and [`PublishError::Encode`].
    ///
    /// # Cancel safety
    /// As [`crate::PubSub::publish_within`].
    pub async fn publish_within(
        &self,
        value: &T,
        within: Duration,
    ) -> Result<Published, PublishError> {
        self.topic.publish_within(self.encode(value)?, within).await
    }

    /// Subscribes with the default options.
    ///
    /// # Errors
    /// [`SubscribeError`]; nothing was changed.
    pub fn subscribe(&self) -> Result<TypedSubscription<T>, SubscribeError> {
        self.subscribe_with(SubscribeOptions::default())
    }

    /// Subscribes with the given options.
    ///
    /// # Errors
    /// [`SubscribeError`]; nothing was changed.
    pub fn subscribe_with(
        &self,
        options: SubscribeOptions,
    ) -> Result<TypedSubscription<T>, SubscribeError> {
        Ok(TypedSubscription {
            subscription: self.topic.subscribe_with(options)?,
            value: PhantomData,
        })
    }
}

impl<T> Clone for TypedTopic<T> {
    fn clone(&self) -> Self {
        Self { topic: self.topic.clone(), value: PhantomData }
    }
}

impl<T> fmt::Debug for TypedTopic<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TypedTopic<{}>({})", std::any::type_name::<T>(), self.topic.topic())
    }
}

/// A subscription to a topic that carries values of `T`.
pub struct TypedSubscription<T> {
    subscription: Subscription,
    value: PhantomData<fn() -> T>,
}

/// A payload cannot be decoded as `T`, because the publisher used another type. The message is
/// consumed.
#[derive(Debug, thiserror::Error)]
#[error("message on topic {} cannot be decoded as {expected}: {reason}", delivery.topic())]
pub struct PayloadError {
    /// The type that was expected.
    pub expected: &'static str,
    /// The decoder's error message.
    pub reason: String,
    /// The message.
    pub delivery: Delivery,
}

impl<T: DeserializeOwned> TypedSubscription<T> {
    /// Waits for the next value, with the message it came in; `None` once the subscription has
    /// ended.
    ///
    /// # Errors
    /// [`PayloadError`] if the payload cannot be decoded as `T`. The next call continues with the
    /// next message.
    ///
    /// # Cancel safety
    /// Dropping the future loses no message.
    pub async fn recv(&mut self) -> Option<Result<(T, Delivery), PayloadError>> {
        self.subscription.recv().await.map(decode)
    }

    /// The subscription underneath.
    #[must_use]
    pub fn as_untyped(&self) -> &Subscription {
        &self.subscription
    }

    /// Returns why the subscription ended, if it has.
    #[must_use]
    pub fn closed(&self) -> Option<Closed> {
        self.subscription.closed()
    }
}

impl<T: DeserializeOwned> Stream for TypedSubscription<T> {
    type Item = Result<(T, Delivery), PayloadError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Pin::new(&mut self.subscription).poll_next(cx).map(|next| next.map(decode))
    }
}

fn read<T: DeserializeOwned>(delivery: &Delivery) -> Result<T, shape::Error> {
    let signature = delivery.headers().get(SHAPE).map(|it| parse_hex(it).unwrap_or_default());
    portable::read(delivery.payload(), signature.as_deref())
}

fn decode<T: DeserializeOwned>(delivery: Delivery) -> Result<(T, Delivery), PayloadError> {
    match read(&delivery) {
        Ok(value) => Ok((value, delivery)),
        Err(error) => Err(PayloadError {
            expected: std::any::type_name::<T>(),
            reason: error.to_string(),
            delivery,
        }),
    }
}

impl<T> fmt::Debug for TypedSubscription<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TypedSubscription<{}>({:?})", std::any::type_name::<T>(), self.subscription)
    }
}
