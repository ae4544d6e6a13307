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

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    num::NonZeroU32,
    str::FromStr,
    time::Duration,
};

use purlin_cluster::{swim::State, view::View};
use purlin_core::{Instant, NodeName};

/// The default time for which a view must be unchanged before a decision is made.
///
/// Longer than the members of a small cluster take to agree on who is down. A guess.
pub const STABLE_AFTER_DEFAULT: Duration = Duration::from_secs(5);

/// Maximum value of [`SplitConfig::stable_after`] and [`SplitConfig::takeover_after`].
pub const WAIT_MAX: Duration = Duration::from_secs(600);

/// Maximum number of configured voters.
pub const VOTERS_MAX: usize = 1_024;

/// Selects the side of a partition that keeps running children.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[non_exhaustive]
pub enum Policy {
    /// Every side keeps running all children. After the heal, one copy of each child survives.
    #[default]
    None,
    /// The side with more than half of the voters keeps running. In a tie, the side with the lowest
    /// voter name wins. Drawback: all nodes stop if more than half of the voters crash at once, or
    /// if a three-way partition leaves no majority.
    KeepMajority,
    /// A side with at least `size` voters keeps running. A new cluster runs nothing until it has
    /// that many. Drawback: if crashes leave fewer, all nodes stop until enough return.
    StaticQuorum {
        /// How many voters are needed: more than half of them.
        size: NonZeroU32,
    },
    /// The side with the oldest voter keeps running, which suits work placed on the oldest node.
    /// Drawback: if that side is small, most of the cluster stops.
    KeepOldest {
        /// Whether the oldest voter stops when it is alone, so that the others keep running. If
        /// false, its crash stops all other nodes.
        down_if_alone: bool,
    },
    /// Every side stops. Suits externally restarted work for which downtime is better than a
    /// duplicate. Drawback: any crash stops all nodes.
    DownAll,
    /// The side that acquires a lease keeps running. A minority side delays its request. Drawback:
    /// all nodes stop if no side can reach the lease service.
    Lease,
}

impl Policy {
    /// All policies, with `size` for the quorum.
    #[must_use]
    pub fn all(size: NonZeroU32) -> Vec<Self> {
        vec![
            Self::None,
            Self::KeepMajority,
            Self::StaticQuorum { size },
            Self::KeepOldest { down_if_alone: true },
            Self::KeepOldest { down_if_alone: false },
            Self::DownAll,
            Self::Lease,
        ]
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.pad("none"),
            Self::KeepMajority => f.pad("keep-majority"),
            Self::StaticQuorum { size } => f.pad(&format!("static-quorum={size}")),
            Self::KeepOldest { down_if_alone: true } => f.pad("keep-oldest"),
            Self::KeepOldest { down_if_alone: false } => f.pad("keep-oldest-even-alone"),
            Self::DownAll => f.pad("down-all"),
            Self::Lease => f.pad("lease"),
        }
    }
}

/// A string is not a valid [`Policy`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "policy {0:?} is none of none, keep-majority, static-quorum=SIZE, keep-oldest, keep-oldest-even-alone, down-all, lease"
)]
pub struct PolicyError(String);

impl FromStr for Policy {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        Ok(match text {
            "none" => Self::None,
            "keep-majority" => Self::KeepMajority,
            "keep-oldest" => Self::KeepOldest { down_if_alone: true },
            "keep-oldest-even-alone" => Self::KeepOldest { down_if_alone: false },
            "down-all" => Self::DownAll,
            "lease" => Self::Lease,
            other => {
                let size = other.strip_prefix("static-quorum=").and_then(|size| size.parse().ok());
                Self::StaticQuorum { size: size.ok_or_else(|| PolicyError(text.to_owned()))? }
            }
        })
    }
}

/// A split policy with its voters and delays. Must be the same on all nodes, or the sides may
/// decide by different rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SplitConfig {
    /// The policy.
    pub policy: Policy,
    /// The voters, counted even if they were never seen. If empty, the members of the last complete
    /// view vote. A node that starts during a partition cannot know that view.
    pub voters: BTreeSet<NodeName>,
    /// Restricts the voters to members with this role. Cannot be combined with `voters`.
    pub role: Option<String>,
    /// How long the view must be unchanged before a decision. It must cover the time that members
    /// need to agree on who is down. It must also cover the connection idle timeout (default 4 s),
    /// or a stopped side may treat its stale records as complete after the heal. Longer values
    /// delay failover. At most [`WAIT_MAX`].
    pub stable_after: Duration,
    /// How much longer the winning side waits, so that the losing side can stop. Must cover the
    /// slowest child's shutdown. At most [`WAIT_MAX`].
    pub takeover_after: Duration,
    /// Whether to stop if the view keeps changing for 1.75 times `stable_after`, after which the
    /// sides may have decided on different views.
    pub stop_when_unstable: bool,
}

impl SplitConfig {
    /// Creates a configuration for `policy` with default delays and no configured voters.
    #[must_use]
    pub fn new(policy: Policy) -> Self {
        Self {
            policy,
            voters: BTreeSet::new(),
            role: None,
            stable_after: STABLE_AFTER_DEFAULT,
            takeover_after: STABLE_AFTER_DEFAULT,
            stop_when_unstable: true,
        }
    }

    /// Validates the configuration, including that two sides cannot both have a quorum.
    ///
    /// # Errors
    /// [`SplitError`], which identifies the invalid setting.
    pub fn check(&self) -> Result<(), SplitError> {
        for (field, value) in
            [("stable_after", self.stable_after), ("takeover_after", self.takeover_after)]
        {
            if value > WAIT_MAX {
                return Err(SplitError::TooLong { field, value });
            }
        }
        if self.voters.len() > VOTERS_MAX {
            return Err(SplitError::TooManyVoters { len: self.voters.len() });
        }
        if let Some(role) = &self.role
            && !self.voters.is_empty()
        {
            return Err(SplitError::RoleAndVoters { role: role.clone() });
        }
        let Policy::StaticQuorum { size } = self.policy else { return Ok(()) };
        if self.voters.is_empty() || is_quorum(size, self.voters.len()) {
            return Ok(());
        }
        Err(SplitError::NoQuorum { size, voters: self.voters.len() })
    }
}

/// Whether `size` is more than half of `voters` and at most all of them.
fn is_quorum(size: NonZeroU32, voters: usize) -> bool {
    let size = wide(size);
    size <= voters && size * 2 > voters
}

fn wide(size: NonZeroU32) -> usize {
    usize::try_from(size.get()).unwrap_or(usize::MAX / 2)
}

/// Why a [`SplitConfig`] is refused. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SplitError {
    /// A delay exceeds its limit.
    #[error("{field} of {value:?} exceeds limit {WAIT_MAX:?}")]
    TooLong {
        /// The invalid field.
        field: &'static str,
        /// The given duration.
        value: Duration,
    },
    /// There are too many voters.
    #[error("{len} voters exceed limit {VOTERS_MAX}")]
    TooManyVoters {
        /// The number of voters given.
        len: usize,
    },
    /// Both `role` and `voters` are set.
    #[error("role {role:?} and voters both say who counts; give one")]
    RoleAndVoters {
        /// The role.
        role: String,
    },
    /// The quorum size is not a majority of the voters, or exceeds their number.
    #[error(
        "a quorum of {size} does not suit {voters} voters: it takes more than half of them and at most all"
    )]
    NoQuorum {
        /// The given quorum size.
        size: NonZeroU32,
        /// How many voters there are.
        voters: usize,
    },
}

/// The attributes of a member that policies use.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Fact {
    /// The member's start time, comparable between members. Smaller is older.
    pub since: u64,
    /// The member's roles.
    pub roles: BTreeSet<String>,
}

/// One node's view of the cluster at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sight {
    /// The observing node.
    pub me: NodeName,
    /// All members that have not left, reachable or not, including `me`.
    pub members: BTreeMap<NodeName, Fact>,
    /// Members known to have left gracefully. A member that was only dropped from the view is not
    /// included, and so still counts.
    pub left: BTreeSet<NodeName>,
    /// The members that are reachable, directly or indirectly, including `me`.
    pub reached: BTreeSet<NodeName>,
    /// Pairs that do not reach each other directly, as far as it is known here.
    pub broken: BTreeSet<(NodeName, NodeName)>,
    /// The state of the lease, for [`Policy::Lease`].
    pub lease: LeaseSight,
    /// When this node last received a message from any other node.
    pub heard_at: Instant,
}

/// The known state of the lease used by [`Policy::Lease`].
///
/// The caller must reset it to `Unknown` once the lease may have expired.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum LeaseSight {
    /// The lease was not requested, or the reply is stale.
    #[default]
    Unknown,
    /// The given node holds the lease.
    Held(NodeName),
    /// The lease service could not be reached.
    Unreachable,
}

impl Sight {
    /// Converts a membership view. Alive and suspect members count as reachable, and each suspicion
    /// counts as a broken link.
    #[must_use]
    pub fn of(view: &View, heard_at: Instant, lease: LeaseSight) -> Self {
        let present = || view.members.iter().filter(|member| member.state != State::Left);
        let fact = |since, roles: &BTreeSet<String>| Fact { since, roles: roles.clone() };
        Self {
            me: view.me.name.clone(),
            members: present()
                .map(|m| (m.id.name.clone(), fact(m.id.incarnation.0, &m.meta.roles)))
                .collect(),
            left: view
                .members
                .iter()
                .filter(|member| member.state == State::Left)
                .map(|member| member.id.name.clone())
                .collect(),
            reached: present()
                .filter(|member| member.is_reachable() || member.id == view.me)
                .map(|member| member.id.name.clone())
                .collect(),
            broken: view.suspicions().map(|(by, whom)| (by.clone(), whom.clone())).collect(),
            lease,
            heard_at,
        }
    }

    /// Returns a copy in which only `me` is reachable.
    fn alone(&self) -> Self {
        Self { reached: BTreeSet::from([self.me.clone()]), ..self.clone() }
    }

    /// Returns a reachable member whose direct link to `node` is broken.
    fn cannot_reach(&self, node: &NodeName) -> Option<&NodeName> {
        self.broken.iter().find_map(|(a, b)| match (a == node, b == node) {
            (true, _) if self.reached.contains(b) => Some(b),
            (_, true) if self.reached.contains(a) => Some(a),
            _ => None,
        })
    }

    /// Returns the reachable nodes that have no broken link to another reachable node.
    fn fully_connected(&self) -> BTreeSet<NodeName> {
        self.reached.iter().filter(|node| self.cannot_reach(node).is_none()).cloned().collect()
    }
}

/// A policy's decision for one node, assuming that its view does not change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opinion {
    /// Whether the node keeps running children.
    pub keeps: bool,
    /// The reason for the decision.
    pub why: Why,
}

/// The reason why a node keeps running or stops.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Why {
    /// All members are reachable.
    Whole,
    /// The policy never stops a side.
    NoPolicy,
    /// The policy stops every side.
    All,
    /// The number of voters on this side decided.
    Votes {
        /// Voters on this side.
        here: usize,
        /// All voters.
        of: usize,
    },
    /// This side has exactly half of the voters, so the lowest name breaks the tie.
    Half {
        /// The voter with the lowest name.
        lowest: NodeName,
    },
    /// The static quorum decided.
    Quorum {
        /// Voters on this side.
        here: usize,
        /// The quorum size.
        needs: usize,
    },
    /// There are so many voters that two sides could have a quorum.
    QuorumTooSmall {
        /// The quorum size.
        needs: usize,
        /// All voters.
        of: usize,
    },
    /// The side with the oldest voter wins.
    Oldest {
        /// The oldest voter.
        oldest: NodeName,
    },
    /// The oldest voter is isolated from all other voters, so the others keep running.
    OldestAlone {
        /// The oldest voter.
        oldest: NodeName,
    },
    /// A voter has never been seen, so the oldest voter cannot be determined.
    NeverSeen {
        /// The voter.
        voter: NodeName,
    },
    /// The side with the lease holder wins.
    Lease {
        /// The lease holder.
        holder: NodeName,
    },
    /// The lease has not been requested yet.
    LeaseUnknown,
    /// The lease service could not be reached.
    LeaseUnreachable,
    /// This node cannot reach a member that other nodes can reach.
    Indirect {
        /// The unreachable member.
        to: NodeName,
    },
    /// The view changes too often for a safe decision.
    Unstable,
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Whole => f.write_str("nobody is missing"),
            Self::NoPolicy => f.write_str("no policy stops it"),
            Self::All => f.write_str("the policy stops all"),
            Self::Votes { here, of } => write!(f, "{here} of {of} voters"),
            Self::Half { lowest } => write!(f, "half of the voters; {lowest} decides"),
            Self::Quorum { here, needs } => write!(f, "{here} voters, quorum {needs}"),
            Self::QuorumTooSmall { needs, of } => {
                write!(f, "a quorum of {needs} is too small for {of} voters")
            }
            Self::Oldest { oldest } => write!(f, "{oldest} is the oldest"),
            Self::OldestAlone { oldest } => write!(f, "the oldest, {oldest}, is alone"),
            Self::NeverSeen { voter } => write!(f, "{voter} was never seen and may be the oldest"),
            Self::Lease { holder } => write!(f, "{holder} has the lease"),
            Self::LeaseUnknown => f.write_str("the lease was not asked for"),
            Self::LeaseUnreachable => f.write_str("the lease cannot be asked for"),
            Self::Indirect { to } => write!(f, "does not reach {to}, which others do"),
            Self::Unstable => f.write_str("the members keep changing"),
        }
    }
}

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

/// Applies the policy in `config` to `sight`. `agreed` holds the members of the last complete view.
/// Ignores time: [`Split`] decides when to act on the result.
///
/// Under [`Policy::Lease`] with an unknown lease, `keeps` is whether to request it without delay.
#[must_use]
pub fn decide(config: &SplitConfig, agreed: &BTreeMap<NodeName, Fact>, sight: &Sight) -> Opinion {
    let keeps = |keeps, why| Opinion { keeps, why };
    if config.policy == Policy::None {
        return keeps(true, Why::NoPolicy);
    }
    if let Some(to) = sight.cannot_reach(&sight.me) {
        return keeps(false, Why::Indirect { to: to.clone() });
    }
    let count = Count::new(config, agreed, sight);
    let is_whole = count.is_everybody_here && sight.reached.len() == sight.fully_connected().len();
    match config.policy {
        Policy::StaticQuorum { size } => count.quorum(size),
        _ if is_whole => keeps(true, Why::Whole),
        Policy::None => keeps(true, Why::NoPolicy),
        Policy::KeepMajority => count.majority(),
        Policy::KeepOldest { down_if_alone } => count.oldest(down_if_alone),
        Policy::DownAll => keeps(false, Why::All),
        Policy::Lease => match &sight.lease {
            LeaseSight::Held(holder) => {
                keeps(count.connected.contains(holder), Why::Lease { holder: holder.clone() })
            }
            LeaseSight::Unknown => keeps(count.majority().keeps, Why::LeaseUnknown),
            LeaseSight::Unreachable => keeps(false, Why::LeaseUnreachable),
        },
    }
}

/// The voters, and which of them are on this side.
struct Count<'a> {
    /// Each voter's attributes, or `None` if it was never seen.
    voters: BTreeMap<&'a NodeName, Option<&'a Fact>>,
    /// The nodes of this side that reach each other, voters or not.
    connected: BTreeSet<NodeName>,
    is_everybody_here: bool,
}

impl<'a> Count<'a> {
    fn new(
        config: &'a SplitConfig,
        agreed: &'a BTreeMap<NodeName, Fact>,
        sight: &'a Sight,
    ) -> Self {
        let connected = sight.fully_connected();
        // Prefer the agreed incarnation's age over a newer one's, because the other side uses it.
        let fact = |node| agreed.get(node).or_else(|| sight.members.get(node));
        let voters: BTreeMap<_, _> = if config.voters.is_empty() {
            let has_role =
                |fact: &Fact| config.role.as_ref().is_none_or(|r| fact.roles.contains(r));
            agreed.iter().filter(|(_, fact)| has_role(fact)).map(|(n, f)| (n, Some(f))).collect()
        } else {
            config.voters.iter().map(|node| (node, fact(node))).collect()
        };
        let mut everybody = config.voters.iter().chain(agreed.keys());
        let is_everybody_here = everybody.all(|node| connected.contains(node));
        Self { voters, connected, is_everybody_here }
    }

    fn here(&self) -> usize {
        self.voters.keys().filter(|node| self.connected.contains(**node)).count()
    }

    fn majority(&self) -> Opinion {
        let (here, of) = (self.here(), self.voters.len());
        match self.voters.first_key_value() {
            Some((lowest, _)) if here * 2 == of => Opinion {
                keeps: self.connected.contains(*lowest),
                why: Why::Half { lowest: (*lowest).clone() },
            },
            _ => Opinion { keeps: here * 2 > of, why: Why::Votes { here, of } },
        }
    }

    fn quorum(&self, size: NonZeroU32) -> Opinion {
        let (here, needs, of) = (self.here(), wide(size), self.voters.len());
        if of >= needs * 2 {
            return Opinion { keeps: false, why: Why::QuorumTooSmall { needs, of } };
        }
        Opinion { keeps: here >= needs, why: Why::Quorum { here, needs } }
    }

    fn oldest(&self, down_if_alone: bool) -> Opinion {
        if let Some((voter, _)) = self.voters.iter().find(|(_, fact)| fact.is_none()) {
            return Opinion { keeps: false, why: Why::NeverSeen { voter: (*voter).clone() } };
        }
        let age = |(node, fact): &(&&NodeName, &Option<&Fact>)| {
            (fact.map(|fact| fact.since), (**node).clone())
        };
        let Some((oldest, _)) = self.voters.iter().min_by_key(age) else {
            return Opinion { keeps: false, why: Why::Votes { here: 0, of: 0 } };
        };
        let (is_here, here, of) =
            (self.connected.contains(*oldest), self.here(), self.voters.len());
        let is_alone = if is_here { here == 1 } else { here + 1 == of };
        let oldest = (*oldest).clone();
        if down_if_alone && is_alone && of > 1 {
            return Opinion { keeps: !is_here, why: Why::OldestAlone { oldest } };
        }
        Opinion { keeps: is_here, why: Why::Oldest { oldest } }
    }
}

/// A failure scenario for [`simulate`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Cut {
    /// The sides of the partition. A node that is in no set reaches all sides.
    pub sides: Vec<BTreeSet<NodeName>>,
    /// Pairs that do not reach each other, whatever their sides.
    pub broken: BTreeSet<(NodeName, NodeName)>,
    /// Nodes that crashed.
    pub crashed: BTreeSet<NodeName>,
}

impl Cut {
    fn reaches(&self, a: &NodeName, b: &NodeName) -> bool {
        let side = |node| self.sides.iter().position(|side| side.contains(node));
        let is_cut = matches!((side(a), side(b)), (Some(one), Some(other)) if one != other);
        let pair = (a.clone(), b.clone());
        let riap = (b.clone(), a.clone());
        !is_cut && !self.broken.contains(&pair) && !self.broken.contains(&riap)
    }
}

/// What the nodes of one side decide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Side {
    /// Each node's decision. Decisions can differ within a side if some of its links are broken.
    pub nodes: BTreeMap<NodeName, Opinion>,
}

impl Side {
    /// Whether any node of this side keeps running.
    #[must_use]
    pub fn keeps(&self) -> bool {
        self.nodes.values().any(|opinion| opinion.keeps)
    }
}

/// Computes each side's decision under `config` after `cut` hits a healthy `cluster` and the views
/// on each side have converged.
///
/// Returns the sides largest first. The lease goes to the first side that requests it, which is the
/// majority side if there is one. All sides are assumed to reach the lease service.
#[must_use]
pub fn simulate(config: &SplitConfig, cluster: &BTreeMap<NodeName, Fact>, cut: &Cut) -> Vec<Side> {
    let mut sides: Vec<Vec<Sight>> = components(cluster, cut)
        .into_iter()
        .map(|side| side.iter().map(|me| sight(me, &side, cluster, cut)).collect())
        .collect();
    if config.policy == Policy::Lease {
        let opinions = |side: &[Sight]| -> Vec<Opinion> {
            side.iter().map(|sight| decide(config, cluster, sight)).collect()
        };
        let asks = |side: &&Vec<Sight>, at_once: bool| {
            opinions(side).iter().any(|o| o.why == Why::LeaseUnknown && (o.keeps || !at_once))
        };
        let first = sides.iter().find(|side| asks(side, true));
        let first = first.or_else(|| sides.iter().find(|side| asks(side, false)));
        let holder = first.and_then(|side| side[0].fully_connected().into_iter().next());
        if let Some(holder) = holder {
            for sight in sides.iter_mut().flatten() {
                sight.lease = LeaseSight::Held(holder.clone());
            }
        }
    }
    let opinion = |sight: Sight| {
        let opinion = decide(config, cluster, &sight);
        (sight.me, opinion)
    };
    sides.into_iter().map(|side| Side { nodes: side.into_iter().map(opinion).collect() }).collect()
}

/// Returns the connected components of the surviving nodes, largest first.
fn components(cluster: &BTreeMap<NodeName, Fact>, cut: &Cut) -> Vec<BTreeSet<NodeName>> {
    let mut left: BTreeSet<&NodeName> =
        cluster.keys().filter(|node| !cut.crashed.contains(*node)).collect();
    let mut sides = Vec::new();
    while let Some(first) = left.pop_first() {
        let (mut side, mut edge) = (BTreeSet::from([first.clone()]), vec![first]);
        while let Some(node) = edge.pop() {
            let next: Vec<_> =
                left.iter().copied().filter(|other| cut.reaches(node, other)).collect();
            for other in next {
                left.remove(other);
                side.insert(other.clone());
                edge.push(other);
            }
        }
        sides.push(side);
    }
    sides.sort_by_key(|side| std::cmp::Reverse(side.len()));
    sides
}

fn sight(
    me: &NodeName,
    side: &BTreeSet<NodeName>,
    cluster: &BTreeMap<NodeName, Fact>,
    cut: &Cut,
) -> Sight {
    let pairs = side.iter().flat_map(|a| side.iter().map(move |b| (a, b)));
    Sight {
        me: me.clone(),
        members: cluster.clone(),
        left: BTreeSet::new(),
        reached: side.clone(),
        broken: pairs
            .filter(|(a, b)| a < b && !cut.reaches(a, b))
            .map(|(a, b)| (a.clone(), b.clone()))
            .collect(),
        lease: LeaseSight::Unknown,
        heard_at: Instant::ZERO,
    }
}

#[cfg(test)]
mod tests;
