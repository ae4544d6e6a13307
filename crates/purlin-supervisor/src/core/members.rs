//! Tracks members and hosts, when they were lost, and whether this side of a partition may run
//! children.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use purlin_core::{Instant, NodeId};
use purlin_names::directory::MemberStatus;

use super::{Core, Gate, MemberInfo, Output, REMOVED_FOR};
use crate::record::Host;

/// Failover delay after a drained node leaves. The new placements of its children may arrive after
/// its leave announcement.
const HANDOFF_VISIBLE_WITHIN: Duration = Duration::from_secs(2);
/// Interval between checks for the records of departed hosts.
const FORGET_EVERY: Duration = Duration::from_secs(10);
/// How long the host record of a node that is down is kept.
const HOST_KEPT_FOR: Duration = Duration::from_secs(60);

/// Members, hosts and partitions.
impl Core {
    /// Handles a change to a node's host record. `None` means that the record was removed.
    pub fn host_changed(&mut self, now: Instant, node: &NodeId, host: Option<Host>) {
        let before = match host {
            Some(host) if self.hosts.get(node) == Some(&host) => return,
            Some(host) => self.hosts.insert(node.clone(), host),
            None => self.hosts.remove(node),
        };
        let host = self.hosts.get(node);
        if let (Some(before), Some(host)) = (before, host)
            && (before.since, &before.kinds) == (host.since, &host.kinds)
        {
            // Only the cost changed.
            self.rebuild_placers(now);
            return;
        }
        self.track_unknown(now, node);
        self.hosts_changed(now);
    }

    /// Replaces the member list.
    pub fn members_changed(
        &mut self,
        now: Instant,
        members: Vec<MemberInfo>,
        out: &mut Vec<Output>,
    ) {
        self.members =
            members.into_iter().map(|member| (member.node.name.clone(), member)).collect();
        let mut departed_since = BTreeMap::new();
        for member in
            self.members.values().filter(|member| member.standing != MemberStatus::Present)
        {
            let since = self.departed_since.get(&member.node).copied().unwrap_or(now);
            departed_since.insert(member.node.clone(), since);
        }
        self.departed_since = departed_since;
        self.unknown_since.retain(|node, _| !self.members.contains_key(&node.name));
        let unknown_nodes: Vec<NodeId> =
            self.children_per_node.keys().filter(|node| !self.is_known(node)).cloned().collect();
        for node in unknown_nodes {
            self.track_unknown(now, &node);
        }
        self.hosts_changed(now);
        // The node of a conflicting copy may have been lost or may have returned.
        let contested = self.children.ids().filter(|id| self.is_contested(id));
        let contested: Vec<Arc<str>> = contested.cloned().collect();
        for id in contested {
            self.reconcile(now, &id, out);
        }
        self.handle_timers(now, out);
    }

    /// Sets whether this side of a partition may run children.
    ///
    /// A side that was stopped restarts nothing until the records of all members have arrived
    /// ([`Core::records_complete`]), because its stale records still place the children here.
    pub fn gate_changed(&mut self, now: Instant, gate: Gate, out: &mut Vec<Output>) {
        if self.gate == gate {
            return;
        }
        self.gate = gate;
        match self.gate {
            Gate::Shut(_) => self.awaits_other_side = true,
            Gate::Open if self.has_all_records => self.awaits_other_side = false,
            Gate::Open | Gate::Waiting => {}
        }
        self.reconcile_all(now, out);
        self.plan_lost();
        self.plan_batch(now, out);
    }

    /// Sets whether the records of all members have arrived. Initially true.
    ///
    /// Without this, a new node that has a child's spec but not yet its placement would start a
    /// second copy, without state.
    pub fn records_complete(&mut self, now: Instant, complete: bool, out: &mut Vec<Output>) {
        let was = std::mem::replace(&mut self.has_all_records, complete);
        if complete && !was {
            if self.awaits_other_side && self.gate == Gate::Open {
                self.awaits_other_side = false;
                self.reconcile_all(now, out);
            }
            self.plan_lost();
            self.plan_batch(now, out);
        }
    }

    pub(super) fn is_present(&self, node: &NodeId) -> bool {
        let member = self.members.get(&node.name);
        *node == self.me
            || member.is_some_and(|it| it.node == *node && it.standing == MemberStatus::Present)
    }

    /// Since when `node` is lost, if it is.
    fn lost_since(&self, node: &NodeId) -> Option<Instant> {
        if *node == self.me {
            return None;
        }
        match self.members.get(&node.name) {
            Some(member) if member.node.supersedes(node) => Some(Instant::ZERO),
            Some(member) if member.node == *node => match member.standing {
                MemberStatus::Present => None,
                MemberStatus::Down => {
                    Some(self.departed_since.get(node).copied().unwrap_or(Instant::ZERO))
                }
                // The new placements of its children may arrive after its leave announcement.
                MemberStatus::Left { drained: true } => {
                    let since = self.departed_since.get(node).copied().unwrap_or(Instant::ZERO);
                    Some(since + HANDOFF_VISIBLE_WITHIN)
                }
                MemberStatus::Left { drained: false } | MemberStatus::Superseded => {
                    Some(Instant::ZERO)
                }
            },
            Some(_) | None => None,
        }
    }

    /// Returns how long ago this node saw `node` go down or leave.
    pub(crate) fn departed_for(&self, now: Instant, node: &NodeId) -> Option<Duration> {
        self.departed_since.get(node).map(|since| now.saturating_since(*since))
    }

    /// Returns when the children of `node` may fail over, or `None` while the node is live.
    pub(super) fn lost_from(&self, node: &NodeId) -> Option<Instant> {
        if let Some(since) = self.lost_since(node) {
            let waits = since != Instant::ZERO;
            return Some(if waits { since + self.config.failover_after } else { since });
        }
        let is_known = *node == self.me || self.members.contains_key(&node.name);
        if is_known && self.members.get(&node.name).is_none_or(|member| member.node == *node) {
            return None;
        }
        let since = self.unknown_since.get(node)?;
        Some(*since + self.config.unknown_for)
    }

    fn is_known(&self, node: &NodeId) -> bool {
        *node == self.me || self.members.contains_key(&node.name)
    }

    pub(super) fn track_unknown(&mut self, now: Instant, node: &NodeId) {
        if !self.is_known(node) {
            self.unknown_since.entry(node.clone()).or_insert(now);
        }
    }

    fn hosts_changed(&mut self, now: Instant) {
        if self.rebuild_placers(now) {
            if self.config.rebalance_on_join {
                self.rebalance_at = Some(now + self.config.rebalance_after);
            }
            self.release_refused();
        }
        self.plan_lost();
    }

    pub(super) fn forget_hosts(&mut self, now: Instant, out: &mut Vec<Output>) {
        if now < self.forget_at {
            return;
        }
        self.forget_at = now + FORGET_EVERY;
        self.removed.retain(|_, (_, at)| now.saturating_since(*at) < REMOVED_FOR);
        if self.planner() != Some(&self.me) {
            return;
        }
        for node in self.hosts.keys() {
            let since = self.lost_since(node).or_else(|| self.lost_from(node));
            if since.is_some_and(|since| since == Instant::ZERO || now >= since + HOST_KEPT_FOR) {
                out.push(Output::Forget(node.clone()));
            }
        }
    }
}
