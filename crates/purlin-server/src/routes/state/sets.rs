//! Routes for sets. Each element is stored under its own key.

use axum::Json;
use bytes::Bytes;
use purlin_core::Advice;
use purlin_replica::{Kind, Set};

use super::{Family, Target};
use crate::{
    problem::{Problem, StateReadErrors, WriteErrors},
    shapes::{ElementReport, RemovedReport, SetReport},
    state::{absent, refused, text_or_base64},
};

#[derive(Debug)]
pub(in crate::routes) struct Sets;

impl Family for Sets {
    const PREFIX: &'static str = "/v1/sets/";
    const KINDS: &'static [Kind] = &[Kind::Set, Kind::GrowSet, Kind::RemoveWinsSet];
    const HAS_ENTRIES: bool = true;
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

/// Lists a page of a set's elements, in order. An unknown set is empty.
#[utoipa::path(
    get, path = "/v1/sets/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "One path segment; write slashes as %2F"),
        ("type" = Option<String>, Query, description = "`set` (add wins), `grow_set` or `remove_wins_set`; default: the existing type, else `set`"),
        ("after" = Option<String>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 10,000, default 1,000; a page also ends at 4 MiB"),
    ),
    responses((status = 200, body = SetReport), StateReadErrors),
)]
pub(in crate::routes) async fn set(target: Target<Sets>) -> Result<Json<SetReport>, Problem> {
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

/// Removes all elements of a set that this node has received. Other elements added concurrently
/// survive. A `grow_set` refuses removals.
#[utoipa::path(
    delete, path = "/v1/sets/{name}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "One path segment; write slashes as %2F"),
        ("type" = Option<String>, Query, description = "`set` (add wins), `grow_set` or `remove_wins_set`; default: the existing type, else `set`"),
    ),
    responses((status = 200, body = RemovedReport), WriteErrors),
)]
pub(in crate::routes) async fn remove_set(
    target: Target<Sets>,
) -> Result<Json<RemovedReport>, Problem> {
    target.removed(target.elements()?.clear().map(|count| count > 0)).await
}

/// Checks whether a set contains an element. Responds with 404 if it does not.
#[utoipa::path(
    get, path = "/v1/sets/{name}/{element}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "One path segment; write slashes as %2F"),
        ("element" = String, Path, description = "Slashes may be literal or %2F; with the name at most 1,022 bytes"),
        ("type" = Option<String>, Query, description = "`set` (add wins), `grow_set` or `remove_wins_set`; default: the existing type, else `set`"),
    ),
    responses((status = 200, body = ElementReport), StateReadErrors),
)]
pub(in crate::routes) async fn element(
    target: Target<Sets>,
) -> Result<Json<ElementReport>, Problem> {
    let element = target.entry()?;
    if target.elements()?.contains(&element) {
        Ok(target.report(element))
    } else {
        Err(absent("element", &element))
    }
}

/// Adds an element to a set. If an add and a removal are concurrent, the add wins in a `set` and
/// the removal wins in a `remove_wins_set`.
#[utoipa::path(
    put, path = "/v1/sets/{name}/{element}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "One path segment; write slashes as %2F"),
        ("element" = String, Path, description = "Slashes may be literal or %2F; with the name at most 1,022 bytes"),
        ("type" = Option<String>, Query, description = "`set` (add wins), `grow_set` or `remove_wins_set`; default: the existing type, else `set`"),
    ),
    responses((status = 200, body = ElementReport), WriteErrors),
)]
pub(in crate::routes) async fn insert(
    target: Target<Sets>,
) -> Result<Json<ElementReport>, Problem> {
    let element = target.entry()?;
    target.written(target.elements()?.insert(&element), &Advice::Retry).await?;
    Ok(target.report(element))
}

/// Removes an element from a set. Adds that this node has not yet received survive, except in a
/// `remove_wins_set`.
#[utoipa::path(
    delete, path = "/v1/sets/{name}/{element}", tag = "state", security((), ("token" = [])),
    params(
        ("name" = String, Path, description = "One path segment; write slashes as %2F"),
        ("element" = String, Path, description = "Slashes may be literal or %2F; with the name at most 1,022 bytes"),
        ("type" = Option<String>, Query, description = "`set` (add wins), `grow_set` or `remove_wins_set`; default: the existing type, else `set`"),
    ),
    responses((status = 200, body = RemovedReport), WriteErrors),
)]
pub(in crate::routes) async fn remove_element(
    target: Target<Sets>,
) -> Result<Json<RemovedReport>, Problem> {
    target.removed(target.elements()?.remove(target.entry()?)).await
}
