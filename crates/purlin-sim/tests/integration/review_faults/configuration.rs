//! Wrong settings.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{cluster, cluster_with, fault, on_n1, passes, reports};

#[test]
fn each_wrong_setting_is_named() {
    let setting = Arc::new(Mutex::new(("log.level", "info")));
    let current = Arc::clone(&setting);
    let world = &mut cluster_with(2, move |node| {
        let (key, value) = *current.lock();
        node.raft_voters(["n1"]).set(key, value)
    });
    for (id, key, value, evidence) in [
        ("CONFIG-001", "raft.singleton_lease", "9s", "\"9s\" on n2"),
        ("CONFIG-002", "limits.message_bytes_max", "2MiB", "2097152 on n2"),
        ("CONFIG-003", "log.level", "trace", "n2: log.level"),
        ("CONFIG-004", "http.streams_max", "2000", "n2: http.streams_max is 2000"),
        ("CONFIG-005", "detectors.enabled", "false", "n2: detectors.enabled"),
        ("TIMEOUT-003", "raft.timing", "wan", "n2: the lease lasts 3500 ms"),
        ("TIMEOUT-004", "node.drain_deadline", "0s", "n2: node.drain_deadline is 0 ms"),
        ("ZONE-003", "raft.leader_zones", "aa", "n2: raft.leader_zones names \"aa\""),
        ("ACCESS-002", "chaos.allow", "true", "n2: chaos.allow"),
    ] {
        fault(world, id, evidence, |world| {
            *setting.lock() = (key, value);
            world.crash("n2").restart("n2").unwrap();
        });
    }
}

#[test]
fn each_mistake_in_adding_a_node_is_named() {
    let world = &mut cluster_with(2, |node| node.set("replica.interest", "carts/"));
    fault(world, "ZONE-002", "n3: node.zone", |world| {
        world.start_with("n3", |node| node.set("replica.interest", "carts/")).unwrap();
    });
    // A restart gives a simulated node all other hosts as seeds.
    world.crash("n1").restart("n1").unwrap().crash("n2").restart("n2").unwrap();
    fault(world, "MEMBER-003", "n4: one seed", |world| {
        let seed = world.addr("n1");
        world
            .start_with("n4", move |node| node.set("replica.interest", "carts/").join([seed]))
            .unwrap();
    });
    fault(world, "DATA-004", "only n5", |world| {
        world.start_with("n5", |node| node.set("replica.interest", "orders/")).unwrap();
    });
    fault(world, "NET-002", "rejected", |world| {
        world.start_with("n6", |node| node.cluster_name("staging")).unwrap();
    });
}

#[test]
fn raft_is_reported_as_unused_until_a_key_is_written() {
    let world = &mut cluster(1, 1);
    reports(world, "UNUSED-001", "raft.voters");
    on_n1(world, async |node| node.kv().unwrap().put("key", "value").await.unwrap());
    passes(world, "UNUSED-001");
}
