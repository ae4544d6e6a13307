//! Routes for jobs. A workflow is a job, so they also start, list and cancel workflows.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, Uri},
    response::Response,
};
use purlin::work::{
    Work, WorkError,
    engine::{
        Action, Command, Enqueued, JobDetail, JobEvent, JobFilter, JobPage, JobView, KindView,
        NewJob, Query, QueryResult, RefusalKind, Reply, Selection, TryLog, Why,
    },
    store::StoreError,
};
use serde::Serialize;
use utoipa::ToSchema;

use crate::{
    app::App,
    input::{Params, Path},
    problem::{JobWriteErrors, Problem, ReadErrors},
    resume::last_event_id,
    shapes::{End, ReadyReport},
    sse::{Frames, Next, Source},
    work::{
        WriteBody,
        fields::{entries, states, suggestion},
        invalid, locate, query,
        requests::{EnqueueRequest, JobRequest, selection},
        service_if_used, unexpected,
    },
};

/// The most unknown kinds that one response names.
const WARNINGS_MAX: usize = 10;
/// How often a stream checks whether the cluster has started to use jobs.
const UNUSED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The length of a stream's long poll.
const POLL_WITHIN: Duration = Duration::from_secs(10);

/// The result of an enqueue.
#[derive(Serialize, ToSchema)]
pub(super) struct EnqueueReport {
    /// The jobs in the order of the request, followed by the callbacks.
    jobs: Vec<Enqueued>,
    /// The id of the batch, if the request had `callbacks`.
    batch: Option<u64>,
    /// A sentence for each kind that no node runs.
    warnings: Vec<String>,
}

/// The result of a bulk action.
#[derive(Serialize, ToSchema)]
pub(super) struct ChangedJobs {
    /// The number of selected jobs whose state allowed the action.
    changed: u64,
}

/// The output of a job.
#[derive(Serialize, ToSchema)]
pub(super) struct JobLogs {
    /// The latest tries that wrote output, oldest first.
    tries: Vec<TryLog>,
}

/// Enqueues jobs or starts workflows: all of them or none.
///
/// A job of a kind that no node runs is stored with a warning, and waits for such a node.
#[utoipa::path(
    post, path = "/v1/jobs", tag = "jobs", operation_id = "jobs_enqueue", security(("token" = [])),
    params(("Idempotency-Key" = Option<String>, Header, description = "A repetition with the same key and body returns the same ids. With another body it is refused")),
    request_body(content = EnqueueRequest, description = "At most 2 MiB"),
    responses((status = 200, body = EnqueueReport), JobWriteErrors),
)]
pub(super) async fn enqueue(
    State(app): State<Arc<App>>,
    uri: Uri,
    body: WriteBody,
) -> Result<Json<EnqueueReport>, Problem> {
    Params::read(&uri, &[])?;
    let EnqueueRequest { jobs, callbacks } = EnqueueRequest::parse(&body.text).map_err(invalid)?;
    let work = app.host.node().jobs();
    let QueryResult::Kinds(kinds) = query(&app, Query::Kinds).await? else { return unexpected() };
    let warnings = unknown_kinds(&kinds, &jobs, callbacks.as_deref().unwrap_or_default());
    let (request, jobs) = (body.request_key(work), build(work, &kinds, jobs).await?);
    let command = match callbacks {
        None => Command::Enqueue { request, jobs },
        Some(it) => {
            Command::EnqueueBatch { request, jobs, callbacks: build(work, &kinds, it).await? }
        }
    };
    let (jobs, batch) = match work.submit(command).await? {
        Reply::Enqueued(jobs) => (jobs, None),
        Reply::Batch { id, jobs, callbacks } => ([jobs, callbacks].concat(), Some(id)),
        _ => return unexpected(),
    };
    Ok(Json(EnqueueReport { jobs, batch, warnings }))
}

async fn build(
    work: &Work,
    kinds: &[KindView],
    requests: Vec<JobRequest>,
) -> Result<Vec<NewJob>, Problem> {
    let mut jobs = Vec::with_capacity(requests.len());
    for request in requests {
        jobs.push(request.build(work, kinds).await?);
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

/// Lists a page of jobs, newest first.
///
/// A page can be short or empty although more jobs match. Continue until `next` is null.
#[utoipa::path(
    get, path = "/v1/jobs", tag = "jobs", operation_id = "jobs_list", security((), ("token" = [])),
    params(
        ("state" = Option<String>, Query, description = "States, separated by commas"),
        ("queue" = Option<String>, Query), ("kind" = Option<String>, Query),
        ("tag" = Option<String>, Query), ("tenant" = Option<String>, Query),
        ("args" = Option<String>, Query, description = "A JSON object of argument paths and their values, such as `{\"order\": 7, \"to.name\": \"Ada\"}`"),
        ("parent" = Option<u64>, Query, description = "Only the jobs of this workflow or batch"),
        ("workflows" = Option<bool>, Query, description = "`true`: only workflows"),
        ("after" = Option<u64>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 1,000; default 100"),
    ),
    responses((status = 200, body = JobPage), ReadErrors),
)]
pub(super) async fn list(State(app): State<Arc<App>>, uri: Uri) -> Result<Json<JobPage>, Problem> {
    let known = [
        "state",
        "queue",
        "kind",
        "tag",
        "tenant",
        "args",
        "parent",
        "workflows",
        "after",
        "limit",
    ];
    let params = Params::read(&uri, &known)?;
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
    if let Some(args) = params.get("args") {
        // The problem does not repeat the value, because arguments may be secret.
        let wanted = entries(args).map_err(|why| invalid(format!("args: {why}")))?;
        return search(&app, filter, &wanted, cursor, limit as usize).await.map(Json);
    }
    match query(&app, Query::List { filter, cursor, limit }).await? {
        QueryResult::List(page) => Ok(Json(page)),
        _ => unexpected(),
    }
}

/// Returns a page of the jobs that have all `wanted` arguments, each as a path and JSON text.
async fn search(
    app: &App,
    filter: JobFilter,
    wanted: &[(String, &str)],
    cursor: Option<u64>,
    limit: usize,
) -> Result<JobPage, Problem> {
    let QueryResult::List(mut page) =
        query(app, Query::List { filter, cursor, limit: u32::MAX }).await?
    else {
        return unexpected();
    };
    keep_matching(&mut page, wanted);
    if page.jobs.len() > limit {
        page.jobs.truncate(limit);
        page.next = page.jobs.last().map(|job| job.id);
    }
    Ok(page)
}

fn keep_matching(page: &mut JobPage, wanted: &[(String, &str)]) {
    let text = |json: &str| serde_json::from_str(json).unwrap_or_else(|_| json.to_owned());
    let wanted: Vec<(&str, String)> = wanted.iter().map(|it| (&*it.0, text(it.1))).collect();
    page.jobs.retain(|job| wanted.iter().all(|(path, value)| job.has_argument(path, value)));
}

/// Returns a job with its result, errors and journal, and can wait for it to end.
#[utoipa::path(
    get, path = "/v1/jobs/{id}", tag = "jobs", operation_id = "jobs_get", security((), ("token" = [])),
    params(
        ("id" = String, Path, description = "The id, or the kind and unique key as `KIND:KEY`"),
        ("wait_ms" = Option<u64>, Query, description = "The longest wait, at most 300,000. Check `job.state` afterwards"),
    ),
    responses((status = 200, body = JobDetail), ReadErrors),
)]
pub(super) async fn get(
    State(app): State<Arc<App>>,
    Path(job): Path<String>,
    uri: Uri,
) -> Result<Json<JobDetail>, Problem> {
    let wait_ms = Params::read(&uri, &["wait_ms"])?.number("wait_ms", &(0..=300_000))?;
    let (work, id) = locate(&app, &job).await?;
    if let Some(ms @ 1..) = wait_ms {
        let job = work.handle::<()>(id);
        // The query below reports the job's state, however the wait ends.
        drop(app.closing.run_until_cancelled(job.wait(Duration::from_millis(ms))).await);
    }
    match query(&app, Query::Job(id.into())).await? {
        QueryResult::Job(detail) => Ok(Json(*detail)),
        _ => unexpected(),
    }
}

/// Explains what a job waits for, with the limit, its key and the place in line.
#[utoipa::path(
    get, path = "/v1/jobs/{id}/why", tag = "jobs", operation_id = "jobs_why", security((), ("token" = [])),
    params(("id" = String, Path, description = "The id, or `KIND:KEY`")),
    responses((status = 200, body = Why), ReadErrors),
)]
pub(super) async fn why(
    State(app): State<Arc<App>>,
    Path(job): Path<String>,
    uri: Uri,
) -> Result<Json<Why>, Problem> {
    Params::read(&uri, &[])?;
    match query(&app, Query::Why(locate(&app, &job).await?.1)).await? {
        QueryResult::Why(why) => Ok(Json(why)),
        _ => unexpected(),
    }
}

/// Returns the last 16 KiB of output of each of a job's last ten tries, as plain text.
///
/// Output may hold secrets, so this needs a token that may change jobs. The output of an encrypted
/// kind is decrypted if this node has its key.
#[utoipa::path(
    get, path = "/v1/jobs/{id}/logs", tag = "jobs", operation_id = "jobs_logs", security(("token" = [])),
    params(("id" = String, Path, description = "The id, or `KIND:KEY`")),
    responses((status = 200, body = JobLogs), ReadErrors),
)]
pub(super) async fn logs(
    State(app): State<Arc<App>>,
    Path(job): Path<String>,
    uri: Uri,
) -> Result<Json<JobLogs>, Problem> {
    Params::read(&uri, &[])?;
    let (work, id) = locate(&app, &job).await?;
    Ok(Json(JobLogs { tries: Box::pin(work.handle::<()>(id).logs()).await? }))
}

/// Cancels unfinished jobs. A running job is stopped, and a workflow compensates its steps.
#[utoipa::path(
    post, path = "/v1/jobs/cancel", tag = "jobs", operation_id = "jobs_cancel", security(("token" = [])),
    request_body(content = Object, description = "`{\"ids\": [7, 8]}`, or the filters of `GET /v1/jobs` as fields, or `{\"all\": true}`"),
    responses((status = 200, body = ChangedJobs), JobWriteErrors),
)]
pub(super) async fn cancel(State(app): State<Arc<App>>, uri: Uri, body: WriteBody) -> Changed {
    act(&app, &uri, &body, Action::Cancel).await
}

/// Makes jobs available now, and resumes parked workflows.
///
/// A filter without `state` selects only retrying, parked and discarded jobs. A compensated
/// workflow starts again only by id. A completed or abandoned workflow needs a fork.
#[utoipa::path(
    post, path = "/v1/jobs/retry", tag = "jobs", operation_id = "jobs_retry", security(("token" = [])),
    params(("Idempotency-Key" = Option<String>, Header, description = "As for `POST /v1/jobs`")),
    request_body(content = Object, description = "As for `/v1/jobs/cancel`"),
    responses((status = 200, body = ChangedJobs), JobWriteErrors),
)]
pub(super) async fn retry(State(app): State<Arc<App>>, uri: Uri, body: WriteBody) -> Changed {
    act(&app, &uri, &body, Action::Retry).await
}

/// Deletes jobs that have ended, without archiving them.
#[utoipa::path(
    post, path = "/v1/jobs/delete", tag = "jobs", operation_id = "jobs_delete", security(("token" = [])),
    request_body(content = Object, description = "As for `/v1/jobs/cancel`"),
    responses((status = 200, body = ChangedJobs), JobWriteErrors),
)]
pub(super) async fn remove(State(app): State<Arc<App>>, uri: Uri, body: WriteBody) -> Changed {
    act(&app, &uri, &body, Action::Delete).await
}

type Changed = Result<Json<ChangedJobs>, Problem>;

/// Applies `action` page by page.
async fn act(app: &App, uri: &Uri, body: &WriteBody, action: Action) -> Changed {
    Params::read(uri, &[])?;
    let (mut jobs, wanted) = selection(&body.text, action).map_err(invalid)?;
    let mut changed = 0;
    let Some(work) = service_if_used(app).await else { return Ok(Json(ChangedJobs { changed })) };
    let key = body.request_key(work);
    let mut request = key.clone();
    loop {
        let next = match Box::pin(act_on_page(work, request, action, &jobs, &wanted)).await {
            Ok(Reply::Changed { count, next }) => {
                changed += count;
                next
            }
            Ok(_) => return unexpected(),
            Err(error) if changed == 0 => return Err(error.into()),
            Err(error) => {
                let detail = format!("interrupted after {changed} jobs were changed: {error}");
                return Err(WorkError::Store(StoreError::Unknown(detail)).into());
            }
        };
        let (Selection::Filter { cursor, .. }, Some(next)) = (&mut jobs, next) else {
            return Ok(Json(ChangedJobs { changed }));
        };
        *cursor = Some(next);
        request = format!("{next}/{key}");
    }
}

/// Applies `action` to those jobs of one page of `jobs` that have all `wanted` arguments.
async fn act_on_page(
    work: &Work,
    request: String,
    action: Action,
    jobs: &Selection,
    wanted: &[(String, &str)],
) -> Result<Reply, WorkError> {
    let (Selection::Filter { filter, cursor }, [_, ..]) = (jobs, wanted) else {
        return work.submit(Command::Act { request, action, jobs: jobs.clone() }).await;
    };
    // The engine does not parse arguments, so this node selects the jobs.
    let list = Query::List { filter: (**filter).clone(), cursor: *cursor, limit: u32::MAX };
    let QueryResult::List(mut page) = work.query(list).await? else { return Ok(Reply::Done) };
    keep_matching(&mut page, wanted);
    // As with any filter, a workflow that has run and ended does not start again.
    let is_kept = |job: &&JobView| {
        action != Action::Retry || !(job.workflow && job.token != 0 && job.state.is_ended())
    };
    let ids: Vec<u64> = page.jobs.iter().filter(is_kept).map(|job| job.id).collect();
    let unchanged = Reply::Changed { count: 0, next: page.next };
    if ids.is_empty() {
        return Ok(unchanged);
    }
    match work.submit(Command::Act { request, action, jobs: Selection::Ids(ids) }).await {
        Ok(Reply::Changed { count, .. }) => Ok(Reply::Changed { count, next: page.next }),
        // The only job of the page was removed after the listing.
        Err(WorkError::Refused(refusal)) if refusal.kind == RefusalKind::NotFound => Ok(unchanged),
        other => other,
    }
}

/// Streams the changes of all jobs, in order.
///
/// Events: `ready` once, then `change`. After a `gap` event, list the jobs again. A client can
/// resume with `Last-Event-ID` on any node that uses the same job store.
#[utoipa::path(
    get, path = "/v1/jobs-watch", tag = "jobs", operation_id = "jobs_watch", security((), ("token" = [])),
    params(
        ("from" = Option<u64>, Query, description = "Start after this event; default: the latest event"),
        ("Last-Event-ID" = Option<String>, Header, description = "The id of the last event seen"),
    ),
    responses((status = 200, description = "Server-Sent Events", content_type = "text/event-stream", body = JobEvent), ReadErrors),
)]
pub(super) async fn watch(
    State(app): State<Arc<App>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let from = Params::read(&uri, &["from"])?.number("from", &(0..=u64::MAX))?;
    let from = last_event_id(&headers, "an event number", |id| id.parse().ok())?.or(from);
    let mut stream = app.open_stream()?;
    let QueryResult::Events(page) = query(&app, Query::Events { after: None, limit: 1 }).await?
    else {
        return unexpected();
    };
    if from > Some(page.latest) {
        stream.frames.gap("restarted", None);
    }
    let after = from.unwrap_or(u64::MAX).min(page.latest);
    stream.frames.json("ready", Some(&after.to_string()), &ReadyReport { revision: after });
    Ok(stream.respond(JobEventSource { app, after }))
}

struct JobEventSource {
    app: Arc<App>,
    after: u64,
}

impl Source for JobEventSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        while frames.is_empty() {
            let Some(work) = service_if_used(&self.app).await else {
                tokio::time::sleep(UNUSED_CHECK_INTERVAL).await;
                continue;
            };
            let events = Query::Events { after: Some(self.after), limit: 1_000 };
            let page = match work.poll(events, POLL_WITHIN).await {
                Ok(QueryResult::Events(page)) => page,
                Ok(_) => return Next::Ended(End::new("closed", "the job store sent no events")),
                Err(error) => return Next::Ended(End::new("closed", error.to_string())),
            };
            if page.latest < self.after {
                // A poll may read a replica that is behind the query that opened the stream.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
            if page.gap {
                let last_missed = page.events.first().map_or(page.latest, |it| it.number - 1);
                frames.gap("forgotten", last_missed.checked_sub(self.after));
                self.after = last_missed;
            }
            for event in &page.events {
                frames.json("change", Some(&event.number.to_string()), event);
                self.after = event.number;
            }
        }
        Next::More
    }
}
