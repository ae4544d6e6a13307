//! The table of routes, and the router and API description made from it.
//!
//! [`TABLE`] lists every route with its required access level. The API description comes from the
//! handlers' attributes. A test checks that both contain the same paths.

mod access;
mod activity;
mod backup;
mod caches;
mod chaos;
mod cluster;
mod detectors;
mod ephemeral;
mod events;
mod flags;
mod guards;
mod inspect;
mod jobs;
mod kv;
mod locks;
mod methods;
mod names;
mod nodes;
mod operate;
mod presence;
mod queues;
mod raft;
#[cfg(test)]
mod released;
pub(crate) mod review;
mod settings;
mod state;
mod streams;
mod supervised;
mod supervisors;
mod topics;
mod watch;
mod workflows;

use std::sync::Arc;

use axum::{
    Extension, Router,
    http::{Method, StatusCode, Uri},
    middleware,
    response::{IntoResponse as _, Response},
};
use utoipa::OpenApi;

use self::{
    methods::{Methods, delete, get, post, put},
    state::{counters, maps, registers, sets, switches, texts},
    streams::Streams,
};

use crate::{
    access::Access,
    app::{App, RouteState, admit, harden},
    join::issuer::Issuer,
    problem::Problem,
    shapes,
};

/// One row of the table.
struct Route {
    /// The path as clients and the API description know it.
    template: &'static str,
    /// The pattern that the router matches. It differs from `template` if a parameter may contain
    /// slashes.
    path: &'static str,
    access: Access,
    handler: fn() -> Methods,
}

const fn route(template: &'static str, access: Access, handler: fn() -> Methods) -> Route {
    Route { template, path: template, access, handler }
}

/// Defines a route whose last parameter may contain slashes and needs a wildcard `path`.
const fn wildcard_route(
    template: &'static str,
    path: &'static str,
    access: Access,
    handler: fn() -> Methods,
) -> Route {
    Route { template, path, access, handler }
}

/// The route that multiplexes other routes' streams. It cannot be nested.
const STREAMS: &str = "/v1/streams";

/// All routes.
const TABLE: &[Route] = &[
    route("/v1/node", Access::Read, || get(cluster::node)),
    route("/v1/members", Access::Read, || get(cluster::members)),
    route("/v1/alarms", Access::Read, || get(cluster::alarms)),
    route("/v1/activity", Access::Read, || get(activity::activity)),
    route("/v1/detectors", Access::Read, || get(detectors::detectors)),
    route("/v1/links", Access::Read, || get(cluster::links)),
    route("/v1/guards", Access::Read, || get(guards::guards)),
    route("/v1/ping/{node}", Access::Read, || get(cluster::ping)),
    route("/v1/drain", Access::Admin, || post(cluster::drain)),
    // The handler authenticates the body, so that the token does not cross the network.
    route("/v1/join", Access::Open, || post(nodes::join).with_extension(Issuer::default())),
    route("/v1/members/{node}/retire", Access::Admin, || post(nodes::retire)),
    route("/v1/members/{node}/forget", Access::Admin, || post(nodes::forget)),
    route("/v1/tokens", Access::Admin, || get(access::list).post(access::create)),
    route("/v1/tokens/{id}", Access::Admin, || delete(access::revoke)),
    route("/v1/audit", Access::Admin, || get(access::audit)),
    route("/v1/chaos", Access::Read, || get(chaos::status)),
    route("/v1/chaos/heal", Access::Admin, || post(chaos::heal)),
    route("/v1/chaos/relay", Access::Admin, || post(chaos::relay)),
    route("/v1/backup", Access::Admin, || get(backup::backup)),
    route("/v1/restore", Access::Admin, || post(backup::begin_restore)),
    route("/v1/restore/records", Access::Admin, || post(backup::restore_records)),
    route("/v1/events", Access::Read, || get(events::events)),
    route("/v1/live", Access::Read, || get(events::live)),
    route(STREAMS, Access::Read, || get(streams::streams)),
    route("/v1/topics", Access::Read, || get(topics::list)),
    Route {
        template: "/v1/topics/{topic}",
        path: "/v1/topics/{*rest}",
        access: Access::Write,
        handler: || post(topics::publish),
    },
    Route {
        template: "/v1/topics/{pattern}/stream",
        path: "/v1/topics/{*rest}",
        access: Access::Read,
        handler: || get(topics::stream),
    },
    route("/v1/state", Access::Read, || get(state::status)),
    route("/v1/state/{set}/keys", Access::Read, || get(state::catalogue)),
    route("/v1/state/{set}/watch", Access::Read, || get(state::watch)),
    wildcard_route("/v1/counters/{name}", "/v1/counters/{*rest}", Access::Read, || {
        get(counters::counter)
    }),
    wildcard_route("/v1/counters/{name}", "/v1/counters/{*rest}", Access::Write, || {
        post(counters::add).delete(counters::remove_counter)
    }),
    route("/v1/sets/{name}", Access::Read, || get(sets::set)),
    route("/v1/sets/{name}", Access::Write, || delete(sets::remove_set)),
    wildcard_route("/v1/sets/{name}/{element}", "/v1/sets/{name}/{*rest}", Access::Read, || {
        get(sets::element)
    }),
    wildcard_route("/v1/sets/{name}/{element}", "/v1/sets/{name}/{*rest}", Access::Write, || {
        put(sets::insert).delete(sets::remove_element)
    }),
    route("/v1/maps/{name}", Access::Read, || get(maps::map)),
    route("/v1/maps/{name}", Access::Write, || delete(maps::remove_map)),
    wildcard_route("/v1/maps/{name}/{key}", "/v1/maps/{name}/{*rest}", Access::Read, || {
        get(maps::field)
    }),
    wildcard_route("/v1/maps/{name}/{key}", "/v1/maps/{name}/{*rest}", Access::Write, || {
        put(maps::put_field).delete(maps::remove_field)
    }),
    wildcard_route("/v1/registers/{name}", "/v1/registers/{*rest}", Access::Read, || {
        get(registers::register)
    }),
    wildcard_route("/v1/registers/{name}", "/v1/registers/{*rest}", Access::Write, || {
        put(registers::put_register).delete(registers::remove_register)
    }),
    wildcard_route("/v1/values/{name}", "/v1/values/{*rest}", Access::Read, || {
        get(registers::values)
    }),
    wildcard_route("/v1/values/{name}", "/v1/values/{*rest}", Access::Write, || {
        put(registers::put_value).delete(registers::remove_values)
    }),
    wildcard_route("/v1/switches/{name}", "/v1/switches/{*rest}", Access::Read, || {
        get(switches::switch)
    }),
    wildcard_route("/v1/switches/{name}", "/v1/switches/{*rest}", Access::Write, || {
        put(switches::put_switch).delete(switches::remove_switch)
    }),
    wildcard_route("/v1/texts/{name}", "/v1/texts/{*rest}", Access::Read, || get(texts::text)),
    wildcard_route("/v1/texts/{name}", "/v1/texts/{*rest}", Access::Write, || {
        put(texts::put_text).post(texts::splice).delete(texts::remove_text)
    }),
    route("/v1/ephemeral", Access::Read, || get(ephemeral::list)),
    route("/v1/ephemeral-watch", Access::Read, || get(ephemeral::watch)),
    wildcard_route("/v1/ephemeral/{key}", "/v1/ephemeral/{*rest}", Access::Read, || {
        get(ephemeral::get)
    }),
    wildcard_route("/v1/ephemeral/{key}", "/v1/ephemeral/{*rest}", Access::Write, || {
        put(ephemeral::put).delete(ephemeral::remove)
    }),
    route("/v1/flags", Access::Read, || get(flags::list)),
    wildcard_route("/v1/flags/{name}", "/v1/flags/{*rest}", Access::Read, || get(flags::get)),
    wildcard_route("/v1/flags/{name}", "/v1/flags/{*rest}", Access::Write, || {
        put(flags::put).delete(flags::remove)
    }),
    // Also serves `SHARED_ROUTES`: the router cannot distinguish the two, as names may contain slashes.
    wildcard_route("/v1/flags/{name}/evaluate", "/v1/flags/{*rest}", Access::Write, || {
        post(flags::act)
    }),
    route("/v1/kv", Access::Read, || get(kv::list)),
    wildcard_route("/v1/kv/{key}", "/v1/kv/{*rest}", Access::Read, || get(kv::get)),
    wildcard_route("/v1/kv/{key}", "/v1/kv/{*rest}", Access::Write, || {
        put(kv::put).delete(kv::remove)
    }),
    route("/v1/kv-txn", Access::Write, || post(kv::txn)),
    route("/v1/kv-watch", Access::Read, || get(kv::watch)),
    route("/v1/kv-leases", Access::Write, || post(kv::grant)),
    route("/v1/kv-leases/{lease}", Access::Write, || delete(kv::revoke)),
    route("/v1/kv-leases/{lease}/renew", Access::Write, || post(kv::renew)),
    route("/v1/locks", Access::Read, || get(locks::list)),
    route("/v1/locks/{name}", Access::Read, || get(locks::get)),
    route("/v1/locks/{name}", Access::Write, || post(locks::acquire).delete(locks::release)),
    route("/v1/locks/{name}/renew", Access::Write, || post(locks::renew)),
    route("/v1/elections", Access::Read, || get(locks::elections)),
    route("/v1/elections/{name}", Access::Read, || get(locks::observe)),
    route("/v1/elections/{name}", Access::Write, || post(locks::campaign).delete(locks::resign)),
    route("/v1/elections/{name}/renew", Access::Write, || post(locks::renew_leadership)),
    route("/v1/caches", Access::Read, || get(caches::list)),
    route("/v1/caches/{cache}", Access::Read, || get(caches::stats)),
    route("/v1/caches/{cache}", Access::Write, || delete(caches::clear)),
    wildcard_route("/v1/caches/{cache}/{key}", "/v1/caches/{cache}/{*rest}", Access::Read, || {
        get(caches::get)
    }),
    wildcard_route("/v1/caches/{cache}/{key}", "/v1/caches/{cache}/{*rest}", Access::Write, || {
        put(caches::put).post(caches::change).delete(caches::remove)
    }),
    route("/v1/registry", Access::Read, || get(names::registry)),
    route("/v1/registry-scopes", Access::Read, || get(names::scopes)),
    route("/v1/registry-watch", Access::Read, || get(names::watch_registry)),
    wildcard_route("/v1/registry/{name}", "/v1/registry/{*rest}", Access::Read, || {
        get(names::name)
    }),
    route("/v1/groups", Access::Read, || get(names::groups)),
    route("/v1/groups-watch", Access::Read, || get(names::watch_groups)),
    wildcard_route("/v1/groups/{group}", "/v1/groups/{*rest}", Access::Read, || {
        get(names::members)
    }),
    route("/v1/presence", Access::Read, || get(presence::topics)),
    route("/v1/presence-watch", Access::Read, || get(presence::watch)),
    route("/v1/presence-sync", Access::Read, || get(presence::sync)),
    route("/v1/presence-counts", Access::Read, || get(presence::counts)),
    route("/v1/presence/{topic}", Access::Read, || get(presence::list)),
    wildcard_route(
        "/v1/presence/{topic}/{key}",
        "/v1/presence/{topic}/{*rest}",
        Access::Read,
        || get(presence::get),
    ),
    wildcard_route(
        "/v1/presence/{topic}/{key}",
        "/v1/presence/{topic}/{*rest}",
        Access::Write,
        || put(presence::put).delete(presence::remove),
    ),
    route("/v1/supervised", Access::Read, || get(supervised::list)),
    route("/v1/supervised/{name}", Access::Read, || get(supervised::get)),
    route("/v1/supervised/{name}", Access::Admin, || {
        put(supervised::put).delete(supervised::remove)
    }),
    route("/v1/supervised/{name}/logs", Access::Admin, || get(supervised::logs)),
    route("/v1/supervisors", Access::Read, || get(supervisors::list)),
    route("/v1/supervisors/{name}/children", Access::Read, || get(supervisors::children)),
    route("/v1/supervisors/{name}/children/{id}", Access::Admin, || delete(supervisors::stop)),
    route("/v1/supervisors/{name}/children/{id}/release", Access::Admin, || {
        post(supervisors::release)
    }),
    route("/v1/supervisors/{name}/children/{id}/move", Access::Admin, || {
        post(supervisors::move_child)
    }),
    route("/v1/supervisors/{name}/plan", Access::Read, || get(supervisors::plan)),
    route("/v1/supervisors/{name}/rebalance", Access::Admin, || post(supervisors::rebalance)),
    route("/v1/supervisors/{name}/pause", Access::Admin, || post(supervisors::pause)),
    route("/v1/supervisors/{name}/resume", Access::Admin, || post(supervisors::resume)),
    route("/v1/supervisors/{name}/events", Access::Read, || get(supervisors::events)),
    // A job can run an operating-system command, so every change needs the token.
    route("/v1/jobs", Access::Read, || get(jobs::list)),
    route("/v1/jobs", Access::Admin, || post(jobs::enqueue)),
    route("/v1/jobs/cancel", Access::Admin, || post(jobs::cancel)),
    route("/v1/jobs/retry", Access::Admin, || post(jobs::retry)),
    route("/v1/jobs/delete", Access::Admin, || post(jobs::remove)),
    route("/v1/jobs/{id}", Access::Read, || get(jobs::get)),
    route("/v1/jobs/{id}/why", Access::Read, || get(jobs::why)),
    route("/v1/jobs/{id}/logs", Access::Admin, || get(jobs::logs)),
    route("/v1/jobs-watch", Access::Read, || get(jobs::watch)),
    route("/v1/job-kinds", Access::Read, || get(queues::kinds)),
    route("/v1/queues", Access::Read, || get(queues::list)),
    route("/v1/queues/{name}/{action}", Access::Admin, || post(queues::change)),
    route("/v1/cron", Access::Read, || get(queues::cron)),
    route("/v1/cron/{name}/{action}", Access::Admin, || post(queues::change_cron)),
    route("/v1/workflows/export", Access::Read, || get(workflows::export)),
    route("/v1/workflows/check", Access::Read, || get(workflows::check)),
    route("/v1/workflows/check", Access::Admin, || post(workflows::check_export)),
    route("/v1/workflows/{id}/signals/{name}", Access::Admin, || post(workflows::signal)),
    route("/v1/workflows/{id}/queries/{name}", Access::Read, || get(workflows::query)),
    route("/v1/workflows/{id}/fork", Access::Admin, || post(workflows::fork)),
    route("/v1/workflows/{id}/resolve", Access::Admin, || post(workflows::resolve)),
    route("/v1/raft/groups", Access::Read, || get(raft::groups)),
    route("/v1/raft/transfer", Access::Admin, || post(raft::transfer)),
    route("/v1/raft/members", Access::Admin, || post(raft::members)),
    route("/v1/raft/resume", Access::Admin, || post(raft::resume)),
    route("/v1/raft/recover", Access::Admin, || post(raft::recover)),
    route("/v1/raft/leave", Access::Admin, || post(raft::leave)),
    route("/v1/raft/end", Access::Admin, || post(raft::end)),
    route("/v1/review", Access::Read, || get(review::review)),
    route("/v1/review/facts", Access::Read, || get(review::facts)),
    route("/v1/review/checks", Access::Read, || get(review::checks)),
    route("/v1/review/history", Access::Read, || get(review::history)),
    route("/v1/review/answers", Access::Read, || get(review::answers)),
    route("/v1/review/answers/{id}", Access::Admin, || {
        put(review::put_answer).delete(review::withdraw_answer)
    }),
    route("/v1/review/drills/{kind}", Access::Admin, || put(review::put_drill)),
    route("/v1/processes", Access::Read, || get(inspect::processes)),
    route("/v1/config", Access::Read, || get(inspect::config)),
    route("/v1/settings", Access::Read, || get(settings::list)),
    route("/v1/settings", Access::Admin, || post(settings::change)),
    route("/v1/settings/history", Access::Read, || get(settings::history)),
    route("/v1/settings/rollback", Access::Admin, || post(settings::rollback)),
    route("/v1/settings/reload", Access::Admin, || post(settings::reload)),
    route("/v1/health/live", Access::Open, || get(operate::live)),
    route("/v1/health/ready", Access::Open, || get(operate::ready)),
    route("/metrics", Access::Read, || get(operate::metrics)),
    route("/openapi.json", Access::Read, || get(operate::openapi)),
    route("/", Access::Open, || get(operate::console)),
    route("/console/{file}", Access::Open, || get(operate::asset)),
];

/// Routes in the API description that are served by another template's row.
#[cfg(test)]
const SHARED_ROUTES: &[&str] = &["/v1/flags/{name}/kill"];

/// Builds the router from [`TABLE`], with access checks and security headers.
pub(crate) fn router(app: &Arc<App>) -> Router {
    let others = Streams(assemble(app, TABLE.iter().filter(|row| row.path != STREAMS), None));
    assemble(app, TABLE.iter(), Some(&others))
}

fn assemble(
    app: &Arc<App>,
    rows: impl Iterator<Item = &'static Route>,
    streams: Option<&Streams>,
) -> Router {
    let mut router = Router::new();
    for row in rows {
        let route = RouteState { app: Arc::clone(app), template: row.template, access: row.access };
        let handler = match streams {
            Some(streams) if row.path == STREAMS => {
                (row.handler)().into_router().layer(Extension(streams.clone()))
            }
            _ => (row.handler)().into_router(),
        };
        let relay = middleware::from_fn_with_state(Arc::clone(app), crate::relay::forward);
        let handler = handler.route_layer(relay);
        let handler = handler.route_layer(middleware::from_fn_with_state(route, admit));
        router = router.route(row.path, handler);
    }
    router
        .fallback(no_such_route)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(middleware::from_fn(harden))
        .with_state(Arc::clone(app))
}

async fn no_such_route(uri: Uri) -> Response {
    let detail = format!("no route matches {}; /openapi.json lists them all", uri.path());
    Problem::new(StatusCode::NOT_FOUND, "no_such_route", "No such route", detail)
        .with_field("path", uri.path(), "a path of /openapi.json")
        .into_response()
}

async fn method_not_allowed(method: Method, uri: Uri) -> Response {
    let detail = format!("{} does not support {method}; see the Allow header", uri.path());
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", "Method not allowed", detail)
        .with_field("method", method.as_str(), "the methods of the allow header")
        .into_response()
}

/// The description served at `/openapi.json`.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "Purlin node",
        description = "One node of a Purlin cluster: membership, publish and subscribe, replicated state, flags, jobs, workflows, introspection.\n\n\
            Every error is a problem document (RFC 9457) whose `outcome` says whether anything may have been done. \
            Streams are Server-Sent Events; each ends with an `end` event that says why. \
            The last name in a path may hold slashes as they are or as %2F; other names hold them as %2F.\n\n\
            With the query parameter `on_member=NAME`, this node checks the token and runs the request on that member. \
            The token is not passed on. Health checks, joins and the console's files are never relayed.\n\n\
            Reads on loopback are open to callers that address the node by a loopback name or its own; writes on \
            loopback must also have no foreign Origin; from elsewhere both need the bearer token. Administrative \
            requests always need it: drains, backups, programs, children, changes to jobs, membership changes, review answers and chaos experiments.",
        license(name = "Apache-2.0 OR MIT", identifier = "Apache-2.0 OR MIT"),
    ),
    paths(
        cluster::node, cluster::members, cluster::alarms, cluster::links, cluster::ping, cluster::drain,
        nodes::join, nodes::retire, nodes::forget,
        detectors::detectors, activity::activity,
        access::list, access::create, access::revoke, access::audit,
        chaos::status, chaos::heal, chaos::relay,
        backup::backup, backup::begin_restore, backup::restore_records,
        events::events, events::live, streams::streams,
        topics::list, topics::publish, topics::stream,
        state::status, state::catalogue, state::watch,
        counters::counter, counters::add, counters::remove_counter,
        sets::set, sets::remove_set, sets::element, sets::insert, sets::remove_element,
        maps::map, maps::remove_map, maps::field, maps::put_field, maps::remove_field,
        registers::register, registers::put_register, registers::remove_register,
        registers::values, registers::put_value, registers::remove_values,
        switches::switch, switches::put_switch, switches::remove_switch,
        texts::text, texts::put_text, texts::splice, texts::remove_text,
        ephemeral::list, ephemeral::watch, ephemeral::get, ephemeral::put, ephemeral::remove,
        flags::list, flags::get, flags::put, flags::remove, flags::kill, flags::evaluate,
        kv::list, kv::get, kv::put, kv::remove, kv::txn, kv::watch,
        kv::grant, kv::renew, kv::revoke,
        locks::list, locks::get, locks::acquire, locks::release, locks::renew,
        locks::elections, locks::observe, locks::campaign, locks::resign, locks::renew_leadership,
        caches::list, caches::stats, caches::clear,
        caches::get, caches::put, caches::change, caches::remove,
        names::registry, names::scopes, names::name, names::watch_registry,
        names::groups, names::members, names::watch_groups,
        supervised::list, supervised::get, supervised::put, supervised::remove, supervised::logs,
        supervisors::list, supervisors::children, supervisors::release, supervisors::stop,
        supervisors::move_child, supervisors::plan, supervisors::rebalance,
        supervisors::pause, supervisors::resume, supervisors::events,
        jobs::list, jobs::enqueue, jobs::cancel, jobs::retry,
        jobs::remove, jobs::get, jobs::why, jobs::logs, jobs::watch,
        queues::kinds, queues::list, queues::change, queues::cron, queues::change_cron,
        workflows::export, workflows::check, workflows::check_export, workflows::signal,
        workflows::query, workflows::fork, workflows::resolve,
        raft::groups, raft::transfer, raft::members, raft::resume, raft::recover,
        raft::leave, raft::end,
        presence::topics, presence::list, presence::get, presence::put, presence::remove,
        presence::watch, presence::sync, presence::counts,
        review::review, review::facts, review::checks, review::answers, review::history,
        review::put_answer, review::withdraw_answer, review::put_drill,
        inspect::processes, inspect::config, guards::guards,
        settings::list, settings::change, settings::history, settings::rollback, settings::reload,
        operate::live, operate::ready, operate::metrics, operate::openapi, operate::console, operate::asset,
    ),
    components(schemas(
        shapes::EventReport, shapes::GapReport, shapes::MessageReport, shapes::LagReport,
        shapes::LinksReport, shapes::TopicsReport, shapes::End,
        shapes::WatchReport, shapes::FlagsChanged, shapes::ValueReport, shapes::ReadyReport,
        shapes::PresenceDiff, shapes::LogSourceReport, shapes::RefusedStream, shapes::KvChange, shapes::LeaderReport,
    )),
    modifiers(&BearerToken, &StatusDescriptions),
)]
pub(crate) struct Description;

/// Describes each response that has no description by its status. OpenAPI 3.1 requires one.
struct StatusDescriptions;

impl utoipa::Modify for StatusDescriptions {
    fn modify(&self, openapi: &mut utoipa::openapi::OpenApi) {
        let operations = openapi.paths.paths.values_mut().flat_map(|path| {
            [&mut path.get, &mut path.put, &mut path.post, &mut path.patch, &mut path.delete]
        });
        for (status, response) in operations.flatten().flat_map(|it| &mut it.responses.responses) {
            if let utoipa::openapi::RefOr::T(response) = response
                && response.description.is_empty()
            {
                let reason = status.parse::<StatusCode>().ok().and_then(|it| it.canonical_reason());
                reason.unwrap_or(status).clone_into(&mut response.description);
            }
        }
    }
}

struct BearerToken;

impl utoipa::Modify for BearerToken {
    fn modify(&self, openapi: &mut utoipa::openapi::OpenApi) {
        use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
        let scheme = HttpBuilder::new()
            .scheme(HttpAuthScheme::Bearer)
            .description(Some(
                "The admin token, a token of `purlin token create`, or a JWT of the OIDC provider",
            ))
            .build();
        openapi
            .components
            .get_or_insert_default()
            .add_security_scheme("token", SecurityScheme::Http(scheme));
    }
}

#[cfg(test)]
mod tests;
