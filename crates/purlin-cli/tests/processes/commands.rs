//! Tests of the client commands against a running cluster.

use std::{
    net::{TcpListener, UdpSocket},
    process::Stdio,
};

use crate::support::{Cluster, TIMEOUT, code_and_output, wait_until};

#[test]
fn ping_succeeds_only_for_a_member() {
    let cluster = Cluster::start(2);
    let (code, out, err) = cluster.run_on(1, &["ping", "n2"]);
    assert_eq!(code, Some(0), "{err}");
    assert!(out.starts_with("n2@") && out.contains("answered in"), "{out}");
    let (code, _, err) = cluster.run_on(1, &["ping", "n9"]);
    assert_eq!(code, Some(1), "{err}");
    assert!(err.contains("n9"), "{err}");
}

#[test]
fn drain_waits_until_the_node_has_exited() {
    let cluster = Cluster::start(3);
    let (code, out, err) = code_and_output(&cluster.sandbox.run(&["drain", "n3"]));
    // The ports must be free immediately, without a retry.
    TcpListener::bind(("127.0.0.1", cluster.http_port + 2)).unwrap();
    TcpListener::bind(("127.0.0.1", cluster.cluster_port + 2)).unwrap();
    UdpSocket::bind(("127.0.0.1", cluster.cluster_port + 2)).unwrap();
    assert_eq!(code, Some(0), "{err}{}", cluster.logs());
    assert!(out.contains("n3 has left") && !err.contains("still runs"), "{out}{err}");
    for node in [1, 2] {
        cluster.wait_for_state(node, "n3", "left", TIMEOUT);
    }
    cluster.wait_for_stdout("n3 has left; start it again with");
    let (code, _, err) = code_and_output(&cluster.sandbox.run(&["drain", "n3"]));
    assert_eq!(code, Some(1));
    assert!(err.contains("n3 is left already"), "{err}");
}

#[test]
fn drain_needs_the_token() {
    let cluster = Cluster::start(2);
    let token = cluster.sandbox.path("wrong.token");
    std::fs::write(&token, "not-the-token-but-long-enough-for-one\n").unwrap();
    let (code, _, err) =
        cluster.run_on(1, &["drain", "n2", "--token-file", token.to_str().unwrap()]);
    assert_eq!(code, Some(1), "{err}");
    assert!(err.contains("--token-file"), "{err}");
    assert_eq!(cluster.latest(1, "n2").unwrap().state, "alive");
}

#[test]
fn drain_without_a_name_needs_an_explicit_node() {
    let cluster = Cluster::start(3);
    let (code, _, err) = code_and_output(&cluster.sandbox.run(&["drain"]));
    assert_eq!(code, Some(2), "{err}");
    let (code, out, err) = cluster.run_on(2, &["drain"]);
    assert_eq!(code, Some(0), "{out}{err}");
    cluster.wait_for_state(1, "n2", "left", TIMEOUT);
}

#[test]
fn events_prints_membership_changes() {
    let cluster = Cluster::start(2);
    let mut follow = cluster
        .at(1, &["events", "--follow"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let printed = std::sync::Arc::default();
    crate::support::collect(follow.stdout.take().unwrap(), std::sync::Arc::clone(&printed));
    cluster.signal(2, nix::sys::signal::Signal::SIGKILL);
    wait_until("n2 is reported down", TIMEOUT, || {
        printed
            .lock()
            .unwrap()
            .iter()
            .any(|line: &String| line.contains("n2") && line.contains("down"))
            .then_some(())
    });
    follow.kill().unwrap();
    follow.wait().unwrap();
    let (code, out, _) = cluster.run_on(1, &["events"]);
    assert_eq!(code, Some(0));
    assert!(out.lines().any(|line| line.contains("n2") && line.contains("down")), "{out}");
}

#[test]
fn members_watch_prints_changes() {
    let cluster = Cluster::start(2);
    let (code, out, _) = code_and_output(&cluster.sandbox.run(&["members"]));
    assert_eq!(code, Some(0));
    assert!(out.starts_with("NAME"), "{out}");
    assert!(out.contains("2 alive"), "{out}");
    let mut watch = cluster
        .at(1, &["members", "--watch"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let printed = std::sync::Arc::default();
    crate::support::collect(watch.stdout.take().unwrap(), std::sync::Arc::clone(&printed));
    let contains = |text: &str| {
        printed.lock().unwrap().iter().any(|line: &String| line.contains(text)).then_some(())
    };
    wait_until("both are shown", TIMEOUT, || contains("2 alive"));
    cluster.signal(2, nix::sys::signal::Signal::SIGKILL);
    wait_until("the change is shown", TIMEOUT, || contains("1 down"));
    watch.kill().unwrap();
    watch.wait().unwrap();
}

#[test]
fn an_unresponsive_node_is_skipped() {
    let cluster = Cluster::start(3);
    // A paused node still accepts connections, so only a response timeout detects it.
    cluster.signal(1, nix::sys::signal::Signal::SIGSTOP);
    let (code, out, err) = code_and_output(&cluster.sandbox.run(&["status"]));
    cluster.signal(1, nix::sys::signal::Signal::SIGCONT);
    assert_eq!(code, Some(0), "{err}");
    assert!(out.contains("node     n2"), "{out}");
}

#[test]
fn simulate_split_accepts_real_or_hypothetical_members() {
    let cluster = Cluster::start(2);
    let cut = ["supervisor", "simulate-split", "--cut", "n2/*", "--policy", "keep-majority"];
    let (code, out, err) = cluster.run_on(1, &cut);
    assert_eq!(code, Some(0), "{err}");
    assert!(out.contains("one side runs"), "{out}");
    assert!(out.contains("runs: half of the voters; n1 decides"), "{out}");
    let cut = ["supervisor", "simulate-split", "--cut", "n1/n2/n3", "--members", "n1..n3"];
    let (code, out, err) =
        code_and_output(&cluster.sandbox.run(&[&cut[..], &["--output", "json"]].concat()));
    assert_eq!(code, Some(0), "{err}");
    let report: serde_json::Value = serde_json::from_str(&out).unwrap();
    let apart = &report["policies"][0];
    assert_eq!((&apart["policy"], &apart["sides_that_go_on"]), (&"none".into(), &3.into()));
    let (code, _, err) =
        code_and_output(&cluster.sandbox.run(&[&cut[..], &["--crash", "n9"]].concat()));
    assert_eq!(code, Some(2), "{err}");
    assert!(err.contains("n9 is not a member; the members are n1, n2, n3"), "{err}");
}

#[test]
fn supervisor_ls_fails_only_for_an_unknown_supervisor() {
    let cluster = Cluster::start(2);
    let (code, out, err) = cluster.run_on(1, &["supervisor", "ls"]);
    assert_eq!(code, Some(0), "{err}");
    assert!(out.starts_with("SUPERVISOR"), "{out}");
    for verb in ["ls", "plan", "pause", "resume", "rebalance"] {
        let (code, _, err) = cluster.run_on(1, &["supervisor", verb, "nowhere"]);
        assert_eq!(code, Some(1), "{verb}: {err}");
        assert!(err.contains("nowhere"), "{verb}: {err}");
    }
    let (code, _, err) = cluster.run_on(1, &["supervisor", "plan"]);
    assert_eq!(code, Some(2), "{err}");
}
