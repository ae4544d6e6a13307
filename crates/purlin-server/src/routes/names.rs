//! Routes to list, look up and watch process names and process groups.

use std::sync::Arc;

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, Uri},
    response::Response,
};
use purlin::names::{Cursor, DistError, Event, Groups, Registry};

use super::state::path_suffix;
use crate::{
    app::App,
    input::Params,
    problem::{Problem, ReadErrors},
    resume::follow,
    shapes::{
        GroupMember, GroupMembersReport, GroupReport, GroupsReport, NameChange, RegistryEntry,
        RegistryReport, ScopesReport,
    },
    sse::Frames,
    state::absent,
};

/// The maximum and the default number of entries per page.
const PAGE_MAX: usize = 10_000;
const PAGE: usize = 1_000;

/// The maximum number of past events that a new client may request.
const RECENT_MAX: u64 = 10_000;

const REGISTRY: &str = "/v1/registry/";
const GROUPS: &str = "/v1/groups/";

/// Lists the cluster's process names that start with `prefix`, in this node's view.
///
/// `shared=true` lists the processes registered under shared keys. `local=true` lists this node's
/// local names.
#[utoipa::path(
    get, path = "/v1/registry", tag = "names", security((), ("token" = [])),
    params(
        ("prefix" = Option<String>, Query, description = "Only names with this prefix; default: all"),
        ("scope" = Option<String>, Query, description = "Names of this scope; default `default`"),
        ("shared" = Option<bool>, Query, description = "`true`: shared keys instead of unique names"),
        ("local" = Option<bool>, Query, description = "`true`: this node's local names and keys, at most 10,000"),
        ("after" = Option<String>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 10,000, default 1,000"),
    ),
    responses((status = 200, body = RegistryReport), ReadErrors),
)]
pub(super) async fn registry(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<RegistryReport>, Problem> {
    let known = ["prefix", "scope", "shared", "local", "after", "limit"];
    let params = Params::read(&uri, &known)?;
    let prefix = params.get("prefix").unwrap_or_default();
    if params.flag("local")?.unwrap_or(false) {
        if let Some(other) = ["scope", "shared", "after", "limit"]
            .into_iter()
            .find(|name| params.get(name).is_some())
        {
            let detail = format!("{other} cannot be combined with local=true");
            return Err(Problem::bad_input(other, "given", "no local=true", detail));
        }
        return Ok(Json(app.host.local_registry(prefix)));
    }
    let registry = names_of(&app, &params)?;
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
        node: app.host.id().name.to_string(),
        scope: Some(registry.scope_name().to_owned()),
        entries: found.iter().map(|entry| RegistryEntry::from(&**entry)).collect(),
        truncated: next.is_some(),
        next,
    }))
}

/// Lists the scopes that contain names, in name order.
#[utoipa::path(
    get, path = "/v1/registry-scopes", tag = "names", security((), ("token" = [])),
    params(
        ("prefix" = Option<String>, Query, description = "Only scopes with this prefix; default: all"),
        ("after" = Option<String>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 10,000, default 1,000"),
    ),
    responses((status = 200, body = ScopesReport), ReadErrors),
)]
pub(super) async fn scopes(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<ScopesReport>, Problem> {
    let params = Params::read(&uri, &["prefix", "after", "limit"])?;
    let limit = limit(&params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let mut found = app.host.dist().registry().scopes(prefix, params.get("after"), limit + 1);
    let next = cut(&mut found, limit).map(ToString::to_string);
    Ok(Json(ScopesReport { scopes: found.iter().map(ToString::to_string).collect(), next }))
}

/// Looks up the process registered under a name, in this node's view.
#[utoipa::path(
    get, path = "/v1/registry/{name}", tag = "names", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "Slashes may be literal or %2F"),
        ("scope" = Option<String>, Query, description = "A name of this scope; default `default`"),
    ),
    responses(
        (status = 200, body = RegistryEntry),
        ReadErrors,
        (status = 404, description = "The name is not registered", body = crate::problem::ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn name(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<RegistryEntry>, Problem> {
    let params = Params::read(&uri, &["scope"])?;
    let name = path_suffix(&uri, REGISTRY)?;
    let found = names_of(&app, &params)?.lookup(&name);
    found.map(|entry| Json(RegistryEntry::from(&*entry))).ok_or_else(|| absent("name", &name))
}

/// Streams changes to names and shared keys.
///
/// Events: `ready` once, then `change` with an id. A client that reconnects with `Last-Event-ID`
/// receives exactly the events after that id. If the node no longer retains them all, it first
/// sends a `gap` event: list the names again. Changes before the first `ready` are sent only with
/// `recent`, so list the names after `ready`.
#[utoipa::path(
    get, path = "/v1/registry-watch", tag = "names", security((), ("token" = [])),
    params(
        ("prefix" = Option<String>, Query, description = "Only names with this prefix"),
        ("scope" = Option<String>, Query, description = "Names of this scope; default `default`"),
        ("recent" = Option<u64>, Query, description = "Without `Last-Event-ID`: start this many changes back, counted over all scopes; 0 to 10,000, default 0"),
        ("Last-Event-ID" = Option<String>, Header, description = "The id of the last event seen"),
    ),
    responses(
        (status = 200, description = "Server-Sent Events", content_type = "text/event-stream", body = NameChange),
        ReadErrors,
    ),
)]
pub(super) async fn watch_registry(
    State(app): State<Arc<App>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let params = Params::read(&uri, &["prefix", "scope", "recent"])?;
    let registry = names_of(&app, &params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let watch = |after| registry.watch(prefix, after);
    let recent = params.number("recent", &(0..=RECENT_MAX))?.unwrap_or(0);
    let begin = registry.revision().saturating_sub(recent);
    follow(&app, &headers, begin..=registry.revision(), watch, write_name)
}

/// Lists the process groups whose names start with `prefix`, in this node's view.
#[utoipa::path(
    get, path = "/v1/groups", tag = "names", operation_id = "names_groups", security((), ("token" = [])),
    params(
        ("prefix" = Option<String>, Query, description = "Only groups with this prefix; default: all"),
        ("scope" = Option<String>, Query, description = "Groups of this scope; default `default`"),
        ("after" = Option<String>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 10,000, default 1,000"),
    ),
    responses((status = 200, body = GroupsReport), ReadErrors),
)]
pub(super) async fn groups(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<GroupsReport>, Problem> {
    let params = Params::read(&uri, &["prefix", "scope", "after", "limit"])?;
    let groups = groups_of(&app, &params)?;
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

/// Lists the members of a process group, in this node's view. An unknown group is empty.
#[utoipa::path(
    get, path = "/v1/groups/{group}", tag = "names", operation_id = "names_members", security((), ("token" = [])),
    params(
        ("group" = String, Path, description = "Slashes may be literal or %2F"),
        ("scope" = Option<String>, Query, description = "A group of this scope; default `default`"),
        ("after" = Option<String>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 10,000, default 1,000"),
    ),
    responses((status = 200, body = GroupMembersReport), ReadErrors),
)]
pub(super) async fn members(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<GroupMembersReport>, Problem> {
    let params = Params::read(&uri, &["scope", "after", "limit"])?;
    let name = path_suffix(&uri, GROUPS)?;
    let groups = groups_of(&app, &params)?;
    let limit = limit(&params)?;
    let after = cursor(params.get("after"))?;
    let mut found = groups.page(&name, after.as_ref(), limit + 1);
    let next = cut(&mut found, limit).map(|last| Cursor::after(last).to_string());
    let members = found.iter().map(|entry| GroupMember::from(&**entry)).collect();
    let count = groups.count(&name) as u64;
    Ok(Json(GroupMembersReport { name, count, members, next }))
}

/// Streams the joins and leaves of process groups. Events work as in `/v1/registry-watch`.
#[utoipa::path(
    get, path = "/v1/groups-watch", tag = "names", security((), ("token" = [])),
    params(
        ("prefix" = Option<String>, Query, description = "Only groups with this prefix"),
        ("scope" = Option<String>, Query, description = "Groups of this scope; default `default`"),
        ("Last-Event-ID" = Option<String>, Header, description = "The id of the last event seen"),
    ),
    responses(
        (status = 200, description = "Server-Sent Events", content_type = "text/event-stream", body = NameChange),
        ReadErrors,
    ),
)]
pub(super) async fn watch_groups(
    State(app): State<Arc<App>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let params = Params::read(&uri, &["prefix", "scope"])?;
    let groups = groups_of(&app, &params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let watch = |after| groups.watch(prefix, after);
    let revision = groups.revision();
    follow(&app, &headers, revision..=revision, watch, write_name)
}

fn names_of(app: &App, params: &Params) -> Result<Registry, Problem> {
    let registry = app.host.dist().registry();
    let scope = params.get("scope").unwrap_or_else(|| registry.scope_name());
    registry.scope(scope).map_err(|error| refused(scope, &error))
}

fn groups_of(app: &App, params: &Params) -> Result<Groups, Problem> {
    let groups = app.host.dist().groups();
    let scope = params.get("scope").unwrap_or_else(|| groups.scope_name());
    groups.scope(scope).map_err(|error| refused(scope, &error))
}

/// Reports an invalid scope, the only error that a read can cause.
fn refused(scope: &str, error: &DistError) -> Problem {
    let bound = "1 to 255 bytes without a zero byte, within the limit on scopes";
    Problem::bad_input("scope", scope, bound, error.to_string())
        .with_outcome(error.outcome(), &error.advice())
}

pub(super) fn limit(params: &Params) -> Result<usize, Problem> {
    Ok(params.number("limit", &(1..=PAGE_MAX))?.unwrap_or(PAGE))
}

/// Truncates `found`, fetched with `limit + 1`, to `limit`. Returns the last item if more follow.
pub(super) fn cut<T>(found: &mut Vec<T>, limit: usize) -> Option<&T> {
    let is_more = found.len() > limit;
    found.truncate(limit);
    found.last().filter(|_| is_more)
}

pub(super) fn cursor(after: Option<&str>) -> Result<Option<Cursor>, Problem> {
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
