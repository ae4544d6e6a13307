//! The pure core: takes attachments, counters and time, and returns attachments and verdicts.

use purlin_cluster::{
    State, View,
    piggyback::{Attachment, space_beside},
};
use purlin_core::{Instant, NodeId, WallTime};

use crate::{
    DetectorConfig, Row, TICK, Verdict,
    finding::Finding,
    gossip::Gossip,
    link::LinkState,
    network::{self, ClockDetector, SlowDetector},
    verdicts,
    wire::{self, STAMP_BYTES_MAX, Stamp},
    workload::{Sample, Workload},
};

/// The most probes in a tick to members that do not answer.
const LOSS_PROBES_MAX: usize = 4;
/// The most probes in a tick while this node may be slow or have a wrong clock.
const SAMPLE_PROBES_MAX: usize = 2;
/// A verdict keeps its start time while new estimates differ by less than this.
const SINCE_TOLERANCE_MS: u64 = 1_000;

/// The detectors of one node as a state machine without I/O. A node runs it through
/// [`Health`](crate::Health); use it directly only in simulations and benchmarks.
#[derive(Debug)]
pub struct Monitor {
    me: NodeId,
    config: DetectorConfig,
    /// Sorted by name.
    links: Vec<LinkState>,
    /// The median of this node's recent round trips.
    median_us: u32,
    ticked_at: Option<Instant>,
    slow: SlowDetector,
    clock: ClockDetector,
    workload: Workload,
    workload_findings: Vec<Finding>,
    gossip: Gossip,
    verdicts: Vec<Verdict>,
}

impl Monitor {
    /// Creates the detectors of the node `me`.
    #[must_use]
    pub fn new(me: NodeId, config: DetectorConfig) -> Self {
        Self {
            me,
            config,
            links: Vec::new(),
            median_us: 0,
            ticked_at: None,
            slow: SlowDetector::default(),
            clock: ClockDetector::default(),
            workload: Workload::default(),
            workload_findings: Vec::new(),
            gossip: Gossip::default(),
            verdicts: Vec::new(),
        }
    }

    pub(crate) fn set_config(&mut self, config: DetectorConfig) {
        self.config = config;
    }

    /// Returns the attachment, of at most `bytes_max` bytes, for a membership datagram to `to`.
    pub fn outgoing(
        &mut self,
        now: Instant,
        wall: WallTime,
        to: &NodeId,
        bytes_max: usize,
    ) -> Attachment {
        let Some(at) = self.link_index(to) else { return Attachment::None };
        let link = &mut self.links[at];
        if link.is_supported && bytes_max >= STAMP_BYTES_MAX {
            let stamp = link.stamp(now, wall, self.median_us);
            Attachment::Bytes(self.encode(now, stamp, bytes_max))
        } else if !link.is_supported && link.take_offer(now) {
            Attachment::Offer
        } else {
            Attachment::None
        }
    }

    /// Handles the attachment of a datagram from `from`. Returns the attachment to send back at
    /// once, if the datagram was a probe. Ignores bytes that cannot be decoded.
    pub fn incoming(
        &mut self,
        now: Instant,
        wall: WallTime,
        from: &NodeId,
        attachment: &Attachment,
    ) -> Option<Vec<u8>> {
        let at = self.link_index(from)?;
        let link = &mut self.links[at];
        link.datagram_received();
        let (stamp, records) = match attachment {
            Attachment::None => return None,
            Attachment::Offer => {
                link.offer_received(now);
                return None;
            }
            Attachment::Bytes(bytes) => wire::decode(bytes)?,
        };
        link.stamp_received(now, wall, &stamp);
        for record in records.into_iter().filter(|record| record.origin != self.me) {
            self.gossip.merge(now, record);
        }
        let reply = stamp.wants_reply.then(|| link.stamp(now, wall, self.median_us))?;
        Some(self.encode(now, reply, space_beside(&[])))
    }

    /// Runs the detectors and updates the verdicts. Returns the attachments to send as probes: at
    /// most seven, and none while the measurements are normal.
    pub fn tick(&mut self, now: Instant, wall: WallTime, view: &View) -> Vec<(NodeId, Vec<u8>)> {
        let late = self.ticked_at.replace(now).map(|at| now.saturating_since(at + TICK));
        let late_us = network::micros(late.unwrap_or_default());
        self.apply_view(now, view);
        let fresh = self.links.iter().filter_map(|link| Some(link.fresh(now)?.micros));
        self.median_us = network::median(fresh.map(|us| us.max(late_us)).collect());
        let findings = [
            self.slow.tick(now, &self.config, &self.links, late_us),
            self.clock.tick(now, &self.config, &self.links),
            network::one_way_partition(&self.links),
        ];
        self.links.iter_mut().for_each(|link| link.tick_best_us = None);
        let findings = findings.into_iter().flatten().chain(self.workload_findings.iter().cloned());
        self.gossip.publish(now, &self.me, findings.collect());
        self.gossip.tick(now, view);
        self.update_verdicts(wall, view);
        self.probes(now, wall)
    }

    /// The cluster's verdicts as of the last tick, ordered by detector.
    #[must_use]
    pub fn verdicts(&self) -> &[Verdict] {
        &self.verdicts
    }

    pub(crate) fn row(&self) -> Row {
        let links = self.links.iter().map(LinkState::report).collect();
        Row { node: self.me.name.to_string(), links }
    }

    /// Applies the counters of one second.
    pub(crate) fn sample(&mut self, now: Instant, sample: Sample) {
        self.workload_findings = self.workload.check(now, sample, &self.links);
    }

    /// Finds or creates the link to `peer`. Returns `None` for a superseded incarnation.
    fn link_index(&mut self, peer: &NodeId) -> Option<usize> {
        let found = self.links.binary_search_by(|link| link.peer.name.cmp(&peer.name));
        let at = found.unwrap_or_else(|at| {
            self.links.insert(at, LinkState::new(peer.clone()));
            at
        });
        if peer.supersedes(&self.links[at].peer) {
            self.links[at] = LinkState::new(peer.clone());
        }
        (self.links[at].peer == *peer).then_some(at)
    }

    /// Keeps exactly one link for each other member that has not left.
    fn apply_view(&mut self, now: Instant, view: &View) {
        let Some(own) = view.get(&self.me.name) else { return };
        let others = || view.members.iter().filter(|it| it.id != own.id && it.state != State::Left);
        if !others().map(|member| &member.id).eq(self.links.iter().map(|link| &link.peer)) {
            let mut before = std::mem::take(&mut self.links).into_iter().peekable();
            for member in others() {
                while before.next_if(|link| link.peer < member.id).is_some() {}
                let known = before.next_if(|link| link.peer == member.id);
                self.links.push(known.unwrap_or_else(|| LinkState::new(member.id.clone())));
            }
        }
        for (link, member) in self.links.iter_mut().zip(others()) {
            link.tick(now, member, &own.meta);
        }
    }

    fn update_verdicts(&mut self, wall: WallTime, view: &View) {
        let mut verdicts = verdicts::derive(wall, view, &self.gossip);
        for verdict in &mut verdicts {
            if let Some(old) = self.verdicts.iter().find(|it| verdicts::is_same_fault(it, verdict))
                && old.since_ms.abs_diff(verdict.since_ms) < SINCE_TOLERANCE_MS
            {
                verdict.since_ms = old.since_ms;
            }
        }
        self.verdicts = verdicts;
    }

    fn probes(&mut self, now: Instant, wall: WallTime) -> Vec<(NodeId, Vec<u8>)> {
        let mut probes = Vec::new();
        let mut probe = |count, is_target: fn(&LinkState) -> bool, rank: fn(&LinkState) -> u128| {
            for _ in 0..count {
                let targets =
                    self.links.iter_mut().filter(|it| it.probed_at < now && is_target(it));
                let Some(link) = targets.min_by_key(|link| rank(link)) else { return };
                link.probed_at = now;
                probes.push((link.peer.clone(), link.stamp(now, wall, self.median_us)));
            }
        };
        let in_turn = |link: &LinkState| link.probed_at.since_start().as_nanos();
        probe(LOSS_PROBES_MAX, LinkState::needs_probe, in_turn);
        if !self.slow.latch.is_idle() || self.clock.is_suspected {
            // One fast round trip shows that this node is not slow, so try the nearest member.
            probe(1, LinkState::is_observer, |it| {
                it.latest.map_or(u32::MAX, |it| it.micros).into()
            });
            probe(SAMPLE_PROBES_MAX, LinkState::is_observer, in_turn);
        }
        let encode = |(to, stamp): (NodeId, Stamp)| {
            (to, self.encode(now, Stamp { wants_reply: true, ..stamp }, space_beside(&[])))
        };
        probes.into_iter().map(encode).collect()
    }

    fn encode(&mut self, now: Instant, stamp: Stamp, bytes_max: usize) -> Vec<u8> {
        let mut bytes = stamp.encode();
        self.gossip.append(now, &mut bytes, bytes_max);
        bytes
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod world;
