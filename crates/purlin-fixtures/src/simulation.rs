//! The event loop, network, membership view and seed selection for seeded simulations of pure cores.
//!
//! Each simulation owns its clock and random number generator. Changing the order of the events or
//! of the random draws here changes the scenario of every seed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_core::{Instant, NodeId, NodeName, Rng};

/// The longest time that a message is in flight.
const DELAY_MAX: Duration = Duration::from_millis(40);
/// How long a view keeps a down node. Short, so that nodes are dropped during a partition.
const FORGET_AFTER: Duration = Duration::from_secs(15);

/// A simulated world with a virtual clock.
pub trait EventLoop {
    /// A source of events, such as the network or one node's timer.
    type Source;

    /// Returns the virtual clock.
    fn clock(&mut self) -> &mut Instant;

    /// Returns each source with the time of its next event, or `None` for a source without one.
    /// Among events that are due together, the first source in this list wins.
    fn sources(&self) -> impl IntoIterator<Item = Option<(Instant, Self::Source)>>;

    /// Handles the next event of `source`.
    fn handle(&mut self, source: Self::Source);

    /// Handles all events up to and including `until` in order, then sets the clock to `until`.
    fn advance_to(&mut self, until: Instant) {
        loop {
            let now = *self.clock();
            let due =
                self.sources().into_iter().flatten().map(|(at, source)| (at.max(now), source));
            let next = due.min_by_key(|(at, _)| *at).filter(|(at, _)| *at <= until);
            let Some((at, source)) = next else { break };
            *self.clock() = at;
            self.handle(source);
        }
        *self.clock() = until;
    }
}

/// Scheduled events, ordered by their time and then by the order of scheduling.
#[derive(Debug)]
pub struct Timeline<E> {
    events: BTreeMap<(Instant, u64), E>,
    scheduled: u64,
}

impl<E> Default for Timeline<E> {
    fn default() -> Self {
        Self { events: BTreeMap::new(), scheduled: 0 }
    }
}

impl<E> Timeline<E> {
    /// Adds an event.
    pub fn schedule(&mut self, at: Instant, event: E) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), event);
    }

    /// Returns the time of the next event.
    #[must_use]
    pub fn next_at(&self) -> Option<Instant> {
        self.events.first_key_value().map(|(&(at, _), _)| at)
    }

    /// Removes the next event.
    pub fn pop(&mut self) -> Option<E> {
        self.events.pop_first().map(|(_, event)| event)
    }
}

/// A virtual network that drops, delays, reorders and duplicates messages of type `M`.
///
/// Links are directed. They identify nodes by index, so a partition outlasts a restart.
#[derive(Debug)]
pub struct Network<M> {
    /// The probability that a message is dropped. Duplication is a quarter as likely.
    pub loss: f64,
    blocked_links: BTreeSet<(usize, usize)>,
    /// Sender, receiver and message.
    in_flight: Timeline<(NodeId, NodeId, M)>,
}

impl<M> Default for Network<M> {
    fn default() -> Self {
        Self { loss: 0.0, blocked_links: BTreeSet::new(), in_flight: Timeline::default() }
    }
}

impl<M: Clone> Network<M> {
    /// Blocks a link in one direction. Messages in flight still arrive.
    pub fn block(&mut self, from: usize, to: usize) {
        self.blocked_links.insert((from, to));
    }

    /// Blocks all links between `node` and the other nodes of a cluster of `size`.
    pub fn isolate(&mut self, node: usize, size: usize) {
        for other in (0..size).filter(|&other| other != node) {
            self.blocked_links.extend([(node, other), (other, node)]);
        }
    }

    /// Unblocks all links. Does not change [`Self::loss`].
    pub fn heal(&mut self) {
        self.blocked_links.clear();
    }

    /// Returns whether the link between `a` and `b` is open in both directions.
    #[must_use]
    pub fn connects(&self, a: usize, b: usize) -> bool {
        !self.blocked_links.contains(&(a, b)) && !self.blocked_links.contains(&(b, a))
    }

    /// Draws whether a link drops the next message. Call this before sending.
    #[must_use]
    pub fn drops(&self, rng: &mut Rng, from: usize, to: usize) -> bool {
        self.blocked_links.contains(&(from, to)) || rng.chance(self.loss)
    }

    /// Queues `message` with a random delay, and sometimes a duplicate with its own delay.
    pub fn send(&mut self, rng: &mut Rng, now: Instant, from: &NodeId, to: &NodeId, message: M) {
        if rng.chance(self.loss / 4.0) {
            self.send_once(rng, now, from, to, message.clone());
        }
        self.send_once(rng, now, from, to, message);
    }

    /// Queues exactly one copy of `message` with a random delay.
    pub fn send_once(
        &mut self,
        rng: &mut Rng,
        now: Instant,
        from: &NodeId,
        to: &NodeId,
        message: M,
    ) {
        let arrives = now + rng.jitter(DELAY_MAX);
        self.in_flight.schedule(arrives, (from.clone(), to.clone(), message));
    }

    /// Returns when the next message arrives.
    #[must_use]
    pub fn next_arrival(&self) -> Option<Instant> {
        self.in_flight.next_at()
    }

    /// Removes the next message to arrive. Returns its sender, its receiver and the message.
    pub fn receive(&mut self) -> Option<(NodeId, NodeId, M)> {
        self.in_flight.pop()
    }
}

/// One node's membership view. `S` is the member status type of the core under test.
#[derive(Debug)]
pub struct View<S> {
    /// Each member's identity, its status and when it entered that status.
    pub members: BTreeMap<NodeName, (NodeId, S, Instant)>,
    present: S,
    down: S,
    left: S,
}

impl<S: Copy + PartialEq> View<S> {
    /// Creates an empty view that assigns these three statuses.
    #[must_use]
    pub fn new(present: S, down: S, left: S) -> Self {
        Self { members: BTreeMap::new(), present, down, left }
    }

    /// Updates the status of `node`. Returns whether it changed.
    pub fn update(&mut self, node: &NodeId, has_left: bool, reaches: bool, now: Instant) -> bool {
        let seen = self.members.get(&node.name);
        let next = match seen {
            _ if reaches => Some((node.clone(), self.present)),
            Some((it, ..)) if has_left && it == node => Some((node.clone(), self.left)),
            Some((it, status, since)) if *status == self.down => {
                (now - *since < FORGET_AFTER).then(|| (it.clone(), self.down))
            }
            Some((it, status, _)) if *status == self.present => Some((it.clone(), self.down)),
            Some((it, status, _)) => Some((it.clone(), *status)),
            None => None,
        };
        if next.as_ref().map(|(id, status)| (id, status)) == seen.map(|(id, it, _)| (id, it)) {
            return false;
        }
        match next {
            Some((id, it)) => drop(self.members.insert(node.name.clone(), (id, it, now))),
            None => drop(self.members.remove(&node.name)),
        }
        true
    }
}

/// Returns the single seed to replay, if `PURLIN_SIM_SEED` is set.
#[must_use]
pub fn replay_seed() -> Option<u64> {
    number_from_env("PURLIN_SIM_SEED")
}

/// Returns how many seeds to run: `PURLIN_SIM_SEEDS` if it is set, otherwise `default`.
#[must_use]
pub fn seed_count(default: u64) -> u64 {
    number_from_env("PURLIN_SIM_SEEDS").unwrap_or(default)
}

fn number_from_env(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().unwrap_or_else(|error| panic!("invalid {name} {value:?}: {error}")))
}
