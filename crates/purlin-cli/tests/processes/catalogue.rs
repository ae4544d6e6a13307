//! Tests of replaced machines on real processes: readiness, `safe-to-stop`, `autopilot` and `recover`.
//! The drill covers the same actions under faults.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    process::Stdio,
    time::{SystemTime, UNIX_EPOCH},
};

use nix::sys::signal::Signal;

use crate::support::{Cluster, TIMEOUT, get_json, wait_until_or};

/// One write and one read for each kind of group, with a part of the read's output.
const STORES: [(&str, &str, &str); 5] = [
    ("kv put a one", "kv get a", "one"),
    ("kv put a two --store orders", "kv get a --store orders", "two"),
    (r#"table put people {"id":7}"#, "table get people 7", "7"),
    ("eventstore append order-7 Placed {}", "eventstore read", "Placed"),
    ("jobs enqueue remind --after 5h", "jobs ls", "remind"),
];

/// Runs a command on `node` with the admin token. Returns its exit code and all that it printed.
pub(crate) fn run(cluster: &Cluster, node: u16, line: &str) -> (Option<i32>, String) {
    let token = cluster.dir().join("admin.token");
    let words = Vec::from_iter(line.split(' ').chain(["--token-file", token.to_str().unwrap()]));
    let (code, out, err) = cluster.run_on(node, &words);
    (code, out + &err)
}

pub(crate) fn wait_for(cluster: &Cluster, node: u16, line: &str, code: i32, text: &str) {
    let holds =
        || Some(run(cluster, node, line)).filter(|it| it.0 == Some(code) && it.1.contains(text));
    let what = format!("`{line}` ends with {code} and prints {text:?}");
    wait_until_or(&what, TIMEOUT, holds, || {
        format!("{:?}\n{}", run(cluster, node, line), cluster.logs())
    });
}

pub(crate) fn filled(nodes: u16) -> Cluster {
    let cluster = Cluster::start(nodes);
    let stores = ["shards create orders --count 2", "table create people --key id"];
    stores
        .into_iter()
        .chain(STORES.map(|it| it.0))
        .for_each(|line| wait_for(&cluster, 1, line, 0, ""));
    cluster
}

pub(crate) fn assert_has_all_data(cluster: &Cluster, node: u16) {
    STORES.into_iter().for_each(|(_, read, text)| wait_for(cluster, node, read, 0, text));
}

fn wipe(cluster: &Cluster, node: u16) {
    cluster.signal(node, Signal::SIGKILL);
    fs::remove_dir_all(cluster.dir().join(format!("n{node}/data"))).unwrap();
}

/// Changes `raft.voters` for the next start of `node`. `purlin up` lists up to five.
fn set_first_voters(cluster: &Cluster, node: u16, voters: &str) {
    let path = cluster.dir().join(format!("n{node}/purlin.toml"));
    let config = fs::read_to_string(&path).unwrap();
    let line = config.lines().find(|line| line.starts_with("voters")).unwrap();
    fs::write(
        path,
        config.replace(line, &format!("voters = {:?}", Vec::from_iter(voters.split(',')))),
    )
    .unwrap();
}

pub(crate) fn wait_until_ready(cluster: &Cluster, node: u16) {
    let is_ready = || {
        get_json(cluster.http_port + node - 1, "/v1/health/ready")
            .filter(|it| it["status"] == "ready")
    };
    wait_until_or(&format!("n{node} is ready"), TIMEOUT, is_ready, || cluster.logs());
}

#[test]
fn all_data_survives_when_each_disk_is_replaced_as_soon_as_the_last_node_is_ready() {
    let mut cluster = filled(3);
    for node in [3, 2, 1] {
        wipe(&cluster, node);
        cluster.start_node(node);
        wait_until_ready(&cluster, node);
    }
    assert_has_all_data(&cluster, 1);
}

#[test]
fn a_hold_lets_only_one_of_three_voters_stop() {
    let mut cluster = Cluster::start(3);
    wait_for(&cluster, 1, "status", 0, "tolerates 1 failure");
    wait_for(&cluster, 1, "safe-to-stop n9", 1, "no member");
    wait_for(&cluster, 1, "safe-to-stop n2", 0, "n2 is safe to stop");
    wait_for(&cluster, 1, "safe-to-stop n3 --hold 10m", 0, "reserved");
    for line in ["safe-to-stop n2", "safe-to-stop n2 --hold 1m", "drain n2"] {
        let (code, text) = run(&cluster, 1, line);
        assert!(code == Some(1) && text.contains("group main"), "{line}: {code:?} {text}");
    }
    cluster.signal(3, Signal::SIGKILL);
    wait_for(&cluster, 1, "status", 0, "tolerates no failure");
    cluster.start_node(3);
    wait_for(&cluster, 1, "safe-to-stop n2 --wait 20s", 0, "n2 is safe to stop");
}

#[test]
fn a_released_hold_lets_another_voter_stop() {
    let cluster = Cluster::start(3);
    wait_for(&cluster, 1, "safe-to-stop n3 --hold 10m", 0, "reserved");
    assert!(run(&cluster, 1, "safe-to-stop n2").1.contains("--release"));
    assert!(run(&cluster, 2, "safe-to-stop n3 --release").1.contains("no longer reserved"));
    wait_for(&cluster, 1, "safe-to-stop n3 --release", 0, "was not reserved");
    wait_for(&cluster, 1, "safe-to-stop n9 --release", 1, "no member");
    wait_for(&cluster, 1, "safe-to-stop n2", 0, "n2 is safe to stop");
}

#[test]
fn a_change_of_voters_is_refused_if_the_reserved_stops_would_end_its_majority() {
    let cluster = Cluster::start(4);
    wait_for(&cluster, 1, "raft members main --voters n1,n2,n3", 0, "");
    wait_for(&cluster, 1, "safe-to-stop n1 --hold 10m", 0, "reserved");
    wait_for(&cluster, 1, "safe-to-stop n4 --hold 10m", 0, "reserved");
    let (code, text) = run(&cluster, 2, "raft members main --voters n1,n2,n4");
    assert!(code == Some(1) && text.contains("reserved the stop of n1, n4"), "{text}");
    wait_for(&cluster, 2, "raft members main --voters n2,n3,n4", 0, "");
}

#[test]
fn the_autopilot_gives_the_votes_of_a_dead_node_to_another() {
    let cluster = filled(4);
    wait_for(&cluster, 1, "raft members main --voters n1,n2,n3", 0, "");
    wait_for(&cluster, 1, "autopilot status", 0, "autopilot is on");
    wait_for(&cluster, 1, "autopilot off", 0, "autopilot is off");
    wait_for(&cluster, 1, "raft leave purlin.work", 1, "follows group main");
    wait_for(&cluster, 1, "autopilot on --groups nothing", 1, "no group of your application");
    wait_for(&cluster, 1, "autopilot on --dead-after 2s", 0, "autopilot is on");
    cluster.signal(3, Signal::SIGKILL);
    wait_for(&cluster, 1, "raft members main", 0, "n4");
    wait_for(&cluster, 1, "safe-to-stop n2", 0, "safe to stop");
    cluster.signal(2, Signal::SIGKILL);
    assert_has_all_data(&cluster, 4);
}

#[test]
fn a_removal_waits_for_a_successor_that_is_restarting() {
    let mut cluster = filled(4);
    wait_for(&cluster, 1, "raft members main --voters n1,n2,n3", 0, "");
    cluster.signal(4, Signal::SIGKILL);
    wait_for(&cluster, 1, "members", 0, "down");
    let token = cluster.dir().join("admin.token");
    let line = ["drain", "n3", "--remove", "--token-file", token.to_str().unwrap()];
    let mut removal = cluster.at(1, &line);
    let mut removal = removal.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(removal.stderr.take().unwrap()).lines();
    assert!(notes.any(|line| line.unwrap().contains("removing n3")));
    cluster.start_node(4);
    let printed = String::from_utf8(removal.wait_with_output().unwrap().stdout).unwrap();
    assert!(printed.contains("voters of group main: n1, n2, n4"), "{printed}");
    assert!(printed.lines().all(|line| !line.ends_with(": n1, n2")), "{printed}");
}

#[test]
fn a_node_that_was_cut_off_does_not_forget_a_running_voter_when_it_reaches_the_others_again() {
    let cluster = Cluster::start(3);
    [1, 2].into_iter().for_each(|node| cluster.signal(node, Signal::SIGSTOP));
    cluster.wait_for_state(3, "n1", "down", TIMEOUT);
    let token = cluster.dir().join("admin.token");
    let mut removal = cluster.at(3, &["forget", "n1", "--token-file", token.to_str().unwrap()]);
    let mut removal = removal.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(removal.stderr.take().unwrap()).lines();
    assert!(notes.any(|line| line.unwrap().contains("removing n1")));
    // The request reaches n3 while this command waits for a majority.
    run(&cluster, 3, "kv get a");
    [1, 2].into_iter().for_each(|node| cluster.signal(node, Signal::SIGCONT));
    let ended = removal.wait_with_output().unwrap();
    assert_eq!((ended.status.code(), &ended.stdout[..]), (Some(1), &b""[..]));
    wait_for(&cluster, 3, "status", 0, "voters n1 n2 n3");
}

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
fn a_node_without_a_vote_is_ready_while_replaced_founders_are_listed_as_down() {
    let mut cluster = Cluster::start(5);
    wait_for(&cluster, 1, "autopilot off", 0, "");
    wait_for(&cluster, 1, "raft members main --voters n4", 0, "");
    wipe(&cluster, 5);
    set_first_voters(&cluster, 5, "n1,n2,n3");
    cluster.start_node(5);
    wait_until_ready(&cluster, 5);
    [1, 2].into_iter().for_each(|node| cluster.signal(node, Signal::SIGKILL));
    wait_for(&cluster, 5, "members", 0, "2 down");
    wait_until_ready(&cluster, 5);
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
fn a_replacement_of_a_voter_without_raft_is_an_error_and_not_ready() {
    let mut cluster = Cluster::start(3);
    wipe(&cluster, 1);
    let path = cluster.dir().join("n1/purlin.toml");
    let config = fs::read_to_string(&path).unwrap();
    let lines = Vec::from_iter(config.lines().filter(|line| !line.starts_with("voters")));
    fs::write(path, lines.join("\n")).unwrap();
    cluster.start_node(1);
    wait_for(&cluster, 2, "status", 1, "n1 is a voter of group main, but has no raft.voters");
    let says_why =
        || reply_lines(&cluster, "/v1/health/ready").find(|it| it.contains("has no raft.voters"));
    wait_until_or("readiness names the missing key", TIMEOUT, says_why, || cluster.logs());
}

#[test]
fn a_node_with_a_new_disk_does_not_call_a_job_absent_while_the_others_are_down() {
    let mut cluster = Cluster::start(3);
    wait_for(&cluster, 1, "jobs enqueue remind --after 5h", 0, "");
    [1, 2].into_iter().for_each(|node| cluster.signal(node, Signal::SIGKILL));
    wipe(&cluster, 3);
    cluster.start_node(3);
    wait_for(&cluster, 3, "members", 0, "n3");
    for line in ["jobs show 1", "jobs ls"] {
        let (code, text) = run(&cluster, 3, line);
        assert!(code == Some(1) && text.contains("jobs_unavailable"), "{line}: {text}");
    }
}

#[test]
fn a_voter_outside_the_first_voters_votes_again_after_its_disk_is_replaced() {
    let mut cluster = filled(4);
    wait_for(&cluster, 1, "raft members main --voters n1,n2,n4", 0, "");
    wipe(&cluster, 4);
    set_first_voters(&cluster, 4, "n1,n2,n3");
    cluster.start_node(4);
    wait_until_ready(&cluster, 4);
    cluster.signal(2, Signal::SIGKILL);
    wait_for(&cluster, 1, "kv put b two", 0, "");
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

/// Sends a GET request to n1.
fn reply_lines(cluster: &Cluster, path: &str) -> impl Iterator<Item = String> + use<> {
    let mut stream = TcpStream::connect(("127.0.0.1", cluster.http_port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").unwrap();
    // Keep-alive comments would keep a stream that never ends from timing out.
    BufReader::new(stream).lines().map(Result::unwrap).take(40)
}

/// Returns a cluster in which only n3 has one shard of the store `far`, and all nodes have the store `near`.
fn with_shard_on_n3() -> Cluster {
    let cluster = Cluster::start(3);
    for line in ["shards create far --count 3 --replicas 1", "shards create near --count 1"] {
        wait_for(&cluster, 1, line, 0, "");
    }
    cluster
}

#[test]
fn a_node_that_misses_the_majority_of_a_shard_ends_only_the_watches_of_that_store() {
    let cluster = with_shard_on_n3();
    let [mut far, mut near] = ["far", "near"].map(|store| {
        let mut watch = reply_lines(&cluster, &format!("/v1/shards/{store}/watch"));
        assert!(watch.any(|line| line == "event: ready"));
        watch
    });
    cluster.signal(3, Signal::SIGKILL);
    assert!(far.any(|line| line.contains(r#""reason":"cut_off""#)));
    wait_for(&cluster, 1, "kv put a one --store near", 0, "");
    assert!(near.any(|line| line == "event: change"));
}

#[test]
fn a_shard_without_a_running_copy_counts_in_the_tolerated_failures() {
    let cluster = with_shard_on_n3();
    cluster.signal(3, Signal::SIGKILL);
    wait_for(&cluster, 1, "autopilot status", 0, "no failure: group purlin.shard.");
    wait_for(&cluster, 1, "status", 1, "has no caught-up majority");
}

#[test]
fn a_node_without_a_majority_ends_its_watches_and_sends_clients_elsewhere() {
    let cluster = Cluster::start(3);
    let lines = |path| reply_lines(&cluster, path);
    let mut watch = lines("/v1/kv-watch");
    assert!(watch.any(|line| line == "event: ready"));
    [2, 3].into_iter().for_each(|node| cluster.signal(node, Signal::SIGKILL));
    assert!(watch.any(|line| line.contains(r#""reason":"cut_off""#)));
    assert!(lines("/v1/kv-watch?from=0").any(|line| line.contains(r#""reason":"cut_off""#)));
    assert!(lines("/v1/kv/a").any(|line| line.contains(r#""advice":"retry_elsewhere""#)));
}

#[test]
fn a_node_without_a_majority_sends_the_waiters_of_a_lock_elsewhere() {
    let cluster = Cluster::start(3);
    let acquire = || {
        let mut stream = TcpStream::connect(("127.0.0.1", cluster.http_port)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let (path, port) = ("/v1/locks/a?ttl_ms=600000&wait_ms=600000", cluster.http_port);
        write!(stream, "POST {path} HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\norigin: http://127.0.0.1:{port}\r\nconnection: close\r\n\r\n").unwrap();
        BufReader::new(stream).lines().map(Result::unwrap)
    };
    wait_for(&cluster, 1, "kv put a one", 0, "");
    assert!(acquire().any(|line| line.contains(r#""token""#)));
    let mut waiter = acquire();
    let is_queued = || get_json(cluster.http_port, "/v1/locks/a").filter(|it| it["waiting"] == 1);
    wait_until_or("the request waits", TIMEOUT, is_queued, || cluster.logs());
    [2, 3].into_iter().for_each(|node| cluster.signal(node, Signal::SIGKILL));
    assert!(waiter.any(|line| line.contains(r#""advice":"retry_elsewhere""#)));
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
fn a_node_opens_its_recorded_groups_without_the_files_that_name_its_stores() {
    let mut cluster = filled(1);
    cluster.signal(1, Signal::SIGKILL);
    for store in ["work", "tables", "events"] {
        fs::remove_file(cluster.dir().join(format!("n1/data/{store}_store"))).unwrap();
    }
    cluster.start_node(1);
    wait_until_ready(&cluster, 1);
    assert!(run(&cluster, 1, "jobs ls").1.contains("remind"));
}

#[test]
fn a_removal_does_not_count_on_a_node_with_a_hold() {
    let cluster = Cluster::start(3);
    wait_for(&cluster, 3, "safe-to-stop n1 --hold 5m", 0, "");
    let (code, text) = run(&cluster, 3, "drain n2 --remove");
    assert!(code == Some(1) && text.contains("until a hold has ended"), "{text}");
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
fn readiness_names_a_group_that_cannot_be_opened() {
    let mut cluster = Cluster::start(1);
    wait_for(&cluster, 1, "table create people --key id", 0, "");
    cluster.signal(1, Signal::SIGKILL);
    let id = purlin::consensus::node::group_id("purlin.tables.default");
    let rows = cluster.dir().join(format!("n1/data/raft/snapshots/{id:016x}.rows"));
    fs::remove_file(&rows).and_then(|()| fs::create_dir(&rows)).unwrap();
    cluster.start_node(1);
    wait_for(&cluster, 1, "members", 0, "n1");
    let names_it = || {
        reply_lines(&cluster, "/v1/health/ready")
            .find(|it| it.contains("not opened group purlin.tables"))
    };
    wait_until_or("readiness names the group", TIMEOUT, names_it, || cluster.logs());
}

#[test]
fn a_full_job_store_is_an_error() {
    let mut cluster = Cluster::start(1);
    cluster.signal(1, Signal::SIGKILL);
    let path = cluster.dir().join("n1/purlin.toml");
    let config = fs::read_to_string(&path).unwrap();
    let config = match config.contains("[work]\n") {
        true => config.replace("[work]\n", "[work]\njobs_max = 10\n"),
        false => config + "\n[work]\njobs_max = 10\n",
    };
    fs::write(path, config).unwrap();
    cluster.start_node(1);
    wait_for(&cluster, 1, "jobs enqueue idle", 1, "the job store is full");
    wait_for(&cluster, 1, "status", 1, "the job store is full");
    cluster.signal(1, Signal::SIGKILL);
    cluster.start_node(1);
    wait_until_ready(&cluster, 1);
    wait_for(&cluster, 1, "status", 1, "the job store is full");
}

#[test]
fn a_change_of_the_voters_of_main_ends_when_the_other_groups_have_followed() {
    let cluster = filled(3);
    assert_eq!(run(&cluster, 1, "raft members main --voters n1").0, Some(0));
    wait_for(&cluster, 1, "status", 0, "purlin.events.default: leader n1, voters n1,");
    assert_eq!(run(&cluster, 1, "raft members main --spread 3").0, Some(0));
    wipe(&cluster, 1);
    assert_has_all_data(&cluster, 2);
}

/// Starts n3 with an empty disk, and with `section` added to its configuration.
fn replace_n3(cluster: &mut Cluster, section: &str) {
    wipe(cluster, 3);
    let path = cluster.dir().join("n3/purlin.toml");
    fs::write(&path, fs::read_to_string(&path).unwrap() + section).unwrap();
    cluster.start_node(3);
    wait_until_ready(cluster, 3);
}

#[test]
fn no_command_hides_that_a_group_cannot_follow_the_voters_of_main() {
    let mut cluster = filled(3);
    wait_for(&cluster, 1, "raft members main --voters n1", 0, "");
    replace_n3(&mut cluster, "\n[tables]\nstore = \"embedded\"\n");
    wait_for(&cluster, 1, "raft members main --voters n1,n2,n3", 3, "group purlin.tables.default");
    wait_for(&cluster, 1, "recover --yes-lose", 3, "group purlin.tables.default");
    wait_for(&cluster, 1, "status", 0, "fewer voters than main");
}

#[test]
fn a_removal_gives_no_shard_to_a_node_that_holds_none() {
    let mut cluster = Cluster::start(4);
    replace_n3(&mut cluster, "\n[shards]\nhost = false\n");
    for line in ["shards create orders --count 1", "kv put a one --store orders"] {
        wait_for(&cluster, 3, line, 0, "");
    }
    let (code, text) = run(&cluster, 1, "drain n4 --remove");
    let shard = text.lines().find(|line| line.starts_with("voters of group purlin.shard."));
    assert!(code == Some(0) && shard.is_some_and(|it| it.ends_with(": n1, n2")), "{text}");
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
fn two_concurrent_removals_both_succeed() {
    let cluster = &filled(5);
    std::thread::scope(|scope| {
        for (node, line) in [(1, "drain n4 --remove"), (2, "drain n5 --remove")] {
            scope.spawn(move || {
                let (code, text) = run(cluster, node, line);
                assert_eq!(code, Some(0), "{line}: {text}");
            });
        }
    });
    wait_for(cluster, 1, "status", 0, "tolerates 1 failure");
    assert_has_all_data(cluster, 1);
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

#[test]
fn forgetting_the_node_with_the_only_copy_of_a_shard_warns_of_that() {
    let cluster = with_shard_on_n3();
    cluster.signal(3, Signal::SIGKILL);
    cluster.wait_for_state(1, "n3", "down", TIMEOUT);
    let (code, text) = run(&cluster, 1, "forget n3");
    assert!(code == Some(0) && text.contains("keep the data directory of n3"), "{text}");
}

#[test]
fn a_hold_ends_with_the_removal_of_its_node() {
    let cluster = Cluster::start(3);
    wait_for(&cluster, 1, "safe-to-stop n3 --hold 10m", 0, "reserved");
    wait_for(&cluster, 1, "drain n3 --remove", 0, "");
    let (code, text) = run(&cluster, 1, "safe-to-stop n2");
    assert!(code == Some(1) && !text.contains("n3"), "{text}");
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
