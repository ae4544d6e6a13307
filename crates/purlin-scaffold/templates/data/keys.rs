//! Keys in the Raft group. They are linearizable, and only the majority side of a partition has them.
//! The first write takes a key, and each later one gets status 409. After status 504, read the key to learn who has it.

use purlin::{
    Node,
    coordination::client::{Kv, KvError},
};

use crate::{DataSet, Error, Result};

pub struct Store(Kv);

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        node.kv().map(Self).ok_or_else(|| Error::not_done("set raft.voters"))
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let name = format!("{}/{key}", Self::NAME);
        // Version 0 requires that the key is absent. To change a value, pass the version that the client has read.
        match self.0.put_if(&name, value, 0).await {
            Ok(_) => Ok(key),
            Err(KvError::Conflict { .. }) => Err(Error::Conflict(format!("{key} is taken"))),
            Err(error) => Err(Error::new(error.outcome(), error)),
        }
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let name = format!("{}/{key}", Self::NAME);
        let entry = self.0.get(&name).await.map_err(Error::not_done)?.entry;
        Ok(entry.map(|it| String::from_utf8_lossy(&it.value).into_owned()))
    }
}
