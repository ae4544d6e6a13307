//! Routes for the strongly consistent key-value store.

use std::time::Duration;

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, HeaderValue, header},
    response::Response,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use purlin_access::Service;
use purlin_api::{
    kv::{
        self as api, KvChange, KvDeleted, KvPage, KvWritten, LeaseReport, TxnCondition,
        TxnOperation, TxnReport, TxnRequest, TxnResult,
    },
    locks::ReleasedReport,
    streams::ReadyReport,
    text_or_base64,
};
use purlin_consensus::LogTime;
use purlin_coordination::{
    client::{Coordinator, GetResult, Kv, KvError, Watch},
    machine::{Change, Condition, Kind, Operation, Outcome, Relation, Resource, Txn, limits},
};
use purlin_handler::{
    Caller, Context, JsonObject, Module, Params, Problem,
    input::{Path, value},
    problem::absent,
    resume::last_event_id,
    sse::{Frames, Next, Source},
};

use crate::{
    problems::{coordinator, entry, kv_problem, lease_ended, request_problem},
    reserved,
    space::Space,
};

/// The default time to live of a lease.
const LEASE_TTL_MS: u64 = 10_000;

/// The consistency level of a read.
enum ReadConsistency {
    Linearizable,
    Lease,
    Stale,
}

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::Get, _>(get)
        .serve::<api::Put, _>(put)
        .serve::<api::Remove, _>(remove)
        .serve::<api::List, _>(list)
        .serve::<api::Transact, _>(txn)
        .serve::<api::GrantLease, _>(grant)
        .serve::<api::RenewLease, _>(renew)
        .serve::<api::RevokeLease, _>(revoke)
        .serve::<api::Watch, _>(watch)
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

/// Whether this member has applied no entry, as with a new disk. A stale read would call each key absent.
fn has_blank_log(main: &Coordinator) -> bool {
    main.group().stale(|_| ()).is_ok_and(|it| it.index == 0)
}

async fn get(State(context): State<Context>, params: Params) -> Result<Response, Problem> {
    let key = params.path("key")?;
    let got = match (Space::of(&context, &params).await?, consistency(&params)?) {
        (Space::Main(main), ReadConsistency::Lease) => main.kv().get_leased(&key).await,
        (Space::Main(main), ReadConsistency::Stale) if !has_blank_log(&main) => {
            main.kv().get_stale(&key)
        }
        (Space::Main(main), _) => main.kv().get(&key).await,
        (Space::Sharded(_), ReadConsistency::Stale) => {
            let detail =
                "a sharded store has no stale reads, because most nodes lack the key's shard";
            return Err(Problem::bad_input("read", "stale", "linearizable or lease", detail));
        }
        (Space::Sharded(store), _) => store.get(&key).await,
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

async fn put(
    State(context): State<Context>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<KvWritten>, Problem> {
    let key = params.path("key")?;
    reserved::check_key(context.host(), &key)?;
    let if_version = params.number("if_version", &(0..=u64::MAX))?;
    let (least, most) = limits::TTL_MS;
    let ttl = params.number("ttl_ms", &(least..=most))?.map(Duration::from_millis);
    let lease = params.number("lease", &(1..=u64::MAX))?;
    let value = value(&context, &headers, body).await?;
    let written = match Space::of(&context, &params).await? {
        Space::Main(main) => main.kv().put_with(&key, value, if_version, ttl, lease).await,
        Space::Sharded(store) => store.put_with(&key, value, if_version, ttl, lease).await,
    };
    let written = written.map_err(|error| kv_problem(&error))?;
    Ok(Json(KvWritten { version: written.version, revision: written.revision }))
}

async fn remove(
    State(context): State<Context>,
    caller: Caller,
    params: Params,
) -> Result<Json<KvDeleted>, Problem> {
    let key = params.path("key")?;
    let if_version = params.number("if_version", &(0..=u64::MAX))?;
    // The operator repairs a group whose first voter is lost by deleting the record of its founders.
    if !caller.credential().is_admin() || if_version.is_none() {
        reserved::check_key(context.host(), &key)?;
    }
    let (space, key) = (Space::of(&context, &params).await?, &key);
    let done = space.on(key, |group| async move { group.kv().delete(key, if_version).await }).await;
    let done = done.map_err(|error| kv_problem(&error))?;
    Ok(Json(KvDeleted { removed: done.0, revision: done.1 }))
}

async fn list(State(context): State<Context>, params: Params) -> Result<Json<KvPage>, Problem> {
    let limit = params.number("limit", &(1..=limits::PAGE_MAX))?.unwrap_or(limits::PAGE_MAX);
    let prefix = params.get("prefix").unwrap_or_default();
    let after = params.get("after");
    let main = coordinator(context.host())?;
    let page = match consistency(&params)? {
        ReadConsistency::Stale if !has_blank_log(main) => {
            main.kv().scan_stale(prefix, after, limit)
        }
        _ => main.kv().scan(prefix, after, limit).await,
    };
    let page = page.map_err(|error| kv_problem(&error))?;
    let now = Some(page.now);
    let last = page.entries.last().map(|(key, _)| key.clone());
    let entries = page.entries.iter().map(|(key, it)| entry(key, it, now)).collect();
    Ok(Json(KvPage { entries, next: last.filter(|_| page.has_more), revision: page.revision }))
}

async fn txn(
    State(context): State<Context>,
    caller: Caller,
    params: Params,
    body: JsonObject,
) -> Result<Json<TxnReport>, Problem> {
    let request: TxnRequest = body.read("an object with if, then and else")?;
    check_conditions(&caller, &request.conditions)?;
    let txn = Txn {
        conditions: request.conditions.into_iter().map(condition).collect::<Result<_, _>>()?,
        then: request
            .then
            .into_iter()
            .map(|it| operation(&context, it))
            .collect::<Result<_, _>>()?,
        otherwise: request
            .otherwise
            .into_iter()
            .map(|it| operation(&context, it))
            .collect::<Result<_, _>>()?,
    };
    // Outcomes carry no keys. They are matched by position to the operations of the branch that
    // ran.
    let (then, otherwise) = (keys_of(&txn.then), keys_of(&txn.otherwise));
    then.iter().chain(&otherwise).try_for_each(|key| caller.require(Service::Kv, key))?;
    let (done, now) = match Space::of(&context, &params).await? {
        Space::Main(main) => (main.kv().txn(txn).await, main.time()),
        Space::Sharded(store) => (store.txn(txn).await, None),
    };
    let (succeeded, outcomes, revision) = done.map_err(|error| kv_problem(&error))?;
    let keys = if succeeded { then } else { otherwise };
    let results = keys.iter().zip(outcomes).map(|(key, outcome)| result(key, outcome, now));
    Ok(Json(TxnReport { succeeded, results: results.collect(), revision }))
}

/// Checks the grants for the names in `conditions`. A condition reveals the value that it tests.
fn check_conditions(caller: &Caller, conditions: &[TxnCondition]) -> Result<(), Problem> {
    let names = conditions.iter().flat_map(|it| {
        [(Service::Kv, &it.key), (Service::Locks, &it.lock), (Service::Elections, &it.election)]
    });
    let mut names = names.filter_map(|(service, name)| Some((service, name.as_ref()?)));
    names.try_for_each(|(service, name)| caller.require(service, name))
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

fn operation(context: &Context, request: TxnOperation) -> Result<Operation, Problem> {
    let shown = serde_json::to_string(&request).unwrap_or_default();
    match (request.put, request.get, request.delete) {
        (Some(put), None, None) => {
            reserved::check_key(context.host(), &put.key)?;
            let value = bytes("value_base64", put.value, put.value_base64)?.unwrap_or_default();
            let lease = put.lease.as_deref().map(lease_number).transpose()?;
            Ok(Operation::Put { key: put.key, value, ttl_ms: put.ttl_ms, lease })
        }
        (None, Some(key), None) => Ok(Operation::Get { key }),
        (None, None, Some(key)) => {
            reserved::check_key(context.host(), &key).map(|()| Operation::Delete { key })
        }
        _ => {
            let bound = "exactly one of put, get and delete";
            Err(Problem::bad_input("then", &shown, bound, format!("an operation needs {bound}")))
        }
    }
}

async fn grant(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<LeaseReport>, Problem> {
    let (least, most) = limits::TTL_MS;
    let ttl_ms = params.number("ttl_ms", &(least..=most))?.unwrap_or(LEASE_TTL_MS);
    let owner = params.get("owner").unwrap_or_default();
    let tag = params.get("tag").unwrap_or_default();
    if tag.is_empty() == params.get("store").is_some() {
        let detail =
            "a lease of a sharded store needs the tag of its keys, and no other lease has one";
        return Err(Problem::bad_input("tag", tag, "given together with store", detail));
    }
    let grant = |group: Coordinator| async move {
        group.grant_lease(Duration::from_millis(ttl_ms), owner).await
    };
    let granted = Space::of(&context, &params).await?.on(tag, grant).await;
    let lease = granted.map_err(|error| request_problem(&error))?;
    Ok(Json(LeaseReport { lease: lease.to_string(), expires_in_ms: ttl_ms }))
}

async fn renew(
    State(context): State<Context>,
    Path(lease): Path<String>,
    params: Params,
) -> Result<Json<LeaseReport>, Problem> {
    let (space, number) = (Space::of(&context, &params).await?, lease_number(&lease)?);
    let renewed = space
        .on_lease(&context, number, |group| async move { group.renew_lease(number).await })
        .await?;
    match renewed.map_err(|error| request_problem(&error))? {
        Some(ttl) => {
            let expires_in_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            Ok(Json(LeaseReport { lease, expires_in_ms }))
        }
        None => Err(lease_ended(&format!("lease {lease} has ended or does not exist"))),
    }
}

async fn revoke(
    State(context): State<Context>,
    Path(lease): Path<String>,
    params: Params,
) -> Result<Json<ReleasedReport>, Problem> {
    let (space, number) = (Space::of(&context, &params).await?, lease_number(&lease)?);
    let revoked = match &space {
        Space::Sharded(store) => store.revoke_lease(number).await,
        Space::Main(_) => {
            space
                .on_lease(&context, number, |group| async move { group.revoke_lease(number).await })
                .await?
        }
    };
    Ok(Json(ReleasedReport { released: revoked.map_err(|error| request_problem(&error))? }))
}

async fn watch(
    State(context): State<Context>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let mut stream = context.open_main_stream()?;
    let from = params.number("from", &(0..=u64::MAX))?;
    let resumed = last_event_id(&headers, "a revision", |id| id.parse().ok())?.or(from);
    let prefix = params.get("prefix").unwrap_or_default().to_owned();
    let kv = coordinator(context.host())?.kv();
    let mut watch = kv.watch(&prefix, resumed).await.map_err(|error| kv_problem(&error))?;
    // A revision above the current one comes from another cluster. The watch would notice it only after `ready`.
    let may_be_foreign = |id| !kv.scan_stale("", None, 1).is_ok_and(|it| it.revision >= id);
    let current = match resumed.filter(|id| may_be_foreign(*id)) {
        Some(id) => kv.watch(&prefix, None).await.ok().filter(|it| it.revision() < id),
        None => None,
    };
    let has_gap = current.map(|current| watch = current).is_some();
    let revision = watch.revision();
    stream.frames.json("ready", Some(&revision.to_string()), &ReadyReport { revision });
    if has_gap {
        stream.frames.gap("compacted", None);
    }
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
                    Err(error) => {
                        Next::Ended(purlin_api::streams::End::new("closed", error.to_string()))
                    }
                }
            }
            Err(error) => Next::Ended(purlin_api::streams::End::new("closed", error.to_string())),
        }
    }
}

pub(super) fn change_report(change: &Change) -> KvChange {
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
