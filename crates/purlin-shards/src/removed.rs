//! The stores that were removed last, so that an old copy of the table cannot bring them back after a recovery.
//!
//! The value of [`KEY`] has one word for each, the latest last: the store's key, `=`, and a revision of `main`.

use crate::layout::{Kind, Layout, StoreId};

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

/// Returns `list` with the store of `layout`.
pub(crate) fn add(list: &[u8], layout: &Layout) -> String {
    let (key, revision) = (layout.id.key(), layout.last_revision());
    let all = entries(list).filter(|it| it.0 != key).chain([(&*key, revision)]);
    let words = Vec::from_iter(all.map(|(key, revision)| format!("{key}={revision}")));
    words[words.len().saturating_sub(STORES_MAX)..].join(" ")
}

/// Whether `layout` is from before a removal in `list`.
pub(crate) fn contains(list: &[u8], layout: &Layout) -> bool {
    // Tables go with the keys of their store, also if the removal did not know them.
    let owner = (layout.id.kind == Kind::Tables).then(|| StoreId::new(Kind::Keys, &layout.id.name));
    let keys = Vec::from_iter(owner.iter().chain([&layout.id]).map(StoreId::key));
    let is_listed = |key: &str| keys.iter().any(|it| it == key);
    entries(list).any(|(key, revision)| is_listed(key) && layout.last_revision() <= revision)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Generation;

    fn layout(kind: Kind, name: &str, number: u64) -> Layout {
        Layout::new(StoreId::new(kind, name), 1, Generation::new(number, Vec::new()))
    }

    #[test]
    fn a_removal_covers_the_earlier_shards_and_tables_of_its_store() {
        let mut removed = layout(Kind::Keys, "a", 5);
        removed.confirmed_at = Some(20);
        let list = add(b"", &removed);
        let covered = [(Kind::Keys, 9), (Kind::Tables, 9), (Kind::Events, 9), (Kind::Keys, 21)]
            .map(|(kind, number)| contains(list.as_bytes(), &layout(kind, "a", number)));
        assert_eq!(covered, [true, true, false, false]);
    }

    #[test]
    fn the_list_drops_its_oldest_removal() {
        let all = Vec::from_iter((0..=STORES_MAX).map(|at| layout(Kind::Keys, &at.to_string(), 1)));
        let list = all.iter().fold(String::new(), |list, it| add(list.as_bytes(), it));
        assert_eq!([0, 1].map(|at| contains(list.as_bytes(), &all[at])), [false, true]);
    }
}
