//! Routes to list, look up and watch process names and process groups.

use std::sync::Arc;

use axum::{Json, extract::State, http::HeaderMap, response::Response};
use purlin::names::{Cursor, DistError, Event, Groups, Registry};
use purlin_api::names as api;

use crate::{
    app::App,
    input::Params,
    problem::Problem,
    resume::follow,
    routes::Routes,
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

pub(super) fn routes() -> Routes {
    Routes::new()
        .serve::<api::ListNames, _>(registry)
        .serve::<api::ListScopes, _>(scopes)
        .serve::<api::GetName, _>(name)
        .serve::<api::WatchNames, _>(watch_registry)
        .serve::<api::ListGroups, _>(groups)
        .serve::<api::ListGroupMembers, _>(members)
        .serve::<api::WatchGroups, _>(watch_groups)
}

async fn registry(
    State(app): State<Arc<App>>,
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

async fn scopes(
    State(app): State<Arc<App>>,
    params: Params,
) -> Result<Json<ScopesReport>, Problem> {
    let limit = limit(&params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let mut found = app.host.dist().registry().scopes(prefix, params.get("after"), limit + 1);
    let next = cut(&mut found, limit).map(ToString::to_string);
    Ok(Json(ScopesReport { scopes: found.iter().map(ToString::to_string).collect(), next }))
}

async fn name(State(app): State<Arc<App>>, params: Params) -> Result<Json<RegistryEntry>, Problem> {
    let name = params.path("name")?;
    let found = names_of(&app, &params)?.lookup(&name);
    found.map(|entry| Json(RegistryEntry::from(&*entry))).ok_or_else(|| absent("name", &name))
}

async fn watch_registry(
    State(app): State<Arc<App>>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let registry = names_of(&app, &params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let watch = |after| registry.watch(prefix, after);
    let recent = params.number("recent", &(0..=RECENT_MAX))?.unwrap_or(0);
    let begin = registry.revision().saturating_sub(recent);
    follow(&app, &headers, begin..=registry.revision(), watch, write_name)
}

async fn groups(
    State(app): State<Arc<App>>,
    params: Params,
) -> Result<Json<GroupsReport>, Problem> {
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

async fn members(
    State(app): State<Arc<App>>,
    params: Params,
) -> Result<Json<GroupMembersReport>, Problem> {
    let name = params.path("group")?;
    let groups = groups_of(&app, &params)?;
    let limit = limit(&params)?;
    let after = cursor(params.get("after"))?;
    let mut found = groups.page(&name, after.as_ref(), limit + 1);
    let next = cut(&mut found, limit).map(|last| Cursor::after(last).to_string());
    let members = found.iter().map(|entry| GroupMember::from(&**entry)).collect();
    let count = groups.count(&name) as u64;
    Ok(Json(GroupMembersReport { name, count, members, next }))
}

async fn watch_groups(
    State(app): State<Arc<App>>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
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
