//! Decides where a newly assigned partition is read, and under which ledger. No I/O.

use std::ops::Range;

use purlin_pipeline_engine::Ledger;

/// What the brokers report about a partition.
#[derive(Debug, Clone)]
pub(super) struct Offsets {
    pub(super) committed: Option<u64>,
    /// The offsets of the records that the partition has.
    pub(super) stored: Range<u64>,
}

impl Offsets {
    /// Whether the offsets that `ledger` has read may now belong to other records. Sinks drop a message whose
    /// partition and position they know, so such a log needs another name.
    ///
    /// Deleting a topic also deletes the offsets of its groups.
    pub(super) fn is_new_log(&self, ledger: &Ledger) -> bool {
        let is_reused = self.committed.is_none() && self.stored.start < ledger.read_end;
        !ledger.is_rewound && (is_reused || self.stored.end < ledger.read_end)
    }

    /// Returns the next offset that the pipeline needs. Retention may have deleted it.
    ///
    /// The group's offset has priority over the ledger's, so that Kafka's tools can move it.
    pub(super) fn wanted(&self, resume: Option<u64>, is_rewound: bool, start_at_end: bool) -> u64 {
        let Range { start, end } = self.stored;
        match (self.committed, resume) {
            (_, Some(resume)) if is_rewound => resume.min(end),
            (Some(offset), _) | (None, Some(offset)) if offset <= end => offset,
            (None, None) if start_at_end => end,
            _ => start,
        }
    }
}

/// Returns the number of partitions at the first start with `start_at_end`, which is the ledgers' mark.
pub(super) fn first_count(ledgers: &[(String, Ledger)]) -> Option<usize> {
    ledgers.iter().filter_map(|(_, ledger)| ledger.mark.as_ref()?.parse().ok()).min()
}

/// Returns the offset that the client could not fetch, from its log line about a reset.
pub(super) fn reset_offset(line: &str) -> Option<u64> {
    line.split_once("offset reset (at offset ")?.1.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offsets(committed: Option<u64>) -> Offsets {
        Offsets { committed, stored: 10..50 }
    }

    #[test]
    fn the_start_is_the_rewound_then_the_committed_then_the_recorded_offset() {
        assert_eq!(offsets(Some(30)).wanted(Some(20), true, false), 20);
        assert_eq!(offsets(Some(30)).wanted(Some(90), true, false), 50);
        assert_eq!(offsets(Some(30)).wanted(Some(20), false, false), 30);
        assert_eq!(offsets(None).wanted(Some(5), false, true), 5);
        assert_eq!(offsets(None).wanted(None, false, false), 10);
        assert_eq!(offsets(None).wanted(None, false, true), 50);
        assert_eq!(offsets(Some(90)).wanted(None, false, true), 10);
    }

    #[test]
    fn the_line_of_a_reset_names_its_offset() {
        let line =
            "t [1]: offset reset (at offset 1000 (leader epoch 0), broker 1) to offset BEGINNING";
        assert_eq!(reset_offset(line), Some(1_000));
        assert_eq!(reset_offset(&line.replace("1000", "INVALID")), None);
    }

    #[test]
    fn a_log_is_new_if_its_offsets_may_have_started_again() {
        let is_new = |committed, read_end| {
            let mut ledger = Ledger::default();
            ledger.read_end = read_end;
            offsets(committed).is_new_log(&ledger)
        };
        assert!(is_new(Some(30), 51) && is_new(None, 11));
        assert!(!is_new(Some(30), 50) && !is_new(None, 10));
    }
}
