//! The revocation lists that a node enforces. No I/O.
//!
//! The lists are merged, not replaced: a list that was signed without knowledge of an earlier one
//! must not readmit a node. A list is dropped only when a newer one revokes all of its entries.

pub(crate) mod exchange;

use std::{cmp::Reverse, sync::Arc};

use purlin_core::WallTime;

use crate::certs::crl::{CertificateId, ListId, RevocationList};

/// The maximum number of lists that a node keeps. Beyond it, the oldest is dropped.
pub(crate) const LISTS_MAX: usize = 16;

/// Verified lists, newest first. The result does not depend on the order of insertion.
#[derive(Debug, Clone, Default)]
pub(crate) struct RevocationSet(Vec<Arc<RevocationList>>);

impl RevocationSet {
    pub(crate) fn has_same_lists(&self, other: &Self) -> bool {
        self.lists().iter().map(|it| it.id()).eq(other.lists().iter().map(|it| it.id()))
    }

    /// Adds `list`, and returns whether the set changed.
    pub(crate) fn insert(&mut self, list: Arc<RevocationList>) -> bool {
        let rank = |list: &RevocationList| (list.issued_at(), list.entries(), list.id());
        let replaces =
            |new: &RevocationList, old: &RevocationList| rank(new) >= rank(old) && new.covers(old);
        if self.0.iter().any(|known| replaces(known, &list)) {
            return false;
        }
        let id = list.id();
        self.0.retain(|known| !replaces(&list, known));
        self.0.push(list);
        self.0.sort_by_key(|list| Reverse(rank(list)));
        self.0.truncate(LISTS_MAX);
        self.get(&id).is_some()
    }

    /// Keeps the lists that satisfy `is_kept`, and returns whether the set changed.
    pub(crate) fn retain(&mut self, is_kept: impl Fn(&RevocationList) -> bool) -> bool {
        let before = self.0.len();
        self.0.retain(|list| is_kept(list));
        self.0.len() != before
    }

    pub(crate) fn get(&self, id: &ListId) -> Option<&Arc<RevocationList>> {
        self.0.iter().find(|list| list.id() == *id)
    }

    pub(crate) fn lists(&self) -> &[Arc<RevocationList>] {
        &self.0
    }

    pub(crate) fn entries(&self) -> usize {
        self.0.iter().map(|list| list.entries()).sum()
    }

    /// Returns when a certificate of `chain` was revoked, if any was.
    pub(crate) fn revoked_at(&self, chain: &[CertificateId]) -> Option<WallTime> {
        self.0.iter().find_map(|list| chain.iter().find_map(|it| list.revoked_at(it)))
    }
}
