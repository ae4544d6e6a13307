//! Rows in a table on disk.

use purlin::{Node, deploy::Shape, tables::Table};
use serde::{Deserialize, Serialize};

use crate::{DataSet, Error, Result};

#[derive(Debug, purlin::Row, Serialize, Deserialize)]
#[row(table = "__NAME__")]
struct Row {
    #[row(key)]
    key: String,
    value: String,
}

pub struct Store(Table<Row>);

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    fn shapes() -> Vec<Shape> {
        vec![purlin::tables::shape::<Row>()]
    }

    async fn open(node: &Node) -> Result<Self> {
        node.tables().open().await.map(Self).map_err(Error::not_done)
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let row = Row { key, value };
        self.0.put(&row).await.map_err(|it| Error::new(it.outcome(), it))?;
        Ok(row.key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        Ok(self.0.get(&key).await.map_err(Error::not_done)?.map(|row| row.value))
    }
}
// shape: [key of table __NAME__] json, version 1
// shape: . = key
// shape:
// shape: [table __NAME__] json, version 1
// shape: . = a struct
// shape: .key = text
// shape: .value = text
