//! The large table: rows of about 60 bytes with one index.

use std::hint::black_box;
use std::ops::Range;
use std::time::Instant;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use purlin::tables::{Table, Tables, Transaction};
use purlin_core::Rng;
use serde::{Deserialize, Serialize};

use crate::failure::Fallible;
use crate::nodes::retry;

/// Each item has its own range of this many codes. The index therefore follows the key, which keeps
/// loading quick, and a write still moves the item's index entry.
const CODES: u64 = 100;
const ROWS_PER_TRANSACTION: u64 = 5_000;
const TRANSACTIONS_IN_FLIGHT: usize = 3;
const CACHED_ROWS: u64 = 1_000;
const LOCAL_READS: u64 = 200_000;

#[derive(purlin::Row, Serialize, Deserialize)]
struct Item {
    #[row(key)]
    id: u64,
    #[row(index)]
    code: u64,
    note: String,
}

impl Item {
    fn new(id: u64, random: u64) -> Self {
        Self { id, code: id * CODES + random % CODES, note: "x".repeat(20) }
    }
}

pub(super) struct Items {
    tables: Tables,
    table: Table<Item>,
}

impl Items {
    pub(super) async fn open(tables: &Tables) -> Fallible<Self> {
        Ok(Self { tables: tables.clone(), table: tables.open().await? })
    }

    pub(super) async fn rows(&self) -> Fallible<u64> {
        Ok(self.table.info().await?.rows)
    }

    /// Adds the items with these keys, in order.
    pub(super) async fn load(&self, ids: Range<u64>) -> Fallible<()> {
        let load = async |first: u64| {
            let end = ids.end.min(first + ROWS_PER_TRANSACTION);
            let put = |tx: Transaction| async move {
                (first..end).try_for_each(|id| tx.put(&self.table, &Item::new(id, 0)))
            };
            retry(async || self.tables.transact(put).await).await
        };
        let firsts = ids.clone().step_by(ROWS_PER_TRANSACTION.try_into()?);
        Ok(stream::iter(firsts).map(load).buffered(TRANSACTIONS_IN_FLIGHT).try_collect().await?)
    }

    /// Writes the item `id`, and waits until this node's copy has it and therefore all earlier writes.
    pub(super) async fn catch_up(&self, id: u64) -> Fallible<()> {
        let item = Item { note: Rng::from_os().next_u64().to_string(), ..Item::new(id, 0) };
        retry(async || self.table.put(&item).await).await?;
        retry(async || match self.table.get_local(&id)? {
            Some(found) if found.note == item.note => Ok(()),
            _ => Err("the node has not applied its write".into()),
        })
        .await
    }

    pub(super) async fn write(&self, id: u64, rng: &mut Rng) -> Fallible<()> {
        self.table.put(&Item::new(id, rng.next_u64())).await?;
        Ok(())
    }

    /// Reads the item `id` through the index.
    pub(super) async fn find(&self, id: u64) -> Fallible<()> {
        let query = self.table.query().ge("code", &(id * CODES)).lt("code", &((id + 1) * CODES));
        match &query.page().await?.rows[..] {
            [found] if found.row.id == id => Ok(()),
            _ => Err(format!("the index did not return exactly the item {id}").into()),
        }
    }

    /// Returns the mean time of a local read, in nanoseconds. The rows are the oldest, so that they
    /// come from the file and not from the recent writes.
    pub(super) fn time_local_read(&self) -> Fallible<f64> {
        let began = Instant::now();
        for read in 0..LOCAL_READS {
            // The prime factor visits all rows, in no order.
            let item = self.table.get_local(&(read * 389 % CACHED_ROWS))?;
            black_box(item.ok_or("an item is missing")?);
        }
        Ok(began.elapsed().as_secs_f64() * 1e9 / LOCAL_READS as f64)
    }
}
