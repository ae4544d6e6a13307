//! The server's own routes, and the router made from them, the fronts and the user's modules.
//!
//! Each file below pairs endpoints that every node has with their handlers, in its `routes`.
//! `purlin-api` declares the endpoints. `dispatch` routes requests, and `description` describes them.

mod access;
mod activity;
mod backup;
mod cluster;
mod description;
#[cfg(feature = "health")]
mod detectors;
mod dispatch;
mod events;
mod guards;
mod inspect;
mod nodes;
mod operate;
#[cfg(test)]
mod released;
mod settings;
mod streams;

use std::sync::Arc;

use axum::Router;
use purlin_endpoint::Traffic;
use purlin_route::Module;

use self::streams::Streams;
use crate::{app::App, console::Console};

pub(crate) use self::{description::Description, dispatch::Route};

/// A module whose handlers can use all of the server's state.
type Routes = Module<Arc<App>>;

/// The one list of the fronts of Purlin's capabilities. It orders the pages within a group.
pub(crate) const FRONTS: &[fn() -> Module] = &[
    purlin_pubsub_front::module,
    #[cfg(feature = "coordination")]
    purlin_coordination_front::module,
    #[cfg(feature = "cells")]
    purlin_cells_front::module,
    #[cfg(feature = "beam")]
    purlin_beam_front::module,
    purlin_data_front::module,
    #[cfg(feature = "tables")]
    purlin_tables_front::module,
    #[cfg(feature = "events")]
    purlin_events_front::module,
    #[cfg(feature = "cache")]
    purlin_cache_front::module,
    #[cfg(feature = "flags")]
    purlin_flags_front::module,
    #[cfg(feature = "supervisor")]
    purlin_supervisor_front::module,
    #[cfg(feature = "names")]
    purlin_names_front::module,
    #[cfg(feature = "programs")]
    purlin_programs_front::module,
    #[cfg(feature = "work")]
    purlin_work_front::module,
    #[cfg(feature = "pipelines")]
    purlin_pipeline_front::module,
    #[cfg(feature = "review")]
    purlin_review_front::module,
    #[cfg(feature = "chaos")]
    purlin_chaos_front::module,
];

/// Merges the server's own routes, the fronts and `added`.
pub(crate) fn all(added: Module) -> Routes {
    let fronts = FRONTS.iter().fold(crate::console::module(), |all, front| all.merge(front()));
    let fronts = fronts.merge(added).adapt(|_, app: Arc<App>| app.context.clone());
    let modules = [
        access::routes,
        activity::routes,
        backup::routes,
        cluster::routes,
        #[cfg(feature = "health")]
        detectors::routes,
        events::routes,
        guards::routes,
        inspect::routes,
        nodes::routes,
        operate::routes,
        settings::routes,
        streams::routes,
    ];
    modules.into_iter().fold(fronts, |all, routes| all.merge(routes()))
}

/// Describes the server's own endpoints.
pub(crate) fn description() -> Description {
    Description::new(all(Module::new()).descriptions)
}

/// Builds the router for the server's own endpoints and those of `added`.
///
/// # Panics
/// If an added endpoint, schema, page or file conflicts with another.
pub(crate) fn router(app: &Arc<App>, added: Module) -> Router {
    let has_added = !added.descriptions.is_empty();
    let Module { handlers, descriptions, pages, files, .. } = all(added);
    app.console.get_or_init(|| Console::new(pages, files));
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
    let mut module = Routes::new();
    module.handlers = multiplexers;
    let multiplexers = module.with_extension(Streams(dispatch::router(&routes)));
    routes.extend(multiplexers.handlers.into_iter().map(route));
    dispatch::router(&routes)
}

#[cfg(test)]
mod tests;
