//! Faults of Raft groups.

use std::collections::BTreeSet;

use purlin::{
    consensus::{
        Group,
        machine::{Effects, Machine, Meta},
        snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
    },
    prelude::NodeName,
    services::lock::LockOptions,
};
use purlin_sim::{World, secs};

use super::{NAMES, cluster, cluster_with, fault, on_n1, passes, reports};

/// A state machine that panics on the command 0.
#[derive(Default)]
struct Divider;

impl Machine for Divider {
    const NAME: &'static str = "divider";
    const VERSION: u32 = 1;
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, _: &Meta, divisor: u64, _: &mut Effects) -> u64 {
        100 / divisor
    }

    fn snapshot(&self, _: &mut SnapshotWriter<'_>) -> std::io::Result<()> {
        Ok(())
    }

    fn restore(_: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        Ok(Self)
    }
}

fn node_names(names: &[&str]) -> BTreeSet<NodeName> {
    names.iter().map(|name| name.parse().unwrap()).collect()
}

fn set_voters(world: &mut World, voters: &[&str]) {
    let voters = node_names(voters);
    on_n1(world, async move |node| {
        node.raft()
            .unwrap()
            .set_members("main", &voters, &BTreeSet::new(), secs(30))
            .await
            .unwrap();
    });
}

/// Opens a group on three nodes, and returns the handle of n1.
fn open(world: &mut World, name: &'static str) -> Group<Divider> {
    let open = async move |node: purlin::Node| {
        node.raft().unwrap().group(name, &node_names(&NAMES[..3])).await.unwrap()
    };
    let [_, _, group] = ["n3", "n2", "n1"].map(|host| world.on(host, open).unwrap());
    group
}

fn lead_from_n1(world: &mut World, group: &'static str) {
    passes(world, "RAFT-001");
    on_n1(world, async move |node| {
        node.raft().unwrap().transfer(group, &node.id().name, secs(10)).await.unwrap();
    });
}

fn write_many(world: &mut World, group: &Group<Divider>) {
    let group = group.clone();
    on_n1(world, async move |_| {
        for _ in 0..1_100 {
            group.command(&1, secs(10)).await.unwrap();
        }
    });
}

#[test]
fn each_poor_choice_of_voters_is_named() {
    let world = &mut cluster(9, 3);
    for (id, voters, evidence) in [
        ("ZONE-001", &["n1", "n2", "n4"][..], "share the zone a: n1, n4"),
        ("QUORUM-003", &NAMES[..4], "has 4 voters"),
        ("QUORUM-004", &NAMES[..1], "has 1 voter"),
        ("QUORUM-005", &NAMES, "has 9 voters"),
    ] {
        fault(world, id, evidence, |world| set_voters(world, voters));
    }
}

#[test]
fn each_step_towards_a_lost_majority_is_named() {
    let world = &mut cluster(4, 3);
    let steps = [
        ("MEMBER-001", "n4", "1 of 4 members down: n4"),
        ("QUORUM-002", "n3", "has 2 of 3 voters"),
        ("QUORUM-001", "n2", "(missing: n2, n3)"),
    ];
    steps.iter().for_each(|(id, ..)| passes(world, id));
    for (id, host, evidence) in steps {
        assert!(!super::review(world).finding(id).unwrap().is_problem(), "{id} is early");
        reports(world.crash(host), id, evidence);
    }
}

#[test]
fn each_fault_of_a_group_is_named() {
    let world = &mut cluster_with(3, |node| {
        node.raft_voters(&NAMES[..3]).set("raft.snapshot_every", "20000")
    });
    fault(world, "BLAST-002", "n1 leads all 4", |world| {
        drop(["a", "b", "c"].map(|group| open(world, group)));
        ["main", "a", "b", "c"].into_iter().for_each(|group| lead_from_n1(world, group));
    });
    let group = open(world, "accounts");
    lead_from_n1(world, "accounts");
    passes(world, "BLAST-001");
    fault(world, "RAFT-003", "n3 is 1", |world| {
        write_many(world.slow_disk("n3", secs(20)), &group)
    });
    reports(world, "BLAST-001", "group accounts");
    world.heal().crash("n3").restart("n3").unwrap();
    fault(world, "RAFT-002", "divide by zero", |world| {
        on_n1(world, async move |_| drop(group.command(&0, secs(2)).await));
    });
}

#[test]
fn each_fault_of_coordination_is_named() {
    let world = &mut cluster(3, 3);
    fault(world, "FENCE-003", "n1: unconditional", |world| {
        on_n1(world, async |node| {
            let _guard =
                node.locks().unwrap().lock("report", LockOptions::default()).await.unwrap();
            node.kv().unwrap().put("report", "1").await.unwrap();
        });
    });
    fault(world, "RAFT-001", "group orders", |world| {
        // The other two voters never open the group.
        on_n1(world, async |node| {
            node.raft().unwrap().group::<Divider>("orders", &node_names(&NAMES[..3])).await.unwrap()
        });
    });
    fault(world, "RAFT-004", "n3: group main", |world| {
        world.fail_flushes("n3", 100);
        on_n1(world, async |node| drop(node.kv().unwrap().put("report", "2").await));
    });
}
