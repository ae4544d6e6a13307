//! Cron entries, and the choice of the ticks to enqueue.

use purlin_work_engine::{Command, CronSpec, CronView, Query, QueryResult, cron::Schedule};
use serde::Serialize;

use crate::{Missed, Work, WorkError, enqueue::Draft};

/// [`Missed::Skip`] still runs a tick that is this late, so that a leader change skips nothing.
const LATENESS_MS_MAX: u64 = 60_000;
const TICKS_PER_COMMAND_MAX: usize = 100;

/// A job that is enqueued on a schedule.
///
/// # Guarantees
/// The next tick is stored, so a restart does not move it. Each tick is enqueued at most once,
/// however many nodes have the entry. After the clock jumps back, the entry waits for that tick.
#[derive(Debug, Clone)]
#[must_use]
pub struct Cron {
    name: String,
    expression: String,
    zone: String,
    missed: Missed,
    job: Box<Draft>,
}

impl Cron {
    /// Creates the entry `name`, which enqueues a job of `kind` with the arguments `{}`.
    ///
    /// `expression` has five fields, or six with seconds first, or is a name such as `@hourly`.
    pub fn new(
        name: impl Into<String>,
        expression: impl Into<String>,
        kind: impl AsRef<str>,
    ) -> Self {
        Self {
            name: name.into(),
            expression: expression.into(),
            zone: String::new(),
            missed: Missed::default(),
            job: Draft::new(kind.as_ref(), Ok("{}".into())),
        }
    }

    /// Sets the time zone, such as `Europe/Berlin`. The default is UTC.
    pub fn zone(self, zone: impl Into<String>) -> Self {
        Self { zone: zone.into(), ..self }
    }

    /// Sets what happens to ticks that passed during an outage or a clock jump. By default one job
    /// runs. [`Missed::Skip`] runs the latest tick only if it is at most a minute late.
    pub fn missed(self, missed: Missed) -> Self {
        Self { missed, ..self }
    }

    /// Sets the arguments of each job.
    pub fn args(mut self, args: &(impl Serialize + ?Sized)) -> Self {
        self.job.set_args(crate::json::to_string(args));
        self
    }

    pub(crate) fn schedule(&self) -> Result<Schedule, WorkError> {
        parse(&self.name, &self.expression, &self.zone)
    }
}

impl Work {
    /// Adds or updates a cron entry. It fires while any node has a handler for its kind, until
    /// [`Work::remove_cron`].
    ///
    /// # Errors
    /// The schedule is invalid, or the store is unreachable. Safe to repeat.
    pub async fn put_cron(&self, cron: Cron) -> Result<(), WorkError> {
        let schedule = cron.schedule()?;
        let Cron { name, expression, zone, missed, job } = cron;
        let job = job.build(self, &mut Vec::new()).await?;
        // The store's clock fires the ticks, and this node's clock may differ from it.
        let next_at = schedule.next_after(self.duties(None).await?.now.wall_ms);
        let cron = Box::new(CronSpec { name, expression, zone, missed, job });
        self.execute(Command::PutCron { cron, next_at }).await.map(drop)
    }

    /// Removes a cron entry, if it exists. Its enqueued jobs remain.
    pub async fn remove_cron(&self, name: &str) -> Result<(), WorkError> {
        self.execute(Command::RemoveCron { name: name.into() }).await.map(drop)
    }

    /// Reads all cron entries with their next ticks, in order of name.
    pub async fn cron_entries(&self) -> Result<Vec<CronView>, WorkError> {
        match self.query(Query::Cron).await? {
            QueryResult::Cron(entries) => Ok(entries),
            _ => Err(WorkError::unexpected()),
        }
    }
}

/// Returns the command that fires a due entry at the Unix time `now_ms`.
pub(crate) fn fire(entry: &CronView, now_ms: u64) -> Result<Command, WorkError> {
    let schedule = parse(&entry.name, &entry.expression, &entry.zone)?;
    let stored = entry.next_at.ok_or_else(WorkError::unexpected)?;
    let (ticks, next_at) = due_ticks(&schedule, entry.missed, stored, now_ms);
    Ok(Command::FireCron { name: entry.name.clone(), revision: entry.revision, ticks, next_at })
}

fn parse(name: &str, expression: &str, zone: &str) -> Result<Schedule, WorkError> {
    Schedule::parse(expression, zone)
        .map_err(|error| WorkError::Invalid(format!("cron entry {name:?}: {error}")))
}

/// Returns the ticks to enqueue, and the tick to store in place of `stored`.
fn due_ticks(
    schedule: &Schedule,
    missed: Missed,
    stored: u64,
    now: u64,
) -> (Vec<u64>, Option<u64>) {
    if missed == Missed::All {
        let later = schedule.ticks_after(stored).take_while(|&tick| tick <= now);
        let ticks: Vec<_> = [stored].into_iter().chain(later).take(TICKS_PER_COMMAND_MAX).collect();
        let next = schedule.next_after(ticks[ticks.len() - 1]);
        return (ticks, next);
    }
    let latest = schedule.latest_at(now).unwrap_or(stored).max(stored);
    let runs = missed == Missed::Once || now.saturating_sub(latest) <= LATENESS_MS_MAX;
    (Vec::from_iter(runs.then_some(latest)), schedule.next_after(latest))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fires an hourly entry whose stored tick is minute 60. All times are minutes.
    fn fire_at(missed: Missed, now: u64) -> (Vec<u64>, u64) {
        let schedule = Schedule::parse("@hourly", "").unwrap();
        let (ticks, next) = due_ticks(&schedule, missed, 3_600_000, now * 60_000);
        (ticks.iter().map(|tick| tick / 60_000).collect(), next.unwrap() / 60_000)
    }

    #[test]
    fn missed_ticks_are_skipped_merged_or_all_run() {
        assert_eq!(fire_at(Missed::Skip, 200), (vec![], 240));
        assert_eq!(fire_at(Missed::Once, 200), (vec![180], 240));
        assert_eq!(fire_at(Missed::All, 200), (vec![60, 120, 180], 240));
    }

    #[test]
    fn a_slightly_late_tick_is_not_skipped() {
        assert_eq!(fire_at(Missed::Skip, 61), (vec![60], 120));
    }

    #[test]
    fn a_long_outage_is_caught_up_in_bounded_commands() {
        let (ticks, next) = fire_at(Missed::All, 1_000_000);
        assert_eq!((ticks.len(), next), (100, 101 * 60));
    }
}
