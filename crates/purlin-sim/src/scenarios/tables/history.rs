//! What the clients and the watchers observed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::tables::ChangeKind;
use purlin_check::serializability::{Completion, Step, Transaction};
use serde::{Deserialize, Serialize};

pub(super) type SharedHistory = Arc<Mutex<History>>;

/// The row that the transactions compete for. The index of `balance` is added during the load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, purlin::Row, Serialize, Deserialize)]
#[row(table = "items")]
pub(super) struct Item {
    #[row(key)]
    pub(super) id: u16,
    #[row(index)]
    pub(super) shelf: u8,
    #[row(unique)]
    pub(super) name: Option<u8>,
    pub(super) balance: i32,
    /// Whether the row was written with a time to live.
    pub(super) expires: bool,
    /// The number of the attempt that wrote the row. It makes every write unique.
    pub(super) writer: usize,
}

/// A query of the items.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    All,
    Shelf(u8),
    /// The first two rows from this key on.
    From(u16),
    /// The last two rows before this key, backward.
    Before(u16),
    /// The rows with a negative balance, in the order of the index that is built during the load.
    Overdrawn,
}

impl Selection {
    /// Returns the correct result.
    pub(super) fn answer(&self, items: &BTreeMap<u16, Item>) -> Vec<Item> {
        let all = items.values().copied();
        match *self {
            Self::All => all.collect(),
            Self::Shelf(shelf) => all.filter(|it| it.shelf == shelf).collect(),
            Self::From(id) => all.filter(|it| it.id >= id).take(2).collect(),
            Self::Before(id) => all.rev().filter(|it| it.id < id).take(2).collect(),
            Self::Overdrawn => {
                let mut overdrawn: Vec<_> = all.filter(|it| it.balance < 0).collect();
                overdrawn.sort_by_key(|it| it.balance);
                overdrawn
            }
        }
    }
}

/// A change that a watcher received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Observed {
    pub(super) revision: u64,
    pub(super) kind: ChangeKind,
    pub(super) id: u16,
    /// The new row of a put.
    pub(super) row: Option<Item>,
}

impl Observed {
    pub(super) fn is_put_of(&self, attempt: usize) -> bool {
        self.row.is_some_and(|row| row.writer == attempt)
    }
}

/// The result of the last attempt, which reads all rows and writes one.
#[derive(Debug)]
pub(super) struct Stored {
    pub(super) last_attempt: usize,
    /// The number and the revision of each earlier transaction that took effect.
    pub(super) receipts: Vec<(usize, u64)>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct History {
    /// Every run of a transaction's closure, and every request outside a transaction.
    pub(super) attempts: Vec<Transaction<u16, Item, Selection>>,
    /// The token of each attempt that checked the fence.
    pub(super) tokens: BTreeMap<usize, u64>,
    /// The changes that each watcher received. After a restart, it resumes behind the last one.
    pub(super) watchers: Vec<Vec<Observed>>,
    /// The name of the counter for each attempt that ended with an error.
    pub(super) errors: BTreeMap<usize, &'static str>,
    ticks: u64,
}

impl History {
    /// Returns a time that is later than all earlier ones. Virtual time would not order the events
    /// of one instant.
    fn tick(&mut self) -> Duration {
        self.ticks += 1;
        Duration::from_nanos(self.ticks)
    }

    /// Returns the number of a new attempt. It counts as unknown, which is right after a crash.
    pub(super) fn begin(&mut self) -> usize {
        let invoked = self.tick();
        self.attempts.push(Transaction::new(invoked));
        self.attempts.len() - 1
    }

    pub(super) fn record(&mut self, attempt: usize, step: Step<u16, Item, Selection>) {
        self.attempts[attempt].steps.push(step);
    }

    pub(super) fn commit(&mut self, attempt: usize) {
        self.attempts[attempt].completion = Completion::Committed(self.tick());
    }

    pub(super) fn abort(&mut self, attempt: usize) {
        self.attempts[attempt].completion = Completion::Aborted;
    }
}
