//! The route behind `purlin top` and the console's charts.

use std::sync::Arc;

use axum::{Json, extract::State};
use purlin_api::cluster as api;
use purlin_route::{Params, Problem};

use crate::{
    activity::{self, WINDOW_S_MAX},
    app::App,
    routes::Routes,
    shapes::ActivityReport,
};

pub(super) fn routes() -> Routes {
    Routes::new().serve::<api::GetActivity, _>(activity)
}

async fn activity(
    State(app): State<Arc<App>>,
    params: Params,
) -> Result<Json<ActivityReport>, Problem> {
    let window_s = params.number("window_s", &(0..=WINDOW_S_MAX))?.unwrap_or(0);
    Ok(Json(activity::everywhere(&app, window_s).await))
}
