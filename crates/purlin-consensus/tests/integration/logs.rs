//! The logs of a program with a plain subscriber. A subscriber is global, so each test has its own
//! process.

use std::fs;

use purlin_fixtures::in_own_process;

use super::*;

/// Returns the lines that three voters log at `info` while they start, write, change their leader
/// and members, and stop.
fn logged_lines() -> Vec<String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    tracing_subscriber::fmt().with_ansi(false).with_writer(file.reopen().unwrap()).init();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.unwrap().block_on(Box::pin(async {
        let mut world = TestCluster::of(3, 3).await;
        world.add(0, 1).await;
        let next = world.nodes[(world.leader().await + 1) % 3].name.clone();
        let raft = &world.nodes[0].raft;
        until_done("leadership is transferred", || raft.transfer("main", &next, TIMEOUT)).await;
        world.set_members(0, &names(["n1", "n2"]), &BTreeSet::new()).await;
        world.kill(&name("n1")).await;
    }));
    fs::read_to_string(&file).unwrap().lines().map(str::to_owned).collect()
}

fn is_engine_noise(line: &str) -> bool {
    line.contains(" openraft::") && !line.contains("ERROR")
}

#[test]
fn a_plain_subscriber_receives_only_the_errors_of_the_engine() {
    in_own_process("logs::a_plain_subscriber_receives_only_the_errors_of_the_engine", || {
        let lines = logged_lines();
        assert!(!lines.iter().any(|line| is_engine_noise(line)), "{lines:#?}");
        let is_of_machine = |line: &String| line.contains("apply: ") && line.contains("added");
        assert!(lines.iter().any(is_of_machine), "{lines:#?}");
    });
}

#[test]
fn the_logs_of_the_engine_can_be_turned_on() {
    in_own_process("logs::the_logs_of_the_engine_can_be_turned_on", || {
        purlin_consensus::show_engine_logs();
        let lines = logged_lines();
        assert!(lines.iter().any(|line| is_engine_noise(line)));
    });
}
