//! Replicated texts. A write appends, and concurrent edits are merged.

use purlin::{Node, replica::ReplicaSet};

use crate::{DataSet, Error, Result};

pub struct Store(ReplicaSet);

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        Ok(Self(node.crdt().clone()))
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let name = format!("{}/{key}", Self::NAME);
        let end = self.0.text(name.as_bytes()).chars().count();
        self.0.insert_text(name, end, &value).map_err(|it| Error::new(it.outcome(), it))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let name = format!("{}/{key}", Self::NAME);
        Ok(Some(self.0.text(name.as_bytes())).filter(|text| !text.is_empty()))
    }
}
