//! Routes that manage sharded stores, and that read several shards at once.

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, StatusCode},
    response::Response,
};
use purlin_api::{
    kv::KvChange,
    shards::{self as api, ShardReport, StoreChange, StoreList, StorePage, StoreReport},
    streams::End,
};
use purlin_consensus::LogTime;
use purlin_coordination::{client::KvError, machine::limits};
use purlin_core::NodeName;
use purlin_handler::{
    Context, Module, Params, Problem,
    input::{Path, node_name},
    resume::last_event_id,
    sse::{Frames, Next, Source},
};
use purlin_shards::{
    Cursor, Kind, ShardError, ShardStatus, ShardsCapability, Store, StoreState, StoreStatus, Watch,
};

use super::kv::change_report;
use crate::{
    problems::{entry, kv_problem, shard_problem},
    space::open,
};

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::List, _>(list)
        .serve::<api::Create, _>(create)
        .serve::<api::Reshard, _>(reshard)
        .serve::<api::Move, _>(move_shard)
        .serve::<api::Remove, _>(remove)
        .serve::<api::ListKeys, _>(keys)
        .serve::<api::WatchKeys, _>(watch)
}

fn refusal(context: &Context, store: &str) -> Option<String> {
    context.host().restoring().refusal(|pending| pending.has(&format!("shards/{store}")))
}

/// A restore of all stores may not have created them yet. A single store that has failed may need a change.
fn check_not_restoring(context: &Context) -> Result<(), Problem> {
    refusal(context, "").map_or(Ok(()), |why| Err(shard_problem(&ShardError::Unavailable(why))))
}

async fn list(State(context): State<Context>) -> Result<Json<StoreList>, Problem> {
    check_not_restoring(&context)?;
    let mut list = stores(&context, None).await.map_err(|error| shard_problem(&error))?;
    let is_closed = |it: &&mut StoreReport| {
        it.state == "ready"
            && it.kind == Kind::Keys.as_str()
            && refusal(&context, &it.name).is_some()
    };
    list.stores.iter_mut().filter(is_closed).for_each(|it| "restoring".clone_into(&mut it.state));
    Ok(list)
}

async fn stores(context: &Context, name: Option<&str>) -> Result<Json<StoreList>, ShardError> {
    let (all, mut list) =
        (context.host().service::<ShardsCapability>().shards().list().await?, StoreList::default());
    list.stores
        .extend(all.into_iter().filter(|it| name.is_none_or(|name| it.name == name)).map(report));
    Ok(Json(list))
}

/// Reports the store `name` after a change, which is done even if the report fails.
async fn changed(
    context: &Context,
    name: &str,
    result: Result<(), ShardError>,
) -> Result<Json<StoreList>, Problem> {
    result.map_err(|error| shard_problem(&error))?;
    Ok(stores(context, Some(name)).await.unwrap_or_default())
}

fn report(status: StoreStatus) -> StoreReport {
    let mut report = StoreReport::default();
    let state = match status.state {
        StoreState::Creating => "creating",
        StoreState::Removing => "removing",
        StoreState::Resharding { count, copied } => {
            (report.next_count, report.copied_keys) = (Some(count), Some(copied));
            "resharding"
        }
        _ if status.shards.iter().any(|shard| shard.leader.is_none()) => "unavailable",
        _ => "ready",
    };
    (report.name, report.kind) = (status.name, status.kind.as_str().to_owned());
    (report.state, report.replicas) = (state.to_owned(), status.replicas as u64);
    (report.failure, report.shards) =
        (status.failure, (0..).zip(status.shards).map(shard_report).collect());
    report
}

fn shard_report((shard, status): (u32, ShardStatus)) -> ShardReport {
    let names = |nodes: Vec<NodeName>| nodes.iter().map(NodeName::to_string).collect();
    let mut report = ShardReport::default();
    (report.shard, report.group, report.pinned) = (shard, status.group, status.is_pinned);
    (report.leader, report.voters) = (status.leader.map(|it| it.to_string()), names(status.voters));
    (report.moving_to, report.keys, report.bytes) =
        (status.moving_to.map(names), status.keys, status.bytes);
    report
}

fn required(params: &Params, name: &str) -> Result<u32, Problem> {
    let missing = || Problem::bad_input(name, "", "a number", format!("{name} is missing"));
    params.number(name, &(0..=u32::MAX))?.ok_or_else(missing)
}

async fn create(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<StoreList>, Problem> {
    check_not_restoring(&context)?;
    let (shards, count) =
        (context.host().service::<ShardsCapability>().shards(), required(&params, "count")?);
    let replicas = params.number("replicas", &(0..=usize::MAX))?;
    let created = match replicas {
        Some(replicas) => shards.create_with(&name, count, replicas).await,
        None => shards.create(&name, count).await,
    };
    let list = changed(&context, &name, created.map(drop)).await?;
    let differs = |it: &&StoreReport| {
        it.shards.len() != count as usize
            || replicas.is_some_and(|asked| asked as u64 != it.replicas)
    };
    match list.stores.iter().filter(|it| it.kind == Kind::Keys.as_str()).find(differs) {
        Some(StoreReport { shards, replicas, .. }) => {
            let detail = format!(
                "the store {name} exists with {} shards of {replicas} replicas: change it with `purlin \
                 shards reshard`",
                shards.len()
            );
            Err(Problem::new(StatusCode::CONFLICT, "exists", "The store exists", detail))
        }
        None => Ok(list),
    }
}

async fn reshard(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<StoreList>, Problem> {
    check_not_restoring(&context)?;
    let shards = context.host().service::<ShardsCapability>().shards();
    let result = match (
        params.number("count", &(0..=u32::MAX))?,
        params.number("replicas", &(0..=usize::MAX))?,
    ) {
        (Some(count), None) => shards.reshard(&name, count).await,
        (None, Some(replicas)) => shards.set_replicas(&name, replicas).await,
        _ => Err(ShardError::Invalid("give either count or replicas".to_owned())),
    };
    changed(&context, &name, result).await
}

async fn move_shard(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<StoreList>, Problem> {
    let given = params.get("kind").unwrap_or("keys");
    let kind = [Kind::Keys, Kind::Tables, Kind::Events].into_iter().find(|it| it.as_str() == given);
    let kind = kind.ok_or_else(|| {
        let bound = "keys, tables or events";
        Problem::bad_input("kind", given, bound, format!("kind must be {bound}, not {given:?}"))
    })?;
    let node = |field| params.get(field).map(|text| node_name(field, text)).transpose();
    let (shard, from, to) = (required(&params, "shard")? as usize, node("from")?, node("to")?);
    if let (Some(from), None) = (&from, &to) {
        return Err(Problem::bad_input("from", from.as_str(), "given with to", "to is missing"));
    }
    let moved = context
        .host()
        .service::<ShardsCapability>()
        .shards()
        .move_shard((kind, &name, shard), from.as_ref(), to.as_ref())
        .await;
    changed(&context, &name, moved).await
}

async fn remove(
    State(context): State<Context>,
    Path(name): Path<String>,
) -> Result<Json<StoreList>, Problem> {
    check_not_restoring(&context)?;
    changed(
        &context,
        &name,
        context.host().service::<ShardsCapability>().shards().remove(&name).await,
    )
    .await
}

async fn keys(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<StorePage>, Problem> {
    let limit = params.number("limit", &(1..=limits::PAGE_MAX))?.unwrap_or(limits::PAGE_MAX);
    let (store, prefix) = (open(&context, &name).await?, params.get("prefix").unwrap_or_default());
    let page =
        store.scan(prefix, params.get("after"), limit).await.map_err(|error| kv_problem(&error))?;
    let mut report = StorePage::default();
    report.entries.extend(page.entries.iter().map(|(key, it)| entry(key, it, Some(LogTime::ZERO))));
    report.next = page.entries.last().filter(|_| page.has_more).map(|(key, _)| key.clone());
    report.cursor = page.cursor.to_string();
    Ok(Json(report))
}

/// How long `main` has to answer when a watch resumes while a member is missing.
const CUT_OFF_AFTER: std::time::Duration = std::time::Duration::from_millis(300);

async fn watch(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let mut stream = context.open_group_stream()?;
    let given = params.get("cursor").map(str::parse::<Cursor>).transpose();
    let given = given.map_err(|error| shard_problem(&error))?;
    let from = last_event_id(&headers, "a cursor", |id| id.parse().ok())?.or(given);
    let (store, prefix) = (open(&context, &name).await?, params.get("prefix").unwrap_or_default());
    // A watch from a cursor sends no request, so it would not notice that the shards are out of reach.
    if from.is_some() && Box::pin(crate::is_cut_off(context.host(), CUT_OFF_AFTER)).await {
        store.watch(prefix, None).await.map_err(|error| kv_problem(&error))?;
    }
    let mut watch = store.watch(prefix, from.as_ref()).await;
    let has_gap = matches!(watch, Err(KvError::Compacted(_)));
    if has_gap {
        watch = store.watch(prefix, None).await;
    }
    let watch = watch.map_err(|error| kv_problem(&error))?;
    if has_gap {
        stream.frames.gap("compacted", None);
    }
    ready(&watch, &mut stream.frames);
    let prefix = prefix.to_owned();
    let source = StoreSource { store: store.clone(), prefix: prefix.clone(), watch: Some(watch) };
    Ok(stream.respond(context.while_readable(source, move || {
        let (store, prefix) = (store.clone(), prefix.clone());
        async move { store.scan(&prefix, None, 1).await.is_ok() }
    })))
}

fn ready(watch: &Watch, frames: &mut Frames) {
    let cursor = watch.cursor().to_string();
    frames.json("ready", Some(&cursor), &serde_json::json!({ "cursor": cursor }));
}

struct StoreSource {
    store: Store,
    prefix: String,
    /// `None` after a gap, until a new watch has started.
    watch: Option<Watch>,
}

impl Source for StoreSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        let result = match &mut self.watch {
            Some(watch) => watch.next().await.map(|change| {
                let KvChange { revision, key, version, value, value_base64 } =
                    change_report(&change);
                let cursor = watch.cursor().to_string();
                let change = purlin_handler::build!(StoreChange {
                    revision,
                    key,
                    version,
                    value,
                    value_base64,
                    cursor
                });
                frames.json("change", Some(&change.cursor), &change);
            }),
            // The gap follows the start of the new watch, so a client that lists again misses nothing.
            None => self.store.watch(&self.prefix, None).await.map(|watch| {
                frames.gap("compacted", None);
                ready(self.watch.insert(watch), frames);
            }),
        };
        match result {
            Ok(()) => {}
            Err(KvError::Compacted(_)) => self.watch = None,
            Err(error) => return Next::Ended(End::new("closed", error.to_string())),
        }
        Next::More
    }
}
