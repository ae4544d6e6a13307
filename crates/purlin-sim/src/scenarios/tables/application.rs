//! The clients and the watchers that the nodes run.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::{
    Node,
    tables::{Consistency, Definition, Query, Row, Table, TableError, Transaction},
};
use purlin_check::serializability::Step;
use purlin_core::{Outcome, Rng};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

use super::history::{Item, Observed, Selection, SharedHistory, Stored};
use crate::{ms, secs};

/// The number of keys that requests choose. It is small, so that transactions conflict.
const KEYS: u8 = 12;
/// The distance between these keys. A large table has a row at every key between them.
const STRIDE: u16 = 100;
const LAST_KEY: u16 = (KEYS as u16 - 1) * STRIDE;
/// The number of shelves, and of unique names.
const VALUES: u8 = 3;
const RETRY_AFTER: Duration = ms(100);

/// Each writing transaction adds a receipt. Its revision orders even a transaction that only deletes.
#[derive(Debug, purlin::Row, Serialize, Deserialize)]
#[row(table = "receipts")]
struct Receipt {
    #[row(key)]
    attempt: usize,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    kind: Kind,
    /// The row that a write stores, and the key that a read uses.
    item: Item,
    selection: Selection,
    consistency: Consistency,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Get,
    Query,
    /// A put outside a transaction, with or without a time to live.
    Put,
    /// Moves an amount to the next key.
    Transfer,
    /// Puts the row if the selection has under two rows, and otherwise deletes the first of them.
    PutOrDelete,
    /// Puts the row if the fence accepts this token.
    Fenced(u64),
    /// Reads several times, and writes nothing.
    Audit,
}

impl Request {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let mut below =
            |bound: u8| u8::try_from(rng.below(bound.into())).expect("it is below a u8");
        let kind = match below(20) {
            0 => Kind::Get,
            1 => Kind::Query,
            2..6 => Kind::Put,
            6..9 => Kind::Transfer,
            9..16 => Kind::PutOrDelete,
            16..18 => Kind::Fenced(1 + u64::from(below(4))),
            _ => Kind::Audit,
        };
        let item = Item {
            id: u16::from(below(KEYS)) * STRIDE,
            shelf: below(VALUES),
            name: Some(below(3 * VALUES)).filter(|name| *name < VALUES),
            balance: i32::from(below(10)) - 3,
            expires: kind == Kind::Put && below(2) == 0,
            writer: 0,
        };
        let selection = match below(8) {
            0..4 => Selection::Shelf(item.shelf),
            4 => Selection::From(item.id),
            5 => Selection::Before(item.id),
            _ => Selection::Overdrawn,
        };
        let all = [Consistency::Linearizable, Consistency::Leased, Consistency::Stale];
        Self { kind, item, selection, consistency: all[usize::from(below(3))] }
    }
}

/// A node's handles of the tables.
struct Client {
    node: Node,
    items: Table<Item>,
    receipts: Table<Receipt>,
    history: SharedHistory,
}

/// One run of a transaction's closure. It records its reads and writes.
struct Attempt<'a> {
    client: &'a Client,
    tx: Transaction,
    number: usize,
}

/// Creates the tables. With `is_large`, it adds enough rows for an index build of three steps.
pub(super) async fn create(
    node: Node,
    history: SharedHistory,
    is_large: bool,
) -> Result<(), TableError> {
    let client = Client::open(node, history).await?;
    if is_large { client.transact(Attempt::fill).await } else { Ok(()) }
}

/// Adds the index of the balance, unless it exists.
pub(super) async fn add_index(node: Node) {
    let definition = Definition::new(Item::TABLE, ["id"]).index(["balance"]);
    while node.tables().create(&definition).await.is_err() {
        sleep(RETRY_AFTER).await;
    }
}

/// Sends each of `requests` in a task, which holds the reference until it ends. Also continues the
/// watcher with the number `watcher`, if there is one.
pub(super) async fn serve(
    node: Node,
    history: SharedHistory,
    watcher: usize,
    mut requests: mpsc::UnboundedReceiver<(Request, Arc<()>)>,
) {
    let client = loop {
        match Client::open(node.clone(), history.clone()).await {
            Ok(client) => break Arc::new(client),
            Err(_) => sleep(RETRY_AFTER).await,
        }
    };
    let send = async {
        while let Some((request, running)) = requests.recv().await {
            let client = Arc::clone(&client);
            tokio::spawn(async move {
                // The history has the result.
                drop(match request.kind {
                    Kind::Get | Kind::Query | Kind::Put => {
                        client.without_transaction(request).await
                    }
                    _ => client.transact(|attempt| attempt.run(request)).await,
                });
                drop(running);
            });
        }
    };
    tokio::join!(send, client.watch(watcher));
}

/// Waits for the index and the expiries. Then reads all rows and writes one, in one transaction.
pub(super) async fn finish(node: Node, history: SharedHistory) -> Result<Stored, String> {
    add_index(node.clone()).await;
    let deadline = Instant::now() + secs(30);
    let read = async || {
        let client = Client::open(node.clone(), history.clone()).await?;
        client.items.indexes_ready().await?;
        client.transact(Attempt::read_all).await
    };
    loop {
        let why = match read().await {
            Ok(Some(stored)) => return Ok(stored),
            Ok(None) => "a row with a time to live has not expired".to_owned(),
            Err(error) => error.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(why);
        }
        sleep(RETRY_AFTER).await;
    }
}

impl Client {
    async fn open(node: Node, history: SharedHistory) -> Result<Self, TableError> {
        let (items, receipts) = (node.tables().open().await?, node.tables().open().await?);
        Ok(Self { node, items, receipts, history })
    }

    async fn watch(&self, watcher: usize) {
        let Some(last) = self.history.lock().watchers.get(watcher).map(|it| it.last().copied())
        else {
            return;
        };
        let mut watch = self.items.watch(last.map_or(0, |it| it.revision));
        loop {
            match watch.next().await {
                Ok(it) => {
                    let id = it.key.as_str().parse().expect("the key is a number");
                    let change = Observed { revision: it.revision, kind: it.kind, id, row: it.row };
                    self.history.lock().watchers[watcher].push(change);
                }
                Err(TableError::Store(_)) => sleep(RETRY_AFTER).await,
                Err(error) => panic!("the watch failed: {error}"),
            }
        }
    }

    fn query(&self, selection: Selection) -> Query<Item> {
        let query = self.items.query();
        match selection {
            Selection::All => query,
            Selection::Shelf(shelf) => query.eq("shelf", &shelf),
            Selection::From(id) => query.ge("id", &id).limit(2),
            Selection::Before(id) => query.lt("id", &id).backward().limit(2),
            Selection::Overdrawn => query.lt("balance", &0),
        }
    }

    async fn without_transaction(&self, request: Request) -> Result<(), TableError> {
        let Request { kind, item, selection, consistency } = request;
        let number = self.history.lock().begin();
        let result = if kind == Kind::Put {
            let item = Item { writer: number, ..item };
            self.history.lock().record(number, Step::Write(item.id, Some(item)));
            let put = self.items.put(&item);
            let put = if item.expires { put.ttl(ms(200)) } else { put.permanent() };
            put.await.map(|revision| self.history.lock().attempts[number].position = Some(revision))
        } else {
            if consistency == Consistency::Stale {
                self.history.lock().attempts[number].invoked = Duration::ZERO;
            }
            let step = if kind == Kind::Get {
                self.items.get(&item.id).read(consistency).await.map(|it| Step::Read(item.id, it))
            } else {
                let items = self.query(selection).read(consistency).all().await;
                items.map(|items| Step::Query(selection, items))
            };
            step.map(|step| self.history.lock().record(number, step))
        };
        self.complete(number, &result);
        result
    }

    async fn transact<'a, T, F: Future<Output = Result<T, TableError>>>(
        &'a self,
        body: impl Fn(Attempt<'a>) -> F,
    ) -> Result<T, TableError> {
        let last = Mutex::new(None);
        let attempt = |tx| {
            let number = self.history.lock().begin();
            // The closure may run again only if its previous run has no effect.
            if let Some(previous) = last.lock().replace(number) {
                self.history.lock().abort(previous);
            }
            body(Attempt { client: self, tx, number })
        };
        let result = self.node.tables().transact(attempt).await;
        if let Some(number) = last.into_inner() {
            self.complete(number, &result);
        }
        result
    }

    fn complete<T>(&self, attempt: usize, result: &Result<T, TableError>) {
        let mut history = self.history.lock();
        let counter = match result {
            Ok(_) => return history.commit(attempt),
            Err(error) if error.outcome() == Outcome::Unknown => return,
            Err(TableError::Duplicate { .. }) => "duplicates",
            Err(TableError::Fenced { .. }) => "refused tokens",
            Err(TableError::IndexNotReady { .. }) => "queries during the build",
            Err(TableError::NeedsScan { .. }) => "queries before the build",
            Err(TableError::Store(_) | TableError::TimedOut { .. }) => "requests not done",
            Err(error) => panic!("attempt {attempt} failed unexpectedly: {error}"),
        };
        history.abort(attempt);
        history.errors.insert(attempt, counter);
    }
}

impl Attempt<'_> {
    async fn run(self, Request { kind, item, selection, .. }: Request) -> Result<(), TableError> {
        let next = (item.id + STRIDE) % (LAST_KEY + STRIDE);
        match kind {
            Kind::Transfer => {
                for (id, amount) in [(item.id, -item.balance), (next, item.balance)] {
                    let old = self.get(id).await?.unwrap_or_else(|| Item { id, ..Item::default() });
                    self.put(Item { balance: old.balance + amount, ..old }).await?;
                }
            }
            Kind::PutOrDelete => {
                match self.select(selection).await?[..] {
                    [first, _, ..] => self.delete(first.id)?,
                    _ => self.put(item).await?,
                }
                // This read must include the transaction's own write.
                if item.balance % 3 == 0 {
                    self.select(selection).await?;
                }
            }
            Kind::Fenced(token) => {
                self.client.history.lock().tokens.insert(self.number, token);
                self.tx.fence(&self.client.items, "writer", token).await?;
                self.put(item).await?;
            }
            _ => {
                self.get(item.id).await?;
                self.select(selection).await?;
                return self.get(next).await.map(drop);
            }
        }
        self.add_receipt()
    }

    async fn fill(self) -> Result<(), TableError> {
        for id in (0..LAST_KEY).filter(|id| id % STRIDE != 0) {
            self.put(Item { id, shelf: VALUES, ..Item::default() }).await?;
        }
        self.add_receipt()
    }

    /// Returns `None` while a row has yet to expire.
    async fn read_all(self) -> Result<Option<Stored>, TableError> {
        if self.select(Selection::All).await?.iter().any(|item| item.expires) {
            return Ok(None);
        }
        let page = self.tx.page(&self.client.receipts.query().limit(1_000)).await?;
        assert!(page.next.is_none(), "the receipts exceed one page: use fewer steps");
        let receipts = page.rows.iter().map(|it| (it.row.attempt, it.revision)).collect();
        self.put(Item { id: u16::MAX, ..Item::default() }).await?;
        Ok(Some(Stored { last_attempt: self.number, receipts }))
    }

    async fn get(&self, id: u16) -> Result<Option<Item>, TableError> {
        let item = self.tx.get(&self.client.items, &id).await?;
        self.record(Step::Read(id, item));
        Ok(item)
    }

    async fn select(&self, selection: Selection) -> Result<Vec<Item>, TableError> {
        let items = self.tx.all(&self.client.query(selection)).await?;
        self.record(Step::Query(selection, items.clone()));
        Ok(items)
    }

    async fn put(&self, item: Item) -> Result<(), TableError> {
        let item = Item { writer: self.number, expires: false, ..item };
        self.record(Step::Write(item.id, Some(item)));
        self.tx.write(self.client.items.put(&item).permanent()).await
    }

    fn delete(&self, id: u16) -> Result<(), TableError> {
        self.record(Step::Write(id, None));
        self.tx.delete(&self.client.items, &id)
    }

    fn add_receipt(&self) -> Result<(), TableError> {
        self.tx.put(&self.client.receipts, &Receipt { attempt: self.number })
    }

    fn record(&self, step: Step<u16, Item, Selection>) {
        self.client.history.lock().record(self.number, step);
    }
}
