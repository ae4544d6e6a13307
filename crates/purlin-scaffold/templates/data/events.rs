//! An event store. A write appends to the stream of its key, and a read returns the last event.

use purlin::{
    Node,
    events::{Expected, NewEvent, Query, Scope},
};

use crate::{DataSet, Error, Result};

pub struct Store(Scope);

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        Ok(Self(node.event_store().default_scope()))
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let name = format!("{}/{key}", Self::NAME);
        // Pass the version that a decision was based on, to refuse a concurrent change.
        let event = NewEvent::new("changed", value);
        self.0
            .append_to(&name, Expected::Any, vec![event])
            .await
            .map_err(|it| Error::new(it.outcome(), it))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let name = format!("{}/{key}", Self::NAME);
        let page =
            self.0.read(Query::stream(name)).backward().limit(1).await.map_err(Error::not_done)?;
        Ok(page.events.first().map(|it| String::from_utf8_lossy(it.data()).into_owned()))
    }
}
