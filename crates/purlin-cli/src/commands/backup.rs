//! The commands that save and load the data of all capabilities.

use clap::Subcommand;
use purlin_command::{Client, CommandResult, Commands, Global, Group, Output};

use crate::{
    args::{BackupArgs, RestoreArgs},
    backup,
};

pub(super) fn commands() -> Commands {
    Commands::without_client(Group::Data, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Save the cluster's data, as it is at one moment, to a file
    Backup(BackupArgs),
    /// Load a backup into a running cluster
    Restore(RestoreArgs),
}

async fn run(global: &Global, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Backup(args) => backup::backup(&Client::new(global)?, args, output).await,
        Command::Restore(args) => backup::restore(global, args, output).await,
    }
}
