//! Locks and elections for clients that renew their leases themselves.

use std::time::Duration;

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, StatusCode},
    response::Response,
};
use bytes::Bytes;
use purlin_api::{
    locks::{
        self as api, ClaimReport, ElectionReport, ElectionsReport, GrantReport, LeaderReport,
        LockReport, LocksReport, ReleasedReport,
    },
    streams::End,
    text_or_base64,
};
use purlin_consensus::ReadError;
use purlin_coordination::{
    client::{Leader, LockOptions, Observer},
    machine::{Claimant, Claimants, Kind, Mode, Resource, limits},
};
use purlin_core::{Advice, Outcome};
use purlin_handler::{
    Context, Module, Params, Problem,
    input::{Path, value},
    problem::absent,
    sse::{Frames, Next, Source},
};

use crate::{
    problems::{coordinator, lease_ended, lock_problem, read_problem, request_problem},
    reserved,
    space::Space,
};

/// The default time to live of a lease.
const TTL: Duration = Duration::from_secs(10);
/// The longest that a request may wait in a queue. To wait longer, the client retries.
const WAIT_MS_MAX: u64 = 10 * 60 * 1000;
/// How long a lock's group has to answer once this node counts as cut off.
const MAJORITY_WITHIN: Duration = Duration::from_secs(1);
/// The maximum number of locks or elections per page.
const PAGE_MAX: usize = 1_000;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::Acquire, _>(acquire)
        .serve::<api::Renew, _>(renew)
        .serve::<api::Release, _>(release)
        .serve::<api::Get, _>(get)
        .serve::<api::List, _>(list)
        .serve::<api::ListElections, _>(elections)
        .serve::<api::Campaign, _>(campaign)
        .serve::<api::RenewLeadership, _>(renew_leadership)
        .serve::<api::Resign, _>(resign)
        .serve::<api::Observe, _>(observe)
}

async fn acquire(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<GrantReport>, Problem> {
    reserved::check_lock(context.host(), &name)?;
    let space = Space::of(&context, &params).await?;
    let (name, options) = (&name, &options(&params, Bytes::new())?);
    let is_shared = match params.get("mode") {
        None | Some("exclusive") => false,
        Some("shared") => true,
        Some(other) => {
            let detail = format!("mode must be exclusive or shared, not {other:?}");
            return Err(Problem::bad_input("mode", other, "exclusive or shared", detail));
        }
    };
    let claim = space.on(name, |it| async move {
        match is_shared {
            true => it.locks().lock_shared(name, options.clone()).await,
            false => it.locks().lock(name, options.clone()).await,
        }
    });
    let guard = context.unless_cut_off(claim, || check_majority(&space, name, options)).await?;
    Ok(Json(detach(guard.map_err(|error| lock_problem(&error))?)))
}

/// Ends a claim that waits, unless the group that has `name` answers. The claim expires with its lease.
async fn check_majority(space: &Space, name: &str, options: &LockOptions) -> Result<(), Problem> {
    let read = space.on(name, |it| async move { it.locks().held(name).await });
    if options.wait == Some(Duration::ZERO)
        || matches!(tokio::time::timeout(MAJORITY_WITHIN, read).await, Ok(Ok(_)))
    {
        return Ok(());
    }
    let detail = format!("this node reaches no majority, so it has stopped waiting for {name:?}");
    let problem = Problem::new(StatusCode::SERVICE_UNAVAILABLE, "no_quorum", "No majority", detail);
    Err(problem.with_outcome(Outcome::NotDone, &Advice::Retry))
}

fn options(params: &Params, value: Bytes) -> Result<LockOptions, Problem> {
    let (least, most) = limits::TTL_MS;
    let ttl = params.number("ttl_ms", &(least..=most))?.map_or(TTL, Duration::from_millis);
    let wait = params.number("wait_ms", &(0..=WAIT_MS_MAX))?.unwrap_or(0);
    let owner = params.get("owner").unwrap_or_default().to_owned();
    Ok(LockOptions { ttl, wait: Some(Duration::from_millis(wait)), owner, value })
}

/// Stops renewing the lease without releasing it. The client renews it from now on.
fn detach(guard: purlin_coordination::client::Guard) -> GrantReport {
    let expires_in_ms = u64::try_from(guard.remaining().as_millis()).unwrap_or(u64::MAX);
    let (token, lease) = (guard.token(), guard.lease().to_string());
    guard.leave();
    GrantReport { token, lease, expires_in_ms }
}

async fn renew(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<GrantReport>, Problem> {
    reserved::check_lock(context.host(), &name)?;
    renew_claim(&context, Resource::new(Kind::Lock, &name), &params).await
}

async fn renew_claim(
    context: &Context,
    resource: Resource,
    params: &Params,
) -> Result<Json<GrantReport>, Problem> {
    let lease = lease(params)?;
    let (space, resource) = (Space::of(context, params).await?, &resource);
    let renewed =
        space.on(&resource.name, |it| async move { it.renew_claim(resource, lease).await }).await;
    match renewed.map_err(|error| request_problem(&error))? {
        Some((token, ttl)) => {
            let expires_in_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            Ok(Json(GrantReport { token, lease: lease.to_string(), expires_in_ms }))
        }
        // A holder that is told that its lease has ended must stop at once.
        None if outlasts_reshard(&space, &resource.name, lease).await => {
            let detail =
                format!("lease {lease} cannot be renewed after a re-shard, and will expire");
            let problem =
                Problem::new(StatusCode::SERVICE_UNAVAILABLE, "resharded", "Not renewed", detail);
            Err(problem.with_outcome(Outcome::NotDone, &Advice::GiveUp))
        }
        None => Err(lease_ended(&format!("lease {lease} no longer holds {:?}", resource.name))),
    }
}

/// Whether `lease` still holds the lock `name`, which a re-shard has copied.
async fn outlasts_reshard(space: &Space, name: &str, lease: u64) -> bool {
    let Space::Sharded(store) = space else { return false };
    let held = Box::pin(store.on(name, |it| async move { it.locks().held(name).await })).await;
    held.ok()
        .flatten()
        .is_some_and(|it| it.holders.iter().any(|holder| holder.claim.lease == lease))
}

fn lease(params: &Params) -> Result<u64, Problem> {
    match params.number("lease", &(1..=u64::MAX))? {
        Some(lease) => Ok(lease),
        None => Err(Problem::bad_input("lease", "", "the lease of the grant", "lease is missing")),
    }
}

async fn release(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<ReleasedReport>, Problem> {
    reserved::check_lock(context.host(), &name)?;
    release_claim(&context, Resource::new(Kind::Lock, &name), &params).await
}

async fn release_claim(
    context: &Context,
    resource: Resource,
    params: &Params,
) -> Result<Json<ReleasedReport>, Problem> {
    let lease = lease(params)?;
    let (space, resource) = (Space::of(context, params).await?, &resource);
    let released =
        space.on(&resource.name, |it| async move { it.release_claim(resource, lease).await }).await;
    Ok(Json(ReleasedReport { released: released.map_err(|error| request_problem(&error))? }))
}

async fn get(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<LockReport>, Problem> {
    let (space, name) = (Space::of(&context, &params).await?, &name);
    let found = space.on(name, |it| async move { it.locks().held(name).await }).await;
    let found = found.map_err(|error| request_problem(&error))?;
    found.as_ref().map(report).map(Json).ok_or_else(|| absent("lock", name))
}

async fn list(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<LocksReport>, Problem> {
    let (locks, next) = all_claimants(&context, &params, Kind::Lock).await?;
    Ok(Json(LocksReport { locks: locks.iter().map(report).collect(), next }))
}

/// Returns a page of locks or elections, and the cursor of the next page.
async fn all_claimants(
    context: &Context,
    params: &Params,
    kind: Kind,
) -> Result<(Vec<Claimants>, Option<String>), Problem> {
    let limit = params.number("limit", &(1..=PAGE_MAX))?.unwrap_or(PAGE_MAX);
    let page = coordinator(context.host())?.all_claimants(kind, params.get("after"), limit).await;
    let (all, has_more) = page.map_err(|error| read_problem(&error))?;
    let next = all.last().filter(|_| has_more).map(|last| last.name.clone());
    Ok((all, next))
}

fn report(claimants: &Claimants) -> LockReport {
    LockReport {
        name: claimants.name.clone(),
        holders: claimants.holders.iter().map(claim).collect(),
        queue: claimants.queue.iter().map(claim).collect(),
        waiting: claimants.waiting,
    }
}

fn claim(claimant: &Claimant) -> ClaimReport {
    let mode = match claimant.claim.mode {
        Mode::Exclusive => "exclusive",
        Mode::Shared => "shared",
        Mode::Permits { .. } => "permits",
    };
    let token = claimant.claim.token;
    ClaimReport {
        owner: claimant.owner.clone(),
        token: (token > 0).then_some(token),
        mode: mode.to_owned(),
        lease: claimant.claim.lease.to_string(),
        expires_in_ms: claimant.left_ms,
    }
}

async fn elections(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<ElectionsReport>, Problem> {
    let (all, next) = all_claimants(&context, &params, Kind::Election).await?;
    let election = |it: &Claimants| {
        let leader = it.holders.first().map(|leader| Leader {
            token: leader.claim.token,
            owner: leader.owner.clone(),
            value: leader.claim.value.clone(),
        });
        ElectionReport {
            name: it.name.clone(),
            leader: leader_report(leader),
            candidates: it.queue.iter().map(claim).collect(),
            standing: it.waiting,
        }
    };
    Ok(Json(ElectionsReport { elections: all.iter().map(election).collect(), next }))
}

async fn campaign(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<GrantReport>, Problem> {
    let value = value(&context, &headers, body).await?;
    let main = coordinator(context.host())?;
    let (elections, space) = (main.elections(), Space::Main(main.clone()));
    let options = options(&params, value)?;
    let claim = elections.campaign(&name, options.clone());
    let elected = context.unless_cut_off(claim, || check_majority(&space, &name, &options)).await?;
    Ok(Json(detach(elected.map_err(|error| lock_problem(&error))?.into_guard())))
}

async fn renew_leadership(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<GrantReport>, Problem> {
    renew_claim(&context, Resource::new(Kind::Election, &name), &params).await
}

async fn resign(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<ReleasedReport>, Problem> {
    release_claim(&context, Resource::new(Kind::Election, &name), &params).await
}

async fn observe(
    State(context): State<Context>,
    Path(name): Path<String>,
) -> Result<Response, Problem> {
    let stream = context.open_main_stream()?;
    let observer = coordinator(context.host())?.elections().observe(&name);
    Ok(stream.respond(LeaderSource { observer }))
}

struct LeaderSource {
    observer: Observer,
}

impl Source for LeaderSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        let next: Result<Option<Leader>, ReadError> = self.observer.next().await;
        match next {
            Ok(leader) => {
                let id = leader.as_ref().map(|leader| leader.token.to_string());
                frames.json("change", id.as_deref(), &leader_report(leader));
                Next::More
            }
            Err(error) => Next::Ended(End::new("closed", error.to_string())),
        }
    }
}

fn leader_report(leader: Option<Leader>) -> LeaderReport {
    let Some(leader) = leader else {
        return LeaderReport { token: None, owner: None, value: None, value_base64: None };
    };
    let (value, value_base64) = text_or_base64(&leader.value);
    LeaderReport { token: Some(leader.token), owner: Some(leader.owner), value, value_base64 }
}
