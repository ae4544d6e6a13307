//! `purlin beam`: reach Erlang and Elixir nodes.

use std::time::Duration;

use clap::{Args, Subcommand};
use purlin_api::beam::{BeamNodeList, ListNodes};
use purlin_beam::{Beam, Term};
use purlin_command::{
    Client, CommandResult, Commands, Failure, Global, Group, Output, output::human_micros, parsers,
};
use serde_json::json;

use crate::dial::{DialArgs, failure, print_nodes, visit};

/// Returns the command `beam`.
pub fn commands() -> Commands {
    Commands::without_client(Group::Cluster, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Reach Erlang and Elixir nodes: test a connection, call a GenServer or a function, list them
    #[command(subcommand)]
    Beam(BeamCommand),
}

#[derive(Debug, Subcommand)]
enum BeamCommand {
    /// Connect to a BEAM node, and print the round trip or the cause of the failure; needs no cluster
    #[command(after_help = "\
Examples:
  purlin beam ping app@10.0.0.5 --cookie-file releases/COOKIE
  purlin beam ping app@db1:9100                  a node that has a fixed port and no EPMD")]
    Ping {
        /// The node, as NAME@HOST or NAME@HOST:PORT
        #[arg(value_name = "NODE")]
        target: String,
        #[command(flatten)]
        dial: DialArgs,
    },
    /// Call a GenServer or a function on a BEAM node; needs no cluster
    Call(CallArgs),
    /// List the BEAM nodes of a Purlin node, or those of the Erlang cluster of NODE
    #[command(after_help = "\
Examples:
  purlin beam nodes
  purlin beam nodes app@10.0.0.5                 needs the cookie, but no Purlin cluster")]
    Nodes {
        /// A node of an Erlang cluster
        #[arg(value_name = "NODE")]
        target: Option<String>,
        #[command(flatten)]
        dial: DialArgs,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  purlin beam call app@10.0.0.5 MyApp.Stock '{:reserve, \"sku-1\", 2}'
  purlin beam call app@10.0.0.5 Enum.sum '[1, 2, 3]'
  purlin beam call app@10.0.0.5 :erlang.memory --output json

Arguments and the reply are plain terms in Elixir's syntax, without operators or sigils. What a
function prints is discarded. The exit code is 3 if the call may have run.")]
struct CallArgs {
    /// The node, as NAME@HOST or NAME@HOST:PORT
    #[arg(value_name = "NODE")]
    target: String,
    /// A registered GenServer (MyApp.Stock, :stock), or a function (Enum.sum, :erlang.memory)
    name: String,
    /// The request to the GenServer, or the arguments of the function
    #[arg(value_name = "TERM", allow_negative_numbers = true)]
    arguments: Vec<String>,
    /// How long to wait for the reply
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parsers::duration)]
    timeout: Duration,
    #[command(flatten)]
    dial: DialArgs,
}

async fn run(
    global: &Global,
    Command::Beam(command): &Command,
    output: &mut Output,
) -> CommandResult {
    match command {
        BeamCommand::Ping { target, dial } => {
            let time = dial.start(target)?.ping(target).await.map_err(failure)?;
            let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
            if output.is_json() {
                return output.json(&json!({"node": target, "round_trip_us": micros}));
            }
            output.line(&format!(
                "{} answered in {}",
                output.sanitize(target),
                human_micros(micros)
            ))
        }
        BeamCommand::Call(args) => {
            let reply = call(&args.dial.start(&args.target)?.within(args.timeout), args).await?;
            if output.is_json() {
                output.json(&reply.to_json())
            } else {
                output.line(&reply.to_string())
            }
        }
        BeamCommand::Nodes { target: Some(target), dial } => {
            let mut list = BeamNodeList::default();
            let found = visit(&dial.start(target)?, target).await?;
            list.nodes = found.into_iter().map(|(node, _)| node).collect();
            if output.is_json() { output.json(&list) } else { print_nodes(&list, output) }
        }
        BeamCommand::Nodes { target: None, .. } => {
            let list = Client::new(global)?.call(ListNodes::new(), ()).await?;
            match list.name {
                _ if output.is_json() => output.json(&list),
                Some(_) => print_nodes(&list, output),
                None => Err(Failure::not_done(
                    "this node has no beam.name: set it, or name a BEAM node, as in `purlin beam nodes app@HOST`",
                )),
            }
        }
    }
}

async fn call(
    beam: &Beam,
    CallArgs { target, name, arguments, .. }: &CallArgs,
) -> Result<Term, Failure> {
    let parse =
        |text: &String| text.parse().map_err(|why| Failure::Usage(format!("invalid term: {why}")));
    let arguments = arguments.iter().map(parse).collect::<Result<Vec<Term>, _>>()?;
    let reply = match (function(name), &arguments[..]) {
        (Some((module, function)), _) => {
            beam.rpc(target, module, function, &Term::Tuple(arguments)).await
        }
        (None, [request]) => beam.process(target, name).map_err(failure)?.call(request).await,
        (None, _) => {
            let text =
                format!("{name:?} is taken for a GenServer, which needs one request, such as :get");
            return Err(Failure::Usage(text));
        }
    };
    reply.map_err(failure)
}

/// Splits `Enum.sum`, `:erlang.memory` or `erlang:memory` into the module and the function.
fn function(name: &str) -> Option<(&str, &str)> {
    let (module, function) = name.rsplit_once(['.', ':'])?;
    (!module.is_empty() && !function.starts_with(char::is_uppercase)).then_some((module, function))
}
