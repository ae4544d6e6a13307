//! The output of the latest tries of each job.
//!
//! Logs influence no reply to a command, no event and no capacity. A replica of version 1, which
//! keeps none, therefore agrees with this engine on everything else.

use std::collections::BTreeSet;

use super::{
    Engine,
    index::Update,
    record::{Job, PART_BYTES},
};
use crate::{
    JobId, TryLog,
    limits::{LOG_BYTES_MAX, LOGS_MAX},
};

/// Logs may take this fraction of the capacity in bytes, in addition to the jobs.
const CAPACITY_DIVISOR: u64 = 8;

/// The jobs that have logs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LoggedJobs {
    /// By the token of their latest log, so the oldest is first.
    jobs: BTreeSet<(u64, JobId)>,
    pub(super) bytes: usize,
}

impl LoggedJobs {
    pub(super) fn update(&mut self, job: &Job, update: Update) {
        if let Some(latest) = job.logs().last() {
            update.set(&mut self.jobs, (latest.token, job.id));
            update.sum(&mut self.bytes, job.log_bytes());
        }
    }
}

impl Job {
    pub(super) fn logs(&self) -> &[TryLog] {
        self.run.as_ref().and_then(|run| run.logs.as_deref()).unwrap_or_default()
    }

    pub(super) fn log_bytes(&self) -> usize {
        self.logs().iter().map(|log| PART_BYTES + log.node.len() + log.text.len()).sum()
    }
}

impl Engine {
    pub(super) fn store_log(&mut self, id: JobId, log: TryLog) {
        // A try that lost its lease reports late. The time excludes an earlier job with this id,
        // which a database has lost in a failover.
        let is_of = |job: &Job| {
            log.token == job.token()
                || (log.token < job.token() && log.started_at >= job.created_at)
        };
        // Encryption adds a third.
        let fits = log.node.len() + log.text.len() <= 2 * LOG_BYTES_MAX;
        if !fits || log.token == 0 || !self.job(id).is_ok_and(is_of) {
            return;
        }
        self.change_logs(id, |logs| {
            let logs = logs.get_or_insert_with(|| Vec::with_capacity(1));
            match logs.binary_search_by_key(&log.token, |stored| stored.token) {
                Ok(at) => logs[at] = log,
                Err(at) => logs.insert(at, log),
            }
            logs.drain(..logs.len().saturating_sub(LOGS_MAX));
        });
        self.trim_logs();
    }

    pub(super) fn logs_fill_half(&self) -> bool {
        self.index.logged.bytes as u64 > self.header.capacity.bytes_max / CAPACITY_DIVISOR / 2
    }

    /// Drops the logs of the jobs that ran least recently, until the rest are within their bound.
    pub(super) fn trim_logs(&mut self) {
        while self.index.logged.bytes as u64 > self.header.capacity.bytes_max / CAPACITY_DIVISOR
            && let Some((_, id)) = self.index.logged.jobs.pop_first()
        {
            self.change_logs(id, |logs| *logs = None);
        }
    }

    /// Does not use [`Engine::put`], which would record an event.
    fn change_logs(&mut self, id: JobId, change: impl FnOnce(&mut Option<Vec<TryLog>>)) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        self.index.logged.update(job, Update::Remove);
        change(&mut job.run_mut().logs);
        self.index.logged.update(job, Update::Add);
    }
}
