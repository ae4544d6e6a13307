//! The commands of topics.

mod args;
mod publish;
mod subscribe;

use clap::Subcommand;
use purlin_command::{Client, CommandResult, Commands, Exception, Group, Output};

use self::args::{PubArgs, SubArgs};

/// Returns the commands `pub` and `sub`.
pub fn commands() -> Commands {
    // The released `sub --json` prints its errors as text.
    Commands::new(Group::Processes, run).except("sub", Exception::OwnJsonFlag)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Publish text, or each line of standard input
    #[command(after_help = "\
Examples:
  purlin pub feed 'hello'
  purlin pub feed - < lines.txt                  one message a line, in order
  tail -f app.log | purlin pub logs/app -

At most once: a message reaches only the current subscribers. When a connection breaks while a
batch is in flight, the exit code is 3 and the count says how many are known to be published.")]
    Pub(PubArgs),
    /// Print the messages published on matching topics
    #[command(after_help = "\
Examples:
  purlin sub feed
  purlin sub 'logs/*/error'                      * matches one level
  purlin sub 'logs/**'                           ** matches all deeper levels
  purlin sub feed --count 10 --json

Payloads go to standard output, one a line; notes about gaps go to standard error.")]
    Sub(SubArgs),
}

async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Pub(args) => publish::publish(client, args, output).await,
        Command::Sub(args) => subscribe::subscribe(client, args, output).await,
    }
}
