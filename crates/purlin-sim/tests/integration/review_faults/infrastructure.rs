//! Faults of networks, clocks and disks.

use purlin_sim::{ms, secs};

use super::{cluster, fault, on_n1};

#[test]
fn each_fault_of_a_link_or_clock_is_named() {
    let world = &mut cluster(3, 3);
    fault(world, "CLOCK-002", "n2 is at least", |world| _ = world.skew("n2", ms(250)));
    fault(world, "CLOCK-001", "n3", |world| _ = world.jump_clock("n3", -3_000));
    fault(world, "TIMEOUT-001", "timeout is 200 ms", |world| _ = world.delay(ms(40), ms(0)));
    fault(world, "TIMEOUT-002", "interval is 500 ms", |world| _ = world.delay(ms(90), ms(0)));
    fault(world.heal(), "MEMBER-002", "n3: no reply", |world| _ = world.cut_streams("n1", "n3"));
}

#[test]
fn a_slow_node_and_a_one_way_partition_are_named() {
    let world = &mut cluster(4, 0);
    fault(world, "SLOW-001", "n4", |world| {
        for peer in ["n1", "n2", "n3"] {
            world.delay_between("n4", peer, ms(200), ms(0));
        }
    });
    fault(world.heal(), "NET-001", "n3", |world| _ = world.cut_one_way("n2", "n3"));
}

#[test]
fn each_fault_of_storage_or_replication_is_named() {
    let world = &mut cluster(2, 0);
    world.disk("n1").limit(10 << 30);
    world.disk("n2").limit(10 << 30);
    fault(world, "DISK-001", "n2: ", |world| world.disk("n2").limit(100 << 20));
    fault(world, "DATA-003", "n2: ", |world| {
        world.fail_flushes("n2", 100);
        on_n1(world, async |node| drop(node.crdt().map("cart").unwrap().put("milk", "1")));
    });
    let world = &mut cluster(2, 0);
    fault(world, "DATA-002", "n2 has not confirmed", |world| {
        on_n1(world.cut_streams("n1", "n2"), async |node| {
            for count in 0..1_000 {
                node.crdt().map("cart").unwrap().put("milk", count.to_string()).unwrap();
            }
        });
    });
}

#[test]
fn a_backlog_to_a_paused_peer_is_named() {
    const UPLOAD: purlin::net::Method<String, ()> = purlin::net::Method::new("upload");
    let world = &mut cluster(2, 0);
    fault(world, "QUEUE-003", "n1: the backlog to n2", |world| {
        on_n1(world.pause("n2", secs(3)), async |node| {
            for _ in 0..200 {
                // The last casts are refused, because the backlog is full.
                drop(node.rpc().cast(
                    &"n2".parse().unwrap(),
                    UPLOAD,
                    &"x".repeat(50_000),
                    Default::default(),
                ));
                tokio::task::yield_now().await;
            }
        });
    });
}
