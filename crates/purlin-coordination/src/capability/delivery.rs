//! Delivers messages from Raft state machines to subscribers, with acknowledgement.
//!
//! A normal publish confirms only that a connection accepted the message, but state machines are
//! guaranteed delivery. So the message is sent to each node by RPC. That node delivers it to its
//! local subscribers and replies when all of them have received it.

use std::{collections::BTreeSet, future::Future, pin::Pin, time::Duration};

use bytes::Bytes;
use purlin_cluster::{MemberCallError, MembersRpc};
use purlin_consensus::{
    machine::{Destination, EffectKey},
    node::MessageSink,
};
use purlin_core::{Advice, NodeName};
use purlin_net::rpc::{CallError, CallOptions, Method, Rejection, ServeError};
use purlin_pubsub::{PubSub, Publication, PublishError};
use serde::{Deserialize, Serialize};

/// Delivers a message to the subscribers on the called node.
const DELIVER: Method<Message, ()> = Method::internal("purlin.mail");
/// How long one attempt waits for subscribers with full queues. A retry delivers a duplicate to the
/// other subscribers.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying a node that has not acknowledged.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize, Deserialize)]
struct Message {
    topic: String,
    /// The value of the `purlin-effect` header: the group name and the effect key.
    effect: String,
    body: Bytes,
}

impl Message {
    async fn publish_locally(&self, pubsub: &PubSub) -> Result<(), PublishError> {
        let publication = Publication::new(self.body.clone()).header("purlin-effect", &self.effect);
        pubsub
            .topic(&self.topic)?
            .publish_local_within(publication, DELIVERY_TIMEOUT)
            .await
            .map(drop)
    }
}

/// A failed delivery: the node, the retry advice and the error text.
type FailedDelivery = (NodeName, Advice, String);

/// Delivers state machine messages to the subscribers of a topic, or to the subscribers of
/// `raft/GROUP` on one node.
#[derive(Debug)]
pub(crate) struct TopicDelivery {
    rpc: MembersRpc,
    pubsub: PubSub,
}

impl TopicDelivery {
    /// Registers the RPC handler that receives these messages on this node.
    pub(crate) fn start(rpc: &MembersRpc, pubsub: &PubSub) -> Result<Self, ServeError> {
        let here = pubsub.clone();
        rpc.serve(DELIVER, move |_, message| {
            let here = here.clone();
            async move {
                message.publish_locally(&here).await.map_err(|error| match error.advice() {
                    Advice::GiveUp => Rejection::new(error.to_string()),
                    Advice::Retry | Advice::RetryElsewhere(_) | Advice::SameRequestIdOnly => {
                        Rejection::here(error.to_string())
                    }
                })
            }
        })?;
        Ok(Self { rpc: rpc.clone(), pubsub: pubsub.clone() })
    }

    /// Returns the current recipients: the named node or, for a topic, this node and all nodes with
    /// subscribers.
    fn receivers(&self, to: &Destination) -> Result<BTreeSet<NodeName>, String> {
        let topic = match to {
            Destination::Node(name) => return Ok(BTreeSet::from([name.clone()])),
            Destination::Topic(topic) => topic,
        };
        let others = self.pubsub.interested(topic).map_err(|error| error.to_string())?;
        let me = self.pubsub.node().clone();
        Ok(others.into_iter().chain([me]).map(|node| node.name).collect())
    }

    async fn deliver(&self, to: Destination, message: Message) -> Result<(), String> {
        let mut pending = self.receivers(&to)?;
        let mut refused = Ok(());
        loop {
            for (name, advice, why) in self.attempt_all(&to, &mut pending, &message).await {
                if advice == Advice::GiveUp {
                    refused = Err(format!("{name}: {why}"));
                } else {
                    tracing::debug!(effect = message.effect, %name, why, "not delivered yet");
                    pending.insert(name);
                }
            }
            if pending.is_empty() {
                return refused;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Attempts delivery to each reachable node in `pending` and returns the failures. An unreachable
    /// node stays in `pending` only if the message is addressed to that node.
    async fn attempt_all(
        &self,
        to: &Destination,
        pending: &mut BTreeSet<NodeName>,
        message: &Message,
    ) -> Vec<FailedDelivery> {
        let (mut names, mut is_local) = (Vec::new(), false);
        pending.retain(|name| match self.rpc.peer(name) {
            Ok(_) => {
                names.push(name.clone());
                false
            }
            Err(MemberCallError::Myself(_)) => {
                is_local = true;
                false
            }
            // Wait for a directly addressed node to return. Unreachable subscribers of a topic miss
            // the message.
            Err(_) => matches!(to, Destination::Node(_)),
        });
        let elsewhere = self.rpc.call_each(names, DELIVER, message, DELIVERY_TIMEOUT);
        let here = async {
            let delivered = match is_local {
                true => message.publish_locally(&self.pubsub).await,
                false => Ok(()),
            };
            let me = self.pubsub.node().name.clone();
            delivered.err().map(|error| (me, error.advice(), error.to_string()))
        };
        let (elsewhere, here) = tokio::join!(elsewhere, here);
        let elsewhere = elsewhere.into_iter().filter_map(|(name, delivered)| {
            let error = delivered.err()?;
            if matches!(error, MemberCallError::Call(CallError::Draining(_))) {
                // A draining node refuses calls but still has subscribers, so send without
                // acknowledgement.
                let cast = self.rpc.cast(&name, DELIVER, message, CallOptions::default());
                return cast.err().map(|error| (name, error.advice(), error.to_string()));
            }
            Some((name, error.advice(), error.to_string()))
        });
        elsewhere.chain(here).collect()
    }
}

impl MessageSink for TopicDelivery {
    fn carry(
        &self,
        group: &str,
        key: EffectKey,
        to: &Destination,
        body: &Bytes,
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send + '_>> {
        let topic = match to {
            Destination::Node(_) => format!("raft/{group}"),
            Destination::Topic(topic) => topic.clone(),
        };
        let message = Message { topic, effect: format!("{group}/{key}"), body: body.clone() };
        Box::pin(self.deliver(to.clone(), message))
    }
}
