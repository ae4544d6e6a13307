//! Forces the schedule of each isolation anomaly, and shows that transactions prevent it.
//!
//! A transaction never blocks another here. Where a database with locks would block, the later
//! commit has a conflict, and its closure runs again. These tests end it at that point.
//!
//! # Source
//! The schedules follow Martin Kleppmann's Hermitage (<https://github.com/ept/hermitage>, CC BY 4.0),
//! rewritten for this API. The names of the anomalies are from Adya 1999 and Bailis et al. 2013.

use purlin::{
    LocalNode,
    tables::{Query, Table, TableError, Transaction},
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::{sync::oneshot, task::JoinHandle};

use self::Ending::{Aborted, Committed, Conflict};

#[derive(Debug, purlin::Row, Serialize, Deserialize)]
struct Test {
    #[row(key)]
    id: u8,
    #[row(index)]
    value: u8,
}

#[derive(Debug, PartialEq, Eq)]
enum Ending {
    Committed,
    Aborted,
    Conflict,
}

impl From<TableError> for Ending {
    fn from(error: TableError) -> Self {
        panic!("the transaction failed: {error}")
    }
}

/// A table that begins with the rows (1, 10) and (2, 20).
struct Database {
    node: LocalNode,
    table: Table<Test>,
    _dir: TempDir,
}

/// The first run of a transaction's closure, which waits until the test ends it.
struct Open {
    tx: Transaction,
    table: Table<Test>,
    end: oneshot::Sender<Result<(), Ending>>,
    task: JoinHandle<Result<(), Ending>>,
}

impl Database {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let node = LocalNode::builder().name("n1").data_dir(dir.path()).start().await.unwrap();
        let table = node.tables().open().await.unwrap();
        for (id, value) in [(1, 10), (2, 20)] {
            table.put(&Test { id, value }).await.unwrap();
        }
        Self { node, table, _dir: dir }
    }

    async fn begin(&self) -> Open {
        let ((began, tx), (end, ended)) = (oneshot::channel(), oneshot::channel());
        let (tables, mut first) = (self.node.tables().clone(), Some((began, ended)));
        let run = move |tx: Transaction| {
            let first = first.take();
            async move {
                let (began, ended) = first.ok_or(Conflict)?;
                began.send(tx).unwrap();
                ended.await.unwrap_or(Err(Aborted))
            }
        };
        let task = tokio::spawn(async move { tables.transact(run).await });
        Open { tx: tx.await.unwrap(), table: self.table.clone(), end, task }
    }

    async fn rows(&self) -> Vec<(u8, u8)> {
        pairs(self.table.query().all().await.unwrap())
    }

    /// Selects a range of the index. No row is in it at the start.
    fn large(&self) -> Query<Test> {
        self.table.query().ge("value", &30)
    }

    fn with_value(&self, value: u8) -> Query<Test> {
        self.table.query().eq("value", &value)
    }
}

impl Open {
    async fn get(&self, id: u8) -> u8 {
        self.tx.get(&self.table, &id).await.unwrap().unwrap().value
    }

    async fn select(&self, query: Query<Test>) -> Vec<(u8, u8)> {
        pairs(self.tx.all(&query).await.unwrap())
    }

    fn put(&self, id: u8, value: u8) -> &Self {
        self.tx.put(&self.table, &Test { id, value }).unwrap();
        self
    }

    /// Deletes the rows that `query` selects, and returns them.
    async fn delete(&self, query: Query<Test>) -> Vec<(u8, u8)> {
        let rows = self.select(query).await;
        rows.iter().for_each(|(id, _)| self.tx.delete(&self.table, id).unwrap());
        rows
    }

    async fn commit(self) -> Ending {
        self.end(Ok(())).await
    }

    async fn end(self, result: Result<(), Ending>) -> Ending {
        self.end.send(result).unwrap();
        self.task.await.unwrap().err().unwrap_or(Committed)
    }
}

fn pairs(rows: Vec<Test>) -> Vec<(u8, u8)> {
    rows.into_iter().map(|row| (row.id, row.value)).collect()
}

async fn two_transactions() -> (Database, Open, Open) {
    let db = Database::start().await;
    let (t1, t2) = (db.begin().await, db.begin().await);
    (db, t1, t2)
}

#[tokio::test]
async fn g0_interleaved_writes_form_no_cycle() {
    let (db, t1, t2) = two_transactions().await;
    t1.put(1, 11);
    t2.put(1, 12);
    t1.put(2, 21);
    assert_eq!(t1.commit().await, Committed);
    assert_eq!(db.rows().await, [(1, 11), (2, 21)]);
    t2.put(2, 22);
    assert_eq!(t2.commit().await, Committed);
    assert_eq!(db.rows().await, [(1, 12), (2, 22)]);
}

#[tokio::test]
async fn g1a_an_aborted_write_is_never_read() {
    let (_db, t1, t2) = two_transactions().await;
    t1.put(1, 101);
    assert_eq!(t2.get(1).await, 10);
    assert_eq!(t1.end(Err(Aborted)).await, Aborted);
    assert_eq!(t2.select(t2.table.query()).await, [(1, 10), (2, 20)]);
    assert_eq!(t2.commit().await, Committed);
}

#[tokio::test]
async fn g1b_an_intermediate_write_is_never_read() {
    let (db, t1, t2) = two_transactions().await;
    t1.put(1, 101);
    assert_eq!(t2.get(1).await, 10);
    t1.put(1, 11);
    assert_eq!(t1.commit().await, Committed);
    assert_eq!(t2.get(1).await, 10);
    assert_eq!(db.rows().await, [(1, 11), (2, 20)]);
}

#[tokio::test]
async fn g1c_two_transactions_do_not_read_each_others_writes() {
    let (db, t1, t2) = two_transactions().await;
    t1.put(1, 11);
    t2.put(2, 22);
    assert_eq!((t1.get(2).await, t2.get(1).await), (20, 10));
    assert_eq!((t1.commit().await, t2.commit().await), (Committed, Conflict));
    assert_eq!(db.rows().await, [(1, 11), (2, 20)]);
}

#[tokio::test]
async fn otv_an_observed_transaction_does_not_vanish() {
    let (db, t1, t2) = two_transactions().await;
    let t3 = db.begin().await;
    t1.put(1, 11).put(2, 19);
    t2.put(1, 12);
    assert_eq!(t1.commit().await, Committed);
    assert_eq!(t3.get(1).await, 11);
    t2.put(2, 18);
    assert_eq!(t3.get(2).await, 19);
    assert_eq!(t2.commit().await, Committed);
    assert_eq!((t3.get(2).await, t3.get(1).await), (19, 11));
}

#[tokio::test]
async fn pmp_a_transaction_that_sees_a_new_row_in_a_second_query_does_not_commit() {
    let (db, t1, t2) = two_transactions().await;
    assert_eq!(t1.select(db.with_value(30)).await, []);
    t2.put(3, 30);
    assert_eq!(t2.commit().await, Committed);
    assert_eq!(t1.select(db.large()).await, [(3, 30)]);
    assert_eq!(t1.commit().await, Conflict);
}

#[tokio::test]
async fn pmp_a_delete_by_a_predicate_conflicts_with_an_update_of_its_rows() {
    let (db, t1, t2) = two_transactions().await;
    for (id, value) in t1.select(db.table.query()).await {
        t1.put(id, value + 10);
    }
    assert_eq!(t2.delete(db.with_value(20)).await, [(2, 20)]);
    assert_eq!((t1.commit().await, t2.commit().await), (Committed, Conflict));
    assert_eq!(db.rows().await, [(1, 20), (2, 30)]);
}

#[tokio::test]
async fn p4_an_update_is_not_lost() {
    let (db, t1, t2) = two_transactions().await;
    t1.put(1, t1.get(1).await + 1);
    t2.put(1, t2.get(1).await + 2);
    assert_eq!((t1.commit().await, t2.commit().await), (Committed, Conflict));
    assert_eq!(db.rows().await, [(1, 11), (2, 20)]);
}

#[tokio::test]
async fn g_single_a_transaction_with_skewed_reads_does_not_commit() {
    let (_db, t1, t2) = two_transactions().await;
    assert_eq!(t1.get(1).await, 10);
    t2.put(1, t2.get(1).await + 2).put(2, t2.get(2).await - 2);
    assert_eq!(t2.commit().await, Committed);
    assert_eq!(t1.get(2).await, 18);
    assert_eq!(t1.commit().await, Conflict);
}

#[tokio::test]
async fn g_single_a_transaction_with_skewed_queries_does_not_commit() {
    let (db, t1, t2) = two_transactions().await;
    assert_eq!(t1.select(db.with_value(10)).await, [(1, 10)]);
    t2.put(1, 12);
    assert_eq!(t2.commit().await, Committed);
    assert_eq!(t1.select(db.with_value(12)).await, [(1, 12)]);
    assert_eq!(t1.commit().await, Conflict);
}

#[tokio::test]
async fn g_single_a_delete_by_a_predicate_after_a_skewed_read_does_not_commit() {
    let (db, t1, t2) = two_transactions().await;
    assert_eq!(t1.get(1).await, 10);
    t2.put(1, 12).put(2, 18);
    assert_eq!(t2.commit().await, Committed);
    t1.delete(db.with_value(20)).await;
    assert_eq!(t1.commit().await, Conflict);
    assert_eq!(db.rows().await, [(1, 12), (2, 18)]);
}

#[tokio::test]
async fn g2_item_only_one_of_two_skewed_writes_commits() {
    let (db, t1, t2) = two_transactions().await;
    for tx in [&t1, &t2] {
        assert_eq!((tx.get(1).await, tx.get(2).await), (10, 20));
    }
    t1.put(1, 11);
    t2.put(2, 21);
    assert_eq!((t1.commit().await, t2.commit().await), (Committed, Conflict));
    assert_eq!(db.rows().await, [(1, 11), (2, 20)]);
}

#[tokio::test]
async fn g2_only_one_of_two_inserts_into_an_empty_range_commits() {
    let ranges: [fn(&Database) -> Query<Test>; 3] = [
        Database::large,
        |db| db.table.query().gt("id", &2),
        |db| db.table.query().ne("value", &10).ne("value", &20).scan(),
    ];
    for range in ranges {
        let (db, t1, t2) = two_transactions().await;
        assert_eq!((t1.select(range(&db)).await, t2.select(range(&db)).await), (vec![], vec![]));
        t1.put(3, 30);
        t2.put(4, 42);
        assert_eq!((t1.commit().await, t2.commit().await), (Committed, Conflict));
        assert_eq!(db.rows().await, [(1, 10), (2, 20), (3, 30)]);
    }
}

#[tokio::test]
async fn g2_a_cycle_of_two_edges_through_a_reader_does_not_commit() {
    let (db, t1, t2) = two_transactions().await;
    assert_eq!(t1.select(db.table.query()).await, [(1, 10), (2, 20)]);
    t2.put(2, t2.get(2).await + 5);
    assert_eq!(t2.commit().await, Committed);
    let t3 = db.begin().await;
    assert_eq!(t3.select(db.table.query()).await, [(1, 10), (2, 25)]);
    assert_eq!(t3.commit().await, Committed);
    t1.put(1, 0);
    assert_eq!(t1.commit().await, Conflict);
    assert_eq!(db.rows().await, [(1, 10), (2, 25)]);
}
