//! One try of a job or step, and what it needs from the node.

use std::{
    path::Path,
    pin::Pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use purlin_programs::{ExecHost, once::Tail};
use purlin_pubsub::PubSub;
use purlin_work::{Backoff, Job, JobError, Work};
use serde_json::{Value, json};

use crate::{
    command::{self, Command},
    request::{self, Request},
    table::{Parsed, Table},
};

const KEYS: &[&str] = &["command", "url", "tries", "timeout", "backoff"];
/// The placeholders that every action has.
pub(crate) const SCOPE: [&str; 5] = ["args", "job.id", "job.key", "job.try", "job.token"];
const BACKOFF_MAX: Duration = Duration::from_secs(3_600);
/// The bytes of output that an error quotes.
const EXCERPT_BYTES: usize = 600;

/// The node that serves a [`WorkFile`](crate::WorkFile).
#[derive(Debug)]
pub struct Host {
    pub(crate) work: Work,
    pub(crate) pubsub: PubSub,
    pub(crate) runners: Runners,
}

impl Host {
    /// Creates a host that makes HTTP calls but runs no commands.
    #[must_use]
    pub fn new(work: Work, pubsub: PubSub) -> Self {
        Self { work, pubsub, runners: Runners::default() }
    }

    /// Runs commands on `exec`. A command is killed if the node pauses for half of `lease`, or for
    /// two seconds if that is longer.
    #[must_use]
    pub fn commands(mut self, exec: ExecHost, lease: Duration) -> Self {
        self.runners.exec = Some((Arc::new(exec), (lease / 2).max(Duration::from_secs(2))));
        self
    }
}

#[derive(Debug, Default)]
pub(crate) struct Runners {
    /// The host of commands, and the longest pause of the node that they survive.
    pub(crate) exec: Option<(Arc<ExecHost>, Duration)>,
    /// Created at the first call, because it loads the system's certificates.
    pub(crate) client: OnceLock<purlin_http::Client>,
}

#[derive(Debug)]
pub(crate) struct Action {
    pub(crate) effect: Effect,
    pub(crate) tries: Option<u32>,
    pub(crate) timeout: Duration,
    pub(crate) backoff: Option<Backoff>,
}

#[derive(Debug)]
pub(crate) enum Effect {
    Command(Box<Command>),
    Request(Box<Request>),
}

/// Resolves when a command should receive SIGTERM. Dropping its try always kills it.
pub(crate) type Stop<'a> = Pin<&'a mut (dyn Future<Output = ()> + Send + 'a)>;

/// Why a try did not succeed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The try had no effect. Retry after the given time, or else after the backoff.
    NotDone(String, Option<Duration>),
    /// The try had no effect, and another cannot succeed.
    Refused(String),
    Unknown(String),
}

impl Failure {
    pub(crate) fn into_error(self) -> JobError {
        match self {
            Self::NotDone(why, Some(delay)) => JobError::retry_after(delay, why),
            Self::NotDone(why, None) | Self::Unknown(why) => why.into(),
            Self::Refused(why) => JobError::discard(why),
        }
    }
}

impl Action {
    /// Reads `table`, which may also have the keys `others`. Paths are relative to `dir`.
    pub(crate) fn parse(
        table: &Table<'_>,
        others: &[&str],
        scope: &[String],
        dir: &Path,
    ) -> Parsed<Arc<Self>> {
        let (effect, default_timeout_s) = match (table.get("command"), table.get("url")) {
            (Some(_), None) => {
                table.allow(&[KEYS, command::KEYS, others])?;
                (Effect::Command(Box::new(Command::parse(table, scope, dir)?)), 3_600)
            }
            (None, Some(_)) => {
                table.allow(&[KEYS, request::KEYS, others])?;
                (Effect::Request(Box::new(Request::parse(table, scope)?)), 30)
            }
            _ => {
                table.allow(&[KEYS, command::KEYS, request::KEYS, others])?;
                return Err(table.error("", &"set either command or url"));
            }
        };
        let (timeout, first_delay) = (table.duration("timeout")?, table.duration("backoff")?);
        Ok(Arc::new(Self {
            effect,
            tries: table.count("tries")?,
            timeout: timeout.unwrap_or_else(|| Duration::from_secs(default_timeout_s)),
            backoff: first_delay.map(|first| Backoff::exponential(first, first.max(BACKOFF_MAX))),
        }))
    }

    pub(crate) fn is_command(&self) -> bool {
        matches!(self.effect, Effect::Command(_))
    }

    /// Whether a placeholder reads `root` or a field of it.
    pub(crate) fn reads(&self, root: &str) -> bool {
        match &self.effect {
            Effect::Command(command) => command.templates().any(|it| it.reads(root)),
            Effect::Request(request) => request.templates().any(|it| it.reads(root)),
        }
    }

    pub(crate) async fn run(
        &self,
        runners: &Runners,
        job: &Job,
        values: &Value,
        stop: Stop<'_>,
    ) -> Result<Value, Failure> {
        match &self.effect {
            Effect::Command(command) => command.run(runners, job, values, stop).await,
            Effect::Request(request) => request.send(runners, values).await,
        }
    }
}

/// Returns the values of the placeholders in [`SCOPE`].
pub(crate) fn values(job: &Job, args: &Value, key: &str, attempt: u32) -> Value {
    json!({"args": args, "job": {"id": job.id(), "key": key, "try": attempt, "token": job.token()}})
}

/// Converts output to a result: JSON if it parses, and otherwise text.
pub(crate) fn result(output: &Tail) -> Value {
    let text = String::from_utf8_lossy(&output.bytes);
    match text.trim_end() {
        // The effect has happened, so too much output must not fail the try.
        text if output.dropped > 0 => json!({"truncated": true, "output": text}),
        "" => Value::Null,
        text => serde_json::from_str(text).unwrap_or_else(|_| text.into()),
    }
}

/// Appends the end of `output` to `cause`, on one line.
pub(crate) fn with_excerpt(cause: &str, output: &Tail) -> String {
    let end = &output.bytes[output.bytes.len().saturating_sub(EXCERPT_BYTES)..];
    match String::from_utf8_lossy(end).replace(char::is_control, " ").trim() {
        "" => cause.to_owned(),
        excerpt => format!("{cause}: {excerpt}"),
    }
}
