//! The commands of supervisors.

mod args;
mod supervisor;

use clap::Subcommand;
use purlin_command::{CommandResult, Commands, Global, Group, Output};

use self::args::SupervisorCommand;

/// Returns the command `supervisor`.
pub fn commands() -> Commands {
    Commands::without_client(Group::Processes, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Inspect and manage supervised children, which can run on any node
    #[command(subcommand)]
    Supervisor(SupervisorCommand),
}

async fn run(global: &Global, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Supervisor(command) => supervisor::supervisor(global, command, output).await,
    }
}
