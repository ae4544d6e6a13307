//! Zone preference for leaders.
//!
//! Clients near the leader have the lowest latency, and a leader near a majority commits fastest.
//! Zones are therefore ranked, and a leader transfers leadership to a voter in a better zone.
//! Elections ignore the ranking. Transfers happen later, when the group is stable.

use std::time::Duration;

use purlin_core::NodeName;

use crate::node::group_id;

/// The minimum time as leader before a transfer to a better zone. It limits how often a flapping
/// node causes a leader change (a guess).
pub(crate) const LEADS_FOR: Duration = Duration::from_secs(10);

/// The delay between a node's transfers, which run one group at a time.
pub(crate) const BETWEEN: Duration = Duration::from_millis(100);

/// A tie-breaker for equally good nodes. It differs per group, so that one node does not lead all.
pub(crate) fn turn(group: u64, node: &NodeName) -> u64 {
    group_id(&format!("{node}/{group}"))
}

/// Returns the best of the eligible `others` to lead `group`, if its zone ranks above `own`.
pub(crate) fn better<'a>(
    group: u64,
    zones: &[String],
    own: Option<&str>,
    others: impl IntoIterator<Item = (&'a NodeName, Option<&'a str>)>,
) -> Option<&'a NodeName> {
    // Unlisted zones share the last rank.
    let rank = |zone: Option<&str>| {
        zones.iter().position(|named| Some(named.as_str()) == zone).unwrap_or(zones.len())
    };
    let others = others.into_iter().map(|(name, zone)| (rank(zone), turn(group, name), name));
    others.min().filter(|(other, ..)| *other < rank(own)).map(|(.., name)| name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_leader_hands_on_to_an_earlier_zone_only() {
        let zones = ["a".to_owned(), "b".to_owned()];
        let names = ["n1", "n2", "n3"].map(|name| NodeName::parse(name).unwrap());
        let [n1, n2, n3] = &names;
        let others = [(n1, Some("b")), (n2, Some("a")), (n3, None)];
        let better = |zones: &[String], own, others: &[_]| {
            better(7, zones, own, others.iter().copied()).cloned()
        };
        assert_eq!(better(&zones, Some("b"), &others), Some(n2.clone()));
        assert_eq!(better(&zones, Some("c"), &others), Some(n2.clone()));
        assert_eq!(better(&zones, None, &[others[0], others[2]]), Some(n1.clone()));
        assert_eq!(better(&zones, Some("a"), &others), None);
        assert_eq!(better(&zones, Some("b"), &[others[0], others[2]]), None);
        assert_eq!(better(&[], Some("b"), &others), None);
    }

    #[test]
    fn nodes_that_are_as_good_lead_about_as_many_groups() {
        let names = ["n1", "n2", "n3"].map(|name| NodeName::parse(name).unwrap());
        let mut led = BTreeMap::new();
        for group in (0..300).map(|n| group_id(&format!("group-{n}"))) {
            let others = names.iter().map(|name| (name, Some("a")));
            *led.entry(better(group, &["a".to_owned()], None, others)).or_insert(0) += 1;
        }
        assert!(led.len() == 3 && led.values().all(|led| (70..130).contains(led)), "{led:?}");
    }
}
