//! The requests to the tenant and to the global keys. Each runs on a host and records its outcome.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::{Node, cells::CellError};
use purlin_check::{
    coordination::{History, OperationOutcome},
    linearizability::Action,
};
use purlin_core::Rng;

use crate::secs;

pub(super) const TENANT: &str = "t";
pub(super) const COUNTER: &str = "cells/n";
/// The first is a global key.
pub(super) const KEYS: [&str; 3] = ["global", "x", "y"];
/// A version has its epoch above these bits.
const POSITION_BITS: u32 = 40;

pub(super) type SharedRecord = Arc<Mutex<Record>>;

#[derive(Default)]
pub(super) struct Record {
    pub(super) history: History<&'static str, u32>,
    last_value: u32,
    /// The acknowledged writes of the tenant.
    writes: Vec<Written>,
}

#[derive(Debug)]
struct Written {
    key: String,
    version: u64,
    began: Duration,
    ended: Duration,
}

impl Record {
    /// Two homes of one epoch would repeat a version, and a former home would write in an earlier epoch.
    pub(super) fn check_epochs(&self) -> Result<(), String> {
        for (at, one) in self.writes.iter().enumerate() {
            let epoch = |write: &Written| write.version >> POSITION_BITS;
            let conflicts = |it: &&Written| {
                it.version == one.version || (it.ended < one.began && epoch(it) > epoch(one))
            };
            if let Some(earlier) = self.writes[..at].iter().find(conflicts) {
                return Err(format!("{one:?} follows {earlier:?}"));
            }
        }
        Ok(())
    }

    pub(super) fn unique_keys(&self) -> impl Iterator<Item = &String> {
        self.writes.iter().map(|write| &write.key).filter(|key| !KEYS.contains(&key.as_str()))
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Request {
    Put(&'static str),
    Get(&'static str),
    /// Writes a key of the tenant that no other request writes.
    Insert,
    Count,
}

impl Request {
    /// A forced failover may lose writes, so the history then has only the global key.
    pub(super) fn draw(rng: &mut Rng, is_forced: bool) -> Self {
        let key = KEYS[rng.below(KEYS.len())];
        match rng.below(10) {
            0 => Self::Count,
            1 => Self::Insert,
            _ if is_forced && key != KEYS[0] => Self::Insert,
            2..6 => Self::Put(key),
            _ => Self::Get(key),
        }
    }

    pub(super) async fn run(self, node: Node, record: SharedRecord) {
        let (cells, now) = (node.cells().within(secs(2)), || node.clock().now().since_start());
        let store = |key: &str| if key == KEYS[0] { cells.global() } else { cells.tenant(TENANT) };
        let value = {
            let last = &mut record.lock().last_value;
            *last += 1;
            *last
        };
        let put = async |key: String| {
            let began = now();
            let version = store(&key).put(&key, value.to_string()).await?;
            record.lock().writes.extend((key != KEYS[0]).then(|| Written {
                key,
                version,
                began,
                ended: now(),
            }));
            Ok::<_, CellError>(Action::Write(Some(value)))
        };
        let (key, action) = match self {
            Self::Count => return drop(cells.crdt().map(|set| set.add(COUNTER, 1))),
            Self::Insert => return drop(put(format!("k{value}")).await),
            Self::Put(key) => (key, Action::Write(Some(value))),
            Self::Get(key) => (key, Action::Read(None)),
        };
        let number = record.lock().history.invoke(key, action, now());
        let result = match self {
            Self::Put(_) => put(key.to_owned()).await,
            _ => store(key).get(key).await.map(|entry| {
                Action::Read(entry.and_then(|it| String::from_utf8_lossy(&it.value).parse().ok()))
            }),
        };
        let outcome = result
            .map_or_else(|error| error.outcome().into(), |done| OperationOutcome::Done(done, None));
        record.lock().history.end(number, now(), outcome);
    }
}
