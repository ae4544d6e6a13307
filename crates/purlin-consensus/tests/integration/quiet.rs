//! Tests of idle groups that go quiet.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_quiet_while_it_is_idle() {
    let world = TestCluster::timed(3, 3, relaxed_timing()).await;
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
async fn a_quiet_leader_serves_no_lease_read_until_a_majority_replies() {
    let world = TestCluster::timed(3, 3, relaxed_timing()).await;
    let leader = world.leader().await;
    world.add(leader, 1).await;
    world.all_quiet().await;
    let others: Vec<&Node> = (0..3).filter(|n| *n != leader).map(|n| &world.nodes[n]).collect();
    world.nodes[leader].partition_from(&others);
    // A quiet leader sends no heartbeats, so its lease soon expires.
    until("the leader's lease has expired", || world.groups[leader].leased(sum_of).is_err()).await;
    world.nodes.iter().for_each(|node| node.transport.faults().clear());
    until("a leader holds a lease", || world.groups.iter().any(|it| it.leased(sum_of).is_ok()))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_group_elects_another_leader_when_its_leader_is_killed() {
    let mut world = TestCluster::of(5, 5).await;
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
async fn a_restarted_member_of_a_quiet_group_catches_up() {
    let mut world = TestCluster::of(4, 3).await;
    // A learner, which never requests votes, and a voter.
    let away = ["n4", "n3"].map(name);
    world.set_members(0, &world.voters, &names(["n4"])).await;
    for name in &away {
        world.kill(name).await;
    }
    let sum = world.add(0, 1).await;
    for name in &away {
        world.all_quiet().await;
        world.restart(name).await;
        let back = world.groups.last().unwrap();
        until("the member has caught up", || *back.stale(sum_of).unwrap() == sum).await;
    }
    world.all_quiet().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_leader_reports_the_loss_of_its_majority() {
    let mut world = TestCluster::of(3, 3).await;
    world.add(0, 1).await;
    world.all_quiet().await;
    let leader = world.nodes[world.leader().await].name.clone();
    for name in world.voters.clone().iter().filter(|name| **name != leader) {
        world.kill(name).await;
    }
    until("the status reports the problem", || world.status(0).role == Role::LeaderWithoutQuorum)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_goes_quiet_again_after_a_partition_heals() {
    let world = TestCluster::of(3, 2).await;
    world.set_members(0, &world.voters, &names(["n3"])).await;
    world.all_quiet().await;
    let isolated = &world.nodes[2].transport;
    for other in &world.nodes[..2] {
        let rule = FaultRule::one_way_partition(other.name.clone(), Direction::Incoming);
        isolated.faults().add(rule).unwrap();
    }
    until("the member has woken", || !world.status(2).is_quiet).await;
    isolated.faults().clear();
    world.all_quiet().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_receives_nothing_does_not_depose_a_quiet_leader() {
    let world = TestCluster::timed(3, 3, relaxed_timing()).await;
    let leader = world.leader().await;
    let sum = world.add(leader, 1).await;
    world.all_quiet().await;
    let (term, isolated) = (world.status(leader).term, (leader + 1) % 3);
    for other in &world.nodes {
        let rule = FaultRule::one_way_partition(other.name.clone(), Direction::Incoming);
        world.nodes[isolated].transport.faults().add(rule).unwrap();
    }
    until("the member has woken", || !world.status(isolated).is_quiet).await;
    assert_eq!(world.add(leader, 1).await, sum + 1);
    world.nodes[isolated].transport.faults().clear();
    until("the member has caught up", || *world.groups[isolated].stale(sum_of).unwrap() == sum + 1)
        .await;
    assert_eq!(world.status(leader).term, term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_of_a_quiet_group_confirms_its_majority() {
    let world = TestCluster::timed(3, 3, relaxed_timing()).await;
    world.all_quiet().await;
    for node in &world.nodes {
        node.raft.confirm_majority("main", TIMEOUT).await.unwrap();
    }
}
