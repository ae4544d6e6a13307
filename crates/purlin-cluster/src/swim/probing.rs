//! Probing: regular rounds, indirect pings through helpers, and confirmation of suspicions.
//!
//! A probe is a short series of attempts. At 25 % packet loss, a single ping or its ack is lost in
//! 44 of 100 cases, but the whole series fails in about one of 200. Helpers are used only after two
//! direct pings, so that a healthy but lossy network causes little extra traffic.

use std::{collections::BTreeSet, time::Duration};

use purlin_core::{Instant, NodeId, NodeName};

use super::{
    Output, Path, Swim,
    config::SMALL_CLUSTER,
    member::{DownReason, Refutation, State, Status},
    suspicion,
    wire::{Message, stable_hash},
};

/// How many members probe a suspect to confirm the suspicion. Twice the default number of
/// confirmations, because some may be down, partitioned, or able to reach the suspect.
const CONFIRMERS: usize = 6;
/// The maximum number of concurrent indirect pings for other members. Further requests get a
/// `Nack`.
const RELAYS_MAX: usize = 256;
/// How many of a probe's latest pings may still be answered.
const PINGS_MAX: usize = 8;
/// The minimum interval between contacts to any two down members. After a large partition, the
/// first successful contact supplies the state of the rest.
const RECONTACT_SPACING: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A regular probe.
    Round,
    /// A shortened probe that checks another member's suspicion.
    Confirm,
    /// Continued probing after a failed probe, until the suspicion is resolved.
    Hold,
}

/// A probe of one member.
#[derive(Debug)]
pub(crate) struct Probe {
    purpose: Purpose,
    stage: u32,
    pub(crate) next_at: Instant,
    /// The time unit for the probe's attempts; fixed when the probe starts.
    step: Duration,
    pings: Vec<(u32, Instant, Path)>,
    indirect_seqs: Vec<u32>,
    asked: BTreeSet<NodeName>,
    responded: BTreeSet<NodeName>,
}

impl Probe {
    fn new(purpose: Purpose, now: Instant, step: Duration) -> Self {
        Self {
            purpose,
            stage: 0,
            next_at: now,
            step,
            pings: Vec::new(),
            indirect_seqs: Vec::new(),
            asked: BTreeSet::new(),
            responded: BTreeSet::new(),
        }
    }

    pub(crate) fn is_round(&self) -> bool {
        self.purpose == Purpose::Round
    }
}

/// An indirect ping sent on behalf of another member.
#[derive(Debug)]
pub(crate) struct Relay {
    requester: NodeId,
    requester_seq: u32,
    target: NodeName,
    nack_at: Instant,
    nacked: bool,
}

impl Relay {
    pub(crate) fn due(&self) -> Instant {
        self.nack_at
    }
}

/// One attempt of a probe.
struct Attempt {
    helpers: usize,
    over_control: bool,
    /// The attempt's timeout, in halves of `Probe::step`.
    half_steps: u32,
}

fn attempt(purpose: Purpose, stage: u32, helpers: usize) -> Option<Attempt> {
    let attempt =
        |helpers, over_control, half_steps| Some(Attempt { helpers, over_control, half_steps });
    match (purpose, stage) {
        (Purpose::Round, 0 | 1) => attempt(0, false, 2),
        (Purpose::Round, 2) => attempt(helpers, false, 3),
        (Purpose::Round, 3) => attempt(helpers, true, 3),
        (Purpose::Confirm, 0) => attempt(helpers, false, 3),
        (Purpose::Confirm, 1) => attempt(helpers, true, 3),
        // Every third attempt also goes over the control channel, in case datagrams do not pass.
        (Purpose::Hold, stage) => attempt(helpers.min(2), stage % 3 == 2, 4),
        (Purpose::Round | Purpose::Confirm, _) => None,
    }
}

impl Swim {
    /// Starts the next regular probe and plans the one after.
    pub(super) fn probe_next(&mut self, now: Instant, out: &mut Vec<Output>) {
        let interval = self.probe_interval();
        let jittered = interval.mul_f64(0.9) + self.rng.jitter(interval.mul_f64(0.2));
        self.due.probe = now + self.health.stretch(jittered);
        if let Some(target) = self.next_target() {
            self.start_probe(now, &target, Purpose::Round, out);
        }
    }

    fn probe_interval(&self) -> Duration {
        let interval = self.config.settings().probe_interval;
        if self.members.len() < SMALL_CLUSTER { interval / 2 } else { interval }
    }

    /// Picks the next member to probe. Except in small clusters, it alternates between the ring
    /// successor, which bounds the detection time, and the next member of a shuffled round, which
    /// ensures that every member probes every other (SWIM §4.3).
    fn next_target(&mut self) -> Option<NodeName> {
        self.due.turn = self.due.turn.wrapping_add(1);
        if self.members.len() >= SMALL_CLUSTER
            && self.due.turn.is_multiple_of(2)
            && let Some(ring_successor) = self.ring_successor()
        {
            return Some(ring_successor);
        }
        // Two passes: the rest of this round, then all of a new one.
        for _ in 0..2 {
            while let Some(name) = self.due.round.pop() {
                let can = self.members.get(&name).is_some_and(super::Member::is_contactable);
                if can && !self.probes.contains_key(&name) {
                    return Some(name);
                }
            }
            self.due.round = self
                .members
                .values()
                .filter(|m| m.is_contactable())
                .map(|m| m.id.name.clone())
                .collect();
            self.rng.shuffle(&mut self.due.round);
        }
        None
    }

    /// This node's successor on a ring ordered by name hash, so every member has one regular
    /// prober.
    fn ring_successor(&self) -> Option<NodeName> {
        let position = |name: &NodeName| stable_hash(&[name.as_str().as_bytes()]);
        let mine = position(&self.me.id.name);
        self.members
            .values()
            .filter(|m| m.is_contactable() && !self.probes.contains_key(&m.id.name))
            .min_by_key(|m| position(&m.id.name).wrapping_sub(mine))
            .map(|m| m.id.name.clone())
    }

    pub(super) fn start_probe(
        &mut self,
        now: Instant,
        target: &NodeName,
        purpose: Purpose,
        out: &mut Vec<Output>,
    ) {
        let Some(member) = self.members.get(target) else { return };
        if let Some(running) = self.probes.get(target)
            && !(running.purpose == Purpose::Round && purpose == Purpose::Confirm)
        {
            return;
        }
        let base = self.config.settings().ack_timeout;
        // Three round trips, capped so that an extreme estimate cannot stall detection.
        let by_rtt = member.rtt.unwrap_or_default().min(base * 4) * 3;
        let step = self.health.stretch(base.max(by_rtt));
        let earlier = self.probes.remove(target);
        let mut probe = Probe::new(purpose, now, step);
        probe.pings = earlier.map(|probe| probe.pings).unwrap_or_default();
        self.probes.insert(target.clone(), probe);
        self.advance_probe(now, target, out);
    }

    /// Makes the attempts that are due in all probes.
    pub(super) fn advance_probes(&mut self, now: Instant, out: &mut Vec<Output>) {
        let due: Vec<_> = self
            .probes
            .iter()
            .filter(|(_, probe)| probe.next_at <= now)
            .map(|(name, _)| name.clone())
            .collect();
        for target in due {
            self.advance_probe(now, &target, out);
        }
    }

    fn advance_probe(&mut self, now: Instant, target: &NodeName, out: &mut Vec<Output>) {
        let Some(mut probe) = self.probes.remove(target) else { return };
        if !self.members.get(target).is_some_and(super::Member::is_contactable) {
            return;
        }
        let Some(attempt) = attempt(probe.purpose, probe.stage, self.config.settings().helpers)
        else {
            self.probe_failed(now, target, probe, out);
            return;
        };
        self.ping(now, target, &mut probe, Path::Datagram, out);
        if attempt.over_control {
            self.ping(now, target, &mut probe, Path::Control, out);
        }
        if attempt.helpers > 0 {
            self.request_indirect_probes(target, &mut probe, attempt.helpers, out);
        }
        probe.stage += 1;
        probe.next_at = now + probe.step / 2 * attempt.half_steps;
        self.probes.insert(target.clone(), probe);
    }

    fn ping(
        &mut self,
        now: Instant,
        target: &NodeName,
        probe: &mut Probe,
        path: Path,
        out: &mut Vec<Output>,
    ) {
        let seq = self.next_seq();
        keep_latest(&mut probe.pings, (seq, now, path));
        self.counters.pings += 1;
        self.send(target, path, &Message::Ping { seq }, &[], out);
    }

    fn request_indirect_probes(
        &mut self,
        target: &NodeName,
        probe: &mut Probe,
        count: usize,
        out: &mut Vec<Output>,
    ) {
        let Some(target_id) = self.members.get(target).map(|m| m.id.clone()) else { return };
        let free = |asked: &BTreeSet<NodeName>| -> Vec<NodeName> {
            let alive = self.members.values().filter(|m| m.state == State::Alive);
            alive
                .map(|m| m.id.name.clone())
                .filter(|name| name != target && !asked.contains(name))
                .collect()
        };
        let mut candidates = free(&probe.asked);
        if candidates.is_empty() {
            candidates = free(&BTreeSet::new());
        }
        let seq = self.next_seq();
        keep_latest(&mut probe.indirect_seqs, seq);
        for _ in 0..count.min(candidates.len()) {
            let helper = candidates.swap_remove(self.rng.below(candidates.len()));
            let request = Message::PingReq { seq, target: target_id.clone() };
            self.counters.ping_requests += 1;
            self.send(&helper, Path::Datagram, &request, std::slice::from_ref(target), out);
            probe.asked.insert(helper);
        }
    }

    fn probe_failed(
        &mut self,
        now: Instant,
        target: &NodeName,
        probe: Probe,
        out: &mut Vec<Output>,
    ) {
        self.counters.probes_failed += 1;
        let unresponsive: Vec<_> = probe.asked.difference(&probe.responded).cloned().collect();
        // A helper must reply even if the target is down. A missing reply, or having no helper,
        // suggests a problem on this node (Lifeguard §IV-A).
        if probe.asked.is_empty() || !unresponsive.is_empty() {
            self.health.worsen();
        }
        if !unresponsive.is_empty() && probe.responded.is_empty() {
            for helper in &unresponsive {
                self.start_probe(now, helper, Purpose::Round, out);
            }
        }
        self.accuse(now, target, out);
        // Keep probing. The pings also notify the suspect as early as possible.
        let mut hold = Probe::new(Purpose::Hold, now, probe.step);
        hold.pings = probe.pings;
        hold.indirect_seqs = probe.indirect_seqs;
        self.probes.insert(target.clone(), hold);
        self.advance_probe(now, target, out);
    }

    /// Marks `target` suspect after a failed probe, and notifies its confirmers and other accusers.
    fn accuse(&mut self, now: Instant, target: &NodeName, out: &mut Vec<Output>) {
        let me = self.me.id.name.clone();
        let Some(member) = self.members.get(target) else { return };
        if member.state == State::Alive {
            let status = Status { state: State::Suspect, ..member.status() };
            self.set_status(now, target, status, None, std::slice::from_ref(&me), out);
        }
        let Some(member) = self.members.get_mut(target) else { return };
        let Some(suspicion) = member.suspicion.as_mut() else { return };
        suspicion.observed_since.get_or_insert(now);
        suspicion.accuse(me.clone());
        self.gossip_status(now, target);
        let mut recipients = self.confirmers(target);
        recipients.extend(self.accusers(target));
        recipients.remove(&me);
        for name in recipients {
            self.send(&name, Path::Datagram, &Message::Gossip, std::slice::from_ref(target), out);
        }
    }

    /// The members that should probe `suspect` to confirm a suspicion. Nodes with the same view
    /// compute the same set, so no coordination is needed.
    pub(super) fn confirmers(&self, suspect: &NodeName) -> BTreeSet<NodeName> {
        let draw = |name: &NodeName| {
            stable_hash(&[suspect.as_str().as_bytes(), &[0], name.as_str().as_bytes()])
        };
        let alive = self.members.values().filter(|m| m.state == State::Alive);
        let mut drawn: Vec<_> = alive
            .map(|m| &m.id.name)
            .chain([&self.me.id.name])
            .filter(|name| *name != suspect)
            .map(|name| (draw(name), name))
            .collect();
        if drawn.len() > CONFIRMERS {
            drawn.select_nth_unstable(CONFIRMERS);
        }
        drawn.into_iter().take(CONFIRMERS).map(|(_, name)| name.clone()).collect()
    }

    pub(super) fn accusers(&self, suspect: &NodeName) -> BTreeSet<NodeName> {
        let suspicion = self.members.get(suspect).and_then(|m| m.suspicion.as_ref());
        suspicion.map(|s| s.accusers.clone()).unwrap_or_default()
    }

    /// Handles expired suspicions. Marks a suspect down if our own probe of it failed, and
    /// otherwise starts a probe.
    pub(super) fn expire_suspicions(&mut self, now: Instant, out: &mut Vec<Output>) {
        let suspects: Vec<_> = self
            .suspect_or_down
            .iter()
            .filter_map(|name| self.members.get(name))
            .filter(|m| m.state == State::Suspect)
            .map(|m| m.id.name.clone())
            .collect();
        for name in suspects {
            let Some(due) = self.suspicion_due_at(&name) else { continue };
            if due > now {
                continue;
            }
            let Some(member) = self.members.get(&name) else { continue };
            let observed = member.suspicion.as_ref().is_some_and(|s| s.observed_since.is_some());
            if observed {
                let status = Status { state: State::Down, ..member.status() };
                let by: Vec<_> = self.accusers(&name).into_iter().collect();
                self.set_status(now, &name, status, Some(DownReason::Silent), &by, out);
            } else {
                let pause = self.longest_suspicion();
                if let Some(s) = self.members.get_mut(&name).and_then(|m| m.suspicion.as_mut()) {
                    s.probe_at = now + pause;
                }
                self.start_probe(now, &name, Purpose::Confirm, out);
            }
        }
    }

    /// When the suspect `name` is due to be marked down or probed by this node.
    pub(super) fn suspicion_due_at(&self, name: &NodeName) -> Option<Instant> {
        let member = self.members.get(name)?;
        let suspicion = member.suspicion.as_ref()?;
        let settings = self.config.settings();
        let down_at = suspicion.down_at(
            &self.me.id.name,
            settings.suspicion_min,
            self.longest_suspicion(),
            settings.confirmations,
            self.census.of(State::Alive),
        );
        // Do not mark a member down if a packet from it arrived recently, on any path.
        let responded = member.last_received_at.map(|at| at + settings.suspicion_min);
        match down_at {
            Some(at) => Some(responded.map_or(at, |responded| at.max(responded))),
            None => Some(suspicion.probe_at),
        }
    }

    pub(super) fn longest_suspicion(&self) -> Duration {
        let contactable = self.census.of(State::Alive) + self.census.of(State::Suspect);
        suspicion::longest(self.config.settings().suspicion_min, contactable + 1)
    }

    pub(super) fn handle_ping(
        &mut self,
        from: &NodeName,
        path: Path,
        seq: u32,
        first: &[NodeName],
        out: &mut Vec<Output>,
    ) {
        self.send(from, path, &Message::Ack { seq }, first, out);
    }

    pub(super) fn handle_ack(&mut self, now: Instant, from: &NodeName, seq: u32) {
        let answered = self
            .probes
            .get(from)
            .and_then(|probe| probe.pings.iter().find(|(asked, ..)| *asked == seq).copied());
        if let Some((_, sent_at, path)) = answered {
            if path == Path::Datagram
                && let Some(member) = self.members.get_mut(from)
            {
                member.record_rtt(now - sent_at);
            }
            self.probe_succeeded(now, from);
        } else {
            self.counters.late_answers += 1;
        }
    }

    fn probe_succeeded(&mut self, now: Instant, target: &NodeName) {
        self.probes.remove(target);
        self.health.improve();
        let probe_at = now + self.longest_suspicion();
        let Some(member) = self.members.get_mut(target) else { return };
        member.last_received_at = Some(now);
        // The suspect answered but has not refuted yet, so withdraw our own accusation. Only its
        // refutation, which should follow, clears the suspicion.
        if let Some(suspicion) = member.suspicion.as_mut() {
            suspicion.observed_since = None;
            suspicion.probe_at = probe_at;
            suspicion.accusers.remove(&self.me.id.name);
        }
    }

    pub(super) fn handle_ping_request(
        &mut self,
        now: Instant,
        from: &NodeId,
        requester_seq: u32,
        target: &NodeId,
        first: &[NodeName],
        out: &mut Vec<Output>,
    ) {
        let known = self.members.get(&target.name);
        let can = known.is_some_and(|m| m.id == *target && m.state != State::Left);
        if !can || self.relays.len() >= RELAYS_MAX {
            self.send(
                &from.name,
                Path::Datagram,
                &Message::Nack { seq: requester_seq },
                first,
                out,
            );
            return;
        }
        let seq = self.next_seq();
        // Send the `Nack` before the requester's attempt times out. Lifeguard also uses 80 %.
        let nack_at = now + self.config.settings().ack_timeout.mul_f64(0.8);
        self.relays.insert(
            seq,
            Relay {
                requester: from.clone(),
                requester_seq,
                target: target.name.clone(),
                nack_at,
                nacked: false,
            },
        );
        self.send(&target.name, Path::Datagram, &Message::Ping { seq }, &[], out);
    }

    /// Forwards the target's ack to the member that requested the indirect ping. Returns `false` if
    /// the ack does not belong to an indirect ping.
    pub(super) fn relay_ack(
        &mut self,
        from: &NodeName,
        seq: u32,
        refutation: Refutation,
        out: &mut Vec<Output>,
    ) -> bool {
        if self.relays.get(&seq).is_none_or(|relay| relay.target != *from) {
            return false;
        }
        if let Some(relay) = self.relays.remove(&seq) {
            let answer = Message::IndirectAck { seq: relay.requester_seq, refutation };
            self.send(&relay.requester.name, Path::Datagram, &answer, &[], out);
        }
        true
    }

    pub(super) fn expire_relays(&mut self, now: Instant, out: &mut Vec<Output>) {
        let grace = self.config.settings().ack_timeout;
        let due: Vec<_> =
            self.relays.iter().filter(|(_, r)| r.nack_at <= now).map(|(seq, _)| *seq).collect();
        for seq in due {
            let Some(relay) = self.relays.get_mut(&seq) else { continue };
            if relay.nacked {
                self.relays.remove(&seq);
                continue;
            }
            // Keep the relay for a grace period, so that a late ack is still forwarded.
            relay.nacked = true;
            relay.nack_at = now + grace;
            let (to, seq) = (relay.requester.name.clone(), relay.requester_seq);
            self.send(&to, Path::Datagram, &Message::Nack { seq }, &[], out);
        }
    }

    pub(super) fn handle_indirect_ack(
        &mut self,
        now: Instant,
        from: &NodeName,
        seq: u32,
        refutation: Refutation,
        out: &mut Vec<Output>,
    ) {
        let Some(target) = self.target_of_indirect_ping(seq) else {
            self.counters.late_answers += 1;
            return;
        };
        if let Some(probe) = self.probes.get_mut(&target) {
            probe.responded.insert(from.clone());
        }
        self.probe_succeeded(now, &target);
        if let Some(member) = self.members.get(&target) {
            let status = Status { refutation, state: State::Alive, ..member.status() };
            if status > member.status() {
                self.set_status(now, &target, status, None, &[], out);
            }
        }
    }

    pub(super) fn handle_nack(&mut self, from: &NodeName, seq: u32) {
        if let Some(target) = self.target_of_indirect_ping(seq)
            && let Some(probe) = self.probes.get_mut(&target)
        {
            probe.responded.insert(from.clone());
        }
    }

    fn target_of_indirect_ping(&self, seq: u32) -> Option<NodeName> {
        let asked = self.probes.iter().find(|(_, probe)| probe.indirect_seqs.contains(&seq));
        asked.map(|(name, _)| name.clone())
    }

    /// Contacts the next down member that is due, so that the cluster merges again after a
    /// partition.
    pub(super) fn recontact_due(&mut self, now: Instant, out: &mut Vec<Output>) {
        if now < self.due.recontact_allowed_at {
            return;
        }
        let next = self
            .suspect_or_down
            .iter()
            .filter_map(|name| self.members.get(name))
            .filter_map(|m| Some((m.recontact.as_ref()?.at, m.id.name.clone())))
            .min();
        let Some((at, name)) = next else { return };
        if at > now {
            return;
        }
        self.due.recontact_allowed_at = now + RECONTACT_SPACING;
        let longest = self.config.settings().recontact_max;
        let contacts = self.contact_chance().is_none_or(|chance| self.rng.chance(chance));
        if let Some(member) = self.members.get_mut(&name)
            && let Some(recontact) = member.recontact.as_mut()
        {
            recontact.backoff.advance_up_to(longest);
            let pause = recontact.backoff.delay();
            let jitter = self.rng.jitter(pause / 4);
            recontact.at = now + pause.saturating_sub(jitter);
            let (node, addr) = (member.id.clone(), member.meta.cluster_addr);
            out.extend(contacts.then_some(Output::Recontact { node, addr }));
        }
        let seq = self.next_seq();
        self.send(&name, Path::Datagram, &Message::Ping { seq }, &[], out);
    }

    /// Restarts all probes and suspicion timers after a stall, and worsens local health.
    pub(super) fn restart_after_stall(&mut self, now: Instant) {
        self.counters.stalls += 1;
        self.health.worsen();
        for probe in self.probes.values_mut() {
            probe.stage = 0;
            probe.next_at = now;
            probe.asked.clear();
            probe.responded.clear();
            if probe.purpose == Purpose::Hold {
                probe.purpose = Purpose::Confirm;
            }
        }
        for suspicion in self.members.values_mut().filter_map(|m| m.suspicion.as_mut()) {
            suspicion.started_at = now;
            suspicion.observed_since = None;
            suspicion.accusers.remove(&self.me.id.name);
        }
        for relay in self.relays.values_mut() {
            relay.nacked = true;
        }
    }
}

fn keep_latest<T>(list: &mut Vec<T>, item: T) {
    if list.len() == PINGS_MAX {
        list.remove(0);
    }
    list.push(item);
}
