//! Tests of lost groups on real processes: none starts empty, and `purlin recover` continues all.

use std::{
    fs,
    time::{SystemTime, UNIX_EPOCH},
};

use nix::sys::signal::Signal;

use crate::{
    catalogue::{
        assert_has_all_data, filled, run, set_first_voters, wait_for, wait_until_ready, wipe,
    },
    support::{Cluster, TIMEOUT, wait_until_or},
};

#[test]
fn one_command_recovers_all_groups_and_no_fencing_token_repeats() {
    let mut cluster = filled(3);
    let token = |cluster: &Cluster| {
        wait_for(cluster, 1, "kv get a", 0, "one");
        let token = cluster.dir().join("admin.token");
        let line = [
            "lock",
            "l",
            "--token-file",
            token.to_str().unwrap(),
            "--",
            "printenv",
            "PURLIN_FENCE",
        ];
        cluster.run_ok(1, &line).trim().parse::<u64>().unwrap()
    };
    let before = token(&cluster);
    assert_has_all_data(&cluster, 1);
    wait_for(&cluster, 1, "recover", 0, "no group has lost its majority");
    [2, 3].into_iter().for_each(|node| wipe(&cluster, node));
    wait_for(&cluster, 1, "recover --lost n2 --yes-lose", 1, "pass --lost n2,n3");
    wait_for(&cluster, 1, "recover --lost n2", 1, "no reply from n3:");
    wait_for(&cluster, 1, "recover --lost n2,n3", 1, "group main: continues from entry");
    wait_for(&cluster, 1, "recover --lost n2,n3 --yes-lose", 0, "");
    assert_has_all_data(&cluster, 1);
    // The lost voters may have granted any number of tokens.
    assert!((before + 1_000_000_000..1 << 53).contains(&token(&cluster)));
    wait_for(&cluster, 1, r#"table put people {"id":8}"#, 0, "");
    let row: serde_json::Value =
        serde_json::from_str(&run(&cluster, 1, "table get people 8 --metadata").1).unwrap();
    assert!((1 << 50..1 << 53).contains(&row["revision"].as_u64().unwrap()), "{row}");
    [2, 3].into_iter().for_each(|node| cluster.start_node(node));
    wait_for(&cluster, 1, "status", 0, "tolerates 1 failure");

    // The next recovery raises the counters to the clock, so a restore must not move them beyond it.
    let (file, restored) = (cluster.sandbox.path("backup"), Cluster::start(1));
    wait_for(&cluster, 1, &format!("backup {}", file.display()), 0, "");
    wait_for(&restored, 1, &format!("restore {}", file.display()), 0, "");
    for line in ["kv put b c --output json", "kv put b c --store orders --output json"] {
        let written: serde_json::Value = serde_json::from_str(&run(&restored, 1, line).1).unwrap();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        assert!(u128::from(written["revision"].as_u64().unwrap()) <= now.as_micros(), "{line}");
    }
}

/// Stops n1 and n2, deletes their disks, and recovers all groups on n3.
fn recovered_on_n3(cluster: Cluster) -> Cluster {
    wait_for(&cluster, 3, "safe-to-stop n1", 0, "");
    wait_for(&cluster, 3, "kv get a", 0, "one");
    [1, 2].into_iter().for_each(|node| wipe(&cluster, node));
    wait_for(&cluster, 3, "recover --lost n1,n2 --yes-lose", 0, "");
    cluster
}

#[test]
fn after_a_recovery_a_new_node_is_ready_only_when_it_has_its_votes() {
    let cluster = filled(3);
    assert_has_all_data(&cluster, 3);
    let mut cluster = recovered_on_n3(cluster);
    wait_for(&cluster, 3, "autopilot on --dead-after 2s", 0, "");
    [1, 2].into_iter().for_each(|node| cluster.start_node(node));
    [1, 2].into_iter().for_each(|node| wait_until_ready(&cluster, node));
    wipe(&cluster, 3);
    assert_has_all_data(&cluster, 1);
}

#[test]
fn main_grows_to_its_first_size_after_a_second_recovery() {
    let cluster = Cluster::start(3);
    for line in ["kv put a one", "autopilot off"] {
        wait_for(&cluster, 1, line, 0, "");
    }
    let mut cluster = recovered_on_n3(cluster);
    cluster.start_node(1);
    wait_until_ready(&cluster, 1);
    wipe(&cluster, 3);
    wait_for(&cluster, 1, "recover --lost n2,n3 --yes-lose", 0, "");
    [2, 3].into_iter().for_each(|node| cluster.start_node(node));
    wait_for(&cluster, 1, "status", 0, "tolerates 1 failure");
}

#[test]
fn a_group_starts_empty_on_a_node_that_its_lost_leader_had_refused() {
    let cluster = Cluster::start(3);
    for line in ["kv put a one", "eventstore append order-7 Placed {}"] {
        wait_for(&cluster, 1, line, 0, "");
    }
    let mut cluster = recovered_on_n3(cluster);
    [1, 2].into_iter().for_each(|node| cluster.start_node(node));
    wait_for(&cluster, 1, "kv get a", 0, "one");
    wait_for(&cluster, 1, "eventstore read", 0, "Placed");
    let copy = || fs::read_to_string(cluster.dir().join("n1/data/catalogue")).ok();
    let knows = || copy().filter(|it| it.contains("purlin.events"));
    wait_until_or("n1 has read the catalogue", TIMEOUT, knows, || cluster.logs());
    wipe(&cluster, 3);
    cluster.start_node(3);
    wait_for(&cluster, 1, "recover --yes-lose", 0, "");
    wait_for(&cluster, 1, "eventstore append order-8 Paid {}", 0, "");
    cluster.signal(1, Signal::SIGKILL);
    cluster.start_node(1);
    wait_for(&cluster, 1, "eventstore read", 0, "Paid");
}

#[test]
fn main_does_not_start_empty_beside_a_node_that_knows_it() {
    let mut cluster = Cluster::start(2);
    wait_for(&cluster, 1, "raft members main --voters n1", 0, "");
    wait_until_ready(&cluster, 2);
    set_first_voters(&cluster, 1, "n1");
    cluster.signal(2, Signal::SIGKILL);
    fs::remove_dir_all(cluster.dir().join("n2/data/raft")).unwrap();
    wipe(&cluster, 1);
    cluster.start_node(2);
    wait_for(&cluster, 2, "members", 0, "n2");
    cluster.start_node(1);
    wait_for(&cluster, 1, "status", 1, "group main existed");
    wait_for(&cluster, 1, "recover", 1, "starts EMPTY on n1");
    wait_for(&cluster, 1, "recover --yes-lose", 0, "");
    wait_for(&cluster, 1, "kv put a one", 0, "");
}

#[test]
fn main_does_not_start_empty_on_voters_that_have_met_the_last_intact_one() {
    let mut cluster = Cluster::start(3);
    wait_for(&cluster, 1, "kv put a one", 0, "");
    wait_until_ready(&cluster, 1);
    [2, 3].into_iter().for_each(|node| wipe(&cluster, node));
    [2, 3].into_iter().for_each(|node| cluster.start_node(node));
    let knows = || cluster.dir().join("n2/data/catalogue").exists().then_some(());
    wait_until_or("n2 knows that main existed", TIMEOUT, knows, || cluster.logs());
    wipe(&cluster, 1);
    wait_for(&cluster, 2, "recover --yes-lose", 1, "no reply from n1");
    cluster.start_node(1);
    wait_for(&cluster, 1, "status", 1, "group main existed");
}

#[test]
fn main_does_not_start_empty_if_only_the_configuration_records_it() {
    let mut cluster = Cluster::start(3);
    wait_for(&cluster, 1, "kv put a one", 0, "");
    for node in 1..=3 {
        wipe(&cluster, node);
        let path = cluster.dir().join(format!("n{node}/purlin.toml"));
        let config = fs::read_to_string(&path).unwrap();
        fs::write(path, config.replace("[raft]\n", "[raft]\nfounded = true\n")).unwrap();
    }
    (1..=3).for_each(|node| cluster.start_node(node));
    wait_for(&cluster, 2, "status", 1, "group main existed");
    wait_for(&cluster, 2, "recover", 1, "starts EMPTY");
    wait_for(&cluster, 2, "recover --yes-lose", 0, "");
    wait_for(&cluster, 2, "status", 0, "tolerates 1 failure");
}

#[test]
fn a_recovery_keeps_the_stores_that_the_surviving_log_has_missed() {
    let mut cluster = Cluster::start(4);
    wait_for(&cluster, 2, "raft members main --voters n1,n2,n3", 0, "");
    wait_for(&cluster, 1, "kv ls", 0, "");
    cluster.signal(1, Signal::SIGKILL);
    cluster.wait_for_state(4, "n1", "down", TIMEOUT);
    for line in
        ["shards create orders --count 1", "kv put a two --store orders", "kv get a --store orders"]
    {
        wait_for(&cluster, 4, line, 0, "");
    }
    [2, 3].into_iter().for_each(|node| wipe(&cluster, node));
    cluster.start_node(1);
    wait_for(&cluster, 1, "recover --lost n2,n3", 1, "purlin.shard.orders");
    wait_for(&cluster, 1, "recover --lost n2,n3 --yes-lose", 0, "");
    wait_for(&cluster, 1, "kv get a --store orders", 0, "two");
}

#[test]
fn a_second_founding_stops_when_it_meets_the_earlier_cluster() {
    let mut cluster = Cluster::start(3);
    for line in ["kv put a one", "raft members main --voters n2,n3"] {
        wait_for(&cluster, 2, line, 0, "");
    }
    wipe(&cluster, 1);
    set_first_voters(&cluster, 1, "n1");
    [2, 3].into_iter().for_each(|node| cluster.signal(node, Signal::SIGSTOP));
    cluster.start_node(1);
    wait_for(&cluster, 1, "kv put a two", 0, "");
    let has_history = || cluster.dir().join("n1/data/history").exists().then_some(());
    wait_until_or("a second history", TIMEOUT, has_history, || cluster.logs());
    [2, 3].into_iter().for_each(|node| cluster.signal(node, Signal::SIGCONT));
    wait_for(&cluster, 1, "status", 1, "belongs to a second founding");
    assert_ne!(run(&cluster, 1, "kv put a three").0, Some(0));
    wait_for(&cluster, 2, "kv get a", 0, "one");
}

#[test]
fn a_recovery_does_not_call_a_shard_without_a_copy_recovered() {
    let cluster = Cluster::start(3);
    wait_for(&cluster, 1, "shards create orders --count 3 --replicas 1", 0, "");
    wipe(&cluster, 3);
    wait_for(&cluster, 1, "recover --lost n3 --yes-lose", 3, "purlin shards remove");
    wait_for(&cluster, 1, "shards remove orders --yes-lose", 0, "");
    wait_for(&cluster, 1, "recover --lost n3", 0, "no group has lost its majority");
}

#[test]
fn a_sole_voter_whose_log_was_cut_short_serves_only_after_a_recovery() {
    let mut cluster = Cluster::start(1);
    wait_for(&cluster, 1, "kv put kept one", 0, "");
    wait_for(&cluster, 1, &format!("kv put a {}", "x".repeat(5_000)), 0, "");
    cluster.signal(1, Signal::SIGKILL);
    let path = cluster.dir().join(format!("n1/data/raft/log/{:020}.seg", 1));
    let bytes = fs::read(&path).unwrap();
    let value = bytes.windows(100).position(|it| it == [b'x'; 100]).unwrap();
    fs::write(&path, &bytes[..value + 100]).unwrap();
    cluster.start_node(1);
    wait_for(&cluster, 1, "status", 1, "purlin recover");
    assert_ne!(run(&cluster, 1, "kv get kept").0, Some(0));
    wait_for(&cluster, 1, "recover --yes-lose", 0, "");
    wait_for(&cluster, 1, "kv get kept", 0, "one");
    wait_until_ready(&cluster, 1);
}

#[test]
fn a_recovery_ends_when_the_running_nodes_have_their_copies() {
    let mut cluster = filled(3);
    assert_has_all_data(&cluster, 3);
    [1, 2].into_iter().for_each(|node| wipe(&cluster, node));
    [1, 2].into_iter().for_each(|node| cluster.start_node(node));
    wait_for(&cluster, 3, "recover --yes-lose", 0, "");
    wipe(&cluster, 3);
    assert_has_all_data(&cluster, 1);
}

#[test]
fn a_second_restore_of_one_backup_repeats_no_revision_or_position() {
    let cluster = filled(1);
    let file = cluster.sandbox.path("backup");
    wait_for(&cluster, 1, &format!("backup {}", file.display()), 0, "");
    let numbers = || {
        let restored = Cluster::start(1);
        wait_for(&restored, 1, &format!("restore {}", file.display()), 0, "");
        // The backup lacks these stores, and the scope `late`.
        for line in [
            "shards create late --count 1",
            "table create new.t --key id",
            r#"table put new.t {"id":1}"#,
        ] {
            wait_for(&restored, 1, line, 0, "");
        }
        let requests = [
            ("kv put b c --store late --output json", "revision"),
            ("table get new.t 1 --metadata", "revision"),
            ("eventstore append a Paid {} --scope late --output json", "position"),
            ("kv put b c --output json", "revision"),
            ("kv put b c --store orders --output json", "revision"),
            ("table get people 7 --metadata", "revision"),
            ("eventstore append order-7 Paid {} --output json", "position"),
        ];
        requests.map(|(line, field)| {
            let reply: serde_json::Value =
                serde_json::from_str(&run(&restored, 1, line).1).unwrap();
            reply[field].as_u64().unwrap()
        })
    };
    let (first, second) = (numbers(), numbers());
    assert!(
        first.iter().zip(second).all(|(first, second)| first + 1_000 < second),
        "{first:?} {second:?}"
    );
}

#[test]
fn a_recovery_does_not_report_the_shards_that_a_missed_reshard_has_replaced() {
    let mut cluster = Cluster::start(4);
    wait_for(&cluster, 2, "raft members main --voters n1,n2,n3", 0, "");
    for node in 1..=3 {
        cluster.signal(node, Signal::SIGKILL);
        let path = cluster.dir().join(format!("n{node}/purlin.toml"));
        fs::write(&path, fs::read_to_string(&path).unwrap() + "\n[shards]\nhost = false\n")
            .unwrap();
        cluster.start_node(node);
    }
    for line in ["shards create orders --count 1 --replicas 1", "kv put a one --store orders"] {
        wait_for(&cluster, 1, line, 0, "");
    }
    let records = |node: u16| {
        let copy = fs::read_to_string(cluster.dir().join(format!("n{node}/data/catalogue")));
        copy.unwrap_or_default().matches("purlin.shard.orders").count()
    };
    wait_until_or(
        "n1 knows the shard",
        TIMEOUT,
        || (records(1) == 1).then_some(()),
        || cluster.logs(),
    );
    cluster.signal(1, Signal::SIGKILL);
    wait_for(&cluster, 4, "shards reshard orders --count 2", 0, "");
    wait_until_or(
        "the old shard has ended",
        TIMEOUT,
        || (records(4) == 2).then_some(()),
        || cluster.logs(),
    );
    [2, 3].into_iter().for_each(|node| wipe(&cluster, node));
    cluster.start_node(1);
    wait_for(&cluster, 1, "recover --lost n2,n3", 1, "group main: continues");
    let (code, text) = run(&cluster, 1, "recover --lost n2,n3 --yes-lose");
    assert!(code == Some(0) && !text.contains("shards remove"), "{text}");
    wait_for(&cluster, 1, "kv get a --store orders", 0, "one");
}

#[test]
fn a_scope_whose_voters_are_all_gone_is_an_error_until_a_recovery_starts_it_empty() {
    let cluster = Cluster::start(4);
    for line in ["autopilot off", "raft members main --voters n1,n2,n3 --learners n4"] {
        wait_for(&cluster, 1, line, 0, "");
    }
    // While a voter of main is down, the new group cannot add the learner.
    cluster.signal(3, Signal::SIGKILL);
    wait_for(&cluster, 1, "eventstore append order-7 Lost {}", 0, "");
    wait_for(&cluster, 4, "status", 0, "fewer voters than main");
    [1, 2].into_iter().for_each(|node| wipe(&cluster, node));
    wait_for(&cluster, 4, "raft recover main --yes-lose", 0, "");
    wait_for(&cluster, 4, "status", 1, "group purlin.events.default refuses writes");
    wait_for(&cluster, 4, "autopilot status", 0, "purlin.events.default has no caught-up majority");
    wait_for(&cluster, 4, "recover --lost n1,n2,n3 --yes-lose", 0, "");
    wait_for(&cluster, 4, "eventstore append order-7 Kept {}", 0, "");
}

/// Returns a cluster in which only n4, which has no log, knows of a scope. n1 and n2 are lost, and n3 is down.
fn with_scope_known_to_n4() -> Cluster {
    let mut cluster = Cluster::start(4);
    for line in ["autopilot off", "raft members main --voters n1,n2,n3"] {
        wait_for(&cluster, 1, line, 0, "");
    }
    wipe(&cluster, 4);
    set_first_voters(&cluster, 4, "n1,n2,n3");
    cluster.start_node(4);
    wait_until_ready(&cluster, 4);
    cluster.signal(3, Signal::SIGKILL);
    wait_for(&cluster, 4, "eventstore append order-7 Lost {}", 0, "");
    let copy = || fs::read_to_string(cluster.dir().join("n4/data/catalogue")).ok();
    let has_record = || copy().filter(|it| it.contains("groups/purlin.events.default"));
    wait_until_or("n4 has the record", TIMEOUT, has_record, || cluster.logs());
    [1, 2].into_iter().for_each(|node| wipe(&cluster, node));
    cluster
}

#[test]
fn a_recovery_reports_a_lost_scope_that_only_a_node_without_a_log_has_used() {
    let mut cluster = with_scope_known_to_n4();
    cluster.start_node(3);
    wait_for(&cluster, 3, "recover --lost n1,n2", 1, "purlin.events.default: no copy survives");
    let (code, text) = run(&cluster, 3, "recover --lost n1,n2 --yes-lose");
    assert!(code == Some(0) && text.contains("starts EMPTY"), "{text}");
    wait_for(&cluster, 4, "eventstore append order-7 Kept {}", 0, "");
}

#[test]
fn a_scope_does_not_start_empty_when_the_node_that_has_used_it_returns_after_a_recovery() {
    let mut cluster = with_scope_known_to_n4();
    cluster.signal(4, Signal::SIGKILL);
    cluster.start_node(3);
    wait_for(&cluster, 3, "recover --lost n1,n2,n4 --yes-lose", 0, "");
    cluster.start_node(4);
    wait_for(&cluster, 3, "status", 1, "purlin.events.default");
    wait_for(&cluster, 3, "recover --lost n1,n2 --yes-lose", 0, "starts EMPTY");
}

#[test]
fn a_lost_scope_is_an_error_although_the_survivor_has_a_blank_log_of_it() {
    let mut cluster = with_scope_known_to_n4();
    cluster.start_node(3);
    // This command collects no records, so n3 learns of the scope only as it tries to found it.
    wait_for(&cluster, 3, "raft recover main --yes-lose", 0, "");
    wait_for(&cluster, 3, "status", 1, "purlin.events.default: not initialised");
    wait_for(&cluster, 3, "status", 1, "group purlin.events.default refuses writes");
    wait_for(&cluster, 3, "recover --lost n1,n2 --yes-lose", 0, "starts EMPTY");
    wait_for(&cluster, 4, "eventstore append order-7 Kept {}", 0, "");
}
