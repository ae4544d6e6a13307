//! The drill's share of the suite: what must hold today, and the known faults as expected failures.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock, OnceLock},
};

use drill::{Action, KNOWN, Known, RunReport, Runner, WORKLOADS};
use parking_lot::Mutex;
use purlin::{DevAuthority, Node};

/// The seeds that may miss a known fault, because a change of Purlin has changed the timing.
const TRIES: u64 = 10;

fn simulate(seed: u64, schedule: &str) -> RunReport {
    let schedule = schedule.parse().expect("the schedule is valid");
    Runner::default().run(seed, &schedule).expect("there is a temporary folder")
}

fn assert_holds(report: &RunReport) {
    assert_eq!(report.findings, [], "{}", report.log.join("\n"));
}

#[test]
fn the_shop_survives_each_action_without_a_known_fault() {
    let report = simulate(
        1,
        "0:restart:1 200:backup:2 300:crash:3 500:reshard:4 500:replace-machine:5 100:partition:6 \
         2000:pause:7 1000:full-disk:8 1000:power-cut:9",
    );
    assert_holds(&report);
    let during_a_crash = report.coverage.of(Action::Crash).unwrap();
    assert!(!during_a_crash.contains(&0), "a workload is idle:\n{}", report.coverage);
}

#[test]
fn a_seed_gives_the_same_run_twice() {
    let run = || simulate(3, "0:backup:1 100:restart:2");
    assert_eq!(run(), run());
}

#[test]
fn the_shop_survives_a_restart_and_a_crash_on_processes() {
    let runner = Runner { binary: Some(env!("CARGO_BIN_EXE_drill").into()), is_verbose: false };
    assert_holds(
        &runner.run(1, &"0:restart:1 200:backup:2 2000:crash:3".parse().unwrap()).unwrap(),
    );
}

/// Fails unless the drill still finds `known`. Faults with one replay share its runs.
fn assert_is_found(known: &Known) {
    type Runs = BTreeMap<(&'static str, u64), Arc<OnceLock<RunReport>>>;
    static RUNS: LazyLock<Mutex<Runs>> = LazyLock::new(Mutex::default);
    let (schedule, first) = known.replay;
    // Odd and even seeds have different loads.
    let is_found = (0..TRIES).map(|it| first + 2 * it).any(|seed| {
        let run = Arc::clone(RUNS.lock().entry((schedule, seed)).or_default());
        run.get_or_init(|| simulate(seed, schedule))
            .findings
            .iter()
            .any(|it| it.has(known.signs[0]))
    });
    assert!(
        is_found,
        "no longer found: {}. If it is fixed, delete it from drill/src/known.rs and docs/known-faults.md. \
         Otherwise find a seed with: cargo xtask drill --simulate --seeds 100 --schedule '{schedule}'",
        known.fault
    );
}

#[test]
fn the_known_faults_of_a_restore_are_still_found() {
    KNOWN.iter().filter(|it| it.actions == [Action::Restore]).for_each(assert_is_found);
}

#[test]
fn the_other_known_faults_are_still_found() {
    KNOWN.iter().filter(|it| it.actions != [Action::Restore]).for_each(assert_is_found);
}

#[test]
fn each_known_fault_has_its_row_in_the_manual() {
    let page = include_str!("../../docs/known-faults.md");
    for Known { fault, .. } in KNOWN {
        assert!(page.contains(&format!("\n| {fault} |")), "{fault}");
    }
}

#[tokio::test]
async fn each_capability_that_stores_data_has_a_workload() {
    const STORE_NOTHING: [&str; 8] =
        ["beam", "chaos", "discovery", "health", "names", "pubsub", "review", "work-external"];
    // This list must only shrink.
    const STILL_WITHOUT: [&str; 6] =
        ["cells", "data", "flags", "programs", "replicas", "supervisor"];
    let node = Node::builder().name("n1").dev(&DevAuthority::new().unwrap()).start().await.unwrap();
    let decided = BTreeSet::from_iter([&WORKLOADS[..], &STORE_NOTHING, &STILL_WITHOUT].concat());
    let names = node.host().declarations().map(|it| it.name);
    let undecided: Vec<_> = names.filter(|name| !decided.contains(name)).collect();
    assert_eq!(undecided, [""; 0], "give each a workload in the shop");
    node.shutdown().await;
}
