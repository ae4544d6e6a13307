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
//!   view. Only [`SplitResolver::forget`] and graceful leaves lower a quorum.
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
pub use connectivity::{Connectivity, LeaseStatus, MemberAttributes};
pub use decision::{Decision, DecisionReason, decide};
pub use scenario::{FailureScenario, Side, simulate};

/// The action that a node must take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Keep running, and take over the children of unreachable nodes.
    Keep {
        /// The reason for the verdict.
        why: DecisionReason,
    },
    /// Stop the children here, and start none.
    Stop {
        /// The reason for the verdict.
        why: DecisionReason,
    },
    /// Keep the running children, but take over none. Re-evaluate at `until` or when the view
    /// changes.
    Undecided {
        /// When to re-evaluate.
        until: Instant,
        /// The expected decision if the view does not change. If it is to stop, start no new
        /// children.
        leaning: Decision,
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
pub struct SplitResolver {
    config: SplitConfig,
    /// The members of the last view in which no member was missing.
    agreed: BTreeMap<NodeName, MemberAttributes>,
    seen: Option<ViewSummary>,
    changed_at: Instant,
    /// When the current series of view changes began.
    unstable_since: Option<Instant>,
    /// When this side stops, unless the decision turns in its favour first.
    lost_at: Option<Instant>,
}

/// The parts of a view that are compared to detect a change.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ViewSummary {
    whole: bool,
    reached: BTreeSet<NodeName>,
    connected: BTreeSet<NodeName>,
}

impl SplitResolver {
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
    pub fn step(&mut self, now: Instant, connectivity: &Connectivity) -> Verdict {
        // A node that leaves gracefully has stopped its children. Leaving shrinks its own side
        // first, so it cannot give another side the majority.
        self.agreed.retain(|node, _| !connectivity.left.contains(node));
        if self.is_healthy(connectivity) {
            self.agreed.clone_from(&connectivity.members);
        }
        self.record_view(now, connectivity);
        let alone = self.alone(now, connectivity);
        let is_isolated = alone.is_some();
        let decision = alone.unwrap_or_else(|| decide(&self.config, &self.agreed, connectivity));
        if decision.keeps
            && (decision.why == DecisionReason::NoPolicy || self.is_healthy(connectivity))
        {
            (self.lost_at, self.unstable_since) = (None, None);
            return Verdict::Keep { why: decision.why };
        }
        let is_losing = !decision.keeps && decision.why != DecisionReason::LeaseUnknown;
        // Detecting that no messages arrive has already taken half of `stable_after`.
        let share = if is_isolated { 2 } else { 1 };
        let lost_at = now + self.config.stable_after / share;
        self.lost_at = is_losing.then(|| self.lost_at.map_or(lost_at, |at| at.min(lost_at)));
        if self.lost_at.is_some_and(|at| now >= at) {
            return Verdict::Stop { why: decision.why };
        }
        if is_isolated {
            return self.wait(now + self.config.stable_after, decision);
        }
        if let Some(until) = self.unstable_until(now) {
            if now >= until {
                return Verdict::Stop { why: DecisionReason::Unstable };
            }
            return self.wait(until.min(self.changed_at + self.config.stable_after), decision);
        }
        self.settle(now, decision)
    }

    /// Returns when to re-evaluate if no further message arrives, since that triggers no event.
    #[must_use]
    pub fn isolation_check_at(&self, connectivity: &Connectivity) -> Instant {
        connectivity.heard_at + self.config.stable_after / 2
    }

    /// Returns a decision to stop if no messages arrive and the policy would stop a lone node.
    ///
    /// This applies after half of `stable_after`, so it is checked twice before anything stops. A
    /// node that was paused then has time to read its buffered messages.
    fn alone(&self, now: Instant, connectivity: &Connectivity) -> Option<Decision> {
        let is_isolated = now >= self.isolation_check_at(connectivity);
        let alone = is_isolated.then(|| decide(&self.config, &self.agreed, &connectivity.alone()));
        alone.filter(|it| !it.keeps && it.why != DecisionReason::LeaseUnknown)
    }

    /// Whether all voters and previously agreed members are present and fully connected.
    fn is_healthy(&self, connectivity: &Connectivity) -> bool {
        let connected = connectivity.fully_connected();
        connected.len() == connectivity.reached.len()
            && self.config.voters.iter().chain(self.agreed.keys()).all(|n| connected.contains(n))
    }

    fn record_view(&mut self, now: Instant, connectivity: &Connectivity) {
        let whole = self.is_healthy(connectivity);
        let seen = ViewSummary {
            whole,
            reached: connectivity.reached.clone(),
            connected: connectivity.fully_connected(),
        };
        // Joins and graceful leaves in a complete view do not count as instability.
        let is_unchanged =
            self.seen.as_ref().is_some_and(|last| last.whole && whole || *last == seen);
        if !is_unchanged {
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
    fn settle(&self, now: Instant, decision: Decision) -> Verdict {
        let stable_at = self.changed_at + self.config.stable_after;
        if decision.why == DecisionReason::LeaseUnknown {
            // A minority side delays its request, so that the majority side gets the lease first.
            let ask_at =
                if decision.keeps { stable_at } else { stable_at + self.config.takeover_after / 2 };
            let ask_lease = now >= ask_at;
            let until = if ask_lease { now + self.config.stable_after } else { ask_at };
            return Verdict::Undecided { until, leaning: decision, ask_lease };
        }
        let at = if decision.keeps { stable_at + self.config.takeover_after } else { stable_at };
        match (now >= at, decision.keeps) {
            (true, true) => Verdict::Keep { why: decision.why },
            (true, false) => Verdict::Stop { why: decision.why },
            (false, _) => self.wait(at, decision),
        }
    }

    fn wait(&self, until: Instant, leaning: Decision) -> Verdict {
        let until = self.lost_at.map_or(until, |lost_at| lost_at.min(until));
        Verdict::Undecided { until, leaning, ask_lease: false }
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::split::{Cut, Fact, LeaseSight, Opinion, Sight, Split, Why};

#[cfg(test)]
mod tests;
