//! Detectors for faults that membership does not show: slow nodes, one-way partitions, gray
//! failures, clock offsets, repeated elections, growing queues and metastable overload.
//!
//! Each node measures its links with timestamps attached to the membership's probes, and samples
//! its own counters. Its findings are gossiped on the same datagrams, so every node knows every
//! [`Verdict`]. Verdicts are eventually consistent: do not base exclusive ownership on them.
//!
//! In reading order:
//! - `report`, `config`: the results and the thresholds
//! - `health`: [`Health`], the handle and the I/O loop; `sample`: reads the node's counters
//! - `monitor`: [`Monitor`], the pure core, which combines the modules below
//! - `link`: measures the path to one member; `wire`: the attachment's format
//! - `network`: detectors over links; `workload`: detectors over counters; `latch`: hysteresis
//! - `finding`: one node's result and its text; `gossip`: spreads findings; `verdicts`: merges them

mod capability;
mod config;
mod finding;
mod gossip;
mod health;
mod latch;
mod link;
mod monitor;
mod network;
mod report;
mod sample;
mod verdicts;
mod wire;
mod workload;

pub use capability::HealthCapability;
pub use config::{DetectorConfig, TICK};
pub use health::Health;
pub use monitor::Monitor;
pub use report::{Detector, Link, Measurement, Reach, Report, Row, Verdict};
