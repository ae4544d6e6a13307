//! Replicated sets. A write adds an element, and an addition wins over a concurrent removal.

use purlin::{Node, replica::ReplicaSet};

use crate::{DataSet, Error, Result};

const ELEMENTS_SHOWN: usize = 1_000;

pub struct Store(ReplicaSet);

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        Ok(Self(node.crdt().clone()))
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let name = format!("{}/{key}", Self::NAME);
        self.0
            .set(name)
            .and_then(|set| set.insert(value))
            .map_err(|it| Error::new(it.outcome(), it))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let name = format!("{}/{key}", Self::NAME);
        let elements = self.0.set(name).map_err(Error::not_done)?.elements(None, ELEMENTS_SHOWN);
        let lines: Vec<_> = elements.iter().map(|it| String::from_utf8_lossy(it)).collect();
        Ok((!lines.is_empty()).then(|| lines.join("\n")))
    }
}
