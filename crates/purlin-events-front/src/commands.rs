//! `purlin eventstore`.
//!
//! - `args`: the command line and its help
//! - `append`, `read`, `subscribe`, `streams`, `subscriptions`: the commands of daily use
//! - `import`, `export`, `cloud_event`: files, and the databases of other event stores

mod append;
mod args;
mod cloud_event;
mod export;
mod import;
mod read;
mod streams;
mod subscribe;
mod subscriptions;

use futures_util::future::LocalBoxFuture;
use purlin_command::{
    Client, CommandResult, Commands, Failure, Group, Output, Tone,
    output::{count, report},
};
use serde::de::DeserializeOwned;

use self::args::{Action, Command};

/// Returns the command `eventstore`.
pub fn commands() -> Commands {
    Commands::new(Group::Data, run)
}

async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
    let Command::Eventstore(args) = command;
    let scope = Scope { client, name: &args.scope };
    let work: LocalBoxFuture<'_, CommandResult> = match &args.action {
        Action::Append(args) => Box::pin(append::append(scope, args, output)),
        Action::Read(args) => Box::pin(read::read(scope, args, output)),
        Action::Subscribe(args) => Box::pin(subscribe::subscribe(scope, args, output)),
        Action::Show(args) => Box::pin(read::show(scope, args, output)),
        Action::Streams(command) => Box::pin(streams::run(scope, command, output)),
        Action::Subscriptions(command) => Box::pin(subscriptions::run(scope, command, output)),
        Action::Import(args) => Box::pin(import::import(scope, args, output)),
        Action::Export(args) => Box::pin(export::export(scope, args, output)),
    };
    work.await
}

/// The scope that `--scope` selects, and the client that reaches it.
#[derive(Clone, Copy)]
struct Scope<'a> {
    client: &'a Client,
    name: &'a str,
}

fn reason(failure: &Failure) -> String {
    failure.text().unwrap_or_default().to_owned()
}

fn parse<T: DeserializeOwned>(response: &str) -> Result<T, Failure> {
    serde_json::from_str(response)
        .map_err(|error| Failure::NotDone(format!("invalid response: {error}")))
}

/// Returns a cell of a table.
fn quiet(text: impl ToString) -> (Tone, String) {
    (Tone::Quiet, text.to_string())
}
