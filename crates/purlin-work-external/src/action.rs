//! One try of a job or step, and what it needs from the node.

use std::{
    path::Path,
    pin::Pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use jiff::Timestamp;
use purlin_core::WallTime;
use purlin_http::Client;
use purlin_programs::{ExecArgs, ExecHost, ExecSpec, once::Tail};
use purlin_pubsub::PubSub;
use purlin_work::{Backoff, Job, JobError, Work, engine::Json};
use serde_json::json;

use crate::{
    applied::Applied,
    command::{self, Command},
    json,
    long_output::LongOutput,
    request::{self, Request},
    table::{Parsed, Table},
};

const KEYS: &[&str] = &["command", "url", "tries", "timeout", "backoff"];
/// The placeholders that every action has.
pub(crate) const SCOPE: [&str; 6] =
    ["args", "job.id", "job.key", "job.try", "job.token", "job.tick"];
/// Covers a deploy of the server.
const UNREACHABLE_WITHIN: Duration = Duration::from_secs(900);
const BACKOFF_MAX: Duration = Duration::from_secs(3_600);
/// Shorter than the default timeout of a try, so that an unreachable server counts as not done.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The bytes of output that an error quotes.
const EXCERPT_BYTES: usize = 600;

/// The node that serves a [`WorkFile`](crate::WorkFile).
#[derive(Debug)]
pub struct Host {
    pub(crate) work: Work,
    pub(crate) pubsub: PubSub,
    pub(crate) runners: Runners,
    pub(crate) applied: Applied,
    #[cfg(feature = "events")]
    pub(crate) events: Option<purlin_events::EventStore>,
}

impl Host {
    /// Creates a host that makes HTTP calls but runs no commands.
    #[must_use]
    pub fn new(work: Work, pubsub: PubSub) -> Self {
        Self {
            work,
            pubsub,
            runners: Runners::default(),
            applied: Applied::default(),
            #[cfg(feature = "events")]
            events: None,
        }
    }

    /// Runs commands on `exec`. A command is killed if the node pauses for half of `lease`, or for
    /// two seconds if that is longer. It has a tenth of `lease` to exit after SIGTERM.
    #[must_use]
    pub fn commands(mut self, exec: ExecHost, lease: Duration) -> Self {
        self.runners.exec = Some((Arc::new(exec), (lease / 2).max(Duration::from_secs(2))));
        // The runner drops a handler after an eighth of the lease. A kill before that leaves time
        // to report the command's last output.
        self.runners.grace = (lease / 10).min(purlin_programs::spec::GRACE_MAX);
        self
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Runners {
    /// The host of commands, and the longest pause of the node that they survive.
    pub(crate) exec: Option<(Arc<ExecHost>, Duration)>,
    /// The time between SIGTERM and SIGKILL.
    pub(crate) grace: Duration,
    /// Created at the first call, because it loads the system's certificates.
    client: OnceLock<Client>,
}

impl Runners {
    pub(crate) fn client(&self) -> &Client {
        self.client.get_or_init(|| Client::new(CONNECT_TIMEOUT))
    }

    /// Returns the program for `spec`, and the longest pause of the node that it survives.
    pub(crate) fn program(
        &self,
        name: &str,
        mut spec: ExecSpec,
        fence: u64,
    ) -> Result<(ExecArgs, Duration), String> {
        let (host, pause_max) = self.exec.clone().ok_or("commands are disabled")?;
        spec.grace = self.grace;
        Ok((ExecArgs { host, name: name.into(), spec, fence, restarts: 0 }, pause_max))
    }
}

#[derive(Debug)]
pub(crate) struct Action {
    pub(crate) effect: Effect,
    pub(crate) tries: Option<u32>,
    pub(crate) timeout: Duration,
    pub(crate) backoff: Option<Backoff>,
    /// The exit statuses after which a step's command has had no effect.
    pub(crate) not_done: Vec<i32>,
    /// How long a step's server may be unreachable before that uses its tries.
    pub(crate) unreachable_within: Duration,
}

#[derive(Debug)]
pub(crate) enum Effect {
    Command(Box<Command>),
    Request(Box<Request>),
}

/// Resolves when a try should stop. A command then receives SIGTERM, and later SIGKILL.
pub(crate) type Stop<'a> = Pin<&'a mut (dyn Future<Output = ()> + Send + 'a)>;

/// Why a try did not succeed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The try had no effect. Retry after the given time, or else after the backoff.
    NotDone(String, Option<Duration>),
    /// No connection to the server was made.
    Unreachable(String),
    /// The try had no effect, and another cannot succeed.
    Refused(String),
    /// As `Refused`, and the server says that no earlier try had an effect either.
    NeverDone(String),
    Unknown(String),
}

impl Failure {
    pub(crate) fn into_error(self) -> JobError {
        match self {
            Self::NotDone(why, Some(delay)) => JobError::retry_after(delay, why),
            Self::NotDone(why, None) | Self::Unreachable(why) | Self::Unknown(why) => why.into(),
            Self::Refused(why) | Self::NeverDone(why) => JobError::discard(why),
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
            not_done: table.statuses("not_done")?.unwrap_or_else(|| vec![command::EXIT_NOT_DONE]),
            unreachable_within: table.duration("unreachable_within")?.unwrap_or(UNREACHABLE_WITHIN),
        }))
    }

    pub(crate) fn is_command(&self) -> bool {
        matches!(self.effect, Effect::Command(_))
    }

    /// Returns the path of each placeholder that reads `root` or a field of it.
    pub(crate) fn paths_within(&self, root: &str) -> Vec<&str> {
        match &self.effect {
            Effect::Command(it) => it.templates().flat_map(|it| it.paths_within(root)).collect(),
            Effect::Request(it) => it.templates().flat_map(|it| it.paths_within(root)).collect(),
        }
    }

    /// Runs one try. `values` is the result of [`values`].
    pub(crate) async fn run(
        &self,
        runners: &Runners,
        job: &Job,
        values: &str,
        stop: Stop<'_>,
        long: Arc<LongOutput>,
    ) -> Result<Json, Failure> {
        match &self.effect {
            Effect::Command(command) => {
                command.run(runners, job, values, stop, &self.not_done, long).await
            }
            Effect::Request(request) => {
                let log = |bytes: &[u8]| job.log_bytes(bytes);
                request.send(runners, &**job.work().clock(), values, stop, &log, &long).await
            }
        }
    }
}

/// What a step or an undo adds to the placeholders of its workflow.
pub(crate) struct StepValues<'a> {
    pub(crate) original_key: &'a str,
    /// The placeholder whose value is `input`.
    pub(crate) root: &'a str,
    pub(crate) input: &'a str,
}

/// Returns the values of the placeholders as the text of a JSON object.
pub(crate) fn values(job: &Job, key: &str, attempt: u32, step: Option<StepValues<'_>>) -> String {
    let mut own = json!({"id": job.id(), "key": key, "try": attempt, "token": job.token()});
    if let Some(tick) = job.cron_tick() {
        own["tick"] = tick_text(tick).into();
    }
    let input = step.map_or_else(String::new, |StepValues { original_key, root, input }| {
        own["step_key"] = original_key.into();
        format!(r#","{root}":{input}"#)
    });
    format!(r#"{{"args":{},"job":{own}{input}}}"#, job.args_json())
}

/// Formats a tick as RFC 3339 in UTC. Ticks are whole seconds.
fn tick_text(tick: WallTime) -> String {
    let seconds = i64::try_from(tick.as_millis() / 1_000).unwrap_or(i64::MAX);
    Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX).to_string()
}

/// Returns the value of `{job.FIELD}` for each pair of a name and a field, unless it has none.
pub(crate) fn named<'a>(values: &str, names: &[(&'a str, &str)]) -> Vec<(&'a str, String)> {
    let job = json::lookup(values, "job").unwrap_or_default();
    let named =
        names.iter().map(|(name, field)| Some((*name, json::plain(json::lookup(job, field)?))));
    named.flatten().collect()
}

/// Converts output to a result: JSON if it parses, and otherwise text.
pub(crate) fn result(output: &Tail, is_complete: bool) -> Json {
    let text = String::from_utf8_lossy(&output.bytes);
    match text.trim_start_matches('\u{feff}').trim_end() {
        // The effect has happened, so missing output must not fail the try.
        text if output.dropped > 0 || !is_complete => {
            json!({"truncated": true, "output": text}).to_string().into()
        }
        "" => Json::default(),
        text => json::from_text(text).into(),
    }
}

/// Appends the end of `output` to `cause`, on one line and without colours.
pub(crate) fn with_excerpt(cause: &str, output: &Tail) -> String {
    let end = &output.bytes[output.bytes.len().saturating_sub(EXCERPT_BYTES)..];
    match without_colours(&String::from_utf8_lossy(end)).replace(char::is_control, " ").trim() {
        "" => cause.to_owned(),
        excerpt => format!("{cause}: {excerpt}"),
    }
}

/// Removes sequences such as `ESC [ 1 ; 31 m`.
fn without_colours(text: &str) -> String {
    let mut parts = text.split("\u{1b}[");
    let first = parts.next();
    let rest = parts.map(|part| {
        let part = part.trim_start_matches(|c| matches!(c, '0'..='?'));
        part.strip_prefix(|c| matches!(c, '@'..='~')).unwrap_or(part)
    });
    first.into_iter().chain(rest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excerpt_keeps_no_part_of_a_colour() {
        let text = "\u{1b}[1;31m\u{1b}[Kerror\u{1b}[m: [31m]\u{1b}[";
        assert_eq!(without_colours(text), "error: [31m]");
    }
}
