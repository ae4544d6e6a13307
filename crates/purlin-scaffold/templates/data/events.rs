//! An event store. A write appends to the stream of its key, and a read returns the last event.

use purlin::{
    Node,
    deploy::Shape,
    events::{Expected, Query, Scope},
};
use serde::{Deserialize, Serialize};

use crate::{DataSet, Error, Result};

#[purlin::event(name = "__NAME___changed")]
#[derive(Serialize, Deserialize)]
struct Changed {
    value: String,
}

pub struct Store(Scope);

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    fn shapes() -> Vec<Shape> {
        vec![purlin::events::shape::<Changed>()]
    }

    async fn open(node: &Node) -> Result<Self> {
        Ok(Self(node.event_store().default_scope()))
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let name = format!("{}/{key}", Self::NAME);
        // Pass the version that a decision was based on, to refuse a concurrent change.
        self.0
            .append_to(&name, Expected::Any, Changed { value })
            .await
            .map_err(|it| Error::new(it.outcome(), it))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let name = format!("{}/{key}", Self::NAME);
        let page =
            self.0.read(Query::stream(name)).backward().limit(1).await.map_err(Error::not_done)?;
        let last = page.events.first().map(|it| it.decode::<Changed>()).transpose();
        Ok(last.map_err(Error::not_done)?.map(|it| it.value))
    }
}
// shape: [event __NAME___changed] json, version 1
// shape: . = a struct
// shape: .value = text
