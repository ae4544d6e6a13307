//! The commands of feature flags.

mod args;
mod flag;

use clap::Subcommand;
use purlin_command::{Client, CommandResult, Commands, Group, Output};

use self::args::FlagCommand;

/// Returns the command `flag`.
pub fn commands() -> Commands {
    Commands::new(Group::Data, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Manage feature flags and show their audit history
    #[command(
        subcommand,
        after_help = "\
A gradual rollout:
  purlin flag set new-cart '{\"rules\": [{\"groups\": [\"staff\"], \"then\": \"on\"}]}' --why 'staff first'
  purlin flag percent new-cart 10 --why 'first tenth'
  purlin flag eval new-cart --actor user-4711
  purlin flag kill new-cart --why 'it loses carts'
  purlin flag unkill new-cart --why 'fixed'
  purlin flag on new-cart --why 'launch day'
  purlin flag audit new-cart"
    )]
    Flag(FlagCommand),
}

async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Flag(command) => {
            flag::flag(&client.preferring_ready().await, command, output).await
        }
    }
}
