//! Which keys a replica keeps: all, or those that begin with certain prefixes.
//!
//! # Source
//! Partial replication as in Preguiça et al. 2003 and lasp's topics. Purlin selects keys by prefix,
//! because names, collections and tenants already have prefixes.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

use crate::slot::KEY_BYTES_MAX;

/// The most prefixes an interest may have.
pub const PREFIXES_MAX: usize = 1_024;

/// A set of keys, defined by prefixes.
///
/// The form is canonical: the prefixes are sorted, and none begins with another.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct Interest(Vec<Bytes>);

/// Why a list of prefixes is not a valid interest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InterestError {
    /// There are too many prefixes.
    #[error("{0} prefixes exceed limit {PREFIXES_MAX}")]
    TooMany(usize),
    /// A prefix exceeds the maximum key length.
    #[error("prefix of {0} bytes exceeds limit {KEY_BYTES_MAX}")]
    TooLong(usize),
}

impl Default for Interest {
    fn default() -> Self {
        Self::all()
    }
}

impl Interest {
    /// Every key.
    #[must_use]
    pub fn all() -> Self {
        Self(vec![Bytes::new()])
    }

    /// No key.
    #[must_use]
    pub fn none() -> Self {
        Self(Vec::new())
    }

    /// The keys that begin with one of `prefixes`; the empty prefix is every key.
    ///
    /// # Errors
    /// [`InterestError`] above [`PREFIXES_MAX`] prefixes or [`KEY_BYTES_MAX`] bytes in one.
    pub fn prefixes(
        prefixes: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<Self, InterestError> {
        let prefixes: Vec<Bytes> = prefixes.into_iter().map(Into::into).collect();
        if let Some(long) = prefixes.iter().find(|prefix| prefix.len() > KEY_BYTES_MAX) {
            return Err(InterestError::TooLong(long.len()));
        }
        let interest = Self::canonical(prefixes);
        match interest.0.len() {
            many if many > PREFIXES_MAX => Err(InterestError::TooMany(many)),
            _ => Ok(interest),
        }
    }

    fn canonical(mut prefixes: Vec<Bytes>) -> Self {
        prefixes.sort_unstable();
        let mut canonical: Vec<Bytes> = Vec::with_capacity(prefixes.len());
        for prefix in prefixes {
            if !canonical.last().is_some_and(|last| prefix.starts_with(last)) {
                canonical.push(prefix);
            }
        }
        Self(canonical)
    }

    /// Its prefixes, in order.
    pub fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.0.iter()
    }

    /// Whether the interest covers every key.
    #[must_use]
    pub fn is_all(&self) -> bool {
        self.0.first().is_some_and(Bytes::is_empty)
    }

    /// Whether the interest covers no key.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the interest covers `key`.
    #[must_use]
    pub fn covers(&self, key: &[u8]) -> bool {
        if self.is_all() {
            return true;
        }
        // Any string that sorts between a key and its prefix also has that prefix. So only the last
        // prefix that sorts at or before the key can match.
        let after = self.0.partition_point(|prefix| &prefix[..] <= key);
        after > 0 && key.starts_with(&self.0[after - 1])
    }

    /// Whether this interest is a subset of `other`.
    #[must_use]
    pub fn is_within(&self, other: &Self) -> bool {
        self.0.iter().all(|prefix| other.covers(prefix))
    }

    /// Returns the keys that both interests cover.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let ours = self.0.iter().filter(|prefix| other.covers(prefix));
        let theirs = other.0.iter().filter(|prefix| self.covers(prefix));
        Self::canonical(ours.chain(theirs).cloned().collect())
    }

    /// Returns the keys that either interest covers.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self::canonical(self.0.iter().chain(&other.0).cloned().collect())
    }
}

impl fmt::Debug for Interest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Interest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.is_all(), self.is_none()) {
            (true, _) => f.write_str("every key"),
            (_, true) => f.write_str("no key"),
            (false, false) => {
                let prefixes = self.0.iter().map(|prefix| String::from_utf8_lossy(prefix));
                write!(f, "keys starting with {}", prefixes.collect::<Vec<_>>().join(", "))
            }
        }
    }
}

impl<'de> Deserialize<'de> for Interest {
    /// Rejects prefixes that are not in canonical form or exceed the limits.
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let given = Vec::<Bytes>::deserialize(input)?;
        match Self::prefixes(given.clone()) {
            Ok(interest) if interest.0 == given => Ok(interest),
            Ok(_) => Err(serde::de::Error::custom("unsorted or overlapping prefixes")),
            Err(error) => Err(serde::de::Error::custom(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use purlin_core::postcard;

    use super::*;

    fn interest() -> impl Strategy<Value = Interest> {
        prop::collection::vec("[ab]{0,3}", 0..4)
            .prop_map(|prefixes| Interest::prefixes(prefixes).unwrap())
    }

    #[test]
    fn errors_state_the_exceeded_limit() {
        let many = (0..=PREFIXES_MAX).map(|n| format!("{n:05}"));
        assert_eq!(
            Interest::prefixes(many).unwrap_err().to_string(),
            "1025 prefixes exceed limit 1024"
        );
        let long = Interest::prefixes([vec![b'x'; KEY_BYTES_MAX + 1]]).unwrap_err();
        assert_eq!(long.to_string(), "prefix of 1025 bytes exceeds limit 1024");
    }

    proptest! {
        #[test]
        fn an_interest_behaves_like_a_set_of_keys(a in interest(), b in interest(), key in "[ab]{1,5}") {
            let in_a = a.iter().any(|prefix| key.as_bytes().starts_with(prefix));
            let in_b = b.iter().any(|prefix| key.as_bytes().starts_with(prefix));
            let key = key.as_bytes();
            prop_assert_eq!(a.covers(key), in_a);
            prop_assert_eq!(a.intersection(&b).covers(key), in_a && in_b);
            prop_assert_eq!(a.union(&b).covers(key), in_a || in_b);
            prop_assert!(a.intersection(&b).is_within(&a) && a.is_within(&a.union(&b)));
            if a.is_within(&b) && in_a {
                prop_assert!(in_b);
            }
            let bytes = postcard::to_vec(&a).unwrap();
            prop_assert_eq!(postcard::from_bytes::<Interest>(&bytes).unwrap(), a);
        }
    }
}
