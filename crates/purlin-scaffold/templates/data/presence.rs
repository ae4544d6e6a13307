//! Presence. An entry lasts while its node holds the guard, and ends when that node is down.

use std::time::Duration;

use purlin::{Node, names::Presence, process::Metadata};

use crate::{DataSet, Error, Result};

const PRESENT_FOR: Duration = Duration::from_secs(120);

pub struct Store(Presence);

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        Ok(Self(node.presence().clone()))
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let guard =
            self.0.track_while_held(Self::NAME, &key, Metadata::from_iter([("status", &*value)]));
        let guard = guard.map_err(Error::not_done)?;
        // A real service keeps the guard with the client's connection.
        tokio::spawn(async move {
            tokio::time::sleep(PRESENT_FOR).await;
            drop(guard);
        });
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let entries = self.0.get(Self::NAME, &key);
        let latest = entries.iter().max_by_key(|it| it.since);
        Ok(latest.and_then(|it| it.metadata.get("status")).map(str::to_owned))
    }
}
