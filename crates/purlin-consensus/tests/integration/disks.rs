//! Lost, stale, full, damaged and failing disks, and recovery through snapshots.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_away_for_long_gets_a_snapshot_and_one_that_is_new_catches_up() {
    let mut world = World::of(3, 3).await;
    let leader = world.leader().await;
    let gone = (leader + 1) % 3;
    let (gone_name, _, dir) = world.nodes.remove(gone).kill().await;
    world.groups.remove(gone);
    let mut config = RaftConfig::new(world.dir.path().join("n4"));
    config.keep_behind = 10;
    let mut sum = 0;
    for by in 1..=200 {
        sum = world.add(0, by).await;
    }
    let leader = world.leader().await;
    world.nodes[leader].raft.snapshot("main").await.unwrap();
    until("a snapshot is taken", || world.status(leader).snapshot.is_some()).await;
    // A fourth member replaces the killed one.
    let seed = world.nodes[0].transport.local_addr();
    world.nodes.push(Node::with("n4", 1, &[seed], config).await);
    world.nodes[2].cluster.wait_for_members(3, PATIENCE).await.unwrap();
    let four = name("n4");
    let mut voters = world.voters.clone();
    voters.remove(&gone_name);
    voters.insert(four.clone());
    // The node must open the group before it can be added.
    let joins = world.nodes[2].raft.join::<Till>("main", &voters).await.unwrap();
    // Retry, because under load the leader may be briefly missing or may change.
    let asked = &world.nodes[leader].raft;
    let none = BTreeSet::new();
    let changed = async {
        while asked.set_members("main", &voters, &none, Duration::from_secs(10)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, changed).await.expect("the members are changed");
    assert_eq!(joins.linearizable(PATIENCE, sum_of).await.unwrap().into_inner(), sum);
    until("all know the members", || world.status(leader).voters == voters).await;
    // Leadership can be transferred to the new member.
    let moved = async {
        while joins.status().unwrap().role != Role::Leader {
            drop(asked.transfer("main", &four, Duration::from_secs(2)).await);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(PATIENCE, moved).await.expect("the new one leads");
    assert_eq!(world.add(0, 1).await, sum + 1);
    drop(dir);
}

/// Only the leader and one follower have an acknowledged write. The leader is killed and that
/// follower loses its disk. It must not form a majority with the previously partitioned member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_lost_its_disk_elects_nobody_until_it_has_the_log_again() {
    let mut world = World::of(3, 3).await;
    world.add(0, 1).await;
    let leader = world.leader().await;
    let (loses, cut) = ((leader + 1) % 3, (leader + 2) % 3);
    world.nodes[cut].cut_from(&[&world.nodes[leader], &world.nodes[loses]]);
    // The leader may have changed, but the partitioned member cannot lead and misses this write.
    let sum = world.add(loses, 10).await;
    let names: Vec<NodeName> = world.nodes.iter().map(|node| node.name.clone()).collect();
    let cut = names[cut].clone();
    for name in names.iter().filter(|name| **name != cut) {
        world.kill(name).await;
    }
    world.nodes[0].transport.faults().clear();
    let (leader, loses) = (&names[leader], &names[loses]);
    std::fs::remove_dir_all(world.dir.path().join(loses.as_str())).unwrap();
    world.start_again(loses).await;
    let add = Add { to: "sum".into(), by: 100 };
    for group in &world.groups {
        let refused = group.command(&add, Duration::from_secs(2)).await.unwrap_err();
        assert_eq!(refused.outcome(), Outcome::NotDone, "{refused}");
    }
    // Once the member with the log returns, the group resumes and readmits the wiped member.
    world.start_again(leader).await;
    assert_eq!(world.sum(0).await, sum);
    until("it votes again", || votes(&world.status(1))).await;
    world.kill(leader).await;
    assert_eq!(world.add(0, 100).await, sum + 100);
    assert_eq!(world.sum(1).await, sum + 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_is_full_refuses_and_goes_on_when_there_is_room() {
    let disk = FaultyDisk::new(1);
    let mut config = RaftConfig::new("/raft".into());
    config.log.segment_bytes = 64 << 10;
    let node = Node::on(disk.mount(), "n1", 1, &[], config).await;
    let own = node.raft.group::<Till>("own", &names(["n1"])).await.unwrap();
    let add = Add { to: "sum".into(), by: 1 };
    own.command(&add, PATIENCE).await.unwrap();
    let mut done = 1;
    disk.limit(disk.bytes());
    let refused = loop {
        match own.command(&add, PATIENCE).await {
            Ok(_) => done += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(refused, CommandError::NoSpace { .. }), "{refused}");
    assert_eq!(refused.outcome(), Outcome::NotDone);
    assert_eq!(own.linearizable(PATIENCE, sum_of).await.unwrap().into_inner(), done);
    disk.limit(u64::MAX);
    let again = tokio::time::timeout(PATIENCE, async {
        while let Err(error) = own.command(&add, PATIENCE).await {
            assert!(matches!(error, CommandError::NoSpace { .. }), "{error}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    again.await.unwrap();
    assert_eq!(own.linearizable(PATIENCE, sum_of).await.unwrap().into_inner(), done + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_is_full_hands_on_to_one_that_has_room() {
    let (world, disks) = World::on_bad_disks().await;
    let full = world.leader().await;
    disks[full].limit(disks[full].bytes());
    let mut sum = 0;
    let handed_on = async {
        while world.groups[full].leader().is_none_or(|leader| leader == world.nodes[full].name) {
            sum += 1;
            assert_eq!(world.add(full, 1).await, sum, "no command fails");
        }
    };
    tokio::time::timeout(PATIENCE, handed_on).await.expect("another leads");
    assert_eq!(world.add((full + 1) % 3, 1).await, sum + 1);
}

/// A disk restored from a copy has the same log number but lacks acknowledged entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_with_an_old_copy_of_its_disk_comes_back_as_a_new_member() {
    let mut world = World::of(3, 3).await;
    world.add(0, 1).await;
    let name = world.nodes[(world.leader().await + 1) % 3].name.clone();
    let (dir, copy) = (world.dir.path().join(name.as_str()), world.dir.path().join("copy"));
    world.kill(&name).await;
    copy_dir(&dir, &copy);
    world.start_again(&name).await;
    let add = Add { to: "sum".into(), by: 10 };
    let done = world.groups[2].command(&add, PATIENCE).await.unwrap();
    until("the others know how far it has come", || {
        (0..2).all(|n| world.status(n).witnessed[&name] >= done.index)
    })
    .await;
    let log = world.status(2).log;
    world.kill(&name).await;
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&copy, &dir).unwrap();
    world.start_again(&name).await;
    until("it votes again, with another log", || {
        let status = world.status(2);
        status.log != log && votes(&status)
    })
    .await;
    let other = world.nodes[0].name.clone();
    world.kill(&other).await;
    assert_eq!(world.add(1, 100).await, done.reply + 100);
    assert_eq!(world.sum(0).await, done.reply + 100);
}

/// The copied disk has another member's log number, so this node would vote and campaign as it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_started_with_the_disk_of_another_comes_back_as_a_new_member() {
    let mut world = World::of(3, 3).await;
    let sum = world.add(0, 1).await;
    let [from, to] = ["n1", "n2"].map(name);
    world.kill(&from).await;
    world.kill(&to).await;
    let dir = |name: &NodeName| world.dir.path().join(name.as_str());
    std::fs::remove_dir_all(dir(&to)).unwrap();
    copy_dir(&dir(&from), &dir(&to));
    world.start_again(&from).await;
    world.start_again(&to).await;
    until("it votes, with a log of its own", || {
        let status = world.status(2);
        status.log != world.status(1).log && status.voters.len() == 3 && votes(&status)
    })
    .await;
    let other = world.nodes[0].name.clone();
    world.kill(&other).await;
    assert_eq!(world.add(0, 1).await, sum + 1);
    assert_eq!(world.sum(1).await, sum + 1);
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy_dir(&entry.path(), &to),
            false => drop(std::fs::copy(entry.path(), to).unwrap()),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_whose_disk_fills_up_in_an_append_goes_on_by_itself_when_there_is_room() {
    let (world, disks) = World::on_bad_disks().await;
    let leader = world.leader().await;
    let full = (leader + 1) % 3;
    disks[full].limit(disks[full].bytes());
    let mut sum = 0;
    // Write until the space reserved on the follower's disk is used up.
    while world.status(full).role != Role::Stopped {
        let add = Add { to: "x".repeat(10_000), by: 1 };
        world.groups[leader].command(&add, PATIENCE).await.unwrap();
        sum = world.add(leader, 1).await;
    }
    assert!(world.status(full).stopped.is_some());
    // A read that waits while the group is reopened uses the new engine.
    let waits = world.groups[full].bounded(Duration::ZERO, PATIENCE, sum_of);
    let (read, ()) = tokio::join!(waits, async { disks[full].limit(u64::MAX) });
    assert_eq!(read.unwrap().into_inner(), sum);
    until("it runs again", || world.status(full).role == Role::Follower).await;
    assert_eq!(world.sum(full).await, sum);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_room_for_a_snapshot_says_so_and_gets_it_when_there_is_room() {
    let (world, disks) = World::on_bad_disks().await;
    let leader = world.leader().await;
    let full = (leader + 1) % 3;
    let others = [leader, (leader + 2) % 3];
    world.nodes[full].cut_from(&others.map(|n| &world.nodes[n]));
    let large = Add { to: "x".repeat(100_000), by: 1 };
    world.groups[leader].command(&large, PATIENCE).await.unwrap();
    let mut sum = 0;
    for _ in 0..300 {
        sum = world.add(leader, 1).await;
    }
    for n in others {
        assert_eq!(world.sum(n).await, sum);
        world.nodes[n].raft.snapshot("main").await.unwrap();
        until("its log begins behind the snapshot", || world.status(n).purged.is_some()).await;
    }
    // Leave enough space for votes but not for the snapshot.
    disks[full].limit(disks[full].bytes() + 20_000);
    for node in &world.nodes {
        node.transport.faults().clear();
    }
    until("it says what it lacks", || {
        let status = world.status(full);
        assert_ne!(status.role, Role::Stopped, "{:?}", status.stopped);
        status.stopped.is_some_and(|why| why.contains("snapshot"))
    })
    .await;
    disks[full].limit(u64::MAX);
    assert_eq!(world.sum(full).await, sum);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_flush_fails_stops_for_good_and_the_others_go_on() {
    let (world, disks) = World::on_bad_disks().await;
    let leader = world.leader().await;
    let sum = world.add(leader, 1).await;
    disks[leader].fail_syncs(1);
    let other = (leader + 1) % 3;
    // The attempt that hits the failed flush is unknown, and is retried on the new leader.
    assert_eq!(world.add(other, 1).await, sum + 1);
    until("it says that it has stopped", || world.status(leader).role == Role::Stopped).await;
    assert_eq!(world.add(other, 1).await, sum + 2);
    let why = world.nodes[leader].raft.ailments();
    assert!(why.iter().any(|why| why.contains("main")), "{why:?}");
    assert_eq!(world.nodes[other].raft.ailments(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_of_few_large_commands_is_shortened_by_their_bytes_on_every_member() {
    let config = |dir| RaftConfig { snapshot_every_bytes: 64 << 10, ..RaftConfig::new(dir) };
    let world = World::with(3, 3, config).await;
    let large = Add { to: "x".repeat(16 << 10), by: 1 };
    let grows = async || {
        world.groups[0].command(&large, PATIENCE).await.unwrap();
        let is_short = |n| world.status(n).purged.is_some();
        if (0..3).all(is_short) { Ok(()) } else { Err(()) }
    };
    until_done("the beginning of it is gone", grows).await;
    let entries = world.status(0).last.unwrap();
    assert!(entries < RaftConfig::new(PathBuf::new()).snapshot_every, "{entries} were enough");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_snapshot_is_damaged_gets_all_of_it_from_the_others() {
    let mut world = World::with_short_logs().await;
    let mut sum = 0;
    for _ in 0..300 {
        sum = world.add(0, 1).await;
    }
    let hurt = (world.leader().await + 1) % 3;
    let (name, log) = (world.nodes[hurt].name.clone(), world.status(hurt).log);
    assert_eq!(world.sum(hurt).await, sum);
    world.nodes[hurt].raft.snapshot("main").await.unwrap();
    until("its log begins behind the snapshot", || world.status(hurt).purged.is_some()).await;
    world.kill(&name).await;
    let dir = world.dir.path().join(name.as_str()).join("snapshots");
    let files: Vec<_> = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).collect();
    assert_eq!(files.len(), 1, "{files:?}");
    let bytes = std::fs::read(&files[0]).unwrap();
    std::fs::write(&files[0], &bytes[..bytes.len() - 1]).unwrap();
    world.start_again(&name).await;
    until("it votes again, with another log", || {
        let status = world.status(2);
        status.log != log && votes(&status)
    })
    .await;
    assert_eq!(world.sum(2).await, sum);
}
