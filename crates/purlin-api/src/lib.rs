//! The endpoints and JSON bodies of a node's HTTP API, with one module for each capability.
//!
//! The server, its OpenAPI document, `purlin-client` and the `purlin` command all read these
//! declarations. This crate sends no requests: pass an endpoint to `purlin_client::Client::call`.
//! [`purlin_endpoint::endpoints!`] explains the syntax, and declares endpoints in other crates.
//!
//! The bodies are a contract with clients in any language: fields may be added, but never renamed
//! or given another type. Times are Unix milliseconds (`_at_ms`), and a duration's name ends in its
//! unit. A missing value is `null`, except in fields marked `skip_serializing_if`, which are omitted.
//!
//! # Features
//! - `openapi`: the schemas of the bodies
//! - `node`: conversions from and to the types of the crate `purlin`
//! - `cache`, `coordination`, `names`, `supervisor`, `programs`: the same for the types of that capability

pub mod access;
pub mod beam;
pub mod caches;
pub mod cells;
pub mod chaos;
pub mod cluster;
pub mod ephemeral;
mod errors;
pub mod eventstore;
pub mod flags;
mod group;
pub mod inspect;
pub mod jobs;
pub mod kv;
pub mod locks;
pub mod names;
mod objects;
pub mod operate;
pub mod pipelines;
pub mod presence;
pub mod programs;
pub mod raft;
pub mod review;
pub mod settings;
pub mod shards;
pub mod state;
pub mod streams;
pub mod supervisors;
pub mod tables;
pub mod topics;
pub mod workflows;

use base64::{Engine as _, engine::general_purpose::STANDARD};
pub use errors::{PROBLEM_JSON, ProblemDocument};
pub use group::Group;

/// Returns `bytes` as text if they are UTF-8, and otherwise in base64. Bodies have a field for each.
#[must_use]
pub fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

/// Whether the JSON `text` has more than `levels` nested arrays and objects. Does not validate it.
#[doc(hidden)]
#[must_use]
pub fn is_nested_beyond(text: &[u8], levels: usize) -> bool {
    let (mut bytes, mut depth, mut is_in_string) = (text.iter(), 0_usize, false);
    while let Some(byte) = bytes.next() {
        match (byte, is_in_string) {
            (b'\\', true) => _ = bytes.next(),
            (b'"', _) => is_in_string = !is_in_string,
            (b'[' | b'{', false) if depth == levels => return true,
            (b'[' | b'{', false) => depth += 1,
            (b']' | b'}', false) => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    false
}
