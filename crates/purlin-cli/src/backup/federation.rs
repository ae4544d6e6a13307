//! Checks that a backup belongs to a cell, and tells which exports its restore has added and which tenants are still missing.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin::host::selection::Selection;
use purlin_api::cells::{ExportReport, GetStatus, ListTenants};
use purlin_command::{Client, CommandResult, Failure, Output};
use purlin_server::backup::Backup;
use tokio::time::{Instant, sleep};

use super::report::names;

const EXPORTS: &str = "cells/_exports";
const HOMES: &str = "cells/_homes";
/// The parts that would send a cell's data to the receivers of another.
const OWN_PARTS: [&str; 2] = [EXPORTS, "cells/_crdts"];
/// How long a cell that has just started may take to learn the others.
const JOIN_WITHIN: Duration = Duration::from_secs(20);

/// Whether the federation of the cell `here` has the cell `name`. `None` until `here` has joined it.
fn has_cell(name: &str, here: &str, cells: &[&str], voters: &[String]) -> Option<bool> {
    let is_voter =
        voters.iter().any(|it| it.strip_prefix(name).is_some_and(|it| it.starts_with("--")));
    let is_known = is_voter || cells.contains(&name);
    (is_known || cells.contains(&here)).then_some(is_known)
}

/// Refuses the backup of another cell of the federation.
pub(super) async fn check_cell(
    node: &Client,
    (path, backup): (&str, &Backup),
    targets: &Selection,
    output: &mut Output,
) -> CommandResult {
    let Some(own) =
        backup.summary.cell.as_ref().filter(|_| OWN_PARTS.iter().any(|it| targets.has(it)))
    else {
        return Ok(());
    };
    let deadline = Instant::now() + JOIN_WITHIN;
    let reason = loop {
        let unknown = match node.call(GetStatus::new(), ()).await {
            Ok(status) if status.cell == *own => return Ok(()),
            Ok(status) => {
                let (cell, cells) =
                    (&status.cell, Vec::from_iter(status.cells.iter().map(|it| &*it.name)));
                match has_cell(own, cell, &cells, &status.global_voters) {
                    Some(true) => {
                        break format!(
                            "this is the cell {cell}: restore it through a node of {own}"
                        );
                    }
                    Some(false) => {
                        output.note(&format!(
                            "the federation has no cell {own}, so {cell} gets its data"
                        ));
                        return Ok(());
                    }
                    None => format!("the cell {cell} has not joined its federation"),
                }
            }
            Err(failure) if failure.word() == "unavailable" => {
                "no gateway of this cell is active".to_owned()
            }
            // The restore of those parts reports why there is no status.
            Err(_) => return Ok(()),
        };
        if Instant::now() >= deadline {
            break format!("{unknown}: see `purlin cells ls`");
        }
        sleep(JOIN_WITHIN / 100).await;
    };
    Err(Failure::NotDone(format!(
        "{path} is a backup of the cell {own}, and {reason}, or pass --skip {}",
        OWN_PARTS.join(",")
    )))
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_counts_as_absent_only_once_this_one_has_joined() {
        assert_eq!(has_cell("us", "eu", &[], &[]), None);
        assert_eq!(has_cell("us", "eu", &[], &["us--n1".to_owned()]), Some(true));
        assert_eq!(has_cell("us", "eu", &["eu", "us"], &[]), Some(true));
        assert_eq!(has_cell("us", "eu", &["eu"], &["usa--n1".to_owned()]), Some(false));
    }
}
