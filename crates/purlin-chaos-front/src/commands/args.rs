//! Arguments of `purlin chaos`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use purlin_command::parsers::duration;
use purlin_injector::Kind;

#[derive(Debug, Args)]
pub(crate) struct ChaosArgs {
    #[command(subcommand)]
    pub(crate) command: Option<ChaosCommand>,
    /// How long to inject faults, at most 7d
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

impl ChaosArgs {
    /// Whether an option for the temporary cluster differs from its default. Clap's own conflict
    /// with subcommands would also refuse global options.
    pub(crate) fn has_options(&self) -> bool {
        (self.lasts, self.clients, self.nodes, self.seed) != (Duration::from_secs(60), 8, 3, None)
            || !self.faults.is_empty()
            || self.history.is_some()
            || self.keep
            || self.check.is_some()
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum ChaosCommand {
    /// Run an experiment on the running cluster
    #[command(after_help = "\
Examples:
  purlin up --nodes 5 --allow-chaos            a local cluster that allows experiments
  purlin chaos run split-brain                 a built-in scenario; `purlin chaos ls` lists them
  purlin chaos show slow-node > mine.toml      a file to start from
  purlin chaos run mine.toml --dry-run         show the targets, and inject nothing

The contacted node and every target need `chaos.allow = true`. The nodes probe the steady state
before, during and after each fault, and a violation aborts the run. Ctrl-C heals at once. If this
command is killed, the faults end after 5 s, and a pause after at most 10 s.

Kinds of fault: partition, loss, delay, fail_calls, clock, disk, pause, kill, restart, poison, herd.
Targets: node names, leader, follower, minority, zone, zone:NAME, all.
In the simulator: cargo run -p purlin-sim -- --experiment mine.toml --seed 7
Exit code 0: passed. 1: refused or not passed. 2: invalid file. 3: the connection was lost.")]
    Run {
        /// An experiment file, or the name of a built-in scenario
        #[arg(value_name = "FILE|SCENARIO")]
        experiment: String,
        /// Run even if `purlin review` says that the cluster would not survive
        #[arg(long)]
        force: bool,
        /// Check and print the plan without injecting anything
        #[arg(long)]
        dry_run: bool,
    },
    /// List the built-in scenarios
    #[command(after_help = "Examples:\n  purlin chaos ls")]
    Ls,
    /// Show the active faults, or the file of a built-in scenario
    #[command(after_help = "Examples:\n  purlin chaos show\n  purlin chaos show zone-loss")]
    Show {
        /// The name of a built-in scenario
        scenario: Option<String>,
    },
    /// Heal all faults now, and end the running experiment
    #[command(after_help = "Examples:\n  purlin chaos heal")]
    Heal,
}
