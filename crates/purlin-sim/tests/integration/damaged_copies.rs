//! Recoveries from copies whose files are damaged or deleted. They need several complete nodes.

use std::path::{Path, PathBuf};

use purlin::{
    Node,
    consensus::node::group_id,
    tables::{Definition, Json},
};
use purlin_sim::{World, ms, secs};

use crate::catalogue::{catalogue, cluster};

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

#[test]
fn a_file_that_is_deleted_under_a_running_node_is_an_error() {
    let mut world = cluster(|node| node);
    let alarms = async |node: Node| format!("{:?}", node.host().alarms().await);
    assert_eq!(world.on("a", alarms).unwrap(), "[]");
    remove_files(&world, "a", "/data/raft/log", "");
    assert!(world.on("a", alarms).unwrap().contains(".seg was deleted"));
}
