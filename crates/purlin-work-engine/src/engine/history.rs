//! The engine's part in the history of jobs: it offers ended jobs, and removes them once stored.
//!
//! A command may need a job that has moved, as a dependency or as the holder of a unique key. Its
//! sender reads the count of moves, searches the history, loads what it finds, and precedes the
//! command with a [`Command::Check`] of that count:
//!
//! | the job moved | the command |
//! |---|---|
//! | before the sender read the count | finds it, because the history had it before the move |
//! | later | is refused, because the job is among the recent moves |

use std::collections::{BTreeSet, VecDeque};

use minicbor::{Decode, Encode};
use purlin_core::Fnv1a;

use super::{Engine, Result, record::Job, retention::Bounds, validate};
use crate::{
    Command, JobId, JobRecord, QueryResult, References, Refusal, Reply,
    cbor::encode_with,
    limits::{JOBS_PER_COMMAND_MAX, MOVED_BYTES_MAX, PAGE_MAX},
};

/// The ids and keys of moved jobs that are remembered. An older check is refused.
const RECENT_MAX: usize = 16_384;
/// The size after which a page of records takes no further job.
const RECORDS_BYTES: usize = 512 * 1024;
/// The size after which a page of fingerprints takes no further job.
const FINGERPRINTS_BYTES: usize = 4 << 20;

/// The ids and the hashed unique keys of the jobs that have moved.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Moves {
    #[n(0)]
    count: u64,
    /// Oldest first.
    #[n(1)]
    recent: VecDeque<u64>,
}

impl Engine {
    /// Returns an engine with only the job of [`JobRecord::page`], to answer queries about it.
    ///
    /// # Errors
    /// The page is damaged, or of a newer release.
    pub fn from_page(page: &[u8]) -> Result<Self, Refusal> {
        let mut engine = Self::default();
        engine.load_backup(page).map(|_| engine)
    }

    /// The bounds are half of those at which retention removes jobs and logs.
    pub(super) fn surplus(&self, mut keep: u64) -> QueryResult {
        let capacity = self.header.capacity;
        if self.logs_fill_half() {
            keep = keep.min(self.index.ended.counts().iter().sum::<usize>() as u64 * 9 / 10);
        }
        let bounds =
            Bounds { ended: keep, jobs: capacity.jobs_max / 4, bytes: capacity.bytes_max / 8 };
        // At time zero no job is too old, so a store with few jobs never needs a history.
        let movable = self.beyond(0, bounds).filter(|job| job.can_move());
        self.records(movable.take(PAGE_MAX).map(|job| job.id))
    }

    /// Answers for the first of `ids`, as far as a page allows.
    pub(super) fn records(&self, ids: impl Iterator<Item = JobId>) -> QueryResult {
        let (mut jobs, mut missing, mut bytes) = (Vec::new(), Vec::new(), 0);
        for id in ids {
            let Some(job) = self.jobs.get(&id) else {
                missing.push(id);
                continue;
            };
            jobs.push(JobRecord {
                detail: self.detail(job),
                fingerprint: self.fingerprint(job),
                expires_at: self.expiry_of(job),
                page: job.can_move().then(|| self.page_of(job).into()),
            });
            bytes += job.bytes() + job.log_bytes();
            if bytes >= RECORDS_BYTES {
                break;
            }
        }
        QueryResult::Records { jobs, missing }
    }

    pub(super) fn fingerprints(&self, from: JobId) -> QueryResult {
        let (mut jobs, mut bytes) = (Vec::new(), 0);
        for (id, job) in self.jobs.range(from..) {
            if bytes >= FINGERPRINTS_BYTES {
                return QueryResult::Fingerprints { jobs, next: Some(*id) };
            }
            bytes += job.bytes();
            jobs.push((*id, self.fingerprint(job)));
        }
        QueryResult::Fingerprints { jobs, next: None }
    }

    pub(super) fn moves(&self, cron: &[String]) -> QueryResult {
        let mut found = References::default();
        cron.iter().for_each(|name| self.add_cron_key(name, &mut found));
        QueryResult::Moves {
            count: self.header.moves.as_ref().map_or(0, |moves| moves.count),
            keys: found.keys.into_iter().map(|(kind, key)| (kind.into(), key.into())).collect(),
        }
    }

    pub(super) fn move_jobs(&mut self, jobs: Vec<(JobId, u64)>) -> Result<Reply> {
        validate::count("jobs in one request", jobs.len(), JOBS_PER_COMMAND_MAX)?;
        let mut count = 0;
        for (id, fingerprint) in jobs {
            let is_same = |job: &Job| job.state.is_ended() && self.fingerprint(job) == fingerprint;
            if self.notifying.contains(&id) || !self.job(id).is_ok_and(is_same) {
                continue;
            }
            let job = self.take(id)?;
            let key = job.unique_key().map(|key| key_hash(self.kind_names.name(job.kind), key));
            let moves = self.header.moves.get_or_insert_default();
            moves.recent.extend([id].into_iter().chain(key));
            moves.count += 1 + u64::from(key.is_some());
            moves.recent.drain(..moves.recent.len().saturating_sub(RECENT_MAX));
            count += 1;
        }
        Ok(Reply::Changed { count, next: None })
    }

    /// Refuses `command` if a job that it refers to may have moved after the preceding check.
    pub(super) fn check_moves(&mut self, command: &Command) -> Result<()> {
        let (Some(checked), Some(moves)) = (self.checked.take(), &self.header.moves) else {
            return Ok(());
        };
        let mut found = command.references();
        if let Some(name) = found.cron.take() {
            self.add_cron_key(name, &mut found);
        }
        let keys = found.keys.iter().map(|(kind, key)| key_hash(kind, key));
        let wanted: BTreeSet<u64> = keys.chain(found.ids.iter().copied()).collect();
        let unseen = usize::try_from(moves.count.saturating_sub(checked)).unwrap_or(usize::MAX);
        let is_stale = || {
            checked == 0
                || unseen > moves.recent.len()
                || moves.recent.iter().rev().take(unseen).any(|moved| wanted.contains(moved))
        };
        if !wanted.is_empty() && is_stale() { Err(Refusal::stale_check()) } else { Ok(()) }
    }

    fn add_cron_key<'a>(&'a self, name: &str, found: &mut References<'a>) {
        if let Ok(at) = self.find_cron(name) {
            found.add(&self.cron[at].spec.job);
        }
    }

    /// Omits the logs, which a replica lacks if it ran version 1 when they were written.
    fn fingerprint(&self, job: &Job) -> u64 {
        let Job { queue, state, priority, created_at, run_at, args, keys, links, flow, .. } = job;
        let run = job.run.as_ref().map(|run| {
            (run.attempt, run.token, run.ended_at, run.cancel_requested, &run.errors, &run.progress)
        });
        let mut hash = Fnv1a::new();
        let mut add = |bytes: &[u8]| hash = hash.update(bytes);
        let fields = (queue, state, priority, created_at, run_at, args, keys, links, flow);
        encode_with(&fields, &mut add);
        encode_with(&(run, self.expiry_of(job)), add);
        hash.finish()
    }
}

impl Job {
    fn can_move(&self) -> bool {
        self.state.is_ended() && self.bytes() + self.log_bytes() <= MOVED_BYTES_MAX
    }
}

/// A collision with another key or an id only makes a sender repeat its search.
fn key_hash(kind: &str, key: &str) -> u64 {
    Fnv1a::new().update(kind.as_bytes()).update(key.as_bytes()).finish()
}
