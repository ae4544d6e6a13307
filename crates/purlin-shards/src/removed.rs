//! The stores that were removed last, so that an old copy of the table cannot bring them back after a recovery.
//!
//! The value of [`KEY`] has one word for each, the latest last: the store's key, `=`, and a revision of `main`.

use crate::layout::{Layout, StoreId};

/// Under this prefix, the key is reserved and in no backup.
pub(crate) const KEY: &str = "raft/catalogue/removed-stores";
const STORES_MAX: usize = 256;

fn entries(list: &[u8]) -> impl Iterator<Item = (&str, u64)> {
    let words = str::from_utf8(list).unwrap_or_default().split(' ');
    words.filter_map(|word| {
        let (key, revision) = word.rsplit_once('=')?;
        Some((key, revision.parse().ok()?))
    })
}

/// Returns `list` with the store `id`, which is removed just after `revision`.
pub(crate) fn add(list: &[u8], id: &StoreId, revision: u64) -> String {
    let key = id.key();
    let all = entries(list).filter(|it| it.0 != key).chain([(&*key, revision)]);
    let words = Vec::from_iter(all.map(|(key, revision)| format!("{key}={revision}")));
    words[words.len().saturating_sub(STORES_MAX)..].join(" ")
}

/// Whether `layout` is from before a removal in `list`.
pub(crate) fn contains(list: &[u8], layout: &Layout) -> bool {
    let key = layout.id.key();
    let is_older = |revision| layout.generations().all(|it| it.number <= revision);
    entries(list).any(|(removed, revision)| removed == key && is_older(revision))
}
