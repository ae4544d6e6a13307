//! `purlin jobs`, `purlin cron` and `purlin workflows`.
//!
//! Responses stay JSON text until they are printed, so that arguments and results keep every digit.

mod enqueue;
mod file;
mod print;
mod queues;
mod workflows;

use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use purlin_api::jobs::{self as api, ChangedJobs};
use purlin_client::{Request, segment};
use purlin_command::{
    Client, CommandResult, Failure, Output, client::millis, files::random_hex, input::value_of,
    progress::progress_bar, terminal,
};
use purlin_endpoint::{
    Endpoint,
    content::{Empty, Untyped},
};
use purlin_work::engine::{JobDetail, JobState, JobView, Json};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{json, value::RawValue};

pub(crate) use self::{queues::cron, workflows::workflows};
use super::args::{FilterArgs, JobsCommand, KeyArgs, ListArgs, SelectionArgs, ShowArgs};

/// The length of one long poll. The progress line is updated between polls.
const POLL_WITHIN: Duration = Duration::from_secs(1);
/// How long a wait continues while no node answers. It covers a restart or an election.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// The JSON text of a response. The future is boxed, so that it is not compiled into each command.
type Response<'a> = LocalBoxFuture<'a, Result<Json, Failure>>;

pub(crate) async fn jobs(
    client: &Client,
    command: &JobsCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        JobsCommand::Enqueue(args) => enqueue::enqueue(client, args, false, output).await,
        JobsCommand::Ls(args) => list(client, args, false, output).await,
        JobsCommand::Show(args) => show(client, args, output).await,
        JobsCommand::Queues { change } => queues::queues(client, change.as_ref(), output).await,
        JobsCommand::Kinds => queues::kinds(client, output).await,
        JobsCommand::Why { id } => {
            let why = get(client, api::Explain::new(id)).await?;
            report(&why, &explanation(&why)?, output)
        }
        JobsCommand::Logs { id } => {
            let logs = get(client, api::Logs::new(id)).await?;
            if output.is_json() { output.json_text(&logs) } else { print::logs(&logs, output) }
        }
        JobsCommand::Cancel(selection) => {
            act(client, api::Cancel::new(), "cancelled", selection, output).await
        }
        JobsCommand::Retry(selection) => {
            act(client, api::Retry::new(), "retried", selection, output).await
        }
        JobsCommand::Delete(selection) => {
            act(client, api::Delete::new(), "deleted", selection, output).await
        }
    }
}

async fn list(
    client: &Client,
    args: &ListArgs,
    workflows: bool,
    output: &mut Output,
) -> CommandResult {
    /// A page whose jobs are still JSON text.
    #[derive(Deserialize)]
    struct Page {
        jobs: Vec<Json>,
        next: Option<u64>,
    }
    let FilterArgs { state, queue, kind, tag, tenant, parent, .. } = &args.filter;
    let mut listing = api::List::new()
        .workflows(workflows)
        .state((!state.is_empty()).then(|| state.join(",")))
        .queue(queue)
        .kind(kind)
        .tag(tag)
        .tenant(tenant)
        .parent(parent);
    if let Some(object) = wanted_arguments(&args.filter) {
        listing = listing.args(object);
    }
    let wanted = if args.all { usize::MAX } else { args.limit as usize };
    let mut jobs = Vec::new();
    let progress = progress_bar("{spinner} read {human_pos} jobs", output);
    let next = loop {
        let limit = u32::try_from(wanted - jobs.len()).unwrap_or(u32::MAX).min(1_000);
        let page: Page = parse(&get(client, listing.clone().limit(limit)).await?)?;
        jobs.extend(page.jobs);
        progress.set_position(jobs.len() as u64);
        match page.next {
            Some(next) if jobs.len() < wanted => listing = listing.after(next),
            next => break next,
        }
    };
    drop(progress);
    if jobs.is_empty() {
        output.note("nothing matches; `purlin jobs queues` and `purlin jobs kinds` list the names");
    }
    if output.is_json() {
        let jobs = jobs.iter().map(Json::as_str).collect::<Vec<_>>().join(",");
        return output.json_text(&format!(r#"{{"jobs":[{jobs}],"next":{}}}"#, json!(next)));
    }
    print::list(&jobs, workflows, output)?;
    if next.is_some() {
        output.flush()?;
        output.note(&format!("these are the newest {wanted}; for more use --limit N or --all"));
    }
    Ok(())
}

async fn show(client: &Client, args: &ShowArgs, output: &mut Output) -> CommandResult {
    let mut detail = read(client, &args.id).await?;
    if let Some(within) = args.waiting.wait {
        detail = wait(client, detail.job.id, within, output).await?;
    }
    if output.is_json() {
        output.json(&detail)?;
    } else if detail.job.state.is_ended() {
        print::detail(&detail, None, output)?;
    } else {
        let why = get(client, api::Explain::new(detail.job.id)).await?;
        print::detail(&detail, Some(explanation(&why)?), output)?;
    }
    if args.waiting.wait.is_some() { outcome(&detail.job) } else { Ok(()) }
}

async fn read(client: &Client, id: &str) -> Result<JobDetail, Failure> {
    parse(&get(client, api::Get::new(id)).await?)
}

/// Returns the job when it has ended or is parked, or after `within`.
async fn wait(
    client: &Client,
    id: u64,
    within: Duration,
    output: &Output,
) -> Result<JobDetail, Failure> {
    let progress = progress_bar("{spinner} {elapsed} {wide_msg}", output);
    let (started, mut answered) = (Instant::now(), Instant::now());
    loop {
        let poll_ms = millis(within.saturating_sub(started.elapsed()).min(POLL_WITHIN));
        let response = get(client, api::Get::new(id).wait_ms(poll_ms)).await;
        let is_late = started.elapsed() >= within;
        match response.and_then(|json| parse::<JobDetail>(&json)) {
            Ok(it) if is_late || it.job.state.is_ended() || it.job.state == JobState::Parked => {
                return Ok(it);
            }
            Ok(JobDetail { job, .. }) => {
                answered = Instant::now();
                let line = format!("job {id} is {}  {}", job.state, print::remark(&job));
                progress.set_message(terminal::clean(&line).into_owned());
            }
            Err(it) if is_late || it.word() == "absent" || answered.elapsed() > OUTAGE_MAX => {
                let cause = it.text().unwrap_or_default();
                return Err(Failure::Unknown(format!(
                    "the result of job {id} is unknown: {cause}"
                )));
            }
            Err(_temporary) => tokio::time::sleep(POLL_WITHIN).await,
        }
    }
}

/// Converts the state of an awaited job to the command's outcome.
fn outcome(JobView { id, state, error, .. }: &JobView) -> CommandResult {
    let cause = error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    let text = format!("job {id} is {state}{cause}");
    match state {
        JobState::Completed => Ok(()),
        _ if state.is_ended() => Err(Failure::Refused { code: state.to_string(), text }),
        _ => Err(Failure::Unknown(format!("{text}; it has not ended: see `purlin jobs why {id}`"))),
    }
}

/// Cancels, retries or deletes jobs. `done` is the past participle of `action`.
async fn act(
    client: &Client,
    action: impl Endpoint<Body = Untyped>,
    done: &str,
    args: &SelectionArgs,
    output: &mut Output,
) -> CommandResult {
    let mut ids = Vec::new();
    for id in &args.ids {
        ids.push(if let Ok(id) = id.parse() { id } else { read(client, id).await?.job.id });
    }
    let (filter, arguments) = (filter_fields(&args.filter), wanted_arguments(&args.filter));
    if ids.is_empty() && filter.is_empty() && arguments.is_none() && !args.all {
        return Err(Failure::Usage(
            "give job ids, a filter such as --queue NAME, or --all".to_owned(),
        ));
    }
    let mut body = if ids.is_empty() { json!({ "all": args.all }) } else { json!({ "ids": ids }) };
    for (name, value) in filter {
        body[name] = value.into();
    }
    let mut body = body.to_string();
    if let Some(object) = arguments {
        body.insert_str(1, &format!(r#""args":{object},"#));
    }
    let progress = progress_bar("{spinner} {elapsed}", output);
    let response = Writes::new(client, &args.key).send(Request::to(action, &raw(body)?)).await?;
    drop(progress);
    let changed = parse::<ChangedJobs>(&response)?.changed;
    if let (0, Some(first)) = (changed, args.ids.first()) {
        let JobView { id, state, cancel_requested, .. } = read(client, first).await?.job;
        let requested =
            if cancel_requested && !state.is_ended() { " and being cancelled" } else { "" };
        return Err(Failure::NotDone(format!("no job was {done}: job {id} is {state}{requested}")));
    }
    if let skipped @ 1.. = (ids.len() as u64).saturating_sub(changed) {
        output.note(&format!(
            "skipped {}: not found, or in a state that cannot be {done}",
            count(skipped)
        ));
    }
    report(&response, &format!("{done} {}", count(changed)), output)
}

/// Returns the values of `--arg` as the text of a JSON object, if there are any.
fn wanted_arguments(filter: &FilterArgs) -> Option<String> {
    // An object of `serde_json` would keep only one value of a repeated path.
    let fields = filter.arg.iter().map(|(path, value)| format!("{}:{}", json!(path), json!(value)));
    (!filter.arg.is_empty()).then(|| format!("{{{}}}", fields.collect::<Vec<_>>().join(",")))
}

fn filter_fields(filter: &FilterArgs) -> Vec<(&'static str, String)> {
    let fields = [
        ("state", (!filter.state.is_empty()).then(|| filter.state.join(","))),
        ("queue", filter.queue.clone()),
        ("kind", filter.kind.clone()),
        ("tag", filter.tag.clone()),
        ("tenant", filter.tenant.clone()),
        ("parent", filter.parent.map(|id| id.to_string())),
    ];
    fields.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

/// Sends the writes of one command, each under the command's idempotency key and its own number.
struct Writes<'a> {
    client: &'a Client,
    key: String,
    done: usize,
}

impl<'a> Writes<'a> {
    fn new(client: &'a Client, args: &KeyArgs) -> Self {
        Self { client, key: args.idempotency_key.clone().unwrap_or_else(random_hex::<12>), done: 0 }
    }

    /// Sends the next write. After the first success, no failure counts as "not done".
    fn send(&mut self, request: Request) -> Response<'_> {
        Box::pin(async move {
            let key = format!("{}/{}", segment(&self.key), self.done);
            match self.client.with_idempotency_key(key).json(request).await {
                Err(failure) if self.done > 0 || matches!(failure, Failure::Unknown(_)) => {
                    Err(self.incomplete(failure.text().unwrap_or_default()))
                }
                response => response.inspect(|_| self.done += 1),
            }
        })
    }

    fn incomplete(&self, cause: &str) -> Failure {
        let remedy = "to finish without duplicates, repeat the command with --idempotency-key";
        Failure::Unknown(format!("{cause}; {remedy} {}", self.key))
    }
}

fn get(client: &Client, endpoint: impl Endpoint<Body = Empty>) -> Response<'_> {
    Box::pin(client.json(Request::to(endpoint, ())))
}

/// Wraps JSON text, so that it is sent unchanged.
fn raw(json: String) -> Result<Box<RawValue>, Failure> {
    RawValue::from_string(json).map_err(Failure::not_done)
}

fn parse<T: DeserializeOwned>(response: &str) -> Result<T, Failure> {
    serde_json::from_str(response)
        .map_err(|error| Failure::Unknown(format!("invalid response: {error}")))
}

/// Returns the text of a `Why`. Its other fields may have values that only a newer release knows.
fn explanation(why: &str) -> Result<String, Failure> {
    #[derive(Deserialize)]
    struct Explanation {
        text: String,
    }
    Ok(parse::<Explanation>(why)?.text)
}

/// Prints `line`, or the response if the output is JSON.
fn report(response: &str, line: &str, output: &mut Output) -> CommandResult {
    if output.is_json() { output.json_text(response) } else { output.line(&output.sanitize(line)) }
}

fn count(jobs: u64) -> String {
    format!("{jobs} {}", if jobs == 1 { "job" } else { "jobs" })
}

/// Reads a JSON value from the command line, or from standard input if `given` is `-`.
fn json_argument(name: &str, given: &str) -> Result<String, Failure> {
    let text = purlin_core::text::decode(&value_of(Some(given))?).map_err(Failure::not_done)?;
    match serde_json::from_str::<Json>(text.trim_end()) {
        Ok(json) => Ok(json.to_string()),
        Err(error) => Err(Failure::Usage(format!(
            r#"{name} is not JSON: {error}; quote it for the shell, as in '{{"name": "Ada"}}'"#
        ))),
    }
}
