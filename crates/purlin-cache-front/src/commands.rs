//! The commands of caches.

mod args;
mod cache;

use clap::Subcommand;
use purlin_command::{Client, CommandResult, Commands, Group, Output};

use self::args::CacheCommand;

/// Returns the command `cache`.
pub fn commands() -> Commands {
    Commands::new(Group::Data, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Read and write cached values, which can be evicted at any time, and show cache statistics
    #[command(subcommand)]
    Cache(CacheCommand),
}

async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Cache(command) => cache::cache(client, command, output).await,
    }
}
