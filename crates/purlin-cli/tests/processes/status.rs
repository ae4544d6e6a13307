//! Tests that `purlin status`, the readiness check and `/v1/alarms` report problems.

use std::io::{Read as _, Write as _};

use nix::sys::signal::Signal;

use crate::support::{Cluster, TIMEOUT, get_json, wait_until_or};

/// Waits until `status` at node 1 ends with `code` and prints `text`.
fn wait_for_status(cluster: &Cluster, code: i32, text: &str) {
    let run_on = || cluster.run_on(1, &["status"]);
    wait_until_or(
        &format!("status ends with {code} and prints {text:?}"),
        TIMEOUT,
        || {
            let (ended, out, _) = run_on();
            (ended == Some(code) && out.contains(text)).then_some(())
        },
        || format!("{:?}\n{}", run_on(), cluster.logs()),
    );
}

/// Status line and body of `/v1/health/ready` at node 1.
fn readiness(cluster: &Cluster) -> String {
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", cluster.http_port)).unwrap();
    let request = "GET /v1/health/ready HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn a_lost_majority_is_reported_as_an_error() {
    let cluster = Cluster::start(3);
    wait_for_status(&cluster, 0, "3 alive");
    let ready = || readiness(&cluster).starts_with("HTTP/1.1 200").then_some(());
    wait_until_or("n1 is ready", TIMEOUT, ready, || readiness(&cluster));
    cluster.signal(2, Signal::SIGKILL);
    cluster.signal(3, Signal::SIGKILL);
    wait_for_status(&cluster, 1, "no majority: 1 of 3 voters reachable (missing: n2, n3)");
    let answer = readiness(&cluster);
    assert!(answer.starts_with("HTTP/1.1 503") && answer.contains("no majority"), "{answer}");
}

#[test]
fn a_program_that_fails_is_named_with_its_reason() {
    let cluster = Cluster::start(1);
    let token = cluster.dir().join("admin.token");
    cluster.run_ok(1, &["run", "broken", "--token-file", token.to_str().unwrap(), "--", "false"]);
    wait_until_or(
        "an alarm names the program",
        TIMEOUT,
        || {
            let report = get_json(cluster.http_port, "/v1/alarms")?;
            let alarms = report["alarms"].as_array()?.clone();
            alarms
                .iter()
                .any(|alarm| {
                    alarm["code"] == "program"
                        && alarm["text"]
                            .as_str()
                            .is_some_and(|text| text.contains("program broken"))
                })
                .then_some(())
        },
        || cluster.logs(),
    );
}

#[test]
fn a_certificate_that_expires_soon_is_a_warning_of_status() {
    let cluster = Cluster::start(1);
    let path = |name: &str| cluster.dir().join(name).to_str().unwrap().to_owned();
    // Renewal must read the file as an editor may have saved it.
    let pem = std::fs::read_to_string(path("n1/node.pem")).unwrap();
    std::fs::write(path("n1/node.pem"), format!("\u{feff}{pem}")).unwrap();
    let renew = ["cert", "renew", "n1", "--days", "5", "--ca", &path("ca"), "--out", &path("n1")];
    let renewed = cluster.sandbox.run(&renew);
    assert!(renewed.status.success(), "{renewed:?}");
    wait_for_status(&cluster, 0, "certificate");
}

#[test]
fn status_shows_the_leader_the_voters_and_the_lag() {
    let cluster = Cluster::start(3);
    wait_for_status(&cluster, 0, "voters n1 n2 n3, lag 0");
    assert!(cluster.run_ok(1, &["members"]).contains(env!("CARGO_PKG_VERSION")));
}

#[test]
fn a_drain_takes_the_majority_only_with_force() {
    let cluster = Cluster::start(3);
    wait_for_status(&cluster, 0, "voters n1 n2 n3, lag 0");
    cluster.signal(3, Signal::SIGKILL);
    wait_for_status(&cluster, 0, "n3: a voter of group main");
    let (code, _, err) = cluster.run_on(1, &["drain", "n2"]);
    assert!(code == Some(1) && err.contains("bring back n3"), "{err}");
    cluster.run_ok(1, &["drain", "n2", "--force", "--deadline", "2s"]);
    wait_for_status(&cluster, 1, "no majority");
}

#[test]
fn keys_are_exported_without_a_majority() {
    let cluster = Cluster::start(2);
    wait_for_status(&cluster, 0, "voters n1 n2, lag 0");
    cluster.run_ok(1, &["kv", "put", "a/1", "kept"]);
    cluster.run_ok(1, &["kv", "get", "a/1"]);
    cluster.signal(2, Signal::SIGKILL);
    wait_for_status(&cluster, 1, "no majority");
    for command in ["ls", "export"] {
        assert!(cluster.run_ok(1, &["kv", command, "a/", "--read", "stale"]).contains("kept"));
    }
}

#[test]
fn a_delete_by_prefix_removes_only_the_keys_with_that_prefix() {
    let cluster = Cluster::start(1);
    wait_for_status(&cluster, 0, "leader n1");
    for batch in ["a/x", "a/y", "ab"] {
        let put = |n| serde_json::json!({ "put": { "key": format!("{batch}{n}"), "value": "v" } });
        let txn = serde_json::json!({ "then": (0..100).map(put).collect::<Vec<_>>() });
        cluster.run_ok(1, &["kv", "txn", &txn.to_string()]);
    }
    assert_eq!(cluster.run_on(1, &["kv", "delete", "--prefix", ""]).0, Some(2));
    assert_eq!(cluster.run_ok(1, &["kv", "delete", "--prefix", "a/"]).trim(), "200");
    assert_eq!(cluster.run_ok(1, &["kv", "export", "a"]).lines().count(), 100);
}

#[test]
fn a_delete_by_prefix_skips_the_founders_of_groups() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    // The first job opens the Raft group of the job store.
    user.wait_for_output("jobs enqueue mail", "");
    user.expect_exit(0, "kv put raft/mine v");
    assert_eq!(user.expect_exit(0, "kv delete --prefix raft/"), "1");
    assert!(user.expect_exit(0, "kv ls raft/").contains("raft/founders/"));
}

#[test]
fn an_administrator_reads_the_status_of_a_full_node() {
    let cluster = Cluster::start(1);
    wait_for_status(&cluster, 0, "leader n1");
    let user = &cluster.sandbox;
    user.expect_exit(0, "settings set http.connections_max=8 http.streams_max=4");
    let mut idle = Vec::new();
    let connect = || std::net::TcpStream::connect(("127.0.0.1", cluster.http_port)).unwrap();
    let is_full = || {
        idle.extend(std::iter::repeat_with(connect).take(8));
        cluster.run_on(1, &["kv", "ls"]).2.contains("http.connections_max").then_some(())
    };
    wait_until_or("the node is full", TIMEOUT, is_full, || cluster.logs());
    assert!(user.expect_exit(0, "status").contains("leader n1"));
    user.expect_exit(0, "settings set http.connections_max=100 --all");
}
