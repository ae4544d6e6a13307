//! The commands that show and change the members of a running cluster.

use clap::Subcommand;
use purlin_command::{Client, CommandResult, Commands, Group, Output};

use crate::{
    args::{DrainArgs, EventsArgs, ForgetArgs, MembersArgs, PingArgs, TopArgs},
    drain, events, forget, members, ping, status, top,
};

pub(super) fn commands() -> Commands {
    Commands::new(Group::Cluster, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print the state of the cluster and its alarms
    #[command(after_help = "\
Examples:
  purlin status
  purlin status --node http://10.0.0.1:4900 --output json

Each alarm states its cause and its effect. The exit code is 1 if any alarm is an error, such as
a lost majority or a full disk.")]
    Status,
    /// List the members with state, address, zone and round-trip time
    #[command(after_help = "\
Examples:
  purlin members
  purlin members --watch
  purlin members --output json | jq -r '.members[] | select(.state != \"alive\") | .name'")]
    Members(MembersArgs),
    /// Watch the processor, memory, rates and alarms of all nodes
    Top(TopArgs),
    /// Print cluster events
    #[command(after_help = "\
Examples:
  purlin events                                  the node's recent events
  purlin events --follow
  purlin events --follow --output json")]
    Events(EventsArgs),
    /// Ask the contacted node to ping a member over the cluster
    #[command(after_help = "\
Examples:
  purlin ping n2
  purlin ping n3 --count 5 --node n1")]
    Ping(PingArgs),
    /// Let a node finish its work and leave
    #[command(after_help = "\
Examples:
  purlin drain n3                                for a restart: n3 keeps its vote
  purlin drain n3 --remove                       permanently: another node gets its vote
  purlin drain n3 --deadline 2m
  purlin drain --node http://127.0.0.1:4902      the contacted node

Waits until the node has left. Needs the token.")]
    Drain(DrainArgs),
    /// Remove a down member permanently and give its votes to other nodes
    Forget(ForgetArgs),
}

async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Status => status::status(client, output).await,
        Command::Members(args) => members::members(client, args, output).await,
        Command::Top(args) => top::top(client, args, output).await,
        Command::Events(args) => events::events(client, args, output).await,
        Command::Ping(args) => ping::ping(client, args, output).await,
        Command::Drain(args) => drain::drain(client, args, output).await,
        Command::Forget(args) => forget::forget(client, args, output).await,
    }
}
