//! Transactions: conditions, operations and their results.

use std::collections::BTreeSet;

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::entry::Entry;
use crate::{error::Refused, limits, resource::Resource, validate};

/// A transaction. Runs `then` if all conditions hold and `otherwise` if not, in one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Txn {
    /// The conditions, which must all hold. An empty list always holds.
    #[n(0)]
    pub conditions: Vec<Condition>,
    /// The operations to run if all conditions hold. A branch may write each key only once.
    #[n(1)]
    pub then: Vec<Operation>,
    /// The operations to run if any condition fails.
    #[n(2)]
    pub otherwise: Vec<Operation>,
}

impl Txn {
    /// Runs the checks that do not need the state.
    ///
    /// # Errors
    /// [`Refused`], naming field, value and bound.
    pub fn check(&self) -> Result<(), Refused> {
        let parts = limits::TXN_PARTS_MAX as u64;
        validate::at_most("conditions", self.conditions.len() as u64, parts)?;
        for condition in &self.conditions {
            match condition {
                Condition::Version { key, .. }
                | Condition::Modified { key, .. }
                | Condition::Value { key, .. } => validate::key(key)?,
                Condition::Held { resource, .. } => resource.check()?,
            }
        }
        for (branch, name) in [(&self.then, "then"), (&self.otherwise, "otherwise")] {
            validate::at_most(&format!("operations of `{name}`"), branch.len() as u64, parts)?;
            let mut written = BTreeSet::new();
            for operation in branch {
                operation.check()?;
                if let Some(key) = operation.written_key()
                    && !written.insert(key)
                {
                    return Err(validate::malformed("key", key, "is written twice in one branch"));
                }
            }
        }
        Ok(())
    }
}

/// A condition that selects the branch of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Condition {
    /// Compares the key's version with a number. An absent key has version 0.
    #[n(0)]
    Version {
        /// The key to test.
        #[n(0)]
        key: String,
        /// The comparison operator.
        #[n(1)]
        is: Relation,
        /// The version to compare with.
        #[n(2)]
        than: u64,
    },
    /// Compares the revision of the key's last write with a number. It is 0 for an absent key.
    #[n(1)]
    Modified {
        /// The key to test.
        #[n(0)]
        key: String,
        /// The comparison operator.
        #[n(1)]
        is: Relation,
        /// The revision to compare with.
        #[n(2)]
        than: u64,
    },
    /// Compares the key's value byte by byte. For an absent key only `NotEqual` holds.
    #[n(2)]
    Value {
        /// The key to test.
        #[n(0)]
        key: String,
        /// The comparison operator.
        #[n(1)]
        is: Relation,
        /// The value to compare with.
        #[cbor(n(2), with = "crate::cbor_bytes")]
        than: Bytes,
    },
    /// Holds if the grant with this fencing token is still held. A stale token fails.
    #[n(3)]
    Held {
        /// The granted resource.
        #[n(0)]
        resource: Resource,
        /// The token of the grant.
        #[n(1)]
        token: u64,
    },
}

/// A comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Relation {
    /// The operands are equal.
    #[n(0)]
    Equal,
    /// The operands differ.
    #[n(1)]
    NotEqual,
    /// The stored operand is less than the given one.
    #[n(2)]
    Less,
    /// The stored operand is greater than the given one.
    #[n(3)]
    Greater,
}

impl Relation {
    /// Returns whether `one` has this relation to `other`.
    pub fn holds<T: Ord + ?Sized>(self, one: &T, other: &T) -> bool {
        match self {
            Self::Equal => one == other,
            Self::NotEqual => one != other,
            Self::Less => one < other,
            Self::Greater => one > other,
        }
    }
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Operation {
    /// Reads a key.
    #[n(0)]
    Get {
        /// The key to read.
        #[n(0)]
        key: String,
    },
    /// Writes a key.
    #[n(1)]
    Put {
        /// The key to write.
        #[n(0)]
        key: String,
        /// The new value.
        #[cbor(n(1), with = "crate::cbor_bytes")]
        value: Bytes,
        /// The key's time to live in milliseconds. Cannot be combined with `lease`.
        #[n(2)]
        ttl_ms: Option<u64>,
        /// The lease whose end deletes the key.
        #[n(3)]
        lease: Option<u64>,
    },
    /// Removes a key, if it is there.
    #[n(2)]
    Delete {
        /// The key to delete.
        #[n(0)]
        key: String,
    },
}

impl Operation {
    fn check(&self) -> Result<(), Refused> {
        match self {
            Self::Get { key } | Self::Delete { key } => validate::key(key),
            Self::Put { key, value, ttl_ms, lease } => {
                validate::key(key)?;
                let most = limits::VALUE_BYTES_MAX as u64;
                validate::at_most("bytes of the value", value.len() as u64, most)?;
                if ttl_ms.is_some() && lease.is_some() {
                    return Err(validate::malformed(
                        "key",
                        key,
                        "has a ttl and a lease: choose one",
                    ));
                }
                ttl_ms.map_or(Ok(()), validate::ttl)
            }
        }
    }

    /// Returns the key that this operation writes or deletes.
    #[must_use]
    pub fn written_key(&self) -> Option<&str> {
        match self {
            Self::Get { .. } => None,
            Self::Put { key, .. } | Self::Delete { key } => Some(key),
        }
    }
}

/// The result of one operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Outcome {
    /// What was read, as it was before the transaction; `None` for an absent key.
    #[n(0)]
    Got(#[n(0)] Option<Entry>),
    /// The key was written. Contains its new version.
    #[n(1)]
    Written(#[n(0)] u64),
    /// The key was deleted. Contains whether it existed.
    #[n(2)]
    Deleted(#[n(0)] bool),
}
