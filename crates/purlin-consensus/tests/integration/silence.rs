//! Tests of idle groups that go quiet.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_nobody_uses_falls_silent_and_speaks_when_it_is_used() {
    let world = World::timed(3, 3, patient()).await;
    let mut sum = 0;
    for user in 0..3 {
        sum = world.add(user, 1).await;
        world.all_quiet().await;
        let term = world.status(user).term;
        // A linearizable read needs no lease and does not wake the group.
        assert_eq!(world.sum(user).await, sum);
        assert_eq!(world.status(user).term, term);
    }
    assert_eq!(world.add(0, 1).await, sum + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_leader_answers_from_no_lease_before_a_majority_has_answered_it() {
    let world = World::timed(3, 3, patient()).await;
    let leader = world.leader().await;
    world.add(leader, 1).await;
    world.all_quiet().await;
    let others: Vec<&Node> = (0..3).filter(|n| *n != leader).map(|n| &world.nodes[n]).collect();
    world.nodes[leader].cut_from(&others);
    // A quiet leader sends no heartbeats, so its lease soon expires.
    until("it has no lease", || world.groups[leader].leased(sum_of).is_err()).await;
    world.nodes.iter().for_each(|node| node.transport.faults().clear());
    until("somebody has a lease", || world.groups.iter().any(|it| it.leased(sum_of).is_ok())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_group_gets_another_leader_when_its_leader_dies() {
    let mut world = World::of(5, 5).await;
    let sum = world.add(0, 1).await;
    // Going quiet needs only the reachable members.
    world.kill(&name("n5")).await;
    world.all_quiet().await;
    let leader = world.nodes[world.leader().await].name.clone();
    world.kill(&leader).await;
    assert_eq!(world.add(0, 1).await, sum + 1);
    assert_eq!(world.sum(1).await, sum + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_group_brings_members_that_were_down_up_to_date_when_they_are_back() {
    let mut world = World::of(4, 3).await;
    // A learner, which never requests votes, and a voter.
    let away = ["n4", "n3"].map(name);
    world.set_members(0, &world.voters, &names(["n4"])).await;
    for name in &away {
        world.kill(name).await;
    }
    let sum = world.add(0, 1).await;
    for name in &away {
        world.all_quiet().await;
        world.start_again(name).await;
        let back = world.groups.last().unwrap();
        until("it has caught up", || *back.stale(sum_of).unwrap() == sum).await;
    }
    world.all_quiet().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_leader_whose_followers_die_does_not_hide_that_it_has_no_majority() {
    let mut world = World::of(3, 3).await;
    world.add(0, 1).await;
    world.all_quiet().await;
    let leader = world.nodes[world.leader().await].name.clone();
    for name in world.voters.clone().iter().filter(|name| **name != leader) {
        world.kill(name).await;
    }
    until("it says so", || world.status(0).role == Role::LeaderWithoutQuorum).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_vote_that_missed_its_quiet_leader_is_quiet_with_it_again() {
    let world = World::of(3, 2).await;
    world.set_members(0, &world.voters, &names(["n3"])).await;
    world.all_quiet().await;
    let deaf = &world.nodes[2].transport;
    for other in &world.nodes[..2] {
        let rule = FaultRule::one_way_cut(other.name.clone(), Direction::Incoming);
        deaf.faults().add(rule).unwrap();
    }
    until("it misses its leader", || !world.status(2).is_quiet).await;
    deaf.faults().clear();
    world.all_quiet().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_hears_nobody_deposes_no_quiet_leader() {
    let world = World::timed(3, 3, patient()).await;
    let leader = world.leader().await;
    let sum = world.add(leader, 1).await;
    world.all_quiet().await;
    let (term, deaf) = (world.status(leader).term, (leader + 1) % 3);
    for other in &world.nodes {
        let rule = FaultRule::one_way_cut(other.name.clone(), Direction::Incoming);
        world.nodes[deaf].transport.faults().add(rule).unwrap();
    }
    until("it misses its leader", || !world.status(deaf).is_quiet).await;
    assert_eq!(world.add(leader, 1).await, sum + 1);
    world.nodes[deaf].transport.faults().clear();
    until("it has caught up", || *world.groups[deaf].stale(sum_of).unwrap() == sum + 1).await;
    assert_eq!(world.status(leader).term, term);
}
