//! A cluster's feature flags, stored in a replica set and evaluated locally.

mod backup;

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use parking_lot::RwLock;
use purlin_core::{Clock, HlcTimestamp, NodeName, WallTime};
use serde::{Deserialize, Serialize};

use crate::{
    cell::Cell,
    flag::{Evaluation, EvaluationContext, EvaluationReason, Flag, FlagError},
    replica::{ReplicaSet, StateError},
};

/// The maximum number of audit entries per flag. The oldest are dropped first.
pub const AUDIT_MAX: usize = 100;

const DEFINITION: &[u8] = b"definition";
const KILLED: &[u8] = b"killed";
const AUDIT: &[u8] = b"audit/";

/// One change in a flag's audit history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// The time of the change, in milliseconds since 1970. Never earlier than a change that its
    /// author had observed.
    pub at: WallTime,
    /// The author of the change.
    pub who: String,
    /// The reason that the author gave.
    pub why: String,
    /// The node on which the change was made.
    pub node: NodeName,
    /// What was done.
    pub change: FlagChange,
}

/// What was done to a flag.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FlagChange {
    /// The flag was given this definition.
    Set(Box<Flag>),
    /// The kill switch was turned on (`true`) or off.
    Killed(bool),
    /// The flag was removed.
    Removed,
}

/// The author of a flag change and the reason for it, stored in the audit history.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Reason {
    /// The author of the change.
    pub who: String,
    /// The reason for the change.
    pub why: String,
}

/// Why a flag was not changed. Nothing was done.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FlagsError {
    /// The flag's name or definition is invalid.
    #[error(transparent)]
    Flag(#[from] FlagError),
    /// The set refused the write.
    #[error(transparent)]
    State(#[from] StateError),
    /// There is no flag of that name.
    #[error("there is no flag {0:?}")]
    Unknown(String),
}

purlin_core::outcomes!(FlagsError {
    State(error) => NotDone, error.advice();
    Flag | Unknown => NotDone, GiveUp;
});

/// A flag with its name and the version of its definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NamedFlag {
    /// The flag's name.
    pub name: String,
    /// The timestamp of the last write of the definition.
    pub version: HlcTimestamp,
    /// The flag's definition.
    #[serde(flatten)]
    pub flag: Flag,
}

/// The flags of the cluster, as this node sees them. Cheap to clone.
///
/// The kill switch and the definition are stored separately, so an edit made during a partition
/// cannot undo a kill. Evaluation is local and does not use the network.
///
/// # Guarantees
/// Healthy: a change takes effect on every node one round trip later. Partitioned: each side keeps
/// using its own state. After the heal, the later definition and the later kill switch setting win.
#[derive(Debug, Clone)]
pub struct Flags {
    set: ReplicaSet,
    clock: Arc<dyn Clock>,
    node: NodeName,
    decoded: Arc<RwLock<HashMap<String, Decoded>>>,
}

#[derive(Debug)]
struct Decoded {
    from: Cell,
    flag: Option<Arc<NamedFlag>>,
}

impl Flags {
    /// Creates a handle for the flags in `set`. The audit history attributes its changes to `node`.
    #[must_use]
    pub fn new(set: ReplicaSet, clock: Arc<dyn Clock>, node: NodeName) -> Self {
        Self { set, clock, node, decoded: Arc::default() }
    }

    /// Returns the replica set that stores the flags.
    #[must_use]
    pub fn set(&self) -> &ReplicaSet {
        &self.set
    }

    /// Sets the definition of the flag `name`, including its kill switch.
    ///
    /// # Errors
    /// [`FlagsError`]; nothing was changed.
    pub fn define(
        &self,
        name: &str,
        flag: Flag,
        reason: &Reason,
    ) -> Result<HlcTimestamp, FlagsError> {
        flag.check(name)?;
        let killed = self.get(name).is_some_and(|present| present.flag.killed);
        if flag.killed != killed {
            self.put_killed(name, flag.killed)?;
        }
        let version = self.set.put_field(name.to_owned(), DEFINITION, json(&flag))?;
        self.append_audit(name, FlagChange::Set(Box::new(flag)), reason)?;
        Ok(version)
    }

    /// Turns the kill switch of `name` on or off.
    ///
    /// # Errors
    /// [`FlagsError::Unknown`] when there is no such flag; nothing was changed.
    pub fn kill(&self, name: &str, killed: bool, reason: &Reason) -> Result<(), FlagsError> {
        if self.get(name).is_none() {
            return Err(FlagsError::Unknown(name.to_owned()));
        }
        self.put_killed(name, killed)?;
        self.append_audit(name, FlagChange::Killed(killed), reason)
    }

    fn put_killed(&self, name: &str, killed: bool) -> Result<(), FlagsError> {
        let value = if killed { &b"1"[..] } else { b"0" };
        self.set.put_field(name.to_owned(), KILLED, value)?;
        Ok(())
    }

    /// Removes the flag `name`; its history stays.
    ///
    /// # Errors
    /// [`FlagsError`]; nothing was changed.
    pub fn remove(&self, name: &str, reason: &Reason) -> Result<bool, FlagsError> {
        let removed = self.set.remove(name.to_owned())?;
        if removed {
            self.append_audit(name, FlagChange::Removed, reason)?;
        }
        Ok(removed)
    }

    /// The flag `name`, as seen here.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Arc<NamedFlag>> {
        let cell = self.set.get(name.as_bytes())?;
        if let Some(decoded) = self.decoded.read().get(name)
            && decoded.from.is_same(&cell)
        {
            return decoded.flag.clone();
        }
        let flag = decode(name, &cell).map(Arc::new);
        let decoded = Decoded { from: cell, flag: flag.clone() };
        self.decoded.write().insert(name.to_owned(), decoded);
        flag
    }

    /// Lists up to `limit` flags whose names begin with `prefix`, in name order, after the name
    /// `after`.
    #[must_use]
    pub fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Vec<Arc<NamedFlag>> {
        let mut found = Vec::new();
        let mut after = after.map(|after| Bytes::copy_from_slice(after.as_bytes()));
        while found.len() < limit {
            let page = self.set.scan(prefix.as_bytes(), after.as_deref(), limit);
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            let names = page.iter().filter(|(key, _)| !key.starts_with(AUDIT));
            let flags = names.filter_map(|(key, _)| self.get(std::str::from_utf8(key).ok()?));
            found.extend(flags.take(limit - found.len()));
        }
        found
    }

    /// Whether the feature `name` is on for `context`, and why. An unknown flag is off.
    #[must_use]
    pub fn evaluate(&self, name: &str, context: &EvaluationContext) -> Evaluation {
        match self.get(name) {
            Some(found) => found.flag.evaluate(name, context, self.clock.wall()),
            None => Evaluation { on: false, because: EvaluationReason::Unknown },
        }
    }

    /// The last changes of the flag `name`, the newest first, at most [`AUDIT_MAX`].
    #[must_use]
    pub fn audit(&self, name: &str) -> Vec<AuditEntry> {
        let Some(cell) = self.set.get(&audit_key(name)) else { return Vec::new() };
        let mut entries: Vec<AuditEntry> =
            cell.fields().filter_map(|(_, it)| serde_json::from_slice(&it.value).ok()).collect();
        entries.reverse();
        entries.truncate(AUDIT_MAX);
        entries
    }

    fn append_audit(
        &self,
        name: &str,
        change: FlagChange,
        reason: &Reason,
    ) -> Result<(), FlagsError> {
        let key = Bytes::from(audit_key(name));
        let at = self.set.now()?;
        let entry = AuditEntry {
            at: at.millis(),
            who: truncate(&reason.who),
            why: truncate(&reason.why),
            node: self.node.clone(),
            change,
        };
        // The timestamp's bytes sort by time and are unique to this change.
        self.set.put_field(key.clone(), at.to_bytes().to_vec(), json(&entry))?;
        if let Some(cell) = self.set.get(&key) {
            let fields: Vec<&Bytes> = cell.fields().map(|(field, _)| field).collect();
            for old in &fields[..fields.len().saturating_sub(AUDIT_MAX)] {
                self.set.remove_field(key.clone(), old)?;
            }
        }
        Ok(())
    }
}

fn audit_key(name: &str) -> Vec<u8> {
    [AUDIT, name.as_bytes()].concat()
}

fn truncate(text: &str) -> String {
    text.chars().take(crate::flag::TEXT_BYTES_MAX).collect()
}

fn json<T: Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).expect("flags are maps with text keys, which JSON can hold")
}

/// Decodes the flag in `cell`. Returns `None` if the cell holds no flag, or an unreadable flag from
/// a newer release. The flag then counts as unknown and evaluates to off.
fn decode(name: &str, cell: &Cell) -> Option<NamedFlag> {
    let field = |wanted: &[u8]| cell.fields().find(|(field, _)| *field == wanted).map(|(_, it)| it);
    let definition = field(DEFINITION)?;
    let mut flag: Flag = serde_json::from_slice(&definition.value).ok()?;
    flag.killed = field(KILLED).is_some_and(|it| it.value == "1");
    Some(NamedFlag { name: name.to_owned(), version: definition.at, flag })
}
