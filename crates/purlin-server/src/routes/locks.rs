//! Locks and elections for clients that renew their leases themselves.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, Uri},
    response::Response,
};
use bytes::Bytes;
use purlin::{
    consensus::ReadError,
    coordination::{
        client::{Leader, LockOptions, Observer},
        machine::{Claimant, Claimants, Kind, Mode, Resource, limits},
    },
};

use super::state::value;
use crate::{
    app::App,
    coordination::{lease_ended, lock_problem, read_problem, request_problem},
    input::{Params, Path},
    problem::{CoordinationReadErrors, CoordinationWriteErrors, Problem},
    reserved,
    shapes::{
        Binary, ClaimReport, ElectionReport, ElectionsReport, End, GrantReport, LeaderReport,
        LockReport, LocksReport, ReleasedReport,
    },
    sse::{Frames, Next, Source},
    state::{absent, text_or_base64},
};

/// The default time to live of a lease.
const TTL: Duration = Duration::from_secs(10);
/// The longest that a request may wait in a queue. To wait longer, the client retries.
const WAIT_MS_MAX: u64 = 10 * 60 * 1000;
/// The maximum number of locks or elections per page.
const PAGE_MAX: usize = 1_000;

/// Acquires a lock, waiting in its queue for up to `wait_ms`.
///
/// The client must renew the lease well before `expires_in_ms` has elapsed, and stop the protected
/// work if it cannot. While the request waits, the node renews the lease. If the client
/// disconnects, the request is removed from the queue.
#[utoipa::path(
    post, path = "/v1/locks/{name}", tag = "locks", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 256 bytes"),
        ("mode" = Option<String>, Query, description = "`exclusive` (default) or `shared`"),
        ("ttl_ms" = Option<u64>, Query, description = "Lease duration in milliseconds, from 100 ms to 30 days; default 10,000"),
        ("wait_ms" = Option<u64>, Query, description = "How long to wait: 0 (default) to 600,000"),
        ("owner" = Option<String>, Query, description = "A display name for the client, at most 256 bytes"),
    ),
    responses((status = 200, body = GrantReport), CoordinationWriteErrors),
)]
pub(super) async fn acquire(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    uri: Uri,
) -> Result<Json<GrantReport>, Problem> {
    let params = Params::read(&uri, &["mode", "ttl_ms", "wait_ms", "owner"])?;
    reserved::check_lock(&name)?;
    let locks = app.host.coordinator()?.locks();
    let options = options(&params, Bytes::new())?;
    let guard = match params.get("mode") {
        None | Some("exclusive") => locks.lock(&name, options).await,
        Some("shared") => locks.lock_shared(&name, options).await,
        Some(other) => {
            let detail = format!("mode must be exclusive or shared, not {other:?}");
            return Err(Problem::bad_input("mode", other, "exclusive or shared", detail));
        }
    };
    Ok(Json(detach(guard.map_err(|error| lock_problem(&error))?)))
}

fn options(params: &Params, value: Bytes) -> Result<LockOptions, Problem> {
    let (least, most) = limits::TTL_MS;
    let ttl = params.number("ttl_ms", &(least..=most))?.map_or(TTL, Duration::from_millis);
    let wait = params.number("wait_ms", &(0..=WAIT_MS_MAX))?.unwrap_or(0);
    let owner = params.get("owner").unwrap_or_default().to_owned();
    Ok(LockOptions { ttl, wait: Some(Duration::from_millis(wait)), owner, value })
}

/// Stops renewing the lease without releasing it. The client renews it from now on.
fn detach(guard: purlin::coordination::client::Guard) -> GrantReport {
    let expires_in_ms = u64::try_from(guard.remaining().as_millis()).unwrap_or(u64::MAX);
    let (token, lease) = (guard.token(), guard.lease().to_string());
    guard.leave();
    GrantReport { token, lease, expires_in_ms }
}

/// Renews a lock's lease for its full time to live, counted from now.
#[utoipa::path(
    post, path = "/v1/locks/{name}/renew", tag = "locks", operation_id = "locks_renew", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "The lock"),
        ("lease" = String, Query, description = "The lease of the grant"),
    ),
    responses(
        (status = 200, body = GrantReport),
        (status = 410, description = "The lease has ended: stop the protected work", body = crate::problem::ProblemDocument, content_type = "application/problem+json"),
        CoordinationWriteErrors,
    ),
)]
pub(super) async fn renew(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    uri: Uri,
) -> Result<Json<GrantReport>, Problem> {
    reserved::check_lock(&name)?;
    renew_claim(&app, Resource::new(Kind::Lock, &name), &uri).await
}

async fn renew_claim(
    app: &App,
    resource: Resource,
    uri: &Uri,
) -> Result<Json<GrantReport>, Problem> {
    let params = Params::read(uri, &["lease"])?;
    let lease = lease(&params)?;
    let coordinator = app.host.coordinator()?;
    let renewed = coordinator.renew_claim(&resource, lease).await;
    match renewed.map_err(|error| request_problem(&error))? {
        Some((token, ttl)) => {
            let expires_in_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            Ok(Json(GrantReport { token, lease: lease.to_string(), expires_in_ms }))
        }
        None => Err(lease_ended(&format!("lease {lease} no longer holds {:?}", resource.name))),
    }
}

fn lease(params: &Params) -> Result<u64, Problem> {
    match params.number("lease", &(1..=u64::MAX))? {
        Some(lease) => Ok(lease),
        None => Err(Problem::bad_input("lease", "", "the lease of the grant", "lease is missing")),
    }
}

/// Releases a lock.
#[utoipa::path(
    delete, path = "/v1/locks/{name}", tag = "locks", operation_id = "locks_release", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "The lock"),
        ("lease" = String, Query, description = "The lease of the grant"),
    ),
    responses((status = 200, body = ReleasedReport), CoordinationWriteErrors),
)]
pub(super) async fn release(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    uri: Uri,
) -> Result<Json<ReleasedReport>, Problem> {
    reserved::check_lock(&name)?;
    release_claim(&app, Resource::new(Kind::Lock, &name), &uri).await
}

async fn release_claim(
    app: &App,
    resource: Resource,
    uri: &Uri,
) -> Result<Json<ReleasedReport>, Problem> {
    let params = Params::read(uri, &["lease"])?;
    let lease = lease(&params)?;
    let released = app.host.coordinator()?.release_claim(&resource, lease).await;
    Ok(Json(ReleasedReport { released: released.map_err(|error| request_problem(&error))? }))
}

/// Returns the holders and waiters of a lock.
#[utoipa::path(
    get, path = "/v1/locks/{name}", tag = "locks", operation_id = "locks_get", security((), ("token" = [])),
    params(("name" = String, Path, description = "The lock")),
    responses((status = 200, body = LockReport), CoordinationReadErrors),
)]
pub(super) async fn get(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    uri: Uri,
) -> Result<Json<LockReport>, Problem> {
    Params::read(&uri, &[])?;
    let resource = Resource::new(Kind::Lock, &name);
    let found = app.host.coordinator()?.claimants(&resource).await;
    let found = found.map_err(|error| read_problem(&error))?;
    found.as_ref().map(report).map(Json).ok_or_else(|| absent("lock", &name))
}

/// Lists a page of the locks that have holders or waiters, in name order.
#[utoipa::path(
    get, path = "/v1/locks", tag = "locks", operation_id = "locks_list", security((), ("token" = [])),
    params(
        ("after" = Option<String>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 1,000, default 1,000"),
    ),
    responses((status = 200, body = LocksReport), CoordinationReadErrors),
)]
pub(super) async fn list(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<LocksReport>, Problem> {
    let (locks, next) = all_claimants(&app, &uri, Kind::Lock).await?;
    Ok(Json(LocksReport { locks: locks.iter().map(report).collect(), next }))
}

/// Returns a page of locks or elections, and the cursor of the next page.
async fn all_claimants(
    app: &App,
    uri: &Uri,
    kind: Kind,
) -> Result<(Vec<Claimants>, Option<String>), Problem> {
    let params = Params::read(uri, &["after", "limit"])?;
    let limit = params.number("limit", &(1..=PAGE_MAX))?.unwrap_or(PAGE_MAX);
    let page = app.host.coordinator()?.all_claimants(kind, params.get("after"), limit).await;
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

/// Lists a page of the elections that have a leader or candidates, in name order.
#[utoipa::path(
    get, path = "/v1/elections", tag = "elections", security((), ("token" = [])),
    params(
        ("after" = Option<String>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 1,000, default 1,000"),
    ),
    responses((status = 200, body = ElectionsReport), CoordinationReadErrors),
)]
pub(super) async fn elections(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<ElectionsReport>, Problem> {
    let (all, next) = all_claimants(&app, &uri, Kind::Election).await?;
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

/// Campaigns in an election, and responds once the candidate is elected. The body is the value that
/// observers see while it is the leader.
///
/// As for a lock, the client renews the lease.
#[utoipa::path(
    post, path = "/v1/elections/{name}", tag = "elections", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 256 bytes"),
        ("ttl_ms" = Option<u64>, Query, description = "Lease duration in milliseconds, from 100 ms to 30 days; default 10,000"),
        ("wait_ms" = Option<u64>, Query, description = "How long to wait: 0 (default) to 600,000"),
        ("owner" = Option<String>, Query, description = "A display name for the candidate, at most 256 bytes"),
    ),
    request_body(content = Binary, description = "At most 4 KiB", content_type = "application/octet-stream"),
    responses((status = 200, body = GrantReport), CoordinationWriteErrors),
)]
pub(super) async fn campaign(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<GrantReport>, Problem> {
    let params = Params::read(&uri, &["ttl_ms", "wait_ms", "owner"])?;
    let value = value(&app, &headers, body).await?;
    let elections = app.host.coordinator()?.elections();
    let elected = elections.campaign(&name, options(&params, value)?).await;
    Ok(Json(detach(elected.map_err(|error| lock_problem(&error))?.into_guard())))
}

/// Renews the leader's lease.
#[utoipa::path(
    post, path = "/v1/elections/{name}/renew", tag = "elections", operation_id = "renew_office", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "The election"),
        ("lease" = String, Query, description = "The lease of the grant"),
    ),
    responses(
        (status = 200, body = GrantReport),
        (status = 410, description = "The lease has ended: stop the protected work", body = crate::problem::ProblemDocument, content_type = "application/problem+json"),
        CoordinationWriteErrors,
    ),
)]
pub(super) async fn renew_leadership(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    uri: Uri,
) -> Result<Json<GrantReport>, Problem> {
    renew_claim(&app, Resource::new(Kind::Election, &name), &uri).await
}

/// Resigns the leadership of an election.
#[utoipa::path(
    delete, path = "/v1/elections/{name}", tag = "elections", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "The election"),
        ("lease" = String, Query, description = "The lease of the grant"),
    ),
    responses((status = 200, body = ReleasedReport), CoordinationWriteErrors),
)]
pub(super) async fn resign(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    uri: Uri,
) -> Result<Json<ReleasedReport>, Problem> {
    release_claim(&app, Resource::new(Kind::Election, &name), &uri).await
}

/// Streams the leader of an election. If it changes several times in quick succession, only the
/// last change may be sent.
///
/// Events: `change`, starting with the current leader. The id is the fencing token.
#[utoipa::path(
    get, path = "/v1/elections/{name}", tag = "elections", security((), ("token" = [])),
    params(("name" = String, Path, description = "The election")),
    responses(
        (status = 200, description = "Server-Sent Events", content_type = "text/event-stream", body = LeaderReport),
        CoordinationReadErrors,
    ),
)]
pub(super) async fn observe(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    uri: Uri,
) -> Result<Response, Problem> {
    Params::read(&uri, &[])?;
    let stream = app.open_stream()?;
    let observer = app.host.coordinator()?.elections().observe(&name);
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
