//! Resources that one node changes at a time, under a lock with a fencing token.

use std::time::Duration;

use purlin::{
    Node,
    coordination::client::{Kv, Locks},
    services::lock::LockOptions,
};

use crate::{DataSet, Error, Result};

pub struct Store {
    locks: Locks,
    keys: Kv,
}

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        let (locks, keys) =
            node.locks().zip(node.kv()).ok_or_else(|| Error::not_done("set raft.voters"))?;
        Ok(Self { locks, keys })
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let name = format!("{}/{key}", Self::NAME);
        let mut options = LockOptions::default();
        options.wait = Some(Duration::from_secs(5));
        let guard = self.locks.lock(&name, options).await.map_err(Error::not_done)?;
        // This write is refused if the lock has passed on. Send `guard.token()` to any other store.
        guard.fenced_write(&name, value).await.map_err(|it| Error::new(it.outcome(), it))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let name = format!("{}/{key}", Self::NAME);
        let entry = self.keys.get(&name).await.map_err(Error::not_done)?.entry;
        Ok(entry.map(|it| String::from_utf8_lossy(&it.value).into_owned()))
    }
}
