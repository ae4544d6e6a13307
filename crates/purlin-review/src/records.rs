//! What a cluster stores between reviews: answers, the last drills, and the history of outcomes.

use std::fmt;

use purlin_core::WallTime;
use serde::{Deserialize, Serialize};

use crate::{Check, InputError, Outcome, Report, text::DAY_MS};

/// The maximum number of snapshots in a history. The oldest is dropped.
pub const HISTORY_MAX: usize = 100;

/// The number of newest snapshots that are all kept. Of older ones, the last of each day is kept.
const RECENT_SNAPSHOTS: usize = 20;

const AUTHOR_BYTES_MAX: usize = 100;
const NOTE_BYTES_MAX: usize = 1_000;
const ANSWER_DAYS_DEFAULT: u32 = 180;
const ANSWER_DAYS_MAX: u32 = 730;

/// The stored inputs of a review.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Records {
    /// The newest answer to each asked check.
    pub answers: Vec<OperatorAnswer>,
    /// The last chaos experiment.
    pub chaos: Option<Drill>,
    /// The last backup.
    pub backup: Option<Drill>,
    /// The last restore or restore test.
    pub restore_test: Option<Drill>,
    /// Earlier outcomes, oldest first.
    pub history: Vec<Snapshot>,
}

/// An operator's answer to a check that cannot be measured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OperatorAnswer {
    /// The id of the check.
    pub id: String,
    /// Whether the answer is yes.
    pub yes: bool,
    /// The reason or evidence.
    pub note: String,
    /// The name that the author gave. It is not authenticated.
    pub author: String,
    /// When the answer was given.
    pub at: WallTime,
    /// When the question must be answered again.
    pub expires: WallTime,
}

impl OperatorAnswer {
    /// Creates an answer that is valid for `days` from `at`, or for 180 days.
    ///
    /// # Errors
    /// [`InputError`] if the check is unknown or measured, or if a value is out of bounds.
    pub fn new(
        id: &str,
        yes: bool,
        note: &str,
        author: &str,
        at: WallTime,
        days: Option<u32>,
    ) -> Result<Self, InputError> {
        let check = Check::find(id)?;
        let (id, days) = (check.id, days.unwrap_or(ANSWER_DAYS_DEFAULT));
        let (note, author) = (note.trim().to_owned(), author.trim().to_owned());
        let problem = if !check.is_asked() {
            format!("{id} is measured and takes no answer: to accept its risk, use --accept FILE")
        } else if !(1..=AUTHOR_BYTES_MAX).contains(&author.len()) {
            format!("the author must have 1 to {AUTHOR_BYTES_MAX} bytes, not {}", author.len())
        } else if note.len() > NOTE_BYTES_MAX {
            format!("note of {} bytes exceeds limit {NOTE_BYTES_MAX}", note.len())
        } else if !(1..=ANSWER_DAYS_MAX).contains(&days) {
            format!("an answer is valid for 1 to {ANSWER_DAYS_MAX} days, not {days}")
        } else {
            let expires =
                WallTime::from_millis(at.as_millis().saturating_add(u64::from(days) * DAY_MS));
            return Ok(Self { id: id.to_owned(), yes, note, author, at, expires });
        };
        Err(InputError(problem))
    }
}

/// One run of a chaos experiment, a backup or a restore test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Drill {
    /// When the run ended.
    pub at: WallTime,
    /// Whether it succeeded.
    pub passed: bool,
    /// A short description, such as the experiment's name.
    pub what: String,
}

impl Drill {
    /// Creates the record of a run. A long description is shortened.
    #[must_use]
    pub fn new(at: WallTime, passed: bool, what: &str) -> Self {
        Self { at, passed, what: crate::text::one_line(what) }
    }
}

/// The outcomes of one review.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Snapshot {
    /// When the review ran.
    pub at: WallTime,
    /// The checks that did not pass.
    pub outcomes: Vec<(String, Outcome)>,
}

/// A check whose outcome differs between two reviews.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Change {
    /// The id of the check.
    pub id: String,
    /// The earlier outcome.
    pub from: Outcome,
    /// The later outcome.
    pub to: Outcome,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} from {} to {}", self.id, self.from, self.to)
    }
}

impl Snapshot {
    /// Extracts the outcomes of `report`.
    #[must_use]
    pub fn of(report: &Report) -> Self {
        let findings = Check::all().iter().filter_map(|check| report.finding(check.id));
        let outcomes = findings
            .filter(|finding| finding.outcome != Outcome::Pass)
            .map(|finding| (finding.id.clone(), finding.outcome));
        Self { at: report.at, outcomes: outcomes.collect() }
    }

    /// Appends this snapshot if it differs from the last one, and returns whether it did.
    ///
    /// Older snapshots are reduced to one a day, so a flapping check cannot displace last week.
    pub fn append_to(self, history: &mut Vec<Self>) -> bool {
        if history.last().is_some_and(|last| last.outcomes == self.outcomes) {
            return false;
        }
        history.push(self);
        let day = |snapshot: &Self| snapshot.at.as_millis() / DAY_MS;
        for index in (1..history.len().saturating_sub(RECENT_SNAPSHOTS)).rev() {
            if day(&history[index]) == day(&history[index + 1]) {
                history.remove(index);
            }
        }
        history.drain(..history.len().saturating_sub(HISTORY_MAX));
        true
    }

    /// Lists the checks whose outcome differs from that in `earlier`.
    #[must_use]
    pub fn changes_since(&self, earlier: &Self) -> Vec<Change> {
        let change = |check: &Check| {
            let (from, to) = (earlier.outcome(check.id), self.outcome(check.id));
            (from != to).then(|| Change { id: check.id.to_owned(), from, to })
        };
        Check::all().iter().filter_map(change).collect()
    }

    pub(crate) fn outcome(&self, id: &str) -> Outcome {
        self.outcomes.iter().find(|(other, _)| other == id).map_or(Outcome::Pass, |found| found.1)
    }
}
