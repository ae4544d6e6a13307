//! Packets in and out: composing, reading, full sync and announcements.

use std::{collections::BTreeSet, net::SocketAddr};

use purlin_core::{Instant, NodeId, NodeName};

use super::{
    LocalState, Output, Path, Swim,
    dissemination::{UpdateKind, transmissions},
    member::{META_BYTES_MAX, State, Status},
    updates::FollowUp,
    wire::{
        self, CONTROL_BYTES_MAX, Header, Message, Packet, Update, WIRE_VERSION, Writer, stable_hash,
    },
};

/// A packet counts as full after this many updates did not fit.
const SKIPPED_MAX: usize = 3;
/// The maximum number of updates considered for one packet; about as many as a datagram holds.
const UPDATES_PER_PACKET_MAX: usize = 64;
/// The minimum interval between two unscheduled full syncs.
const PULL_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);
/// Members are hashed into this many buckets, so that a sync sends only the buckets that differ.
/// A cluster with fewer members sends them all.
const BUCKETS: usize = 64;
const ALL_BUCKETS: u64 = u64::MAX;
/// How often an announcement tries datagrams before it dials a member that is not a neighbour.
const DATAGRAM_TRIES: u32 = 4;

/// An update about this node that every reachable member must acknowledge.
#[derive(Debug)]
pub(crate) struct Announcement {
    seq: u32,
    pub(crate) waiting: BTreeSet<NodeName>,
    pub(crate) resend_at: Instant,
    tries: u32,
}

/// The sender, source address and path of a received packet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PacketSource<'a> {
    pub(crate) from: &'a NodeId,
    pub(crate) addr: Option<SocketAddr>,
    pub(crate) path: Path,
}

impl Swim {
    fn header(&self) -> Header {
        Header {
            version: WIRE_VERSION,
            refutation: self.me.refutation,
            meta_version: self.me.meta_version,
        }
    }

    /// Sends `message` to the member `to`. Updates about the members in `first` precede other
    /// gossip.
    ///
    /// A recipient that is not marked alive receives its own state first, so that it can refute
    /// (Lifeguard's buddy system).
    pub(super) fn send(
        &mut self,
        to: &NodeName,
        path: Path,
        message: &Message,
        first: &[NodeName],
        out: &mut Vec<Output>,
    ) {
        let Some(member) = self.members.get(to) else { return };
        let (node, addr) = (member.id.clone(), member.meta.cluster_addr);
        let mut leading: Vec<&NodeName> = Vec::new();
        if self.me.state != LocalState::Active {
            leading.push(&self.me.id.name);
        }
        if member.state != State::Alive {
            leading.push(to);
        }
        leading.extend(first);
        let leading: Vec<_> = leading
            .into_iter()
            .filter_map(|name| self.update_about(name, UpdateKind::Status))
            .collect();
        let bytes = self.compose(path, message, &leading);
        self.dispatch(node, Some(addr), path, bytes, out);
    }

    fn dispatch(
        &mut self,
        to: NodeId,
        addr: Option<SocketAddr>,
        path: Path,
        bytes: Vec<u8>,
        out: &mut Vec<Output>,
    ) {
        self.counters.packets_sent += 1;
        out.push(Output::Send { to, addr, path, bytes });
    }

    fn compose(&mut self, path: Path, message: &Message, leading: &[Update]) -> Vec<u8> {
        let bytes_max = match path {
            Path::Datagram => self.config.settings().datagram_bytes_max,
            Path::Control => CONTROL_BYTES_MAX,
        };
        let mut writer = Writer::new(bytes_max, self.header(), message);
        for update in leading {
            writer.push(update);
        }
        if self.gossip_queue.is_empty() || self.me.state == LocalState::Superseded {
            return writer.finish();
        }
        let limit = transmissions(self.members.len() + 1);
        let mut skipped = 0;
        for key in self.gossip_queue.first(UPDATES_PER_PACKET_MAX) {
            let Some(update) = self.update_about(&key.0, key.1) else {
                self.gossip_queue.forget(&key.0);
                continue;
            };
            if leading.contains(&update) || writer.push(&update) {
                self.gossip_queue.sent(&key, limit);
            } else {
                skipped += 1;
                if skipped == SKIPPED_MAX {
                    break;
                }
            }
        }
        writer.finish()
    }

    pub(super) fn handle_packet(
        &mut self,
        now: Instant,
        source: PacketSource<'_>,
        bytes: &[u8],
        out: &mut Vec<Output>,
    ) {
        let PacketSource { from, path, .. } = source;
        if self.me.state == LocalState::Superseded || from.name == self.me.id.name {
            return;
        }
        self.counters.packets_received += 1;
        let packet = match wire::read(bytes) {
            Ok(packet) => packet,
            Err(_malformed) => {
                self.counters.malformed += 1;
                return;
            }
        };
        if self.is_retired(from) {
            self.notify_retired(source, out);
            return;
        }
        let is_state = matches!(packet.message, Message::SyncState { .. });
        // A new node, which knows at most its seed, does not gossip its first full sync. All other
        // members already have that state.
        let is_first_sync =
            is_state && (self.members.len() <= 1 || self.first_sync_from.as_ref() == Some(from));
        if is_first_sync {
            let is_full = bytes.len() + 2 * META_BYTES_MAX > CONTROL_BYTES_MAX;
            self.first_sync_from = is_full.then(|| from.clone());
        }
        self.gossips_updates = !is_first_sync;
        let mut follow_up = FollowUp::default();
        self.apply_header(now, from, &packet, &mut follow_up, out);
        let Packet { header, message, updates } = packet;
        for update in updates {
            self.apply_update(now, update, &mut follow_up, out);
        }
        self.gossips_updates = true;
        if self.me.state == LocalState::Superseded {
            return;
        }
        let is_unknown = self.members.get(&from.name).is_none_or(|m| m.id != *from);
        if (follow_up.pull || is_unknown) && !is_state {
            self.due.pull_from = Some(from.name.clone());
            self.due.pull_id = Some(from.clone());
            self.due.pull_addr = source.addr;
        }
        let correct: Vec<_> = follow_up.correct.into_iter().collect();
        self.handle_message(now, from, path, header, message, &correct, out);
    }

    /// Whether `from` is an incarnation that is no longer listed and can never rejoin.
    fn is_retired(&self, from: &NodeId) -> bool {
        match self.members.get(&from.name) {
            Some(member) => member.id.supersedes(from),
            None => self.tombstones.get(&from.name).is_some_and(|tombstone| {
                tombstone.incarnation > from.incarnation
                    || tombstone.incarnation == from.incarnation && tombstone.state == State::Left
            }),
        }
    }

    fn notify_retired(&mut self, source: PacketSource<'_>, out: &mut Vec<Output>) {
        let update = self.update_about(&source.from.name, UpdateKind::Status);
        let bytes = self.compose(source.path, &Message::Gossip, update.as_slice());
        self.dispatch(source.from.clone(), source.addr, source.path, bytes, out);
    }

    /// Updates the sender's record from the packet's header and arrival time.
    fn apply_header(
        &mut self,
        now: Instant,
        from: &NodeId,
        packet: &Packet,
        follow_up: &mut FollowUp,
        out: &mut Vec<Output>,
    ) {
        let Some(member) = self.members.get_mut(&from.name).filter(|m| m.id == *from) else {
            // The sender is unknown or a later incarnation; earlier incarnations were filtered out.
            // Its full record may follow in the same packet.
            return;
        };
        member.last_received_at = Some(now);
        if packet.header.meta_version > member.meta_version {
            follow_up.pull = true;
        }
        let status =
            Status { refutation: packet.header.refutation, state: State::Alive, ..member.status() };
        let known = member.status();
        if status > known {
            self.set_status(now, &from.name, status, None, &[], out);
        } else if matches!(known.state, State::Suspect | State::Down) {
            // The sender is running but does not know yet that it is marked suspect or down.
            follow_up.correct.insert(from.name.clone());
        }
    }

    #[expect(clippy::too_many_arguments, reason = "the parts of one packet")]
    fn handle_message(
        &mut self,
        now: Instant,
        from: &NodeId,
        path: Path,
        header: Header,
        message: Message,
        correct: &[NodeName],
        out: &mut Vec<Output>,
    ) {
        match message {
            Message::Ping { seq } => {
                self.handle_ping(&from.name, path, seq, correct, out);
                return;
            }
            Message::PingReq { seq, target } => {
                self.handle_ping_request(now, from, seq, &target, correct, out);
            }
            Message::Ack { seq } => {
                if !self.relay_ack(&from.name, seq, header.refutation, out) {
                    self.handle_ack(now, &from.name, seq);
                }
            }
            Message::IndirectAck { seq, refutation } => {
                self.handle_indirect_ack(now, &from.name, seq, refutation, out);
            }
            Message::Nack { seq } => self.handle_nack(&from.name, seq),
            Message::Gossip => {}
            Message::SyncDigest { digest } => {
                if digest != self.digest() {
                    self.answer_digest(from, out);
                }
            }
            Message::SyncBuckets { digests } => self.answer_buckets(from, &digests, out),
            Message::SyncWant { buckets } => self.send_state(from, buckets, false, out),
            Message::SyncState { answer } => {
                if answer {
                    self.send_state(from, ALL_BUCKETS, false, out);
                }
            }
            Message::Announce { seq } => {
                self.send(&from.name, path, &Message::AnnounceAck { seq }, correct, out);
                return;
            }
            Message::AnnounceAck { seq } => self.handle_announce_ack(&from.name, seq, out),
        }
        if !correct.is_empty() {
            self.send(&from.name, path, &Message::Gossip, correct, out);
        }
    }

    /// A hash of the member state that should converge on all nodes. It excludes suspicions, and
    /// also down and left members, which nodes remove at different times.
    pub(super) fn digest(&self) -> u64 {
        self.bucket_digests().into_iter().fold(0, |a, b| a ^ b)
    }

    fn bucket_digests(&self) -> [u64; BUCKETS] {
        let entry = |name: &NodeName, status: Status, meta_version: u32| {
            stable_hash(&[
                name.as_str().as_bytes(),
                &[0],
                &status.incarnation.0.to_le_bytes(),
                &status.refutation.0.to_le_bytes(),
                &meta_version.to_le_bytes(),
            ])
        };
        let here = self.members.values().filter(|m| m.is_contactable());
        let me = (&self.me.id.name, self.local_status(), self.me.meta_version);
        let mut digests = [0; BUCKETS];
        for (name, status, version) in
            here.map(|m| (&m.id.name, m.status(), m.meta_version)).chain([me])
        {
            digests[bucket(name)] ^= entry(name, status, version);
        }
        digests
    }

    fn answer_digest(&mut self, to: &NodeId, out: &mut Vec<Output>) {
        let knows_buckets =
            self.members.get(&to.name).is_some_and(|m| m.id == *to && m.offer.is_some());
        if knows_buckets && self.members.len() >= BUCKETS {
            let digests = self.bucket_digests().to_vec();
            self.send_on_control(to, &Message::SyncBuckets { digests }, out);
        } else {
            self.send_state(to, ALL_BUCKETS, true, out);
        }
    }

    fn answer_buckets(&mut self, to: &NodeId, theirs: &[u64], out: &mut Vec<Output>) {
        let ours = self.bucket_digests();
        // A bucket without a digest may still hold members that are down.
        let differs = |at: &usize| ours[*at] == 0 || theirs.get(*at) != Some(&ours[*at]);
        let buckets = (0..BUCKETS).filter(differs).fold(0_u64, |set, at| set | 1 << at);
        self.send_state(to, buckets, false, out);
        self.send_on_control(to, &Message::SyncWant { buckets }, out);
    }

    fn send_on_control(&mut self, to: &NodeId, message: &Message, out: &mut Vec<Output>) {
        let bytes = self.compose(Path::Control, message, &[]);
        self.dispatch(to.clone(), None, Path::Control, bytes, out);
    }

    /// Sends this node's record to `to`, which need not be a member yet. Includes the state of `to`
    /// if that is not alive. With `compare`, also requests its full state if that differs from
    /// ours.
    pub(super) fn send_own_record(&mut self, to: &NodeId, compare: bool, out: &mut Vec<Output>) {
        let me = self.me.id.name.clone();
        let mut leading: Vec<_> = self.update_about(&me, UpdateKind::Full).into_iter().collect();
        let known = self.members.get(&to.name);
        // A removed member that is still running needs its tombstone, in order to refute it.
        if self.is_retired(to) || known.is_none_or(|m| m.state != State::Alive) {
            leading.extend(self.update_about(&to.name, UpdateKind::Status));
        }
        let message = if compare {
            self.counters.syncs += 1;
            Message::SyncDigest { digest: self.digest() }
        } else {
            Message::Gossip
        };
        let bytes = self.compose(Path::Control, &message, &leading);
        self.dispatch(to.clone(), None, Path::Control, bytes, out);
    }

    /// Sends the members in `buckets` to `to`, which need not be a member yet.
    fn send_state(&mut self, to: &NodeId, buckets: u64, answer: bool, out: &mut Vec<Output>) {
        let members = self.members.keys().filter(|name| (buckets >> bucket(name)) & 1 == 1);
        let names = [&self.me.id.name].into_iter().chain(members);
        let state: Vec<_> =
            names.filter_map(|name| self.update_about(name, UpdateKind::Full)).collect();
        let header = self.header();
        let writer =
            |answer| Writer::new(CONTROL_BYTES_MAX, header, &Message::SyncState { answer });
        let mut packets = Vec::new();
        let mut part = writer(false);
        for update in &state {
            if !part.push(update) {
                packets.push(std::mem::replace(&mut part, writer(false)).finish());
                let fits = part.push(update);
                assert!(fits, "one member of at most META_BYTES_MAX fits a control packet");
            }
        }
        packets.push(part.finish());
        if answer {
            packets.push(writer(true).finish());
        }
        for bytes in packets {
            self.dispatch(to.clone(), None, Path::Control, bytes, out);
        }
    }

    /// Starts the periodic full sync and any requested unscheduled sync, if they are due.
    pub(super) fn sync_due(&mut self, now: Instant, out: &mut Vec<Output>) {
        if let Some(from) = self.due.pull_from.clone()
            && self.due.pull_allowed_at <= now
        {
            self.due.pull_from = None;
            self.due.pull_allowed_at = now + PULL_PAUSE;
            let non_member = self.due.pull_id.take().filter(|id| id.name == from);
            let addr = self.due.pull_addr.take().filter(|_| non_member.is_some());
            if let Some(to) = non_member.or_else(|| self.members.get(&from).map(|m| m.id.clone())) {
                // This node cannot dial a non-member, and with the overlay on no connection may
                // exist. A datagram makes that node dial.
                let addr = addr.filter(|_| self.neighbours.is_some() && !self.is_reachable(&to));
                self.send_digest(&to, addr, &[], out);
            }
        }
        if self.due.sync > now {
            return;
        }
        let interval = self.config.settings().sync_interval;
        self.due.sync = now + interval.mul_f64(0.8) + self.rng.jitter(interval.mul_f64(0.4));
        let to = match self.neighbours.as_ref().filter(|names| !names.is_empty()) {
            Some(names) => names.iter().nth(self.rng.below(names.len())).cloned(),
            None => self.random_members(1).pop(),
        };
        if let Some(to) = to.and_then(|to| self.members.get(&to)).map(|m| m.id.clone()) {
            // The digest omits these members, so a node that was cut off would never learn of a leave.
            let gone = self.members.iter().filter(|(_, member)| !member.is_contactable());
            let gone = gone.filter_map(|(name, _)| self.update_about(name, UpdateKind::Status));
            self.send_digest(&to, None, &Vec::from_iter(gone), out);
        }
    }

    /// Sends this node's digest as a datagram to `addr`, or else on the control channel.
    fn send_digest(
        &mut self,
        to: &NodeId,
        addr: Option<SocketAddr>,
        leading: &[Update],
        out: &mut Vec<Output>,
    ) {
        self.counters.syncs += 1;
        let path = if addr.is_some() { Path::Datagram } else { Path::Control };
        let message = Message::SyncDigest { digest: self.digest() };
        let bytes = self.compose(path, &message, leading);
        self.dispatch(to.clone(), addr, path, bytes, out);
    }

    /// Sends dedicated gossip packets until all urgent updates have reached their transmission
    /// limit.
    pub(super) fn gossip_due(&mut self, now: Instant, out: &mut Vec<Output>) {
        if self.due.gossip.is_none_or(|at| at > now) {
            return;
        }
        for to in self.random_members(self.config.settings().gossip_fanout) {
            if !self.gossip_queue.is_empty() {
                self.send(&to, Path::Datagram, &Message::Gossip, &[], out);
            }
        }
        let again = now + self.config.settings().gossip_interval;
        self.due.gossip = self.gossip_queue.has_urgent().then_some(again);
    }

    /// Picks up to `count` distinct alive or suspect members at random.
    fn random_members(&mut self, count: usize) -> Vec<NodeName> {
        let mut names: Vec<_> =
            self.members.values().filter(|m| m.is_contactable()).map(|m| &m.id.name).collect();
        let mut some = Vec::new();
        while some.len() < count && !names.is_empty() {
            some.push(names.swap_remove(self.rng.below(names.len())).clone());
        }
        some
    }

    /// Starts announcing this node's current state and metadata to all reachable members.
    pub(super) fn announce(&mut self, now: Instant, out: &mut Vec<Output>) {
        let waiting = self
            .members
            .values()
            .filter(|m| m.is_contactable())
            .map(|m| m.id.name.clone())
            .collect();
        let seq = self.next_seq();
        self.announcement = Some(Announcement { seq, waiting, resend_at: now, tries: 0 });
        self.announcement_due(now, out);
    }

    pub(super) fn announcement_due(&mut self, now: Instant, out: &mut Vec<Output>) {
        let Some(mut announcement) = self.announcement.take() else { return };
        announcement
            .waiting
            .retain(|name| self.members.get(name).is_some_and(super::Member::is_contactable));
        if announcement.waiting.is_empty() {
            out.push(Output::Announced);
            return;
        }
        if announcement.resend_at <= now {
            // Alternate between the control channel and datagrams, because either may be blocked.
            let path =
                if announcement.tries.is_multiple_of(2) { Path::Control } else { Path::Datagram };
            let may_dial = announcement.tries >= DATAGRAM_TRIES;
            announcement.tries += 1;
            announcement.resend_at = now + self.config.settings().ack_timeout * 2;
            let message = Message::Announce { seq: announcement.seq };
            let about_me = self.update_about(&self.me.id.name, UpdateKind::Full);
            for name in &announcement.waiting {
                let Some(member) = self.members.get(name) else { continue };
                let (node, addr) = (member.id.clone(), member.meta.cluster_addr);
                let is_connected = self.neighbours.as_ref().is_none_or(|it| it.contains(name));
                let path = if is_connected || may_dial { path } else { Path::Datagram };
                let bytes = self.compose(path, &message, about_me.as_slice());
                self.dispatch(node, Some(addr), path, bytes, out);
            }
        }
        self.announcement = Some(announcement);
    }

    fn handle_announce_ack(&mut self, from: &NodeName, seq: u32, out: &mut Vec<Output>) {
        let Some(announcement) = self.announcement.as_mut().filter(|a| a.seq == seq) else {
            return;
        };
        announcement.waiting.remove(from);
        if announcement.waiting.is_empty() {
            self.announcement = None;
            out.push(Output::Announced);
        }
    }
}

fn bucket(name: &NodeName) -> usize {
    usize::from(stable_hash(&[name.as_str().as_bytes()]).to_le_bytes()[0]) % BUCKETS
}
