//! The current problems of a node's job service, for `purlin status` and the console.

use std::{collections::BTreeMap, fmt::Display, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_host::Alarm;
use purlin_work_engine::Command;

use crate::Work;

/// The alarms of one code that are listed. The rest are only counted.
const NAMED_MAX: usize = 5;
const STORE: &str = "job_store";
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

impl Work {
    /// Returns the problems that this node has found.
    #[must_use]
    pub fn alarms(&self) -> &Alarms {
        &self.inner.alarms
    }

    /// Sends a command without effect if the store has an alarm, which a success clears. A node
    /// without workers would otherwise keep the alarm until its next enqueue.
    pub(crate) async fn probe_failed_store(&self) {
        let has_alarm = self.alarms().0.lock().keys().any(|(code, _)| *code == STORE);
        if has_alarm {
            drop(tokio::time::timeout(PROBE_WITHIN, self.execute(Command::raise_tokens(0))).await);
        }
    }
}
