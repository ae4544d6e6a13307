//! Delivers messages from Raft state machines to subscribers, with acknowledgement.
//!
//! A normal publish confirms only that a connection accepted the message, but state machines are
//! guaranteed delivery. So the message is sent to each node by RPC. That node delivers it to its
//! local subscribers and replies when all of them have received it.

use std::{collections::BTreeSet, future::Future, pin::Pin, time::Duration};

use bytes::Bytes;
use purlin_cluster::{MemberCallError, MembersRpc};
use purlin_core::{Advice, NodeName};
use purlin_net::rpc::{CallError, CallOptions, Method, Rejection, ServeError};
use purlin_pubsub::{PubSub, Publication, PublishError};
use purlin_raft::{
    machine::{Destination, EffectKey},
    node::Courier,
};
use serde::{Deserialize, Serialize};

/// Delivers a message to the subscribers on the called node.
const HAND: Method<Letter, ()> = Method::new("purlin.mail");
/// How long one attempt waits for subscribers with full queues. A retry delivers a duplicate to the
/// other subscribers.
const HAND_WITHIN: Duration = Duration::from_secs(5);
/// Delay before retrying a node that has not acknowledged.
const AGAIN_AFTER: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize, Deserialize)]
struct Letter {
    topic: String,
    /// The value of the `purlin-effect` header: the group name and the effect key.
    effect: String,
    body: Bytes,
}

impl Letter {
    async fn hand_to_subscribers(&self, pubsub: &PubSub) -> Result<(), PublishError> {
        let publication = Publication::new(self.body.clone()).header("purlin-effect", &self.effect);
        pubsub.topic(&self.topic)?.publish_local_within(publication, HAND_WITHIN).await.map(drop)
    }
}

/// A failed delivery: the node, the retry advice and the error text.
type Without = (NodeName, Advice, String);

/// Delivers state machine messages to the subscribers of a topic, or to the subscribers of
/// `raft/GROUP` on one node.
#[derive(Debug)]
pub(crate) struct Mail {
    rpc: MembersRpc,
    pubsub: PubSub,
}

impl Mail {
    /// Registers the RPC handler that receives these messages on this node.
    pub(crate) fn start(rpc: &MembersRpc, pubsub: &PubSub) -> Result<Self, ServeError> {
        let here = pubsub.clone();
        rpc.serve(HAND, move |_, letter| {
            let here = here.clone();
            async move {
                letter.hand_to_subscribers(&here).await.map_err(|error| match error.advice() {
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

    async fn deliver(&self, to: Destination, letter: Letter) -> Result<(), String> {
        let mut owed = self.receivers(&to)?;
        let mut refused = Ok(());
        loop {
            for (name, advice, why) in self.hand_round(&to, &mut owed, &letter).await {
                if advice == Advice::GiveUp {
                    refused = Err(format!("{name}: {why}"));
                } else {
                    tracing::debug!(effect = letter.effect, %name, why, "not delivered yet");
                    owed.insert(name);
                }
            }
            if owed.is_empty() {
                return refused;
            }
            tokio::time::sleep(AGAIN_AFTER).await;
        }
    }

    /// Attempts delivery to each reachable node in `owed` and returns the failures. An unreachable
    /// node stays in `owed` only if the message is addressed to that node.
    async fn hand_round(
        &self,
        to: &Destination,
        owed: &mut BTreeSet<NodeName>,
        letter: &Letter,
    ) -> Vec<Without> {
        let (mut peers, mut is_for_me) = (Vec::new(), false);
        owed.retain(|name| match self.rpc.peer(name) {
            Ok(peer) => {
                peers.push(peer);
                false
            }
            Err(MemberCallError::Myself(_)) => {
                is_for_me = true;
                false
            }
            // Wait for a directly addressed node to return. Unreachable subscribers of a topic miss
            // the message.
            Err(_) => matches!(to, Destination::Node(_)),
        });
        let elsewhere = self.rpc.rpc().multi_call(&peers, HAND, letter, HAND_WITHIN);
        let here = async {
            let handed = match is_for_me {
                true => letter.hand_to_subscribers(&self.pubsub).await,
                false => Ok(()),
            };
            let me = self.pubsub.node().name.clone();
            handed.err().map(|error| (me, error.advice(), error.to_string()))
        };
        let (elsewhere, here) = tokio::join!(elsewhere, here);
        let elsewhere = elsewhere.into_iter().filter_map(|(node, handed)| {
            let error = handed.err()?;
            if matches!(error, CallError::Draining(_)) {
                // A draining node refuses calls but still has subscribers, so send without
                // acknowledgement.
                let cast = self.rpc.cast(&node.name, HAND, letter, CallOptions::default());
                return cast.err().map(|error| (node.name, error.advice(), error.to_string()));
            }
            Some((node.name, error.advice(), error.to_string()))
        });
        elsewhere.chain(here).collect()
    }
}

impl Courier for Mail {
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
        let letter = Letter { topic, effect: format!("{group}/{key}"), body: body.clone() };
        Box::pin(self.deliver(to.clone(), letter))
    }
}
