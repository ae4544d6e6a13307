//! Keeps the facts of Purlin's own capabilities within their bounds.

use std::time::Duration;

pub use purlin_review::{
    CellFacts, EventFacts, GroupFacts, NodeFacts, PipelineFacts, ReplicaFacts, TableFacts, Usage,
    VerdictFacts, WorkFacts,
};

/// The maximum length of a list of facts. The worst items are kept.
pub const ITEMS_MAX: usize = 16;
/// The maximum length of a name or reason that the application chose.
const TEXT_CHARS_MAX: usize = 200;

/// Adds `name` to a bounded list without duplicates.
pub fn add(list: &mut Option<Vec<String>>, name: &str) {
    let (list, name) = (list.get_or_insert_default(), shortened(name));
    if list.len() < ITEMS_MAX && !list.contains(&name) {
        list.push(name);
    }
}

/// Inserts `item` into a bounded list that is sorted by falling `score`. Skips a score of zero.
pub fn keep_worst<T>(list: &mut Vec<T>, item: T, score: fn(&T) -> u64) {
    if score(&item) > 0 {
        list.insert(list.partition_point(|other| score(other) >= score(&item)), item);
        list.truncate(ITEMS_MAX);
    }
}

pub fn add_limit(facts: &mut NodeFacts, key: &str, used: usize, limit: usize) {
    facts.limits.get_or_insert_default().push(usage(key, used as u64, limit as u64));
}

#[must_use]
pub fn usage(name: &str, used: u64, of: u64) -> Usage {
    Usage { name: shortened(name), used, of }
}

#[must_use]
pub fn shortened(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
