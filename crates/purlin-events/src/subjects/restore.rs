//! Merges the keys of a backup with those of a scope. Each key stays, unless either side has erased it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{ERASURES, FURTHER, PREFIX, erasure_of, open_all, store};
use crate::{
    EventError, Scope,
    backend::{Commit, Freshness, Record},
    scope::RECORDS_PER_PAGE,
};

/// Returns the subjects in a page of records of a backup, each with all its keys.
pub(crate) fn keys_in(page: &[(String, Option<Bytes>)]) -> BTreeMap<&str, Vec<Bytes>> {
    let under = |prefix| {
        page.iter().filter_map(move |it| Some((it.0.strip_prefix(prefix)?, it.1.as_ref()?)))
    };
    let further = BTreeMap::from_iter(under(FURTHER));
    under(PREFIX).map(|it| (it.0, open_all(it.1.clone(), further.get(it.0).copied()))).collect()
}

impl Scope {
    /// Reads the further keys of the subjects of `keys`. A backup has both in one page.
    pub(crate) async fn further_keys(&self, keys: &[Record]) -> Result<Vec<Record>, EventError> {
        let names = keys.iter().filter_map(|it| it.key.strip_prefix(PREFIX));
        let names = Vec::from_iter(names.map(|subject| format!("{FURTHER}{subject}")));
        Ok(self.records(&names, Freshness::Latest).await?.into_iter().flatten().collect())
    }

    /// Deletes the keys whose erasures a restore has brought.
    pub(crate) async fn delete_erased_keys(&self) -> Result<(), EventError> {
        if self.scan((ERASURES, ""), 1, Freshness::Latest).await?.is_empty() {
            return Ok(());
        }
        let mut after = String::new();
        loop {
            let keys = self.scan((PREFIX, &after), RECORDS_PER_PAGE, Freshness::Latest).await?;
            let Some(last) = keys.last() else { return Ok(()) };
            after.clone_from(&last.key);
            let subjects = keys.iter().map(|it| (&it.key[PREFIX.len()..], Vec::new()));
            self.merge_keys(&subjects.collect()).await?;
        }
    }

    /// Writes a page of records of a backup.
    pub(crate) async fn restore_records(
        &self,
        writes: Vec<(String, Option<Bytes>)>,
    ) -> Result<(), EventError> {
        let keys = keys_in(&writes);
        if !keys.is_empty() {
            return self.merge_keys(&keys).await;
        }
        self.commit(&Commit { checks: Vec::new(), writes }).await.map(drop)
    }

    /// Puts the keys of `added` before those that their subjects have, and drops the erased ones of both.
    async fn merge_keys(&self, added: &BTreeMap<&str, Vec<Bytes>>) -> Result<(), EventError> {
        let subjects = added.keys().copied().collect();
        loop {
            let own = self.all_keys(&subjects, Freshness::Latest).await?;
            let secrets = added.values().chain(own.values().map(|it| &it.1)).flatten();
            let erasures = BTreeSet::from_iter(secrets.map(|it| erasure_of(it)));
            let erasures = self.records(&Vec::from_iter(erasures), Freshness::Latest).await?;
            let erased = BTreeSet::from_iter(erasures.into_iter().flatten().map(|it| it.key));
            let mut commit = Commit::default();
            for (subject, added) in added {
                let (version, own) = own.get(*subject).cloned().unwrap_or_default();
                let mut merged = added.clone();
                merged.extend(own.iter().filter(|it| !added.contains(it)).cloned());
                merged.retain(|it| !erased.contains(&erasure_of(it)));
                if merged != own {
                    store(&mut commit, subject, version, &merged);
                }
            }
            if commit.writes.is_empty() || self.commit(&commit).await? {
                return Ok(());
            }
        }
    }
}
