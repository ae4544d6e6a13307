//! Arguments of `purlin chaos`.

use std::{path::PathBuf, time::Duration};

use clap::Args;

use super::duration;
use crate::chaos::Kind;

#[derive(Debug, Args)]
pub(crate) struct ChaosArgs {
    /// How long to inject faults
    #[arg(long = "for", value_name = "DURATION", value_parser = duration, default_value = "1m")]
    pub(crate) lasts: Duration,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) clients: u16,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..=9))]
    pub(crate) nodes: u16,
    /// Seed of the fault schedule [default: random]
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,
    /// Kinds of fault to inject [default: all that this machine supports]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "KIND,...")]
    pub(crate) faults: Vec<Kind>,
    /// Write the clients' operations and results to this file, as JSON lines
    #[arg(long, value_name = "FILE")]
    pub(crate) history: Option<PathBuf>,
    /// Keep the nodes' files and logs even if no problem was found
    #[arg(long)]
    pub(crate) keep: bool,
    /// Check this history file without starting a cluster
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["lasts", "clients", "nodes", "seed", "faults", "history", "keep"]
    )]
    pub(crate) check: Option<PathBuf>,
}
