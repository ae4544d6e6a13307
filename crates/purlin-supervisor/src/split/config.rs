//! The split policies and their settings.

use std::{collections::BTreeSet, fmt, num::NonZeroU32, str::FromStr, time::Duration};

use purlin_core::NodeName;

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
    "policy must be none, keep-majority, static-quorum=SIZE, keep-oldest, keep-oldest-even-alone, down-all or lease, not {0:?}"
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
    let size = to_usize(size);
    size <= voters && size * 2 > voters
}

pub(super) fn to_usize(size: NonZeroU32) -> usize {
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
    #[error("role {role:?} and voters cannot both be set")]
    RoleAndVoters {
        /// The role.
        role: String,
    },
    /// The quorum size is not a majority of the voters, or exceeds their number.
    #[error(
        "invalid quorum of {size} for {voters} voters: it must be more than half of them and at most all"
    )]
    NoQuorum {
        /// The given quorum size.
        size: NonZeroU32,
        /// How many voters there are.
        voters: usize,
    },
}
