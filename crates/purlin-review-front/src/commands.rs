//! The commands that review a cluster and recommend a setup.

mod advise;
mod review;

use clap::Subcommand;
use purlin_command::{CommandResult, Commands, Exception, Global, Group, Output};

use self::{advise::args::AdviseArgs, review::args::ReviewArgs};

/// Returns the commands `advise` and `review`.
pub fn commands() -> Commands {
    Commands::without_client(Group::Advice, run).except("review", Exception::ReportFormats)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Recommend the lowest level that meets your requirements, with features and configuration
    Advise(AdviseArgs),
    /// Check whether the cluster is safe to run, with evidence and fixes
    Review(ReviewArgs),
}

async fn run(global: &Global, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Advise(args) => advise::advise(global, args, output).await,
        Command::Review(args) => review::review(global, args, output).await,
    }
}
