//! Tests that the commands leave records which `purlin review` finds after `kill -9`.

use std::time::Duration;

use nix::sys::signal::Signal;
use purlin::review::{Outcome, Report};

use crate::support::{Cluster, has_exited, wait_until};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether `purlin review` passes each check that depends on a record.
fn passed(cluster: &Cluster) -> Option<[bool; 4]> {
    let output = cluster.sandbox.run(&["review", "--output", "json"]);
    let report = Report::from_json(&output.stdout).ok()?;
    let ids = ["BACKUP-001", "BACKUP-002", "CHAOS-001", "RACE-001"];
    Some(ids.map(|id| report.finding(id).unwrap().outcome == Outcome::Pass))
}

#[test]
fn a_review_finds_backups_restore_tests_and_answers_after_a_kill() {
    let (mut prod, scratch) = (Cluster::start(2), Cluster::start(1));
    prod.sandbox.wait_for_output("kv put colour red", "");
    assert_eq!(wait_until("a report", TIMEOUT, || passed(&prod)), [false; 4]);

    let (file, token) = (scratch.sandbox.path("file"), prod.dir().join("admin.token"));
    prod.sandbox.wait_for_output(&format!("backup {}", file.display()), "wrote");
    prod.sandbox.expect_exit(0, "review answer RACE-001 yes --author ada");
    prod.sandbox.expect_exit(0, "review record chaos");
    let add = format!("context add prod {} --token-file {}", prod.url(1), token.display());
    scratch.sandbox.expect_exit(0, &add);
    scratch.sandbox.wait_for_output("kv ls", "");
    assert!(scratch.sandbox.expect_exit(1, "restore file --record-in prd").contains("--record-in"));
    scratch.sandbox.expect_exit(0, "restore file --record-in prod");

    for node in [1, 2] {
        let pid = prod.pid(node);
        prod.signal(node, Signal::SIGKILL);
        wait_until("the node to exit", TIMEOUT, || has_exited(pid).then_some(()));
        prod.start_node(node);
    }
    wait_until("all records", TIMEOUT, || passed(&prod).filter(|passed| *passed == [true; 4]));
}
