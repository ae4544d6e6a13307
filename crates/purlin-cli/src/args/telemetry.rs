//! The arguments of `top` and `support-bundle`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  purlin top
  purlin top --sort cpu --interval 5s
  purlin top --once                              one frame, as when the output is not a terminal
  purlin top --output json | jq '.nodes[] | {node, cpu_percent}'

Keys: n, c, m sort by node, processor, memory; left and right choose any column; r reverses;
up, down, PgUp and PgDn scroll; q quits.

CPU is the share of one core. The rates are per second: REQ counts HTTP requests, CALLS the calls
from other nodes, MSG the messages of topics, RAFT the applied entries, and SENT and RECV the bytes
between nodes. LEADS lists the Raft groups that the node leads. A narrow window shows fewer columns.")]
pub(crate) struct TopArgs {
    /// Column to sort by; numbers are sorted largest first
    #[arg(long, value_enum, ignore_case = true, default_value_t = TopSort::Node)]
    pub(crate) sort: TopSort,
    /// Time between two readings, from 250ms to 1h
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = interval)]
    pub(crate) interval: Duration,
    /// Print one frame after one interval, and exit
    #[arg(long)]
    pub(crate) once: bool,
}

/// A column of `top` that can be sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum TopSort {
    Node,
    Cpu,
    #[value(alias = "mem")]
    Memory,
    #[value(alias = "req")]
    Requests,
    Calls,
    #[value(alias = "msg")]
    Messages,
    Raft,
    Sent,
    #[value(alias = "recv")]
    Received,
    #[value(alias = "procs")]
    Processes,
    #[value(alias = "up")]
    Uptime,
}

fn interval(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_millis(250)..=Duration::from_secs(3_600);
    let interval = purlin_command::parsers::duration(text)?;
    allowed.contains(&interval).then_some(interval).ok_or_else(|| "expected 250ms to 1h".to_owned())
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  purlin support-bundle                          writes purlin-support-DATE-TIME.tar.gz
  purlin support-bundle /tmp/incident.tar.gz
  tar -tzf /tmp/incident.tar.gz                  list the files

The bundle holds each node's status, configuration, metrics and events, and the cluster's alarms,
review, Raft groups and recent activity. It holds no stored data, logs, tokens or private keys.
It does hold names and addresses, so read it before you send it.

Nodes that cannot be reached are named in the output and in summary.json. The exit code is 0 if the
file was written.")]
pub(crate) struct SupportBundleArgs {
    /// File to write, which must not exist, or a directory to write it in
    #[arg(default_value = ".")]
    pub(crate) file: PathBuf,
}
