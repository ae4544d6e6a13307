//! Which seed addresses to contact, and when: a pure schedule.
//!
//! Discovery returns addresses, not members. An address is contacted whenever no alive member is
//! known to have it. This also merges two halves of a cluster that were started separately. There
//! are few addresses, and each has its own backoff.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use purlin_core::{Instant, Rng, backoff::Backoff};

/// The initial retry delay after a contact that did not lead to a member.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The maximum retry delay. A node that starts minutes before its seeds joins at most this long
/// after they start.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long contacts to an address may fail before a warning is logged. The nodes of a cluster are
/// often started together, and the first ones contact the others a little early.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// The maximum number of concurrent contacts.
const CONCURRENT_MAX: usize = 8;
/// How many addresses are kept; discovery results beyond it are ignored, in address order.
pub(crate) const SEEDS_MAX: usize = 1_024;

#[derive(Debug)]
struct Seed {
    next_at: Instant,
    backoff: Backoff,
    in_progress: bool,
    /// When the first contact in the current series of failures ended.
    failing_since: Option<Instant>,
    is_reported: bool,
}

/// The contact schedule for all seed addresses.
#[derive(Debug)]
pub(crate) struct Seeding {
    seeds: BTreeMap<SocketAddr, Seed>,
    /// The chance that a due contact is made; `None` if it always is.
    pub(crate) chance: Option<f64>,
    rng: Rng,
}

impl Seeding {
    pub(crate) fn new(rng: Rng) -> Self {
        Self { seeds: BTreeMap::new(), chance: None, rng }
    }

    /// Replaces the set of addresses. New addresses are due immediately.
    pub(crate) fn replace(&mut self, now: Instant, addrs: &BTreeSet<SocketAddr>) {
        let last_kept = addrs.iter().take(SEEDS_MAX).next_back();
        self.seeds.retain(|addr, _| addrs.contains(addr) && Some(addr) <= last_kept);
        for addr in addrs.iter().take(SEEDS_MAX) {
            self.seeds.entry(*addr).or_insert(Seed {
                next_at: now,
                backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
                in_progress: false,
                failing_since: None,
                is_reported: false,
            });
        }
    }

    /// Returns the addresses to contact now. Report each result with
    /// [`contacted`](Self::contacted). `occupied` holds the addresses of this node and of alive
    /// members.
    pub(crate) fn due(&mut self, now: Instant, occupied: &BTreeSet<SocketAddr>) -> Vec<SocketAddr> {
        let free =
            CONCURRENT_MAX.saturating_sub(self.seeds.values().filter(|s| s.in_progress).count());
        let mut due = Vec::new();
        for (addr, seed) in &mut self.seeds {
            if seed.in_progress || seed.next_at > now {
                continue;
            }
            if occupied.contains(addr) {
                seed.backoff.reset();
                seed.next_at = now + PAUSE_MAX;
                (seed.failing_since, seed.is_reported) = (None, false);
            } else if self.chance.is_some_and(|chance| !self.rng.chance(chance)) {
                seed.next_at = now + PAUSE_MAX;
            } else {
                due.push((*addr, seed));
            }
        }
        // Longest waiting first. In address order, a few addresses that time out would be retried
        // for ever, and the others never contacted.
        due.sort_by_key(|(_, seed)| seed.next_at);
        due.truncate(free);
        due.iter_mut().for_each(|(_, seed)| seed.in_progress = true);
        due.into_iter().map(|(addr, _)| addr).collect()
    }

    /// Records the result of a contact to `addr`. The delay grows even after a success, because a
    /// member will then soon occupy the address.
    ///
    /// Returns `true` if the address should be logged as unreachable, once per series of failures.
    pub(crate) fn contacted(&mut self, now: Instant, addr: SocketAddr, succeeded: bool) -> bool {
        let Some(seed) = self.seeds.get_mut(&addr) else { return false };
        seed.in_progress = false;
        let pause = seed.backoff.advance();
        seed.next_at = now + pause / 2 + self.rng.jitter(pause / 2);
        if succeeded {
            (seed.failing_since, seed.is_reported) = (None, false);
            return false;
        }
        let since = *seed.failing_since.get_or_insert(now);
        let is_due = !seed.is_reported && now - since >= WARN_AFTER;
        seed.is_reported |= is_due;
        is_due
    }

    /// When something is due next; `None` while there is nothing to wait for.
    pub(crate) fn wake_at(&self) -> Option<Instant> {
        let waiting = self.seeds.values().filter(|seed| !seed.in_progress);
        if self.seeds.values().filter(|s| s.in_progress).count() >= CONCURRENT_MAX {
            return None;
        }
        waiting.map(|seed| seed.next_at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn at(ms: u64) -> Instant {
        Instant::from_start(Duration::from_millis(ms))
    }

    #[test]
    fn few_members_of_a_large_cluster_contact_a_seed_in_each_round() {
        let contacts = |member: &u64| {
            let mut seeding = Seeding::new(Rng::from_seed(*member));
            seeding.chance = Some(0.01);
            seeding.replace(at(0), &[addr(1)].into());
            let contacts = seeding.due(at(0), &BTreeSet::new()) == [addr(1)];
            assert!(contacts || seeding.wake_at() == Some(at(2_000)));
            contacts
        };
        assert!((1..25).contains(&(0..1_000).filter(contacts).count()));
    }

    #[test]
    fn a_seed_is_retried_with_backoff_until_a_member_has_its_address() {
        let mut seeding = Seeding::new(Rng::from_seed(1));
        seeding.replace(at(0), &[addr(1)].into());
        let no_members = BTreeSet::new();
        let mut now = at(0);
        let mut pauses = Vec::new();
        for _ in 0..8 {
            assert_eq!(seeding.due(now, &no_members), [addr(1)]);
            assert_eq!(seeding.due(now, &no_members), [], "one contact at a time");
            assert_eq!(seeding.wake_at(), None);
            seeding.contacted(now, addr(1), false);
            let next = seeding.wake_at().unwrap();
            pauses.push(next - now);
            now = next;
        }
        assert!(pauses[0] <= PAUSE_MIN && pauses.iter().all(|pause| *pause <= PAUSE_MAX));
        assert!(pauses[7] >= PAUSE_MAX / 2);
        assert_eq!(seeding.due(now, &[addr(1)].into()), [], "a member is there");
        now = now + PAUSE_MAX;
        assert_eq!(
            seeding.due(now, &no_members),
            [addr(1)],
            "the member no longer has the address"
        );
    }

    #[test]
    fn an_address_that_discovery_dropped_is_forgotten() {
        let mut seeding = Seeding::new(Rng::from_seed(1));
        seeding.replace(at(0), &[addr(1), addr(2)].into());
        seeding.replace(at(0), &[addr(2)].into());
        assert_eq!(seeding.due(at(0), &BTreeSet::new()), [addr(2)]);
        seeding.contacted(at(0), addr(1), true);
    }

    #[test]
    fn concurrent_contacts_are_bounded() {
        let mut seeding = Seeding::new(Rng::from_seed(1));
        seeding.replace(at(0), &(1..100).map(addr).collect());
        assert_eq!(seeding.due(at(0), &BTreeSet::new()).len(), CONCURRENT_MAX);
        assert_eq!(seeding.wake_at(), None);
        seeding.contacted(at(0), addr(1), true);
        assert_eq!(seeding.due(at(0), &BTreeSet::new()).len(), 1);
    }

    #[test]
    fn addresses_that_time_out_do_not_starve_the_others() {
        let mut seeding = Seeding::new(Rng::from_seed(1));
        seeding.replace(at(0), &(1..=80).map(addr).collect());
        let mut contacted = BTreeSet::new();
        for round in 0..10 {
            for addr in seeding.due(at(round * 2_000), &BTreeSet::new()) {
                seeding.contacted(at(round * 2_000 + 2_000), addr, false);
                contacted.insert(addr);
            }
        }
        assert_eq!(contacted.len(), 80);
    }

    #[test]
    fn a_growing_list_does_not_exceed_the_bound() {
        let mut seeding = Seeding::new(Rng::from_seed(1));
        seeding.replace(at(0), &(2_000..4_000).map(addr).collect());
        seeding.replace(at(0), &(1..4_000).map(addr).collect());
        assert_eq!(seeding.seeds.len(), SEEDS_MAX);
    }

    #[test]
    fn an_unreachable_seed_is_reported_once_per_outage() {
        let mut seeding = Seeding::new(Rng::from_seed(1));
        seeding.replace(at(0), &[addr(1)].into());
        let mut reports = |from: u64, to: u64, succeeded: bool| {
            let seconds =
                (from..to).filter(|s| seeding.contacted(at(s * 1000), addr(1), succeeded));
            seconds.collect::<Vec<_>>()
        };
        assert_eq!(reports(0, 100, false), [5]);
        assert!(reports(100, 101, true).is_empty());
        assert_eq!(reports(101, 200, false), [106]);
        // An alive member at the address also counts as a success.
        assert_eq!(seeding.due(at(300_000), &[addr(1)].into()), []);
        assert!(!seeding.contacted(at(300_000), addr(1), false));
        assert!(seeding.contacted(at(305_000), addr(1), false));
    }
}
