//! The drill's share of the suite: what must hold today, and the known faults as expected failures.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock, OnceLock},
};

use clap::ValueEnum as _;
use drill::{Action, KNOWN, Known, Lacks, Programs, RunReport, Runner, Violation, WORKLOADS};
use parking_lot::Mutex;
use purlin::{DevAuthority, Node};

/// The seeds that may miss a known fault, because a change of Purlin has changed the timing.
const TRIES: u64 = 10;

fn simulate(seed: u64, schedule: &str) -> RunReport {
    let schedule = schedule.parse().expect("the schedule is valid");
    Runner::default().run(seed, &schedule).expect("there is a temporary folder")
}

fn is_required(variable: &str) -> bool {
    std::env::var_os(variable).is_some()
}

fn assert_holds(report: &RunReport) {
    assert_eq!(report.findings, [], "{}", report.log.join("\n"));
    let needs_go =
        |it: &String| it.contains("needs Go") && !is_required("PURLIN_PORCUPINE_REQUIRED");
    assert!(report.unchecked.iter().all(needs_go), "{:?}", report.unchecked);
}

#[test]
fn the_shop_survives_each_action_without_a_known_fault() {
    let report = simulate(
        1,
        "0:restart:1 200:backup:2 300:crash:3 500:reshard:4 500:replace-machine:5 100:partition:6 \
         2000:pause:7 1000:full-disk:8 1000:power-cut:9 0:handover:10",
    );
    assert_holds(&report);
    // Programs run only on processes.
    let is_used = |at: &usize| {
        Action::value_variants()
            .iter()
            .any(|action| report.coverage.of(*action).is_some_and(|counts| counts[*at] > 0))
    };
    let idle = (0..WORKLOADS.len()).filter(|at| !is_used(at)).map(|at| WORKLOADS[at]);
    assert_eq!(Vec::from_iter(idle), ["programs"], "{}", report.coverage);
}

#[test]
fn both_checkers_reject_stale_reads() {
    let control = Runner { has_stale_reads: true, ..Runner::default() };
    let report = control.run(1, &"0:partition:1".parse().unwrap()).unwrap();
    let rejects =
        |judge| report.findings.iter().any(|it| it.has((Violation::NotLinearizable, judge)));
    assert!(rejects("Purlin's checker"), "{:?}", report.findings);
    assert!(
        rejects("Porcupine") || !is_required("PURLIN_PORCUPINE_REQUIRED"),
        "{:?}",
        report.unchecked
    );
}

#[test]
fn the_shop_survives_a_machine_that_the_autopilot_replaces() {
    assert_holds(&simulate(1, "0:lose-machine:1"));
}

#[test]
fn the_shop_survives_lost_machines_that_return_after_a_recovery() {
    assert_holds(&simulate(3, "3500:lose-and-return:3"));
    // The second partition hides the survivor during its recovery.
    let schedule =
        "258:replace-all-disks:494 2525:lose-and-return:180 3105:partition:744 1710:partition:454";
    assert_holds(&simulate(729, schedule));
    // One node's logs of the lost shards are discarded while the others still run them.
    let schedule =
        "283:lose-machine:436 1970:lose-and-return:438 1105:power-cut:947 317:power-cut:912";
    assert_holds(&simulate(417, schedule));
}

#[test]
fn no_reader_or_sink_skips_an_event_after_a_recovery_or_a_restore() {
    for (seed, schedule) in
        [(1, "167:partition:457 1013:lose-majority:373"), (2, "2500:backup:178 153:restore:320")]
    {
        let findings = simulate(seed, schedule).findings;
        let has = |violation| findings.iter().any(|it| it.has((violation, "")));
        assert!(!has(Violation::ReaderSkipped) && !has(Violation::SinkSkipped), "{findings:?}");
    }
}

#[test]
fn a_voter_that_crashes_at_the_start_of_a_restore_rejoins() {
    let findings = simulate(16, "312:restore:578 223:crash:550 2713:crash:885").findings;
    assert!(!findings.iter().any(|it| it.has((Violation::Outage, ""))), "{findings:?}");
}

#[test]
fn a_node_that_is_ready_before_it_votes_is_detected() {
    let control = Runner { is_ready_early: true, ..Runner::default() };
    // With these choices the operator does not drain, so only readiness protects the votes.
    let report = control.run(1, &"0:replace-all-disks:4".parse().unwrap()).unwrap();
    let is_lost = report.findings.iter().any(|it| it.has((Violation::Outage, "no majority")));
    assert!(is_lost, "{:?}", report.findings);
}

/// The findings of a restore that has an effect without its cause.
fn torn_findings(runner: &Runner, seed: u64, schedule: &str) -> Vec<String> {
    let torn = [
        Violation::EventWithoutJob,
        Violation::EffectWithoutEvent,
        Violation::TornStream,
        Violation::LostWrite,
    ];
    let report = runner.run(seed, &schedule.parse().expect("a valid schedule"));
    let findings = report.expect("the simulator needs only a folder").findings.into_iter();
    findings.filter(|it| torn.contains(&it.violation)).map(|it| format!("{it:?}")).collect()
}

#[test]
fn a_backup_under_load_is_of_one_moment() {
    for (seed, schedule) in
        [(2, "2500:backup:178 153:restore:320"), (1, "0:restore:1 300:handover:1")]
    {
        assert_eq!(torn_findings(&Runner::default(), seed, schedule), [""; 0]);
    }
}

#[test]
fn a_backup_that_cuts_each_group_at_another_moment_is_detected() {
    let control = Runner { cuts_independently: true, ..Runner::default() };
    assert_ne!(torn_findings(&control, 2, "2500:backup:178 153:restore:320"), [""; 0]);
}

#[test]
fn a_seed_gives_the_same_run_twice() {
    let run = || simulate(3, "0:backup:1 100:restart:2");
    assert_eq!(run(), run());
}

#[test]
fn the_shop_survives_new_keys_and_a_power_cut_on_processes() {
    let disks = Lacks::find().disks;
    assert!(disks.is_none() || !is_required("PURLIN_POWER_CUTS_REQUIRED"), "{disks:?}");
    let programs = Programs { current: env!("CARGO_BIN_EXE_drill").into(), earlier: None };
    let runner = Runner { programs: Some(programs), ..Runner::default() };
    let report =
        runner.run(1, &"0:rotate-keys:1 200:backup:2 4000:power-cut:3".parse().unwrap()).unwrap();
    assert_holds(&report);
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
    // `replicas` carries the sets of other capabilities, and the records of `review` describe one cluster.
    const STORE_NOTHING: [&str; 9] = [
        "beam",
        "chaos",
        "discovery",
        "health",
        "names",
        "pubsub",
        "replicas",
        "review",
        "work-external",
    ];
    let node = Node::builder().name("n1").dev(&DevAuthority::new().unwrap()).start().await.unwrap();
    let decided = BTreeSet::from_iter([&WORKLOADS[..], &STORE_NOTHING].concat());
    let names = node.host().declarations().map(|it| it.name);
    let undecided: Vec<_> = names.filter(|name| !decided.contains(name)).collect();
    assert_eq!(undecided, [""; 0], "give each a workload in the shop");
    node.shutdown().await;
}
