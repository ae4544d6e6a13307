//! Routes for sets. Each element is stored under its own key.

use axum::Json;
use bytes::Bytes;
use purlin_api::{
    state::{self as api, ElementReport, RemovedReport, SetReport},
    text_or_base64,
};
use purlin_core::Advice;
use purlin_handler::{Module, Problem, problem::absent, replica::refused};
use purlin_replica::{Kind, Set};

use super::{Family, Target};

#[derive(Debug)]
pub(super) struct Sets;

impl Family for Sets {
    const KINDS: &'static [Kind] = &[Kind::Set, Kind::GrowSet, Kind::RemoveWinsSet];
}

impl Target<Sets> {
    fn elements(&self) -> Result<Set, Problem> {
        let set = match self.kind {
            Kind::GrowSet => self.set().grow_set(&self.name),
            Kind::RemoveWinsSet => self.set().remove_wins_set(&self.name),
            _ => self.set().set(&self.name),
        };
        set.map_err(|error| refused(&error))
    }

    fn report(&self, element: String) -> Json<ElementReport> {
        Json(ElementReport { name: self.name.clone(), kind: self.word(), element, present: true })
    }
}

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::GetSet, _>(set)
        .serve::<api::RemoveSet, _>(remove_set)
        .serve::<api::GetElement, _>(element)
        .serve::<api::InsertElement, _>(insert)
        .serve::<api::RemoveElement, _>(remove_element)
}

async fn set(target: Target<Sets>) -> Result<Json<SetReport>, Problem> {
    let page = target.page()?;
    let mut found = target.elements()?.elements(page.after.as_deref(), page.limit + 1);
    let next = page.cut(&mut found, |element| element, Bytes::len);
    let (text, other) =
        found.into_iter().map(|element| text_or_base64(&element)).unzip::<_, _, Vec<_>, Vec<_>>();
    Ok(Json(SetReport {
        kind: target.word(),
        name: target.name,
        elements: text.into_iter().flatten().collect(),
        elements_base64: other.into_iter().flatten().collect(),
        next,
    }))
}

async fn remove_set(target: Target<Sets>) -> Result<Json<RemovedReport>, Problem> {
    target.removed(target.elements()?.clear().map(|count| count > 0)).await
}

async fn element(target: Target<Sets>) -> Result<Json<ElementReport>, Problem> {
    let element = target.entry()?;
    if target.elements()?.contains(&element) {
        Ok(target.report(element))
    } else {
        Err(absent("element", &element))
    }
}

async fn insert(target: Target<Sets>) -> Result<Json<ElementReport>, Problem> {
    let element = target.entry()?;
    target.written(target.elements()?.insert(&element), &Advice::Retry).await?;
    Ok(target.report(element))
}

async fn remove_element(target: Target<Sets>) -> Result<Json<RemovedReport>, Problem> {
    target.removed(target.elements()?.remove(target.entry()?)).await
}
