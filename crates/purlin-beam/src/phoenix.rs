//! Carries messages between a `Phoenix.PubSub` and Purlin's topics.
//!
//! Phoenix sends each broadcast to the members of a `:pg` group, one on each node. The relay is such a
//! member, and sends Purlin's messages to the others.

mod mapping;

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt as _, future::join_all};
use parking_lot::Mutex;
use purlin_pubsub::{Delivery, Overflow, PubSub, SubscribeOptions};

use crate::{
    BeamError, Pid, Term, name,
    node::{Arrival, Endpoint, Node, Work},
    pg::Scope,
    signal::Target,
};

pub(crate) const SCOPE: &str = "Elixir.Phoenix.PubSub";
/// How long a full subscriber may slow a BEAM node down.
const PUBLISH_WITHIN: Duration = Duration::from_secs(1);
const BATCH_MESSAGES: usize = 256;

struct Adapter {
    /// The first group, and the registered name. The further groups of a pool end in `_2` and so on.
    group: String,
    pid: Pid,
    pubsub: PubSub,
    /// The members of the first group on the BEAM nodes.
    receivers: Mutex<Vec<Pid>>,
    /// Set when a publish has waited in vain, so that one stuck subscriber does not stall the connection.
    is_stuck: Arc<AtomicBool>,
}

pub(crate) fn start(node: &Arc<Node>, name: &str, pubsub: PubSub) -> Result<(), BeamError> {
    // `Module.concat` adds the prefix also to a plain atom.
    let name = name::atom(name);
    let group = format!("Elixir.{}.Adapter", name.strip_prefix("Elixir.").unwrap_or(&name));
    let (pid, receivers, is_stuck) = (node.new_pid(), Mutex::default(), Arc::default());
    let adapter = Arc::new(Adapter { group, pid, pubsub, receivers, is_stuck });
    node.register(&adapter.group, Some(adapter.pid.clone()), None)?;
    node.attach(&adapter.pid, Arc::clone(&adapter) as _);
    let (scope, running) = (Scope::start(node, SCOPE.into())?, Arc::clone(node));
    node.spawn(async move {
        tokio::join!(biased; adapter.join(&running, &scope), adapter.forward_while_relay(&running));
    });
    Ok(())
}

impl Adapter {
    /// Keeps the relay in the groups that the BEAM nodes use.
    async fn join(&self, node: &Node, scope: &Scope) {
        let mut is_relay = node.is_relay.subscribe();
        let is_pooled = |group: &str| {
            let number = group.strip_prefix(&self.group).and_then(|it| it.strip_prefix('_'));
            number.is_some_and(|it| it.parse::<u16>().is_ok())
        };
        loop {
            let (remote, joined) =
                scope.read(|it| (Vec::from_iter(it.remote_members().cloned()), it.local_groups()));
            let first = remote.iter().filter(|(group, _)| *group == self.group);
            *self.receivers.lock() = first.map(|(_, pid)| pid.clone()).collect();
            let mut wanted: BTreeSet<_> =
                remote.into_iter().map(|it| it.0).filter(|it| is_pooled(it)).collect();
            wanted.insert(self.group.clone());
            // A direct broadcast goes to the registered name of the sender's group.
            wanted.iter().for_each(|name| drop(node.register(name, Some(self.pid.clone()), None)));
            let is_member = *is_relay.borrow_and_update();
            for group in wanted.iter().chain(&joined) {
                let pids = (is_member && wanted.contains(group)).then(|| self.pid.clone());
                scope.set_local(group, pids.into_iter().collect());
            }
            tokio::select! {
                biased;
                _ = is_relay.changed() => {}
                _ = scope.changes() => {}
            }
        }
    }

    async fn forward_while_relay(&self, node: &Node) {
        let mut is_relay = node.is_relay.subscribe();
        while is_relay.wait_for(|it| *it).await.is_ok() {
            let forwarding = (0..node.config.topics.len()).map(async |index| {
                // A subscription ends if it stalls, for example while this process is paused.
                loop {
                    self.forward(node, index).await;
                    tokio::time::sleep(PUBLISH_WITHIN).await;
                }
            });
            tokio::select! {
                biased;
                () = is_relay.wait_for(|it| !*it).map(drop) => {}
                _ = join_all(forwarding) => {}
            }
        }
    }

    /// Sends the messages that match the pattern `index`, but no earlier one.
    async fn forward(&self, node: &Node, index: usize) {
        let (earlier, pattern) = (&node.config.topics[..index], node.config.topics[index].as_str());
        let subscribed =
            self.pubsub.subscribe_with(pattern, SubscribeOptions::new(Overflow::push_back()));
        let mut subscription = match subscribed {
            Ok(subscription) => subscription,
            Err(why) => {
                return node.dropped("topic", &format!("cannot subscribe to {pattern}: {why}"));
            }
        };
        let mut batch = Vec::new();
        while subscription.recv_many(&mut batch, BATCH_MESSAGES).await > 0 {
            let messages: Vec<_> = (batch.drain(..))
                .filter(|it| !earlier.iter().any(|pattern| pattern.matches(it.topic().as_str())))
                .filter_map(|it| broadcast(node, &it))
                .collect();
            let receivers = self.receivers.lock().clone();
            for (peer, pid) in
                receivers.into_iter().filter_map(|it| Some((node.peer(&it.node)?, it)))
            {
                let envelope = Target::Pid(pid).envelope(&self.pid);
                for message in &messages {
                    if let Err(why) =
                        peer.ready().await.and_then(|()| peer.send(&envelope, Some(message)))
                    {
                        node.dropped("topic", &format!("dropped a message of {pattern}: {why}"));
                    }
                }
            }
        }
    }
}

fn broadcast(node: &Node, delivery: &Delivery) -> Option<Term> {
    let dropped = |why: &dyn std::fmt::Display| {
        node.dropped("topic", &format!("{}: {why}", delivery.topic()))
    };
    if delivery.missed() > 0 {
        dropped(&format!("{} earlier messages were missed", delivery.missed()));
    }
    mapping::to_phoenix(delivery, node.config.has_term_payloads)
        .inspect_err(|why| dropped(why))
        .ok()?
}

impl Endpoint for Adapter {
    fn receive(&self, arrival: &Arrival<'_>, message: Term) -> Work {
        let Some(("forward_to_local", [topic, message, _])) = message.tagged() else {
            return Work::Done;
        };
        let node = arrival.node;
        let is_listed = |topic: &String| node.config.topics.iter().any(|it| it.matches(topic));
        let Some(topic) = topic.as_text().and_then(mapping::purlin_topic).filter(is_listed) else {
            return Work::Done;
        };
        let publication =
            mapping::from_phoenix(message, &arrival.peer.name, node.config.has_term_payloads);
        let (node, pubsub, is_stuck) =
            (Arc::clone(node), self.pubsub.clone(), Arc::clone(&self.is_stuck));
        Work::Before(Box::pin(async move {
            let within =
                if is_stuck.load(Ordering::Relaxed) { Duration::ZERO } else { PUBLISH_WITHIN };
            let why = match publication {
                Err(why) => why.to_string(),
                Ok(publication) => match pubsub.publish_within(&topic, publication, within).await {
                    Ok(published) if published.full == 0 => {
                        return is_stuck.store(false, Ordering::Relaxed);
                    }
                    Ok(_) => {
                        is_stuck.store(true, Ordering::Relaxed);
                        "a subscriber is full".to_owned()
                    }
                    Err(why) => why.to_string(),
                },
            };
            node.dropped("topic", &format!("dropped a broadcast to {topic:.300?}: {why}"));
        }))
    }
}
