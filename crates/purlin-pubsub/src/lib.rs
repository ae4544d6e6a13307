//! Publish and subscribe across the nodes of a cluster.
//!
//! One process per topic that sends everything to every node has two costs under load: every node
//! receives the traffic of a single subscriber, and one task limits the throughput of a hot topic.
//! Here each node announces the topics that it has subscribers for (`interest`), so a message is
//! sent once to each interested node. The publisher's thread or the connection's reader delivers it
//! directly to all local subscribers, which share one copy of the bytes.
//!
//! A large cluster has no connection between most nodes. There, interest and the messages of *wide*
//! topics, which many nodes want, are relayed from neighbour to neighbour.
//!
//! Delivery is at most once, and in order per publisher while connected. Each subscriber has a
//! bounded queue and chooses what happens when it is full ([`Overflow`]).
//!
//! In reading order: [`topic`] and [`pattern`] (names), [`message`], `queue` (a subscriber's
//! bounded queue, pure) and `inbox` (its lock and waker), `subscribers` and `registry` (subscriber
//! lists and routes), `interest` (which node wants which topics, pure), `window` (per-topic flow
//! control between two nodes), `plumtree` (broadcast through relays, pure), `merge` (the order of
//! direct and relayed messages, pure), `ledger` and `counts` (lost messages, pure), `hub` (publishing,
//! delivery, incoming frames), `wire`, `transport`, `overlay` and `driver` (the I/O shells),
//! [`typed`].
//!
//! Delivery between nodes needs the default cargo feature `cluster`.

#![cfg_attr(
    not(feature = "cluster"),
    allow(dead_code, reason = "only the transport calls the code that handles peers")
)]

mod capability;
mod counts;
mod delivery;
mod deprecated;
mod driver;
mod error;
mod hub;
mod inbox;
mod interest;
mod ledger;
mod limits;
mod merge;
pub mod message;
mod metrics;
mod options;
#[cfg(feature = "cluster")]
mod overlay;
pub mod pattern;
mod peer;
mod plumtree;
mod pubsub;
mod queue;
mod registry;
mod stats;
mod subscribers;
mod subscription;
pub mod topic;
#[cfg(feature = "cluster")]
mod transport;
pub mod typed;
mod window;
mod wire;

pub use capability::PubSubCapability;
pub use delivery::{Delivery, Published};
pub use error::{PublishError, SubscribeError};
pub use limits::Limits;
pub use message::{Headers, HeadersError, Message, Publication};
pub use options::{METADATA_BYTES_MAX, SubscribeOptions, SubscriptionId};
pub use pattern::{Pattern, PatternTree};
pub use pubsub::{PubSub, TopicHandle};
pub use queue::{Closed, Overflow};
pub use stats::{PeerStats, RelayStats, Stats, SubscriptionStats, TopicStats};
pub use subscription::Subscription;
pub use topic::{TOPIC_BYTES_MAX, TOPIC_LEVELS_MAX, Topic, TopicError};
#[cfg(feature = "cluster")]
pub use transport::StartError;
pub use typed::{TypedSubscription, TypedTopic};
