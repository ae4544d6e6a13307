use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

fn name(n: usize) -> NodeName {
    NodeName::parse(&format!("n{n}")).unwrap()
}

fn names(all: &[usize]) -> Names {
    all.iter().copied().map(name).collect()
}

/// Nodes `n0`, `n1` and so on, with one character per zone. A space means no zone.
fn hosts(zones: &str) -> Hosts {
    let host = |zone: char| Host {
        zone: (zone != ' ').then(|| zone.to_string()),
        state: HostState::Available,
    };
    zones.chars().map(host).enumerate().map(|(n, host)| (name(n), host)).collect()
}

fn set_state(hosts: &mut Hosts, node: usize, state: HostState) {
    hosts.get_mut(&name(node)).unwrap().state = state;
}

fn placed(hosts: &Hosts, counts: &[usize]) -> Vec<Group> {
    let mut groups = Vec::new();
    for (store, count) in counts.iter().copied().enumerate() {
        for voters in Plan::new(hosts, groups.clone()).place(count, 3, 0).unwrap() {
            let (leader, is_pinned, is_busy) = (voters.first().cloned(), false, false);
            groups.push(Group { store, replicas: 3, voters, leader, is_pinned, is_busy });
        }
    }
    groups
}

/// Applies the plan until it has no further move or transfer. Returns the number of moves.
fn settle(hosts: &Hosts, groups: &mut [Group], leader_zones: &[String]) -> usize {
    let mut moves = 0;
    while let Some((at, voters)) = Plan::new(hosts, groups.to_vec()).next_move() {
        (groups[at].leader, groups[at].voters) = (voters.first().cloned(), voters);
        moves += 1;
        assert!(moves <= 12 * groups.len(), "the moves do not end");
    }
    for _ in 0..=12 * groups.len() {
        let transfers = Plan::new(hosts, groups.to_vec()).next_transfers(leader_zones);
        if transfers.is_empty() {
            return moves;
        }
        transfers.into_iter().for_each(|(at, to)| groups[at].leader = Some(to));
    }
    panic!("the transfers do not end");
}

fn spread(hosts: &Hosts, load: impl Fn(&NodeName) -> usize) -> usize {
    hosts.keys().map(&load).max().unwrap() - hosts.keys().map(&load).min().unwrap()
}

#[test]
fn the_moves_of_one_plan_together_stay_within_the_space_of_each_node() {
    let (groups, mut hosts) = (placed(&hosts("   "), &[4]), hosts(&" ".repeat(20)));
    set_state(&mut hosts, 2, HostState::Gone);
    for large in 3..20 {
        let spare = (3..20).map(|n| (name(n), if n == large { 25 } else { 9 })).collect();
        let mut plan =
            Plan::new(&hosts, groups.clone()).limited_to(Capacity { spare, sizes: vec![10; 4] });
        let moves = std::iter::from_fn(|| plan.next_move()).map(|(_, voters)| voters);
        assert_eq!(Vec::from_iter(moves), vec![names(&[0, 1, large]); 2]);
    }
}

#[test]
fn a_new_store_has_even_replicas_and_gets_even_leaders() {
    let hosts = hosts("aaaabbbbcccc");
    let mut groups = placed(&hosts, &[16]);
    assert_eq!(settle(&hosts, &mut groups, &[]), 0);
    assert_eq!(spread(&hosts, |it| groups.iter().filter(|g| g.voters.contains(it)).count()), 0);
    let leads = |it: &NodeName| groups.iter().filter(|g| g.leader.as_ref() == Some(it)).count();
    assert_eq!(spread(&hosts, leads), 1);
}

#[test]
fn a_new_node_receives_its_share_and_nothing_else_moves() {
    let mut groups = placed(&hosts("     "), &[16]);
    assert_eq!(settle(&hosts("      "), &mut groups, &[]), 8);
}

#[test]
fn a_replica_moves_only_when_its_node_is_gone_even_if_it_is_pinned() {
    let mut hosts = hosts("aabc");
    let mut groups = placed(&hosts, &[4]);
    groups.iter_mut().for_each(|group| group.is_pinned = true);
    set_state(&mut hosts, 0, HostState::Resting);
    assert_eq!(settle(&hosts, &mut groups, &[]), 0);
    set_state(&mut hosts, 0, HostState::Gone);
    assert_eq!(settle(&hosts, &mut groups, &[]), 2);
    assert!(groups.iter().all(|group| group.voters == names(&[1, 2, 3])));
}

#[test]
fn a_lost_voter_stays_if_no_node_can_replace_it() {
    let mut hosts = hosts("abc");
    let mut groups = placed(&hosts, &[2]);
    set_state(&mut hosts, 2, HostState::Gone);
    assert_eq!(settle(&hosts, &mut groups, &[]), 0);
    assert_eq!(Plan::new(&hosts, groups).place(1, 3, 0), None);
}

#[test]
fn leaders_stay_in_the_preferred_zone() {
    let hosts = hosts("abc");
    let mut groups = placed(&hosts, &[6]);
    settle(&hosts, &mut groups, &["a".to_owned()]);
    assert!(groups.iter().all(|group| group.leader == Some(name(0))));
}

#[test]
fn a_move_adds_a_learner_waits_for_it_and_moves_the_leader_before_it_changes_the_voters() {
    let mut hosts = hosts("    ");
    let (before, after) = (names(&[0, 1, 2]), names(&[1, 2, 3]));
    let shard =
        VoterRecord { voters: before.clone(), target: Some(after.clone()), is_pinned: false };
    let (voters, current) = (before.clone(), before.clone());
    let mut now =
        Members { leader: name(0), voters, learners: names(&[]), current, is_joint: false };
    assert_eq!(next_step(&shard, &now, &hosts), Some(Step::Change(before.clone(), names(&[3]))));
    now.learners = names(&[3]);
    assert_eq!(next_step(&shard, &now, &hosts), None);
    now.current.insert(name(3));
    assert_eq!(next_step(&shard, &now, &hosts), Some(Step::Transfer(name(1))));
    now.leader = name(1);
    assert_eq!(next_step(&shard, &now, &hosts), Some(Step::Change(after.clone(), names(&[]))));
    let done = Members { voters: after.clone(), learners: names(&[]), ..now.clone() };
    let at_rest = VoterRecord { voters: after, target: None, is_pinned: false };
    assert_eq!(next_step(&shard, &done, &hosts), Some(Step::Record(at_rest)));

    set_state(&mut hosts, 3, HostState::Resting);
    let cancelled = VoterRecord { target: Some(before.clone()), ..shard.clone() };
    assert_eq!(next_step(&shard, &now, &hosts), Some(Step::Record(cancelled.clone())));
    assert_eq!(next_step(&cancelled, &now, &hosts), Some(Step::Change(before, names(&[]))));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn after_any_change_of_the_nodes_each_shard_is_in_the_most_zones_and_on_no_lost_node(
        zones in "[abcd]{5,10}", first in 3..6_usize, gone in 0..5_usize,
        counts in prop::collection::vec(1..9_usize, 1..4), replicas in prop::sample::select(vec![1, 3]),
    ) {
        let mut groups = placed(&hosts(&zones[..first]), &counts);
        groups.iter_mut().for_each(|group| group.replicas = replicas);
        let mut hosts = hosts(&zones);
        set_state(&mut hosts, gone, HostState::Gone);
        settle(&hosts, &mut groups, &[]);
        hosts.remove(&name(gone));
        let available: BTreeSet<_> = hosts.values().map(|host| &host.zone).collect();
        for group in groups {
            prop_assert_eq!(group.voters.len(), replicas);
            let used: BTreeSet<_> = group.voters.iter().map(|voter| &hosts[voter].zone).collect();
            prop_assert_eq!(used.len(), available.len().min(replicas));
        }
    }
}
