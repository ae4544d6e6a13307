//! Gives the active role, or the leadership of the global group, to a gateway with better links.
//!
//! A gateway with a revoked certificate, or with failed links that no relay replaces, still leads the group of its own cell.
//! Without the global group it renews no lease, and without another cell it reaches none of that cell's tenants.
//! The global leader keeps its majority if it misses one cell, but that cell then renews no lease.

use std::time::Duration;

use purlin_cluster::MemberCallError;
use purlin_coordination::catalogue::GLOBAL;
use purlin_core::NodeName;
use purlin_host::Alarm;
use purlin_net::CallError;
use tokio::time::{Instant, sleep};

use super::{GROUP, Gateway, WITHIN};
use crate::{config::cell_of, wire::FAILED_LINKS};

/// A gateway reaches the global group if it has read the directory within this time. It covers the pause between two
/// reads of a passive gateway, and leaves half of the usable default lease for the takeover.
const READ_WITHIN: Duration = Duration::from_millis(3_500);
/// How long another gateway has fewer failed links before it takes over. Gateways notice a crash at different times.
const BETTER_FOR: Duration = Duration::from_secs(3);
/// The pause between two comparisons of the links. Both must agree to refuse a stop, or to change the global leader.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);
const CHECK_EVERY: Duration = Duration::from_millis(250);
const REPLY_WITHIN: Duration = Duration::from_millis(400);

impl Gateway {
    /// Counts the running gateways of other cells that this one cannot reach. `None` if it does not reach the global group.
    pub(crate) fn failed_links(&self) -> Option<usize> {
        let rpc = &self.federation().ok().filter(|_| self.has_read_within(READ_WITHIN))?.rpc;
        let view = rpc.cluster().view();
        let others = view
            .members
            .iter()
            .filter(|it| it.is_reachable() && cell_of(it.name()) != self.config.name);
        Some(
            others
                .filter(|it| rpc.transport().peer(&it.id).is_some_and(|peer| peer.is_down()))
                .count(),
        )
    }

    /// Never returns.
    pub(super) async fn yield_when_disconnected(&self) {
        sleep(READ_WITHIN).await;
        let mut best_at = Instant::now();
        loop {
            sleep(CHECK_EVERY).await;
            // A gateway of an earlier release can be no worse than one that does not reach the global group.
            let better =
                if self.is_leader() { self.better_gateway(Some(usize::MAX)).await } else { None };
            match better {
                None => best_at = Instant::now(),
                Some(_) if self.failed_links().is_some() && best_at.elapsed() < BETTER_FOR => {}
                Some(other) => {
                    let result = self.raft.transfer(GROUP, &other, WITHIN).await;
                    tracing::info!(%other, ?result, "a gateway with better links takes over");
                }
            }
        }
    }

    /// Never returns.
    pub(super) async fn yield_global_leadership(&self) {
        let mut earlier = None;
        loop {
            sleep(CONFIRM_AFTER).await;
            let better = self.better_global_leader().await;
            if std::mem::replace(&mut earlier, better.clone()) == better
                && let (Some(other), Ok(federation)) = (better, self.federation())
            {
                let result = federation.raft.transfer(GLOBAL, &other, WITHIN).await;
                tracing::info!(%other, ?result, "a voter with better links takes over the global group");
            }
        }
    }

    /// If this gateway leads the global group, returns a voter with better links.
    #[purlin_macros::compiled_once]
    async fn better_global_leader(&self) -> Option<NodeName> {
        let federation = self.federation().ok()?;
        let me = federation.global.leader().filter(|it| it == federation.global.node())?;
        let own = federation.links();
        if own.relayed.is_empty() && own.missed.is_disjoint(&federation.running()) {
            return None;
        }
        let others = self.voters().into_iter().filter(|it| *it != me).collect();
        let (usable, _earlier) = self.usable(federation, &others).await;
        usable.into_iter().find(|(_, links)| links.are_better(&own)).map(|(voter, _)| voter)
    }

    pub(super) async fn disconnection_alarm(&self) -> Option<Alarm> {
        let other = self.better_gateway(None).await.filter(|_| !self.is_confirmed())?;
        let text = format!(
            "this gateway does not reach the global group, although {other} does: check its links to other \
             cells, and whether its certificate is revoked"
        );
        Some(Alarm::warning("gateway", text))
    }

    /// Explains why this gateway must keep running, if each other one has worse links.
    #[purlin_macros::compiled_once]
    pub(super) async fn lacks_successor(&self) -> Option<String> {
        for pause in [Duration::ZERO, CONFIRM_AFTER] {
            sleep(pause).await;
            let (own, others) = (self.failed_links()?, self.links_of_others(Some(0)).await);
            if others.is_empty()
                || others.iter().any(|(_, it)| it.is_some_and(|failed| failed <= own))
            {
                return None;
            }
        }
        Some(format!(
            "no other gateway of {} reaches all the cells that {} reaches, so tenants would stop: repair their links, or replace \
             their revoked certificates",
            self.config.name,
            self.group.node()
        ))
    }

    /// Returns the gateway of this cell with the fewest failed links, if it has fewer than this one.
    async fn better_gateway(&self, assumed: Option<usize>) -> Option<NodeName> {
        if self.failed_links() == Some(0) {
            return None;
        }
        let others = self.links_of_others(assumed).await.into_iter();
        let (failed, other) = others.filter_map(|(node, it)| Some((it?, node))).min()?;
        self.failed_links().is_none_or(|own| failed < own).then_some(other)
    }

    /// Returns [`Gateway::failed_links`] of the other gateways that reply, or `assumed` for one of an earlier release.
    #[purlin_macros::compiled_once]
    async fn links_of_others(&self, assumed: Option<usize>) -> Vec<(NodeName, Option<usize>)> {
        let voters = self.group.status().into_iter().flat_map(|it| it.voters);
        let others = voters.filter(|it| it != self.group.node()).collect();
        let mut links = Vec::new();
        for (node, reply) in self.local.call_each(others, FAILED_LINKS, &(), REPLY_WITHIN).await {
            match reply {
                Ok(failed) => links.push((node, failed)),
                Err(MemberCallError::Call(CallError::NoMethod(_))) => links.push((node, assumed)),
                Err(_) => {}
            }
        }
        links
    }
}
