//! Cron entries, and the choice of the ticks to enqueue.

use purlin_work_engine::{
    Command, CronSpec, CronView, JobFilter, JobId, JobState, Query, QueryResult, RefusalKind,
    Reply, UniqueKey, cron::Schedule,
};
use serde::Serialize;

use crate::{Missed, Work, WorkError, enqueue::Draft, store::StoreError};

/// [`Missed::Skip`] still runs a tick that is this late, so that a leader change skips nothing.
const LATENESS_MS_MAX: u64 = 60_000;
const TICKS_PER_COMMAND_MAX: usize = 100;
/// How often a change is repeated because the entry fired or changed after it was read.
const CHANGE_TRIES: usize = 20;

/// A job that is enqueued on a schedule.
///
/// # Guarantees
/// The next tick is stored, so a restart does not move it. Each tick is enqueued at most once,
/// however many nodes have the entry. After the clock jumps back, the entry waits for that tick.
#[derive(Debug, Clone)]
#[must_use]
pub struct Cron {
    pub(crate) name: String,
    expression: String,
    zone: String,
    missed: Missed,
    skips_unfinished: bool,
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
            skips_unfinished: false,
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

    /// Skips a tick while the entry's previous job is unfinished. The jobs get the unique key
    /// `cron:NAME`, in place of the key of their kind.
    pub fn skip_unfinished(self) -> Self {
        Self { skips_unfinished: true, ..self }
    }

    /// Sets the arguments of each job.
    pub fn args(mut self, args: &(impl Serialize + ?Sized)) -> Self {
        self.job.set_args(purlin_backend::json::to_string(args));
        self
    }

    pub(crate) fn schedule(&self) -> Result<Schedule, WorkError> {
        parse(&self.name, &self.expression, &self.zone)
    }
}

impl Work {
    /// Adds or updates a cron entry. It fires while any node has a handler for its kind, until
    /// [`Work::remove_cron`]. A paused entry stays paused.
    ///
    /// # Errors
    /// The schedule is invalid, or the store is unreachable. Safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn put_cron(&self, cron: Cron) -> Result<(), WorkError> {
        let schedule = cron.schedule()?;
        let Cron { name, expression, zone, missed, skips_unfinished, job } = cron;
        let mut job = job.build(self, &mut Vec::new()).await?;
        if skips_unfinished {
            let (key, states) = (format!("cron:{name}"), JobState::UNFINISHED.to_vec());
            job.unique = Some(UniqueKey { key, states, ..UniqueKey::default() });
        }
        let is_paused = |entry: &CronView| entry.name == name && entry.next_at.is_none();
        let is_paused = self.cron_entries().await?.iter().any(is_paused);
        // The store's clock fires the ticks, and this node's clock may differ from it.
        let next_at = schedule.next_after(self.duties(None).await?.now.wall_ms);
        let next_at = next_at.filter(|_| !is_paused);
        let cron = Box::new(CronSpec { name, expression, zone, missed, job });
        self.execute(Command::PutCron { cron, next_at }).await.map(drop)
    }

    /// Removes a cron entry, if it exists. Its enqueued jobs remain.
    pub async fn remove_cron(&self, name: &str) -> Result<(), WorkError> {
        self.forget_cron(name);
        self.execute(Command::RemoveCron { name: name.into() }).await.map(drop)
    }

    /// Stops the ticks of a cron entry until [`Work::resume_cron`], also across deploys.
    ///
    /// # Errors
    /// The entry does not exist, or the store is unreachable. Safe to repeat.
    pub async fn pause_cron(&self, name: &str) -> Result<CronView, WorkError> {
        self.set_cron_paused(name, true).await
    }

    /// Continues a paused cron entry with its next tick. The ticks of the pause do not run.
    ///
    /// # Errors
    /// As for [`Work::pause_cron`].
    pub async fn resume_cron(&self, name: &str) -> Result<CronView, WorkError> {
        self.set_cron_paused(name, false).await
    }

    /// Enqueues the job of a cron entry now, even if the entry is paused. The next tick stays.
    /// If the job is a duplicate, this returns the existing job.
    ///
    /// # Errors
    /// The entry does not exist, its queue is draining, or the store is unreachable. After an
    /// unknown outcome, a second call may enqueue a second job.
    #[purlin_macros::compiled_once]
    pub async fn run_cron(&self, name: &str) -> Result<JobId, WorkError> {
        for _ in 0..CHANGE_TRIES {
            let entry = self.cron_entry(name).await?;
            if self.queue(&entry.queue).status().await?.settings.draining {
                let queue = &entry.queue;
                return Err(conflict(format!("queue {queue:?} is draining: resume it first")));
            }
            let Some(tick) = extra_tick(&entry, self.duties(None).await?.now.wall_ms) else {
                return Err(conflict(format!("cron entry {name:?} already has an overdue tick")));
            };
            let Reply::Enqueued(jobs) =
                self.execute(advance(&entry, vec![tick], entry.next_at)).await?
            else {
                return Err(WorkError::unexpected());
            };
            if let Some(job) = jobs.first() {
                return Ok(job.id);
            }
            // The reply is also empty if the command was repeated after a lost reply.
            let filter = JobFilter { kind: Some(entry.kind), ..JobFilter::default() };
            let newest = self.query(Query::List { filter, cursor: None, limit: u32::MAX }).await;
            let after = self.cron_entry(name).await;
            let (Ok(QueryResult::List(newest)), Ok(after)) = (newest, after) else {
                let cause = format!("the job of cron entry {name:?} may have been enqueued");
                return Err(StoreError::Unknown(cause).into());
            };
            let listed = newest.jobs.iter().find(|job| job.cron_tick_at == Some(tick));
            let last = after.last_job.filter(|_| after.last_at == Some(tick));
            if let Some(id) = last.or_else(|| listed.map(|job| job.id)) {
                return Ok(id);
            }
        }
        Err(contended(name))
    }

    /// Reads one cron entry.
    ///
    /// # Errors
    /// The entry does not exist, or the store is unreachable.
    pub async fn cron_entry(&self, name: &str) -> Result<CronView, WorkError> {
        let entry = self.cron_entries().await?.into_iter().find(|entry| entry.name == name);
        entry.ok_or_else(|| {
            RefusalKind::NotFound.with(format!("cron entry {name:?} does not exist")).into()
        })
    }

    /// Pauses those of `names` that are running. It writes to the store itself, which only a restore may use.
    #[doc(hidden)]
    pub async fn restore_pauses(&self, names: &[String]) -> Result<(), WorkError> {
        for entry in self.cron_entries().await? {
            if entry.next_at.is_some() && names.contains(&entry.name) {
                self.store().execute(&[advance(&entry, Vec::new(), None)]).await?;
            }
        }
        Ok(())
    }

    /// Moves each entry that has not fired in this store beyond the newest tick of its kind. A restore can bring back an
    /// entry that was removed after those ticks.
    #[doc(hidden)]
    pub async fn skip_enqueued_ticks(&self) -> Result<(), WorkError> {
        for entry in self.cron_entries().await?.into_iter().filter(|it| it.last_at.is_none()) {
            let Some(next_at) = entry.next_at else { continue };
            if let Some(tick) = self.newest_tick(&entry.kind, next_at).await? {
                let next_at = parse(&entry.name, &entry.expression, &entry.zone)?.next_after(tick);
                self.store().execute(&[advance(&entry, Vec::new(), next_at)]).await?;
            }
        }
        Ok(())
    }

    /// Returns the newest tick from `since` on for which the store has a job of `kind`.
    async fn newest_tick(&self, kind: &str, since: u64) -> Result<Option<u64>, WorkError> {
        let (filter, mut cursor) =
            (JobFilter { kind: Some(kind.to_owned()), ..JobFilter::default() }, None);
        loop {
            let page = self.list(filter.clone(), cursor).await?;
            let tick = page.jobs.iter().filter_map(|it| it.cron_tick_at).max();
            cursor = page.next.filter(|_| page.jobs.last().is_none_or(|it| it.created_at >= since));
            if tick.is_some() || cursor.is_none() {
                return Ok(tick.filter(|it| *it >= since));
            }
        }
    }

    /// A paused entry has no next tick, which every release treats as never due.
    async fn set_cron_paused(&self, name: &str, paused: bool) -> Result<CronView, WorkError> {
        let mut entry = self.cron_entry(name).await?;
        for _ in 0..CHANGE_TRIES {
            if entry.next_at.is_none() == paused {
                return Ok(entry);
            }
            let mut next_at = None;
            if !paused {
                let schedule = parse(name, &entry.expression, &entry.zone)?;
                next_at = schedule.next_after(self.duties(None).await?.now.wall_ms);
            }
            self.execute(advance(&entry, Vec::new(), next_at)).await?;
            entry = self.cron_entry(name).await.map_err(|error| {
                StoreError::Unknown(format!("cron entry {name:?} may have changed: {error}"))
            })?;
        }
        Err(contended(name))
    }

    /// Makes ticks due again that the engine dropped, because their queue began to drain after
    /// they were read. `fired` holds the commands that enqueued nothing.
    pub(crate) async fn restore_ticks(&self, fired: Vec<Command>) -> Result<(), WorkError> {
        if fired.is_empty() {
            return Ok(());
        }
        let (entries, mut result) = (self.cron_entries().await?, Ok(()));
        for command in fired {
            let Command::FireCron { name, ticks, next_at, .. } = command else { continue };
            let Some(entry) = entries.iter().find(|it| it.name == name && it.next_at == next_at)
            else {
                continue;
            };
            if let Some(tick) = ticks.into_iter().find(|tick| Some(*tick) > entry.last_at) {
                self.execute(advance(entry, Vec::new(), Some(tick))).await?;
                // The error delays the next try, which an older replica would offer at once.
                result = Err(conflict(format!("the queue of cron entry {name:?} is draining")));
            }
        }
        result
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
    Ok(advance(entry, ticks, next_at))
}

/// Returns the command that enqueues `ticks` and stores `next_at`, unless the entry has changed.
fn advance(entry: &CronView, ticks: Vec<u64>, next_at: Option<u64>) -> Command {
    Command::FireCron { name: entry.name.clone(), revision: entry.revision, ticks, next_at }
}

/// Returns the time nearest to `now` that lies between the last and the next tick.
fn extra_tick(entry: &CronView, now: u64) -> Option<u64> {
    let earliest = entry.last_at.map_or(0, |last| last.saturating_add(1));
    let latest = entry.next_at.unwrap_or(u64::MAX).checked_sub(1)?;
    (earliest <= latest).then(|| now.clamp(earliest, latest))
}

fn conflict(message: String) -> WorkError {
    RefusalKind::Conflict.with(message).into()
}

fn contended(name: &str) -> WorkError {
    conflict(format!("cron entry {name:?} changed during each of {CHANGE_TRIES} tries: try again"))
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
