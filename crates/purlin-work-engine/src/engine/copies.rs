//! Compares the copy of a workflow in a backup with the one that the engine has.

use super::record::Job;
use crate::{EntryKind, JobDetail, JournalEntry, PendingSignal, limits::WAKE};

/// The name and the payload of a signal. An encrypted payload is `None`, because equal ones have different bytes.
type Signal<'a> = (&'a str, Option<&'a str>);

/// Lists the signals that a workflow has consumed in its generation, and those that wait.
fn signals<'a>(
    journal: impl IntoIterator<Item = &'a JournalEntry>,
    inbox: impl IntoIterator<Item = &'a PendingSignal>,
) -> Vec<Signal<'a>> {
    let consumed =
        journal.into_iter().filter(|it| it.kind == EntryKind::Signal && it.signal.is_some());
    let consumed = consumed.map(|it| {
        let payload = it.output.as_deref().or(it.input.as_deref());
        (it.name.as_str(), payload.filter(|it| !it.starts_with(r#"{"$encrypted""#)))
    });
    let waiting = inbox.into_iter().filter(|it| it.payload.as_str() != WAKE);
    consumed.chain(waiting.map(|it| (it.name.as_str(), Some(it.payload.as_str())))).collect()
}

/// Returns the name of a signal that `wanted` has more often than `present`.
fn first_missing<'a>(wanted: Vec<Signal<'a>>, mut present: Vec<Signal<'_>>) -> Option<&'a str> {
    let is_missing = |(name, payload): &Signal<'_>| {
        let may_be_equal = |it: &Signal<'_>| it.0 == *name && it.1.zip(*payload).is_none();
        let equal = present.iter().position(|it| *it == (*name, *payload));
        let found = equal.or_else(|| present.iter().position(may_be_equal));
        found.map(|at| present.remove(at)).is_none()
    };
    wanted.into_iter().find(is_missing).map(|it| it.0)
}

impl Job {
    /// Whether `own` is an unfinished workflow that lacks signals or steps of this copy, and has no signal that this copy lacks.
    pub(super) fn is_ahead_of(&self, own: &Self) -> bool {
        let generation = |job: &Self| job.flow.as_ref().map_or(0, |it| it.generation);
        let progress = |job: &Self| {
            let signals = job.flow.as_ref().map_or(0, |it| it.last_signal);
            let (is_cancelled, has_ended) = (job.cancel_requested(), job.is_ended_workflow());
            [signals, job.journal().len() as u64, is_cancelled.into(), has_ended.into()]
        };
        let (saved, kept) = (progress(self), progress(own));
        let has_more = saved != kept && saved.iter().zip(&kept).all(|(saved, kept)| saved >= kept);
        if !own.workflow
            || own.state.is_ended()
            || (generation(self), has_more) <= (generation(own), false)
        {
            return false;
        }
        // A later generation no longer shows the signals that both copies had at the restore of `own`.
        let loaded_at = own.flow.as_ref().and_then(|it| it.loaded_at);
        let since = loaded_at.filter(|_| generation(self) > generation(own)).unwrap_or(0);
        let needed = signals(
            own.journal().iter().filter(|it| it.ended_at.is_none_or(|at| at >= since)),
            own.signals().iter().filter(|it| it.sent_at >= since),
        );
        first_missing(needed, signals(self.journal(), self.signals())).is_none()
    }
}

impl JobDetail {
    /// Explains what the unfinished workflow `own` lacks of this copy of it, unless it can get that by running.
    #[doc(hidden)]
    #[must_use]
    pub fn lacked_by(&self, own: &Self) -> Option<String> {
        if own.job.state.is_ended() || own.job.generation > self.job.generation {
            return None;
        } else if own.job.generation < self.job.generation {
            return Some("the later generation".to_owned());
        }
        let name = first_missing(
            signals(&self.journal, &self.signals),
            signals(&own.journal, &own.signals),
        );
        name.map(|it| format!("the signal {it:?}"))
    }
}
