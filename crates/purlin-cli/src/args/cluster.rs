//! Arguments of `purlin members`, `ping`, `drain` and `events`.

use clap::Args;
use purlin_command::parsers::duration;

#[derive(Debug, Args)]
pub(crate) struct MembersArgs {
    /// Keep the list updated as membership changes
    #[arg(long)]
    pub(crate) watch: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PingArgs {
    /// Member to ping
    pub(crate) member: String,
    /// Number of pings
    #[arg(long, default_value_t = 1)]
    pub(crate) count: u32,
}

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    /// Member to drain [default: the node given by --node]
    pub(crate) member: Option<String>,
    /// Maximum wait for accepted work to finish [default: the node's node.drain_deadline]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) deadline: Option<std::time::Duration>,
    /// Drain even if a Raft group loses its majority, or no other node can finish some workflows
    #[arg(long)]
    pub(crate) force: bool,
    /// Remove the node permanently: give its Raft votes to other nodes first
    #[arg(long)]
    pub(crate) remove: bool,
    /// Return as soon as the drain has started
    #[arg(long, conflicts_with = "remove")]
    pub(crate) no_wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Keep printing new events
    #[arg(long, short)]
    pub(crate) follow: bool,
}
