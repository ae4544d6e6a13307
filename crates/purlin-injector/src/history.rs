//! The history of client operations, as JSON lines. It is written during the run and then read by
//! the built-in checker or an external one.

use std::{
    fmt,
    fs::File,
    io::{self, BufRead as _, BufReader, BufWriter, Write as _},
    path::Path,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use purlin_chaos::{Counts, Verdict};
use purlin_check::{
    coordination::{Accepted, Grant, History, OperationOutcome},
    linearizability::Action,
};
use purlin_core::text;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The kind of a client operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Op {
    /// Reads the key. `value` is the result, or `null` if the key is absent.
    Read,
    /// Writes `value`.
    Write,
    /// Removes the key.
    Delete,
    /// Writes `value` if the key holds `expected` (`null` means absent). `succeeded` is the result
    /// of the comparison.
    Cas,
    /// Acquires the lock `key` with fencing token `token`. Held from `end_ns` to `held_until_ns`.
    Lock,
    /// Writes `value` if `lock` is held with `token`. `succeeded` is true if it was held.
    FencedWrite,
}

/// The outcome of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// The node acknowledged the operation.
    Done,
    /// The operation had no effect and never will.
    NotDone,
    /// The operation may have taken effect, or may still do so.
    Unknown,
}

/// One line of the history. Times are nanoseconds since its start, on a single monotonic clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The client number, starting at 1. The final reads use 0. A client runs one operation at a
    /// time.
    pub(crate) client: usize,
    pub(crate) op: Op,
    pub(crate) key: String,
    pub(crate) value: Option<String>,
    pub(crate) outcome: Outcome,
    pub(crate) start_ns: u64,
    /// When the response arrived or the client gave up.
    pub(crate) end_ns: u64,
    /// The node that the request was sent to.
    pub(crate) node: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) expected: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) succeeded: Option<bool>,
    /// The store revision that the operation created or observed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) revision: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lock: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) held_until_ns: Option<u64>,
    /// The reason, if the outcome is not done or unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}

impl Record {
    /// Creates a record with the outcome done, zero duration and no result fields.
    pub(crate) fn new(client: usize, op: Op, key: &str, node: String, start_ns: u64) -> Self {
        Self {
            client,
            op,
            key: key.to_owned(),
            value: None,
            outcome: Outcome::Done,
            start_ns,
            end_ns: start_ns,
            node,
            expected: None,
            succeeded: None,
            revision: None,
            lock: None,
            token: None,
            held_until_ns: None,
            error: None,
        }
    }

    /// Reads a line. It may have fields of its own, unless one of them could be a misspelt operand.
    fn parse(line: &str) -> serde_json::Result<Self> {
        let record: Self = serde_json::from_str(line)?;
        let given: Map<String, Value> = serde_json::from_str(line)?;
        let read = serde_json::to_value(&record)?;
        let unknown = given.iter().find(|(name, it)| !it.is_null() && read.get(name).is_none());
        let lacking = record.operands().iter().find(|name| !given.contains_key(**name));
        match unknown.zip(lacking) {
            Some(((unknown, _), lacking)) => Err(serde::de::Error::custom(format!(
                "it has the unknown field {unknown:?} and lacks {lacking:?}; correct the name, or add {lacking:?}: null"
            ))),
            None => Ok(record),
        }
    }

    /// The optional fields on which the verdict about this record depends.
    fn operands(&self) -> &'static [&'static str] {
        match (self.op, self.outcome) {
            (Op::Read, Outcome::Done) | (Op::Write, Outcome::Done | Outcome::Unknown) => &["value"],
            (Op::Cas, Outcome::Done) => &["value", "expected", "succeeded"],
            (Op::Cas, Outcome::Unknown) => &["value", "expected"],
            (Op::Lock, Outcome::Done) => &["token", "held_until_ns"],
            (Op::FencedWrite, Outcome::Done) => &["succeeded", "lock", "token", "revision"],
            _ => &[],
        }
    }
}

fn count(counts: &mut Counts, outcome: Outcome) {
    match outcome {
        Outcome::Done => counts.done += 1,
        Outcome::NotDone => counts.not_done += 1,
        Outcome::Unknown => counts.unknown += 1,
    }
}

/// Writes a history.
#[derive(Debug)]
pub(crate) struct Recorder {
    began: Instant,
    written: Mutex<RecorderState>,
}

#[derive(Debug)]
struct RecorderState {
    file: BufWriter<File>,
    counts: Counts,
    last_done: Duration,
    longest_outage: Duration,
    step_began: Duration,
    /// The longest outage that has ended since `step_began`, counted from then.
    step_outage: Duration,
    /// The first write error. If set, the file is incomplete.
    failed: Option<io::Error>,
}

impl Recorder {
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        let written = RecorderState {
            file: BufWriter::new(File::create(path)?),
            counts: Counts::default(),
            last_done: Duration::ZERO,
            longest_outage: Duration::ZERO,
            step_began: Duration::ZERO,
            step_outage: Duration::ZERO,
            failed: None,
        };
        Ok(Self { began: Instant::now(), written: Mutex::new(written) })
    }

    /// Returns the time since the start of the history.
    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) fn note(&self, record: &Record) {
        let mut written = self.written.lock();
        count(&mut written.counts, record.outcome);
        if record.outcome == Outcome::Done {
            let at = Duration::from_nanos(record.end_ns);
            let outage = at.saturating_sub(written.last_done);
            written.longest_outage = written.longest_outage.max(outage);
            let in_step = outage.min(at.saturating_sub(written.step_began));
            written.step_outage = written.step_outage.max(in_step);
            written.last_done = written.last_done.max(at);
        }
        let line = serde_json::to_writer(&mut written.file, record).map_err(io::Error::from);
        if let Err(error) = line.and_then(|()| written.file.write_all(b"\n")) {
            written.failed.get_or_insert(error);
        }
    }

    pub(crate) fn counts(&self) -> Counts {
        self.written.lock().counts
    }

    /// The longest interval in which no operation had the outcome done.
    pub(crate) fn longest_outage(&self) -> Duration {
        self.written.lock().longest_outage
    }

    /// Starts to measure the outage of a step. Returns the counts before it.
    pub(crate) fn begin_step(&self) -> Counts {
        let mut written = self.written.lock();
        (written.step_began, written.step_outage) = (self.now(), Duration::ZERO);
        written.counts
    }

    /// The longest outage since the step began, including an outage that has not ended.
    pub(crate) fn step_outage(&self) -> Duration {
        let written = self.written.lock();
        let current = self.now().saturating_sub(written.last_done.max(written.step_began));
        written.step_outage.max(current)
    }

    /// Flushes the file, or returns the first write error.
    pub(crate) fn finish(&self) -> io::Result<()> {
        let mut written = self.written.lock();
        match written.failed.take() {
            Some(error) => Err(error),
            None => written.file.flush(),
        }
    }
}

/// Reads a history and checks it: keys are linearizable, revisions never decrease, no lock has two
/// holders at once, fencing tokens increase, and no write is accepted after a write with a newer
/// token.
///
/// Returns the operations, the verdict, and the reason unless the verdict is `Holds`.
///
/// # Errors
/// The file is unreadable or empty, or has an invalid record.
pub fn check(path: &Path) -> Result<(Counts, Verdict, Option<String>), String> {
    let unreadable = |error: io::Error| format!("cannot read history {}: {error}", path.display());
    let lines = BufReader::new(File::open(path).map_err(unreadable)?).split(b'\n');
    let (mut history, mut counts) = (History::default(), Counts::default());
    for (number, line) in lines.enumerate() {
        let refused = |error: &dyn fmt::Display| {
            let (path, number) = (path.display(), number + 1);
            format!("{path}, line {number}: invalid history record: {error}")
        };
        let line = text::decode(&line.map_err(unreadable)?).map_err(|error| refused(&error))?;
        if line.is_empty() {
            continue;
        }
        let record = Record::parse(&line).map_err(|error| refused(&error))?;
        count(&mut counts, record.outcome);
        note(record, &mut history);
    }
    if counts.all() == 0 {
        let path = path.display();
        return Err(format!("{path} is empty: a history without records proves nothing"));
    }
    Ok(match history.check() {
        Ok(None) => (counts, Verdict::Holds, None),
        Ok(Some(why)) => (counts, Verdict::Undecided, Some(why)),
        Err(why) => (counts, Verdict::Violated, Some(why)),
    })
}

fn note(record: Record, history: &mut History<String, String>) {
    let Record { key, value, expected, succeeded, revision, token, .. } = record;
    let (start, end) = (Duration::from_nanos(record.start_ns), Duration::from_nanos(record.end_ns));
    let succeeded = succeeded.unwrap_or_default();
    let act = match record.op {
        Op::Read => Action::Read(value),
        Op::Write => Action::Write(value),
        Op::Delete => Action::Write(None),
        Op::Cas => Action::CompareAndSet { expected, new: value, done: succeeded },
        Op::Lock => {
            if let (Some(token), Some(until)) = (token, record.held_until_ns) {
                let host = format!("client {}", record.client);
                let last = Duration::from_nanos(until);
                history.grants.push(Grant {
                    lock: key,
                    host,
                    token,
                    asked: start,
                    from: end,
                    last,
                });
            }
            return;
        }
        Op::FencedWrite => {
            if let (true, Some(lock), Some(token), Some(revision)) =
                (succeeded, record.lock, token, revision)
            {
                history.accepted.push(Accepted { lock, token, revision });
            }
            return;
        }
    };
    let number = history.invoke(key, act.clone(), start);
    let how = match record.outcome {
        Outcome::Done => OperationOutcome::Done(act, revision),
        Outcome::NotDone => OperationOutcome::NotDone,
        Outcome::Unknown => OperationOutcome::Unknown,
    };
    history.end(number, end, how);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(op: Op, value: Option<&str>, start_ns: u64, end_ns: u64) -> Record {
        let value = value.map(str::to_owned);
        Record { value, end_ns, ..Record::new(1, op, "k", "n1".to_owned(), start_ns) }
    }

    fn checked(records: &[Record]) -> (Counts, Verdict, Option<String>) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("history");
        let recorder = Recorder::create(&path).unwrap();
        records.iter().for_each(|record| recorder.note(record));
        recorder.finish().unwrap();
        let (counts, verdict, why) = check(&path).unwrap();
        assert_eq!(counts, recorder.counts());
        (counts, verdict, why)
    }

    #[test]
    fn a_recorded_linearizable_history_passes() {
        let mut lost = record(Op::Write, Some("b"), 20, 30);
        lost.outcome = Outcome::Unknown;
        let all = [record(Op::Write, Some("a"), 0, 10), lost, record(Op::Read, Some("b"), 40, 50)];
        let (counts, verdict, why) = checked(&all);
        assert_eq!((counts.done, counts.not_done, counts.unknown), (2, 0, 1));
        assert_eq!((verdict, why), (Verdict::Holds, None));
    }

    #[test]
    fn a_lost_acknowledged_write_is_a_violation() {
        let all = [record(Op::Write, Some("a"), 0, 10), record(Op::Read, None, 40, 50)];
        assert!(
            matches!(checked(&all), (_, Verdict::Violated, Some(why)) if why.contains("\"k\""))
        );
    }

    #[test]
    fn broken_mutual_exclusion_is_a_violation() {
        let held = |client, token, from, until| {
            let (token, held_until_ns) = (Some(token), Some(until));
            Record { client, token, held_until_ns, ..record(Op::Lock, None, from - 1, from) }
        };
        let fenced = |token, revision| {
            let (succeeded, lock) = (Some(true), Some("k".to_owned()));
            let (token, revision) = (Some(token), Some(revision));
            Record { succeeded, lock, token, revision, ..record(Op::FencedWrite, None, 0, 1) }
        };
        let fine = [held(1, 1, 10, 20), held(2, 2, 30, 40), fenced(1, 5), fenced(2, 6)];
        assert_eq!(checked(&fine).1, Verdict::Holds);
        assert!(matches!(checked(&[held(1, 1, 10, 20), held(2, 2, 15, 40)]).1, Verdict::Violated));
        let late = [held(1, 1, 10, 20), held(2, 2, 30, 40), fenced(2, 5), fenced(1, 6)];
        assert!(matches!(checked(&late).1, Verdict::Violated));
    }

    #[test]
    fn an_empty_history_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("history");
        for empty in ["", "\n\n", "\u{feff}"] {
            std::fs::write(&path, empty).unwrap();
            let Err(text) = check(&path) else { panic!("{empty:?} holds") };
            assert!(text.contains("is empty"), "{text}");
        }
    }

    #[test]
    fn an_unknown_field_is_refused_only_where_it_could_be_a_misspelt_operand() {
        let parse = |rest: &str| {
            let common =
                r#""client":1,"key":"k","outcome":"done","start_ns":0,"end_ns":1,"node":"n1""#;
            Record::parse(&format!("{{{common},{rest}}}")).map_err(|error| error.to_string())
        };
        let misspelt = parse(r#""op":"read","vlaue":"a""#).unwrap_err();
        assert!(misspelt.contains(r#""vlaue" and lacks "value""#), "{misspelt}");
        assert!(parse(r#""op":"cas","value":"a","succeeded":true,"expect":"b""#).is_err());
        assert!(parse(r#""op":"read","value":null,"comment":"a""#).is_ok());
        assert!(parse(r#""op":"read""#).is_ok());
    }

    #[test]
    fn an_invalid_record_is_reported_with_its_line_number() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("history");
        std::fs::write(&path, "{\"client\": 1}\n").unwrap();
        let Err(text) = check(&path) else { panic!("the invalid record was accepted") };
        assert!(text.contains("line 1"), "{text}");
    }
}
