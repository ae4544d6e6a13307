//! Arguments of `purlin up`, `node` and `config`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use purlin_command::parsers::key_value;

#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    /// Number of nodes, named n1, n2, ...
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) nodes: u16,
    /// Directory of the cluster [default: the user's data directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// HTTP port of n1; n2 has the next, and so on
    #[arg(long, default_value_t = 4900, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) http_port: u16,
    /// Cluster port of n1 (TCP and UDP); n2 has the next, and so on
    #[arg(long, default_value_t = 7400, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) cluster_port: u16,
    /// Restart a node when it crashes
    #[arg(long)]
    pub(crate) restart: bool,
    /// Allow `purlin chaos run` to inject faults into the nodes
    #[arg(long)]
    pub(crate) allow_chaos: bool,
    /// Spread the nodes over this many zones [default: one zone per node]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=32))]
    pub(crate) zones: Option<u16>,
    /// Start this many cells (eu, us, ap, ...), each a cluster of --nodes nodes in its own region
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(crate) cells: Option<u16>,
    /// Add this round trip between the cells, up to 1s
    #[arg(long, value_name = "TIME", requires = "cells", value_parser = purlin_command::parsers::duration)]
    pub(crate) wan: Option<std::time::Duration>,
    /// Run the jobs, cron entries, workflows and pipelines that this TOML file defines
    #[arg(long, value_name = "FILE")]
    pub(crate) work: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) log: LogArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct LogArgs {
    /// Log format: text lines or JSON objects
    #[arg(long, value_enum, value_name = "FORM")]
    pub(crate) log_format: Option<LogFormatArg>,
    /// off, error, warn, info, debug or trace; or a filter: info,purlin_net=debug
    #[arg(long, value_name = "LEVEL", value_parser = purlin::config::parse_log_filter)]
    pub(crate) log_level: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormatArg {
    Text,
    Json,
}

impl LogFormatArg {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Json => "json",
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    pub(crate) config: ConfigArgs,
    #[command(flatten)]
    pub(crate) log: LogArgs,
    /// Run the jobs, cron entries, workflows and pipelines that this TOML file defines
    #[arg(long, value_name = "FILE")]
    pub(crate) work: Option<PathBuf>,
    /// Drain when standard input closes; `purlin up` holds the other end of the pipe
    #[arg(long, hide = true)]
    pub(crate) stop_with_stdin: bool,
}

/// Where a node's configuration comes from, shared by `node` and `config`.
#[derive(Debug, Default, Args)]
pub(crate) struct ConfigArgs {
    /// Configuration file [default: DIR/purlin.toml of --data]
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// The node's directory: purlin.toml, pid and data are in it
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// node.name
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// cluster.bind
    #[arg(long, value_name = "ADDR")]
    pub(crate) cluster_bind: Option<String>,
    /// cluster.seeds, separated by commas
    #[arg(long, value_name = "HOST:PORT,...")]
    pub(crate) join: Option<String>,
    /// http.bind
    #[arg(long, value_name = "ADDR")]
    pub(crate) http_bind: Option<String>,
    /// http.loopback: whether clients on this machine need the token
    #[arg(long, value_name = "auto|open|token")]
    pub(crate) http_loopback: Option<String>,
    /// node.zone
    #[arg(long)]
    pub(crate) zone: Option<String>,
    /// node.region
    #[arg(long)]
    pub(crate) region: Option<String>,
    /// node.roles, separated by commas
    #[arg(long, value_name = "ROLE,...")]
    pub(crate) roles: Option<String>,
    /// Set any other configuration key
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE", value_parser = key_value)]
    pub(crate) set: Vec<(String, String)>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Load the configuration and its files as a node would, and report problems
    #[command(
        after_help = "Examples:\n  purlin config check --config purlin.toml\n  purlin config check --data ./n2"
    )]
    Check(ConfigArgs),
    /// Print every key with its value and its source, as TOML
    #[command(
        after_help = "Examples:\n  purlin config show --data ./n2\n  purlin config show --name n1 --output json"
    )]
    Show(ConfigArgs),
}
