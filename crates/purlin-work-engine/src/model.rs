//! The commands, queries and views of the engine.
//!
//! They are stored and sent as CBOR with numbered fields. Never renumber a field, and make each
//! new field an `Option`. The views are also the JSON of the HTTP API.

mod command;
mod history;
mod job;
mod json;
mod query;
mod refusal;
mod settings;
mod view;
mod workflow;

pub use self::{
    command::*, history::*, job::*, json::*, query::*, refusal::*, settings::*, view::*,
    workflow::*,
};
