//! Index builds under faults, and the deliberate bug that the scenario `tables` must detect.
//!
//! These tests run in the simulator because it can stop a node between two steps of a build.

use purlin::{
    Node, NodeBuilder,
    tables::{Consistency, Definition, Json, TableError},
};
use purlin_sim::{World, secs};

use crate::{events::assert_detected, full_disks::fill_disks};

/// An embedded store, and a replicated one.
const CLUSTERS: [&[&str]; 2] = [&["a"], &["a", "b", "c"]];
const ROWS: u64 = 1_600;
/// A build then takes 32 steps.
const STEP_ROWS: &str = "50";

/// Returns a world in which the build of an index has begun.
fn building(names: &'static [&'static str]) -> World {
    let mut world = World::new(1);
    let setup = move |node: NodeBuilder| {
        let node = node.set("tables.index_batch_rows", STEP_ROWS);
        if names.len() > 1 { node.raft_voters(names) } else { node }
    };
    for name in names {
        world.start_with(name, setup).unwrap();
    }
    let begin = async |node: Node| {
        let definition = Definition::new("numbers", ["id"]);
        let table = &node.tables().create(&definition).await?;
        let row = |id| Json::parse(format!(r#"{{"id":{id},"digit":{}}}"#, id % 10));
        let fill = |tx: purlin::tables::Transaction| async move {
            (0..ROWS).try_for_each(|id| tx.put(table, &row(id)?))
        };
        node.tables().transact(fill).await?;
        node.tables().create(&definition.index(["digit"])).await.map(drop)
    };
    world.on("a", begin).unwrap().unwrap();
    // A linearizable read waits until this node's copy has the table and its index.
    let catch_up = async |node: Node| node.tables().table("numbers").await.map(drop);
    for name in names {
        world.on(name, catch_up).unwrap().unwrap();
    }
    assert_index_unseen(&mut world);
    world
}

#[track_caller]
fn assert_index_unseen(world: &mut World) {
    let found = Vec::from_iter(world.names().iter().map(|name| world.on(name, sevens).unwrap()));
    assert!(found.iter().all(|it| matches!(it, Err(TableError::IndexNotReady(_)))), "{found:#?}");
}

/// Counts a tenth of the rows, by the index in this node's copy.
async fn sevens(node: Node) -> Result<u64, TableError> {
    let table = node.tables().table_with("numbers", Consistency::Stale).await?;
    let query = table.query().eq("digit", &7).read(Consistency::Stale);
    Ok(query.all().await?.len() as u64)
}

/// Requires that the build ends without a further request, and that it passes each row once.
fn assert_build_completes(world: &mut World) {
    for name in world.names() {
        let check = async |node: Node| {
            let table = node.tables().table("numbers").await?;
            table.indexes_ready().await?;
            let (info, differences) = (table.info().await?, node.tables().verify("default").await?);
            Ok::<_, TableError>((
                info.rows,
                info.indexes[0].built,
                sevens(node).await?,
                differences,
            ))
        };
        assert_eq!(world.on(&name, check).unwrap(), Ok((ROWS, ROWS, ROWS / 10, Vec::new())));
    }
}

#[test]
fn an_index_build_waits_unseen_on_a_full_disk_and_resumes_when_space_is_freed() {
    for names in CLUSTERS {
        let mut world = building(names);
        fill_disks(&mut world).run_for(secs(2)).unwrap();
        assert_index_unseen(&mut world);
        if names.len() == 1 {
            let verify = async |node: Node| node.tables().verify("default").await;
            assert_eq!(world.on("a", verify).unwrap(), Ok(Vec::new()));
        }
        for name in names {
            world.heal().disk(name).fail_writes(0);
        }
        assert_build_completes(&mut world);
    }
}

#[test]
fn an_index_build_resumes_after_a_power_failure_of_all_nodes() {
    for names in CLUSTERS {
        let mut world = building(names);
        for name in names {
            world.power_off(name);
        }
        for name in names {
            world.restart(name).unwrap();
        }
        assert_build_completes(&mut world);
    }
}

#[test]
fn a_range_that_is_not_validated_is_detected() {
    assert_detected("tables", "range-not-validated", "transactions are strictly serializable", 1);
}
