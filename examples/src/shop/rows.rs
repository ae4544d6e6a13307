//! The tables of the shop.

use serde::{Deserialize, Serialize};

#[derive(Debug, purlin::Row, Serialize, Deserialize)]
#[row(table = "items", index = (kind, cents))]
pub(crate) struct Item {
    #[row(key)]
    pub(crate) name: String,
    pub(crate) kind: String,
    pub(crate) cents: u32,
    pub(crate) stock: u32,
}

#[derive(Debug, purlin::Row, Serialize, Deserialize)]
#[row(table = "orders")]
pub(crate) struct Order {
    #[row(key)]
    pub(crate) id: u64,
    #[row(index)]
    pub(crate) item: String,
    #[row(unique)]
    pub(crate) voucher: Option<String>,
}
