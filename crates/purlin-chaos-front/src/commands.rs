//! The commands of fault experiments.

mod args;
mod chaos;

use clap::Subcommand;
use purlin_command::{CommandResult, Commands, Global, Group, Output};

use self::args::ChaosArgs;

/// Returns the command `chaos`.
pub fn commands() -> Commands {
    Commands::without_client(Group::Advice, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run fault experiments on a running cluster, or test a temporary cluster under load
    #[command(after_help = "\
Examples:
  purlin chaos run split-brain                   an experiment on the running cluster
  sudo purlin chaos                              all kinds of faults for one minute
  sudo purlin chaos --for 30m --clients 8 --history history.jsonl
  purlin chaos --faults kill,pause               needs no root
  purlin chaos --check history.jsonl             check a recorded history without a cluster

Without a subcommand, it starts its own nodes and touches no other cluster. Clients read, write and
compare-and-set keys, and take locks, over HTTP. Afterwards every node must serve again, and the
history must be linearizable: no acknowledged write is lost, no read is stale, and no lock has two
holders.
Partitions, packet loss and full disks need root, ip and nft; otherwise they are skipped with a note.
A seed gives the same faults at the same times, not the same history: the nodes are real.

A line of the history: {\"client\": 3, \"op\": \"cas\", \"key\": ..., \"expected\": ..., \"value\": ..., \"succeeded\": true,
\"outcome\": \"done\", \"start_ns\": ..., \"end_ns\": ..., \"node\": \"n2\", \"revision\": 812}; op is read, write, delete, cas,
lock or fenced_write; outcome is done, not_done or unknown.
Exit code 0: the history is linearizable. 1: it is not, or a node does not recover. 3: the checker could not decide.")]
    Chaos(ChaosArgs),
}

async fn run(global: &Global, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Chaos(args) => chaos::chaos(global, args, output).await,
    }
}
