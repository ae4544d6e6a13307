//! `purlin pipeline`.
//!
//! - `args`: the command line and its help
//! - `status`: `ls`, `show` and `trace`
//! - `audit`: the audit and its exit code
//! - `letters`: dead letters and their replay
//! - `control`: the commands that change a pipeline

mod args;
mod audit;
mod control;
mod letters;
mod status;

use futures_util::future::LocalBoxFuture;
use purlin_api::pipelines::{PipelineConnector, PipelineUnanswered};
use purlin_command::{Client, CommandResult, Commands, Group, Output, Tone, listing::Row, table};

use self::args::{Action, Command};

/// Returns the command `pipeline`.
pub fn commands() -> Commands {
    Commands::new(Group::Work, run)
}

async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
    let Command::Pipeline(args) = command;
    let work: LocalBoxFuture<'_, CommandResult> = match &args.action {
        Action::Ls => Box::pin(status::list(client, output)),
        Action::Show { name } => Box::pin(status::show(client, name, output)),
        Action::Audit { name, since } => Box::pin(audit::audit(client, name, *since, output)),
        Action::Trace(args) => Box::pin(status::trace(client, args, output)),
        Action::DeadLetters(args) => Box::pin(letters::dead_letters(client, args, output)),
        Action::Replay { name, id, .. } => Box::pin(letters::replay(client, name, *id, output)),
        Action::Skip(args) => Box::pin(control::skip(client, args, output)),
        Action::Rewind(args) => Box::pin(control::rewind(client, args, output)),
        Action::Pause { name } => Box::pin(control::pause(client, name, output)),
        Action::Resume { name } => Box::pin(control::resume(client, name, output)),
        Action::Set(args) => Box::pin(control::set(client, args, output)),
        Action::Remove { name } => Box::pin(control::remove(client, name, output)),
    };
    work.await
}

/// Prints a labelled line.
fn field(label: &str, text: &str, output: &mut Output) -> CommandResult {
    let line = output.styled_cell(Tone::Quiet, label, 14) + &output.sanitize(text);
    output.line(&line)
}

/// Prints a table after an empty line, unless it has no rows.
fn section(head: &[&str], rows: &[Row], output: &mut Output) -> CommandResult {
    if rows.is_empty() {
        return Ok(());
    }
    output.line("")?;
    table(head, rows, output)
}

/// Returns a cell on one line. `Output` escapes it for a terminal.
fn cell(value: impl std::fmt::Display) -> (Tone, String) {
    (Tone::Quiet, value.to_string().replace(['\n', '\r'], " "))
}

fn optional(value: Option<impl std::fmt::Display>) -> (Tone, String) {
    value.map_or_else(|| cell("-"), cell)
}

fn connector(connector: &PipelineConnector) -> String {
    format!("{} {}", connector.kind, connector.target).trim_end().to_owned()
}

fn note_unanswered(members: &[PipelineUnanswered], output: &mut Output) {
    for member in members {
        output.note(&format!("warning: {} did not answer: {}", member.node, member.error));
    }
}
