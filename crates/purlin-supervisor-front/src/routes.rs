//! Routes for distributed supervisors: children, rebalancing and events.

use axum::{
    Json,
    extract::{FromRequestParts, State},
    http::{HeaderMap, StatusCode, request::Parts},
    response::Response,
};
use purlin_api::{
    programs::StoppedReport,
    supervisors as api,
    supervisors::{
        ChildEvent, ChildReport, ChildrenReport, MoveReport, PROGRAMS, PlanReport, RebalanceReport,
        SupervisorNode, SupervisorReport, SupervisorsReport,
    },
};
use purlin_core::{Advice, Outcome};
use purlin_handler::{
    Context, Module, Params, Problem,
    input::Path,
    page::{cut, limit},
    problem::absent,
    resume::follow,
};
use purlin_process::Restart;
use purlin_supervisor::{
    Cause, ChildInfo, Supervisor, SupervisorCapability, SupervisorError, core::Gate,
};

/// The maximum and the default number of moves in a plan.
const MOVES_MAX: usize = 100_000;
const MOVES: usize = 1_000;
/// The maximum number of past events that a new client may request.
const RECENT_MAX: u64 = 10_000;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::List, _>(list)
        .serve::<api::ListChildren, _>(children)
        .serve::<api::ReleaseChild, _>(release)
        .serve::<api::StopChild, _>(stop)
        .serve::<api::MoveChild, _>(move_child)
        .serve::<api::GetPlan, _>(plan)
        .serve::<api::Rebalance, _>(rebalance)
        .serve::<api::Pause, _>(pause)
        .serve::<api::Resume, _>(resume)
        .serve::<api::Watch, _>(events)
}

async fn list(State(context): State<Context>) -> Result<Json<SupervisorsReport>, Problem> {
    let all = context.host().service::<SupervisorCapability>();
    let known = all.names().into_iter().filter_map(|name| all.get(&name).ok());
    Ok(Json(SupervisorsReport { supervisors: known.map(|it| report(&it)).collect() }))
}

fn report(supervisor: &Supervisor) -> SupervisorReport {
    let node = |(node, children): (purlin_core::NodeId, usize)| SupervisorNode {
        node: node.name.to_string(),
        children: children as u64,
    };
    let (gate, gate_reason) = match supervisor.gate() {
        Gate::Open => ("open", None),
        Gate::Waiting => ("waiting", None),
        Gate::Shut(why) => ("shut", Some(why.to_string())),
    };
    SupervisorReport {
        name: supervisor.name().to_owned(),
        children: supervisor.count() as u64,
        nodes: supervisor.counts().into_iter().map(node).collect(),
        planner: supervisor.planner().map(|node| node.name.to_string()),
        paused: supervisor.is_paused(),
        pending_moves: supervisor.pending_moves() as u64,
        gate: gate.to_owned(),
        gate_reason,
    }
}

async fn children(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<ChildrenReport>, Problem> {
    let supervisor = known(&context, &name)?;
    let limit = limit(&params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let mut found = supervisor.list(prefix, params.get("after"), limit + 1);
    let next = cut(&mut found, limit).map(|last| last.child.id.to_string());
    let children = found.iter().map(|it| ChildReport::of(&it.child, &it.status));
    let children = children.map(|report| with_program_token(&context, &name, report));
    let children = futures_util::future::join_all(children).await;
    Ok(Json(ChildrenReport { count: supervisor.count() as u64, children, next }))
}

purlin_handler::event_reader!(
    ChildEvents(purlin_supervisor::events::Events),
    purlin_supervisor::events::RecordedEvent,
    revision
);

#[cfg(not(feature = "programs"))]
fn with_program_token(
    _: &Context,
    _: &str,
    report: ChildReport,
) -> std::future::Ready<ChildReport> {
    std::future::ready(report)
}

/// Replaces the token of a singleton program with that of its lease, which the program has.
#[cfg(feature = "programs")]
async fn with_program_token(
    context: &Context,
    supervisor: &str,
    mut report: ChildReport,
) -> ChildReport {
    let programs = context.host().service::<purlin_programs::ProgramsCapability>();
    if supervisor == PROGRAMS
        && let Some(program) = programs.which(&report.id)
        && let Some(token) = programs.fence(&program).await
    {
        report.fence = token;
    }
    report
}

async fn release(
    SupervisorPath(supervisor): SupervisorPath,
    Path((_name, id)): Path<(String, String)>,
) -> Result<Json<ChildReport>, Problem> {
    let state = child(&supervisor, &id)?.state();
    supervisor.release(&id).map_err(|error| not_released(&id, state, &error))?;
    let released = supervisor.which(&id).zip(supervisor.status(&id));
    let (child, status) = released.ok_or_else(|| absent("child", &id))?;
    Ok(Json(ChildReport::of(&child, &status)))
}

async fn stop(
    #[cfg(feature = "programs")] State(context): State<Context>,
    SupervisorPath(supervisor): SupervisorPath,
    Path((_name, id)): Path<(String, String)>,
) -> Result<Json<StoppedReport>, Problem> {
    let before = supervisor.which(&id);
    // A program may need its grace period to exit, which only `Programs::stop` allows for.
    let stopped = match supervisor.name() {
        #[cfg(feature = "programs")]
        PROGRAMS => context.host().service::<purlin_programs::ProgramsCapability>().stop(&id).await,
        _ => supervisor.stop_child(&id).await,
    };
    let stopped = stopped.map_err(|error| match error {
        SupervisorError::Absent(_) => absent("child", &id),
        error => refused(supervisor.name(), &error),
    })?;
    Ok(Json(StoppedReport::of(before.as_ref(), stopped)))
}

async fn move_child(
    State(context): State<Context>,
    Path((name, id)): Path<(String, String)>,
    params: Params,
) -> Result<Json<MoveReport>, Problem> {
    let supervisor = known(&context, &name)?;
    let child = child(&supervisor, &id)?;
    let hosts = supervisor.hosts(&child.kind);
    let wanted = params.get("to").unwrap_or_default();
    let incarnations = hosts.iter().filter(|host| host.name.as_str() == wanted);
    let to = incarnations.max_by_key(|host| host.incarnation).ok_or_else(|| {
        let names: Vec<&str> = hosts.iter().map(|host| host.name.as_str()).collect();
        let bound = format!("a node that runs children of this kind: {}", names.join(", "));
        let detail = format!("node {wanted:?} does not run children of kind {:?}", child.kind);
        Problem::bad_input("to", wanted, &bound, detail)
    })?;
    if supervisor.name() == PROGRAMS && child.options.restart == Restart::Temporary {
        let detail =
            format!("cannot move program {id:?}: `restart` is `never`, and a move restarts it");
        let title = "The program runs once";
        return Err(Problem::new(StatusCode::CONFLICT, "runs_once", title, detail)
            .with_outcome(Outcome::NotDone, &Advice::GiveUp));
    }
    let Some(from) = child.node().filter(|_| child.pid().is_some()) else {
        let detail =
            format!("child {id:?} is {}: only a running child can be moved", child.state());
        let title = "The child is not running";
        return Err(Problem::new(StatusCode::CONFLICT, "not_running", title, detail)
            .with_outcome(Outcome::NotDone, &Advice::Retry));
    };
    let has_arrived = from == to
        || supervisor.move_child(&id, to).await.map_err(|error| refused(&name, &error))?;
    if !has_arrived {
        let detail = format!("the move of child {id:?} to {to} is unconfirmed; check its events");
        let title = "The outcome of the move is unknown";
        // The source node may have replied too late and may still be moving the child.
        return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, "not_moved", title, detail)
            .with_outcome(Outcome::Unknown, &Advice::Retry));
    }
    let (from, to) = (from.name.to_string(), to.name.to_string());
    Ok(Json(MoveReport { id, from, to, why: Cause::Asked.to_string() }))
}

async fn plan(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<PlanReport>, Problem> {
    let limit = params.number("limit", &(1..=MOVES_MAX))?.unwrap_or(MOVES);
    let mut moves = known(&context, &name)?.plan(limit + 1);
    let truncated = cut(&mut moves, limit).is_some();
    Ok(Json(PlanReport { moves: moves.iter().map(MoveReport::from).collect(), truncated }))
}

async fn rebalance(
    SupervisorPath(supervisor): SupervisorPath,
) -> (StatusCode, Json<RebalanceReport>) {
    let (moves, paused) = (supervisor.rebalance() as u64, supervisor.is_paused());
    (StatusCode::ACCEPTED, Json(RebalanceReport { moves, paused }))
}

async fn pause(
    SupervisorPath(supervisor): SupervisorPath,
) -> Result<Json<SupervisorReport>, Problem> {
    supervisor.pause().map_err(|error| refused(supervisor.name(), &error))?;
    Ok(Json(report(&supervisor)))
}

async fn resume(
    SupervisorPath(supervisor): SupervisorPath,
) -> Result<Json<SupervisorReport>, Problem> {
    supervisor.resume().map_err(|error| refused(supervisor.name(), &error))?;
    Ok(Json(report(&supervisor)))
}

async fn events(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let recent = params.number("recent", &(0..=RECENT_MAX))?.unwrap_or(0);
    let supervisor = known(&context, &name)?;
    let last = supervisor.events().revision();
    let events = |after| supervisor.events_after(after);
    follow(
        &context,
        &headers,
        last.saturating_sub(recent)..=last,
        |after| ChildEvents(events(after)),
        |frames, id, happened| {
            frames.json("child", Some(id), &ChildEvent::from(happened));
        },
    )
}

/// Extracts the supervisor named in the path.
pub(super) struct SupervisorPath(Supervisor);

impl FromRequestParts<Context> for SupervisorPath {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, context: &Context) -> Result<Self, Problem> {
        known(context, &Params::of(&parts.uri, &parts.extensions)?.path("name")?).map(Self)
    }
}

/// Returns the supervisor `name` if it exists. Never creates one.
fn known(context: &Context, name: &str) -> Result<Supervisor, Problem> {
    let all = context.host().service::<SupervisorCapability>();
    if !all.names().iter().any(|known| **known == *name) {
        return Err(absent("supervisor", name));
    }
    all.get(name).map_err(|error| refused(name, &error))
}

fn child(supervisor: &Supervisor, id: &str) -> Result<ChildInfo, Problem> {
    supervisor.which(id).ok_or_else(|| absent("child", id))
}

/// Converts a failed release to a problem. `state` is the child's state before the attempt.
fn not_released(id: &str, state: &str, error: &SupervisorError) -> Problem {
    match error {
        SupervisorError::Absent(_) => absent("child", id),
        _ if matches!(state, "quarantined" | "interrupted") => {
            let title = "No node is available to start the child";
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, "not_now", title, error.to_string())
                .with_outcome(Outcome::NotDone, &Advice::Retry)
        }
        _ => {
            let detail = format!("child {id:?} is {state}, not quarantined or interrupted");
            let title = "The child is not in quarantine";
            Problem::new(StatusCode::CONFLICT, "not_quarantined", title, detail)
        }
    }
}

fn refused(name: &str, error: &SupervisorError) -> Problem {
    let bound = "a supervisor that this node can write to";
    Problem::bad_input("supervisor", name, bound, error.to_string())
        .with_outcome(Outcome::NotDone, &Advice::GiveUp)
}
