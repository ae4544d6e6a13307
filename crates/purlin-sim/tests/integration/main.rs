//! Tests the simulator, and complete nodes inside it.

#![expect(clippy::unwrap_used, reason = "a failed set-up fails the test")]

mod absent_members;
mod caches;
mod catalogue;
mod cell_backups;
mod cells;
mod clock_jumps;
mod cuts;
mod damaged_copies;
mod detectors;
mod determinism;
mod events;
mod experiments;
mod export_gaps;
mod failed_links;
mod founders;
mod full_disks;
mod gateway_changes;
mod gateway_links;
mod guards;
mod halts;
mod history;
mod job_service;
mod lost_changes;
mod lost_writes;
mod network;
mod nodes;
mod outbox;
mod overlay;
mod pipelines;
mod raft;
mod returning_nodes;
mod review_collection;
mod review_faults;
mod scenarios;
mod shards;
mod small_disks;
mod stops;
mod supervised;
mod tables;
mod tenant_backups;
mod topics;
mod work;
