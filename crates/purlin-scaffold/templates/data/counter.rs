//! Replicated counters. A write adds its value. Concurrent additions all count, so no limit can be enforced.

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
        let amount =
            value.trim().parse().map_err(|_| Error::invalid("the value must be a whole number"))?;
        self.0.add(name, amount).map_err(|it| Error::new(it.outcome(), it))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let name = format!("{}/{key}", Self::NAME);
        Ok(self.0.read(name).map(|it| it.count().to_string()))
    }
}
