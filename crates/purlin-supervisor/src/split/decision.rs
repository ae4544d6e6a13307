//! Applies a policy to one view, without regard to time.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    num::NonZeroU32,
};

use purlin_core::NodeName;

use super::{
    config::{Policy, SplitConfig, to_usize},
    connectivity::{Connectivity, LeaseStatus, MemberAttributes},
};

/// A policy's decision for one node, assuming that its view does not change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// Whether the node keeps running children.
    pub keeps: bool,
    /// The reason for the decision.
    pub why: DecisionReason,
}

/// The reason why a node keeps running or stops.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum DecisionReason {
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

impl fmt::Display for DecisionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Whole => f.write_str("all members are reachable"),
            Self::NoPolicy => f.write_str("no split policy is set"),
            Self::All => f.write_str("the policy stops every side"),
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
            Self::LeaseUnknown => f.write_str("the lease has not been requested yet"),
            Self::LeaseUnreachable => f.write_str("the lease service is unreachable"),
            Self::Indirect { to } => write!(f, "cannot reach {to}, which other nodes reach"),
            Self::Unstable => f.write_str("the members keep changing"),
        }
    }
}

/// Applies the policy in `config` to `connectivity`. `agreed` holds the members of the last complete view.
/// Ignores time: [`SplitResolver`](super::SplitResolver) decides when to act on the result.
///
/// Under [`Policy::Lease`] with an unknown lease, `keeps` is whether to request it without delay.
#[must_use]
pub fn decide(
    config: &SplitConfig,
    agreed: &BTreeMap<NodeName, MemberAttributes>,
    connectivity: &Connectivity,
) -> Decision {
    let keeps = |keeps, why| Decision { keeps, why };
    if config.policy == Policy::None {
        return keeps(true, DecisionReason::NoPolicy);
    }
    if let Some(to) = connectivity.cannot_reach(&connectivity.me) {
        return keeps(false, DecisionReason::Indirect { to: to.clone() });
    }
    let count = VoteCount::new(config, agreed, connectivity);
    let is_healthy =
        count.is_complete && connectivity.reached.len() == connectivity.fully_connected().len();
    match config.policy {
        Policy::StaticQuorum { size } => count.quorum(size),
        _ if is_healthy => keeps(true, DecisionReason::Whole),
        Policy::None => keeps(true, DecisionReason::NoPolicy),
        Policy::KeepMajority => count.majority(),
        Policy::KeepOldest { down_if_alone } => count.oldest(down_if_alone),
        Policy::DownAll => keeps(false, DecisionReason::All),
        Policy::Lease => match &connectivity.lease {
            LeaseStatus::Held(holder) => keeps(
                count.connected.contains(holder),
                DecisionReason::Lease { holder: holder.clone() },
            ),
            LeaseStatus::Unknown => keeps(count.majority().keeps, DecisionReason::LeaseUnknown),
            LeaseStatus::Unreachable => keeps(false, DecisionReason::LeaseUnreachable),
        },
    }
}

/// The voters, and which of them are on this side.
struct VoteCount<'a> {
    /// Each voter's attributes, or `None` if it was never seen.
    voters: BTreeMap<&'a NodeName, Option<&'a MemberAttributes>>,
    /// The nodes of this side that reach each other, voters or not.
    connected: BTreeSet<NodeName>,
    is_complete: bool,
}

impl<'a> VoteCount<'a> {
    fn new(
        config: &'a SplitConfig,
        agreed: &'a BTreeMap<NodeName, MemberAttributes>,
        connectivity: &'a Connectivity,
    ) -> Self {
        let connected = connectivity.fully_connected();
        // Prefer the agreed incarnation's age over a newer one's, because the other side uses it.
        let attributes = |node| agreed.get(node).or_else(|| connectivity.members.get(node));
        let voters: BTreeMap<_, _> = if config.voters.is_empty() {
            let has_role = |attributes: &MemberAttributes| {
                config.role.as_ref().is_none_or(|r| attributes.roles.contains(r))
            };
            agreed
                .iter()
                .filter(|(_, attributes)| has_role(attributes))
                .map(|(n, f)| (n, Some(f)))
                .collect()
        } else {
            config.voters.iter().map(|node| (node, attributes(node))).collect()
        };
        let mut expected = config.voters.iter().chain(agreed.keys());
        let is_complete = expected.all(|node| connected.contains(node));
        Self { voters, connected, is_complete }
    }

    fn here(&self) -> usize {
        self.voters.keys().filter(|node| self.connected.contains(**node)).count()
    }

    fn majority(&self) -> Decision {
        let (here, of) = (self.here(), self.voters.len());
        match self.voters.first_key_value() {
            Some((lowest, _)) if here * 2 == of => Decision {
                keeps: self.connected.contains(*lowest),
                why: DecisionReason::Half { lowest: (*lowest).clone() },
            },
            _ => Decision { keeps: here * 2 > of, why: DecisionReason::Votes { here, of } },
        }
    }

    fn quorum(&self, size: NonZeroU32) -> Decision {
        let (here, needs, of) = (self.here(), to_usize(size), self.voters.len());
        if of >= needs * 2 {
            return Decision { keeps: false, why: DecisionReason::QuorumTooSmall { needs, of } };
        }
        Decision { keeps: here >= needs, why: DecisionReason::Quorum { here, needs } }
    }

    fn oldest(&self, down_if_alone: bool) -> Decision {
        if let Some((voter, _)) = self.voters.iter().find(|(_, attributes)| attributes.is_none()) {
            return Decision {
                keeps: false,
                why: DecisionReason::NeverSeen { voter: (*voter).clone() },
            };
        }
        let age = |(node, attributes): &(&&NodeName, &Option<&MemberAttributes>)| {
            (attributes.map(|attributes| attributes.since), (**node).clone())
        };
        let Some((oldest, _)) = self.voters.iter().min_by_key(age) else {
            return Decision { keeps: false, why: DecisionReason::Votes { here: 0, of: 0 } };
        };
        let (is_here, here, of) =
            (self.connected.contains(*oldest), self.here(), self.voters.len());
        let is_alone = if is_here { here == 1 } else { here + 1 == of };
        let oldest = (*oldest).clone();
        if down_if_alone && is_alone && of > 1 {
            return Decision { keeps: !is_here, why: DecisionReason::OldestAlone { oldest } };
        }
        Decision { keeps: is_here, why: DecisionReason::Oldest { oldest } }
    }
}
