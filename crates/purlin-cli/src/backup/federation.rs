//! Tells what a restore has changed in a cell's exports, and which tenants the federation still lacks.

use std::collections::{BTreeMap, BTreeSet};

use purlin_api::cells::{ExportReport, GetStatus, ListTenants};
use purlin_command::{Client, Failure, Output};
use purlin_server::backup::Backup;

use super::report::names;

pub(super) const EXPORTS: &str = "cells/_exports";
const HOMES: &str = "cells/_homes";

/// Returns the exports of the cell. The restore of its parts reports why there is no status.
pub(super) async fn exports(node: &Client, backup: &Backup) -> Vec<ExportReport> {
    if !backup.contents.0.contains_key(EXPORTS) {
        return Vec::new();
    }
    node.call(GetStatus::new(), ()).await.map(|it| it.exports).unwrap_or_default()
}

/// Names the exports that are new since `before`, because an operator may have removed them on purpose.
pub(super) fn note_added(before: &[ExportReport], after: &[ExportReport], output: &mut Output) {
    let is_new = |new: &&ExportReport| before.iter().all(|it| it.name != new.name);
    for ExportReport { name, cells, paused, .. } in after.iter().filter(is_new) {
        let cells = if cells.is_empty() { "all cells".to_owned() } else { cells.join(", ") };
        let pause = match paused {
            true => "; it is paused: if it is still right, run `purlin cells resume` for it",
            false => "",
        };
        output.note(&format!("the restore has declared the export {name} for {cells}{pause}"));
    }
}

/// Names the tenants that existed at the backup and have no home now, and takes them out of `merged`.
pub(super) async fn note_absent(
    node: &Client,
    backup: &Backup,
    merged: &mut BTreeMap<String, String>,
    output: &mut Output,
) {
    let parts = &backup.contents.0;
    let standby = parts.iter().filter(|(_, it)| it.counts.contains_key("standby tenant"));
    let standby = Vec::from_iter(standby.filter_map(|(part, _)| part.strip_prefix("cells/")));
    let others = parts.get(HOMES).map_or(&[][..], |it| &it.elsewhere);
    if standby.is_empty() && others.is_empty() {
        return;
    }
    let present = match tenants(node).await {
        Ok(present) => present,
        Err(failure) => {
            let why = failure.text().unwrap_or_default();
            return output.note(&format!("cannot check that all tenants have a home: {why}"));
        }
    };
    let copies = standby.into_iter().filter(|it| !present.contains(*it));
    let copies = Vec::from_iter(copies.map(|it| format!("cells/{it}")));
    if let Some(first) = copies.first() {
        merged.retain(|part, _| copies.binary_search(part).is_err());
        output.note(&format!(
            "not restored, because the backup has only standby copies: {}; restore the backups of their homes \
             and repeat this command, or take such a copy with --only {first}",
            names(copies.iter())
        ));
    }
    let absent = others.iter().filter(|(tenant, _)| !present.contains(tenant));
    let absent = Vec::from_iter(absent.map(|(tenant, cell)| format!("{tenant} of {cell}")));
    if !absent.is_empty() {
        output.note(&format!(
            "the federation still lacks tenants that other cells had at this backup: {}; restore backups of \
             those cells that have them",
            names(absent.iter())
        ));
    }
}

async fn tenants(node: &Client) -> Result<BTreeSet<String>, Failure> {
    let (mut request, mut tenants) = (ListTenants::new(), BTreeSet::new());
    loop {
        let page = node.call(request, ()).await?;
        tenants.extend(page.tenants.into_iter().map(|it| it.tenant));
        let Some(next) = page.next else { return Ok(tenants) };
        request = ListTenants::new().after(next);
    }
}
