//! The commands of keys, locks, elections, Raft groups and shards.

mod args;
mod catalogue;
mod holding;
mod kv;
mod raft;
mod shards;

use clap::Subcommand;
use purlin_command::{Client, CommandResult, Commands, Global, Group, Output};

use self::{
    args::{ElectArgs, KvArgs, LockArgs},
    catalogue::{AutopilotCommand, RecoverArgs, SafeToStopArgs},
    raft::args::RaftCommand,
    shards::args::ShardsCommand,
};

/// Returns the commands `kv`, `lock`, `elect`, `raft` and `shards`, and those for all Raft groups.
pub fn commands() -> Commands {
    Commands::new(Group::Data, run_data)
        // `lock` and `elect` re-execute the binary as the sentinel of their command.
        .before_parsing(holding::run_if_sentinel)
        .merge(Commands::without_client(Group::Cluster, run_cluster))
}

#[derive(Debug, Subcommand)]
enum DataCommand {
    /// Read and write keys in the strongly consistent key-value store
    Kv(KvArgs),
    /// Run a command while holding a lock
    #[command(after_help = "\
Examples:
  purlin lock nightly -- ./backup.sh
  purlin lock nightly --wait 0s -- ./backup.sh   fail if the lock is held
  purlin lock report --shared --ttl 30s -- ./report.sh

PURLIN_FENCE holds the fencing token, which is greater than that of every earlier grant.
The lease is renewed while the command runs. If renewal fails, the command gets SIGTERM after 75 %
of --ttl and is killed after 87.5 %. It is also killed if `purlin lock` is killed or stopped.
A machine can pause between checking its clock and writing, so a resource that needs a single
writer must reject a token lower than the highest that it has seen.

The exit code is the command's own, or 128 plus its signal, or 1 if the lock was not acquired.
The command runs in its own process group and cannot read from a terminal. A process that leaves
the group (setsid) is not killed. After ten minutes, a waiter moves to the back of the queue.")]
    Lock(LockArgs),
    /// Run a command while leading an election, or print the leader
    #[command(after_help = "\
Examples:
  purlin elect scheduler                         print the leader and every change
  purlin elect scheduler -- ./schedule.sh
  purlin elect scheduler --value http://10.0.0.7:80 -- ./schedule.sh

PURLIN_FENCE, renewal and exit codes work as in `purlin lock`. The leader resigns when the command exits.")]
    Elect(ElectArgs),
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Check that every Raft group keeps its majority without a node
    SafeToStop(SafeToStopArgs),
    /// Let the cluster replace dead voters with other nodes
    #[command(subcommand)]
    Autopilot(AutopilotCommand),
    /// Recover all Raft groups that have permanently lost their majority
    Recover(RecoverArgs),
    /// Inspect Raft groups, manage their members and leaders, and repair their log
    #[command(subcommand)]
    Raft(RaftCommand),
    /// Create, inspect and change sharded stores of keys, locks and tables
    #[command(subcommand)]
    Shards(ShardsCommand),
}

async fn run_data(client: &Client, command: &DataCommand, output: &mut Output) -> CommandResult {
    match command {
        DataCommand::Kv(args) => kv::kv(client, args, output).await,
        DataCommand::Lock(args) => {
            holding::lock(&client.preferring_ready().await, args, output).await
        }
        DataCommand::Elect(args) => {
            holding::elect(&client.preferring_ready().await, args, output).await
        }
    }
}

async fn run_cluster(
    global: &Global,
    command: &ClusterCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        ClusterCommand::SafeToStop(args) => {
            Box::pin(catalogue::safe_to_stop(&Client::new(global)?, args, output)).await
        }
        ClusterCommand::Autopilot(command) => {
            Box::pin(catalogue::autopilot(&Client::new(global)?, command, output)).await
        }
        ClusterCommand::Recover(args) => {
            Box::pin(catalogue::recover(&Client::new(global)?, args, output)).await
        }
        // This command works on the files of a stopped node, so it needs no client.
        ClusterCommand::Raft(RaftCommand::Log(command)) => raft::log(command, output),
        ClusterCommand::Raft(command) => {
            Box::pin(raft::raft(&Client::new(global)?, command, output)).await
        }
        ClusterCommand::Shards(command) => {
            Box::pin(shards::shards(&Client::new(global)?, command, output)).await
        }
    }
}
