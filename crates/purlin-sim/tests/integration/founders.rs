//! A voter fails while a group of tables is created.
//!
//! These tests run in the simulator because the failure must fall between two steps of the founding.

use purlin::{Node, tables::Definition};
use purlin_sim::{World, secs};

use crate::catalogue::{NAMES, cluster, later_voters, names};

/// Returns a cluster in which `failed` was chosen as a founder, and has crashed before it opened the group.
fn with_failed_founder(failed: &str) -> World {
    let mut world = cluster(|node| node);
    let choose = async |node: Node| {
        node.kv().unwrap().put("raft/founders/purlin.tables.default", "a,b,c").await.unwrap();
    };
    world.on("a", choose).unwrap();
    world.crash(failed);
    world
}

/// Tries to create a table for half a minute.
fn creates_table(world: &mut World) -> bool {
    let create = async |node: Node| {
        while node.tables().create(&Definition::new("t", ["id"])).await.is_err() {
            tokio::time::sleep(secs(1)).await;
        }
    };
    let attempt = async move |node| tokio::time::timeout(secs(30), create(node)).await.is_ok();
    world.on(&world.running()[0], attempt).unwrap()
}

#[test]
fn a_group_forms_without_a_failed_founder_and_adds_it_when_it_returns() {
    for failed in NAMES {
        let mut world = with_failed_founder(failed);
        assert!(creates_table(&mut world), "{failed}");
        assert_eq!(later_voters(world.restart(failed).unwrap(), "purlin.tables"), names("a b c"));
    }
}

#[test]
fn a_group_that_is_older_than_its_running_founders_waits_for_the_last_one() {
    let mut world = with_failed_founder("c");
    world.crash("a").crash("b").restart("a").unwrap().restart("b").unwrap();
    assert!(!creates_table(&mut world));
    assert!(creates_table(world.restart("c").unwrap()));
}
