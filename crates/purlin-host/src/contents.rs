//! Counts and digests the pages of a backup, and changes them for a restore.
//!
//! The command computes the digests of the file and of the restored cluster, so no digest is stored.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher as _},
};

use crate::{Page, selection::Selection};

/// Changes a page of one capability as the edit asks, and adds the result to the contents. Returns `None` if
/// nothing of the page is selected. A page that it cannot decode is an `Err`.
pub type ReadPage = fn(Page, &Edit, &mut Contents) -> Result<Option<Page>, Page>;

/// What a restore changes. The default changes nothing.
#[derive(Debug, Clone, Default)]
pub struct Edit {
    pub selection: Selection,
    /// The new name of the only selected part, such as `events/copy`.
    pub new_name: Option<String>,
    /// The parts that remain to be restored, by their new names.
    pub pending: Selection,
    /// Whether the jobs in the history are listed with the other jobs.
    pub lists_history: bool,
}

impl Edit {
    /// Returns the name under which the part `name` is restored, if it is.
    #[must_use]
    pub fn target(&self, name: &str) -> Option<String> {
        let target = self.new_name.as_deref().unwrap_or(name);
        (self.selection.has(name) && self.pending.has(target)).then(|| target.to_owned())
    }
}

/// What each part of a backup holds.
#[derive(Debug, Clone, Default)]
pub struct Contents(pub BTreeMap<String, Tally>);

/// What one part holds.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    /// The number of items, by their noun in the singular.
    pub counts: BTreeMap<&'static str, u64>,
    /// The number of digested items, and the sum of their hashes. It does not depend on their order.
    pub digest: (u64, u64),
    /// The items that the part names and that other backups have, each with its owner.
    pub elsewhere: Vec<(String, String)>,
    listed: Listed,
    details: Listed,
}

/// The hash of each item, and whether a restored cluster must have it.
type Listed = Vec<(u64, bool)>;

impl Contents {
    /// Returns the tally of the part `name`, and adds the part if it is new.
    pub fn of(&mut self, name: &str) -> &mut Tally {
        self.0.entry(name.to_owned()).or_default()
    }

    pub fn add(&mut self, other: Self) {
        for (name, Tally { counts, digest, elsewhere, listed, details }) in other.0 {
            let own = self.0.entry(name).or_default();
            counts.into_iter().for_each(|(noun, count)| own.count(noun, count));
            own.digest = (own.digest.0 + digest.0, own.digest.1.wrapping_add(digest.1));
            own.elsewhere.extend(elsewhere);
            own.listed.extend(listed);
            own.details.extend(details);
        }
    }
}

impl Tally {
    pub fn count(&mut self, noun: &'static str, count: u64) {
        *self.counts.entry(noun).or_default() += count;
    }

    /// Adds an item that a restored part must have, with no others. It must not expire.
    pub fn digest(&mut self, item: impl Hash) {
        self.digest = (self.digest.0 + 1, self.digest.1.wrapping_add(hash(item)));
    }

    /// Adds an item of a part that fits into memory, and that may get other items during a restore.
    pub fn list(&mut self, item: impl Hash, is_required: bool) {
        self.listed.push((hash(item), is_required));
    }

    /// As [`Tally::list`], for a value that may differ after a restore with `--overwrite`, such as the arguments of a job.
    pub fn list_detail(&mut self, item: impl Hash, is_required: bool) {
        self.details.push((hash(item), is_required));
    }

    /// Counts the required items that `restored` lacks, or has with another value.
    pub fn missing_from(&self, restored: &mut Self) -> u64 {
        count_missing(&self.listed, &mut restored.listed)
    }

    /// Counts the items that are required here and optional in `other`, such as jobs that have ended only there.
    pub fn optional_in(&self, other: &mut Self) -> u64 {
        other.listed.sort_unstable();
        let has = |item| other.listed.binary_search(&item).is_ok();
        let is_optional = |it: &&(u64, bool)| it.1 && has((it.0, false)) && !has((it.0, true));
        self.listed.iter().filter(is_optional).count() as u64
    }

    /// As [`Tally::missing_from`], for the items of [`Tally::list_detail`].
    pub fn details_missing_from(&self, restored: &mut Self) -> u64 {
        count_missing(&self.details, &mut restored.details)
    }
}

fn count_missing(saved: &Listed, restored: &mut Listed) -> u64 {
    restored.sort_unstable();
    let lacks = |hash: &u64| restored.binary_search_by_key(hash, |it| it.0).is_err();
    saved.iter().filter(|(hash, is_required)| *is_required && lacks(hash)).count() as u64
}

fn hash(item: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    item.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(items: &[&str]) -> (u64, u64) {
        let mut tally = Tally::default();
        items.iter().for_each(|item| tally.digest(item));
        tally.digest
    }

    #[test]
    fn a_digest_depends_on_the_items_but_not_on_their_order() {
        assert_eq!(digest(&["a", "b"]), digest(&["b", "a"]));
        assert_ne!(digest(&["a", "b"]), digest(&["a", "c"]));
    }

    #[test]
    fn only_required_items_count_as_missing() {
        let (mut saved, mut restored) = (Tally::default(), Tally::default());
        [("a", true), ("b", true), ("c", false)].into_iter().for_each(|it| saved.list(it.0, it.1));
        ["z", "a"].into_iter().for_each(|item| restored.list(item, false));
        assert_eq!(saved.missing_from(&mut restored), 1);
    }
}
