//! Routes for the strongly consistent key-value store.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Json,
    body::Body,
    extract::State,
    http::{HeaderMap, HeaderValue, Uri, header},
    response::Response,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use purlin::{
    consensus::LogTime,
    coordination::{
        client::{GetResult, Kv, KvError, Watch},
        machine::{Change, Condition, Kind, Operation, Outcome, Relation, Resource, Txn, limits},
    },
};
use purlin_access::Service;

use super::state::{path_suffix, value};
use crate::{
    access::Identity,
    app::App,
    coordination::{entry, kv_problem, lease_ended, request_problem},
    input::{Params, Path},
    json::JsonObject,
    problem::{CoordinationReadErrors, CoordinationWriteErrors, Problem},
    reserved,
    resume::last_event_id,
    shapes::{
        Binary, KvChange, KvDeleted, KvPage, KvWritten, LeaseReport, ReadyReport, ReleasedReport,
        TxnCondition, TxnOperation, TxnReport, TxnRequest, TxnResult,
    },
    sse::{Frames, Next, Source},
    state::{absent, text_or_base64},
};

const PREFIX: &str = "/v1/kv/";
/// The default time to live of a lease.
const LEASE_TTL_MS: u64 = 10_000;

/// The consistency level of a read.
enum ReadConsistency {
    Linearizable,
    Lease,
    Stale,
}

fn consistency(params: &Params) -> Result<ReadConsistency, Problem> {
    match params.get("read") {
        None | Some("linearizable") => Ok(ReadConsistency::Linearizable),
        Some("lease") => Ok(ReadConsistency::Lease),
        Some("stale") => Ok(ReadConsistency::Stale),
        Some(other) => {
            let bound = "linearizable, lease or stale";
            Err(Problem::bad_input(
                "read",
                other,
                bound,
                format!("read must be {bound}, not {other:?}"),
            ))
        }
    }
}

/// Returns the raw value of a key, with the headers `Purlin-Version` and `Purlin-Revision`.
///
/// `read=linearizable` (default) sees every write acknowledged before the read began. `lease` gives
/// the same guarantee if clocks run at nearly the same rate, and is cheaper on the leader. `stale`
/// reads this node's copy, and is the only mode available on the minority side of a partition.
#[utoipa::path(
    get, path = "/v1/kv/{key}", tag = "kv", operation_id = "kv_get", security((), ("token" = [])),
    params(
        ("key" = String, Path, description = "Slashes may be literal or %2F"),
        ("read" = Option<String>, Query, description = "`linearizable` (default), `lease` or `stale`"),
    ),
    responses((status = 200, description = "The value", content_type = "application/octet-stream", body = Binary), CoordinationReadErrors),
)]
pub(super) async fn get(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    let params = Params::read(&uri, &["read"])?;
    let key = path_suffix(&uri, PREFIX)?;
    let kv = app.host.coordinator()?.kv();
    let got = match consistency(&params)? {
        ReadConsistency::Linearizable => kv.get(&key).await,
        ReadConsistency::Lease => kv.get_leased(&key).await,
        ReadConsistency::Stale => kv.get_stale(&key),
    };
    let GetResult { entry, revision } = got.map_err(|error| kv_problem(&error))?;
    let entry = entry.ok_or_else(|| absent("key", &key))?;
    let mut response = Response::new(Body::from(entry.value));
    let headers = response.headers_mut();
    let octets = HeaderValue::from_static("application/octet-stream");
    headers.insert(header::CONTENT_TYPE, octets);
    headers.insert("purlin-version", HeaderValue::from(entry.version));
    headers.insert("purlin-revision", HeaderValue::from(revision));
    Ok(response)
}

/// Stores the body as the value of a key.
#[utoipa::path(
    put, path = "/v1/kv/{key}", tag = "kv", operation_id = "kv_put", security((), ("token" = [])),
    params(
        ("key" = String, Path, description = "1 to 512 bytes; slashes may be literal or %2F"),
        ("if_version" = Option<u64>, Query, description = "Only if the key currently has this version; 0: only if it is absent"),
        ("ttl_ms" = Option<u64>, Query, description = "Time to live in milliseconds, from 100 ms to 30 days"),
        ("lease" = Option<String>, Query, description = "Remove the key when this lease ends. Leases come from `/v1/kv-leases`, locks and elections. Excludes `ttl_ms`"),
    ),
    request_body(content = Binary, description = "At most 1 MiB", content_type = "application/octet-stream"),
    responses((status = 200, body = KvWritten), CoordinationWriteErrors),
)]
pub(super) async fn put(
    State(app): State<Arc<App>>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<KvWritten>, Problem> {
    let params = Params::read(&uri, &["if_version", "ttl_ms", "lease"])?;
    let key = path_suffix(&uri, PREFIX)?;
    reserved::check_key(&key)?;
    let if_version = params.number("if_version", &(0..=u64::MAX))?;
    let (least, most) = limits::TTL_MS;
    let ttl = params.number("ttl_ms", &(least..=most))?.map(Duration::from_millis);
    let lease = params.number("lease", &(1..=u64::MAX))?;
    let value = value(&app, &headers, body).await?;
    let kv = app.host.coordinator()?.kv();
    let written = kv.put_with(&key, value, if_version, ttl, lease).await;
    let written = written.map_err(|error| kv_problem(&error))?;
    Ok(Json(KvWritten { version: written.version, revision: written.revision }))
}

/// Removes a key.
#[utoipa::path(
    delete, path = "/v1/kv/{key}", tag = "kv", operation_id = "kv_remove", security((), ("token" = [])),
    params(
        ("key" = String, Path, description = "Slashes may be literal or %2F"),
        ("if_version" = Option<u64>, Query, description = "Only if the key currently has this version"),
    ),
    responses((status = 200, body = KvDeleted), CoordinationWriteErrors),
)]
pub(super) async fn remove(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<KvDeleted>, Problem> {
    let params = Params::read(&uri, &["if_version"])?;
    let key = path_suffix(&uri, PREFIX)?;
    reserved::check_key(&key)?;
    let if_version = params.number("if_version", &(0..=u64::MAX))?;
    let kv = app.host.coordinator()?.kv();
    let done = kv.delete(&key, if_version).await.map_err(|error| kv_problem(&error))?;
    Ok(Json(KvDeleted { removed: done.0, revision: done.1 }))
}

/// Lists a page of the keys that start with a prefix, in order. Each page is a consistent snapshot.
#[utoipa::path(
    get, path = "/v1/kv", tag = "kv", operation_id = "kv_list", security((), ("token" = [])),
    params(
        ("prefix" = Option<String>, Query, description = "Only keys with this prefix"),
        ("after" = Option<String>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 1,000 (default); a page also ends at about 1 MiB"),
        ("read" = Option<String>, Query, description = "`linearizable` (default; `lease` is the same here) or `stale`"),
    ),
    responses((status = 200, body = KvPage), CoordinationReadErrors),
)]
pub(super) async fn list(State(app): State<Arc<App>>, uri: Uri) -> Result<Json<KvPage>, Problem> {
    let params = Params::read(&uri, &["prefix", "after", "limit", "read"])?;
    let limit = params.number("limit", &(1..=limits::PAGE_MAX))?.unwrap_or(limits::PAGE_MAX);
    let prefix = params.get("prefix").unwrap_or_default();
    let after = params.get("after");
    let kv = app.host.coordinator()?.kv();
    let page = match consistency(&params)? {
        ReadConsistency::Linearizable | ReadConsistency::Lease => {
            kv.scan(prefix, after, limit).await
        }
        ReadConsistency::Stale => kv.scan_stale(prefix, after, limit),
    };
    let page = page.map_err(|error| kv_problem(&error))?;
    let now = Some(page.now);
    let last = page.entries.last().map(|(key, _)| key.clone());
    let entries = page.entries.iter().map(|(key, it)| entry(key, it, now)).collect();
    Ok(Json(KvPage { entries, next: last.filter(|_| page.has_more), revision: page.revision }))
}

/// Runs a transaction atomically: the `then` operations if all `if` conditions hold, otherwise the
/// `else` operations.
#[utoipa::path(
    post, path = "/v1/kv-txn", tag = "kv", security((), ("token" = [])),
    request_body(content = TxnRequest, description = "At most 2 MiB"),
    responses((status = 200, body = TxnReport), CoordinationWriteErrors),
)]
pub(super) async fn txn(
    State(app): State<Arc<App>>,
    Extension(identity): Extension<Identity>,
    uri: Uri,
    body: JsonObject,
) -> Result<Json<TxnReport>, Problem> {
    Params::read(&uri, &[])?;
    let request: TxnRequest = body.read("an object with if, then and else")?;
    check_conditions(&identity, &request.conditions)?;
    let txn = Txn {
        conditions: request.conditions.into_iter().map(condition).collect::<Result<_, _>>()?,
        then: request.then.into_iter().map(operation).collect::<Result<_, _>>()?,
        otherwise: request.otherwise.into_iter().map(operation).collect::<Result<_, _>>()?,
    };
    // Outcomes carry no keys. They are matched by position to the operations of the branch that
    // ran.
    let (then, otherwise) = (keys_of(&txn.then), keys_of(&txn.otherwise));
    then.iter().chain(&otherwise).try_for_each(|key| identity.require(Service::Kv, key))?;
    let coordinator = app.host.coordinator()?;
    let done = coordinator.kv().txn(txn).await.map_err(|error| kv_problem(&error))?;
    let (succeeded, outcomes, revision) = done;
    let keys = if succeeded { then } else { otherwise };
    let now = coordinator.time();
    let results = keys.iter().zip(outcomes).map(|(key, outcome)| result(key, outcome, now));
    Ok(Json(TxnReport { succeeded, results: results.collect(), revision }))
}

/// Checks the grants for the names in `conditions`. A condition reveals the value that it tests.
fn check_conditions(identity: &Identity, conditions: &[TxnCondition]) -> Result<(), Problem> {
    let names = conditions.iter().flat_map(|it| {
        [(Service::Kv, &it.key), (Service::Locks, &it.lock), (Service::Elections, &it.election)]
    });
    let mut names = names.filter_map(|(service, name)| Some((service, name.as_ref()?)));
    names.try_for_each(|(service, name)| identity.require(service, name))
}

fn keys_of(operations: &[Operation]) -> Vec<String> {
    let key = |operation: &Operation| match operation {
        Operation::Get { key } | Operation::Put { key, .. } | Operation::Delete { key } => {
            key.clone()
        }
    };
    operations.iter().map(key).collect()
}

fn result(key: &str, outcome: Outcome, now: Option<LogTime>) -> TxnResult {
    match outcome {
        Outcome::Got(it) => {
            TxnResult { entry: it.map(|it| entry(key, &it, now)), ..TxnResult::default() }
        }
        Outcome::Written(version) => TxnResult { version: Some(version), ..TxnResult::default() },
        Outcome::Deleted(removed) => TxnResult { removed: Some(removed), ..TxnResult::default() },
    }
}

fn bytes(
    field: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Bytes>, Problem> {
    match (text, base64) {
        (None, None) => Ok(None),
        (Some(text), None) => Ok(Some(text.into())),
        (None, Some(code)) => match STANDARD.decode(&code) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) => Err(Problem::bad_input(field, &code, "base64", error.to_string())),
        },
        (Some(_), Some(code)) => {
            let detail = "value and value_base64 are mutually exclusive";
            Err(Problem::bad_input(field, &code, "one of the two", detail))
        }
    }
}

fn condition(request: TxnCondition) -> Result<Condition, Problem> {
    let shown = serde_json::to_string(&request).unwrap_or_default();
    let invalid = || {
        let bound = "key and one of version, modified, value, value_base64, exists; or lock or \
                     election, and token";
        Problem::bad_input("if", &shown, bound, format!("a condition needs {bound}"))
    };
    let is = match request.is.as_deref() {
        None | Some("=") => Relation::Equal,
        Some("!=") => Relation::NotEqual,
        Some("<") => Relation::Less,
        Some(">") => Relation::Greater,
        Some(other) => {
            let detail = format!("`is` must be =, !=, < or >, not {other:?}");
            return Err(Problem::bad_input("is", other, "=, !=, < or >", detail));
        }
    };
    let value = bytes("value_base64", request.value, request.value_base64)?;
    let resource = match (request.lock, request.election) {
        (Some(name), None) => Some(Resource::new(Kind::Lock, &name)),
        (None, Some(name)) => Some(Resource::new(Kind::Election, &name)),
        (None, None) => None,
        (Some(_), Some(_)) => return Err(invalid()),
    };
    match (
        request.key,
        request.version,
        request.modified,
        value,
        request.exists,
        resource,
        request.token,
    ) {
        (Some(key), Some(than), None, None, None, None, None) => {
            Ok(Condition::Version { key, is, than })
        }
        (Some(key), None, Some(than), None, None, None, None) => {
            Ok(Condition::Modified { key, is, than })
        }
        (Some(key), None, None, Some(than), None, None, None) => {
            Ok(Condition::Value { key, is, than })
        }
        (Some(key), None, None, None, Some(exists), None, None) if is == Relation::Equal => {
            let is = if exists { Relation::Greater } else { Relation::Equal };
            Ok(Condition::Version { key, is, than: 0 })
        }
        (None, None, None, None, None, Some(resource), Some(token)) if is == Relation::Equal => {
            Ok(Condition::Held { resource, token })
        }
        _ => Err(invalid()),
    }
}

fn lease_number(text: &str) -> Result<u64, Problem> {
    text.parse().map_err(|_not_a_number| {
        let detail = format!("lease must be a number, not {text:?}");
        Problem::bad_input("lease", text, "a lease id", detail)
    })
}

fn operation(request: TxnOperation) -> Result<Operation, Problem> {
    let shown = serde_json::to_string(&request).unwrap_or_default();
    match (request.put, request.get, request.delete) {
        (Some(put), None, None) => {
            reserved::check_key(&put.key)?;
            let value = bytes("value_base64", put.value, put.value_base64)?.unwrap_or_default();
            let lease = put.lease.as_deref().map(lease_number).transpose()?;
            Ok(Operation::Put { key: put.key, value, ttl_ms: put.ttl_ms, lease })
        }
        (None, Some(key), None) => Ok(Operation::Get { key }),
        (None, None, Some(key)) => reserved::check_key(&key).map(|()| Operation::Delete { key }),
        _ => {
            let bound = "exactly one of put, get and delete";
            Err(Problem::bad_input("then", &shown, bound, format!("an operation needs {bound}")))
        }
    }
}

/// Grants a lease. Keys written with the lease are removed when it ends.
///
/// The client must renew the lease well before `expires_in_ms` has elapsed.
#[utoipa::path(
    post, path = "/v1/kv-leases", tag = "kv", security((), ("token" = [])),
    params(
        ("ttl_ms" = Option<u64>, Query, description = "Lease duration in milliseconds, from 100 ms to 30 days; default 10,000"),
        ("owner" = Option<String>, Query, description = "A display name for the client, at most 256 bytes"),
    ),
    responses((status = 200, body = LeaseReport), CoordinationWriteErrors),
)]
pub(super) async fn grant(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<LeaseReport>, Problem> {
    let params = Params::read(&uri, &["ttl_ms", "owner"])?;
    let (least, most) = limits::TTL_MS;
    let ttl_ms = params.number("ttl_ms", &(least..=most))?.unwrap_or(LEASE_TTL_MS);
    let owner = params.get("owner").unwrap_or_default();
    let granted = app.host.coordinator()?.grant_lease(Duration::from_millis(ttl_ms), owner).await;
    let lease = granted.map_err(|error| request_problem(&error))?;
    Ok(Json(LeaseReport { lease: lease.to_string(), expires_in_ms: ttl_ms }))
}

/// Renews a lease for its full time to live, counted from now.
#[utoipa::path(
    post, path = "/v1/kv-leases/{lease}/renew", tag = "kv", operation_id = "kv_renew", security((), ("token" = [])),
    params(("lease" = String, Path, description = "The lease")),
    responses(
        (status = 200, body = LeaseReport),
        (status = 410, description = "The lease has ended, and its keys were removed", body = crate::problem::ProblemDocument, content_type = "application/problem+json"),
        CoordinationWriteErrors,
    ),
)]
pub(super) async fn renew(
    State(app): State<Arc<App>>,
    Path(lease): Path<String>,
    uri: Uri,
) -> Result<Json<LeaseReport>, Problem> {
    Params::read(&uri, &[])?;
    reserved::check_lease(app.host.coordinator()?, lease_number(&lease)?).await?;
    let renewed = app.host.coordinator()?.renew_lease(lease_number(&lease)?).await;
    match renewed.map_err(|error| request_problem(&error))? {
        Some(ttl) => {
            let expires_in_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            Ok(Json(LeaseReport { lease, expires_in_ms }))
        }
        None => Err(lease_ended(&format!("lease {lease} has ended or does not exist"))),
    }
}

/// Revokes a lease and removes its keys.
#[utoipa::path(
    delete, path = "/v1/kv-leases/{lease}", tag = "kv", security((), ("token" = [])),
    params(("lease" = String, Path, description = "The lease")),
    responses((status = 200, body = ReleasedReport), CoordinationWriteErrors),
)]
pub(super) async fn revoke(
    State(app): State<Arc<App>>,
    Path(lease): Path<String>,
    uri: Uri,
) -> Result<Json<ReleasedReport>, Problem> {
    Params::read(&uri, &[])?;
    reserved::check_lease(app.host.coordinator()?, lease_number(&lease)?).await?;
    let revoked = app.host.coordinator()?.revoke_lease(lease_number(&lease)?).await;
    Ok(Json(ReleasedReport { released: revoked.map_err(|error| request_problem(&error))? }))
}

/// Streams every change to the keys that start with a prefix, in order.
///
/// Events: `ready` once, then `change`. A `gap` event means that changes were compacted before they
/// could be sent: read the keys again. Ids are revisions, which are the same on every node, so a
/// client can resume on any node with `Last-Event-ID`. A partly received revision is sent again in
/// full.
#[utoipa::path(
    get, path = "/v1/kv-watch", tag = "kv", operation_id = "kv_watch", security((), ("token" = [])),
    params(
        ("prefix" = Option<String>, Query, description = "Only keys with this prefix"),
        ("from" = Option<u64>, Query, description = "Start after this revision; default: the current revision"),
        ("Last-Event-ID" = Option<String>, Header, description = "The id of the last event seen"),
    ),
    responses(
        (status = 200, description = "Server-Sent Events", content_type = "text/event-stream", body = KvChange),
        (status = 410, description = "The requested revision was compacted", body = crate::problem::ProblemDocument, content_type = "application/problem+json"),
        CoordinationReadErrors,
    ),
)]
pub(super) async fn watch(
    State(app): State<Arc<App>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let params = Params::read(&uri, &["prefix", "from"])?;
    let mut stream = app.open_stream()?;
    let from = params.number("from", &(0..=u64::MAX))?;
    let from = last_event_id(&headers, "a revision", |id| id.parse().ok())?.or(from);
    let prefix = params.get("prefix").unwrap_or_default().to_owned();
    let kv = app.host.coordinator()?.kv();
    let watch = kv.watch(&prefix, from).await.map_err(|error| kv_problem(&error))?;
    let revision = watch.revision();
    stream.frames.json("ready", Some(&revision.to_string()), &ReadyReport { revision });
    let source = KvSource { kv, prefix, watch };
    Ok(stream.respond(source))
}

struct KvSource {
    kv: Kv,
    prefix: String,
    watch: Watch,
}

impl Source for KvSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        match self.watch.next_revision().await {
            Ok(changes) => {
                let last = changes.len().saturating_sub(1);
                for (n, change) in changes.iter().enumerate() {
                    // Only the last change of a revision has an id, so no client resumes inside a
                    // revision.
                    let id = (n == last).then(|| change.revision.to_string());
                    frames.json("change", id.as_deref(), &change_report(change));
                }
                Next::More
            }
            Err(KvError::Compacted(gap)) => {
                frames.gap("compacted", None);
                match self.kv.watch(&self.prefix, Some(gap.compacted)).await {
                    Ok(watch) => {
                        self.watch = watch;
                        Next::More
                    }
                    Err(error) => Next::Ended(crate::shapes::End::new("closed", error.to_string())),
                }
            }
            Err(error) => Next::Ended(crate::shapes::End::new("closed", error.to_string())),
        }
    }
}

fn change_report(change: &Change) -> KvChange {
    let (value, value_base64) =
        change.value.as_ref().map_or((None, None), |it| text_or_base64(&it.value));
    KvChange {
        revision: change.revision,
        key: change.key.clone(),
        version: change.value.as_ref().map(|it| it.version),
        value,
        value_base64,
    }
}
