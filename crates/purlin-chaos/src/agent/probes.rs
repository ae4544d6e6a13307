//! Probes the steady state from one node. No probe stores anything.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use purlin_cluster::{Member, State};
use purlin_net::Method;

use super::context::{Context, SharedTally};
use crate::{
    fault,
    protocol::{AGENT_LABEL, Phase, Probe, millis, shorten},
};

pub(super) const ECHO: Method<(), ()> = Method::internal("purlin.echo");
const INTERVAL: Duration = Duration::from_millis(250);
const ERROR_BYTES_MAX: usize = 90;

/// The probes of one phase.
pub(super) struct Prober {
    context: Arc<Context>,
    timeout: Duration,
    members: usize,
    exempt: Vec<String>,
    targets: Vec<String>,
}

impl Prober {
    pub(super) fn new(context: Arc<Context>, phase: &Phase) -> Self {
        Self {
            context,
            timeout: Duration::from_millis(phase.timeout_ms),
            members: phase.members,
            exempt: fault::exempt(&phase.faults),
            targets: fault::targets(&phase.faults),
        }
    }

    pub(super) async fn repeat(self: Arc<Self>, probe: Probe, tally: SharedTally) {
        let (mut turn, mut failing_since) = (0, None);
        loop {
            let started = self.context.now();
            let operation = match probe {
                Probe::Write => Box::pin(self.write()) as BoxFuture<'_, _>,
                Probe::Members => Box::pin(std::future::ready(self.count_members())),
                Probe::Call => Box::pin(self.call(self.peer(turn))),
            };
            match self.context.measure(&tally, self.timeout, operation).await {
                // Only a success moves on to the next peer, so that one failing peer is an outage.
                Ok(()) => (turn, failing_since) = (turn + 1, None),
                Err(error) => {
                    let outage = self.context.now() - *failing_since.get_or_insert(started);
                    let mut tally = tally.lock();
                    tally.outage_ms = tally.outage_ms.max(millis(outage)).max(1);
                    tally.error = shorten(error, ERROR_BYTES_MAX);
                }
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Measures how the targets look to their callers. This is evidence, not part of the steady state.
    pub(super) async fn call_targets(self: Arc<Self>, tally: SharedTally) {
        if self.targets.contains(&self.context.name) {
            return;
        }
        for target in self.targets.iter().cycle() {
            tokio::time::sleep(INTERVAL).await;
            let call = Box::pin(self.call(Some(target.clone())));
            drop(self.context.measure(&tally, self.timeout, call).await);
        }
    }

    async fn write(&self) -> Result<(), String> {
        let host = &self.context.node.host;
        host.write().await?;
        // A node forwards writes even if its own replica is behind. The next fault may need that
        // replica for a majority.
        if self.targets.is_empty() { host.catch_up(self.timeout).await } else { Ok(()) }
    }

    fn is_exempt(&self, member: &Member) -> bool {
        self.exempt.iter().any(|name| name == member.name().as_str())
    }

    fn count_members(&self) -> Result<(), String> {
        // A disabled node suspects healthy members, so suspicion is a failure only without one.
        let is_up = |member: &&Member| match self.exempt.is_empty() {
            true => member.state == State::Alive,
            false => member.is_reachable() && !self.is_exempt(member),
        };
        let count = self.context.node.rpc.cluster().view().members.iter().filter(is_up).count();
        let expected = self.members.saturating_sub(self.exempt.len());
        if count >= expected {
            Ok(())
        } else {
            Err(format!("{count} of {expected} members are up"))
        }
    }

    /// Picks an agent that must keep working. Members that are down are picked only if all are.
    fn peer(&self, turn: usize) -> Option<String> {
        let view = self.context.node.rpc.cluster().view();
        let is_peer = |it: &&Member| {
            it.id != view.me
                && it.state != State::Left
                && !self.is_exempt(it)
                && it.meta.labels.contains_key(AGENT_LABEL)
        };
        let mut peers = view.members.iter().filter(is_peer);
        let up: Vec<_> = peers.clone().filter(|member| member.is_reachable()).collect();
        let peer = if up.is_empty() { peers.next()? } else { up[turn % up.len()] };
        Some(peer.name().to_string())
    }

    async fn call(&self, peer: Option<String>) -> Result<(), String> {
        let Some(peer) = peer else { return Ok(()) };
        let name = purlin_core::NodeName::recorded(&peer).map_err(|error| error.to_string())?;
        let called = self.context.node.rpc.call(&name, ECHO, &(), self.timeout).await;
        called.map_err(|error| format!("{peer}: {error}"))
    }
}
