//! Tracks the most frequently read keys of a cache.
//!
//! Only every sixteenth read is sampled, so the others cost nothing. Counts are halved
//! periodically, so old reads lose weight. Does no I/O, and tracks at most [`KEYS_MAX`] keys.
//!
//! # Source
//! Metwally, Agrawal, El Abbadi, *Efficient computation of frequent and top-k elements in data
//! streams* (2005): the Space-Saving algorithm, which never misses a key that is read often enough.

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The maximum number of tracked keys.
pub const KEYS_MAX: usize = 32;
/// The sampling interval, in reads.
const SAMPLE_EVERY: u64 = 16;
/// The sample count at which all counts are halved. This first happens after about 130,000 reads
/// and then every 65,000, so recent reads weigh as much as all earlier ones.
const HALVE_AT: u64 = 8_192;

/// A frequently read key and its share of the reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotKey {
    /// The key.
    pub key: Vec<u8>,
    /// A lower bound on the key's share of recently sampled reads, in thousandths.
    pub per_mille: u16,
}

/// The hottest keys of one cache on one node.
#[derive(Debug, Default)]
pub(crate) struct HotKeys(Mutex<Sketch>);

#[derive(Debug, Default)]
struct Sketch {
    samples: u64,
    keys: Vec<TrackedKey>,
}

#[derive(Debug)]
struct TrackedKey {
    key: Bytes,
    count: u64,
    /// The part of `count` inherited from the key that this one replaced.
    inherited: u64,
}

impl HotKeys {
    /// Records a read of `key` if its zero-based sequence number `read` is sampled.
    pub(crate) fn record(&self, read: u64, key: &[u8]) {
        if read.is_multiple_of(SAMPLE_EVERY)
            // Skip the sample if another thread holds the lock.
            && let Some(mut sketch) = self.0.try_lock()
        {
            sketch.sample(key);
        }
    }

    /// Returns the keys whose guaranteed share is at least one per mille, hottest first.
    pub(crate) fn hottest(&self) -> Vec<HotKey> {
        let sketch = self.0.lock();
        let share = |tracked: &TrackedKey| {
            let guaranteed = tracked.count - tracked.inherited;
            let per_mille = guaranteed * 1_000 / sketch.samples.max(1);
            HotKey {
                key: tracked.key.to_vec(),
                per_mille: u16::try_from(per_mille).expect("a share is at most 1,000 per mille"),
            }
        };
        let mut hottest: Vec<HotKey> = sketch.keys.iter().map(share).collect();
        hottest.retain(|hot| hot.per_mille > 0);
        hottest.sort_by(|a, b| b.per_mille.cmp(&a.per_mille).then_with(|| a.key.cmp(&b.key)));
        hottest
    }
}

impl Sketch {
    fn sample(&mut self, key: &[u8]) {
        self.samples += 1;
        if let Some(known) = self.keys.iter_mut().find(|known| known.key == key) {
            known.count += 1;
        } else if self.keys.len() < KEYS_MAX {
            // Copy the key, because the caller's bytes may be a slice of a large buffer.
            self.keys.push(TrackedKey { key: Bytes::copy_from_slice(key), count: 1, inherited: 0 });
        } else {
            let coldest = self.keys.iter_mut().min_by_key(|known| known.count);
            let coldest = coldest.expect("the sketch is full");
            *coldest = TrackedKey {
                key: Bytes::copy_from_slice(key),
                count: coldest.count + 1,
                inherited: coldest.count,
            };
        }
        if self.samples >= HALVE_AT {
            self.samples /= 2;
            for known in &mut self.keys {
                known.count /= 2;
                known.inherited = known.inherited.div_ceil(2).min(known.count);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::Rng;

    use super::*;

    fn read(hot_keys: &HotKeys, keys: impl IntoIterator<Item = String>) {
        for (read, key) in (0..).zip(keys) {
            hot_keys.record(read * SAMPLE_EVERY, key.as_bytes());
        }
    }

    #[test]
    fn a_key_with_a_tenth_of_the_reads_is_found_among_any_number_of_others() {
        let hot_keys = HotKeys::default();
        let mut rng = Rng::from_seed(7);
        let mut cold = 0;
        read(
            &hot_keys,
            (0..50_000).map(|_| {
                cold += 1;
                if rng.below(10) == 0 { "hot".to_owned() } else { format!("cold/{cold}") }
            }),
        );
        let hottest = hot_keys.hottest();
        assert_eq!(hottest[0].key, b"hot");
        assert!((50..=120).contains(&hottest[0].per_mille), "{hottest:?}");
        assert!(hottest.len() <= KEYS_MAX && hot_keys.0.lock().keys.len() == KEYS_MAX);
        // Keys that were read once are not reported as hot.
        assert!(hottest[1..].iter().all(|other| other.per_mille <= 1), "{hottest:?}");
    }

    #[test]
    fn recent_reads_outweigh_old_ones() {
        let hot_keys = HotKeys::default();
        read(&hot_keys, (0..20_000).map(|_| "old".to_owned()));
        assert_eq!(hot_keys.hottest()[0].per_mille, 1_000);
        read(&hot_keys, (0..60_000).map(|_| "new".to_owned()));
        let hottest = hot_keys.hottest();
        assert_eq!(hottest[0].key, b"new");
        assert!(hottest[0].per_mille >= 990, "{hottest:?}");
    }

    #[test]
    fn unsampled_reads_are_not_counted() {
        let hot_keys = HotKeys::default();
        (1..SAMPLE_EVERY).for_each(|read| hot_keys.record(read, b"k"));
        assert_eq!(hot_keys.hottest(), []);
        hot_keys.record(SAMPLE_EVERY, b"k");
        assert_eq!(hot_keys.hottest(), [HotKey { key: b"k".to_vec(), per_mille: 1_000 }]);
    }
}
