//! `purlin jobs`, `cron` and `workflows` against a node that runs the sample work file.

use std::fs;

use crate::support::{Cluster, Sandbox};

fn start() -> Cluster {
    let work = concat!(env!("CARGO_MANIFEST_DIR"), "/../purlin-work-external/work.toml");
    let cluster = Cluster::start_with(Sandbox::new(), 1, &["--work", work]);
    cluster.sandbox.wait_for_output("jobs kinds", "order");
    cluster.sandbox.wait_for_output("cron ls", "Europe/Berlin");
    cluster
}

#[test]
fn the_exit_code_of_a_wait_is_the_outcome_of_the_job() {
    let cluster = start();
    let user = &cluster.sandbox;
    let result = user.expect_exit(0, r#"jobs enqueue hello {"name":"Ada"} --wait 2m"#);
    assert_eq!(result, r#""Hello, Ada""#);
    assert!(user.expect_exit(1, "jobs enqueue flaky --tries 1 --wait 2m").contains("discarded"));
    assert!(
        user.expect_exit(3, "jobs enqueue helo --wait 0s").contains(r#"did you mean "hello"?"#)
    );

    user.expect_exit(0, r#"workflows start order {"item":"lamp","card":"declined"} --unique 7"#);
    user.expect_exit(0, "workflows signal order:7 approved");
    assert!(user.expect_exit(1, "workflows show order:7 --wait 2m").contains("card declined"));
    assert!(user.expect_exit(0, "workflows show order:7").contains("released reservation"));
}

#[test]
fn a_repeated_file_is_enqueued_once() {
    let cluster = start();
    let user = &cluster.sandbox;
    let lines = "\u{feff}".to_owned() + &"{\"name\": \"Ada\"}\r\n".repeat(1_001);
    let command = "jobs enqueue hello --file names.jsonl --after 9h --tag new";
    fs::write(user.path("names.jsonl"), format!("{lines}{{name}}")).unwrap();
    assert!(user.expect_exit(1, command).contains("line 1002"));
    fs::write(user.path("names.jsonl"), lines).unwrap();
    for _ in 0..2 {
        user.expect_exit(0, &format!("{command} --idempotency-key k"));
    }
    let listed = user.expect_exit(0, "jobs ls --tag new --all --json");
    assert_eq!(listed.matches(r#""state":"scheduled""#).count(), 1_001);
    assert_eq!(user.expect_exit(0, "jobs cancel --arg name=Bob"), "cancelled 0 jobs");
    assert_eq!(user.expect_exit(0, "jobs cancel --tag new"), "cancelled 1001 jobs");
}
