//! The events of the shop.

use serde::{Deserialize, Serialize};

/// The tag of the events that are orders.
pub(crate) const ORDER: &str = "order";

#[purlin::event]
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Placed {
    pub(crate) order: u64,
    pub(crate) item: String,
}

/// An order for another person. Only release 2 knows it.
#[purlin::event]
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Gifted {
    pub(crate) order: u64,
    pub(crate) item: String,
    pub(crate) recipient: String,
}

/// Personal data, which the shop erases on request.
#[purlin::event(subject = customer)]
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Registered {
    pub(crate) customer: u64,
    pub(crate) email: String,
}

/// An entry of a visitor's history. Only the newest entries are kept.
#[purlin::event]
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Visited {
    pub(crate) page: String,
}
