//! The names under which a backup selects tables, and the changes that a restore makes to their pages.

use std::collections::BTreeSet;

use purlin_core::postcard;
use purlin_host::{
    Page,
    contents::{Contents, Edit},
    selection::Selection,
};

use super::{
    backup::{FORMAT, Piece},
    tail::RESTORED,
};
use crate::{Tables, definition::split_name, machine::encode, tables::SYSTEM_GROUP};

const PREFIX: &str = "tables/";
const JOB_HISTORY: &str = "jobs/history";
const PIPELINES: &str = "pipelines";

/// Returns the part that holds `table`. Purlin's own tables belong to the capabilities that use them.
pub(crate) fn part_of(table: &str) -> String {
    match table {
        "purlin.jobs" => JOB_HISTORY.to_owned(),
        _ if table.starts_with("purlin.pipeline") => PIPELINES.to_owned(),
        _ => format!("{PREFIX}{table}"),
    }
}

/// Returns a pattern for the tables of `group`. Those of the default group have no common start.
fn pattern_of(group: &str) -> String {
    format!("{PREFIX}{}.*", group.split('#').next().unwrap_or(group))
}

/// Returns the parts that a backup lacks if it cannot list the tables of `group`.
pub(super) fn unread(group: &str, selection: &Selection) -> BTreeSet<String> {
    match group {
        SYSTEM_GROUP => [JOB_HISTORY, PIPELINES]
            .into_iter()
            .filter(|it| selection.has(it))
            .map(str::to_owned)
            .collect(),
        // The tables of the other shards are complete, and must not match.
        _ if group.contains('#') => [format!("{PREFIX}{group}")].into(),
        _ => [pattern_of(group)].into(),
    }
}

/// Whether `selection` may have a table of `group`.
pub(super) fn may_have(selection: &Selection, group: &str) -> bool {
    let pattern = pattern_of(group);
    let start = pattern.trim_end_matches('*');
    let is_default = |pattern: &String| pattern.starts_with(PREFIX) && !pattern.contains('.');
    match group {
        _ if group.contains('#') && selection.skips(&format!("{PREFIX}{group}")) => false,
        SYSTEM_GROUP if selection.has(JOB_HISTORY) || selection.has(PIPELINES) => true,
        Tables::DEFAULT_GROUP if selection.only.iter().any(is_default) => !selection.skips(start),
        _ => selection.may_have(start),
    }
}

/// Whether a restore of `pending` closes all of `group`. Single tables are closed by `Table::check_not_restoring`.
pub(crate) fn is_closed(pending: &Selection, group: &str) -> bool {
    let pattern = pattern_of(group);
    let start = pattern.trim_end_matches('*');
    let is_skipped = |it: &String| match group {
        Tables::DEFAULT_GROUP => it.starts_with(PREFIX) && !it.contains('.'),
        _ => it.starts_with(start),
    };
    let has_others =
        || group != SYSTEM_GROUP || (pending.has(JOB_HISTORY) && pending.has(PIPELINES));
    pending.has(start) && !pending.skip.iter().any(is_skipped) && has_others()
}

/// See [`ReadPage`](purlin_host::contents::ReadPage).
pub fn read_page(page: Page, edit: &Edit, contents: &mut Contents) -> Result<Option<Page>, Page> {
    let decoded = postcard::from_bytes::<(String, Piece)>(&page.bytes).ok();
    let Some((mut group, mut piece)) = decoded.filter(|_| page.version == FORMAT) else {
        return Err(page);
    };
    let new_name = edit.new_name.as_deref().and_then(|it| it.strip_prefix(PREFIX));
    let mut is_changed = new_name.is_some();
    let mut keeps = |table: &mut String| {
        // The tails that release 0.1.2 has saved as rows belong to the revisions of another cluster.
        let part =
            edit.target(&part_of(table)).filter(|_| table.rsplit('.').next() != Some(RESTORED));
        is_changed |= part.is_none();
        new_name.inspect(|name| (*name).clone_into(table));
        part
    };
    let mut is_kept = false;
    match &mut piece {
        Piece::Tables(revision, definitions) => {
            definitions
                .retain_mut(|it| keeps(&mut it.name).map(|part| contents.of(&part)).is_some());
            // No watch knows the table under its new name.
            (*revision, is_kept) = (new_name.map_or(*revision, |_| 0), !definitions.is_empty());
        }
        Piece::Rows(rows) => {
            for table in rows.chunk_by_mut(|a, b| a.table == b.table) {
                let Some(part) = keeps(&mut table[0].table) else {
                    table.iter_mut().for_each(|row| row.table.clear());
                    continue;
                };
                let (name, tally) = (table[0].table.clone(), contents.of(&part));
                match part.as_str() {
                    JOB_HISTORY => tally.count("ended job", table.len() as u64),
                    PIPELINES if name == "purlin.pipelines" => {
                        tally.count("pipeline", table.len() as u64)
                    }
                    PIPELINES => {}
                    _ => tally.count("row", table.len() as u64),
                }
                for row in table {
                    row.table.clone_from(&name);
                    // The part of the pipelines writes their rows once more.
                    if row.ttl_ms.is_none() && part != PIPELINES {
                        tally.digest((row.restored(), row.version));
                    }
                }
            }
            rows.retain(|row| !row.table.is_empty());
            is_kept = !rows.is_empty();
        }
        Piece::Indexes(definition) => {
            is_kept |= keeps(&mut definition.name).map(|it| contents.of(&it)).is_some()
        }
        Piece::Types(table, types) => {
            is_kept |= keeps(table).map(|part| contents.of(&part).digest(&*types)).is_some()
        }
        Piece::Tail(tail) => {
            let part = keeps(&mut tail.table).filter(|_| new_name.is_none());
            is_kept |= part.map(|it| contents.of(&it)).is_some();
        }
    }
    if let Some(Ok((new_group, _))) = new_name.map(split_name) {
        new_group.clone_into(&mut group);
    }
    Ok(is_kept.then(|| if is_changed { Page::new(FORMAT, encode(&(group, piece))) } else { page }))
}

/// Removes the rows of the history of jobs from `page`, and returns them.
pub fn take_job_history(page: &mut Page) -> Vec<String> {
    let is_system = page.version == FORMAT && page.bytes.starts_with(&encode(&SYSTEM_GROUP));
    let decoded = is_system.then(|| postcard::from_bytes::<(String, Piece)>(&page.bytes));
    let Some(Ok((group, Piece::Rows(mut rows)))) = decoded else { return Vec::new() };
    let taken = rows.extract_if(.., |row| part_of(&row.table) == JOB_HISTORY);
    let jobs = taken.filter(|row| row.version > 0).map(|row| row.json).collect();
    *page = Page::new(FORMAT, encode(&(group, Piece::Rows(rows))));
    jobs
}

/// Checks that a restore can give a table this name.
pub fn check_new_name(name: &str) -> Result<(), String> {
    match split_name(name).map_err(|error| error.to_string())? {
        _ if name.contains('{') => Err("the new name of a table cannot have a tag".to_owned()),
        (group, table) if group == SYSTEM_GROUP || table.starts_with('_') => {
            Err(format!("the name {name} is reserved"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selection(only: Option<&str>, skip: Option<&str>) -> Selection {
        Selection::parse(only, skip).unwrap()
    }

    #[test]
    fn a_backup_reads_only_the_groups_of_the_selected_tables() {
        let read = |only, skip| {
            let groups = ["default", "purlin", "shop", "shop#1"].into_iter();
            Vec::from_iter(groups.filter(|group| may_have(&selection(only, skip), group)))
        };
        assert_eq!(read(Some("tables/users"), None), ["default"]);
        assert_eq!(read(Some("tables/shop.orders"), None), ["shop", "shop#1"]);
        assert_eq!(read(Some("jobs"), None), ["purlin"]);
        assert_eq!(read(None, Some("tables/default.*,tables/shop.*")), ["purlin"]);
    }

    #[test]
    fn the_restore_of_one_table_leaves_its_group_open() {
        assert!(is_closed(&selection(None, None), "shop"));
        assert!(!is_closed(&selection(Some("tables/shop.copy"), None), "shop"));
        assert!(!is_closed(&selection(None, Some("tables/shop.orders")), "shop"));
        assert!(!is_closed(&selection(None, Some("jobs")), "purlin"));
        assert!(!is_closed(&selection(Some("tables"), None), "purlin"));
        assert!(is_closed(&selection(None, None), "purlin"));
    }
}
