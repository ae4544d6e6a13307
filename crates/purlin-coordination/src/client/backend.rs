//! Implements the backend-independent traits for a coordination group.

use std::{future::Future, time::Duration};

use bytes::Bytes;
use purlin_services::{
    ElectionService, Follow, Holding, KvStore, LockService,
    error::ReadError,
    kv::{Change, Outcome, Txn},
};

use super::{
    AskError, Coordinator, Got, Guard, KvError, Leader, Leadership, Listing, LockError,
    LockOptions, Observer, Watch, Written,
};

impl KvStore for Coordinator {
    type Watch = Watch;

    async fn get(&self, key: &str) -> Result<Got, KvError> {
        self.kv().get(key).await
    }

    async fn txn(&self, txn: Txn) -> Result<(bool, Vec<Outcome>, u64), KvError> {
        self.kv().txn(txn).await
    }

    async fn scan(
        &self,
        prefix: &str,
        after: Option<&str>,
        most: usize,
    ) -> Result<Listing, KvError> {
        self.kv().scan(prefix, after, most).await
    }

    async fn watch(&self, prefix: &str, after: Option<u64>) -> Result<Watch, KvError> {
        self.kv().watch(prefix, after).await
    }
}

impl LockService for Coordinator {
    type Guard = Guard;

    async fn lock(&self, name: &str, options: LockOptions) -> Result<Guard, LockError> {
        self.locks().lock(name, options).await
    }
}

impl ElectionService for Coordinator {
    type Leadership = Leadership;
    type Observer = Observer;

    async fn campaign(&self, name: &str, options: LockOptions) -> Result<Leadership, LockError> {
        self.elections().campaign(name, options).await
    }

    async fn leader(&self, name: &str) -> Result<Option<Leader>, AskError> {
        self.elections().leader(name).await
    }

    fn observe(&self, name: &str) -> Observer {
        self.elections().observe(name)
    }
}

impl Holding for Guard {
    fn token(&self) -> u64 {
        self.token()
    }

    fn lease(&self) -> u64 {
        self.lease()
    }

    fn is_held(&self) -> bool {
        self.is_held()
    }

    fn lost(&self) -> impl Future<Output = ()> + Send + 'static {
        self.lost()
    }

    async fn fenced_write(
        &self,
        key: &str,
        value: impl Into<Bytes> + Send,
    ) -> Result<Written, LockError> {
        self.fenced_write(key, value.into()).await
    }

    async fn release(self, within: Duration) {
        self.release(within).await;
    }
}

impl Holding for Leadership {
    fn token(&self) -> u64 {
        self.token()
    }

    fn lease(&self) -> u64 {
        self.guard().lease()
    }

    fn is_held(&self) -> bool {
        self.is_held()
    }

    fn lost(&self) -> impl Future<Output = ()> + Send + 'static {
        self.lost()
    }

    async fn fenced_write(
        &self,
        key: &str,
        value: impl Into<Bytes> + Send,
    ) -> Result<Written, LockError> {
        self.guard().fenced_write(key, value.into()).await
    }

    async fn release(self, within: Duration) {
        self.resign(within).await;
    }
}

impl Follow for Watch {
    type Item = Change;
    type Error = KvError;

    async fn next(&mut self) -> Result<Change, KvError> {
        self.next().await
    }
}

impl Follow for Observer {
    type Item = Option<Leader>;
    type Error = AskError;

    async fn next(&mut self) -> Result<Option<Leader>, AskError> {
        self.next().await.map_err(|error: ReadError| error.into())
    }
}
