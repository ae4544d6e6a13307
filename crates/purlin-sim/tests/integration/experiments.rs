//! Runs chaos experiments with the real driver and agents.

use purlin::chaos::{Driver, Experiment, LEASE, Report, Request, RunOptions, Verdict, scenario};
use purlin_sim::{
    Failure, World,
    condition::{converged, members},
    experiment::Runner,
    ms, secs,
};

const NAMES: [&str; 3] = ["n1", "n2", "n3"];
const ISOLATE_N3: &str = "[[fault]]\nkind='partition'\ntarget='n3'\nfor='5m'";
const ISOLATE_MAJORITY: &str = "limits.nodes=2\nsteady_state.tolerate='1s'\n\
    [[fault]]\nkind='partition'\ntarget=['n2','n3']\nfor='5m'";

fn three_nodes() -> Result<Runner, Failure> {
    Runner::cluster(1, 3, 3)
}

fn without_raft() -> Result<Runner, Failure> {
    let mut world = World::builder(1).latency(ms(10), ms(15)).build();
    for name in NAMES {
        world.start_with(name, |node| node.set("chaos.allow", "true"))?;
    }
    world.until(members(NAMES), secs(10))?;
    Ok(Runner::new(world))
}

fn run(runner: &mut Runner, file: &str, force: bool) -> Result<Report, Failure> {
    let mut options = RunOptions::default();
    options.force = force;
    runner.run(Experiment::parse(file).expect("the file is valid"), options, |_| {})
}

fn passes(runner: &mut Runner, file: &str, evidence: &[&str]) -> Result<(), Failure> {
    let report = run(runner, file, false)?;
    let shown = format!("{report:#?}");
    assert!(
        report.verdict == Verdict::Passed && evidence.iter().all(|it| shown.contains(it)),
        "{shown}"
    );
    Ok(())
}

/// Runs a scenario with shorter faults and fewer clients, because Raft is slow in a debug build.
fn scenario_passes(name: &str, evidence: &[&str]) -> Result<(), Failure> {
    let lines =
        scenario(name).expect("it is built in").lines().map(|line| match line.split_once(" = ") {
            Some(("for", _)) if name == "zone-loss" => "for = '3s'",
            Some(("for", _)) => "for = '2s'",
            Some(("clients", _)) => "clients = 20",
            _ => line,
        });
    passes(&mut three_nodes()?, &lines.collect::<Vec<_>>().join("\n"), evidence)
}

/// Runs `file` until its first fault has been active for `seconds`.
fn begin(runner: &mut Runner, file: &str, seconds: u64) -> Result<Driver, Failure> {
    let mut driver =
        runner.driver(Experiment::parse(file).expect("the file is valid"), RunOptions::default());
    let mut began = runner.world.now();
    while runner.world.now() < began + secs(seconds) {
        assert!(runner.step(&mut driver)?.is_some(), "{}", driver.report());
        if driver.report().steps.is_empty() {
            began = runner.world.now();
        }
    }
    Ok(driver)
}

fn finish(runner: &mut Runner, mut driver: Driver) -> Result<Verdict, Failure> {
    while runner.step(&mut driver)?.is_some() {}
    Ok(driver.report().verdict)
}

fn is_n3_partitioned(runner: &Runner) -> bool {
    runner.world.at("n3", |node| node.transport().faults().rules().is_empty()) == Some(false)
}

#[test]
fn split_brain_leaves_writes_to_the_majority() -> Result<(), Failure> {
    scenario_passes("split-brain", &["messages dropped", "the leader changed"])
}

#[test]
fn a_one_way_leader_is_replaced() -> Result<(), Failure> {
    scenario_passes("one-way-leader", &["the leader changed"])
}

#[test]
fn a_slow_node_does_not_stop_the_others() -> Result<(), Failure> {
    scenario_passes("slow-node", &["messages delayed"])
}

#[test]
fn a_poison_message_crashes_only_its_consumer() -> Result<(), Failure> {
    scenario_passes("poison-message", &["consumer crashes, 2 other messages handled"])
}

#[test]
fn a_thundering_herd_is_served() -> Result<(), Failure> {
    scenario_passes("thundering-herd", &["writes in waves, 0 failed"])
}

#[test]
fn a_rolling_restart_includes_the_relaying_node() -> Result<(), Failure> {
    scenario_passes("rolling-restart", &["n1: is back", "n3: is back"])
}

#[test]
fn the_other_zones_serve_after_a_zone_loss() -> Result<(), Failure> {
    scenario_passes("zone-loss", &["the leader changed"])
}

#[test]
fn a_clock_jump_stops_no_node() -> Result<(), Failure> {
    scenario_passes("clock-jump", &["readings of the wall clock shifted"])
}

#[test]
fn the_faults_that_no_scenario_uses_take_effect_and_heal() -> Result<(), Failure> {
    let faults = [
        "kind='pause'\nfor='2s'",
        "kind='kill'",
        "kind='disk'\nfor='2s'",
        "kind='disk'\nfail='flush'\nfor='2s'",
        "kind='fail_calls'\nfor='1s'",
        "kind='loss'\npercent=50\nfor='1s'",
        "kind='partition'\npeers='n2'\nchannel='rpc'\nfor='1s'",
        "kind='poison'\ntopic='orders'\npayload='{'\nfor='1s'",
    ];
    let file = faults.map(|keys| format!("[[fault]]\ntarget='n1'\n{keys}\n")).concat();
    let mut runner = three_nodes()?;
    let _subscription = runner.world.at("n2", |node| node.pubsub().subscribe("orders").unwrap());
    passes(
        &mut runner,
        &file,
        &["ran no task for 20", "disk operations failed", "sent to subscribers"],
    )
}

#[test]
fn writes_under_a_clock_offset_converge_after_healing() -> Result<(), Failure> {
    let file = "limits.nodes=2\n[[fault]]\nkind='clock'\ntarget='n2'\noffset='+3s'\nfor='3s'\n\
        [[fault]]\nkind='clock'\ntarget='n3'\noffset='-1h'\ntogether=true";
    let mut runner = without_raft()?;
    let driver = begin(&mut runner, file, 2)?;
    let wall = |name| runner.world.at(name, |node| node.clock().wall().as_millis()).unwrap();
    assert_eq!(wall("n2") - wall("n3"), 3_603_000);
    for name in NAMES {
        runner.world.at(name, |node| node.crdt().put(name, "during", None).unwrap());
    }
    assert_eq!(finish(&mut runner, driver)?, Verdict::Passed);
    let world = runner.world.crash("n2").restart("n2")?;
    let written = world.at("n2", |node| node.crdt().put("n3", "after", None).unwrap()).unwrap();
    let now = world.at("n1", |node| node.clock().wall()).unwrap();
    assert!(written.millis().as_millis() < now.as_millis() + 10_000, "other nodes accept it");
    world.until(converged(), secs(60)).map(drop)
}

#[test]
fn a_fault_that_the_cluster_would_not_survive_is_refused() -> Result<(), Failure> {
    let report = run(&mut three_nodes()?, ISOLATE_MAJORITY, false)?;
    assert!(
        report.verdict == Verdict::Refused && report.to_string().contains("QUORUM-"),
        "{report}"
    );
    Ok(())
}

#[test]
fn a_violated_steady_state_aborts_and_heals() -> Result<(), Failure> {
    let report = run(&mut three_nodes()?, ISOLATE_MAJORITY, true)?;
    assert_eq!(report.verdict, Verdict::Aborted, "{report}");
    assert!(report.steps[0].recovery_ms.is_some() && report.lasted_ms < 30_000, "{report:?}");
    Ok(())
}

#[test]
fn a_target_without_chaos_allow_is_refused() -> Result<(), Failure> {
    let mut world = World::new(1);
    world.start_with("n1", |node| node.set("chaos.allow", "true"))?.start("n3")?;
    world.until(members(["n1", "n3"]), secs(10))?;
    let report = run(&mut Runner::new(world), ISOLATE_N3, true)?;
    assert!(report.to_string().contains("was refused: n3 does not allow"), "{report}");
    Ok(())
}

#[test]
fn the_cluster_heals_when_the_driver_dies() -> Result<(), Failure> {
    let mut runner = without_raft()?;
    begin(&mut runner, ISOLATE_N3, LEASE.as_secs() + 2)?;
    assert!(is_n3_partitioned(&runner), "renewals cross the partition");
    runner.world.run_for(LEASE + secs(1))?;
    assert!(!is_n3_partitioned(&runner));
    runner.world.until(members(NAMES), secs(20)).map(drop)
}

#[test]
fn a_fault_begins_and_expires_with_full_disks() -> Result<(), Failure> {
    let mut runner = without_raft()?;
    crate::full_disks::stay_full(&mut runner.world);
    begin(&mut runner, ISOLATE_N3, LEASE.as_secs() + 2)?;
    assert!(is_n3_partitioned(&runner));
    runner.world.run_for(LEASE + secs(1))?;
    assert!(!is_n3_partitioned(&runner));
    Ok(())
}

#[test]
fn the_cluster_heals_when_the_relaying_node_dies() -> Result<(), Failure> {
    let mut runner = without_raft()?;
    let driver = begin(&mut runner, ISOLATE_N3, 1)?;
    runner.world.crash("n1");
    assert_eq!(finish(&mut runner, driver)?, Verdict::Unknown);
    assert!(!is_n3_partitioned(&runner));
    Ok(())
}

#[test]
fn healing_through_another_node_ends_the_experiment() -> Result<(), Failure> {
    let mut runner = without_raft()?;
    let driver = begin(&mut runner, ISOLATE_N3, 1)?;
    runner.world.on("n2", async |node| node.chaos().unwrap().relay(Request::heal()).await)?;
    assert!(!is_n3_partitioned(&runner));
    assert_eq!(finish(&mut runner, driver)?, Verdict::Interrupted);
    Ok(())
}

#[test]
fn a_seed_reproduces_an_experiment() -> Result<(), Failure> {
    let file = "[[fault]]\nkind='loss'\ntarget='n2'\npercent=10\nfor='2s'";
    let report = run(&mut without_raft()?, file, false)?;
    assert_eq!(report.steps.len(), 1, "{report}");
    assert_eq!(run(&mut without_raft()?, file, false)?, report);
    Ok(())
}
