//! Jobs and events that commit with a transaction, and are delivered afterwards.
//!
//! Each is a row of the table `_outbox` beside the transaction's tables: format 1. The `relay` delivers a row and then
//! deletes it. A repeated delivery has no effect, because the row's id is the job's request key or part of the event's id.

mod relay;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use purlin_core::{Fnv1a, NodeId, WallTime};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

pub(crate) use self::relay::relay;
use crate::{
    Json, StoreError, Table, TableError, Transaction,
    limits::{ROW_BYTES_MAX, check_size},
    machine::Schema,
};

pub(crate) const OUTBOX: &str = "_outbox";
/// The table of the rows that their destination has refused.
pub(crate) const DEAD_LETTERS: &str = "_outbox_dead";
/// The bounds of each of these tables. The relay has a whole outbox in memory.
const ROWS_MAX: u64 = 100_000;
const BYTES_MAX: u64 = 64 << 20;
/// Leaves space in a row for the error of a dead letter.
const ITEM_BYTES_MAX: usize = ROW_BYTES_MAX - (8 << 10);

/// A job that is not enqueued yet, as [`Transaction::enqueue`] takes it.
pub trait OutboxJob {
    #[doc(hidden)]
    fn into_item(self) -> OutboxItem;
}

/// An append that is not awaited yet, as [`Transaction::append`] takes it.
pub trait OutboxAppend {
    #[doc(hidden)]
    fn into_item(self) -> OutboxItem;
}

type Encode = Box<dyn FnOnce(String) -> BoxFuture<'static, Result<Json, TableError>> + Send>;

/// An item for a [`Destination`]. It is encoded at the commit, when its row has an id.
pub struct OutboxItem {
    to: String,
    /// The lock only makes an attempt `Sync`.
    encode: Mutex<Encode>,
}

/// A row of an outbox.
#[derive(Debug, Serialize, Deserialize)]
pub struct OutboxRow {
    /// Unique, and rising with the writer's clock.
    pub id: String,
    /// The name of the destination. A slash and an address within it may follow.
    to: String,
    pub item: Json,
    /// The refusal of a dead letter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// Whether a restore has written the row. It is then older than the other rows, although its revision is greater.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    restored: bool,
}

/// The result of delivering one row.
#[derive(Debug, Clone)]
pub enum Delivery {
    Done,
    /// The row can never be delivered.
    Refused(String),
    /// This row must wait, but the rows after it need not.
    Later(String),
}

/// The results of the first rows of a delivery.
#[derive(Debug, Default)]
pub struct Delivered {
    pub results: Vec<Delivery>,
    /// Why all other rows must wait. Their outcome may be unknown.
    pub stopped: Option<String>,
}

/// A store that takes the rows of outboxes.
pub trait Destination: Send + Sync {
    /// Delivers `rows`, which all have one `address`.
    fn deliver<'a>(&'a self, address: &'a str, rows: &'a [OutboxRow]) -> BoxFuture<'a, Delivered>;
}

/// What the transactions and the relay of one node share.
#[derive(Default)]
pub(crate) struct Outboxes {
    /// Part of the id of each row that this incarnation writes.
    writer: String,
    written: AtomicU64,
    pub(crate) destinations: Mutex<BTreeMap<&'static str, Arc<dyn Destination>>>,
    /// The outboxes that may have new rows, by name.
    woken: Mutex<BTreeMap<String, Table<Json>>>,
    wake: Notify,
    /// Why the deliveries of an outbox have been failing, by its name.
    pub(crate) problems: Mutex<BTreeMap<String, String>>,
}

impl Transaction {
    /// Enqueues `job` in the node's job store if this transaction commits.
    ///
    /// # Errors
    /// The transaction has failed. The commit fails if the job is invalid, the outbox is full, or no table was used.
    ///
    /// # Guarantees
    /// The job is stored once, shortly after the commit, also if this node fails. A job that the store refuses
    /// becomes a dead letter. The store recognises a repeated delivery among its last 250,000 requests.
    pub fn enqueue(&self, job: impl OutboxJob) -> Result<(), TableError> {
        self.send(job.into_item())
    }

    /// Stores the events of `append`, such as `scope.append(event)`, if this transaction commits.
    ///
    /// # Errors
    /// As [`Transaction::enqueue`]. The commit also fails if `append` has a condition, which it could not check.
    ///
    /// # Guarantees
    /// The events are stored once and together, shortly after the commit. The appends of one outbox to one scope keep
    /// the order of their commits. An append that the scope refuses becomes a dead letter.
    pub fn append(&self, append: impl OutboxAppend) -> Result<(), TableError> {
        self.send(append.into_item())
    }

    /// Writes `items` to the outbox beside `table`, and returns that outbox.
    pub(crate) async fn post(
        &self,
        table: &Table<Json>,
        items: Vec<OutboxItem>,
    ) -> Result<Table<Json>, TableError> {
        let outboxes = &table.group.outboxes;
        let outbox = table.beside(OUTBOX, "id").await?;
        check_not_full(&outbox.schema)?;
        // The rows of a commit get their revisions in the order of their ids, so all have one time.
        let now = table.group.clock.wall();
        for OutboxItem { to, encode } in items {
            // A node has no destinations while it stops.
            outboxes.destination(&to).map_err(StoreError::Unavailable)?;
            let id = outboxes.next_id(now);
            let row = OutboxRow {
                item: encode.into_inner()(id.clone()).await?,
                id,
                to,
                error: None,
                restored: false,
            };
            check_size(
                "the size of a job or an append in bytes",
                row.item.as_str().len(),
                ITEM_BYTES_MAX,
            )?;
            self.put(&outbox, &row.to_json()?)?;
        }
        Ok(outbox)
    }
}

impl OutboxItem {
    /// `encode` gets the id of the row.
    pub fn new<F>(to: impl Into<String>, encode: impl FnOnce(String) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<Json, TableError>> + Send + 'static,
    {
        Self { to: to.into(), encode: Mutex::new(Box::new(|id| Box::pin(encode(id)))) }
    }
}

impl OutboxJob for OutboxItem {
    fn into_item(self) -> OutboxItem {
        self
    }
}

impl OutboxRow {
    /// Returns `None` if `json` is no valid row.
    pub(crate) fn mark_restored(json: &str) -> Option<String> {
        serde_json::to_string(&Self { restored: true, ..serde_json::from_str(json).ok()? }).ok()
    }

    /// Returns a key that sorts rows in the order of their commits.
    pub(crate) fn rank(json: &str, revision: u64) -> (bool, u64) {
        let may_be_restored = json.contains(r#""restored":true"#);
        (
            !(may_be_restored && serde_json::from_str::<Self>(json).is_ok_and(|it| it.restored)),
            revision,
        )
    }

    fn to_json(&self) -> Result<Json, TableError> {
        Json::parse(serde_json::to_string(self).expect("it has only texts and JSON"))
    }
}

impl Outboxes {
    pub(crate) fn new(node: &NodeId, now: WallTime) -> Self {
        // A node without a data dir, or with a restored one, can repeat an incarnation.
        let writer = format!("{:016x}", Fnv1a::hash(format!("{node:?} {now:?}").as_bytes()));
        Self { writer, ..Self::default() }
    }

    /// Makes the relay read `outbox`.
    pub(crate) fn wake(&self, outbox: Table<Json>) {
        self.woken.lock().insert(outbox.name().to_owned(), outbox);
        self.wake.notify_one();
    }

    /// Drops the handles that refer back to this value.
    pub(crate) fn close(&self) {
        self.destinations.lock().clear();
        self.woken.lock().clear();
    }

    fn next_id(&self, now: WallTime) -> String {
        let number = self.written.fetch_add(1, Ordering::Relaxed);
        format!("{:012x}-{}-{number:012x}", now.as_millis(), self.writer)
    }

    /// Returns the destination and the address that `to` names.
    fn destination<'a>(&self, to: &'a str) -> Result<(Arc<dyn Destination>, &'a str), String> {
        let (name, address) = to.split_once('/').unwrap_or((to, ""));
        let destination = self.destinations.lock().get(name).cloned();
        let missing = || {
            format!(
                "this node has no running store of {name:.50} that all nodes of the table share"
            )
        };
        Ok((destination.ok_or_else(missing)?, address))
    }
}

impl Schema {
    /// Whether this is Purlin's own table `name`, in any group.
    pub(crate) fn is_beside(&self, name: &str) -> bool {
        self.name.rsplit('.').next() == Some(name)
    }
}

fn check_not_full(Schema { name, rows, bytes, .. }: &Schema) -> Result<(), TableError> {
    if *rows < ROWS_MAX && *bytes < BYTES_MAX {
        return Ok(());
    }
    Err(TableError::Store(StoreError::Unavailable(format!(
        "the table {name} is full, with {rows} rows and {bytes} bytes: see the alarm table_outbox"
    ))))
}

impl fmt::Debug for OutboxItem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "item to {}", self.to)
    }
}

impl fmt::Debug for Outboxes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outboxes").field("writer", &self.writer).finish_non_exhaustive()
    }
}
