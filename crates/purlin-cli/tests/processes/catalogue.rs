//! Tests of readiness and `purlin status` on real processes, after a replaced disk or a lost majority.
//! The drill covers the same actions under faults.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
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

pub(crate) fn wipe(cluster: &Cluster, node: u16) {
    cluster.signal(node, Signal::SIGKILL);
    fs::remove_dir_all(cluster.dir().join(format!("n{node}/data"))).unwrap();
}

/// Changes `raft.voters` for the next start of `node`. `purlin up` lists up to five.
pub(crate) fn set_first_voters(cluster: &Cluster, node: u16, voters: &str) {
    let path = cluster.dir().join(format!("n{node}/purlin.toml"));
    let config = fs::read_to_string(&path).unwrap();
    let line = config.lines().find(|line| line.starts_with("voters")).unwrap();
    fs::write(
        path,
        config
            .replace(line, &format!("voters = {:?}", Vec::from_iter(voters.split_terminator(',')))),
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
fn a_node_with_a_new_disk_calls_no_job_or_key_absent_while_the_others_are_down() {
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
    let (code, text) = run(&cluster, 3, "kv get a --read stale");
    assert!(code == Some(1) && text.contains("no_leader"), "{text}");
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

/// Sends a GET request to n1.
fn reply_lines(cluster: &Cluster, path: &str) -> impl Iterator<Item = String> + use<> {
    let mut stream = TcpStream::connect(("127.0.0.1", cluster.http_port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").unwrap();
    // Keep-alive comments would keep a stream that never ends from timing out.
    BufReader::new(stream).lines().map(Result::unwrap).take(40)
}

/// Returns a cluster in which only n3 has one shard of the store `far`, and all nodes have the store `near`.
pub(crate) fn with_shard_on_n3() -> Cluster {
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
fn a_node_without_a_majority_ends_the_wait_for_a_job_before_its_read_times_out() {
    let cluster = Cluster::start(3);
    wait_for(&cluster, 1, "jobs enqueue remind --after 5h", 0, "");
    let jobs = get_json(cluster.http_port, "/v1/jobs").unwrap();
    let id = jobs["jobs"][0]["id"].to_string();
    let path = format!("/v1/jobs/{}?wait_ms=300000", id.trim_matches('"'));
    let mut waiter = reply_lines(&cluster, &path);
    [2, 3].into_iter().for_each(|node| cluster.signal(node, Signal::SIGKILL));
    assert!(waiter.any(|line| line.contains("this node has lost contact with the store")));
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
