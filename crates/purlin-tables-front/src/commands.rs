//! `purlin table`.
//!
//! - `args`: the command line and its help
//! - `tables`, `rows`: the commands of daily use
//! - `import`, `export`: files
//! - `cell`: the values in a CSV file
//! - `json`: the fields of a row
//!
//! Rows stay JSON text, because parsing would change numbers such as `1.10`.

mod args;
mod cell;
mod export;
mod import;
mod json;
mod rows;
mod tables;

use futures_util::future::LocalBoxFuture;
use purlin_command::{Client, CommandResult, Commands, Group, Output};

use self::args::{Action, Command};

/// Returns the command `table`.
pub fn commands() -> Commands {
    Commands::new(Group::Data, run)
}

async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
    let Command::Table(args) = command;
    let work: LocalBoxFuture<'_, CommandResult> = match &args.action {
        Action::Create(args) => Box::pin(tables::create(client, args, output)),
        Action::Ls { name } => Box::pin(tables::list(client, name.as_deref(), output)),
        Action::Put(args) => Box::pin(rows::put(client, args, output)),
        Action::Get(args) => Box::pin(rows::get(client, args, output)),
        Action::Delete(args) => Box::pin(rows::delete(client, args, output)),
        Action::Query(args) => Box::pin(rows::query(client, args, output)),
        Action::Watch(args) => Box::pin(rows::watch(client, args, output)),
        Action::Import(args) => Box::pin(import::import(client, args, output)),
        Action::Export(args) => Box::pin(export::export(client, args, output)),
        Action::Index(command) => Box::pin(tables::index(client, command, output)),
        Action::Drop { name } => Box::pin(tables::remove(client, name, output)),
    };
    work.await
}
