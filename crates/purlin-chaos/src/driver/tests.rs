use super::*;
use crate::protocol::{AgentStatus, MemberStatus, Tally};

const PARTITION: &str = "[[fault]]\nkind='partition'\nfor='2s'\ntarget='leader'\n";

/// The reply of five healthy nodes, on which every fault has an effect. The leader is n2.
fn healthy(request: &Request) -> Status {
    let tally = Tally { done: 9, streak: 9, ..Tally::default() };
    let mut agent = AgentStatus {
        has_raft: true,
        controls_process: true,
        leader: Some("n2".to_owned()),
        is_target: true,
        probes: vec![tally.clone(); 3],
        effects: vec![tally],
        ..AgentStatus::default()
    };
    if let Command::Hold(phase) = &request.command {
        agent.phase = Some((phase.run, phase.number));
    }
    let member = |number: u32| MemberStatus {
        name: format!("n{number}"),
        zone: Some(format!("z{}", number % 3)),
        is_up: true,
        allows_chaos: true,
        agent: Some(agent.clone()),
    };
    Status { node: "n1".to_owned(), members: (1..=5).map(member).collect(), ..Status::default() }
}

/// Runs `file` with one reply per second. `change` edits each reply.
fn run(file: &str, change: impl Fn(Stage, &mut Status)) -> Report {
    let (experiment, mut now) = (Experiment::parse(file).unwrap(), Instant::ZERO);
    let mut driver = Driver::new(experiment, RunOptions::default(), 7, now);
    while let Some(request) = driver.request() {
        let mut status = healthy(&request);
        change(driver.stage, &mut status);
        now = now + Duration::from_secs(1);
        driver.step(now, Ok(&status));
    }
    driver.run.report
}

fn agent(status: &mut Status, number: usize) -> &mut AgentStatus {
    status.members[number - 1].agent.as_mut().unwrap()
}

#[track_caller]
fn assert_ends(report: &Report, verdict: Verdict, why: &str) {
    assert!(report.verdict == verdict && report.to_string().contains(why), "{report}");
}

#[test]
fn selectors_resolve_to_node_names() {
    for (selector, expected) in [
        ("n3", "n3"),
        ("leader", "n2"),
        ("follower", "n5"),
        ("minority", "n2 n5"),
        ("zone", "n2 n5"),
        ("zone:z1", "n1 n4"),
    ] {
        let report = run(&PARTITION.replace("leader", selector), |_, _| {});
        assert_eq!(report.steps[0].targets.join(" "), expected);
    }
}

#[test]
fn a_plan_beyond_its_limits_is_refused() {
    for (from, to, why) in
        [("leader", "all", "`limits.nodes` allows 2"), ("2s", "1h", "`limits.duration`")]
    {
        assert_ends(&run(&PARTITION.replace(from, to), |_, _| {}), Verdict::Refused, why);
    }
}

#[test]
fn a_second_experiment_is_refused_even_if_both_start_at_once() {
    for when in [Stage::Survey, Stage::Baseline] {
        let report = run(PARTITION, |stage, status| {
            if stage == when {
                agent(status, 4).experiment = Some("other".to_owned());
                agent(status, 4).phase = Some((8, 1));
            }
        });
        assert_ends(&report, Verdict::Refused, "\"other\" is running");
    }
}

#[test]
fn the_stage_of_a_failing_probe_decides_the_verdict() {
    for (when, verdict) in [
        (Stage::Baseline, Verdict::Refused),
        (Stage::Inject, Verdict::Aborted),
        (Stage::Recover, Verdict::NotRecovered),
    ] {
        let report = run(PARTITION, |stage, status| {
            if stage == when {
                agent(status, 3).probes[2] = Tally { outage_ms: 9_000, ..Tally::default() };
            }
        });
        assert_ends(&report, verdict, "the probe `write`");
    }
}

#[test]
fn a_fault_without_its_effect_does_not_pass() {
    let report = run(PARTITION, |_, status| agent(status, 2).effects[0].done = 0);
    assert_ends(&report, Verdict::NoEffect, "affected nothing");
    let report = run(&format!("{PARTITION}breaks='write'"), |_, _| {});
    assert_ends(&report, Verdict::NoEffect, "`write` still succeeds on n2");
}

#[test]
fn a_step_is_checked_again_when_its_targets_change() {
    let report = run(&PARTITION.repeat(2), |stage, status| match stage {
        Stage::Recover => agent(status, 1).leader = Some("n3".to_owned()),
        Stage::Recheck => status.danger = Some("n3 has the only copy".to_owned()),
        _ => {}
    });
    assert_ends(&report, Verdict::Interrupted, "n3 has the only copy");
}

#[test]
fn a_rolling_restart_stops_at_the_first_node_that_stays_down() {
    let report = run(crate::scenario("rolling-restart").unwrap(), |_, _| {});
    assert_ends(&report, Verdict::NotRecovered, "n1 did not come back");
    assert_eq!(report.steps.len(), 1);
}

#[test]
fn a_run_ends_at_its_time_limit() {
    let report = run(&format!("{PARTITION}[limits]\nduration='3s'"), |_, _| {});
    assert_ends(&report, Verdict::Interrupted, "exceeded `limits.duration`");
}
