//! Routes for queues, kinds of jobs and cron entries.

use axum::{Json, extract::State};
use purlin_api::jobs::{self as api, CronChangeReport, CronReport, KindsReport, QueuesReport};
use purlin_core::{Advice, Outcome};
use purlin_handler::{Context, Module, Params, Problem, build, input::Path};
use purlin_work::{
    WorkCapability,
    engine::{Command, Query, QueryResult, QueueChange, QueueView, limits::DEFAULT_QUEUE},
};

use super::{WriteBody, invalid, not_found, query, unexpected, work_problem};
use crate::{
    fields::{entries, suggestion},
    requests::limit_changes,
};

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::ListQueues, _>(list)
        .serve::<api::ChangeQueue, _>(change)
        .serve::<api::ListKinds, _>(kinds)
        .serve::<api::ListCron, _>(cron)
        .serve::<api::ChangeCron, _>(change_cron)
}

async fn list(State(context): State<Context>) -> Result<Json<QueuesReport>, Problem> {
    let (_, store, _) = context.host().service::<WorkCapability>().parts();
    let (queues, store) = (queues(&context).await?, Some(store.to_string()));
    Ok(Json(build!(QueuesReport { queues, store })))
}

async fn change(
    State(context): State<Context>,
    Path((name, action)): Path<(String, String)>,
    params: Params,
    body: WriteBody,
) -> Result<Json<QueueView>, Problem> {
    let may_create = params.flag("create")?.unwrap_or(false);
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
    if !may_create && !is_queue_of_a_kind(&context, &name).await? {
        find(&context, &name).await?;
    }
    context
        .host()
        .service::<WorkCapability>()
        .start()
        .submit(Command::ChangeQueue { queue: name.clone(), changes })
        .await
        .map_err(work_problem)?;
    // The change is stored, so a failed read must not report it as not done.
    let queue = find(&context, &name).await;
    queue.map(Json).map_err(|problem| problem.with_outcome(Outcome::Unknown, &Advice::Retry))
}

async fn kinds(State(context): State<Context>) -> Result<Json<KindsReport>, Problem> {
    let QueryResult::Kinds(kinds) = query(&context, Query::Kinds).await? else {
        return unexpected();
    };
    Ok(Json(build!(KindsReport { kinds })))
}

async fn cron(State(context): State<Context>) -> Result<Json<CronReport>, Problem> {
    let QueryResult::Cron(cron) = query(&context, Query::Cron).await? else { return unexpected() };
    let mut duplicates = Vec::new();
    for entry in &cron {
        // The job may have been deleted since.
        if let Some((id, tick)) = entry.last_job.zip(entry.last_at)
            && let Ok(QueryResult::Job(it)) = query(&context, Query::Job(id.into())).await
            && it.job.cron_tick_at != Some(tick)
        {
            duplicates.push(entry.name.clone());
        }
    }
    Ok(Json(build!(CronReport { cron, duplicates })))
}

async fn change_cron(
    State(context): State<Context>,
    Path((name, action)): Path<(String, String)>,

    body: WriteBody,
) -> Result<Json<CronChangeReport>, Problem> {
    if !["run", "pause", "resume", "remove"].contains(&&*action) {
        let bound = "run, pause, resume or remove";
        let detail = format!("action must be {bound}, not {action:?}");
        return Err(Problem::bad_input("action", &action, bound, detail));
    }
    if !entries(body.text_or("{}")).map_err(invalid)?.is_empty() {
        return Err(invalid(format!("{action} takes no fields")));
    }
    let QueryResult::Cron(cron) = query(&context, Query::Cron).await? else { return unexpected() };
    let Some(entry) = cron.iter().find(|entry| entry.name == name) else {
        let names: Vec<&str> = cron.iter().map(|entry| &*entry.name).collect();
        let hint = suggestion(&name, &names);
        return Err(not_found(format!("cron entry {name:?} does not exist{hint}")));
    };
    let work = context.host().service::<WorkCapability>().start();
    let (next_at, job) = match &*action {
        "run" => (entry.next_at, Some(Box::pin(work.run_cron(&name)).await.map_err(work_problem)?)),
        "pause" => (Box::pin(work.pause_cron(&name)).await.map_err(work_problem)?.next_at, None),
        "resume" => (Box::pin(work.resume_cron(&name)).await.map_err(work_problem)?.next_at, None),
        _ => work.remove_cron(&name).await.map(|()| (None, None)).map_err(work_problem)?,
    };
    Ok(Json(build!(CronChangeReport { name, next_at, job })))
}

async fn queues(context: &Context) -> Result<Vec<QueueView>, Problem> {
    let QueryResult::Queues(queues) = query(context, Query::Queues).await? else {
        return unexpected();
    };
    Ok(queues)
}

/// Whether a registered kind names the queue. The engine may not list it before its first job.
async fn is_queue_of_a_kind(context: &Context, name: &str) -> Result<bool, Problem> {
    let QueryResult::Kinds(kinds) = query(context, Query::Kinds).await? else {
        return unexpected();
    };
    let mut specs = kinds.iter().filter_map(|kind| kind.spec.as_ref());
    Ok(specs.any(|spec| spec.queue.as_deref().unwrap_or(DEFAULT_QUEUE) == name))
}

async fn find(context: &Context, name: &str) -> Result<QueueView, Problem> {
    let mut queues = queues(context).await?;
    let names: Vec<&str> = queues.iter().map(|queue| &*queue.name).collect();
    match names.iter().position(|other| *other == name) {
        Some(at) => Ok(queues.swap_remove(at)),
        None => Err(not_found(format!(
            "queue {name:?} does not exist, and the option `create` is not set{}",
            suggestion(name, &names)
        ))),
    }
}
