//! Arguments of `purlin run`, `ps`, `logs` and `stop`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use purlin_command::parsers::{bytes, duration, pair};

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// Program name: letters, digits, '.', '_' and '-'
    pub(crate) name: String,
    /// The program and its arguments, after --
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<String>,
    /// For a program that must not run twice at once: it runs only on the node that holds its
    /// lease. Without leases (no raft.voters), it is killed if its node stalls for 5 s
    #[arg(long)]
    pub(crate) singleton: bool,
    /// An environment variable, as NAME=VALUE; may be given several times
    #[arg(long, value_name = "NAME=VALUE", value_parser = pair)]
    pub(crate) env: Vec<(String, String)>,
    /// Working directory on the node that runs the program [default: the current directory if the
    /// contacted node is on this machine, else /]
    #[arg(long, value_name = "DIR")]
    pub(crate) cwd: Option<String>,
    /// User to run as, on nodes that run as root: USER or USER:GROUP [default: the node's user]
    #[arg(long)]
    pub(crate) user: Option<String>,
    /// Signal that stops the program: TERM, INT, QUIT, HUP, USR1, USR2 or KILL
    #[arg(long, value_name = "SIGNAL", default_value = "TERM")]
    pub(crate) stop_signal: String,
    /// Time after the stop signal until the program is killed; at most 1h
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    pub(crate) grace: Duration,
    /// When to restart the program after it exits
    #[arg(long, value_enum, default_value_t = RestartWhen::Always)]
    pub(crate) restart: RestartWhen,
    /// Memory limit, such as 512MiB; at least 1MiB
    #[arg(long, value_name = "BYTES", value_parser = bytes)]
    pub(crate) memory_max: Option<u64>,
    /// CPU limit in cores, such as 0.5; requires exec.cgroup on the nodes
    #[arg(long, value_name = "N")]
    pub(crate) cpus: Option<f64>,
    /// Only on nodes in this zone (node.zone)
    #[arg(long, help_heading = "Placement")]
    pub(crate) zone: Option<String>,
    /// Only on nodes in this region (node.region)
    #[arg(long, help_heading = "Placement")]
    pub(crate) region: Option<String>,
    /// Only on nodes with this role (node.roles); may be given several times
    #[arg(long, help_heading = "Placement")]
    pub(crate) role: Vec<String>,
    /// Only on nodes with this label (node.labels), as NAME=VALUE; may be given several times
    #[arg(long, value_name = "NAME=VALUE", value_parser = pair, help_heading = "Placement")]
    pub(crate) label: Vec<(String, String)>,
    /// On the same node as the named program, if that program runs and its node is eligible
    #[arg(long, value_name = "NAME", help_heading = "Placement")]
    pub(crate) with: Option<String>,
    /// Avoid nodes that run another program with the same --apart value, if possible
    #[arg(long, value_name = "TEXT", help_heading = "Placement")]
    pub(crate) apart: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RestartWhen {
    /// Restart after every exit, as a service needs
    Always,
    /// Restart after a non-zero exit status or termination by a signal
    OnFailure,
    /// Start only once; a drain gives the program time to finish
    Never,
}

impl RestartWhen {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Always => "always",
            Self::OnFailure => "on-failure",
            Self::Never => "never",
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct PsArgs {
    /// Only names with this prefix
    #[arg(default_value = "")]
    pub(crate) prefix: String,
}

#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    /// Program name
    pub(crate) name: String,
    /// Keep printing, across moves between nodes, until the program is stopped and has exited
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Start with this many of the last lines [default: all that its node has in memory]
    #[arg(long, short = 'n', value_name = "LINES")]
    pub(crate) tail: Option<u32>,
    /// Read the output stored on this node, for example from before the program moved [default: the
    /// node where it runs or last ran]
    #[arg(long, value_name = "NODE")]
    pub(crate) on: Option<String>,
    /// Show when each line was read, and by which node
    #[arg(long, short)]
    pub(crate) timestamps: bool,
}

#[derive(Debug, Args)]
pub(crate) struct StopArgs {
    /// Program name
    pub(crate) name: String,
}
