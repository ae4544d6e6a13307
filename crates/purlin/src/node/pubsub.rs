//! Feature `pubsub`: topics.

use purlin_net::Transport;
use purlin_pubsub::PubSub;

use super::{Node, services::Services};
use crate::{Config, StartError};

impl Node {
    /// Level 1: publish and subscribe. Guarantee: at most once, ordered per publisher while
    /// connected.
    #[must_use]
    pub fn pubsub(&self) -> &PubSub {
        self.inner.services.pubsub.get().expect("pub/sub starts with the node")
    }
}

pub(super) fn start(
    services: &Services,
    transport: &Transport,
    config: &Config,
) -> Result<(), StartError> {
    let pubsub = PubSub::start(transport, config.limits.pubsub())?;
    services.pubsub.get_or_init(|| pubsub);
    Ok(())
}
