//! The commands that review a cluster or source code, recommend a setup and write a project.

mod advise;
mod new;
mod review;

use clap::Subcommand;
use purlin_command::{CommandResult, Commands, Exception, Global, Group, Output};

use self::{advise::args::AdviseArgs, review::args::ReviewArgs};

/// Returns the commands `advise`, `new` and `review`.
pub fn commands() -> Commands {
    Commands::without_client(Group::Advice, run)
        .except("review", Exception::ReportFormats)
        .except("review code", Exception::ReportFormats)
        .except("review beam", Exception::ReportFormats)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Recommend the lowest level that meets your requirements, with features and configuration
    Advise(AdviseArgs),
    /// Write a Rust service that follows the advice, with examples and tests
    New(new::NewArgs),
    /// Check whether the cluster is safe to run, or find distributed faults in source code
    Review(ReviewArgs),
}

async fn run(global: &Global, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Advise(args) => advise::advise(global, args, output).await,
        Command::New(args) => new::new(args, output),
        Command::Review(args) => review::review(global, args, output).await,
    }
}
