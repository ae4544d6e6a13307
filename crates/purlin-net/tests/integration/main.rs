//! Tests of real transports on loopback, TLS included.

#![allow(clippy::unwrap_used, reason = "a broken fixture is a failed test")]

mod fixture;

mod bad_peers;
mod channels;
mod credentials;
mod datagrams;
mod deploys;
mod fuzz_decoders;
mod history;
mod killed;
mod name_conflict;
mod overlay;
mod peers;
mod rpc;
mod trust;
