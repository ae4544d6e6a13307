//! Switches: on or off, with a chosen winner between concurrent changes.

use axum::Json;
use purlin_core::Advice;
use purlin_replica::{Kind, Wins};

use super::{Family, Target};
use crate::{
    json::JsonObject,
    problem::{Problem, StateReadErrors, WriteErrors},
    shapes::{RemovedReport, SwitchReport, SwitchRequest},
};

#[derive(Debug)]
pub(in crate::routes) struct Switches;

impl Family for Switches {
    const PREFIX: &'static str = "/v1/switches/";
    const KINDS: &'static [Kind] = &[Kind::EnableWins, Kind::DisableWins];
}

impl Target<Switches> {
    fn wins(&self) -> Wins {
        if self.kind == Kind::DisableWins { Wins::Disabling } else { Wins::Enabling }
    }

    fn report(&self) -> Json<SwitchReport> {
        let on = self.set().get(self.name.as_bytes()).is_some_and(|it| it.is_on(self.wins()));
        Json(SwitchReport { name: self.name.clone(), kind: self.word(), on })
    }
}

/// Returns whether a switch is on, in this node's replica. An unknown switch is off.
#[utoipa::path(
    get, path = "/v1/switches/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "`enable_wins` or `disable_wins`: which of two concurrent changes wins; default: the existing type, else `enable_wins`"),
    ),
    responses((status = 200, body = SwitchReport), StateReadErrors),
)]
pub(in crate::routes) async fn switch(target: Target<Switches>) -> Json<SwitchReport> {
    target.report()
}

/// Turns a switch on or off.
#[utoipa::path(
    put, path = "/v1/switches/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "`enable_wins` or `disable_wins`: which of two concurrent changes wins; default: the existing type, else `enable_wins`"),
    ),
    request_body(content = SwitchRequest, content_type = "application/json"),
    responses((status = 200, body = SwitchReport), WriteErrors),
)]
pub(in crate::routes) async fn put_switch(
    target: Target<Switches>,
    body: JsonObject,
) -> Result<Json<SwitchReport>, Problem> {
    let SwitchRequest { on } = body.read("{\"on\": true or false}")?;
    target
        .written(target.set().switch(target.name.clone(), target.wins(), on), &Advice::Retry)
        .await?;
    Ok(target.report())
}

/// Removes a switch, which then reads as off and has no kind. Changes that this node has not yet
/// received survive.
#[utoipa::path(
    delete, path = "/v1/switches/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("type" = Option<String>, Query, description = "`enable_wins` or `disable_wins`: which of two concurrent changes wins; default: the existing type, else `enable_wins`"),
    ),
    responses((status = 200, body = RemovedReport), WriteErrors),
)]
pub(in crate::routes) async fn remove_switch(
    target: Target<Switches>,
) -> Result<Json<RemovedReport>, Problem> {
    target.remove().await
}
