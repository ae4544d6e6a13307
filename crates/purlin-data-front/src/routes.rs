//! Routes for CRDTs: counters, sets, maps, registers, switches and texts. Every side of a partition
//! can write them.

mod body;
mod counters;
mod ephemeral;
mod maps;
mod registers;
mod sets;
mod switches;
mod target;
mod texts;
mod watch;

use axum::{Json, extract::State, http::StatusCode, response::Response};
use purlin_api::{
    state::{self as api, CatalogueReport, SpliceReport, StateChange, StateReport, ValueReport},
    text_or_base64,
};
use purlin_handler::{Context, Module, Params, Problem, page::Page};
use purlin_replica::{
    Cell, Change, Kind, ReplicaSet, Splice, Wins,
    collection::{entry_of, is_present},
};

use self::{
    body::value_response,
    target::{Family, Target, set_of_name},
    watch::{cause, watch as stream},
};
use crate::reports::{entry, named};

/// The maximum number of rows per catalogue page. Each row may scan a thousand entries.
const CATALOGUE_MAX: u32 = 500;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::GetStatus, _>(status)
        .serve::<api::ListKeys, _>(catalogue)
        .serve::<api::Watch, _>(watch)
        .merge(counters::routes())
        .merge(sets::routes())
        .merge(ephemeral::routes())
        .merge(maps::routes())
        .merge(registers::routes())
        .merge(switches::routes())
        .merge(texts::routes())
        .with_schema::<api::WatchReport>()
}

async fn status(State(context): State<Context>) -> Result<Json<StateReport>, Problem> {
    Ok(Json(crate::state_report(context.host())))
}

async fn catalogue(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<CatalogueReport>, Problem> {
    let page = Page::read_up_to(&params, CATALOGUE_MAX)?;
    let (name, set) = set_of(&context, &params)?;
    let prefix = params.get("prefix").unwrap_or_default().as_bytes();
    let mut rows = set.catalogue(prefix, page.after.as_deref(), page.limit + 1);
    let next = page.cut(&mut rows, |row| &row.name, |row| row.name.len());
    let rows = rows.iter().map(|row| named(row, context.origins())).collect();
    Ok(Json(CatalogueReport { set: name.to_owned(), rows, next }))
}

/// Returns the replica set that the path names.
fn set_of<'a>(
    context: &'a Context,
    params: &Params,
) -> Result<(&'static str, &'a ReplicaSet), Problem> {
    match params.path("set")?.as_str() {
        "crdt" => {
            Ok(("crdt", set_of_name(context.host(), params.get("prefix").unwrap_or_default())))
        }
        "ephemeral" => Ok(("ephemeral", crate::ephemeral_set(context.host()))),
        other => {
            let detail = format!("set must be crdt or ephemeral, not {other:?}");
            let title = "Not found";
            Err(Problem::new(StatusCode::NOT_FOUND, "absent", title, detail).with_field(
                "set",
                other,
                "crdt or ephemeral",
            ))
        }
    }
}

async fn watch(State(context): State<Context>, params: Params) -> Result<Response, Problem> {
    let set = set_of(&context, &params)?.1.clone();
    let prefix = params.get("prefix").unwrap_or_default().to_owned();
    stream(context, &set, prefix, change_report)
}

fn change_report(context: &Context, change: &Change) -> StateChange {
    let (name, of, key) = match entry_of(&change.key) {
        Some((name, kind, key)) => (name, Some(kind), Some(key)),
        None => (change.key.clone(), None, None),
    };
    let nothing = Cell::default();
    let before = change.before.as_ref().unwrap_or(&nothing);
    let now = change.now.as_ref().unwrap_or(&nothing);
    // Report the current kind, or the previous kind if the value was removed.
    let held = of.or_else(|| now.kinds().chain(before.kinds()).next());
    let kind = held.unwrap_or(Kind::Register);
    let key_is_given = key.is_some();
    let ((name, name_base64), key) = (text_or_base64(&name), key.map(|key| text_or_base64(&key)));
    let (key, key_base64) = key.unwrap_or_default();
    let (cause, told_by) = cause(change);
    let report = StateChange {
        name,
        name_base64,
        key,
        key_base64,
        kind: kind.as_str().to_owned(),
        now: value_report(context, kind, key_is_given, now),
        by: None,
        splice: None,
        entries: Vec::new(),
        added: Vec::new(),
        removed: Vec::new(),
        writers: now.writers().into_iter().map(|tag| context.origins().name(tag)).collect(),
        cause,
        told_by,
    };
    match kind {
        Kind::Counter | Kind::GrowCounter | Kind::ResettableCounter => {
            let by = counters::count(now, kind).saturating_sub(counters::count(before, kind));
            StateChange { by: Some(by), ..report }
        }
        Kind::Text => {
            let text = |cell: &Cell| cell.text().map(ToString::to_string).unwrap_or_default();
            let (from, old, new) = match before.text().zip(now.text()) {
                Some((before, now)) => now.changed_since(before),
                None => (0, text(before), text(now)),
            };
            let Splice { at, delete, insert } = Splice::between(&old, &new);
            let splice = SpliceReport { at: (from + at) as u64, delete: delete as u64, insert };
            StateChange { splice: Some(splice), ..report }
        }
        Kind::Map if !key_is_given => {
            let (origins, wall) = (context.origins(), context.wall());
            let (mut entries, mut removed) = (Vec::new(), Vec::new());
            for (key, written) in now.changed_fields(before) {
                match written {
                    Some(written) => entries.push(entry(&key, &written, origins, wall)),
                    None => removed.push(listed(&key)),
                }
            }
            StateChange { entries, removed, ..report }
        }
        Kind::Set if !key_is_given => {
            let (added, removed) = now.changed_elements(before);
            let [added, removed] = [added, removed].map(|all| all.iter().map(listed).collect());
            StateChange { added, removed, ..report }
        }
        Kind::NestedMap => {
            let (origins, wall) = (context.origins(), context.wall());
            let path = target::path_text;
            let (mut entries, mut removed) = (Vec::new(), Vec::new());
            for (at, written) in now.changed_leaves(before) {
                match written {
                    Some(written) => {
                        entries.push(entry(path(&at).as_bytes(), &written, origins, wall));
                    }
                    None => removed.push(path(&at)),
                }
            }
            StateChange { entries, removed, ..report }
        }
        _ => report,
    }
}

/// Converts bytes to a string. Invalid UTF-8 is encoded in base64, with the prefix `base64:`.
fn listed(bytes: &bytes::Bytes) -> String {
    match text_or_base64(bytes) {
        (Some(text), _) => text,
        (None, coded) => format!("base64:{}", coded.unwrap_or_default()),
    }
}

/// Reports the cell's value of `kind`, or `None` if it has none. With `is_entry`, the cell is a map
/// or set entry, and `None` means that the entry is absent.
fn value_report(context: &Context, kind: Kind, is_entry: bool, cell: &Cell) -> Option<ValueReport> {
    let nothing = ValueReport::default();
    let held = if is_entry { is_present(cell) } else { cell.kinds().any(|held| held == kind) };
    if !held {
        return None;
    }
    Some(match kind {
        Kind::Map if !is_entry => nothing,
        Kind::Register | Kind::Map => {
            let written = cell.register()?;
            let (value, value_base64) = text_or_base64(&written.value);
            let hlc = Some(written.at.to_string());
            let origin = Some(context.origins().name(written.at.node()));
            ValueReport { value, value_base64, hlc, origin, ..nothing }
        }
        Kind::MultiValue => ValueReport { values: cell.values().map(listed).collect(), ..nothing },
        Kind::Counter | Kind::GrowCounter | Kind::ResettableCounter => {
            ValueReport { count: Some(counters::count(cell, kind)), ..nothing }
        }
        Kind::EnableWins => ValueReport { on: Some(cell.is_on(Wins::Enabling)), ..nothing },
        Kind::DisableWins => ValueReport { on: Some(cell.is_on(Wins::Disabling)), ..nothing },
        Kind::Text => ValueReport { chars: cell.text().map(|text| text.chars() as u64), ..nothing },
        Kind::Set | Kind::GrowSet | Kind::RemoveWinsSet | Kind::NestedMap => nothing,
    })
}
