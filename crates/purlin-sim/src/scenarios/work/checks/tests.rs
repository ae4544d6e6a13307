//! Forged histories that the checks must reject.

use super::{
    super::{application::Arguments, history::Effect},
    *,
};

/// Returns a correct history: jobs 0 to 3 run in turn, and saga 4 fails at its last step.
fn correct() -> (History, Vec<StoredJob>) {
    let job = |id| StoredJob {
        id,
        state: JobState::Completed,
        result: Some(id),
        started_at: Some(id),
        tick: Some(id * TICK_EVERY_MS),
        ..StoredJob::default()
    };
    let run = |job: u64| {
        let active = job.into()..u128::from(job) + 1;
        Run { job, token: job, active, succeeded: true, ..Run::default() }
    };
    let effect =
        |name: &'static str| Effect { saga: 4, token: 9, name, idempotency_key: name.into() };
    let history = History {
        requests: vec![EnqueueOutcome::Done(4)],
        runs: (0..4).map(run).collect(),
        effects: ["create", "reserve", "reserve", "release", "delete"].map(effect).into(),
        cron_from: Some(0),
        cron_until: 4 * TICK_EVERY_MS,
        ..History::default()
    };
    let arguments = Arguments { request: Some(0), tenant: 0, declined_step: 2 };
    let saga = StoredJob { kind: ORDER.into(), state: JobState::Discarded, arguments, ..job(4) };
    (history, (0..4).map(job).chain([saga]).collect())
}

fn overlap(runs: &mut [Run], kind: &str) {
    for run in runs {
        (run.kind, run.active) = (kind.to_owned(), 0..9);
    }
}

#[test]
fn each_forged_history_is_rejected_by_its_check() {
    type Forgery = fn(&mut History, &mut Vec<StoredJob>);
    let forgeries: &[(&str, Forgery)] = &[
        ("has not ended", |_, jobs| jobs[0].state = JobState::Running),
        ("last cron tick", |history, _| history.cron_until += TICK_EVERY_MS),
        ("stored once", |history, _| history.requests.push(EnqueueOutcome::Done(7))),
        ("stored once", |history, _| history.requests[0] = EnqueueOutcome::NotDone),
        ("stored once", |_, jobs| jobs[0].arguments.request = Some(0)),
        ("stored once", |history, _| history.results.push((1, 7))),
        ("at least once", |history, _| history.runs.truncate(3)),
        ("at least once", |_, jobs| jobs[0].state = JobState::Discarded),
        ("latest claim", |history, _| history.runs.push(Run { token: 8, ..Run::default() })),
        ("two runs", |history, _| history.runs.push(Run::default())),
        ("of a node", |history, _| overlap(&mut history.runs[..3], PLAIN)),
        ("of a tenant", |history, _| overlap(&mut history.runs[..3], LIMITED)),
        ("of a queue", |history, _| overlap(&mut history.runs, LIMITED)),
        ("rate limits", |_, jobs| jobs[..3].iter_mut().for_each(|job| job.kind = RATED.into())),
        ("follows tick", |_, jobs| jobs[1].tick = None),
        ("follows tick", |_, jobs| jobs[0].tick = jobs[1].tick),
        ("a saga", |history, _| history.effects.truncate(4)),
        ("a saga", |history, _| history.effects.swap(3, 4)),
        ("a saga", |history, _| history.effects[2].idempotency_key.push('2')),
        ("a saga", |_, jobs| jobs[4].state = JobState::Completed),
        ("invariants", |history, _| history.violations.push("job 1 has no timer".into())),
    ];
    let verdict = |forge: Forgery| {
        let (mut history, mut jobs) = correct();
        forge(&mut history, &mut jobs);
        all_ended(&history, &jobs).and_then(|()| check(&history, &jobs))
    };
    assert_eq!(verdict(|_, _| {}), Ok(()));
    for (expected, forge) in forgeries {
        let violation = verdict(*forge).expect_err(expected);
        assert!(violation.contains(expected), "{expected}: {violation}");
    }
}
