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

use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use purlin_client::{Advice, Outcome, Request, Response};
use purlin_command::{Client, CommandResult, Commands, Failure, Group, Output, Tone};
use serde::{Serialize, de::DeserializeOwned};

use self::args::{Action, Command};

/// How long a long command continues while no node serves it. It covers a restart or an election.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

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

impl<'a> Scope<'a> {
    /// Sends a request that is safe to repeat, and repeats it during an outage. Use it only after a
    /// node has answered, so that a wrong address fails at once.
    fn retry(self, request: Request) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        Box::pin(async move {
            let (mut failed_at, mut is_unknown) = (None, false);
            loop {
                let error = match self.client.api()?.send(request.clone()).await {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                };
                let may_pass = error.advice() != Advice::GiveUp;
                is_unknown |= error.outcome() == Outcome::Unknown;
                if !may_pass || failed_at.get_or_insert_with(Instant::now).elapsed() > OUTAGE_MAX {
                    return Err(match self.client.failure(error) {
                        failure if is_unknown && may_pass => Failure::Unknown(reason(&failure)),
                        failure => failure,
                    });
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        })
    }

    /// As [`Scope::retry`], and decodes the response.
    async fn retry_json<T: DeserializeOwned>(self, request: Request) -> Result<T, Failure> {
        self.retry(request).await?.json().map_err(|error| self.client.failure(error))
    }
}

fn reason(failure: &Failure) -> String {
    failure.text().unwrap_or_default().to_owned()
}

fn parse<T: DeserializeOwned>(response: &str) -> Result<T, Failure> {
    serde_json::from_str(response)
        .map_err(|error| Failure::NotDone(format!("invalid response: {error}")))
}

/// Prints `line`, or `document` if the output is JSON.
fn report(document: &impl Serialize, line: &str, output: &mut Output) -> CommandResult {
    if output.is_json() { output.json(document) } else { output.line(&output.sanitize(line)) }
}

/// Formats a number with its noun, such as `1 event` or `2 events`.
fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Returns a cell of a table.
fn quiet(text: impl ToString) -> (Tone, String) {
    (Tone::Quiet, text.to_string())
}
