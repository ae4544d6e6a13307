//! Tests how the other members react when a node is killed or paused.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use crate::support::{
    Cluster, Member, Sandbox, TIMEOUT, code_and_output, wait_until, wait_until_or,
};
use nix::sys::signal::Signal;
use serde_json::Value;

#[test]
fn a_killed_node_rejoins_with_a_new_incarnation() {
    let mut cluster = Cluster::start(3);
    let before = cluster.latest(1, "n2").unwrap().incarnation;
    cluster.signal(2, Signal::SIGKILL);
    for node in [1, 3] {
        let seen = cluster.wait_for_state(node, "n2", "down", TIMEOUT);
        assert_eq!(seen.incarnation, before);
    }

    cluster.start_node(2);
    let [one, other] = [1, 3].map(|node| {
        wait_until_or(
            "the new incarnation is alive",
            TIMEOUT,
            || {
                cluster
                    .latest(node, "n2")
                    .filter(|now| now.state == "alive" && now.incarnation > before)
            },
            || cluster.logs(),
        )
    });
    assert_eq!(one.incarnation, other.incarnation);

    // No node may ever report an old incarnation as alive again.
    let watch = Instant::now();
    while watch.elapsed() < Duration::from_secs(3) {
        for node in 1..=3 {
            for member in cluster.members(node).unwrap_or_default() {
                let is_old = member.name == "n2" && member.incarnation == before;
                assert!(
                    !is_old || matches!(member.state.as_str(), "down" | "left"),
                    "n{node} sees {member:?}"
                );
            }
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn pausing_a_node_changes_only_its_own_membership_state() {
    let cluster = Cluster::start(3);
    let before = cluster.latest(1, "n2").unwrap();
    cluster.signal(2, Signal::SIGSTOP);
    for node in [1, 3] {
        cluster.wait_for_state(node, "n2", "down", TIMEOUT);
    }
    // Wait long enough for every back-off to grow and for a running node to be falsely declared
    // down.
    let paused = Instant::now();
    while paused.elapsed() < Duration::from_secs(5) {
        assert_others_stay_up(&cluster);
        std::thread::sleep(Duration::from_millis(50));
    }
    cluster.signal(2, Signal::SIGCONT);
    wait_until("n2 is alive for n1 and n3, and they for n2", TIMEOUT, || {
        assert_others_stay_up(&cluster);
        let ok = |node: u16, name: &str| {
            cluster.latest(node, name).is_some_and(|member| member.state == "alive")
        };
        (ok(1, "n2") && ok(3, "n2") && ok(2, "n1") && ok(2, "n3")).then_some(())
    });
    assert!(cluster.latest(1, "n2").unwrap().incarnation >= before.incarnation);
    // Polling can miss the suspect state, so read the event log. One node may receive only the down
    // verdict, but the node that declared it must have suspected n2 first.
    let mut is_suspected_first = false;
    for node in [1, 3] {
        let (code, out, err) = cluster.run_on(node, &["events", "--output", "json"]);
        assert_eq!(code, Some(0), "{err}");
        let kinds_of = |name: &str| -> Vec<String> {
            let events = out.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
            let events = events.filter(|event| event["node"] == name);
            events.filter_map(|event| event["kind"].as_str().map(str::to_owned)).collect()
        };
        let kinds = kinds_of("n2");
        let at = |kind: &str| kinds.iter().position(|seen| seen == kind);
        assert!(at("down").is_some(), "n{node}: {out}");
        is_suspected_first |= at("suspected").is_some() && at("suspected") < at("down");
        let other = if node == 1 { "n3" } else { "n1" };
        assert!(!kinds_of(other).contains(&"down".to_owned()), "n{node}: {out}");
    }
    assert!(is_suspected_first, "no member suspected n2 before it was down");
}

/// Asserts that n1 and n3 report each other as alive or suspect.
fn assert_others_stay_up(cluster: &Cluster) {
    for (node, other) in [(1, "n3"), (3, "n1")] {
        let Some(Member { state, .. }) = cluster.latest(node, other) else { continue };
        assert!(
            matches!(state.as_str(), "alive" | "suspect"),
            "n{node} reports {other} as {state}"
        );
    }
}

#[test]
fn a_failed_chaos_run_keeps_the_files_of_its_nodes() {
    let sandbox = Sandbox::new();
    let history = sandbox.path("none/history.jsonl");
    let args =
        ["chaos", "--nodes", "2", "--faults", "kill", "--history", history.to_str().unwrap()];
    let output = sandbox.purlin(&args).env("TMPDIR", sandbox.path("")).output().unwrap();
    let (code, _, err) = code_and_output(&output);
    assert_eq!(code, Some(1), "{err}");
    let folder = err.lines().find_map(|line| line.strip_prefix("the nodes' files are in "));
    let log = Path::new(folder.unwrap_or_else(|| panic!("no folder: {err}"))).join("n1/log");
    assert!(log.exists(), "{err}");
}
