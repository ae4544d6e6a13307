//! Routes for jobs. A workflow is a job, so they also start, list and cancel workflows.

use std::time::Duration;

use axum::{Json, extract::State, http::HeaderMap, response::Response};
use purlin_api::{
    jobs::{self as api, ChangedJobs, EnqueueReport, JobLogs},
    streams::{End, ReadyReport},
};
use purlin_handler::{
    Context, Module, Params, Problem, build,
    input::Path,
    resume::last_event_id,
    sse::{Frames, Next, Source},
};
use purlin_services::feed::{Cursor, Feed as _, FeedError};
use purlin_work::{
    Work, WorkCapability, WorkError,
    engine::{
        Action, Command, JobDetail, JobFilter, JobPage, Json as RawJson, KindView, NewJob, Query,
        QueryResult, Reply, Selection, Why,
    },
    store::StoreError,
};

use super::{WriteBody, invalid, locate, query, service_if_used, unexpected, work_problem};
use crate::{
    fields::{entries, states, suggestion},
    requests::{EnqueueRequest, JobRequest, selection},
};

/// The most unknown kinds that one response names.
const WARNINGS_MAX: usize = 10;
/// How often a stream checks whether the cluster has started to use jobs.
const UNUSED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::Enqueue, _>(enqueue)
        .serve::<api::List, _>(list)
        .serve::<api::Get, _>(get)
        .serve::<api::Explain, _>(why)
        .serve::<api::Logs, _>(logs)
        .serve::<api::Cancel, _>(cancel)
        .serve::<api::Retry, _>(retry)
        .serve::<api::Delete, _>(remove)
        .serve::<api::Watch, _>(watch)
        .with_schema::<EnqueueRequest>()
}

async fn enqueue(
    State(context): State<Context>,

    body: WriteBody,
) -> Result<Json<EnqueueReport>, Problem> {
    let EnqueueRequest { jobs, callbacks } = EnqueueRequest::parse(&body.text).map_err(invalid)?;
    let work = context.host().service::<WorkCapability>().start();
    let QueryResult::Kinds(kinds) = query(&context, Query::Kinds).await? else {
        return unexpected();
    };
    let warnings = unknown_kinds(&kinds, &jobs, callbacks.as_deref().unwrap_or_default());
    let (request, jobs) = (body.request_key(work), build(work, &kinds, jobs).await?);
    let command = match callbacks {
        None => Command::Enqueue { request, jobs },
        Some(it) => {
            Command::EnqueueBatch { request, jobs, callbacks: build(work, &kinds, it).await? }
        }
    };
    let (jobs, batch) = match work.submit(command).await.map_err(work_problem)? {
        Reply::Enqueued(jobs) => (jobs, None),
        Reply::Batch { id, jobs, callbacks } => ([jobs, callbacks].concat(), Some(id)),
        _ => return unexpected(),
    };
    Ok(Json(build!(EnqueueReport { jobs, batch, warnings })))
}

/// Builds the jobs of a transaction of tables. For Purlin's own crates.
///
/// # Errors
/// A job is invalid, or the store did not list its kinds.
pub async fn build_jobs(context: &Context, jobs: &[RawJson]) -> Result<Vec<NewJob>, Problem> {
    if jobs.is_empty() {
        return Ok(Vec::new());
    }
    let parse = |(at, job): (usize, &RawJson)| {
        JobRequest::parse(job).map_err(|why| invalid(format!("enqueue[{at}]: {why}")))
    };
    let jobs = jobs.iter().enumerate().map(parse).collect::<Result<_, _>>()?;
    let work = context.host().service::<WorkCapability>().start();
    let QueryResult::Kinds(kinds) = query(context, Query::Kinds).await? else {
        return unexpected();
    };
    build(work, &kinds, jobs).await
}

async fn build(
    work: &Work,
    kinds: &[KindView],
    requests: Vec<JobRequest>,
) -> Result<Vec<NewJob>, Problem> {
    let mut jobs = Vec::with_capacity(requests.len());
    for request in requests {
        jobs.push(request.build(work, kinds).await.map_err(work_problem)?);
    }
    Ok(jobs)
}

fn unknown_kinds(kinds: &[KindView], jobs: &[JobRequest], callbacks: &[JobRequest]) -> Vec<String> {
    let served = kinds.iter().filter(|kind| !kind.nodes.is_empty());
    let served: Vec<&str> = served.map(|kind| &*kind.name).collect();
    let mut unknown = Vec::new();
    for kind in jobs.iter().chain(callbacks).map(|job| &*job.kind) {
        if unknown.len() < WARNINGS_MAX && !served.contains(&kind) && !unknown.contains(&kind) {
            unknown.push(kind);
        }
    }
    let warning = |kind| {
        let hint = match served.is_empty() {
            true => "; register a worker, or define the kind in the file of work.file".to_owned(),
            false => suggestion(kind, &served),
        };
        format!("no node runs the kind {kind:?}, so its jobs will wait{hint}")
    };
    unknown.into_iter().map(warning).collect()
}

async fn list(State(context): State<Context>, params: Params) -> Result<Json<JobPage>, Problem> {
    let text = |name| params.get(name).filter(|it| !it.is_empty()).map(str::to_owned);
    let state = params.get("state").unwrap_or_default();
    let filter = JobFilter {
        states: states(state)
            .map_err(|why| Problem::bad_input("state", state, "job states", why))?,
        queue: text("queue"),
        kind: text("kind"),
        tag: text("tag"),
        tenant: text("tenant"),
        parent: params.number("parent", &(1..=u64::MAX))?,
        workflows: params.flag("workflows")?.unwrap_or(false),
    };
    let cursor = params.number("after", &(0..=u64::MAX))?;
    let limit = params.number("limit", &(1..=1_000))?.unwrap_or(100);
    // The problem does not repeat the value, because arguments may be secret.
    let wanted = params.get("args").map(entries).transpose();
    let wanted = texts(wanted.map_err(|why| invalid(format!("args: {why}")))?.unwrap_or_default());
    let Some(work) = service_if_used(&context).await? else { return Ok(Json(JobPage::default())) };
    let page = Box::pin(work.search(&filter, &borrowed(&wanted), cursor, limit)).await;
    page.map(Json).map_err(work_problem)
}

/// Replaces each JSON string among the values of `arguments` by its text.
fn texts(arguments: Vec<(String, &str)>) -> Vec<(String, String)> {
    let text = |json: &str| serde_json::from_str(json).unwrap_or_else(|_| json.to_owned());
    arguments.into_iter().map(|(path, json)| (path, text(json))).collect()
}

fn borrowed(arguments: &[(String, String)]) -> Vec<(&str, &str)> {
    arguments.iter().map(|(path, value)| (path.as_str(), value.as_str())).collect()
}

async fn get(
    State(context): State<Context>,
    Path(job): Path<String>,
    params: Params,
) -> Result<Json<JobDetail>, Problem> {
    let wait_ms = params.number("wait_ms", &(0..=300_000))?;
    let (work, id) = locate(&context, &job).await?;
    if let Some(ms @ 1..) = wait_ms {
        let job = work.handle::<()>(id);
        // The query below reports the job's state, however the wait ends.
        let read = || async { query(&context, Query::Job(id.into())).await.map(drop) };
        drop(context.long_poll(job.wait(Duration::from_millis(ms)), read).await?);
    }
    match query(&context, Query::Job(id.into())).await? {
        QueryResult::Job(detail) => Ok(Json(*detail)),
        _ => unexpected(),
    }
}

async fn why(
    State(context): State<Context>,
    Path(job): Path<String>,
) -> Result<Json<Why>, Problem> {
    match query(&context, Query::Why(locate(&context, &job).await?.1)).await? {
        QueryResult::Why(why) => Ok(Json(why)),
        _ => unexpected(),
    }
}

async fn logs(
    State(context): State<Context>,
    Path(job): Path<String>,
) -> Result<Json<JobLogs>, Problem> {
    let (work, id) = locate(&context, &job).await?;
    let tries = Box::pin(work.handle::<()>(id).logs()).await.map_err(work_problem)?;
    Ok(Json(build!(JobLogs { tries })))
}

async fn cancel(State(context): State<Context>, body: WriteBody) -> Changed {
    act(&context, &body, Action::Cancel).await
}

async fn retry(State(context): State<Context>, body: WriteBody) -> Changed {
    act(&context, &body, Action::Retry).await
}

async fn remove(State(context): State<Context>, body: WriteBody) -> Changed {
    act(&context, &body, Action::Delete).await
}

type Changed = Result<Json<ChangedJobs>, Problem>;

/// Applies `action` page by page.
async fn act(context: &Context, body: &WriteBody, action: Action) -> Changed {
    let (mut jobs, wanted) = selection(&body.text, action).map_err(invalid)?;
    let (wanted, mut changed) = (texts(wanted), 0);
    let Some(work) = service_if_used(context).await? else {
        return Ok(Json(build!(ChangedJobs { changed })));
    };
    let key = body.request_key(work);
    let mut request = key.clone();
    loop {
        let next =
            match Box::pin(work.act_on_page(request, action, &jobs, &borrowed(&wanted))).await {
                Ok(Reply::Changed { count, next }) => {
                    changed += count;
                    next
                }
                Ok(_) => return unexpected(),
                Err(error) if changed == 0 => return Err(work_problem(error)),
                Err(error) => {
                    let detail = format!("interrupted after {changed} jobs were changed: {error}");
                    return Err(work_problem(WorkError::Store(StoreError::Unknown(detail))));
                }
            };
        let (Selection::Filter { cursor, .. }, Some(next)) = (&mut jobs, next) else {
            return Ok(Json(build!(ChangedJobs { changed })));
        };
        *cursor = Some(next);
        request = format!("{next}/{key}");
    }
}

async fn watch(
    State(context): State<Context>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let from = params.number("from", &(0..=u64::MAX))?;
    let from = last_event_id(&headers, "an event number", |id| id.parse().ok())?.or(from);
    let mut stream = context.open_group_stream()?;
    let QueryResult::Events(page) =
        query(&context, Query::Events { after: None, limit: 1 }).await?
    else {
        return unexpected();
    };
    if from > Some(page.latest) {
        stream.frames.gap("restarted", None);
    }
    let after = from.unwrap_or(u64::MAX).min(page.latest);
    stream.frames.json("ready", Some(&after.to_string()), &ReadyReport { revision: after });
    let (source, reader) = (JobEventSource { context: context.clone(), after }, context.clone());
    Ok(stream.respond(context.while_readable(source, move || {
        let reader = reader.clone();
        async move { query(&reader, Query::Events { after: None, limit: 1 }).await.is_ok() }
    })))
}

/// Two recoveries are seconds apart, so each makes the numbers of events jump at least this far.
const JUMP_MIN: u64 = 1_000_000;

struct JobEventSource {
    context: Context,
    after: u64,
}

impl Source for JobEventSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        while frames.is_empty() {
            let Ok(Some(work)) = service_if_used(&self.context).await else {
                tokio::time::sleep(UNUSED_CHECK_INTERVAL).await;
                continue;
            };
            match work.feed().read(&Cursor::at(None, self.after)).await.map_err(FeedError::into_gap)
            {
                Ok(page) => {
                    for (number, event) in &page.changes {
                        frames.json("change", Some(&number.to_string()), event);
                    }
                    self.after = page.through;
                }
                Err(Ok(gap)) => {
                    let until = gap.until.unwrap_or(0);
                    match until.checked_sub(std::mem::replace(&mut self.after, until)) {
                        None | Some(JUMP_MIN..) => frames.gap("restarted", None),
                        missed => frames.gap("forgotten", missed),
                    }
                }
                Err(Err(error)) => return Next::Ended(End::new("closed", error.to_string())),
            }
        }
        Next::More
    }
}
