//! The recently settled messages, for traces, and a sample of the recent keys.

use std::collections::VecDeque;

use bytes::Bytes;
use purlin_core::Instant;

use crate::{HotKey, Origin, ledger::Ending};

/// The settled messages with a key or id that a node remembers.
const SETTLED_MAX: usize = 20_000;
/// One message in this many is sampled. It is prime, so that keys that come in turn are all seen.
const SAMPLE_EVERY: u64 = 61;
const SAMPLES_MAX: usize = 500;
const KEY_BYTES_MAX: usize = 100;
const HOT_KEYS_MAX: usize = 10;
const HOT_PERCENT_MIN: u64 = 2;

#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) settled: VecDeque<Past>,
    samples: VecDeque<Vec<u8>>,
    seen: u64,
}

#[derive(Debug)]
pub(crate) struct Past {
    /// The hashes of its lane, key and id.
    pub(crate) names: [Option<u64>; 3],
    pub(crate) origin: Origin,
    pub(crate) ending: Ending,
    pub(crate) read_at: Instant,
    pub(crate) settled_at: Instant,
    pub(crate) failures: u32,
    pub(crate) sinks: u32,
}

impl History {
    pub(crate) fn remember(&mut self, past: Past) {
        if self.settled.len() == SETTLED_MAX {
            self.settled.pop_front();
        }
        self.settled.push_back(past);
    }

    pub(crate) fn sample(&mut self, key: &Bytes) {
        self.seen += 1;
        if self.samples.len() == SAMPLES_MAX {
            if !self.seen.is_multiple_of(SAMPLE_EVERY) {
                return;
            }
            self.samples.pop_front();
        }
        self.samples.push_back(key[..key.len().min(KEY_BYTES_MAX)].to_vec());
    }

    pub(crate) fn has_keys(&self) -> bool {
        self.seen > 0
    }

    pub(crate) fn hot_keys(&self) -> Vec<HotKey> {
        let mut keys = Vec::from_iter(&self.samples);
        keys.sort();
        let repeated = keys.chunk_by(|left, right| left == right).filter(|same| same.len() > 1);
        let mut hot = Vec::from_iter(repeated.map(|same| HotKey {
            key: String::from_utf8_lossy(same[0]).into_owned(),
            percent: (same.len() * 100 / keys.len()) as u64,
        }));
        hot.retain(|key| key.percent >= HOT_PERCENT_MIN);
        hot.sort_by_key(|key| std::cmp::Reverse(key.percent));
        hot.truncate(HOT_KEYS_MAX);
        hot
    }
}
