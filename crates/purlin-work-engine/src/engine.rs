//! The state of the engine, and the dispatch of commands and timers.
//!
//! A job changes only between [`Engine::take`] and [`Engine::put`], which remove it from and add it
//! to every index. Indexes and slot counts are therefore a function of the jobs: a snapshot omits
//! them, and a slot cannot be released twice. Each command validates before it changes anything.

mod actions;
mod adoption;
mod backup;
mod copies;
mod cron_entries;
mod dependencies;
mod duties;
mod enqueue;
mod finish;
mod history;
mod index;
mod invariants;
mod journal;
mod listing;
mod logs;
mod names;
mod queues;
mod record;
mod requests;
mod retention;
mod runners;
mod snapshot;
mod tenants;
#[cfg(test)]
mod tests;
mod validate;
mod views;
mod why;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use minicbor::{Decode, Encode};

pub use self::{
    backup::{jobs_in_backup, kinds_in_backup, paused_cron_in_backup},
    snapshot::{Restore, RestoreError},
};
use self::{
    cron_entries::CronEntry,
    enqueue::Outbox,
    history::Moves,
    index::{Event, Index},
    names::Names,
    queues::Queue,
    record::Job,
    requests::Requests,
    runners::Runner,
    tenants::Tenants,
};
use crate::{
    Capacity, Command, JobId, KindSpec, Now, Query, QueryResult, Refusal, Reply, Retention,
    limits::DUE_PER_COMMAND_MAX,
};

type Result<T, E = Refusal> = std::result::Result<T, E>;

/// The state of all jobs, workflows, queues, cron entries and runners.
///
/// The same commands with the same times produce the same state and replies on every node.
///
/// ```
/// use purlin_work_engine::{QueryResult, Command, Engine, NewJob, Now, Query};
///
/// let (mut engine, now) = (Engine::default(), Now::default());
/// let jobs = vec![NewJob::new("receipt", r#"{"order":7}"#)];
/// engine.apply(now, Command::Enqueue { request: "order-7".into(), jobs });
///
/// let QueryResult::Why(why) = engine.query(now, &Query::Why(1)) else { panic!("job 1 exists") };
/// assert!(why.text.contains("no node has a handler"));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Engine {
    header: Header,
    /// Boxed, because rising ids leave the nodes of the map half empty.
    jobs: BTreeMap<JobId, Box<Job>>,
    queue_names: Names,
    queues: Vec<Queue>,
    kind_names: Names,
    kinds: Vec<Option<KindSpec>>,
    runners: Vec<Runner>,
    tenants: Tenants,
    /// In order of name.
    cron: Vec<CronEntry>,
    outboxes: Vec<Outbox>,
    requests: Requests,
    events: VecDeque<Event>,
    /// Pairs of a job and a dependent or parent that waits for its end.
    waiters: BTreeSet<(JobId, JobId)>,
    /// Ended jobs whose waiters have not all been notified. They cannot be retried or removed.
    notifying: BTreeSet<JobId>,
    index: Index,
    /// Set between a [`Command::Check`] and the next command of its batch, so no snapshot has it.
    checked: Option<u64>,
}

/// The clock, counters and settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
struct Header {
    #[n(0)]
    now: Now,
    #[n(1)]
    last_id: JobId,
    #[n(2)]
    last_token: u64,
    #[n(3)]
    last_event: u64,
    #[n(4)]
    last_runner: u64,
    #[n(5)]
    last_cron_revision: u64,
    #[n(6)]
    capacity: Capacity,
    #[n(7)]
    retention: Retention,
    /// Where the comparison of workflows with a changed set of runners continues.
    #[n(8)]
    rematch_from: Option<JobId>,
    /// Unset until the first job moves to a history.
    #[n(9)]
    moves: Option<Moves>,
    /// The Unix time of the last [`Command::LoadRequests`] in milliseconds. Older jobs may have had another history.
    #[n(10)]
    restored_at: Option<u64>,
}

impl Engine {
    /// Handles the timers that are due at `now`, and applies `command`. Never panics.
    pub fn apply(&mut self, now: Now, command: Command) -> Reply {
        self.header.now = self.clamp(now);
        self.expire_leases();
        self.wake_tenants();
        self.wake_jobs();
        self.prune();
        let reply = self.check_moves(&command).and_then(|()| self.execute_once(command));
        self.notify_waiters();
        self.rematch_versions();
        self.probe_runners();
        reply.unwrap_or_else(Reply::Refused)
    }

    /// Answers `query` from the state after the latest command.
    #[must_use]
    pub fn query(&self, now: Now, query: &Query) -> QueryResult {
        self.answer(self.clamp(now), query).unwrap_or_else(QueryResult::Refused)
    }

    /// Returns the time of the latest command.
    #[must_use]
    pub fn now(&self) -> Now {
        self.header.now
    }

    fn clamp(&self, now: Now) -> Now {
        Now { log_ms: now.log_ms.max(self.now().log_ms), ..now }
    }

    fn wake_jobs(&mut self) {
        for _ in 0..DUE_PER_COMMAND_MAX {
            let due = self.index.timers.first().filter(|(at, _)| *at <= self.now().wall_ms);
            let Some(&(at, id)) = due else { return };
            let Ok(mut job) = self.take(id) else { return };
            job.run_at = at;
            self.make_available(&mut job);
            self.put(job);
        }
    }

    fn execute(&mut self, command: Command) -> Result<Reply> {
        match command {
            Command::Tick => Ok(Reply::Done),
            Command::Enqueue { jobs, .. } => self.enqueue(jobs),
            Command::EnqueueBatch { jobs, callbacks, .. } => self.enqueue_batch(jobs, callbacks),
            Command::Import { source, sequence, jobs } => self.import(source, sequence, jobs),
            Command::ImportRows { source, sequence, rows } => {
                self.import_rows(&source, sequence, rows)
            }
            Command::Register(spec) => self.register(spec),
            Command::Leave { runner } => Ok(self.leave(&runner)),
            Command::Claim { runner, number, max } => self.claim(&runner, number, max),
            Command::Heartbeat { runner, settled, held } => self.heartbeat(&runner, settled, held),
            Command::Finish { id, token, ending } => self.finish(id, token, ending),
            Command::Progress { id, token, percent, note } => {
                self.progress(id, token, percent, note)
            }
            Command::Record { id, token, entries } => self.record(id, token, entries),
            Command::StartChild { id, token, entry, job } => {
                self.start_child(id, token, *entry, *job)
            }
            Command::Signal { to, name, payload, .. } => self.signal(&to, name, payload),
            Command::MarkUnfit { version, jobs } => self.mark_unfit(version, jobs),
            Command::Fork { id, from, .. } => self.fork(id, from.as_deref()),
            Command::Resolve { id, entries, .. } => self.resolve(id, entries),
            Command::Wake { id, token, entries } => self.wake_workflow(id, token, entries),
            Command::Act { action, jobs, .. } => self.act(action, jobs),
            Command::ChangeQueue { queue, changes } => self.change_queue(&queue, changes),
            Command::PutCron { cron, next_at } => self.put_cron(*cron, next_at),
            Command::RemoveCron { name } => {
                self.cron.retain(|entry| entry.spec.name != name);
                Ok(Reply::Done)
            }
            Command::FireCron { name, revision, ticks, next_at } => {
                self.fire_cron(&name, revision, ticks, next_at)
            }
            Command::Configure { capacity, retention } => {
                self.header.capacity = capacity.unwrap_or(self.header.capacity);
                self.header.retention = retention.unwrap_or(self.header.retention);
                Ok(Reply::Done)
            }
            Command::LoadBackup { page } => self.load_backup(&page),
            Command::LoadRequests { replies } => Ok(self.load_requests(replies)),
            Command::Adopt { kind, jobs, publish } => self.adopt(*kind, jobs, publish),
            Command::Move { jobs } => self.move_jobs(jobs),
            Command::Check { moves } => {
                self.checked = Some(moves);
                Ok(Reply::Done)
            }
            Command::Log { id, log } => {
                self.store_log(id, *log);
                Ok(Reply::Done)
            }
        }
    }

    fn answer(&self, now: Now, query: &Query) -> Result<QueryResult> {
        Ok(match query {
            Query::Job(job) => QueryResult::Job(Box::new(self.detail(self.find(job)?))),
            Query::List { filter, cursor, limit } => self.list(filter, &[], *cursor, *limit),
            Query::Search { filter, arguments, cursor, limit } => {
                self.list(filter, arguments, *cursor, *limit)
            }
            Query::Details { filter, cursor, limit } => self.list_details(filter, *cursor, *limit),
            Query::Why(id) => QueryResult::Why(self.why(now, self.job(*id)?)),
            Query::Ended(ids) => self.list_ended(ids),
            Query::Queues => QueryResult::Queues(self.queue_views()),
            Query::Kinds => QueryResult::Kinds(self.kind_views()),
            Query::Cron => QueryResult::Cron(self.cron_views()),
            Query::Events { after, limit } => QueryResult::Events(self.list_events(*after, *limit)),
            Query::Duties { runner, cancelling, timers, archives } => QueryResult::Duties(
                self.duties(now, runner.as_ref(), cancelling, *timers, *archives),
            ),
            Query::Expired => self.list_expired(now),
            Query::Status => QueryResult::Status(self.status()),
            Query::Workflows => QueryResult::Workflows(self.workflow_groups()),
            Query::Violations => QueryResult::Violations(self.check_invariants()),
            Query::Backup { cursor } => self.backup(*cursor),
            Query::Logs(id) => QueryResult::Logs(self.job(*id)?.logs().to_vec()),
            Query::Surplus { keep } => self.surplus(*keep),
            Query::Records(ids) => self.records(ids.iter().copied()),
            Query::Fingerprints { from } => self.fingerprints(*from),
            Query::Moves { cron } => self.moves(cron),
            Query::Outboxes => QueryResult::Outboxes(self.outbox_views()),
        })
    }
}
