//! Recoveries from copies whose files are damaged or deleted. They need several complete nodes.

use std::path::{Path, PathBuf};

use purlin::{
    Node,
    consensus::node::group_id,
    tables::{Definition, Json},
};
use purlin_sim::{World, ms, secs};

use crate::catalogue::{catalogue, cluster, with_spares};

/// A log is purged in steps of at least 256 entries.
const WRITES: usize = 300;

/// Returns three stopped nodes with a table whose log is compacted.
fn stopped_with_rows() -> World {
    let mut world =
        cluster(|node| node.set("raft.snapshot_every", "10").set("raft.keep_behind", "0"));
    let fill = async |node: Node| {
        let table = node.tables().create(&Definition::new("t", ["id"])).await.unwrap();
        for id in 0..WRITES {
            let text = if id == 9 { "needle" } else { "" }.repeat(1_000);
            table
                .put(&Json::parse(format!(r#"{{"id":{id},"text":"{text}"}}"#)).unwrap())
                .await
                .unwrap();
        }
    };
    world.on("a", fill).unwrap();
    world.run_for(secs(35)).unwrap().crash("a").crash("b").crash("c");
    world
}

fn damage_rows(world: &World, host: &str) {
    let path = PathBuf::from(format!(
        "/data/raft/snapshots/{:016x}.rows",
        group_id("purlin.tables.default")
    ));
    let bytes = purlin_store::disk::read(&*world.disk(host).mount(), &path).unwrap().unwrap();
    let needles = bytes.windows(6).enumerate().filter(|(_, it)| it == b"needle");
    needles.step_by(100).for_each(|(at, _)| world.disk(host).flip_bit(&path, at, 0));
}

fn remove_files(world: &World, host: &str, dir: &str, prefix: &str) {
    let (disk, dir) = (world.disk(host).mount(), Path::new(dir));
    for name in disk.list(dir).unwrap().iter().filter(|it| it.starts_with(prefix)) {
        disk.remove(&dir.join(name)).unwrap();
    }
}

/// Runs several rounds, as `purlin recover` does.
fn recover(world: &mut World, host: &str) {
    let round = async |node: Node| {
        let catalogue = catalogue(&node);
        catalogue.recover(&catalogue.complete_survey().await.recovery()).await
    };
    (0..4).for_each(|_| drop(world.run_for(secs(8)).unwrap().on(host, round).unwrap()));
    world.run_for(secs(20)).unwrap();
}

async fn reads_row_9(node: Node) -> bool {
    let Ok(table) = node.tables().table("t").await else { return false };
    table.get(&Json::parse("9").unwrap()).await.is_ok_and(|it| it.is_some())
}

#[test]
fn a_recovery_does_not_continue_from_a_copy_whose_damage_was_unknown() {
    let mut world = stopped_with_rows();
    // Of equal copies, a recovery chooses the last.
    damage_rows(&world, "c");
    for host in ["a", "b", "c"] {
        remove_files(&world, host, "/data/raft/log", "");
        world.restart(host).unwrap();
    }
    recover(&mut world, "a");
    assert!(world.on("a", reads_row_9).unwrap());
}

#[test]
fn a_voter_with_damaged_rows_does_not_keep_a_group_from_being_recovered() {
    let mut world = stopped_with_rows();
    damage_rows(&world, "a");
    world.restart("a").unwrap().restart("c").unwrap().run_for(secs(10)).unwrap();
    world.on("a", reads_row_9).unwrap();
    let is_damaged =
        |node: &Node| node.raft().unwrap().statuses().iter().any(|it| it.damage.is_some());
    assert_eq!(world.run_for(secs(10)).unwrap().at("a", is_damaged), Some(true));
    recover(&mut world, "c");
    assert_eq!(world.at("a", is_damaged), Some(false));
    assert!(world.on("a", reads_row_9).unwrap());
}

#[test]
fn a_sharded_store_outlives_a_recovery_that_starts_main_empty() {
    let mut world = World::new(1);
    world
        .start_with("a", |node| {
            node.raft_voters(["a"]).set("raft.snapshot_every", "10").set("raft.keep_behind", "0")
        })
        .unwrap();
    let fill = async |node: Node| {
        node.shards().create("s", 2).await.unwrap().put("k", "v").await.unwrap();
        for _ in 0..WRITES {
            node.kv().unwrap().put("k", "").await.unwrap();
        }
    };
    world.run_for(secs(6)).unwrap().on("a", fill).unwrap();
    world.run_for(secs(5)).unwrap().crash("a");
    remove_files(&world, "a", "/data/raft/snapshots", &format!("{:016x}", group_id("main")));
    // Each entry then takes long enough for a read to come between two.
    world.restart("a").unwrap().disk("a").slow_down(ms(100));
    let (report, mut first_revision) = tokio::sync::oneshot::channel();
    world.spawn("a", async move |node| {
        loop {
            if let Ok(Ok(read)) = tokio::time::timeout(ms(10), node.kv().unwrap().get("k")).await {
                return report.send(read.revision).unwrap();
            }
            tokio::time::sleep(ms(10)).await;
        }
    });
    recover(&mut world, "a");
    // A node that read `main` before the mark of its recovery would drop its copy of the shard table.
    assert!(first_revision.try_recv().unwrap() > 1 << 50);
    let get = async |node: Node| node.shards().open("s").await.unwrap().get("k").await.unwrap();
    assert!(world.on("a", get).unwrap().entry.is_some());
}

/// Returns the file and the offset of the first text "needle" in the segments of `dir`.
fn find_needle(world: &World, host: &str, dir: &str) -> (PathBuf, usize) {
    let (disk, dir) = (world.disk(host).mount(), Path::new(dir));
    let find = |name: &String| {
        let bytes = purlin_store::disk::read(&*disk, &dir.join(name)).unwrap()?;
        Some((dir.join(name), bytes.windows(6).position(|it| it == b"needle")?))
    };
    disk.list(dir).unwrap().iter().find_map(find).unwrap()
}

/// Changes that text by an exclusive or with `mask`.
pub(crate) fn change_log(world: &World, host: &str, dir: &str, mask: &[u8]) {
    let (disk, (path, at)) = (world.disk(host).mount(), find_needle(world, host, dir));
    let changed = Vec::from_iter(b"needle".iter().zip(mask).map(|(byte, mask)| byte ^ mask));
    disk.open(&path, false).unwrap().write_all_at(&changed, at as u64).unwrap();
}

/// Writes the key "needle", and then so many kilobytes.
fn write_keys(world: &mut World, kilobytes: usize) {
    let write = async move |node: Node| {
        node.kv().unwrap().put("needle", "").await.unwrap();
        for _ in 0..kilobytes {
            node.kv().unwrap().put("k", "x".repeat(1_000)).await.unwrap();
        }
    };
    world.on("a", write).unwrap();
    world.run_for(secs(2)).unwrap();
}

async fn has_needle(node: Node) -> Option<bool> {
    node.kv().unwrap().get("needle").await.ok().map(|it| it.entry.is_some())
}

fn with_small_segments() -> World {
    cluster(|node| node.set("raft.segment_bytes", "64KiB"))
}

#[test]
fn a_voter_with_a_damaged_log_gets_a_new_one_and_votes_again() {
    // A start reads only the last segment, so an earlier one fails when the group replays it.
    for kilobytes in [3, 200] {
        let mut world = with_small_segments();
        write_keys(&mut world, kilobytes);
        change_log(world.crash("b"), "b", "/data/raft/log", &[1]);
        world.restart("b").unwrap().run_for(secs(15)).unwrap().crash("a").run_for(secs(5)).unwrap();
        assert_eq!(world.on("b", has_needle).unwrap(), Some(true), "{kilobytes}");
    }
}

#[test]
fn a_voter_with_a_bad_sector_in_its_log_gets_a_new_one_and_votes_again() {
    let mut world = with_small_segments();
    write_keys(&mut world, 200);
    let (path, at) = find_needle(world.crash("b"), "b", "/data/raft/log");
    world.disk("b").fail_reads_at(&path, at);
    world.restart("b").unwrap().run_for(secs(15)).unwrap().crash("a").run_for(secs(5)).unwrap();
    assert_eq!(world.on("b", has_needle).unwrap(), Some(true));
}

#[test]
fn a_second_repair_keeps_the_copy_that_replaced_a_damaged_one() {
    let mut world = with_small_segments();
    // The entries of this table keep the first segment on the disk.
    let create =
        async |node: Node| node.tables().create(&Definition::new("t", ["id"])).await.is_ok();
    assert!(world.on("a", create).unwrap());
    write_keys(&mut world, 100);
    change_log(world.crash("b"), "b", "/data/raft/log", &[1]);
    world.restart("b").unwrap().run_for(secs(15)).unwrap();
    let put = async |node: Node| node.kv().unwrap().put("k", "x".repeat(70_000)).await.is_ok();
    assert!(world.on("b", put).unwrap());
    let disk = world.run_for(secs(2)).unwrap().crash("b").disk("b");
    let dir = Path::new("/data/raft/log");
    let last = disk.mount().list(dir).unwrap().into_iter().rfind(|it| it.ends_with(".seg"));
    disk.flip_bit(&dir.join(last.unwrap()), 50, 0);
    recover(world.crash("a").crash("c").restart("b").unwrap(), "b");
    assert_eq!(world.on("b", has_needle).unwrap(), Some(true));
}

#[test]
fn a_damaged_log_is_kept_and_elects_no_leader_that_lacks_its_entries() {
    let mut world = with_small_segments();
    write_keys(world.crash("c").run_for(secs(5)).unwrap(), 3);
    change_log(world.crash("a").crash("b"), "b", "/data/raft/log", &[1]);
    let segment = |world: &World, dir: &str| {
        let path = format!("/data/raft/{dir}/{:020}.seg", 1);
        purlin_store::disk::read(&*world.disk("b").mount(), Path::new(&path)).unwrap().unwrap()
    };
    let damaged = segment(&world, "log");
    world.restart("b").unwrap().restart("c").unwrap().run_for(secs(15)).unwrap();
    assert_eq!(world.on("c", has_needle).unwrap(), None);
    assert!(segment(&world, "log.damaged") == damaged);
    let alarms = async |node: Node| format!("{:?}", node.host().alarms().await);
    assert!(world.on("b", alarms).unwrap().contains("log.damaged"));
    world.restart("a").unwrap().run_for(secs(15)).unwrap();
    assert_eq!(world.on("b", has_needle).unwrap(), Some(true));
}

/// Writes row 9 with the text "needle" into a new table, and then 200 kB.
async fn write_rows(node: Node) {
    let table = node.tables().create(&Definition::new("t", ["id"])).await.unwrap();
    for id in 9..30 {
        let text = if id == 9 { "needle".to_owned() } else { "x".repeat(10_000) };
        table
            .put(&Json::parse(format!(r#"{{"id":{id},"text":"{text}"}}"#)).unwrap())
            .await
            .unwrap();
    }
}

#[test]
fn a_log_that_is_rolled_back_behind_its_snapshots_votes_again() {
    let mut world =
        cluster(|node| node.set("raft.snapshot_every", "10").set("raft.segment_bytes", "1MiB"));
    write_keys(&mut world, 50);
    world.on("a", write_rows).unwrap();
    change_log(world.run_for(secs(35)).unwrap().crash("b"), "b", "/data/raft/log", &[1]);
    world.restart("b").unwrap().run_for(secs(20)).unwrap().crash("a").run_for(secs(5)).unwrap();
    assert_eq!(world.on("b", has_needle).unwrap(), Some(true));
    assert!(world.on("b", reads_row_9).unwrap());
}

#[test]
fn a_group_of_tables_that_cannot_replay_its_log_gets_a_new_one() {
    let mut world = with_small_segments();
    world.on("a", write_rows).unwrap();
    change_log(world.run_for(secs(2)).unwrap().crash("b"), "b", "/data/raft/log", &[1]);
    world.restart("b").unwrap().run_for(secs(20)).unwrap().crash("a").run_for(secs(5)).unwrap();
    assert!(world.on("b", reads_row_9).unwrap());
}

#[test]
fn a_leader_that_finds_damage_while_it_fills_a_new_member_keeps_its_vote() {
    for group in ["main", "purlin.tables.default"] {
        let mut world = with_small_segments();
        match group {
            "main" => write_keys(&mut world, 200),
            _ => world.on("a", write_rows).unwrap(),
        }
        // After a restart, no entry is cached. Both remaining copies are damaged, so either may lead.
        for host in ["a", "b"] {
            change_log(
                world.crash(host).restart(host).unwrap().run_for(secs(4)).unwrap(),
                host,
                "/data/raft/log",
                &[1],
            );
        }
        world.lose_disk("c").restart("c").unwrap().run_for(secs(20)).unwrap();
        world.crash("a").run_for(secs(5)).unwrap();
        match group {
            "main" => assert_eq!(world.on("c", has_needle).unwrap(), Some(true)),
            _ => assert!(world.on("c", reads_row_9).unwrap()),
        }
    }
}

#[test]
fn a_recovery_counts_a_log_that_cannot_be_replayed_as_damaged() {
    let mut world = with_small_segments();
    world.on("a", write_rows).unwrap();
    change_log(world.run_for(secs(2)).unwrap().crash("b").crash("c"), "b", "/data/raft/log", &[1]);
    recover(world.restart("b").unwrap(), "a");
    assert!(["a", "b"].into_iter().all(|host| world.on(host, reads_row_9).unwrap()));
}

#[test]
fn a_node_that_was_ready_without_a_lost_group_waits_for_its_vote_after_the_recovery() {
    let mut world = with_small_segments();
    world.on("a", write_rows).unwrap();
    world.run_for(secs(2)).unwrap().crash("b").crash("c");
    for host in ["b", "c"] {
        change_log(&world, host, "/data/raft/log", &[1]);
        world.restart(host).unwrap();
    }
    let is_ready = async |node: Node| catalogue(&node).unready_reason().await.is_none();
    assert!(world.run_for(secs(15)).unwrap().on("b", is_ready).unwrap());
    world.on("a", crate::catalogue::recover).unwrap();
    for host in ["b", "c"] {
        assert!((0..100).any(|_| world.run_for(ms(100)).unwrap().on(host, is_ready).unwrap()));
    }
    world.crash("a").run_for(secs(5)).unwrap();
    assert!(world.on("b", reads_row_9).unwrap());
}

#[test]
fn a_recovered_group_grows_while_a_voter_of_main_is_down() {
    for (kept, damaged) in [("a", "b"), ("b", "a")] {
        let mut world = with_small_segments();
        world.on("a", write_rows).unwrap();
        world.run_for(secs(2)).unwrap().crash("c").crash(damaged);
        change_log(&world, damaged, "/data/raft/log", &[1]);
        recover(world.restart(damaged).unwrap(), kept);
        let status = |node: &Node| node.raft().unwrap().status_of("purlin.tables.default");
        assert_eq!(world.at(kept, status).flatten().unwrap().voters.len(), 2);
    }
}

#[test]
fn a_node_with_a_damaged_log_of_main_starts_before_the_others() {
    let mut world = with_small_segments();
    write_keys(&mut world, 200);
    change_log(world.crash("a").crash("c").crash("b"), "b", "/data/raft/log", &[1]);
    world.restart("b").unwrap().run_for(secs(10)).unwrap();
    world.restart("a").unwrap().restart("c").unwrap().run_for(secs(20)).unwrap();
    world.crash("a").run_for(secs(5)).unwrap();
    assert_eq!(world.on("b", has_needle).unwrap(), Some(true));
}

#[test]
fn one_recovery_brings_back_voters_whose_logs_have_only_a_vote_left() {
    let mut world = with_small_segments();
    write_keys(&mut world, 3);
    let first = PathBuf::from(format!("/data/raft/log/{:020}.seg", 1));
    ["a", "b"].into_iter().for_each(|host| world.crash(host).disk(host).flip_bit(&first, 70, 0));
    world.restart("a").unwrap().restart("b").unwrap().run_for(secs(10)).unwrap();
    world.on("c", crate::catalogue::recover).unwrap();
    world.run_for(secs(30)).unwrap().crash("c").run_for(secs(5)).unwrap();
    assert_eq!(world.on("a", has_needle).unwrap(), Some(true));
}

#[test]
fn a_voter_with_a_damaged_or_missing_header_votes_again() {
    for is_empty in [false, true] {
        let mut world = with_small_segments();
        write_keys(&mut world, 200);
        let (disk, dir) = (world.crash("b").disk("b").mount(), Path::new("/data/raft/log"));
        let second = disk.list(dir).unwrap().into_iter().filter(|it| it.ends_with(".seg")).nth(1);
        let file = disk.open(&dir.join(second.unwrap()), false).unwrap();
        if is_empty { file.set_len(0) } else { file.write_all_at(b"!", 0) }.unwrap();
        world.restart("b").unwrap().run_for(secs(15)).unwrap().crash("a").run_for(secs(5)).unwrap();
        assert_eq!(world.on("b", has_needle).unwrap(), Some(true));
    }
}

#[test]
fn a_node_whose_group_has_stopped_reads_from_another_member() {
    for (stopped, other) in [("a", "b"), ("b", "c"), ("c", "a")] {
        let mut world = cluster(|node| node);
        let create =
            async |node: Node| node.tables().create(&Definition::new("t", ["id"])).await.unwrap();
        let table = world.on(other, create).unwrap();
        world.run_for(secs(5)).unwrap().disk(stopped).fail_syncs(u32::MAX);
        let put = async move |_| {
            for id in 7..10 {
                table.put(&Json::parse(format!(r#"{{"id":{id}}}"#)).unwrap()).await.unwrap();
            }
        };
        world.on(other, put).unwrap();
        assert!(world.run_for(secs(5)).unwrap().on(stopped, reads_row_9).unwrap(), "{stopped}");
    }
}

#[test]
fn a_watch_continues_on_a_node_whose_group_has_stopped() {
    for (stopped, other) in [("a", "b"), ("b", "c"), ("c", "a")] {
        let (mut world, (report, mut last)) =
            (cluster(|node| node), tokio::sync::oneshot::channel());
        world.spawn(stopped, async move |node| {
            let mut watch = node.kv().unwrap().watch("", None).await.unwrap();
            while watch.next().await.unwrap().key != "k" {}
            report.send(()).unwrap();
        });
        world.run_for(secs(1)).unwrap().disk(stopped).fail_syncs(u32::MAX);
        for key in ["first", "needle", "k"] {
            world
                .on(other, async move |node| node.kv().unwrap().put(key, "").await.unwrap())
                .unwrap();
        }
        assert_eq!(world.run_for(secs(5)).unwrap().on(stopped, has_needle).unwrap(), Some(true));
        assert_eq!(last.try_recv(), Ok(()), "{stopped}");
    }
}

#[test]
fn a_node_without_a_vote_leaves_a_leader_whose_group_has_stopped() {
    let mut world = with_spares(&["d"]);
    let put = async |node: Node| node.kv().unwrap().put("k", "").await.map(drop);
    world.on("d", put).unwrap().unwrap();
    let status = world.at("a", |node| node.raft().unwrap().status_of("main")).flatten().unwrap();
    world.disk(status.leader.unwrap().as_str()).fail_syncs(u32::MAX);
    (0..3).for_each(|_| world.on("d", put).unwrap().unwrap());
}

#[test]
fn a_file_that_is_deleted_under_a_running_node_is_an_error() {
    let mut world = cluster(|node| node);
    let alarms = async |node: Node| format!("{:?}", node.host().alarms().await);
    assert_eq!(world.on("a", alarms).unwrap(), "[]");
    remove_files(&world, "a", "/data/raft/log", "");
    assert!(world.on("a", alarms).unwrap().contains(".seg was deleted"));
}
