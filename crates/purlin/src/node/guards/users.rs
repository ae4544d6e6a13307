//! Chooses the members that a node queries for their cluster-wide rates. No I/O.
//!
//! A query of every member in every round would keep a node of a large cluster connected to all. On
//! the overlay, a node therefore queries a member without rates only once. If that member registers
//! a rate later, it also queries every member once, and is then known to have rates.

use std::collections::BTreeMap;

use purlin_cluster::swim::State;
use purlin_core::{NodeId, NodeName};

/// Whether each member has a cluster-wide rate, if that is known.
#[derive(Debug, Default)]
pub(super) struct RateUsers {
    has_rates: BTreeMap<NodeId, bool>,
    /// Only a round removes former members, so a node without rounds records nothing.
    has_started: bool,
}

impl RateUsers {
    /// Returns the members to query. A member that is not alive is always included, because it may
    /// have registered a rate behind a partition. Its failed query reserves its share.
    pub(super) fn start_round(
        &mut self,
        others: Vec<(&NodeId, State)>,
        is_overlay: bool,
    ) -> Vec<NodeName> {
        self.has_started = true;
        let (known, mut names) = (std::mem::take(&mut self.has_rates), Vec::new());
        for (id, state) in others.into_iter().filter(|(_, state)| *state != State::Left) {
            let has_rates = known.get(id).copied();
            self.has_rates.extend(has_rates.map(|has_rates| (id.clone(), has_rates)));
            if !is_overlay || state != State::Alive || has_rates != Some(false) {
                names.push(id.name.clone());
            }
        }
        names
    }

    /// Records a query from `member`. Only a node with a rate sends one.
    pub(super) fn record_query(&mut self, member: NodeId) {
        if self.has_started {
            self.has_rates.insert(member, true);
        }
    }

    /// Records a reply. An empty one may be older than a query from the same member.
    pub(super) fn record_reply(&mut self, member: &NodeId, has_rates: bool) {
        *self.has_rates.entry(member.clone()).or_default() |= has_rates;
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::Incarnation;

    use super::*;

    fn member(incarnation: u64) -> NodeId {
        NodeId::new(NodeName::parse("b").unwrap(), Incarnation(incarnation))
    }

    fn is_queried(users: &mut RateUsers, id: &NodeId, state: State, is_overlay: bool) -> bool {
        !users.start_round(vec![(id, state)], is_overlay).is_empty()
    }

    #[test]
    fn only_an_alive_member_without_rates_is_skipped_and_only_on_the_overlay() {
        let (mut users, b) = (RateUsers::default(), member(1));
        assert!(is_queried(&mut users, &b, State::Alive, true));
        users.record_reply(&b, false);
        assert!(!is_queried(&mut users, &b, State::Alive, true));
        assert!(is_queried(&mut users, &b, State::Alive, false));
        assert!(is_queried(&mut users, &b, State::Suspect, true));
        assert!(is_queried(&mut users, &b, State::Down, true));
        assert!(is_queried(&mut users, &member(2), State::Alive, true));
    }

    #[test]
    fn a_query_from_a_member_outweighs_its_empty_reply() {
        let (mut users, b) = (RateUsers::default(), member(1));
        assert!(is_queried(&mut users, &b, State::Alive, true));
        users.record_query(b.clone());
        users.record_reply(&b, false);
        assert!(is_queried(&mut users, &b, State::Alive, true));
    }
}
