//! Routes for queues, kinds of jobs and cron entries.

use std::sync::Arc;

use axum::{Json, extract::State, http::Uri};
use purlin::work::engine::{
    Command, CronView, KindView, Query, QueryResult, QueueChange, QueueView, limits::DEFAULT_QUEUE,
};
use purlin_core::{Advice, Outcome};
use serde::Serialize;
use utoipa::ToSchema;

use crate::{
    app::App,
    input::{Params, Path},
    problem::{JobWriteErrors, Problem, ReadErrors},
    work::{
        WriteBody,
        fields::{entries, suggestion},
        invalid, not_found, query,
        requests::limit_changes,
        unexpected,
    },
};

/// The queues, in order of name.
#[derive(Serialize, ToSchema)]
pub(super) struct QueuesReport {
    queues: Vec<QueueView>,
}

/// The kinds of jobs, in order of name.
#[derive(Serialize, ToSchema)]
pub(super) struct KindsReport {
    kinds: Vec<KindView>,
}

/// The cron entries, in order of name.
#[derive(Serialize, ToSchema)]
pub(super) struct CronReport {
    cron: Vec<CronView>,
}

/// The result of an action on a cron entry.
#[derive(Serialize, ToSchema)]
pub(super) struct CronChangeReport {
    /// The entry's name.
    name: String,
    /// The next tick. Null if the entry is paused or removed.
    next_at: Option<u64>,
    /// The job that `run` enqueued, or the existing job of which it was a duplicate.
    job: Option<u64>,
}

/// Lists the queues with their limits, job counts and nodes.
#[utoipa::path(
    get, path = "/v1/queues", tag = "jobs", operation_id = "queues_list", security((), ("token" = [])),
    responses((status = 200, body = QueuesReport), ReadErrors),
)]
pub(super) async fn list(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<QueuesReport>, Problem> {
    Params::read(&uri, &[])?;
    Ok(Json(QueuesReport { queues: queues(&app).await? }))
}

/// Pauses, resumes, drains or scales a queue on all nodes. Safe to repeat.
///
/// `pause` starts no more jobs. `drain` refuses new jobs and runs the stored ones. `resume` ends
/// both. `scale` sets limits.
#[utoipa::path(
    post, path = "/v1/queues/{name}/{action}", tag = "jobs", operation_id = "queues_change", security(("token" = [])),
    params(
        ("name" = String, Path),
        ("action" = String, Path, description = "`pause`, `resume`, `drain` or `scale`"),
        ("create" = Option<bool>, Query, description = "`true`: create the queue if it does not exist"),
    ),
    request_body(content = Option<Object>, description = "Only for `scale`: the numbers `local_limit`, `global_limit` and `tenant_limit`; `rate` and `tenant_rate`, such as `10/s`; `weights` by tenant. `null` removes a limit"),
    responses((status = 200, body = QueueView), JobWriteErrors),
)]
pub(super) async fn change(
    State(app): State<Arc<App>>,
    Path((name, action)): Path<(String, String)>,
    uri: Uri,
    body: WriteBody,
) -> Result<Json<QueueView>, Problem> {
    let may_create = Params::read(&uri, &["create"])?.flag("create")?.unwrap_or(false);
    let json = body.text_or("{}");
    let changes = match &*action {
        "pause" => vec![QueueChange::Pause],
        "resume" => vec![QueueChange::Resume],
        "drain" => vec![QueueChange::Drain],
        "scale" => limit_changes(json).map_err(invalid)?,
        _ => {
            let bound = "pause, resume, drain or scale";
            let detail = format!("action must be {bound}, not {action:?}");
            return Err(Problem::bad_input("action", &action, bound, detail));
        }
    };
    if action != "scale" && !entries(json).map_err(invalid)?.is_empty() {
        return Err(invalid(format!("{action} takes no fields: set limits with scale")));
    }
    if !may_create && !is_queue_of_a_kind(&app, &name).await? {
        find(&app, &name).await?;
    }
    app.host.node().jobs().submit(Command::ChangeQueue { queue: name.clone(), changes }).await?;
    // The change is stored, so a failed read must not report it as not done.
    let queue = find(&app, &name).await;
    queue.map(Json).map_err(|problem| problem.with_outcome(Outcome::Unknown, &Advice::Retry))
}

/// Lists the kinds of jobs and workflows, with their defaults and the nodes that run them.
#[utoipa::path(
    get, path = "/v1/job-kinds", tag = "jobs", operation_id = "jobs_kinds", security((), ("token" = [])),
    responses((status = 200, body = KindsReport), ReadErrors),
)]
pub(super) async fn kinds(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<KindsReport>, Problem> {
    Params::read(&uri, &[])?;
    let QueryResult::Kinds(kinds) = query(&app, Query::Kinds).await? else { return unexpected() };
    Ok(Json(KindsReport { kinds }))
}

/// Lists the cron entries in plain words, with their next runs.
#[utoipa::path(
    get, path = "/v1/cron", tag = "jobs", operation_id = "cron_list", security((), ("token" = [])),
    responses((status = 200, body = CronReport), ReadErrors),
)]
pub(super) async fn cron(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<CronReport>, Problem> {
    Params::read(&uri, &[])?;
    let QueryResult::Cron(cron) = query(&app, Query::Cron).await? else { return unexpected() };
    Ok(Json(CronReport { cron }))
}

/// Runs, pauses, resumes or removes a cron entry.
///
/// `run` enqueues the entry's job now, again with each request. `pause` lasts across restarts.
/// `resume` continues with the next tick. After `remove`, a node that still defines the entry adds
/// it again when it starts.
#[utoipa::path(
    post, path = "/v1/cron/{name}/{action}", tag = "jobs", operation_id = "cron_change", security(("token" = [])),
    params(
        ("name" = String, Path),
        ("action" = String, Path, description = "`run`, `pause`, `resume` or `remove`"),
    ),
    responses((status = 200, body = CronChangeReport), JobWriteErrors),
)]
pub(super) async fn change_cron(
    State(app): State<Arc<App>>,
    Path((name, action)): Path<(String, String)>,
    uri: Uri,
    body: WriteBody,
) -> Result<Json<CronChangeReport>, Problem> {
    Params::read(&uri, &[])?;
    if !["run", "pause", "resume", "remove"].contains(&&*action) {
        let bound = "run, pause, resume or remove";
        let detail = format!("action must be {bound}, not {action:?}");
        return Err(Problem::bad_input("action", &action, bound, detail));
    }
    if !entries(body.text_or("{}")).map_err(invalid)?.is_empty() {
        return Err(invalid(format!("{action} takes no fields")));
    }
    let QueryResult::Cron(cron) = query(&app, Query::Cron).await? else { return unexpected() };
    let Some(entry) = cron.iter().find(|entry| entry.name == name) else {
        let names: Vec<&str> = cron.iter().map(|entry| &*entry.name).collect();
        let hint = suggestion(&name, &names);
        return Err(not_found(format!("cron entry {name:?} does not exist{hint}")));
    };
    let work = app.host.node().jobs();
    let (next_at, job) = match &*action {
        "run" => (entry.next_at, Some(Box::pin(work.run_cron(&name)).await?)),
        "pause" => (Box::pin(work.pause_cron(&name)).await?.next_at, None),
        "resume" => (Box::pin(work.resume_cron(&name)).await?.next_at, None),
        _ => work.remove_cron(&name).await.map(|()| (None, None))?,
    };
    Ok(Json(CronChangeReport { name, next_at, job }))
}

async fn queues(app: &App) -> Result<Vec<QueueView>, Problem> {
    let QueryResult::Queues(queues) = query(app, Query::Queues).await? else { return unexpected() };
    Ok(queues)
}

/// Whether a registered kind names the queue. The engine may not list it before its first job.
async fn is_queue_of_a_kind(app: &App, name: &str) -> Result<bool, Problem> {
    let QueryResult::Kinds(kinds) = query(app, Query::Kinds).await? else { return unexpected() };
    let mut specs = kinds.iter().filter_map(|kind| kind.spec.as_ref());
    Ok(specs.any(|spec| spec.queue.as_deref().unwrap_or(DEFAULT_QUEUE) == name))
}

async fn find(app: &App, name: &str) -> Result<QueueView, Problem> {
    let mut queues = queues(app).await?;
    let names: Vec<&str> = queues.iter().map(|queue| &*queue.name).collect();
    match names.iter().position(|other| *other == name) {
        Some(at) => Ok(queues.swap_remove(at)),
        None => Err(not_found(format!(
            "queue {name:?} does not exist, and the option `create` is not set{}",
            suggestion(name, &names)
        ))),
    }
}
