//! The requests to the sharded store. Each runs on a host and records its outcome in the history.

use std::sync::Arc;

use parking_lot::Mutex;
use purlin::{
    Node,
    coordination::{
        client::{KvError, LockOptions},
        machine::{Condition, Operation, Relation, Txn},
    },
    shards::Store,
};
use purlin_check::{
    coordination::{Accepted, Grant, History, OperationOutcome},
    linearizability::Action,
};
use purlin_core::Rng;

use crate::{ms, secs};

pub(super) const STORE: &str = "s";
pub(super) const KEYS: [&str; 3] = ["a", "b", "c"];
const LOCK: &str = "{t}lock";

/// The history, and the last value that was written.
pub(super) type SharedHistory = Arc<Mutex<(History<&'static str, u32>, u32)>>;

#[derive(Debug, Clone, Copy)]
pub(super) enum Request {
    Put(&'static str),
    Get(&'static str),
    /// Reads the key, and replaces that value.
    Swap(&'static str),
    Lock,
}

impl Request {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let key = KEYS[rng.below(KEYS.len())];
        match rng.below(10) {
            0..4 => Self::Put(key),
            4..8 => Self::Get(key),
            8 => Self::Swap(key),
            _ => Self::Lock,
        }
    }

    pub(super) async fn run(self, node: Node, history: SharedHistory) {
        let Ok(store) = node.shards().open(STORE).await else { return };
        let client = Client { node, store: store.within(secs(3)), history };
        match self {
            Self::Put(key) => {
                let new = client.next_value();
                let put = async { client.store.put(key, new.to_string()).await };
                let action = Action::Write(Some(new));
                client.record(key, action.clone(), async { put.await.map(|_| action) }).await;
            }
            Self::Get(key) => _ = client.get(key).await,
            Self::Swap(key) => {
                if let Some(Action::Read(Some(old))) = client.get(key).await {
                    client.swap(key, old).await;
                }
            }
            Self::Lock => Box::pin(client.hold()).await,
        }
    }
}

struct Client {
    node: Node,
    store: Store,
    history: SharedHistory,
}

impl Client {
    fn now(&self) -> std::time::Duration {
        self.node.clock().now().since_start()
    }

    fn next_value(&self) -> u32 {
        let last = &mut self.history.lock().1;
        *last += 1;
        *last
    }

    /// Revisions are not recorded, because each shard has its own.
    async fn record(
        &self,
        key: &'static str,
        action: Action<u32>,
        request: impl Future<Output = Result<Action<u32>, KvError>>,
    ) -> Option<Action<u32>> {
        let number = self.history.lock().0.invoke(key, action, self.now());
        let result = Box::pin(request).await;
        let outcome = match &result {
            Ok(action) => OperationOutcome::Done(action.clone(), None),
            Err(error) => error.outcome().into(),
        };
        self.history.lock().0.end(number, self.now(), outcome);
        result.ok()
    }

    async fn get(&self, key: &'static str) -> Option<Action<u32>> {
        let number = |bytes: &[u8]| {
            String::from_utf8_lossy(bytes).parse().expect("only numbers are written")
        };
        let read = async {
            Ok(Action::Read(self.store.get(key).await?.entry.map(|it| number(&it.value))))
        };
        self.record(key, Action::Read(None), read).await
    }

    async fn swap(&self, key: &'static str, old: u32) {
        let new = self.next_value();
        let action = |done| Action::CompareAndSet { expected: Some(old), new: Some(new), done };
        let (name, than, value) = (key.to_owned(), old.to_string().into(), new.to_string().into());
        let conditions = vec![Condition::Value { key: name.clone(), is: Relation::Equal, than }];
        let then = vec![Operation::Put { key: name, value, ttl_ms: None, lease: None }];
        let txn = Txn { conditions, then, otherwise: Vec::new() };
        self.record(key, action(false), async { Ok(action(self.store.txn(txn).await?.0)) }).await;
    }

    /// Holds the lock for a while, and writes under it. The last write may come after its loss.
    async fn hold(&self) {
        let (asked, host) = (self.now(), self.node.id().name.to_string());
        let options = LockOptions { ttl: secs(2), wait: Some(secs(1)), ..LockOptions::default() };
        let Ok(guard) = self.store.lock(LOCK, options).await else { return };
        let (token, from, mut last) = (guard.token(), self.now(), None);
        while guard.is_held() && self.now() < from + ms(600) {
            last = Some(self.now());
            tokio::time::sleep(ms(100)).await;
        }
        let Some(last) = last else { return };
        self.history.lock().0.grants.push(Grant {
            lock: LOCK.to_owned(),
            host,
            token,
            asked,
            from,
            last,
        });
        if let Ok(written) = guard.fenced_write("{t}fenced", token.to_string()).await {
            let accepted = Accepted { lock: LOCK.to_owned(), token, revision: written.revision };
            self.history.lock().0.accepted.push(accepted);
        }
        guard.release(secs(1)).await;
    }
}
