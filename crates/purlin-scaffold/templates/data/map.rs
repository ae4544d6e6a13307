//! A replicated map. Of two concurrent writes to one key, only the later remains.

use purlin::{Node, replica::Map};

use crate::{DataSet, Error, Result};

pub struct Store(Map);

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        node.crdt().map(Self::NAME).map(Self).map_err(Error::not_done)
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        self.0.put(&key, value).map_err(|it| Error::new(it.outcome(), it))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        Ok(self.0.get(key).map(|it| String::from_utf8_lossy(&it.value).into_owned()))
    }
}
