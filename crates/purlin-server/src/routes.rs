//! The server's own modules, and the router made from them and from those of the user.
//!
//! Each file below pairs the endpoints of one capability with their handlers, in its `routes`.
//! `purlin-api` declares the endpoints. `dispatch` routes requests, and `description` describes them.

mod access;
mod activity;
mod backup;
mod caches;
mod chaos;
mod cluster;
mod description;
mod detectors;
mod dispatch;
mod ephemeral;
mod events;
mod flags;
mod guards;
mod inspect;
mod jobs;
mod kv;
mod locks;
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

use axum::Router;
use purlin_endpoint::Traffic;

use self::streams::Streams;
pub(crate) use self::{
    description::Description,
    dispatch::{Admitted, Route},
};
use crate::{app::App, module::Module};

/// A module whose handlers can use all of the server's state.
type Routes = Module<Arc<App>>;

fn built_in() -> Routes {
    let modules = [
        access::routes,
        activity::routes,
        backup::routes,
        caches::routes,
        chaos::routes,
        cluster::routes,
        detectors::routes,
        ephemeral::routes,
        events::routes,
        flags::routes,
        guards::routes,
        inspect::routes,
        jobs::routes,
        kv::routes,
        locks::routes,
        names::routes,
        nodes::routes,
        operate::routes,
        presence::routes,
        queues::routes,
        raft::routes,
        review::routes,
        settings::routes,
        state::routes,
        streams::routes,
        supervised::routes,
        supervisors::routes,
        topics::routes,
        workflows::routes,
    ];
    modules.into_iter().fold(Routes::new(), |all, routes| all.merge(routes()))
}

/// Describes the server's own endpoints.
pub(crate) fn description() -> Description {
    Description::new(built_in().descriptions)
}

/// Builds the router for the server's own endpoints and those of `added`.
///
/// # Panics
/// If an added endpoint or schema conflicts with another.
pub(crate) fn router(app: &Arc<App>, added: Module) -> Router {
    let has_added = !added.descriptions.is_empty();
    let added = added.adapt(|_, app: Arc<App>| app.host.node().clone());
    let Module { handlers, descriptions } = built_in().merge(added);
    let description = app.description.get_or_init(|| Description::new(descriptions));
    // A test checks the server's own schemas, because building them costs start time and memory.
    if has_added {
        description.assert_no_conflicts();
    }
    let route = |(endpoint, handler)| Route { app: Arc::clone(app), endpoint, handler };
    // A multiplexer calls the other routes, but not itself.
    let (multiplexers, others): (Vec<_>, Vec<_>) =
        handlers.into_iter().partition(|(endpoint, _)| endpoint.traffic == Traffic::Multiplexed);
    let mut routes: Vec<_> = others.into_iter().map(route).collect();
    let multiplexers = Module { handlers: multiplexers, descriptions: Vec::new() };
    let multiplexers = multiplexers.with_extension(Streams(dispatch::router(&routes)));
    routes.extend(multiplexers.handlers.into_iter().map(route));
    dispatch::router(&routes)
}

#[cfg(test)]
mod tests;
