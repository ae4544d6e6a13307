//! Keys in the Raft group. They are linearizable, and only the majority side of a partition has them.

use purlin::{Node, coordination::client::Kv};

use crate::{DataSet, Error, Result};

pub struct Store(Kv);

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        node.kv().map(Self).ok_or_else(|| Error::not_done("set raft.voters"))
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let name = format!("{}/{key}", Self::NAME);
        // Compute the new value from this entry. The write fails if another node has changed it since.
        let entry = self.0.get(&name).await.map_err(Error::not_done)?.entry;
        let version = entry.map_or(0, |it| it.version);
        self.0.put_if(&name, value, version).await.map_err(|it| Error::new(it.outcome(), it))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let name = format!("{}/{key}", Self::NAME);
        let entry = self.0.get(&name).await.map_err(Error::not_done)?.entry;
        Ok(entry.map(|it| String::from_utf8_lossy(&it.value).into_owned()))
    }
}
