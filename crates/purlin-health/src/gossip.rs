//! Spreads each node's findings to all members. A cluster without findings sends nothing.
//!
//! A node rewrites its record in each tick while it has findings, and once more when they end.
//! Every datagram carries as many records as fit, so a record also passes around a broken link.

use std::time::Duration;

use purlin_cluster::View;
use purlin_core::{Instant, NodeId};

use crate::{
    finding::{Finding, millis},
    wire::{RECORD_BYTES_MAX, Record},
};

/// How long a record is used and forwarded after its origin wrote it.
const VALID_FOR: Duration = Duration::from_secs(30);
/// The most records held: the default limit of members. Further records are dropped.
const RECORDS_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub(crate) struct Gossip {
    /// The latest record of each origin, and when its `age_ms` was correct. Sorted by origin.
    records: Vec<(Record, Instant)>,
    /// The index of the record that is sent next.
    next: usize,
}

impl Gossip {
    /// Replaces this node's record. If the findings are too large, the last ones are left out.
    pub(crate) fn publish(&mut self, now: Instant, me: &NodeId, findings: Vec<Finding>) {
        let had_findings = self.find(me).is_ok_and(|at| !self.records[at].0.findings.is_empty());
        if findings.is_empty() && !had_findings {
            return;
        }
        let written_ms = millis(now.since_start());
        let mut record = Record { origin: me.clone(), written_ms, age_ms: 0, findings: Vec::new() };
        for finding in findings {
            record.findings.push(finding);
            if record.encode().len() > RECORD_BYTES_MAX {
                record.findings.pop();
                break;
            }
        }
        self.merge(now, record);
    }

    pub(crate) fn merge(&mut self, now: Instant, record: Record) {
        match self.find(&record.origin) {
            Ok(at) if self.records[at].0.written_ms < record.written_ms => {
                self.records[at] = (record, now);
            }
            Err(at) if self.records.len() < RECORDS_MAX => self.records.insert(at, (record, now)),
            Ok(_) | Err(_) => {}
        }
    }

    /// Ages the records, and drops those of incarnations that are not in `view`. An expired record
    /// stays, so that a copy that is still in transit is not accepted again.
    pub(crate) fn tick(&mut self, now: Instant, view: &View) {
        self.records.retain_mut(|(record, at)| {
            age(record, at, now);
            view.get(&record.origin.name).is_some_and(|member| member.id == record.origin)
        });
    }

    /// Appends records to `bytes`, continuing where the previous datagram ended.
    pub(crate) fn append(&mut self, now: Instant, bytes: &mut Vec<u8>, bytes_max: usize) {
        for _ in 0..self.records.len() {
            self.next %= self.records.len();
            let (record, at) = &mut self.records[self.next];
            if is_valid(record) {
                age(record, at, now);
                let encoded = record.encode();
                if bytes.len() + encoded.len() <= bytes_max {
                    bytes.extend(encoded);
                } else if encoded.len() <= RECORD_BYTES_MAX {
                    return;
                }
            }
            self.next += 1;
        }
    }

    pub(crate) fn valid(&self) -> impl Iterator<Item = &Record> {
        self.records.iter().map(|(record, _)| record).filter(|record| is_valid(record))
    }

    fn find(&self, origin: &NodeId) -> Result<usize, usize> {
        self.records.binary_search_by(|(record, _)| record.origin.cmp(origin))
    }
}

fn age(record: &mut Record, at: &mut Instant, now: Instant) {
    let elapsed_ms = millis(now - *at);
    record.age_ms = record.age_ms.saturating_add(elapsed_ms);
    *at = *at + Duration::from_millis(elapsed_ms);
}

fn is_valid(record: &Record) -> bool {
    record.age_ms < millis(VALID_FOR)
}
