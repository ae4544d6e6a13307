//! The commands of replicated data.

mod args;
mod catalogue;
mod ephemeral;
mod replicated;

use clap::Subcommand;
use purlin_command::{Client, CommandResult, Commands, Group, Output};

use self::args::{
    CounterCommand, EphemeralCommand, MapCommand, RegisterCommand, SetCommand, StateCommand,
    SwitchCommand, TextCommand,
};

/// Returns the command `counter`, `set`, `map`, `register`, `switch`, `text`, `ephemeral` and
/// `state`.
pub fn commands() -> Commands {
    Commands::new(Group::Data, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Read, add to and delete replicated counters (writable during a partition)
    #[command(subcommand)]
    Counter(CounterCommand),
    /// Read and change replicated sets (writable during a partition)
    #[command(subcommand)]
    Set(SetCommand),
    /// Read and change replicated maps (writable during a partition)
    #[command(subcommand)]
    Map(MapCommand),
    /// Read and write replicated single values (writable during a partition)
    #[command(subcommand)]
    Register(RegisterCommand),
    /// Turn replicated switches on and off (writable during a partition)
    #[command(subcommand)]
    Switch(SwitchCommand),
    /// Read and edit replicated text (writable during a partition)
    #[command(subcommand)]
    Text(TextCommand),
    /// Read and write in-memory values that replicate to all nodes and can expire
    #[command(subcommand)]
    Ephemeral(EphemeralCommand),
    /// List replicated state, watch its changes, and show replica lag
    #[command(subcommand)]
    State(StateCommand),
}

async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
    let client = &client.preferring_ready().await;
    match command {
        Command::Counter(command) => replicated::counter(client, command, output).await,
        Command::Set(command) => replicated::set(client, command, output).await,
        Command::Map(command) => replicated::map(client, command, output).await,
        Command::Register(command) => replicated::register(client, command, output).await,
        Command::Switch(command) => replicated::switch(client, command, output).await,
        Command::Text(command) => replicated::text(client, command, output).await,
        Command::Ephemeral(command) => ephemeral::ephemeral(client, command, output).await,
        Command::State(command) => catalogue::catalogue(client, command, output).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn a_trailing_option_is_not_an_element_of_a_set() {
        let parser = Command::augment_subcommands(clap::Command::new("purlin"));
        let matches =
            parser.try_get_matches_from("purlin set add tags a --type grow_set".split(' '));
        let add = Command::from_arg_matches(&matches.unwrap());
        let Ok(Command::Set(SetCommand::Add { elements, .. })) = add else { panic!("{add:?}") };
        assert_eq!(elements, ["a"]);
    }
}
