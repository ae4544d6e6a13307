//! The front of `purlin-beam`: an HTTP route, a console page and commands.
//!
//! `purlin-server` and the `purlin` binary include this crate, so a service does not depend on it.

#[cfg(feature = "commands")]
mod commands;
#[cfg(feature = "commands")]
#[doc(hidden)]
pub mod dial;

use axum::{Json, extract::State};
use purlin_api::beam::{BeamNodeList, BeamNodeReport, ListNodes};
use purlin_beam::{Beam, BeamCapability};
use purlin_handler::{Context, Group, Module, console_files};

#[cfg(feature = "commands")]
pub use self::commands::commands;

/// Returns the route and the console page.
pub fn module<S: AsRef<Context>>() -> Module<S> {
    Module::new()
        .serve::<ListNodes, _>(nodes)
        .page(Group::Cluster, "beam", "BEAM", "the connected Erlang and Elixir nodes")
        .files(console_files!["beam.html", "beam.js"])
        .within()
}

async fn nodes(State(context): State<Context>) -> Json<BeamNodeList> {
    Json(list(context.host().service::<BeamCapability>().beam()))
}

fn list(beam: &Beam) -> BeamNodeList {
    let mut list = BeamNodeList::default();
    (list.name, list.relay) = (beam.name().map(str::to_owned), beam.is_relay());
    for node in beam.nodes() {
        let mut it = BeamNodeReport::default();
        (it.name, it.connected) = (node.name, node.is_connected);
        (it.release, it.error) = (node.release, node.error);
        list.nodes.push(it);
    }
    list
}
