//! Membership tests: founders, changes, recovery, leaving and non-member clients.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_starts_only_when_all_its_founders_have_opened_it() {
    let dir = tempfile::tempdir().unwrap();
    let voters = names(["n1", "n2", "n3"]);
    let mut nodes = vec![Node::start("n1", 1, &[], &dir.path().join("n1")).await];
    let seed = nodes[0].transport.local_addr();
    let adder = nodes[0].adder(&voters).await;
    let add = Add { to: "sum".into(), by: 1 };
    for next in ["n2", "n3"] {
        let refused = adder.command(&add, Duration::from_millis(500)).await.unwrap_err();
        assert!(matches!(refused, CommandError::NoLeader { .. }), "{refused}");
        nodes.push(Node::start(next, 1, &[seed], &dir.path().join(next)).await);
        nodes.last().unwrap().adder(&voters).await;
    }
    assert_eq!(adder.command(&add, TIMEOUT).await.unwrap().reply, 1);
    // A single-voter group starts without other nodes.
    let own = nodes[0].raft.group::<Adder>("own", &names(["n1"])).await.unwrap();
    assert_eq!(own.command(&add, TIMEOUT).await.unwrap().reply, 1);
    assert_eq!(own.linearizable(TIMEOUT, sum_of).await.unwrap().into_inner(), 1);
    assert_eq!(own.leased(sum_of).unwrap().into_inner(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_can_still_manage_the_group() {
    let world = TestCluster::of(4, 4).await;
    let removed = (world.leader().await + 1) % 4;
    let gone = &world.nodes[removed].name;
    let mut voters = world.voters.clone();
    voters.remove(gone);
    world.set_members(removed, &voters, &BTreeSet::new()).await;
    let mut sum = 0;
    // The removed node receives no heartbeats, so it must discover each new leader.
    for successor in &voters {
        let raft = &world.nodes[removed].raft;
        until_done("leadership is transferred", || raft.transfer("main", successor, TIMEOUT)).await;
        sum += 1;
        assert_eq!(world.add(removed, 1).await, sum);
    }
    world.set_members(removed, &world.voters, &BTreeSet::new()).await;
    assert_eq!(world.sum(removed).await, sum);
}

/// The leader is partitioned during a transfer. It then sends nothing, so no reply reveals the
/// newer term to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_removed_during_a_partition_finds_its_successor() {
    let world = TestCluster::of(3, 3).await;
    let old = world.leader().await;
    let others: Vec<&Node> = (0..3).filter(|n| *n != old).map(|n| &world.nodes[n]).collect();
    world.nodes[old].partition_from(&others);
    let raft = &world.nodes[old].raft;
    raft.transfer("main", &others[0].name, Duration::from_secs(1)).await.unwrap_err();
    let next = (0..3).filter(|n| *n != old).collect::<Vec<_>>();
    until("another member is the leader", || {
        next.iter().any(|n| world.status(*n).role == Role::Leader)
    })
    .await;
    let voters = others.iter().map(|node| node.name.clone()).collect();
    world.set_members(next[0], &voters, &BTreeSet::new()).await;
    for node in &world.nodes {
        node.transport.faults().clear();
    }
    assert_eq!(world.add(old, 1).await, 1);
    world.set_members(old, &world.voters, &BTreeSet::new()).await;
    assert_eq!(world.sum(old).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_finds_the_group_after_all_its_founders_were_replaced() {
    let mut world = TestCluster::of(3, 1).await;
    assert_eq!(world.add(2, 1).await, 1);
    assert!(!world.groups[1].is_member());
    // n2 was only a client until now.
    world.set_members(2, &names(["n2"]), &BTreeSet::new()).await;
    world.kill(&name("n1")).await;
    assert_eq!(world.add(1, 1).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_no_longer_a_voter_transfers_leadership() {
    let world = TestCluster::of(3, 3).await;
    let leader = world.leader().await;
    let demoted = world.nodes[leader].name.clone();
    let mut voters = world.voters.clone();
    voters.remove(&demoted);
    world.set_members(leader, &voters, &BTreeSet::from([demoted])).await;
    until("a voter is the leader", || {
        (0..3).any(|n| {
            let status = world.status(n);
            status.role == Role::Leader && n != leader && status.voters == voters
        })
    })
    .await;
    assert_eq!(world.add(leader, 1).await, 1);
    assert_eq!(world.sum(leader).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_membership_change_has_an_unknown_outcome() {
    let world = TestCluster::timed(3, 3, relaxed_timing()).await;
    let leader = world.leader().await;
    world.add(leader, 1).await;
    let others: Vec<&Node> = (0..3).filter(|n| *n != leader).map(|n| &world.nodes[n]).collect();
    let Node { name, raft, .. } = &world.nodes[leader];
    let voters = BTreeSet::from([name.clone()]);
    world.nodes[leader].partition_from(&others);
    let no_learners = BTreeSet::new();
    let change = raft.set_members("main", &voters, &no_learners, TIMEOUT);
    let stop = async {
        until("the membership is joint", || world.status(leader).is_joint).await;
        raft.stop().await;
    };
    let (changed, ()) = tokio::join!(change, stop);
    assert_eq!(changed.unwrap_err().outcome(), Outcome::Unknown);
}

/// A second founding stops while its node runs on. Its sessions have the numbers of other sessions in the cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_service_forwards_no_command() {
    // The fourth node is not a member of the group.
    let world = TestCluster::timed(4, 3, relaxed_timing()).await;
    let leader = world.leader().await;
    for node in [(leader + 1) % 3, 3] {
        let sum = world.add(node, 1).await;
        world.nodes[node].raft.stop().await;
        let sent = world.groups[node].command(&Add { to: "sum".into(), by: 1 }, TIMEOUT).await;
        assert!(matches!(sent, Err(CommandError::Stopped { .. })), "{sent:?}");
        assert_eq!(world.sum(leader).await, sum);
    }
}

/// An operator recovers a group that lost its majority. A lost group must never restart empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_lost_its_majority_restarts_only_through_a_recovery() {
    let mut world = TestCluster::of(3, 3).await;
    let sum = world.add(0, 1).await;
    assert_eq!(world.sum(0).await, sum, "n1 has the entry even if it is not the leader");
    let [has_log, was_away, lost_it] = ["n1", "n2", "n3"].map(name);
    world.kill(&was_away).await;
    world.kill(&lost_it).await;
    let wipe = |world: &TestCluster, name: &NodeName| {
        std::fs::remove_dir_all(world.dir.path().join(name.as_str())).unwrap();
    };
    wipe(&world, &lost_it);
    world.restart(&lost_it).await;
    // A recovery considers only the nodes that reply.
    let reaches_n1 = async || world.nodes[1].raft.recover("main", false).await.err();
    purlin_fixtures::eventually("a dry run on n3 is refused", reaches_n1).await;
    let refused = world.nodes[1].raft.recover("main", true).await.unwrap_err();
    assert!(refused.to_string().contains("n1 has more of the log"), "{refused}");
    assert!(world.nodes[0].raft.recover("main", true).await.unwrap().is_done);
    assert_eq!(world.add(0, 1).await, sum + 1);
    world.restart(&was_away).await;
    until("the log is excluded", || world.status(2).role == Role::Stopped).await;
    assert!(world.nodes[2].raft.recover("main", true).await.unwrap().is_given_up);
    // Now all logs are empty, although two of the nodes once had entries.
    world.kill(&has_log).await;
    wipe(&world, &has_log);
    world.restart(&has_log).await;
    let add = Add { to: "sum".into(), by: 1 };
    let refused = world.groups[2].command(&add, Duration::from_secs(3)).await.unwrap_err();
    assert!(matches!(refused, CommandError::NoLeader { .. }), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_leaves_becomes_a_client() {
    let world = TestCluster::of(2, 2).await;
    let gone = world.leader().await;
    let sum = world.add(gone, 1).await;
    let raft = &world.nodes[gone].raft;
    until_done("the member has left", || async { raft.leave("main", TIMEOUT).await }).await;
    assert!(raft.statuses().is_empty() && !world.groups[gone].is_member());
    assert_eq!(world.add(gone, 1).await, sum + 1);
    let last = &world.nodes[1 - gone];
    assert_eq!(world.status(1 - gone).voters, [last.name.clone()].into());
    let refused = last.raft.leave("main", TIMEOUT).await.unwrap_err();
    assert!(refused.to_string().contains("end it instead"), "{refused}");
    // The node rejoins as a new member.
    world.set_members(1 - gone, &world.voters, &BTreeSet::new()).await;
    assert_eq!(world.sum(gone).await, sum + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_leaves_with_a_full_disk_does_not_rejoin_when_space_is_freed() {
    let (world, disks) = TestCluster::with_faulty_disks().await;
    let mut others = Vec::new();
    for node in &world.nodes {
        others.push(node.raft.group::<Adder>("other", &world.voters).await.unwrap());
    }
    let leader = world.leader().await;
    let full = (leader + 1) % 3;
    disks[full].limit(disks[full].bytes());
    let large = Add { to: "x".repeat(10_000), by: 1 };
    for groups in [&world.groups, &others] {
        while groups[full].status().unwrap().role != Role::Stopped {
            groups[leader].command(&large, TIMEOUT).await.unwrap();
        }
    }
    let raft = &world.nodes[full].raft;
    if let Err(kept) = raft.leave("main", TIMEOUT).await {
        assert_eq!(kept.outcome(), Outcome::Unknown, "{kept}");
    }
    disks[full].limit(u64::MAX);
    until_done("the member has left", || raft.leave("main", TIMEOUT)).await;
    // The other group, which the full disk also stopped, is running again.
    others[full].linearizable(TIMEOUT, sum_of).await.unwrap();
    let runs: Vec<_> = raft.statuses().into_iter().map(|status| status.name).collect();
    assert_eq!(runs, ["other"]);
}

/// Without its log, the snapshot would have no epoch, and a recovered group would stop it when the node rejoins.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_leaves_keeps_its_log_as_long_as_its_snapshot() {
    let (world, disks) = TestCluster::with_faulty_disks().await;
    let gone = (world.leader().await + 1) % 3;
    let (raft, sum) = (&world.nodes[gone].raft, world.add(0, 1).await);
    assert_eq!(world.sum(gone).await, sum);
    raft.snapshot("main").await.unwrap();
    let has_log = || !raft.stored_replicas(&["main".to_owned()]).is_empty();
    disks[gone].fail_removals(u32::MAX);
    let is_kept = async || match raft.leave("main", TIMEOUT).await {
        Err(purlin_consensus::node::ManageError::Kept { .. }) => Ok(()),
        other => Err(other.expect_err("the snapshot cannot be removed")),
    };
    until_done("the removal of the snapshot fails", is_kept).await;
    assert!(has_log());
    disks[gone].fail_removals(0);
    until_done("the member has left", || raft.leave("main", TIMEOUT)).await;
    assert!(!has_log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_is_notified_that_its_group_has_ended() {
    let world = TestCluster::of(2, 1).await;
    assert_eq!(world.add(1, 1).await, 1);
    until_done("the group has ended", || world.nodes[0].raft.end("main", TIMEOUT)).await;
    until("the client has dropped its handle", || world.nodes[1].raft.names().is_empty()).await;
    let add = Add { to: "sum".into(), by: 1 };
    let refused = world.groups[1].command(&add, TIMEOUT).await.unwrap_err();
    assert!(matches!(refused, CommandError::Stopped { .. }), "{refused}");
}

/// A node that was partitioned when the name was reused still has the earlier group's tombstone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_ignores_the_tombstone_of_an_earlier_group_with_the_same_name() {
    let world = TestCluster::of(3, 3).await;
    let [new, client, with_tombstone] = &world.nodes[..] else { panic!("three nodes") };
    let again = async |node: &Node, voter: &Node| {
        let voters = BTreeSet::from([voter.name.clone()]);
        node.raft.group::<Adder>("again", &voters).await.unwrap()
    };
    let add = Add { to: "sum".into(), by: 1 };
    again(with_tombstone, with_tombstone).await.command(&add, TIMEOUT).await.unwrap();
    until_done("the group has ended", || with_tombstone.raft.end("again", TIMEOUT)).await;
    new.partition_from(&[with_tombstone]);
    again(new, new).await.command(&add, TIMEOUT).await.unwrap();
    let group = again(client, new).await;
    assert_eq!(group.command(&add, TIMEOUT).await.unwrap().reply, 2);
    // Without its leader, the client contacts all other nodes.
    new.partition_from(&[client]);
    let refused = group.command(&add, Duration::from_secs(3)).await.unwrap_err();
    assert!(!matches!(refused, CommandError::Stopped { .. }), "{refused}");
    assert!(client.raft.names().contains(&"again".to_owned()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ended_group_is_deleted_even_on_members_that_were_down() {
    let mut world = TestCluster::of(3, 3).await;
    let tenant = async |node: &Node| node.raft.group::<Adder>("tenant", &world.voters).await;
    let mut tenants = Vec::new();
    for node in &world.nodes {
        tenants.push(tenant(node).await.unwrap());
    }
    let add = Add { to: "sum".into(), by: 1 };
    tenants[2].command(&add, TIMEOUT).await.unwrap();
    // The reply comes from the leader, so n3 may have nothing to put in a snapshot yet.
    tenants[2].linearizable(TIMEOUT, sum_of).await.unwrap();
    world.nodes[2].raft.snapshot("tenant").await.unwrap();
    until("a snapshot is taken", || tenants[2].status().unwrap().snapshot.is_some()).await;
    let away = name("n3");
    world.kill(&away).await;
    let end = || world.nodes[0].raft.end("tenant", TIMEOUT);
    until_done("the end is committed", end).await;
    let has_log = |n: usize| world.nodes[n].raft.names().contains(&"tenant".to_owned());
    until("both members have deleted the group", || !has_log(0) && !has_log(1)).await;
    let refused = tenants[1].command(&add, TIMEOUT).await.unwrap_err();
    assert!(matches!(refused, CommandError::Stopped { .. }), "{refused}");
    // n3 returns with its log, and n1 restarts with its tombstone.
    for returns in [away, name("n1")] {
        if returns == name("n1") {
            world.kill(&returns).await;
        }
        world.restart(&returns).await;
        let node = world.nodes.last().unwrap();
        let group = async || node.raft.group::<Adder>("tenant", &world.voters).await;
        let is_ended = async || if group().await.is_err() { Ok(()) } else { Err(()) };
        until_done("the node has the tombstone", is_ended).await;
        let ended = group().await.unwrap_err();
        assert!(matches!(ended, GroupError::Ended(_)), "{ended}");
    }
    let snapshots = world.dir.path().join("n3").join("snapshots");
    until("the snapshot is deleted", || std::fs::read_dir(&snapshots).unwrap().count() == 0).await;
    assert_eq!(world.add(0, 1).await, 1, "other groups keep running");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_left_the_cluster_refuses_requests() {
    let world = TestCluster::of(3, 3).await;
    let sum = world.add(0, 1).await;
    world.nodes[0].cluster.leave().await.unwrap();
    let (left, add) = (&world.groups[0], Add { to: "sum".into(), by: 1 });
    let refused = async {
        let command = left.command(&add, TIMEOUT).await.unwrap_err();
        assert!(matches!(command, CommandError::Left { .. }), "{command}");
        assert_eq!(command.outcome(), Outcome::NotDone);
        let read = left.linearizable(TIMEOUT, sum_of).await.unwrap_err();
        assert!(matches!(read, ReadError::Left { .. }), "{read}");
        // Waiting for an entry also fails, because the node will never receive it.
        let waits = left.applied(u64::MAX).await.unwrap_err();
        assert!(matches!(waits, ReadError::Left { .. }), "{waits}");
    };
    tokio::time::timeout(TIMEOUT / 2, refused)
        .await
        .expect("the requests fail before their timeout");
    assert_eq!(world.add(1, 1).await, sum + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_to_a_voter_that_does_not_reply_causes_no_election() {
    let mut world = TestCluster::timed(3, 3, relaxed_timing()).await;
    let target = world.nodes[(world.leader().await + 1) % 3].name.clone();
    world.kill(&target).await;
    let leader = world.leader().await;
    let term = world.status(leader).term;
    let refused = world.nodes[leader].raft.transfer("main", &target, TIMEOUT).await.unwrap_err();
    assert!(refused.to_string().contains("does not reply"), "{refused}");
    world.add(leader, 1).await;
    assert_eq!(world.status(leader).term, term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_reports_a_snapshot_that_exceeds_its_limit() {
    let config =
        |dir| RaftConfig { keep_behind: 5, snapshot_bytes_max: 10, ..RaftConfig::new(dir) };
    let world = TestCluster::with(2, 1, config).await;
    join_all((0..300).map(|by| world.add(0, by))).await;
    world.nodes[0].raft.snapshot("main").await.unwrap();
    until("the log is purged", || world.status(0).purged.is_some()).await;
    world.set_members(0, &world.voters, &names(["n2"])).await;
    let reports = || world.status(1).stopped.is_some_and(|why| why.contains("exceeds limit 10"));
    until("the learner names the limit", reports).await;
}
