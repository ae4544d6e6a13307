//! Collects the acknowledgements that pruning needs from members that are not neighbours.
//!
//! A replica may prune an ended incarnation once it has observed every dot of it that any member
//! has. It opens a *tally*, which spreads over the links. Each member stops accepting messages of
//! that incarnation, adds its dots of it to the tally's watermark, and sets its own bit. Tallies
//! merge by union. When all bits are set, the watermark covers what every member has observed.
//!
//! The bits refer to a sorted list of the members, so a change of that list discards all tallies.
//! A tally is sent only when it changes and is then forgotten, so an idle cluster sends none.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use purlin_core::{Fnv1a, Instant, backoff::Backoff, hlc::NodeTag};
use purlin_crdt::CausalContext;
use serde::{Deserialize, Serialize};

use super::{Member, Overlay, Step, message::Body};

/// A replica opens tallies only while it holds fewer than this. One message has at most as many.
const OPENED_MAX: usize = 256;
/// The most tallies that a replica holds. It ignores further ones, which are opened again later.
const HELD_MAX: usize = 4_096;
/// How long a tally is held. Far longer than it takes to reach all members and return.
const HELD_FOR: Duration = Duration::from_secs(60);
/// How long changes are gathered into one message.
const GATHER_FOR: Duration = Duration::from_millis(250);
/// The pause after a tally that some member did not acknowledge.
const RETRY: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(60 * 60));

/// The acknowledgements of one ended incarnation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tally {
    incarnation: NodeTag,
    /// The incarnation's dots that any acknowledging member has observed.
    watermark: CausalContext<NodeTag>,
    /// One bit for each member.
    acknowledged: Vec<u8>,
}

#[derive(Debug)]
struct Held {
    tally: Tally,
    expires_at: Instant,
    is_unsent: bool,
}

#[derive(Debug)]
pub(super) struct Tallies {
    /// All members that have not left, this node included, sorted.
    members: Vec<NodeTag>,
    /// The hash of `members`.
    digest: u64,
    held: BTreeMap<NodeTag, Held>,
    send_at: Option<Instant>,
    /// The earliest time to open a tally.
    open_at: Instant,
    retry: Backoff,
}

impl Tally {
    fn new(incarnation: NodeTag, members: usize) -> Self {
        let acknowledged = vec![0; members.div_ceil(8)];
        Self { incarnation, watermark: CausalContext::new(), acknowledged }
    }

    fn merge(&mut self, other: &Self) {
        self.watermark.join_incarnation(&other.watermark, &self.incarnation);
        self.acknowledged.iter_mut().zip(&other.acknowledged).for_each(|(ours, it)| *ours |= it);
    }

    fn is_complete(&self, members: usize) -> bool {
        (0..members).all(|at| self.acknowledged[at / 8] & (1 << (at % 8)) != 0)
    }
}

impl Default for Tallies {
    fn default() -> Self {
        Self {
            members: Vec::new(),
            digest: 0,
            held: BTreeMap::new(),
            send_at: None,
            open_at: Instant::ZERO,
            retry: RETRY,
        }
    }
}

impl Tallies {
    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.send_at
    }

    pub(super) fn set_members(&mut self, members: &[Member]) {
        let mut members: Vec<NodeTag> = members.iter().map(|it| NodeTag::of(&it.id)).collect();
        members.sort_unstable();
        if members != self.members {
            let hash = members.iter().fold(Fnv1a::new(), |all, it| all.update(&it.0.to_be_bytes()));
            *self = Self { members, digest: hash.finish(), ..Self::default() };
        }
    }

    fn expire(&mut self, now: Instant) {
        let mut has_failed = false;
        self.held.retain(|_, held| {
            has_failed |= held.expires_at <= now && !held.tally.is_complete(self.members.len());
            held.expires_at > now
        });
        if has_failed && self.open_at <= now {
            self.open_at = now + self.retry.advance();
        }
    }
}

impl Overlay {
    /// Expires tallies, opens those that the replica waits for, and sends those that changed.
    pub(super) fn maintain_tallies(&mut self, step: &mut Step<'_>) {
        self.tallies.expire(step.now);
        let awaited = step.sync.take_awaited();
        let may_open = self.is_on() && self.tallies.open_at <= step.now && !awaited.is_empty();
        // A member that is down, is denied or does not run the set cannot acknowledge.
        if may_open && self.eligible.len() + 1 == self.members.len() && self.unanswered.is_empty() {
            for incarnation in awaited {
                let held = &self.tallies.held;
                if held.len() < OPENED_MAX && !held.contains_key(&incarnation) {
                    self.merge_tally(step, &Tally::new(incarnation, self.members.len()));
                }
            }
        }
        if self.tallies.send_at.take_if(|at| *at <= step.now).is_none() {
            return;
        }
        let unsent = self
            .tallies
            .held
            .values_mut()
            .filter_map(|held| std::mem::take(&mut held.is_unsent).then(|| held.tally.clone()));
        for tallies in unsent.collect::<Vec<_>>().chunks(OPENED_MAX) {
            for node in self.confirmed_links() {
                let (members, tallies) = (self.tallies.digest, tallies.to_vec());
                step.send(node, Body::Tallies { members, tallies });
            }
        }
    }

    pub(super) fn handle_tallies(
        &mut self,
        step: &mut Step<'_>,
        members: u64,
        tallies: Vec<Tally>,
    ) {
        if members != self.tallies.digest {
            return;
        }
        let bytes = self.tallies.members.len().div_ceil(8);
        for tally in tallies.iter().filter(|tally| tally.acknowledged.len() == bytes) {
            self.merge_tally(step, tally);
        }
    }

    /// Merges `received` into the held tally. A new tally gets this replica's acknowledgement.
    fn merge_tally(&mut self, step: &mut Step<'_>, received: &Tally) {
        let Tallies { members, held, send_at, .. } = &mut self.tallies;
        let Ok(me) = members.binary_search(&NodeTag::of(&self.me)) else { return };
        let (incarnation, is_full) = (received.incarnation, held.len() >= HELD_MAX);
        let is_member = |tag: &NodeTag| members.binary_search(tag).is_ok();
        let held = match held.entry(incarnation) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(_) if is_full || step.sync.tags(incarnation).iter().any(is_member) => {
                return;
            }
            Entry::Vacant(entry) => {
                let Some(watermark) = step.sync.acknowledge_ended(incarnation) else { return };
                let mut tally = Tally { watermark, ..Tally::new(incarnation, members.len()) };
                tally.acknowledged[me / 8] |= 1 << (me % 8);
                entry.insert(Held { tally, expires_at: step.now + HELD_FOR, is_unsent: true })
            }
        };
        let before = held.tally.clone();
        held.tally.merge(received);
        held.is_unsent |= held.tally != before || held.tally != *received;
        if held.is_unsent {
            send_at.get_or_insert(step.now + GATHER_FOR);
        }
        if held.tally.is_complete(members.len()) {
            step.sync.record_acknowledged(members, incarnation, &held.tally.watermark);
        }
    }
}
