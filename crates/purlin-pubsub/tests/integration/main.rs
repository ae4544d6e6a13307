//! Integration tests of pubsub between nodes.
#![cfg(feature = "cluster")]

mod cluster;
mod overlay;
