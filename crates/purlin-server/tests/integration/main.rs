//! Tests the HTTP API and the console against real nodes on loopback.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod access;
mod backup;
mod caches;
mod cluster;
mod console;
mod console_beam;
mod console_cells;
mod console_charts;
mod console_events;
mod console_keys;
mod console_pipelines;
mod console_review;
mod console_search;
mod console_shards;
mod console_tables;
mod console_work;
mod coordination;
mod embedding;
mod eventstore;
mod http;
mod https;
mod jobs;
mod names;
mod pipelines;
mod programs;
mod review;
mod state;
mod tables;
