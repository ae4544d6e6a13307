//! Finds the handles whose table a recovery has lost.
//!
//! A handle addresses its table by an id, and a recovered group may give that id to another table.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;

use crate::machine::Schema;

/// The tables of one group that this node has opened.
#[derive(Debug, Default)]
pub(crate) struct Handles {
    /// Whether each table is lost, by its id and name. Its handles share the flag.
    tables: Mutex<BTreeMap<(u32, String), Arc<AtomicBool>>>,
    /// The last recovery that this node knows, and the last one after which the tables were checked.
    announced: Arc<AtomicU64>,
    checked: AtomicU64,
}

impl Handles {
    pub(crate) fn new(announced: Arc<AtomicU64>) -> Self {
        let checked = announced.load(Ordering::Relaxed).into();
        Self { tables: Mutex::default(), announced, checked }
    }

    /// Returns the flag of a new handle.
    pub(crate) fn add(&self, schema: &Schema) -> Arc<AtomicBool> {
        let (mut tables, key) = (self.tables.lock(), (schema.id, schema.name.clone()));
        if !tables.contains_key(&key) {
            tables.retain(|_, is_lost| Arc::strong_count(is_lost) > 1);
        }
        let is_lost = tables.entry(key).or_default();
        if is_lost.load(Ordering::Relaxed) {
            *is_lost = Arc::default();
        }
        Arc::clone(is_lost)
    }

    /// Returns the last recovery that was checked.
    pub(crate) fn checked(&self) -> u64 {
        self.checked.load(Ordering::Relaxed)
    }

    /// Returns the last recovery that this node knows.
    pub(crate) fn last_recovery(&self) -> u64 {
        self.announced.load(Ordering::Relaxed)
    }

    /// Marks the handles whose table is not among `existing`. Returns whether there were none.
    pub(crate) fn check(&self, recovery: u64, existing: &[Schema]) -> bool {
        let mut are_current = true;
        for ((id, name), is_lost) in &*self.tables.lock() {
            let exists = existing.iter().any(|it| it.id == *id && it.name == *name);
            is_lost.store(!exists, Ordering::Relaxed);
            are_current &= exists || Arc::strong_count(is_lost) == 1;
        }
        self.checked.fetch_max(recovery, Ordering::Relaxed);
        are_current
    }
}
