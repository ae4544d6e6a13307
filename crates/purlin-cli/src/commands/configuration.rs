//! The commands for the configuration of nodes and of this command.

use clap::Subcommand;
use purlin::Sources;
use purlin_command::{
    Client, CommandResult, Commands, Exception, Global, Group, Output, on_runtime,
};

use crate::{
    args::{ConfigCommand, ContextCommand, SettingsCommand},
    config, context, settings,
};

/// `base` declares the keys of the application's capabilities.
pub(super) fn commands(base: Sources) -> Commands {
    Commands::without_runtime(Group::Cluster, move |global, command, output| {
        run(&base, global, command, output)
    })
    .except("context add", Exception::NamesCluster)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show and validate configuration without starting a node
    #[command(subcommand)]
    Config(Box<ConfigCommand>),
    /// Change the log level, limits, rates and timeouts of running nodes
    #[command(subcommand)]
    Settings(SettingsCommand),
    /// Name clusters and select the default for commands
    #[command(subcommand)]
    Context(ContextCommand),
}

fn run(base: &Sources, global: &Global, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Config(command) => config::run(base, command, output),
        Command::Settings(command) => {
            on_runtime(settings::settings(&Client::new(global)?, command, output))
        }
        Command::Context(command) => context::run(global, command, output),
    }
}
