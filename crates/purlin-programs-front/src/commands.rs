//! The commands of supervised programs.

mod args;
mod programs;

use clap::Subcommand;
use purlin_command::{Client, CommandResult, Commands, Group, Output};

use self::args::{LogsArgs, PsArgs, RunArgs, StopArgs};

/// Returns the commands `run`, `ps`, `logs` and `stop`.
pub fn commands() -> Commands {
    Commands::new(Group::Processes, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Keep a command running on some node of the cluster
    #[command(after_help = "\
Examples:
  purlin run web -- ./server --port 8080
  purlin run --singleton nightly -- ./job.sh     PURLIN_FENCE holds its fencing token
  purlin run once --restart never -- sh -c 'date; hostname'
  purlin run big --memory-max 512MiB --user daemon --env LEVEL=debug -- ./big
  purlin run model --role gpu --label disk=ssd -- ./model
  purlin run web-2 --apart web -- ./server       avoid nodes with other --apart web programs

The program restarts when it exits (--restart), and on another node when its node goes down.
A program that keeps failing is quarantined; run it again to release it.

With --restart never it starts only once. A drain waits for it until the deadline. If its node
stops first, it is listed as interrupted until you run it again or stop it.

With --singleton and raft.voters, only the node that holds its lease runs it, so it never runs on
the minority side of a partition. Other programs run on both sides unless exec.split is set.
After the heal, the copy that started later survives. A program can be paused, so a resource that
needs a single writer must reject a PURLIN_FENCE lower than the highest that it has seen.

Variables: PURLIN_CHILD, PURLIN_FENCE, PURLIN_RESTARTS, PURLIN_NODE_NAME, PURLIN_NODE (its node's URL).
Needs the token, and nodes with exec.enabled; those of `purlin up` have it.")]
    Run(Box<RunArgs>),
    /// List the cluster's programs and the nodes they run on
    #[command(after_help = "\
Examples:
  purlin ps
  purlin ps web
  purlin ps --output json | jq -r '.programs[] | select(.state != \"running\") | .name'")]
    Ps(PsArgs),
    /// Print a program's output, from whichever node it runs on
    #[command(after_help = "\
Examples:
  purlin logs web
  purlin logs -f web                             keep following if it moves to another node
  purlin logs web --tail 20 --timestamps
  purlin logs web --on n1                        the output stored on n1

The program's standard error goes to standard error. So do status lines, which begin with --.
Each node keeps the last 1 MiB per program in memory, and up to 16 MiB in DATA_DIR/exec/NAME.log.")]
    Logs(LogsArgs),
    /// Stop a program permanently
    #[command(after_help = "\
Examples:
  purlin stop web

Sends the stop signal, and kills the program and its descendants after the grace period.
Waits for the program to exit. The exit code is 3 if its node does not confirm the exit.")]
    Stop(StopArgs),
}

async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Run(args) => programs::run(client, args, output).await,
        Command::Ps(args) => programs::ps(client, args, output).await,
        Command::Logs(args) => programs::logs(client, args, output).await,
        Command::Stop(args) => programs::stop(client, args, output).await,
    }
}
