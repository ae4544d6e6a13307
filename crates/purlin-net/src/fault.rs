//! Fault injection: drops, delays or duplicates traffic, at run time and per peer.
//!
//! Injecting faults into a real network needs root and a second machine. A hook inside the
//! transport needs neither and works in production drills. Rules apply to messages, keepalives,
//! dials and datagrams. Unused, the hook costs one relaxed load per message.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{NodeName, Rng};

use crate::ChannelId;

/// The traffic that a rule applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// All channels and datagrams.
    Everything,
    /// One channel.
    Channel(ChannelId),
    /// Only datagrams.
    Datagrams,
}

/// The direction of the affected traffic, as seen from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Traffic that this node sends.
    Outgoing,
    /// Traffic that this node receives.
    Incoming,
    /// Traffic in both directions.
    Both,
}

/// What a rule does to a matching message.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Effect {
    /// Drops the message with this probability. A dial under a rule of probability 1 is
    /// black-holed.
    Drop {
        /// The probability, from 0 to 1.
        probability: f64,
    },
    /// Delays the message, preserving order within a channel. Each received batch, or each sent
    /// message, is held for `by` plus up to `jitter`.
    Delay {
        /// The minimum delay.
        by: Duration,
        /// The maximum random delay added to `by`.
        jitter: Duration,
    },
    /// Sends the message twice with this probability.
    Duplicate {
        /// The probability, from 0 to 1.
        probability: f64,
    },
}

/// A fault injection rule. One-way loss is an [`Effect::Drop`] in one [`Direction`].
#[derive(Debug, Clone, PartialEq)]
pub struct FaultRule {
    /// The affected peer; `None` for all peers.
    pub peer: Option<NodeName>,
    /// The traffic that a rule applies to.
    pub lane: Lane,
    /// The direction of the affected traffic, as seen from this node.
    pub direction: Direction,
    /// What a rule does to a matching message.
    pub effect: Effect,
}

impl FaultRule {
    /// Creates a rule that drops all traffic from and to `peer`.
    #[must_use]
    pub fn partition(peer: NodeName) -> Self {
        Self::one_way_partition(peer, Direction::Both)
    }

    /// Creates a rule that drops all traffic with `peer` in one direction.
    #[must_use]
    pub fn one_way_partition(peer: NodeName, direction: Direction) -> Self {
        let effect = Effect::Drop { probability: 1.0 };
        Self { peer: Some(peer), lane: Lane::Everything, direction, effect }
    }
}

/// Identifies a rule, so that it can be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FaultId(u64);

/// The maximum number of rules; [`Faults::add`] refuses more.
pub const RULES_MAX: usize = 1024;

/// The faults of one transport; see [`Transport::faults`](crate::Transport::faults).
#[derive(Debug)]
pub struct Faults {
    active: AtomicBool,
    next: AtomicU64,
    rules: Mutex<(Vec<ActiveRule>, Rng)>,
    /// The probability that an incoming call fails, as the bits of an `f64`.
    call_failure: AtomicU64,
    calls_failed: AtomicU64,
}

#[derive(Debug)]
struct ActiveRule {
    id: FaultId,
    rule: FaultRule,
    hits: u64,
}

/// The combined effect of all matching rules on one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct FaultEffects {
    pub(crate) lost: bool,
    pub(crate) duplicated: bool,
    pub(crate) delay: Duration,
}

impl Faults {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            active: AtomicBool::new(false),
            next: AtomicU64::new(1),
            rules: Mutex::new((Vec::new(), rng)),
            call_failure: AtomicU64::new(0),
            calls_failed: AtomicU64::new(0),
        }
    }

    /// Adds a rule, which applies immediately. Returns `None` if there are already [`RULES_MAX`]
    /// rules.
    #[must_use]
    pub fn add(&self, rule: FaultRule) -> Option<FaultId> {
        let mut rules = self.rules.lock();
        if rules.0.len() >= RULES_MAX {
            return None;
        }
        let id = FaultId(self.next.fetch_add(1, Ordering::Relaxed));
        rules.0.push(ActiveRule { id, rule, hits: 0 });
        self.active.store(true, Ordering::Relaxed);
        Some(id)
    }

    /// Removes a rule and returns whether it existed.
    pub fn remove(&self, id: FaultId) -> bool {
        let mut rules = self.rules.lock();
        let before = rules.0.len();
        rules.0.retain(|active| active.id != id);
        self.active.store(!rules.0.is_empty(), Ordering::Relaxed);
        rules.0.len() < before
    }

    /// Removes all rules, and stops failing calls.
    pub fn clear(&self) {
        self.fail_calls(0.0);
        self.rules.lock().0.clear();
        self.active.store(false, Ordering::Relaxed);
    }

    /// The active rules.
    #[must_use]
    pub fn rules(&self) -> Vec<(FaultId, FaultRule)> {
        self.rules.lock().0.iter().map(|active| (active.id, active.rule.clone())).collect()
    }

    /// Returns how many messages and dials an active rule has affected.
    #[must_use]
    pub fn hits(&self, id: FaultId) -> u64 {
        self.rules.lock().0.iter().find(|active| active.id == id).map_or(0, |active| active.hits)
    }

    /// Fails each incoming call with `probability`, before its handler runs. Zero ends the fault.
    /// The node still answers membership probes, so this is a gray failure.
    pub fn fail_calls(&self, probability: f64) {
        let bits = if probability > 0.0 { probability.to_bits() } else { 0 };
        self.call_failure.store(bits, Ordering::Relaxed);
    }

    /// Returns how many calls [`Faults::fail_calls`] has failed since startup.
    #[must_use]
    pub fn calls_failed(&self) -> u64 {
        self.calls_failed.load(Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn fails_call(&self) -> bool {
        let bits = self.call_failure.load(Ordering::Relaxed);
        bits != 0 && self.draw_call_failure(f64::from_bits(bits))
    }

    #[cold]
    fn draw_call_failure(&self, probability: f64) -> bool {
        let fails = self.rules.lock().1.chance(probability);
        self.calls_failed.fetch_add(u64::from(fails), Ordering::Relaxed);
        fails
    }

    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.active.load(Ordering::Relaxed)
    }

    pub(crate) fn effects(
        &self,
        peer: &NodeName,
        lane: Lane,
        direction: Direction,
    ) -> FaultEffects {
        let mut effects = FaultEffects::default();
        if !self.is_active() {
            return effects;
        }
        let (rules, rng) = &mut *self.rules.lock();
        let applies = |rule: &FaultRule| {
            rule.peer.as_ref().is_none_or(|name| name == peer)
                && (rule.lane == Lane::Everything || rule.lane == lane)
                && (rule.direction == Direction::Both || rule.direction == direction)
        };
        for active in rules.iter_mut().filter(|active| applies(&active.rule)) {
            let before = effects;
            match active.rule.effect {
                Effect::Drop { probability } => effects.lost |= rng.chance(probability),
                Effect::Duplicate { probability } => effects.duplicated |= rng.chance(probability),
                Effect::Delay { by, jitter } => effects.delay += by + rng.jitter(jitter),
            }
            active.hits += u64::from(effects != before);
        }
        effects
    }

    /// Whether a handshake with `peer` on `channel` gets through.
    pub(crate) fn allows_dial(&self, peer: &NodeName, channel: ChannelId) -> bool {
        if !self.is_active() {
            return true;
        }
        let lane = Lane::Channel(channel);
        !self.effects(peer, lane, Direction::Outgoing).lost
            && !self.effects(peer, lane, Direction::Incoming).lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> NodeName {
        NodeName::parse(text).unwrap()
    }

    #[test]
    fn a_rule_affects_only_matching_traffic() {
        let faults = Faults::new(Rng::from_seed(1));
        assert!(!faults.is_active());
        let id = faults
            .add(FaultRule {
                peer: Some(name("n2")),
                lane: Lane::Channel(ChannelId::RPC),
                direction: Direction::Outgoing,
                effect: Effect::Drop { probability: 1.0 },
            })
            .unwrap();
        let lost = |peer, lane, direction| faults.effects(&name(peer), lane, direction).lost;
        let rpc = Lane::Channel(ChannelId::RPC);
        assert!(lost("n2", rpc, Direction::Outgoing));
        assert!(!lost("n2", rpc, Direction::Incoming));
        assert!(!lost("n3", rpc, Direction::Outgoing));
        assert!(!lost("n2", Lane::Datagrams, Direction::Outgoing));
        assert_eq!(faults.hits(id), 1);
        assert!(faults.remove(id));
        assert!(!faults.remove(id));
        assert!(!faults.is_active());
    }

    #[test]
    fn delays_add_up_without_blocking_dials() {
        let faults = Faults::new(Rng::from_seed(1));
        let by = Duration::from_millis(5);
        for _ in 0..2 {
            faults
                .add(FaultRule {
                    peer: None,
                    lane: Lane::Everything,
                    direction: Direction::Both,
                    effect: Effect::Delay { by, jitter: Duration::ZERO },
                })
                .unwrap();
        }
        assert_eq!(faults.effects(&name("n2"), Lane::Datagrams, Direction::Incoming).delay, 2 * by);
        assert!(faults.allows_dial(&name("n2"), ChannelId::CONTROL));
    }

    #[test]
    fn a_one_way_partition_blocks_dials() {
        let faults = Faults::new(Rng::from_seed(1));
        faults.add(FaultRule::one_way_partition(name("n2"), Direction::Incoming)).unwrap();
        assert!(!faults.allows_dial(&name("n2"), ChannelId::CONTROL));
        faults.clear();
        assert!(faults.allows_dial(&name("n2"), ChannelId::CONTROL));
    }

    #[test]
    fn the_number_of_rules_is_bounded() {
        let faults = Faults::new(Rng::from_seed(1));
        for _ in 0..RULES_MAX {
            assert!(faults.add(FaultRule::partition(name("n2"))).is_some());
        }
        assert!(faults.add(FaultRule::partition(name("n2"))).is_none());
    }
}
