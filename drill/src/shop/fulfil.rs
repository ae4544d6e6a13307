//! The saga that fulfils an order: it reserves the item, indexes the order and ships it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use purlin::{
    Node,
    services::lock::LockOptions,
    shards::Store,
    tables::{Table, TableError},
    work::{
        JobError,
        workflow::{FlowError, Step},
    },
};
use serde::{Deserialize, Serialize};

use super::{
    Failure, NAME,
    outside::{Effect, Outside},
    until_done,
};

const LOCK: &str = "stock";
const LOCK_TTL: Duration = Duration::from_secs(3);
const FIRST_SHARDS: u32 = 2;

#[derive(Debug, purlin::Row, Serialize, Deserialize)]
#[row(table = "reservations")]
pub(super) struct Reservation {
    #[row(key)]
    pub(super) order: u64,
    #[row(index)]
    pub(super) item: String,
}

#[derive(Debug, purlin::Row, Serialize, Deserialize)]
#[row(table = "stock")]
pub(super) struct Stock {
    #[row(key)]
    item: String,
    pub(super) reserved: u64,
}

#[derive(Clone)]
pub(super) struct Fulfil {
    node: Node,
    pub(super) reservations: Table<Reservation>,
    pub(super) stock: Table<Stock>,
    /// The item of each order, by the order's number.
    pub(super) index: Store,
    outside: Outside,
    lock_requests: Arc<AtomicU64>,
}

#[purlin::workflow(queue = "orders", at_once = 4)]
impl Fulfil {
    #[run]
    pub(super) async fn run(
        &self,
        flow: &FulfilFlow,
        order: u64,
        item: String,
    ) -> Result<(), FlowError> {
        flow.reserve(order, item.clone()).await?;
        flow.add_to_index(order, item).await?;
        flow.ship(order).await
    }

    #[step]
    async fn reserve(&self, _: &Step, order: u64, item: String) -> Result<(), JobError> {
        until_done(|| Box::pin(self.reserve_under_lock(order, item.clone()))).await;
        Ok(self.outside.send(&Effect::Reserved { order })?)
    }

    #[step]
    async fn add_to_index(&self, _: &Step, order: u64, item: String) -> Result<(), JobError> {
        let key = order.to_string();
        until_done(|| self.index.put(&key, item.clone())).await;
        Ok(self.outside.send(&Effect::Indexed { order })?)
    }

    #[step]
    #[expect(clippy::unused_async, reason = "a step is an async function")]
    async fn ship(&self, _: &Step, order: u64) -> Result<(), JobError> {
        Ok(self.outside.send(&Effect::Shipped { order })?)
    }
}

impl Fulfil {
    pub(super) async fn open(node: &Node, outside: &Outside) -> Result<Self, Failure> {
        // After a re-shard, the store no longer has its first number of shards.
        let index = match node.shards().open(NAME).await {
            Ok(store) => store,
            Err(_) => node.shards().create(NAME, FIRST_SHARDS).await?,
        };
        Ok(Self {
            node: node.clone(),
            reservations: node.tables().open().await?,
            stock: node.tables().open().await?,
            index,
            outside: outside.clone(),
            lock_requests: Arc::default(),
        })
    }

    /// Counts the order against the stock, unless an earlier attempt has.
    async fn reserve_under_lock(&self, order: u64, item: String) -> Result<(), Failure> {
        let locks = self.node.locks().ok_or("locks need raft.voters")?;
        let number = self.lock_requests.fetch_add(1, Ordering::Relaxed);
        let request = format!("{}/{number}", self.node.id());
        self.outside.send(&Effect::LockRequested { request: request.clone() })?;
        let guard =
            locks.lock(LOCK, LockOptions { ttl: LOCK_TTL, ..LockOptions::default() }).await?;
        let (token, Self { reservations, stock, .. }) = (guard.token(), self);
        self.outside.send(&Effect::LockGranted { request, token })?;
        let reserve = self.node.tables().transact(async |tx| {
            tx.fence(stock, LOCK, token).await?;
            if tx.get(reservations, &order).await?.is_none() {
                let reserved = tx.get(stock, &item).await?.map_or(0, |it| it.reserved) + 1;
                tx.put(stock, &Stock { item: item.clone(), reserved })?;
                tx.put(reservations, &Reservation { order, item: item.clone() })?;
            }
            Ok::<_, TableError>(())
        });
        Ok(reserve.await?)
    }
}
