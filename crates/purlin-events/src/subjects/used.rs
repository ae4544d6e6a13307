//! Checks, before a scope stores an encrypted event, that it still has the event's key.
//!
//! A failover or a restore can lose a key. Without this check, the event would be stored and could never be decrypted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{ERASURES, FURTHER, Key, PREFIX, open_all};

/// Subjects, each with the [`Key::hash`] of a key that has encrypted an event of it.
#[derive(Debug, Clone, Default)]
pub(crate) struct UsedKeys(pub(crate) BTreeSet<(String, String)>);

fn names((subject, hash): &(String, String)) -> [String; 3] {
    [format!("{PREFIX}{subject}"), format!("{FURTHER}{subject}"), format!("{ERASURES}{hash}")]
}

impl UsedKeys {
    pub(crate) fn hash_of(&self, subject: &str) -> Option<&str> {
        let first = self.0.range((subject.to_owned(), String::new())..).next()?;
        (first.0 == subject).then_some(&first.1)
    }

    /// Returns the names of the records that [`UsedKeys::find_lost`] needs.
    pub(crate) fn records(&self) -> Vec<String> {
        self.0.iter().flat_map(names).collect()
    }

    /// Returns a subject whose key is neither stored nor erased.
    pub(crate) fn find_lost(&self, stored: &BTreeMap<String, Bytes>) -> Option<&str> {
        let is_lost = |used: &&(String, String)| {
            let [first, further, erasure] = names(used).map(|it| stored.get(&it));
            let secrets = first.map(|it| open_all(it.clone(), further)).unwrap_or_default();
            erasure.is_none() && !secrets.iter().any(|it| Key::new(it).hash() == used.1)
        };
        self.0.iter().find(is_lost).map(|it| &*it.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{backend::Commit, subjects::store};

    #[test]
    fn a_key_is_lost_if_the_scope_neither_has_it_nor_has_erased_it() {
        let secrets = [1, 2, 3, 4].map(|it| Bytes::from(vec![it; 32]));
        let mut commit = Commit::default();
        store(&mut commit, "ada", 0, &secrets[..2]);
        commit.writes.push((crate::subjects::erasure_of(&secrets[2]), Some(Bytes::new())));
        let stored = commit.writes.into_iter().filter_map(|it| Some((it.0, it.1?))).collect();
        let is_lost = |subject: &str, secret: &Bytes| {
            UsedKeys([(subject.to_owned(), Key::new(secret).hash())].into())
                .find_lost(&stored)
                .is_some()
        };
        assert_eq!(secrets.each_ref().map(|it| is_lost("ada", it)), [false, false, false, true]);
        assert!(is_lost("bob", &secrets[0]));
    }
}
