//! The route for the guards of all members.

use std::{sync::Arc, time::Duration};

use axum::{Json, extract::State};
use purlin::{cluster::MemberCallError, net::rpc::CallError};
use purlin_api::cluster::{self as api, GuardsReport, MissingGuards, NodeGuards};
use purlin_route::build;

use crate::{app::App, routes::Routes};

pub(super) fn routes() -> Routes {
    Routes::new().serve::<api::ListGuards, _>(guards)
}

async fn guards(State(app): State<Arc<App>>) -> Json<GuardsReport> {
    let mut report = GuardsReport::default();
    for (name, reply) in app.host.node().guards_of_members(Duration::from_secs(1)).await {
        let node = name.to_string();
        match reply {
            Ok(guards) => {
                let guards = guards.iter().map(|guard| serde_json::json!(guard)).collect();
                report.nodes.push(build!(NodeGuards { node, guards }));
            }
            Err(MemberCallError::Call(CallError::NoMethod(_))) => {
                report
                    .missing
                    .push(build!(MissingGuards { node, reason: "older release".to_owned() }));
            }
            Err(error) => {
                report.missing.push(build!(MissingGuards { node, reason: error.to_string() }))
            }
        }
    }
    Json(report)
}
