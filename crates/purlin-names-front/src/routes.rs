//! Routes to list, look up and watch process names and process groups.

mod presence;

use axum::{Json, extract::State, http::HeaderMap, response::Response};
use purlin_api::names::{
    self as api, GroupMember, GroupMembersReport, GroupReport, GroupsReport, NameChange,
    RegistryEntry, RegistryReport, ScopesReport,
};
use purlin_handler::{
    Context, Module, Params, Problem,
    page::{PAGE_MAX, cut, limit},
    problem::absent,
    resume::follow,
    sse::Frames,
};
use purlin_names::{Cursor, DistError, Event, Groups, NamesCapability, Registry};
use purlin_process::{Processes, Registration};

/// The maximum number of past events that a new client may request.
const RECENT_MAX: u64 = 10_000;

pub(super) fn routes() -> Module {
    presence::routes()
        .serve::<api::ListNames, _>(registry)
        .serve::<api::ListScopes, _>(scopes)
        .serve::<api::GetName, _>(name)
        .serve::<api::WatchNames, _>(watch_registry)
        .serve::<api::ListGroups, _>(groups)
        .serve::<api::ListGroupMembers, _>(members)
        .serve::<api::WatchGroups, _>(watch_groups)
}

async fn registry(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<RegistryReport>, Problem> {
    let prefix = params.get("prefix").unwrap_or_default();
    if params.flag("local")?.unwrap_or(false) {
        if let Some(other) = ["scope", "shared", "after", "limit"]
            .into_iter()
            .find(|name| params.get(name).is_some())
        {
            let detail = format!("{other} cannot be combined with local=true");
            return Err(Problem::bad_input(other, "given", "no local=true", detail));
        }
        return Ok(Json(registry_report(context.host().processes(), prefix)));
    }
    let registry = names_of(&context, &params)?;
    let limit = limit(&params)?;
    let after = params.get("after");
    let is_shared = params.flag("shared")?.unwrap_or(false);
    let mut found = if is_shared {
        registry.scan_shared(prefix, cursor(after)?.as_ref(), limit + 1)
    } else {
        registry.scan(prefix, after, limit + 1)
    };
    let next = cut(&mut found, limit).map(|last| match is_shared {
        true => Cursor::after(last).to_string(),
        false => last.key.to_string(),
    });
    Ok(Json(RegistryReport {
        node: context.host().id().name.to_string(),
        scope: Some(registry.scope_name().to_owned()),
        entries: found.iter().map(|entry| RegistryEntry::from(&**entry)).collect(),
        truncated: next.is_some(),
        next,
    }))
}

async fn scopes(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<ScopesReport>, Problem> {
    let limit = limit(&params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let mut found = context.host().service::<NamesCapability>().registry().scopes(
        prefix,
        params.get("after"),
        limit + 1,
    );
    let next = cut(&mut found, limit).map(ToString::to_string);
    Ok(Json(ScopesReport { scopes: found.iter().map(ToString::to_string).collect(), next }))
}

async fn name(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<RegistryEntry>, Problem> {
    let name = params.path("name")?;
    let found = names_of(&context, &params)?.lookup(&name);
    found.map(|entry| Json(RegistryEntry::from(&*entry))).ok_or_else(|| absent("name", &name))
}

async fn watch_registry(
    State(context): State<Context>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let registry = names_of(&context, &params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let watch = |after| registry.watch(prefix, after);
    let recent = params.number("recent", &(0..=RECENT_MAX))?.unwrap_or(0);
    let begin = registry.revision().saturating_sub(recent);
    follow(
        &context,
        &headers,
        begin..=registry.revision(),
        |after| NameEvents(watch(after)),
        write_name,
    )
}

async fn groups(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<GroupsReport>, Problem> {
    let groups = groups_of(&context, &params)?;
    let limit = limit(&params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let mut found = groups.list(prefix, params.get("after"), limit + 1);
    let next = cut(&mut found, limit).map(|(name, _)| name.to_string());
    let groups_found = found
        .into_iter()
        .map(|(name, members)| GroupReport { name: name.to_string(), members: members as u64 })
        .collect();
    let scope = groups.scope_name().to_owned();
    Ok(Json(GroupsReport { scope, groups: groups_found, next }))
}

async fn members(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<GroupMembersReport>, Problem> {
    let name = params.path("group")?;
    let groups = groups_of(&context, &params)?;
    let limit = limit(&params)?;
    let after = cursor(params.get("after"))?;
    let mut found = groups.page(&name, after.as_ref(), limit + 1);
    let next = cut(&mut found, limit).map(|last| Cursor::after(last).to_string());
    let members = found.iter().map(|entry| GroupMember::from(&**entry)).collect();
    let count = groups.count(&name) as u64;
    Ok(Json(GroupMembersReport { name, count, members, next }))
}

async fn watch_groups(
    State(context): State<Context>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let groups = groups_of(&context, &params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let watch = |after| groups.watch(prefix, after);
    let revision = groups.revision();
    follow(&context, &headers, revision..=revision, |after| NameEvents(watch(after)), write_name)
}

fn names_of(context: &Context, params: &Params) -> Result<Registry, Problem> {
    let registry = context.host().service::<NamesCapability>().registry();
    let scope = params.get("scope").unwrap_or_else(|| registry.scope_name());
    registry.scope(scope).map_err(|error| refused(scope, &error))
}

fn groups_of(context: &Context, params: &Params) -> Result<Groups, Problem> {
    let groups = context.host().service::<NamesCapability>().groups();
    let scope = params.get("scope").unwrap_or_else(|| groups.scope_name());
    groups.scope(scope).map_err(|error| refused(scope, &error))
}

/// Reports an invalid scope, the only error that a read can cause.
fn refused(scope: &str, error: &DistError) -> Problem {
    let bound = "1 to 255 bytes without a zero byte, within the limit on scopes";
    Problem::bad_input("scope", scope, bound, error.to_string())
        .with_outcome(error.outcome(), &error.advice())
}

fn cursor(after: Option<&str>) -> Result<Option<Cursor>, Problem> {
    let parse = |text: &str| {
        text.parse::<Cursor>().map_err(|error| {
            Problem::bad_input(
                "after",
                text,
                "the `next` value of the previous page",
                error.to_string(),
            )
        })
    };
    after.map(parse).transpose()
}

fn write_name(frames: &mut Frames, id: &str, event: &Event) {
    frames.json("change", Some(id), &NameChange::from(event));
}

/// Lists the names in the local registry of this node.
fn registry_report(processes: &Processes, prefix: &str) -> RegistryReport {
    let mut entries: Vec<RegistryEntry> =
        processes.registry().select(prefix).iter().map(local_entry).collect();
    let truncated = entries.len() > PAGE_MAX as usize;
    entries.truncate(PAGE_MAX as usize);
    let node = processes.node().name.to_string();
    RegistryReport { node, scope: None, entries, truncated, next: None }
}

fn local_entry(registration: &Registration) -> RegistryEntry {
    RegistryEntry {
        name: registration.key.to_string(),
        unique: registration.unique,
        pid: registration.process.pid().to_string(),
        node: registration.process.pid().node.name.to_string(),
        kind: registration.process.kind().to_owned(),
        metadata: registration
            .metadata
            .iter()
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        since: None,
        version: None,
    }
}

purlin_handler::event_reader!(NameEvents(purlin_names::Watch), Event, revision);
