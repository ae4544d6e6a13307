//! Membership tests: founders, changes, recovery, leaving and non-member clients.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_begins_when_all_its_founders_are_there_and_not_before() {
    let dir = tempfile::tempdir().unwrap();
    let voters = names(["n1", "n2", "n3"]);
    let mut nodes = vec![Node::start("n1", 1, &[], &dir.path().join("n1")).await];
    let seed = nodes[0].transport.local_addr();
    let till = nodes[0].till(&voters).await;
    let add = Add { to: "sum".into(), by: 1 };
    for next in ["n2", "n3"] {
        let refused = till.command(&add, Duration::from_millis(500)).await.unwrap_err();
        assert!(matches!(refused, CommandError::NoLeader { .. }), "{refused}");
        nodes.push(Node::start(next, 1, &[seed], &dir.path().join(next)).await);
        nodes.last().unwrap().till(&voters).await;
    }
    assert_eq!(till.command(&add, PATIENCE).await.unwrap().reply, 1);
    // A single-voter group starts without other nodes.
    let own = nodes[0].raft.group::<Till>("own", &names(["n1"])).await.unwrap();
    assert_eq!(own.command(&add, PATIENCE).await.unwrap().reply, 1);
    assert_eq!(own.linearizable(PATIENCE, sum_of).await.unwrap().into_inner(), 1);
    assert_eq!(own.leased(sum_of).unwrap().into_inner(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_removed_finds_the_leader_and_gives_it_orders() {
    let world = World::of(4, 4).await;
    let removed = (world.leader().await + 1) % 4;
    let gone = &world.nodes[removed].name;
    let mut voters = world.voters.clone();
    voters.remove(gone);
    world.set_members(removed, &voters, &BTreeSet::new()).await;
    let mut sum = 0;
    // The removed node receives no heartbeats, so it must discover each new leader.
    for heir in &voters {
        let raft = &world.nodes[removed].raft;
        until_done("it is handed on", || raft.transfer("main", heir, PATIENCE)).await;
        sum += 1;
        assert_eq!(world.add(removed, 1).await, sum);
    }
    world.set_members(removed, &world.voters, &BTreeSet::new()).await;
    assert_eq!(world.sum(removed).await, sum);
}

/// The leader is partitioned during a transfer. It then sends nothing, so no reply reveals the
/// newer term to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_was_replaced_and_removed_unheard_gives_orders_to_the_next() {
    let world = World::of(3, 3).await;
    let old = world.leader().await;
    let others: Vec<&Node> = (0..3).filter(|n| *n != old).map(|n| &world.nodes[n]).collect();
    world.nodes[old].cut_from(&others);
    let raft = &world.nodes[old].raft;
    raft.transfer("main", &others[0].name, Duration::from_secs(1)).await.unwrap_err();
    let next = (0..3).filter(|n| *n != old).collect::<Vec<_>>();
    until("another leads", || next.iter().any(|n| world.status(*n).role == Role::Leader)).await;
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
async fn a_node_that_only_asks_finds_the_group_when_all_its_founders_were_replaced() {
    let mut world = World::of(3, 1).await;
    assert_eq!(world.add(2, 1).await, 1);
    assert!(!world.groups[1].is_member());
    // n2 was only a client until now.
    world.set_members(2, &names(["n2"]), &BTreeSet::new()).await;
    world.kill(&name("n1")).await;
    assert_eq!(world.add(1, 1).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_votes_no_more_hands_on() {
    let world = World::of(3, 3).await;
    let leader = world.leader().await;
    let demoted = world.nodes[leader].name.clone();
    let mut voters = world.voters.clone();
    voters.remove(&demoted);
    world.set_members(leader, &voters, &BTreeSet::from([demoted])).await;
    until("one that votes leads", || {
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
async fn a_change_of_members_that_was_begun_is_never_said_to_be_not_done() {
    let world = World::timed(3, 3, patient()).await;
    let leader = world.leader().await;
    world.add(leader, 1).await;
    let others: Vec<&Node> = (0..3).filter(|n| *n != leader).map(|n| &world.nodes[n]).collect();
    let Node { name, raft, .. } = &world.nodes[leader];
    let voters = BTreeSet::from([name.clone(), others[0].name.clone()]);
    world.nodes[leader].cut_from(&others);
    let nobody = BTreeSet::new();
    let change = raft.set_members("main", &voters, &nobody, PATIENCE);
    let stop = async {
        until("it is half-way", || world.status(leader).is_joint).await;
        raft.stop().await;
    };
    let (changed, ()) = tokio::join!(change, stop);
    assert_eq!(changed.unwrap_err().outcome(), Outcome::Unknown);
}

/// An operator recovers a group that lost its majority. A lost group must never restart empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_goes_on_with_the_log_there_is_and_what_was_lost_never_begins_anew() {
    let mut world = World::of(3, 3).await;
    let sum = world.add(0, 1).await;
    let [has_it, was_away, lost_it] = ["n1", "n2", "n3"].map(name);
    world.kill(&was_away).await;
    world.kill(&lost_it).await;
    let wipe = |world: &World, name: &NodeName| {
        std::fs::remove_dir_all(world.dir.path().join(name.as_str())).unwrap();
    };
    wipe(&world, &lost_it);
    world.start_again(&lost_it).await;
    let refused = world.nodes[1].raft.recover("main", true).await.unwrap_err();
    assert!(refused.to_string().contains("n1 has more of the log"), "{refused}");
    assert!(world.nodes[0].raft.recover("main", true).await.unwrap().is_done);
    assert_eq!(world.add(0, 1).await, sum + 1);
    world.start_again(&was_away).await;
    until("it is given up", || world.status(2).role == Role::Stopped).await;
    assert!(world.nodes[2].raft.recover("main", true).await.unwrap().is_given_up);
    // Now all logs are empty, although two of the nodes once had entries.
    world.kill(&has_it).await;
    wipe(&world, &has_it);
    world.start_again(&has_it).await;
    let add = Add { to: "sum".into(), by: 1 };
    let refused = world.groups[2].command(&add, Duration::from_secs(3)).await.unwrap_err();
    assert!(matches!(refused, CommandError::NoLeader { .. }), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_leaves_holds_nothing_and_asks_those_that_stay() {
    let world = World::of(2, 2).await;
    let gone = world.leader().await;
    let sum = world.add(gone, 1).await;
    let raft = &world.nodes[gone].raft;
    until_done("it leaves", || async { raft.leave("main", PATIENCE).await }).await;
    assert!(raft.statuses().is_empty() && !world.groups[gone].is_member());
    assert_eq!(world.add(gone, 1).await, sum + 1);
    let last = &world.nodes[1 - gone];
    assert_eq!(world.status(1 - gone).voters, [last.name.clone()].into());
    let refused = last.raft.leave("main", PATIENCE).await.unwrap_err();
    assert!(refused.to_string().contains("end it instead"), "{refused}");
    // The node rejoins as a new member.
    world.set_members(1 - gone, &world.voters, &BTreeSet::new()).await;
    assert_eq!(world.sum(gone).await, sum + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_disk_is_full_leaves_and_stays_out_when_there_is_room() {
    let (world, disks) = World::on_bad_disks().await;
    let mut others = Vec::new();
    for node in &world.nodes {
        others.push(node.raft.group::<Till>("other", &world.voters).await.unwrap());
    }
    let leader = world.leader().await;
    let full = (leader + 1) % 3;
    disks[full].limit(disks[full].bytes());
    let large = Add { to: "x".repeat(10_000), by: 1 };
    for groups in [&world.groups, &others] {
        while groups[full].status().unwrap().role != Role::Stopped {
            groups[leader].command(&large, PATIENCE).await.unwrap();
        }
    }
    let raft = &world.nodes[full].raft;
    if let Err(kept) = raft.leave("main", PATIENCE).await {
        assert_eq!(kept.outcome(), Outcome::Unknown, "{kept}");
    }
    disks[full].limit(u64::MAX);
    until_done("it leaves", || raft.leave("main", PATIENCE)).await;
    // The other group, which the full disk also stopped, is running again.
    others[full].linearizable(PATIENCE, sum_of).await.unwrap();
    let runs: Vec<_> = raft.statuses().into_iter().map(|status| status.name).collect();
    assert_eq!(runs, ["other"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_only_asks_hears_that_the_group_has_ended() {
    let world = World::of(2, 1).await;
    assert_eq!(world.add(1, 1).await, 1);
    until_done("it ends", || world.nodes[0].raft.end("main", PATIENCE)).await;
    until("the other has dropped its handle", || world.nodes[1].raft.names().is_empty()).await;
    let add = Add { to: "sum".into(), by: 1 };
    let refused = world.groups[1].command(&add, PATIENCE).await.unwrap_err();
    assert!(matches!(refused, CommandError::Stopped { .. }), "{refused}");
}

/// A node that was partitioned when the name was reused still has the earlier group's tombstone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_only_asks_keeps_its_group_when_another_of_that_name_has_ended() {
    let world = World::of(3, 3).await;
    let [new, asks, remembers] = &world.nodes[..] else { panic!("three nodes") };
    let again = async |node: &Node, voter: &Node| {
        let voters = BTreeSet::from([voter.name.clone()]);
        node.raft.group::<Till>("again", &voters).await.unwrap()
    };
    let add = Add { to: "sum".into(), by: 1 };
    again(remembers, remembers).await.command(&add, PATIENCE).await.unwrap();
    until_done("it ends", || remembers.raft.end("again", PATIENCE)).await;
    new.cut_from(&[remembers]);
    again(new, new).await.command(&add, PATIENCE).await.unwrap();
    let group = again(asks, new).await;
    assert_eq!(group.command(&add, PATIENCE).await.unwrap().reply, 2);
    // Without its leader, the client contacts all other nodes.
    new.cut_from(&[asks]);
    let refused = group.command(&add, Duration::from_secs(3)).await.unwrap_err();
    assert!(!matches!(refused, CommandError::Stopped { .. }), "{refused}");
    assert!(asks.raft.names().contains(&"again".to_owned()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_has_ended_is_gone_from_every_member_and_from_those_that_were_away() {
    let mut world = World::of(3, 3).await;
    let tenant = async |node: &Node| node.raft.group::<Till>("tenant", &world.voters).await;
    let mut tenants = Vec::new();
    for node in &world.nodes {
        tenants.push(tenant(node).await.unwrap());
    }
    let add = Add { to: "sum".into(), by: 1 };
    tenants[2].command(&add, PATIENCE).await.unwrap();
    world.nodes[2].raft.snapshot("tenant").await.unwrap();
    until("a snapshot is taken", || tenants[2].status().unwrap().snapshot.is_some()).await;
    let away = name("n3");
    world.kill(&away).await;
    let end = || world.nodes[0].raft.end("tenant", PATIENCE);
    until_done("it is agreed", end).await;
    let has_it = |n: usize| world.nodes[n].raft.names().contains(&"tenant".to_owned());
    until("both have dropped it", || !has_it(0) && !has_it(1)).await;
    let refused = tenants[1].command(&add, PATIENCE).await.unwrap_err();
    assert!(matches!(refused, CommandError::Stopped { .. }), "{refused}");
    // n3 returns with its log, and n1 restarts with its tombstone.
    for returns in [away, name("n1")] {
        if returns == name("n1") {
            world.kill(&returns).await;
        }
        world.start_again(&returns).await;
        let node = world.nodes.last().unwrap();
        let group = async || node.raft.group::<Till>("tenant", &world.voters).await;
        let is_told = async || if group().await.is_err() { Ok(()) } else { Err(()) };
        until_done("it knows that it has ended", is_told).await;
        let ended = group().await.unwrap_err();
        assert!(matches!(ended, GroupError::Ended(_)), "{ended}");
    }
    let snapshots = world.dir.path().join("n3").join("snapshots");
    until("its snapshot is gone", || std::fs::read_dir(&snapshots).unwrap().count() == 0).await;
    assert_eq!(world.add(0, 1).await, 1, "the others go on");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_left_the_cluster_refuses_at_once_and_says_so() {
    let world = World::of(3, 3).await;
    let sum = world.add(0, 1).await;
    world.nodes[0].cluster.leave().await.unwrap();
    let (left, add) = (&world.groups[0], Add { to: "sum".into(), by: 1 });
    let refused = async {
        let command = left.command(&add, PATIENCE).await.unwrap_err();
        assert!(matches!(command, CommandError::Left { .. }), "{command}");
        assert_eq!(command.outcome(), Outcome::NotDone);
        let read = left.linearizable(PATIENCE, sum_of).await.unwrap_err();
        assert!(matches!(read, ReadError::Left { .. }), "{read}");
        // Waiting for an entry also fails, because the node will never receive it.
        let waits = left.applied(u64::MAX).await.unwrap_err();
        assert!(matches!(waits, ReadError::Left { .. }), "{waits}");
    };
    tokio::time::timeout(PATIENCE / 10, refused).await.expect("it does not wait");
    assert_eq!(world.add(1, 1).await, sum + 1);
}
