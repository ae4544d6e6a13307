//! Nodes that start again with their old disks, after a replacement or a recovery.

use std::fs;

use nix::sys::signal::Signal;

use crate::{
    catalogue::{assert_has_all_data, filled, run, wait_for, wait_until_ready},
    support::{Cluster, bind_options},
};

/// Returns the command that runs a second n3 on other ports, with the data directory `other`.
fn second_n3(cluster: &Cluster) -> String {
    wait_until_ready(cluster, 3);
    format!(
        "node --config {0}/n3/purlin.toml --set node.data_dir={0}/other {1}",
        cluster.dir().display(),
        bind_options().0
    )
}

#[test]
fn a_replaced_machine_that_starts_again_stops_for_good_and_its_replacement_stays() {
    let mut cluster = filled(3);
    cluster.signal(3, Signal::SIGKILL);
    fs::rename(cluster.dir().join("n3/data"), cluster.dir().join("other")).unwrap();
    cluster.start_node(3);
    let line = second_n3(&cluster);
    cluster.sandbox.expect_exit(1, &line);
    assert_has_all_data(&cluster, 3);
    cluster.signal(3, Signal::SIGKILL);
    let refusal = cluster.sandbox.expect_exit(1, &line);
    assert!(refusal.contains("this one stays stopped"), "{refusal}");
}

#[test]
fn an_empty_node_takes_the_name_of_a_voter_only_when_that_no_longer_replies() {
    let cluster = filled(3);
    let line = second_n3(&cluster);
    let refusal = cluster.sandbox.expect_exit(1, &line);
    assert!(refusal.contains("a running voter is named n3"), "{refusal}");
    assert_has_all_data(&cluster, 3);
    cluster.signal(3, Signal::SIGSTOP);
    fs::remove_file(cluster.dir().join("other/name-in-use")).unwrap();
    let _replacement = cluster.sandbox.spawn(&line);
    wait_for(&cluster, 1, "safe-to-stop n2", 0, "safe to stop");
    cluster.signal(3, Signal::SIGKILL);
}

#[test]
fn a_preview_names_the_logs_of_a_lost_reshard_that_a_recovery_discards() {
    let mut cluster = Cluster::start(4);
    wait_for(&cluster, 1, "shards create s --count 1", 0, "");
    wait_for(&cluster, 1, "shards move s 0 --to n1", 0, "");
    cluster.signal(1, Signal::SIGKILL);
    wait_for(&cluster, 2, "shards reshard s --count 2", 0, "2 shards");
    (2..=4).for_each(|node| cluster.signal(node, Signal::SIGKILL));
    cluster.start_node(1);
    wait_for(&cluster, 1, "recover --lost n2,n3,n4 --yes-lose", 0, "group main");
    wait_for(&cluster, 1, "kv put k kept --store s", 0, "");
    for node in 2..=4 {
        cluster.start_node(node);
    }
    wait_for(&cluster, 1, "recover", 1, "no store has this shard");
    for node in 1..=4 {
        wait_for(&cluster, node, "kv get k --store s", 0, "kept");
    }
}

#[test]
fn lost_nodes_that_return_stop_a_scope_that_the_survivor_has_founded_again() {
    let mut cluster = Cluster::start(3);
    cluster.signal(3, Signal::SIGKILL);
    wait_for(&cluster, 1, "eventstore append order-7 Lost {}", 0, "");
    [1, 2].into_iter().for_each(|node| cluster.signal(node, Signal::SIGKILL));
    cluster.start_node(3);
    wait_for(&cluster, 3, "recover --lost n1,n2 --yes-lose", 0, "group main");
    wait_for(&cluster, 3, "eventstore append order-7 Kept {}", 0, "");
    for node in [1, 2] {
        cluster.start_node(node);
    }
    for node in [1, 2] {
        wait_for(
            &cluster,
            node,
            "status",
            1,
            &format!("n{node}: group purlin.events.default has stopped"),
        );
    }
    wait_for(&cluster, 3, "recover --yes-lose", 0, "purlin.events.default");
    wait_for(&cluster, 3, "status", 0, "tolerates 1 failure");
    for node in 1..=3 {
        wait_for(&cluster, node, "eventstore read", 0, "Kept");
        assert!(!run(&cluster, node, "eventstore read").1.contains("Lost"));
    }
}
