//! The commands of the registry, groups and presence.

mod args;
mod names;
mod presence;

use clap::Subcommand;
use purlin_command::{Client, CommandResult, Commands, Group, Output};

use self::args::{GroupsCommand, PresenceCommand, RegistryCommand};

/// Returns the commands `registry`, `groups` and `presence`.
pub fn commands() -> Commands {
    Commands::new(Group::Processes, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Find processes by name, on any node
    #[command(subcommand)]
    Registry(RegistryCommand),
    /// List and watch process groups and their members
    #[command(subcommand)]
    Groups(GroupsCommand),
    /// List, watch and track presences in topics
    #[command(subcommand)]
    Presence(PresenceCommand),
}

async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Registry(command) => names::registry(client, command, output).await,
        Command::Groups(command) => names::groups(client, command, output).await,
        Command::Presence(command) => presence::presence(client, command, output).await,
    }
}
