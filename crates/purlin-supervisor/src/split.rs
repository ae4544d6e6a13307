//! Split policies, which decide which side of a partition keeps running children.
//!
//! A node cannot distinguish a crash from a partition. If it takes over the children of unreachable
//! nodes, both sides of a partition run them. If it does not, the children of crashed nodes stay
//! down. No rule suits every case, so each supervisor has a [`Policy`]. All except [`Policy::None`]
//! guarantee that at most one side keeps running. Each gives up availability in different cases,
//! which its documentation lists and [`simulate`] can show in advance.
//!
//! The policies guard against these common mistakes:
//! - *Counting only visible members.* A minority could become a majority by gaining members or by
//!   dropping unreachable ones. Here the voters are configured, or frozen as of the last complete
//!   view. Only [`Split::forget`] and graceful leaves lower a quorum.
//! - *Ignoring partial connectivity.* Two nodes may be unable to reach each other while both reach
//!   a third. Here both stop, and the other nodes decide without them.
//! - *Taking over too early.* Once its view is stable, the winning side waits for
//!   [`SplitConfig::takeover_after`], so that the losing side can stop.
//! - *Stopping too late.* An isolated node marks the others down one by one, and more slowly than
//!   they mark it, because no node confirms its suspicions. So a losing side stops once it has been
//!   losing for [`SplitConfig::stable_after`], even if its view is still changing. A node that
//!   receives nothing for that long considers itself alone, regardless of its view.
//!
//! The timing is safe only if clocks run at similar rates and views change at similar times. A
//! paused node may run briefly after the others have taken over. Work that must never run twice
//! also needs a fencing token.
//!
//! Pure: takes the time and a view, and returns a [`Verdict`].
//!
//! # Source
//! The policies come from Akka's split brain resolver. Counting configured voters is standard in
//! consensus systems.

mod config;
mod connectivity;
mod decision;
mod scenario;

use std::collections::{BTreeMap, BTreeSet};

use purlin_core::{Instant, NodeName};

pub use config::{
    Policy, PolicyError, STABLE_AFTER_DEFAULT, SplitConfig, SplitError, VOTERS_MAX, WAIT_MAX,
};
pub use connectivity::{Fact, LeaseSight, Sight};
pub use decision::{Opinion, Why, decide};
pub use scenario::{Cut, Side, simulate};

/// The action that a node must take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Keep running, and take over the children of unreachable nodes.
    Keep {
        /// The reason for the verdict.
        why: Why,
    },
    /// Stop the children here, and start none.
    Stop {
        /// The reason for the verdict.
        why: Why,
    },
    /// Keep the running children, but take over none. Re-evaluate at `until` or when the view
    /// changes.
    Undecided {
        /// When to re-evaluate.
        until: Instant,
        /// The expected decision if the view does not change. If it is to stop, start no new
        /// children.
        leaning: Opinion,
        /// Whether to request the lease now. One node acquires it for the side, and the others
        /// query its holder.
        ask_lease: bool,
    },
}

/// Tracks a node's view over time and applies the split policy once the view is stable.
///
/// Each supervisor with a policy has one. It keeps the members of the last complete view in memory
/// only, so configured voters are safer across restarts.
#[derive(Debug, Clone)]
pub struct Split {
    config: SplitConfig,
    /// The members of the last view in which no member was missing.
    agreed: BTreeMap<NodeName, Fact>,
    seen: Option<Seen>,
    changed_at: Instant,
    /// When the current series of view changes began.
    unstable_since: Option<Instant>,
    /// When this side stops, unless the decision turns in its favour first.
    lost_at: Option<Instant>,
}

/// The parts of a view that are compared to detect a change.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Seen {
    whole: bool,
    reached: BTreeSet<NodeName>,
    connected: BTreeSet<NodeName>,
}

impl Split {
    /// Creates the state of a node that has no view yet.
    ///
    /// # Errors
    /// As for [`SplitConfig::check`].
    pub fn new(config: SplitConfig) -> Result<Self, SplitError> {
        config.check()?;
        Ok(Self {
            config,
            agreed: BTreeMap::new(),
            seen: None,
            changed_at: Instant::ZERO,
            unstable_since: None,
            lost_at: None,
        })
    }

    /// The configuration.
    #[must_use]
    pub fn config(&self) -> &SplitConfig {
        &self.config
    }

    /// Stops counting a permanently removed `node`. Configured voters still count.
    ///
    /// This is an operator action, because only an operator can know that a node has crashed and is
    /// not just unreachable. If the two sides of a partition forget each other, both keep running.
    pub fn forget(&mut self, node: &NodeName) {
        self.agreed.remove(node);
    }

    /// Applies the current view and returns the verdict. Early, late or repeated calls are
    /// harmless.
    pub fn step(&mut self, now: Instant, sight: &Sight) -> Verdict {
        // A node that leaves gracefully has stopped its children. Leaving shrinks its own side
        // first, so it cannot give another side the majority.
        self.agreed.retain(|node, _| !sight.left.contains(node));
        if self.is_whole(sight) {
            self.agreed.clone_from(&sight.members);
        }
        self.note(now, sight);
        let alone = self.alone(now, sight);
        let is_silent = alone.is_some();
        let opinion = alone.unwrap_or_else(|| decide(&self.config, &self.agreed, sight));
        if opinion.keeps && (opinion.why == Why::NoPolicy || self.is_whole(sight)) {
            (self.lost_at, self.unstable_since) = (None, None);
            return Verdict::Keep { why: opinion.why };
        }
        let is_against = !opinion.keeps && opinion.why != Why::LeaseUnknown;
        // Detecting that no messages arrive has already taken half of `stable_after`.
        let share = if is_silent { 2 } else { 1 };
        let lost_at = now + self.config.stable_after / share;
        self.lost_at = is_against.then(|| self.lost_at.map_or(lost_at, |at| at.min(lost_at)));
        if self.lost_at.is_some_and(|at| now >= at) {
            return Verdict::Stop { why: opinion.why };
        }
        if is_silent {
            return self.wait(now + self.config.stable_after, opinion);
        }
        if let Some(until) = self.unstable_until(now) {
            if now >= until {
                return Verdict::Stop { why: Why::Unstable };
            }
            return self.wait(until.min(self.changed_at + self.config.stable_after), opinion);
        }
        self.settle(now, opinion)
    }

    /// Returns when to re-evaluate if no further message arrives, since that triggers no event.
    #[must_use]
    pub fn listen_at(&self, sight: &Sight) -> Instant {
        sight.heard_at + self.config.stable_after / 2
    }

    /// Returns a decision to stop if no messages arrive and the policy would stop a lone node.
    ///
    /// This applies after half of `stable_after`, so it is checked twice before anything stops. A
    /// node that was paused then has time to read its buffered messages.
    fn alone(&self, now: Instant, sight: &Sight) -> Option<Opinion> {
        let is_silent = now >= self.listen_at(sight);
        let alone = is_silent.then(|| decide(&self.config, &self.agreed, &sight.alone()));
        alone.filter(|it| !it.keeps && it.why != Why::LeaseUnknown)
    }

    /// Whether all voters and previously agreed members are present and fully connected.
    fn is_whole(&self, sight: &Sight) -> bool {
        let connected = sight.fully_connected();
        connected.len() == sight.reached.len()
            && self.config.voters.iter().chain(self.agreed.keys()).all(|n| connected.contains(n))
    }

    fn note(&mut self, now: Instant, sight: &Sight) {
        let whole = self.is_whole(sight);
        let seen =
            Seen { whole, reached: sight.reached.clone(), connected: sight.fully_connected() };
        // Joins and graceful leaves in a complete view do not count as instability.
        let is_calm = self.seen.as_ref().is_some_and(|last| last.whole && whole || *last == seen);
        if !is_calm {
            if now >= self.changed_at + self.config.stable_after {
                self.unstable_since = None;
            }
            self.unstable_since.get_or_insert(now);
            self.changed_at = now;
        }
        self.seen = Some(seen);
    }

    /// Returns the deadline for the view to become stable, or `None` if it is stable or the check
    /// is off.
    fn unstable_until(&self, now: Instant) -> Option<Instant> {
        let is_stable = now >= self.changed_at + self.config.stable_after;
        let since = self.unstable_since.filter(|_| !is_stable && self.config.stop_when_unstable)?;
        Some(since + self.config.stable_after + self.config.stable_after * 3 / 4)
    }

    /// Turns a decision into a verdict, based on the time since the last view change.
    fn settle(&self, now: Instant, opinion: Opinion) -> Verdict {
        let stable_at = self.changed_at + self.config.stable_after;
        if opinion.why == Why::LeaseUnknown {
            // A minority side delays its request, so that the majority side gets the lease first.
            let ask_at =
                if opinion.keeps { stable_at } else { stable_at + self.config.takeover_after / 2 };
            let ask_lease = now >= ask_at;
            let until = if ask_lease { now + self.config.stable_after } else { ask_at };
            return Verdict::Undecided { until, leaning: opinion, ask_lease };
        }
        let at = if opinion.keeps { stable_at + self.config.takeover_after } else { stable_at };
        match (now >= at, opinion.keeps) {
            (true, true) => Verdict::Keep { why: opinion.why },
            (true, false) => Verdict::Stop { why: opinion.why },
            (false, _) => self.wait(at, opinion),
        }
    }

    fn wait(&self, until: Instant, leaning: Opinion) -> Verdict {
        let until = self.lost_at.map_or(until, |lost_at| lost_at.min(until));
        Verdict::Undecided { until, leaning, ask_lease: false }
    }
}

#[cfg(test)]
mod tests;
