//! Chooses a group's voters evenly across zones, so that a majority survives the loss of one zone
//! where possible.
//!
//! Nodes have different views and would choose differently, so one node decides. For a running
//! group that is its leader: [`Raft::choose_members`](crate::Raft::choose_members). For a new group
//! it is the first node to store its choice:
//! `Coordinator::founders`.

use std::collections::{BTreeMap, BTreeSet};

use purlin_cluster::View;
use purlin_core::NodeName;
use purlin_ring::{Bucket, key_hash, rank, spread};
use serde::{Deserialize, Serialize};

/// The current or proposed members of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The voting members.
    pub voters: BTreeSet<NodeName>,
    /// The members that replicate the log but do not vote.
    pub learners: BTreeSet<NodeName>,
}

/// Why voters could not be chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PlacementError {
    /// The number of voters is even. One voter fewer tolerates the same number of failures.
    #[error("voter count must be an odd number, not {0}")]
    Even(usize),
    /// Too few nodes are eligible to vote.
    #[error("{count} voters exceed limit {able}, the number of eligible nodes")]
    TooMany {
        /// The requested number of voters.
        count: usize,
        /// The number of eligible nodes.
        able: usize,
    },
}

/// Chooses `count` voters for `group` from `able`, ignoring nodes of weight 0. It first spreads
/// them evenly over zones, then keeps as many current voters as possible, then breaks ties by a
/// per-group hash.
///
/// ```
/// # mod purlin { pub use {purlin_consensus as consensus, purlin_core as core, purlin_ring as ring}; }
/// use std::collections::BTreeSet;
/// use purlin::core::NodeName;
/// use purlin::consensus::placement::choose;
/// use purlin::ring::Bucket;
///
/// let names = ["n1", "n2", "n3", "n4"].map(|name| NodeName::parse(name).expect("a name"));
/// let zones = ["a", "a", "b", "c"].map(|zone| Some(zone.to_owned()));
/// let able: Vec<_> =
///     names.iter().cloned().zip(zones).map(|(node, zone)| Bucket { node, weight: 1, zone }).collect();
/// let [n1, n2, n3, n4] = names;
/// let chosen = choose("main", 3, &able, &BTreeSet::from([n1, n2.clone(), n3.clone()]))?;
/// assert!(chosen.is_superset(&[n3, n4].into()));
/// # Ok::<(), purlin::consensus::placement::PlacementError>(())
/// ```
///
/// # Errors
/// [`PlacementError`].
pub fn choose(
    group: &str,
    count: usize,
    able: &[Bucket<NodeName>],
    votes: &BTreeSet<NodeName>,
) -> Result<BTreeSet<NodeName>, PlacementError> {
    if count.is_multiple_of(2) {
        return Err(PlacementError::Even(count));
    }
    let ranked = rank(key_hash(group.as_bytes()), able, able.len());
    if count > ranked.len() {
        return Err(PlacementError::TooMany { count, able: ranked.len() });
    }
    let (stay, come): (Vec<_>, Vec<_>) =
        ranked.into_iter().partition(|bucket| votes.contains(&bucket.node));
    let chosen = spread(stay.into_iter().chain(come), count);
    Ok(chosen.into_iter().map(|bucket| bucket.node.clone()).collect())
}

/// Returns the zone of each of `names` that has a zone in `view`.
pub fn zones<'a>(
    view: &View,
    names: impl IntoIterator<Item = &'a NodeName>,
) -> BTreeMap<NodeName, String> {
    let zone = |name: &NodeName| Some((name.clone(), view.get(name)?.meta.zone.clone()?));
    names.into_iter().filter_map(zone).collect()
}

/// Returns the zones whose loss would leave `voters` without a majority.
#[must_use]
pub fn critical_zones<'a>(
    voters: &BTreeSet<NodeName>,
    zones: &'a BTreeMap<NodeName, String>,
) -> BTreeSet<&'a str> {
    let mut held = BTreeMap::<&str, usize>::new();
    for zone in voters.iter().filter_map(|voter| zones.get(voter)) {
        *held.entry(zone).or_default() += 1;
    }
    held.retain(|_, held| *held * 2 >= voters.len());
    held.into_keys().collect()
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;

    use proptest::prelude::*;

    use super::*;

    fn name(n: usize) -> NodeName {
        NodeName::parse(&format!("n{n}")).unwrap()
    }

    /// Nodes `n0`, `n1` and so on, with one character per zone. A space means no zone.
    fn eligible_nodes(zones: &str) -> Vec<Bucket<NodeName>> {
        let zone = |zone: char| (zone != ' ').then(|| zone.to_string());
        let bucket = |(n, zone)| Bucket { node: name(n), weight: 1, zone };
        zones.chars().map(zone).enumerate().map(bucket).collect()
    }

    fn critical(able: &[Bucket<NodeName>], voters: &BTreeSet<NodeName>) -> usize {
        let zone = |it: &Bucket<NodeName>| Some((it.node.clone(), it.zone.clone()?));
        critical_zones(voters, &able.iter().filter_map(zone).collect()).len()
    }

    #[test]
    fn five_voters_are_spread_so_that_the_fewest_zones_are_critical() {
        for n in 0..20 {
            let voters = |zones: &str| {
                let able = eligible_nodes(zones);
                let voters = choose(&format!("g{n}"), 5, &able, &BTreeSet::new()).unwrap();
                critical(&able, &voters)
            };
            assert_eq!((voters("aaaaabbbcc"), voters("aaaaabbb"), voters("aaaaa")), (0, 1, 1));
        }
    }

    #[test]
    fn a_zone_with_half_of_the_voters_is_critical() {
        let able = eligible_nodes("aabb");
        assert_eq!(critical(&able, &(0..4).map(name).collect()), 2);
        assert_eq!(critical(&able, &(1..4).map(name).collect()), 1);
    }

    #[test]
    fn an_even_or_excessive_voter_count_is_refused() {
        let mut able = eligible_nodes("abcd");
        able[3].weight = 0;
        let refused = |count| choose("main", count, &able, &BTreeSet::new()).unwrap_err();
        assert_eq!(refused(0), PlacementError::Even(0));
        assert_eq!(refused(2), PlacementError::Even(2));
        assert_eq!(refused(5), PlacementError::TooMany { count: 5, able: 3 });
        assert_eq!(refused(5).to_string(), "5 voters exceed limit 3, the number of eligible nodes");
    }

    /// Returns how uneven a choice is and how many current voters it drops. Lower is better.
    fn cost(
        able: &[Bucket<NodeName>],
        votes: &BTreeSet<NodeName>,
        chosen: &BTreeSet<NodeName>,
    ) -> (Vec<usize>, usize) {
        let mut shares: BTreeMap<String, usize> = BTreeMap::new();
        for bucket in able.iter().filter(|bucket| chosen.contains(&bucket.node)) {
            // A node without a zone counts as its own zone.
            let alone = || bucket.node.to_string();
            *shares.entry(bucket.zone.clone().unwrap_or_else(alone)).or_default() += 1;
        }
        let mut shares: Vec<_> = shares.into_values().collect();
        shares.sort_unstable_by_key(|share| Reverse(*share));
        (shares, votes.difference(chosen).count())
    }

    proptest! {
        #[test]
        fn no_other_choice_is_more_even_or_as_even_with_fewer_changes(
            zones in "[ abc]{1,8}", count in 0..4_usize, votes: u8, group in "[a-z]{1,4}",
        ) {
            let (able, count) = (eligible_nodes(&zones), count * 2 + 1);
            prop_assume!(count <= able.len());
            let some = |bits: usize| -> BTreeSet<NodeName> {
                (0..able.len()).filter(|n| bits >> n & 1 == 1).map(name).collect()
            };
            let votes = some(votes.into());
            let chosen = choose(&group, count, &able, &votes).unwrap();
            prop_assert_eq!(chosen.len(), count);
            let all = (0..1 << able.len()).map(some).filter(|some| some.len() == count);
            let least = all.map(|some| cost(&able, &votes, &some)).min().unwrap();
            prop_assert_eq!(cost(&able, &votes, &chosen), least);
            prop_assert_eq!(choose(&group, count, &able, &chosen).unwrap(), chosen, "the choice is stable");
        }
    }
}
