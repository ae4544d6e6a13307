//! The workload of puts and gets, which Purlin and the baselines share.
//!
//! Each client cycles through its own keys. Each put writes a new value, so that no store can skip
//! it. Each get must return the last value that was put.

use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::runtime::Runtime;

use super::clients::{self, Client};
use crate::failure::{Failure, Fallible};
use crate::worker::Worker;

const KEYS_PER_CLIENT: usize = 16;
const VALUE_BYTES: usize = 256;

/// One client's connection to a store of keys.
pub(crate) trait Keys: Send + 'static {
    fn put(&mut self, key: &str, value: Bytes) -> impl Future<Output = Fallible<()>> + Send;

    /// Returns the value of `key`. A missing key is an error.
    fn get(&mut self, key: &str) -> impl Future<Output = Fallible<Bytes>> + Send;

    /// Checks that the keys are stored where the row requires. Runs after they are first written.
    fn check_placement(&self) -> Fallible<()> {
        Ok(())
    }
}

/// Returns an endless sequence of keys.
pub(crate) fn names() -> impl Iterator<Item = String> {
    (0_u64..).map(|number| format!("key{number:06}"))
}

/// Writes the first keys of `names`, and then runs rounds of `work`: `put` or `get`.
pub(crate) fn run_rounds(
    worker: &Worker,
    runtime: &Runtime,
    work: &str,
    connections: Vec<impl Keys>,
    mut names: impl Iterator<Item = String>,
) -> Result<(), Failure> {
    let clients = connections.into_iter().map(|connection| {
        let entries = names.by_ref().take(KEYS_PER_CLIENT).map(|key| (key, Bytes::new())).collect();
        KeyClient { connection, entries, operations: 0, is_writer: work == "put" }.fill()
    });
    let clients = runtime.block_on(try_join_all(clients)).map_err(Failure::role("writing keys"))?;
    clients::run_rounds(worker, runtime, clients)
}

struct KeyClient<K> {
    connection: K,
    /// Each key with its last value.
    entries: Vec<(String, Bytes)>,
    operations: usize,
    is_writer: bool,
}

impl<K: Keys> KeyClient<K> {
    async fn fill(mut self) -> Fallible<Self> {
        for _ in 0..KEYS_PER_CLIENT {
            self.operations += 1;
            self.put().await?;
        }
        self.connection.check_placement()?;
        Ok(self)
    }

    async fn put(&mut self) -> Fallible<()> {
        let (key, last) = &mut self.entries[self.operations % KEYS_PER_CLIENT];
        let mut value = vec![b'x'; VALUE_BYTES];
        value[..size_of::<usize>()].copy_from_slice(&self.operations.to_le_bytes());
        *last = value.into();
        self.connection.put(key, last.clone()).await
    }
}

impl<K: Keys> Client for KeyClient<K> {
    async fn operate(&mut self) -> Fallible<()> {
        self.operations += 1;
        if self.is_writer { self.put().await } else { self.check().await }
    }

    async fn check(&mut self) -> Fallible<()> {
        let (key, last) = &self.entries[self.operations % KEYS_PER_CLIENT];
        if self.connection.get(key).await? != *last {
            return Err(format!("{key} does not have the last value that was put").into());
        }
        Ok(())
    }
}
