//! The records of reviews as one mergeable document. Its file and the wire use the same JSON.
//!
//! A replica set would cost each idle node a journal, a thread and periodic digests, for data that
//! changes a few times a day.

use purlin_core::WallTime;
use purlin_review::{Drill, OperatorAnswer, Records, Snapshot};
use serde::{Deserialize, Serialize};

use super::DrillKind;

const FORMAT: u32 = 1;
/// The maximum number of answers and drills, far above the number of checks. The oldest is dropped.
const ENTRIES_MAX: usize = 128;
/// The maximum size of an encoded document. A larger one is invalid.
const BYTES_MAX: usize = 2 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Document {
    format: u32,
    /// One entry per key, newest first.
    entries: Vec<Entry>,
    /// Oldest first.
    history: Vec<Snapshot>,
}

/// A last-writer-wins register.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    /// The id of a check, or the name of a [`DrillKind`].
    key: String,
    /// The writer's wall time in milliseconds, raised above the version that it replaced.
    version: u64,
    /// The writing node. It breaks ties.
    writer: String,
    record: Record,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Record {
    Answer(OperatorAnswer),
    Drill(Drill),
    /// Replaces an answer, so that a stale copy cannot bring it back.
    Withdrawn,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DecodeError {
    #[error("format {0} needs a newer release; this release reads format {FORMAT}")]
    Newer(u32),
    #[error("invalid records: {0}")]
    Invalid(String),
}

impl Entry {
    fn order(&self) -> (u64, &str, &str) {
        (self.version, &self.writer, &self.key)
    }
}

impl Document {
    pub(super) const EMPTY: Self =
        Self { format: FORMAT, entries: Vec::new(), history: Vec::new() };

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
        }
        let invalid = |error: serde_json::Error| DecodeError::Invalid(error.to_string());
        let Header { format } = serde_json::from_slice(bytes).map_err(invalid)?;
        if format > FORMAT {
            return Err(DecodeError::Newer(format));
        }
        if bytes.len() > BYTES_MAX {
            let size = bytes.len();
            return Err(DecodeError::Invalid(format!("size {size} exceeds limit {BYTES_MAX}")));
        }
        // Merging establishes the order and the bounds.
        let mut document = Self::EMPTY;
        document.merge(&serde_json::from_slice(bytes).map_err(invalid)?);
        Ok(document)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("records are plain data")
    }

    /// Replaces the record of `key`, unless it is already equal to `record`.
    pub(super) fn put(&mut self, key: &str, record: &Record, now: WallTime, writer: &str) {
        let version = match self.entry(key) {
            Some(old) if old.record == *record => return,
            Some(old) => now.as_millis().max(old.version.saturating_add(1)),
            None => now.as_millis(),
        };
        let (key, writer) = (key.to_owned(), writer.to_owned());
        self.merge_entry(&Entry { key, version, writer, record: record.clone() });
    }

    pub(super) fn merge(&mut self, other: &Self) {
        other.entries.iter().for_each(|entry| self.merge_entry(entry));
        self.merge_history(&other.history);
    }

    /// Interleaves `snapshots` with the history by time, then applies the history's bounds.
    pub(super) fn merge_history(&mut self, snapshots: &[Snapshot]) {
        let mut all = std::mem::take(&mut self.history);
        for new in snapshots {
            let index =
                all.partition_point(|old| (old.at, &old.outcomes) < (new.at, &new.outcomes));
            all.insert(index, new.clone());
        }
        // Dropping a snapshot can leave two equal ones adjacent. Repeat until nothing is dropped,
        // or a member would receive a different history from the one that was sent.
        loop {
            let count = all.len();
            for snapshot in all {
                snapshot.append_to(&mut self.history);
            }
            if self.history.len() == count {
                return;
            }
            all = std::mem::take(&mut self.history);
        }
    }

    pub(super) fn records(&self) -> Records {
        let drill = |kind: DrillKind| match &self.entry(kind.as_str())?.record {
            Record::Drill(drill) => Some(drill.clone()),
            Record::Answer(_) | Record::Withdrawn => None,
        };
        let mut records = Records::default();
        for entry in &self.entries {
            if let Record::Answer(answer) = &entry.record {
                records.answers.push(answer.clone());
            }
        }
        records.chaos = drill(DrillKind::Chaos);
        records.backup = drill(DrillKind::Backup);
        records.restore_test = drill(DrillKind::RestoreTest);
        records.history.clone_from(&self.history);
        records
    }

    fn entry(&self, key: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.key == key)
    }

    fn merge_entry(&mut self, new: &Entry) {
        if self.entry(&new.key).is_some_and(|old| old.order() >= new.order()) {
            return;
        }
        self.entries.retain(|old| old.key != new.key);
        let index = self.entries.partition_point(|old| old.order() > new.order());
        self.entries.insert(index, new.clone());
        self.entries.truncate(ENTRIES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::Rng;
    use purlin_review::HISTORY_MAX;
    use serde_json::json;

    use super::*;

    /// Never change this text: it stands for the files in users' data dirs.
    const FORMAT_1: &str = concat!(
        r#"{"format":1,"entries":[{"key":"RACE-001","version":30,"writer":"n2","record":{"answer":"#,
        r#"{"id":"RACE-001","yes":true,"note":"tested","author":"ada","at":30,"expires":90}}},"#,
        r#"{"key":"restore-test","version":20,"writer":"n1","record":{"drill":"#,
        r#"{"at":20,"passed":true,"what":"monday"}}},{"key":"DESIGN-001","version":5,"#,
        r#""writer":"n1","record":"withdrawn"}],"history":[{"at":10,"outcomes":"#,
        r#"[["QUORUM-001","fail"],["BACKUP-001","issues"],["DISK-001","skipped"]]}]}"#,
    );

    #[test]
    fn format_1_is_read_and_written_unchanged() {
        let document = Document::decode(FORMAT_1.as_bytes()).unwrap();
        assert_eq!(document.records().answers[0].author, "ada");
        assert_eq!(document.records().restore_test.unwrap().what, "monday");
        assert_eq!(String::from_utf8(document.encode()).unwrap(), FORMAT_1);
    }

    #[test]
    fn copies_converge_within_their_bounds() {
        let mut rng = Rng::from_seed(1);
        let mut copies = [Document::EMPTY; 3];
        for step in 0..500 {
            let writer = rng.below(3);
            let at = WallTime::from_millis((step + rng.below(9) as u64) * 10 * 3_600_000);
            let record = Record::Drill(Drill::new(at, true, &step.to_string()));
            copies[writer].put(&rng.below(200).to_string(), &record, at, &writer.to_string());
            let snapshot = json!({"at": at, "outcomes": [[rng.below(5).to_string(), "fail"]]});
            copies[writer].merge_history(&[serde_json::from_value(snapshot).unwrap()]);
        }
        for turn in 0..12 {
            // An exchange is a request and its reply.
            for (from, to) in [(turn, turn + 1), (turn + 1, turn)] {
                let received = Document::decode(&copies[from % 3].encode()).unwrap();
                assert_eq!(received, copies[from % 3]);
                copies[to % 3].merge(&received);
            }
        }
        assert!(copies.iter().all(|copy| *copy == copies[0]));
        assert_eq!(copies[0].entries.len(), ENTRIES_MAX);
        assert!((HISTORY_MAX / 2..=HISTORY_MAX).contains(&copies[0].history.len()));
    }
}
