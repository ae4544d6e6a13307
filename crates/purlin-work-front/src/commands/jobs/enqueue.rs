//! `purlin jobs enqueue` and `purlin workflows start`.

use std::path::Path;

use purlin_api::jobs::{Enqueue, EnqueueReport};
use purlin_client::Request;
use purlin_command::{
    Client, CommandResult, Failure, Output, progress::progress_bar, signals::Signals,
};
use serde_json::{Value, json};

use super::{Writes, count, file, json_argument, outcome, parse, raw, report, wait};
use crate::commands::{args::EnqueueArgs, prepare_job};

/// The most jobs in one request.
const REQUEST_JOBS_MAX: usize = 1_000;
/// The size after which a request takes no further job.
const REQUEST_BYTES_MAX: usize = 256 << 10;

/// The jobs of a response, with the fields of newer releases.
#[derive(serde::Deserialize)]
struct WholeJobs {
    jobs: Vec<Value>,
}

pub(super) async fn enqueue(
    client: &Client,
    args: &EnqueueArgs,
    workflow: bool,
    output: &mut Output,
) -> CommandResult {
    let (options, mut writes) = (options(args, workflow), Writes::new(client, &args.key));
    if let Some(path) = &args.file {
        let jobs = read_jobs(path, args.kind.is_some(), &options, output)?;
        return send_all(writes, &jobs, output).await;
    }
    if let Some(path) = args.kind.as_deref().filter(|kind| file::is_file_name(kind)) {
        return Err(Failure::Usage(format!("{path} is not a kind: use --file {path}")));
    }
    let job = with_args(&json_argument("ARGS", &args.args)?, &options).map_err(Failure::Usage)?;
    let response = writes.send(Request::to(Enqueue::new(), &raw(job)?)).await?;
    let EnqueueReport { jobs, warnings, .. } = parse(&response)?;
    for warning in warnings {
        output.note(&format!("warning: {warning}"));
    }
    let job =
        jobs.first().ok_or_else(|| Failure::Unknown("invalid response: no job".to_owned()))?;
    let id = job.id;
    if job.duplicate {
        let effect = if job.replaced { "it was updated" } else { "nothing was added" };
        output.note(&format!("job {id} has the same unique key, so {effect}"));
    }
    let Some(within) = args.waiting.wait else { return report(&response, &id.to_string(), output) };
    output.note(&format!("waiting for job {id}"));
    let detail = wait(client, id, within, output).await?;
    if output.is_json() {
        output.json(&detail)?;
    } else if let Some(result) = &detail.job.result {
        output.json_text(result)?;
    }
    outcome(&detail.job)
}

/// Returns the job options of the command line as a JSON object.
fn options(args: &EnqueueArgs, workflow: bool) -> String {
    let mut options = json!({});
    for (name, text) in [
        ("kind", &args.kind),
        ("queue", &args.queue),
        ("priority", &args.priority),
        ("tries", &args.tries),
        ("timeout", &args.timeout),
        ("after", &args.after),
        ("at", &args.at),
        ("tenant", &args.tenant),
        ("unique", &args.unique),
        ("unique_within", &args.unique_for),
    ] {
        if let Some(text) = text {
            options[name] = text.as_str().into();
        }
    }
    for (name, is_given, value) in [
        ("tags", !args.tag.is_empty(), json!(args.tag)),
        ("depends_on", !args.depends_on.is_empty(), json!(args.depends_on)),
        ("unique_states", !args.unique_states.is_empty(), json!(args.unique_states)),
        ("replace", args.replace, json!(true)),
        ("workflow", workflow, json!(true)),
    ] {
        if is_given {
            options[name] = value;
        }
    }
    options.to_string()
}

fn with_args(args: &str, options: &str) -> Result<String, String> {
    prepare_job(&format!(r#"{{"args":{args}}}"#), options)
}

/// Reads and checks all jobs of a file. With `only_args`, each record holds a job's arguments.
fn read_jobs(
    path: &Path,
    only_args: bool,
    options: &str,
    output: &Output,
) -> Result<Vec<String>, Failure> {
    // Check the options alone first, so that their errors are not blamed on the file.
    prepare_job(options, r#"{"kind":"a","unique":"a"}"#).map_err(Failure::Usage)?;
    let text = file::read(path)?;
    let progress = progress_bar("{spinner} checked {human_pos} jobs", output);
    let mut jobs = Vec::new();
    let result = file::for_each_record(path, &text, &mut |record| {
        progress.inc(1);
        if jobs.is_empty() {
            file::check_layout(record, only_args)?;
        }
        jobs.push(if only_args {
            with_args(record, options)
        } else {
            prepare_job(record, options)
        }?);
        Ok(())
    });
    let why = match result {
        Ok(()) if jobs.is_empty() => "the file holds no jobs".to_owned(),
        Ok(()) => return Ok(jobs),
        Err(why) => why,
    };
    Err(Failure::NotDone(format!("nothing was enqueued: {}: {why}", path.display())))
}

async fn send_all(mut writes: Writes<'_>, jobs: &[String], output: &mut Output) -> CommandResult {
    let mut signals = Signals::new()?;
    let progress = progress_bar("{wide_bar} {human_pos}/{human_len} jobs, {eta} left", output);
    progress.set_length(jobs.len() as u64);
    let (mut enqueued, mut warnings, mut duplicates) = (Vec::new(), Vec::new(), 0);
    let mut rest = jobs;
    while !rest.is_empty() {
        let part;
        (part, rest) = rest.split_at(request_len(rest));
        let body = raw(format!(r#"{{"jobs":[{}]}}"#, part.join(",")))?;
        let response = tokio::select! {
            biased;
            () = signals.next() => Err(writes.incomplete("interrupted")),
            response = writes.send(Request::to(Enqueue::new(), &body)) => response,
        };
        let response = response.map_err(|failure| match failure {
            Failure::Unknown(why) => {
                let (done, total) = (enqueued.len(), jobs.len());
                Failure::Unknown(format!("{done} of {total} jobs are known to be enqueued: {why}"))
            }
            not_done => not_done,
        })?;
        let fields: EnqueueReport = parse(&response)?;
        for warning in fields.warnings {
            if !warnings.contains(&warning) {
                progress.suspend(|| output.note(&format!("warning: {warning}")));
                warnings.push(warning);
            }
        }
        duplicates += fields.jobs.iter().filter(|job| job.duplicate).count() as u64;
        enqueued.extend(parse::<WholeJobs>(&response)?.jobs.iter().map(Value::to_string));
        progress.inc(part.len() as u64);
    }
    drop(progress);
    let mut line = format!("enqueued {}", count(enqueued.len() as u64 - duplicates));
    if duplicates > 0 {
        line += &format!("; {duplicates} had the unique key of an existing job");
    }
    let document = format!(r#"{{"jobs":[{}],"warnings":{}}}"#, enqueued.join(","), json!(warnings));
    report(&document, &line, output)
}

/// Returns how many of `jobs` the next request takes.
fn request_len(jobs: &[String]) -> usize {
    let mut bytes = 0;
    let fitting = jobs.iter().take(REQUEST_JOBS_MAX).take_while(|job| {
        let has_space = bytes < REQUEST_BYTES_MAX;
        bytes += job.len();
        has_space
    });
    fitting.count()
}
