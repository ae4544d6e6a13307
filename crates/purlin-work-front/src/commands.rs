//! The commands of jobs, workflows and cron.

mod args;
mod jobs;

use clap::Subcommand;
use purlin_command::{Client, CommandResult, Commands, Group, Output};

use self::args::{CronCommand, JobsCommand, WorkflowsCommand};
use crate::prepare_job;

/// Returns the commands `jobs`, `workflows` and `cron`.
pub fn commands() -> Commands {
    Commands::new(Group::Work, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Enqueue, inspect, cancel and retry durable jobs, and control their queues
    #[command(subcommand, arg = args::json_flag(), after_help = args::FIRST_JOB)]
    Jobs(JobsCommand),
    /// Start, inspect, signal and repair workflows, and check them against new code
    #[command(subcommand, arg = args::json_flag())]
    Workflows(WorkflowsCommand),
    /// List, run, pause and remove the jobs that run on a schedule
    #[command(subcommand, arg = args::json_flag())]
    Cron(CronCommand),
}

async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Jobs(command) => jobs::jobs(client, command, output).await,
        Command::Workflows(command) => jobs::workflows(client, command, output).await,
        Command::Cron(command) => jobs::cron(client, command, output).await,
    }
}
