//! Errors from subscribing and publishing.

use std::time::Duration;

use purlin_core::NodeId;

use crate::{
    delivery::Published, message::HeadersError, options::METADATA_BYTES_MAX, topic::TopicError,
};

/// Why subscribing failed. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The pattern is invalid. Correct it.
    #[error(transparent)]
    Topic(#[from] TopicError),
    /// The node has as many subscriptions as [`crate::Limits::subscriptions_max`] allows. End
    /// some, or subscribe once and share.
    #[error("this node already has its limit of {limit} subscriptions")]
    TooMany {
        /// The limit.
        limit: usize,
    },
    /// The metadata is above [`METADATA_BYTES_MAX`]; shorten it.
    #[error("subscription metadata of {bytes} bytes exceeds limit {METADATA_BYTES_MAX}")]
    Metadata {
        /// The metadata's size in bytes.
        bytes: usize,
    },
    /// The node is shutting down; subscribe on another.
    #[error("pubsub was shut down")]
    ShutDown,
}

purlin_core::outcomes!(SubscribeError {
    Topic | Metadata => NotDone, GiveUp;
    TooMany | ShutDown => NotDone, RetryElsewhere(None);
});

/// Why a publish was refused or did not reach all receivers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The topic is invalid. Correct it. Nothing was sent.
    #[error(transparent)]
    Topic(#[from] TopicError),
    /// The headers exceed their limits. Shorten them. Nothing was sent.
    #[error(transparent)]
    Headers(#[from] HeadersError),
    /// The payload is above [`crate::Limits::message_bytes_max`]; split it, or send a reference.
    /// Nothing was sent.
    #[error("payload of {bytes} bytes exceeds limit {limit}")]
    TooLarge {
        /// The payload's size in bytes.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// A typed value could not be encoded. Nothing was sent.
    #[error("cannot encode a value for topic {topic}: {reason}")]
    Encode {
        /// The target topic.
        topic: String,
        /// The encoder's error message.
        reason: String,
    },
    /// Some receivers stayed full until the timeout. The others have the message, so a retry gives
    /// them a duplicate.
    #[error(
        "{} of the receivers stayed full for {within:?}{mark}",
        published.full,
        mark = self.outcome().mark()
    )]
    Full {
        /// The delivery counts. `full` is the number of receivers that stayed full.
        published: Published,
        /// The timeout that elapsed.
        within: Duration,
    },
    /// The target node is not connected. Nothing was sent.
    #[error("{0} is not a connected peer")]
    NotAPeer(NodeId),
    /// The node is shutting down. Nothing was sent.
    #[error("pubsub was shut down")]
    ShutDown,
}

purlin_core::outcomes!(PublishError {
    // Some receivers may have the message.
    Full { published, .. } if published.subscribers + published.nodes > 0
        => Unknown, SameRequestIdOnly;
    Full | NotAPeer => NotDone, Retry;
    ShutDown => NotDone, RetryElsewhere(None);
    Topic | Headers | TooLarge | Encode => NotDone, GiveUp;
});
