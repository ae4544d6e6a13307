//! The current problems of a node's job service, for `purlin status` and the console.

use std::{collections::BTreeMap, fmt::Display, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_core::Instant;
use purlin_host::Alarm;
use purlin_work_engine::{Command, Query, QueryResult, RefusalKind};

use crate::{Work, WorkError};

/// The alarms of one code that are listed. The rest are only counted.
const NAMED_MAX: usize = 5;
const STORE: &str = "job_store";
/// The subject of the alarm of a store that refuses new jobs.
const FULL: &str = "full";
/// How long the store must fail before that is an alarm. It covers an election.
const ALARM_AFTER: Duration = Duration::from_secs(5);
const PROBE_WITHIN: Duration = Duration::from_millis(300);

/// The alarms of one [`Work`]. A clone does not keep the service alive.
#[derive(Debug, Clone, Default)]
pub struct Alarms(Arc<Mutex<BTreeMap<(&'static str, String), Alarm>>>);

impl Alarms {
    /// Returns the current alarms, at most six of each code.
    #[must_use]
    pub fn current(&self) -> Vec<Alarm> {
        let all: Vec<Alarm> = self.0.lock().values().cloned().collect();
        let mut listed = Vec::new();
        for group in all.chunk_by(|a, b| a.code == b.code) {
            listed.extend(group.iter().take(NAMED_MAX).cloned());
            listed.extend(group.get(NAMED_MAX).map(|next| {
                let (more, code) = (group.len() - NAMED_MAX, next.code);
                let text = format!("{more} more {code} alarms: the node's log names each");
                Alarm::error(code, text)
            }));
        }
        listed
    }

    /// Raises the error of `code` about `subject` with `text`, or clears it. The caller bounds the
    /// number of subjects.
    pub fn set(&self, code: &'static str, subject: &str, text: Option<String>) {
        self.replace(code, subject, text.map(|text| Alarm::error(code, text)));
    }

    /// Raises or clears the alarm of the store.
    pub(crate) fn set_store_error(&self, error: Option<&dyn Display>) {
        let text = error.map(|it| {
            format!("this node accepts and starts no jobs, because its job store fails: {it}")
        });
        self.set(STORE, "", text);
    }

    pub(crate) fn replace(&self, code: &'static str, subject: &str, alarm: Option<Alarm>) {
        let (mut all, key) = (self.0.lock(), (code, subject.to_owned()));
        match alarm {
            Some(alarm) => all.insert(key, alarm),
            None => all.remove(&key),
        };
    }
}

/// When the current series of failures of the store began.
///
/// Reads and writes are separate, because a store with a full disk still answers queries.
#[derive(Debug, Default)]
pub(crate) struct FailingSince {
    reads: Option<Instant>,
    writes: Option<Instant>,
}

impl Work {
    /// Returns the problems that this node has found.
    #[must_use]
    pub fn alarms(&self) -> &Alarms {
        &self.inner.alarms
    }

    /// Records that the store has failed a write.
    pub(crate) fn write_failed(&self, error: &dyn Display) {
        let (now, mut failing) = (self.clock().continuous(), self.inner.failing_since.lock());
        self.alarm_after(*failing.writes.get_or_insert(now), error);
    }

    /// Records that the store has failed a query that began at `started`.
    pub(crate) fn read_failed(&self, started: Instant, error: &dyn Display) {
        let mut failing = self.inner.failing_since.lock();
        self.alarm_after(*failing.reads.get_or_insert(started), error);
    }

    /// Clears the alarm of the store.
    pub(crate) fn write_succeeded(&self) {
        let mut failing = self.inner.failing_since.lock();
        let FailingSince { reads, writes } = std::mem::take(&mut *failing);
        if reads.or(writes).is_some() {
            self.alarms().set_store_error(None);
        }
    }

    /// Clears the alarm of the store, unless writes fail too.
    pub(crate) fn read_succeeded(&self) {
        let mut failing = self.inner.failing_since.lock();
        if failing.reads.take().is_some() && failing.writes.is_none() {
            self.alarms().set_store_error(None);
        }
    }

    fn alarm_after(&self, failing_since: Instant, error: &dyn Display) {
        if self.clock().continuous().saturating_since(failing_since) >= ALARM_AFTER {
            self.alarms().set_store_error(Some(error));
        }
    }

    /// Raises the alarm of a full store if `error` suggests one. [`Work::check_capacity`] clears it.
    pub(crate) fn note_refusal(&self, error: &WorkError) {
        if let WorkError::Refused(it) = error
            && it.kind == RefusalKind::Full
            && it.message.starts_with("the job store is full")
        {
            self.alarms().set(STORE, FULL, Some(error.to_string()));
        }
    }

    /// Raises the alarm of a full store if a job of average size does not fit. Clears it once a twentieth is free,
    /// although a large request can still be refused then.
    pub(crate) async fn check_capacity(&self) {
        let status = tokio::time::timeout(PROBE_WITHIN, self.query(Query::Status)).await;
        let Ok(Ok(QueryResult::Status(it))) = status else { return };
        let usage =
            [("jobs", it.jobs, it.capacity.jobs_max), ("bytes", it.bytes, it.capacity.bytes_max)];
        let full = usage.iter().find(|(_, used, most)| used + used / it.jobs.max(1) > *most);
        if usage.iter().all(|(_, used, most)| *used < most - most / 20) {
            self.alarms().set(STORE, FULL, None);
        } else if let Some((what, used, most)) = full {
            let text = format!(
                "the job store is full: it has {used} {what}, and work.{what}_max is {most}; wait for jobs to end, or cancel some"
            );
            self.alarms().set(STORE, FULL, Some(text));
        }
    }

    /// Sends a command without effect if the store has an alarm, which a success clears. A node
    /// without workers would otherwise keep the alarm until its next enqueue.
    pub(crate) async fn probe_failed_store(&self) {
        let has_alarm = self.alarms().0.lock().contains_key(&(STORE, String::new()));
        if has_alarm {
            drop(tokio::time::timeout(PROBE_WITHIN, self.execute(Command::raise_tokens(0))).await);
        }
    }
}
