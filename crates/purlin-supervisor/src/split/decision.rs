//! Applies a policy to one view, without regard to time.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    num::NonZeroU32,
};

use purlin_core::NodeName;

use super::{
    config::{Policy, SplitConfig, wide},
    connectivity::{Fact, LeaseSight, Sight},
};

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

/// Applies the policy in `config` to `sight`. `agreed` holds the members of the last complete view.
/// Ignores time: [`Split`](super::Split) decides when to act on the result.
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
