//! The transactions: deposits as in pgbench's TPC-B-like script, and increments of one row.
//!
//! `bench_mnesia.erl` has the same sizes and makes the same random choices: the account, the teller
//! and the branch are uniform and independent.

use std::sync::atomic::{AtomicU64, Ordering};

use purlin::tables::{Row, Table, TableError, Tables, Transaction, limits::PAGE_ROWS_MAX};
use purlin_core::Rng;
use serde::{Deserialize, Serialize};

use super::VOTERS;
use crate::failure::Fallible;

/// pgbench advises at least as many branches as clients. It has 100 times as many accounts.
const BRANCHES: u64 = 100;
const TELLERS: u64 = 10 * BRANCHES;
const ACCOUNTS: u64 = 1_000 * BRANCHES;
const ROWS_PER_TRANSACTION: u64 = 2_000;

/// Defines the row of a table of balances.
macro_rules! balance {
    ($($name:ident),*) => {$(
        #[derive(purlin::Row, Serialize, Deserialize)]
        struct $name {
            #[row(key)]
            id: u64,
            amount: i64,
            filler: String,
        }

        impl Balance for $name {
            fn empty(id: u64) -> Self {
                Self { id, amount: 0, filler: "x".repeat(84) }
            }

            fn amount(&mut self) -> &mut i64 {
                &mut self.amount
            }
        }
    )*};
}

balance!(Account, Teller, Branch, Counter);

trait Balance: Row<Key = u64> {
    fn empty(id: u64) -> Self;
    fn amount(&mut self) -> &mut i64;
}

#[derive(purlin::Row, Serialize, Deserialize)]
struct History {
    #[row(key)]
    id: u64,
    account: u64,
    teller: u64,
    branch: u64,
    amount: i64,
    filler: String,
}

pub(super) struct Bank {
    tables: Tables,
    accounts: Table<Account>,
    tellers: Table<Teller>,
    branches: Table<Branch>,
    history: Table<History>,
    counters: Table<Counter>,
    /// The number of deposits that this node has begun.
    deposits: AtomicU64,
}

impl Bank {
    pub(super) async fn open(tables: &Tables) -> Fallible<Self> {
        Ok(Self {
            tables: tables.clone(),
            accounts: tables.open().await?,
            tellers: tables.open().await?,
            branches: tables.open().await?,
            history: tables.open().await?,
            counters: tables.open().await?,
            deposits: AtomicU64::new(0),
        })
    }

    pub(super) async fn fill(&self) -> Fallible<()> {
        fill(&self.tables, &self.accounts, ACCOUNTS).await?;
        fill(&self.tables, &self.tellers, TELLERS).await?;
        fill(&self.tables, &self.branches, BRANCHES).await
    }

    /// Makes a deposit on the node with the index `node`, and returns its amount.
    pub(super) async fn deposit(&self, node: u64, rng: &mut Rng) -> Fallible<i64> {
        let [account, teller, branch] = [ACCOUNTS, TELLERS, BRANCHES].map(|n| rng.next_u64() % n);
        let amount = (rng.next_u64() % 10_001).cast_signed() - 5_000;
        let id = self.deposits.fetch_add(1, Ordering::Relaxed) * VOTERS.len() as u64 + node;
        let entry = &History { id, account, teller, branch, amount, filler: "x".repeat(22) };
        let deposit = |tx: Transaction| async move {
            add(&tx, &self.accounts, account, amount).await?;
            add(&tx, &self.tellers, teller, amount).await?;
            add(&tx, &self.branches, branch, amount).await?;
            tx.put(&self.history, entry)
        };
        self.tables.transact(deposit).await?;
        Ok(amount)
    }

    /// Returns the sums of the accounts, tellers, branches and history, and the history's length.
    pub(super) async fn sums(&self) -> Fallible<[i64; 5]> {
        let (history, deposits) = sum(&self.history, |row| row.amount).await?;
        Ok([
            sum(&self.accounts, |row| row.amount).await?.0,
            sum(&self.tellers, |row| row.amount).await?.0,
            sum(&self.branches, |row| row.amount).await?.0,
            history,
            deposits,
        ])
    }

    pub(super) async fn increment(&self) -> Fallible<()> {
        let increment = |tx: Transaction| async move { add(&tx, &self.counters, 0, 1).await };
        Ok(self.tables.transact(increment).await?)
    }

    pub(super) async fn counter(&self) -> Fallible<i64> {
        Ok(self.counters.get(&0).await?.map_or(0, |row| row.amount))
    }
}

async fn fill<R: Balance>(tables: &Tables, table: &Table<R>, rows: u64) -> Fallible<()> {
    for first in (0..rows.div_ceil(ROWS_PER_TRANSACTION)).map(|step| step * ROWS_PER_TRANSACTION) {
        let end = rows.min(first + ROWS_PER_TRANSACTION);
        let put = |tx: Transaction| async move {
            (first..end).try_for_each(|id| tx.put(table, &R::empty(id)))
        };
        tables.transact(put).await?;
    }
    Ok(())
}

async fn add<R: Balance>(
    tx: &Transaction,
    table: &Table<R>,
    id: u64,
    amount: i64,
) -> Result<(), TableError> {
    let mut row = tx.get(table, &id).await?.unwrap_or_else(|| R::empty(id));
    *row.amount() += amount;
    tx.put(table, &row)
}

/// Returns the sum of the amounts, and the number of rows.
async fn sum<R: Row>(table: &Table<R>, amount: fn(&R) -> i64) -> Fallible<(i64, i64)> {
    let (mut query, mut sum, mut rows) = (table.query().limit(PAGE_ROWS_MAX), 0, 0);
    loop {
        let page = query.page().await?;
        for entry in &page.rows {
            (sum, rows) = (sum + amount(&entry.row), rows + 1);
        }
        let Some(next) = page.next else { return Ok((sum, rows)) };
        query = query.after(&next);
    }
}
