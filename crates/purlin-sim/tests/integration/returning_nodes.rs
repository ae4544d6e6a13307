//! Nodes that a recovery has counted as lost, and that return with their old disks before the groups have grown.
//!
//! These tests need several complete nodes.

use purlin::{
    Node,
    tables::{Definition, Json},
};
use purlin_sim::{World, secs};

use crate::catalogue::{NAMES, catalogue, names, recover, with_spares};

/// Returns a cluster that `c` has recovered alone. `a` and `b` are stopped, and have their disks.
fn recovered_on_c() -> World {
    let mut world = with_spares(&[]);
    let fill = async |node: Node| {
        node.shards().create("s", 6).await.unwrap();
        let table = node.tables().create(&Definition::new("t", ["id"])).await.unwrap();
        table.put(&Json::parse(r#"{"id":1}"#).unwrap()).await.unwrap();
    };
    world.on("a", fill).unwrap();
    world.run_for(secs(5)).unwrap().crash("a").crash("b");
    world.run_for(secs(10)).unwrap().on("c", recover).unwrap();
    world
}

#[test]
fn all_groups_grow_although_lost_nodes_have_returned() {
    let mut world = recovered_on_c();
    world.restart("a").unwrap().restart("b").unwrap().run_for(secs(10)).unwrap();
    for name in ["d", "e"] {
        world.start_with(name, |node| node.raft_voters(NAMES)).unwrap();
    }
    let tolerated = async |node: Node| {
        let groups = catalogue(&node).survey().await.majorities(&names(""));
        Vec::from_iter(groups.iter().map(|it| it.tolerates(&names(""))))
    };
    // The groups are `main`, the tables and the shards.
    assert_eq!(world.run_for(secs(60)).unwrap().on("c", tolerated).unwrap(), [Some(1); 8]);
    let reason = async |node: Node| catalogue(&node).unready_reason().await;
    assert_eq!(world.on("e", reason).unwrap(), None);
}

#[test]
fn a_log_that_a_recovery_has_excluded_gets_no_vote() {
    let mut world = recovered_on_c();
    world.start_with("d", |node| node.raft_voters(NAMES)).unwrap();
    world.run_for(secs(20)).unwrap().restart("a").unwrap().run_for(secs(5)).unwrap();
    let add = async |node: Node| {
        node.raft().unwrap().set_members("main", &names("a c d"), &names(""), secs(10)).await
    };
    let refusal = world.on("c", add).unwrap().unwrap_err().to_string();
    assert!(refusal.contains("purlin recover"), "{refusal}");
}
