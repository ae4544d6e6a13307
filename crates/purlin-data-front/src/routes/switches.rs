//! Switches: on or off, with a chosen winner between concurrent changes.

use axum::Json;
use purlin_api::state::{self as api, RemovedReport, SwitchReport, SwitchRequest};
use purlin_core::Advice;
use purlin_handler::{JsonObject, Module, Problem};
use purlin_replica::{Kind, Wins};

use super::{Family, Target};

#[derive(Debug)]
pub(super) struct Switches;

impl Family for Switches {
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

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::GetSwitch, _>(switch)
        .serve::<api::PutSwitch, _>(put_switch)
        .serve::<api::RemoveSwitch, _>(remove_switch)
}

async fn switch(target: Target<Switches>) -> Json<SwitchReport> {
    target.report()
}

async fn put_switch(
    target: Target<Switches>,
    body: JsonObject,
) -> Result<Json<SwitchReport>, Problem> {
    let SwitchRequest { on } = body.read("{\"on\": true or false}")?;
    target
        .written(target.set().switch(target.name.clone(), target.wins(), on), &Advice::Retry)
        .await?;
    Ok(target.report())
}

async fn remove_switch(target: Target<Switches>) -> Result<Json<RemovedReport>, Problem> {
    target.remove().await
}
