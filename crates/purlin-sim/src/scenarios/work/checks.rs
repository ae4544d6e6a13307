//! The guarantees of jobs, cron and sagas, as checks of a history against the stored jobs.
//!
//! # Source
//! Burrows 2006 (fencing tokens); Garcia-Molina and Salem 1987 (a saga runs all of its steps, or
//! some steps and then their compensations in reverse order).

use purlin::work::engine::JobState;

use super::{
    application::{
        GLOBAL_LIMIT, LIMITED, LOCAL_LIMIT, ORDER, PLAIN, RATE, RATE_PERIOD_MS, RATED, STEPS,
        TENANT_LIMIT, TICK_EVERY_MS,
    },
    history::{EnqueueOutcome, History, Run, StoredJob},
};

type Check = fn(&History, &[StoredJob]) -> Result<(), String>;

/// The engine's own check is last, so that a bug is reported by its visible effect.
const CHECKS: [(&str, Check); 8] = [
    ("an acknowledged write is stored once", stored_once),
    ("a job runs at least once", runs_at_least_once),
    ("only the latest claim commits", latest_claim_commits),
    ("concurrency limits hold", concurrency_limits),
    ("rate limits hold", rate_limit),
    ("each cron tick is enqueued once", each_tick_once),
    ("a saga commits or compensates in reverse", sagas),
    ("the engine's invariants hold", |history, _| {
        history.violations.first().cloned().map_or(Ok(()), Err)
    }),
];

/// Runs all checks and describes the first violation.
pub(super) fn check(history: &History, jobs: &[StoredJob]) -> Result<(), String> {
    CHECKS.iter().try_for_each(|(name, check)| {
        check(history, jobs).map_err(|seen| format!("violated: {name}: {seen}"))
    })
}

/// Checks that all work up to the final heal has ended. A job that has no lease, timer or signal to
/// wake it never passes this check.
pub(super) fn all_ended(history: &History, jobs: &[StoredJob]) -> Result<(), String> {
    let mut due = jobs.iter().filter(|job| job.tick <= Some(history.cron_until));
    if let Some(job) = due.find(|job| !job.state.is_ended()) {
        let runs: Vec<_> = history.runs_of(job.id).collect();
        return Err(format!("a job has not ended: {job:?} after {runs:?}"));
    }
    match jobs.iter().filter_map(|job| job.tick).max() {
        Some(last) if last + TICK_EVERY_MS > history.cron_until => Ok(()),
        last => Err(format!("the last cron tick before {} is {last:?}", history.cron_until)),
    }
}

fn stored_once(history: &History, jobs: &[StoredJob]) -> Result<(), String> {
    for (request, outcome) in history.requests.iter().enumerate() {
        let stored = jobs.iter().filter(|job| job.arguments.request == Some(request));
        let ids: Vec<_> = stored.map(|job| job.id).collect();
        let holds = match outcome {
            EnqueueOutcome::Done(id) => ids == [*id],
            EnqueueOutcome::NotDone => ids.is_empty(),
            EnqueueOutcome::Unknown => ids.len() <= 1,
        };
        if !holds {
            return Err(format!("request {request} was {outcome:?}, and its jobs are {ids:?}"));
        }
    }
    for (id, received) in &history.results {
        let stored = jobs.iter().find(|job| job.id == *id).and_then(|job| job.result);
        if stored != Some(*received) {
            return Err(format!("a client received {received} from job {id}, not {stored:?}"));
        }
    }
    Ok(())
}

fn runs_at_least_once(history: &History, jobs: &[StoredJob]) -> Result<(), String> {
    for job in jobs.iter().filter(|job| job.kind != ORDER && job.state.is_ended()) {
        let holds = match job.state {
            JobState::Completed => history.runs_of(job.id).next().is_some(),
            _ => job.parent.is_some_and(|parent| history.cancellations.contains(&parent)),
        };
        if !holds {
            let StoredJob { id, state, error, .. } = job;
            return Err(format!("job {id} is {state} without a successful run: {error:?}"));
        }
    }
    Ok(())
}

fn latest_claim_commits(history: &History, jobs: &[StoredJob]) -> Result<(), String> {
    let mut tokens: Vec<_> = history.runs.iter().map(|run| run.token).collect();
    tokens.sort_unstable();
    if let Some(pair) = tokens.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(format!("two runs had fencing token {}", pair[0]));
    }
    for job in jobs.iter().filter(|job| job.kind != ORDER && job.state == JobState::Completed) {
        let latest = history.runs_of(job.id).max_by_key(|run| run.token);
        if !latest.is_some_and(|run| run.succeeded && job.result == Some(run.token)) {
            let StoredJob { id, result, .. } = job;
            return Err(format!("job {id} has the result of token {result:?} after {latest:?}"));
        }
    }
    Ok(())
}

fn concurrency_limits(history: &History, _: &[StoredJob]) -> Result<(), String> {
    type SharesLimit = fn(&Run, &Run) -> bool;
    let limits: [(&str, u32, SharesLimit); 4] = [
        ("job", 1, |a, b| a.job == b.job),
        ("node", LOCAL_LIMIT, |a, b| a.kind == PLAIN && a.host == b.host),
        ("queue", GLOBAL_LIMIT, |a, _| a.kind == LIMITED),
        ("tenant", TENANT_LIMIT, |a, b| a.kind == LIMITED && a.tenant == b.tenant),
    ];
    for run in &history.runs {
        let overlaps = |it: &&Run| it.active.contains(&run.active.start) && it.kind == run.kind;
        for (scope, limit, shares) in limits {
            let running: Vec<_> =
                history.runs.iter().filter(overlaps).filter(|it| shares(run, it)).collect();
            if running.len() > limit as usize {
                return Err(format!("the limit of a {scope} is {limit}, but {running:?} overlap"));
            }
        }
    }
    Ok(())
}

/// Uses the stored times of the claims, because delayed replies can make handlers start together.
/// These are wall times, so the check needs exact clocks.
fn rate_limit(history: &History, jobs: &[StoredJob]) -> Result<(), String> {
    let rated = jobs.iter().filter(|job| job.kind == RATED && !history.clocks_jump);
    let mut starts: Vec<_> = rated.filter_map(|job| job.started_at).collect();
    starts.sort_unstable();
    let count = RATE as usize;
    match starts.windows(count + 1).find(|starts| starts[count] - starts[0] < RATE_PERIOD_MS) {
        Some(starts) => Err(format!("jobs started at {starts:?}, within {RATE_PERIOD_MS} ms")),
        None => Ok(()),
    }
}

fn each_tick_once(history: &History, jobs: &[StoredJob]) -> Result<(), String> {
    let mut ticks: Vec<_> = jobs.iter().filter_map(|job| job.tick).collect();
    ticks.sort_unstable();
    if ticks.first().copied() > history.cron_from.map(|from| from + TICK_EVERY_MS) {
        return Err(format!("the first tick after {:?} is {}", history.cron_from, ticks[0]));
    }
    match ticks.windows(2).find(|pair| pair[1] - pair[0] != TICK_EVERY_MS) {
        Some(pair) => Err(format!("tick {} follows tick {}", pair[1], pair[0])),
        None => Ok(()),
    }
}

fn sagas(history: &History, jobs: &[StoredJob]) -> Result<(), String> {
    let steps = |count| STEPS.iter().take(count).map(|(step, _)| *step);
    let undos = |count| STEPS.iter().take(count).rev().map(|(_, undo)| *undo);
    for saga in jobs.iter().filter(|job| job.kind == ORDER) {
        let mut effects: Vec<_> = history.effects.iter().filter(|it| it.saga == saga.id).collect();
        // A step may be repeated under the same key, but only until the next step starts.
        effects.dedup_by(|a, b| a.idempotency_key == b.idempotency_key);
        let names = || effects.iter().map(|effect| effect.name);
        let compensates = |count| names().eq(steps(count).chain(undos(count)));
        let declined = saga.arguments.declined_step;
        let holds = match saga.state {
            JobState::Completed => names().eq(steps(STEPS.len())),
            _ if history.cancellations.contains(&saga.id) => compensates(effects.len() / 2),
            _ => declined < STEPS.len() && compensates(declined),
        };
        let children = jobs.iter().filter(|job| job.parent == Some(saga.id)).count();
        if !holds || children > 1 {
            return Err(format!("{saga:?} has {children} children and the effects {effects:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
