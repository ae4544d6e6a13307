//! The command that collects diagnostics.

use clap::Subcommand;
use purlin_command::{Client, CommandResult, Commands, Group, Output};

use crate::{args::SupportBundleArgs, support_bundle::support_bundle};

pub(super) fn commands() -> Commands {
    Commands::new(Group::Advice, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Collect the diagnostics of all reachable nodes in one file, without secrets
    SupportBundle(SupportBundleArgs),
}

async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::SupportBundle(args) => support_bundle(client, args, output).await,
    }
}
