//! Applies received membership updates to the local member table.

use std::{collections::BTreeSet, sync::Arc};

use purlin_core::{Instant, NodeId, NodeName};

use super::{
    Event, LocalState, Output, Swim,
    dissemination::UpdateKind,
    member::{DownReason, Member, Meta, Recontact, State, Status},
    probing::Purpose,
    suspicion::Suspicion,
    wire::Update,
};
use crate::overlay::offer::Offer;

/// The maximum number of accusers (members whose probes failed) included in one update.
const ACCUSERS_SENT_MAX: usize = 4;

/// Follow-up work collected while one packet is handled.
#[derive(Debug, Default)]
pub(super) struct FollowUp {
    /// The members for which the sender has stale state. The reply carries corrections.
    pub(super) correct: BTreeSet<NodeName>,
    /// Whether to sync with the sender, because it refers to a member or metadata that we lack.
    pub(super) pull: bool,
}

impl Swim {
    pub(super) fn apply_update(
        &mut self,
        now: Instant,
        update: Update,
        follow_up: &mut FollowUp,
        out: &mut Vec<Output>,
    ) {
        let (name, status, why, by, full) = match update {
            Update::Status { name, status, why, by } => (name, status, why, by, None),
            Update::Full { name, status, why, meta_version, meta } => {
                (name, status, why, Vec::new(), Some((meta_version, meta)))
            }
        };
        if name == self.me.id.name {
            self.apply_update_about_self(now, status, follow_up, out);
            return;
        }
        let known = self.members.get(&name).map(|m| (m.status(), m.meta_version));
        let Some((known, known_version)) = known else {
            if let Some(tombstone) = self.tombstones.overriding(&name, status) {
                self.counters.stale += 1;
                // Two nodes with equal tombstones must not correct each other endlessly.
                if tombstone > status {
                    follow_up.correct.insert(name);
                }
            } else if let Some((version, meta)) = full {
                self.admit(now, &name, status, why, version, meta, out);
            } else if status.state == State::Left {
                self.record_unlisted_leave(&name, status, out);
            } else {
                follow_up.pull = true;
            }
            return;
        };
        if status.incarnation > known.incarnation {
            match full {
                Some((version, meta)) => {
                    self.admit(now, &name, status, why, version, meta, out);
                }
                // A pull would find no difference, because the digest omits this member.
                None if status.state == State::Left => {
                    self.record_unlisted_leave(&name, status, out)
                }
                None => follow_up.pull = true,
            }
            return;
        }
        if status.incarnation == known.incarnation
            && let Some((version, meta)) = full
            && version > known_version
            && known.state != State::Left
        {
            self.update_meta(now, &name, version, meta, out);
        }
        if status > known {
            self.apply_remote_status(now, &name, status, why, &by, out);
        } else if status == known && known.state == State::Suspect {
            self.confirm(now, &name, &by);
        } else if status < known {
            self.counters.stale += 1;
            // The sender may be about to declare the member down on a refuted suspicion. Correct it
            // immediately.
            if matches!(status.state, State::Suspect | State::Down)
                || status.incarnation < known.incarnation
            {
                follow_up.correct.insert(name);
            }
        }
    }

    fn apply_update_about_self(
        &mut self,
        now: Instant,
        status: Status,
        follow_up: &mut FollowUp,
        out: &mut Vec<Output>,
    ) {
        let mine = self.local_status();
        if status.incarnation > mine.incarnation {
            self.handle_superseded(out);
            return;
        }
        if status.incarnation < mine.incarnation {
            follow_up.correct.insert(self.me.id.name.clone());
            return;
        }
        match status.state {
            _ if self.me.state != LocalState::Active => {}
            State::Suspect | State::Down | State::Left if status.refutation >= mine.refutation => {
                self.me.refutation = status.refutation.next();
                self.counters.refutations += 1;
                // A false suspicion suggests that this node was slow to reply (Lifeguard §IV-A).
                self.health.worsen();
                self.gossip_status(now, &self.me.id.name.clone());
                follow_up.correct.insert(self.me.id.name.clone());
            }
            State::Suspect | State::Down | State::Left => {
                follow_up.correct.insert(self.me.id.name.clone());
            }
            State::Alive => self.me.refutation = self.me.refutation.max(status.refutation),
        }
    }

    /// Adds a new member, or a later incarnation of a known member.
    #[expect(clippy::too_many_arguments, reason = "the fields of one update")]
    fn admit(
        &mut self,
        now: Instant,
        name: &NodeName,
        status: Status,
        why: Option<DownReason>,
        meta_version: u32,
        mut meta: Arc<Meta>,
        out: &mut Vec<Output>,
    ) {
        if meta.check().is_err() {
            self.counters.refused_members += 1;
            return;
        }
        let earlier = self.members.contains_key(name);
        if !earlier && self.members.len() >= self.config.settings().members_max {
            self.counters.refused_members += 1;
            return;
        }
        if status.state == State::Left {
            return self.record_unlisted_leave(name, status, out);
        }
        self.supersede(name, out);
        let id = NodeId::new(name.clone(), status.incarnation);
        let addr = meta.cluster_addr;
        let draining = meta.draining;
        let was_connected = self.connected_non_members.remove(name) == Some(id.incarnation);
        let offer = Offer::detach(&mut meta);
        self.census.add(if status.state == State::Down { State::Down } else { State::Alive });
        self.members.insert(
            name.clone(),
            Member {
                id: id.clone(),
                refutation: status.refutation,
                state: State::Alive,
                since: now,
                why: None,
                meta,
                meta_version,
                offer,
                rtt: None,
                last_received_at: None,
                was_connected,
                suspicion: None,
                recontact: None,
                accusers: BTreeSet::new(),
            },
        );
        if status.state == State::Down {
            // We never saw this member alive, so emit no event, but schedule contacts to it.
            if let Some(member) = self.members.get_mut(name) {
                member.state = State::Down;
                self.suspect_or_down.insert(name.clone());
                member.why = why.or(Some(DownReason::Silent));
                member.recontact = Some(Recontact::new(now, &self.config));
            }
            out.push(Output::Changed);
        } else {
            out.push(Output::Keep { node: id.clone(), addr });
            out.push(Output::Event(Event::Joined { node: id.clone() }));
            if draining {
                out.push(Output::Event(Event::Draining { node: id }));
            }
            // Insert at a random position in the round (SWIM §4.3). If every node appended the new
            // member, all would probe it at the same time.
            let at = self.rng.below(self.due.round.len() + 1);
            self.due.round.insert(at, name.clone());
        }
        if self.gossips_updates {
            self.gossip_queue.enqueue(name.clone(), UpdateKind::Full, true);
            self.schedule_gossip(now);
        }
        if status.state == State::Suspect {
            self.set_status(now, name, status, None, &[], out);
        }
    }

    /// Handles an incarnation that has left, and is no member here.
    fn record_unlisted_leave(&mut self, name: &NodeName, status: Status, out: &mut Vec<Output>) {
        let was_listed =
            self.tombstones.get(name).is_some_and(|it| it.incarnation >= status.incarnation);
        // An incarnation is the time of its start.
        let is_missed = !was_listed && status.incarnation > self.me.id.incarnation;
        self.missed_members += u64::from(is_missed);
        if is_missed || self.members.contains_key(name) {
            out.push(Output::Changed);
        }
        self.supersede(name, out);
        self.tombstones.insert(name.clone(), status);
    }

    fn supersede(&mut self, name: &NodeName, out: &mut Vec<Output>) {
        let Some(old) = self.members.remove(name) else { return };
        self.census.remove(old.state);
        self.suspect_or_down.remove(name);
        self.probes.remove(name);
        self.gossip_queue.forget(name);
        if old.is_contactable() {
            out.push(Output::Event(Event::Down {
                node: old.id.clone(),
                why: DownReason::Superseded,
            }));
            out.push(Output::Forget { node: old.id });
        }
    }

    fn update_meta(
        &mut self,
        now: Instant,
        name: &NodeName,
        version: u32,
        mut meta: Arc<Meta>,
        out: &mut Vec<Output>,
    ) {
        if meta.check().is_err() {
            self.counters.refused_members += 1;
            return;
        }
        let Some(member) = self.members.get_mut(name) else { return };
        let started_draining = meta.draining && !member.meta.draining;
        let moved = member.meta.cluster_addr != meta.cluster_addr;
        member.meta_version = version;
        member.offer = Offer::detach(&mut meta);
        member.meta = meta;
        let node = member.id.clone();
        if moved && member.is_contactable() {
            out.push(Output::Keep { node: node.clone(), addr: member.meta.cluster_addr });
        }
        out.push(Output::Event(Event::MetaChanged { node: node.clone() }));
        if started_draining {
            out.push(Output::Event(Event::Draining { node }));
        }
        if self.gossips_updates {
            self.gossip_queue.enqueue(name.clone(), UpdateKind::Full, true);
            self.schedule_gossip(now);
        }
    }

    /// Applies an update from another node. `Down` is downgraded to `Suspect` if we recently
    /// received a packet from the member.
    fn apply_remote_status(
        &mut self,
        now: Instant,
        name: &NodeName,
        status: Status,
        why: Option<DownReason>,
        by: &[NodeName],
        out: &mut Vec<Output>,
    ) {
        let Some(member) = self.members.get(name) else { return };
        if status.state != State::Down || !self.was_recently_reachable(now, member) {
            self.set_status(now, name, status, why, by, out);
            return;
        }
        self.counters.objections += 1;
        let suspected = Status { state: State::Suspect, ..status };
        if suspected > member.status() {
            self.set_status(now, name, suspected, None, by, out);
        } else {
            self.confirm(now, name, by);
        }
        self.start_probe(now, name, Purpose::Confirm, out);
    }

    /// Sets the status of `name` and emits the resulting outputs. `status` must override the
    /// current one.
    pub(super) fn set_status(
        &mut self,
        now: Instant,
        name: &NodeName,
        status: Status,
        why: Option<DownReason>,
        by: &[NodeName],
        out: &mut Vec<Output>,
    ) {
        let longest = self.longest_suspicion();
        let probe_at = now + longest + self.rng.jitter(longest);
        let recontact = Recontact::new(now, &self.config);
        let Some(member) = self.members.get_mut(name) else { return };
        assert!(status > member.status(), "{status:?} overrides {:?}", member.status());
        let (was, node, addr) = (member.state, member.id.clone(), member.meta.cluster_addr);
        let accusers: BTreeSet<_> =
            by.iter().take(super::suspicion::ACCUSERS_MAX).cloned().collect();
        member.refutation = status.refutation;
        member.state = status.state;
        self.census.remove(was);
        self.census.add(status.state);
        match status.state {
            State::Suspect | State::Down => self.suspect_or_down.insert(name.clone()),
            State::Alive | State::Left => self.suspect_or_down.remove(name),
        };
        member.suspicion = None;
        member.recontact = None;
        member.why = None;
        if was != status.state {
            member.since = now;
        }
        if was == State::Down && member.is_contactable() {
            out.push(Output::Keep { node: node.clone(), addr });
            // Both sides missed updates while the member was down, so sync with it.
            self.due.pull_from = Some(name.clone());
        }
        match status.state {
            State::Alive => {
                member.accusers.clear();
                if was != State::Alive {
                    out.push(Output::Event(Event::Refuted { node, was }));
                }
                if self.probes.get(name).is_some_and(|probe| !probe.is_round()) {
                    self.probes.remove(name);
                }
            }
            State::Suspect => {
                member.suspicion = Some(Suspicion {
                    started_at: now,
                    observed_since: None,
                    probe_at,
                    accusers: accusers.clone(),
                });
                member.accusers = accusers;
                if was == State::Down {
                    out.push(Output::Event(Event::Refuted { node: node.clone(), was }));
                }
                let by = by.first().cloned();
                out.push(Output::Event(Event::Suspected { node, by }));
                let me = &self.me.id.name;
                let is_accuser = self.accusers(name).contains(me);
                if !is_accuser && self.confirmers(name).contains(me) {
                    self.start_probe(now, name, Purpose::Confirm, out);
                }
            }
            State::Down => {
                member.accusers = accusers;
                member.why = why.or(Some(DownReason::Silent));
                member.recontact = Some(recontact);
                member.was_connected = false;
                self.probes.remove(name);
                let why = why.unwrap_or(DownReason::Silent);
                out.push(Output::Event(Event::Down { node: node.clone(), why }));
                out.push(Output::Forget { node });
            }
            State::Left => {
                member.accusers.clear();
                self.probes.remove(name);
                out.push(Output::Event(Event::Left { node: node.clone() }));
                // Not `Forget`: the member's last replies may still be in flight.
                out.push(Output::Release { node });
            }
        }
        if self.gossips_updates {
            self.gossip_status(now, name);
        }
    }

    /// Whether to reject a report that `member` is down. A packet from it arrived so recently that
    /// it can only have been unreachable for the reporter.
    fn was_recently_reachable(&self, now: Instant, member: &Member) -> bool {
        member.is_contactable()
            && member
                .last_received_at
                .is_some_and(|at| now - at < self.config.settings().suspicion_min)
    }

    /// Adds confirmations from the members `by` to an existing suspicion.
    fn confirm(&mut self, now: Instant, name: &NodeName, by: &[NodeName]) {
        let wanted = self.config.settings().confirmations + 1;
        let Some(member) = self.members.get_mut(name) else { return };
        let Some(suspicion) = member.suspicion.as_mut() else { return };
        let had = suspicion.accusers.len();
        for accuser in by {
            // Count this node only for its own failed probes, never for gossip that names it.
            if *accuser != self.me.id.name {
                suspicion.accuse(accuser.clone());
            }
        }
        member.accusers = suspicion.accusers.clone();
        if suspicion.accusers.len() > had && had < wanted {
            self.gossip_status(now, name);
        }
    }

    pub(super) fn gossip_status(&mut self, now: Instant, name: &NodeName) {
        self.gossip_queue.enqueue(name.clone(), UpdateKind::Status, true);
        self.schedule_gossip(now);
    }

    pub(super) fn schedule_gossip(&mut self, now: Instant) {
        // Wait briefly, to batch updates that arrive together.
        let soon = now + self.config.settings().gossip_interval / 5;
        self.due.gossip = Some(self.due.gossip.map_or(soon, |at| at.min(soon)));
    }

    pub(super) fn update_about(&self, name: &NodeName, kind: UpdateKind) -> Option<Update> {
        if *name == self.me.id.name {
            let status = self.local_status();
            let name = name.clone();
            return Some(match kind {
                UpdateKind::Status => Update::Status { name, status, why: None, by: Vec::new() },
                UpdateKind::Full => Update::Full {
                    name,
                    status,
                    why: None,
                    meta_version: self.me.meta_version,
                    meta: with_offer(&self.me.meta, self.me.offer),
                },
            });
        }
        let Some(member) = self.members.get(name) else {
            let status = self.tombstones.get(name)?;
            return Some(Update::Status { name: name.clone(), status, why: None, by: Vec::new() });
        };
        let (name, status, why) = (name.clone(), member.status(), member.why);
        Some(match kind {
            UpdateKind::Status => {
                let by = member.suspicion.as_ref().map_or(&member.accusers, |s| &s.accusers);
                // List this node first: the receiver may be waiting for its confirmation.
                let me = by.get(&self.me.id.name);
                let others = by.iter().filter(|by| **by != self.me.id.name);
                let by = me.into_iter().chain(others).take(ACCUSERS_SENT_MAX).cloned().collect();
                Update::Status { name, status, why, by }
            }
            UpdateKind::Full => Update::Full {
                name,
                status,
                why,
                meta_version: member.meta_version,
                meta: with_offer(&member.meta, member.offer),
            },
        })
    }
}

fn with_offer(meta: &Arc<Meta>, offer: Option<Offer>) -> Arc<Meta> {
    offer.and_then(|offer| offer.attach(meta)).unwrap_or_else(|| Arc::clone(meta))
}
