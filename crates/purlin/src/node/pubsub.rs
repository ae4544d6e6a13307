//! Feature `pubsub`: topics.

use purlin_pubsub::{PubSub, PubSubCapability};

use super::Node;

impl Node {
    /// Level 1: publish and subscribe. Guarantee: at most once, ordered per publisher while
    /// connected.
    #[must_use]
    pub fn pubsub(&self) -> &PubSub {
        self.built_in::<PubSubCapability>()
    }
}
