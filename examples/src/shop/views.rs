//! A read model in a table: how often each item was viewed.

use purlin::tables::{Table, TableError, Transaction};
use serde::{Deserialize, Serialize};

#[purlin::event]
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Viewed {
    pub(crate) item: String,
}

#[derive(Debug, purlin::Row, Serialize, Deserialize)]
#[row(table = "views")]
pub(crate) struct Views {
    #[row(key)]
    pub(crate) item: String,
    pub(crate) count: u64,
}

pub(crate) struct CountViews(pub(crate) Table<Views>);

#[purlin::projection]
impl CountViews {
    #[on]
    async fn viewed(&self, tx: &mut Transaction, it: Viewed) -> Result<(), TableError> {
        let count = tx.get(&self.0, &it.item).await?.map_or(0, |views| views.count);
        tx.put(&self.0, &Views { item: it.item, count: count + 1 })
    }
}
