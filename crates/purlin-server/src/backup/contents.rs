//! Names the part to which each record belongs, and counts what it holds.

use purlin::host::{
    Page,
    contents::{Contents, Edit, ReadPage},
};

use super::format::Record;

pub(super) const KEYS: &str = "keys";
pub(super) const CRDTS: &str = "crdts";
pub(super) const FLAGS: &str = "flags";
pub(super) const PROGRAMS: &str = "programs";
pub(super) const JOBS: &str = "jobs";
pub(super) const TABLES: &str = "tables";
/// The first words of the names of Purlin's own parts.
pub const PARTS: [&str; 11] = [
    KEYS,
    CRDTS,
    FLAGS,
    PROGRAMS,
    JOBS,
    "events",
    TABLES,
    "shards",
    "pipelines",
    "cells",
    "groups",
];

const READERS: &[(&str, ReadPage)] = &[
    #[cfg(feature = "coordination")]
    ("coordination", purlin::coordination::backup::read_page),
    #[cfg(feature = "coordination")]
    ("shards", purlin::shards::read_backup_page),
    #[cfg(feature = "tables")]
    ("tables", purlin::tables::read_backup_page),
    #[cfg(feature = "events")]
    ("events", purlin::events::read_backup_page),
    #[cfg(feature = "work")]
    ("work", purlin::work::backup::read_page),
    #[cfg(feature = "pipelines")]
    ("pipelines", purlin::pipelines::read_backup_page),
    #[cfg(feature = "cells")]
    ("cells", purlin::cells::read_backup_page),
];

/// Returns the part that has all pages of `capability`.
pub(super) fn part_of(capability: &str) -> &str {
    match capability {
        "coordination" => "groups",
        "work" => "jobs/history",
        other => other,
    }
}

/// Checks that a restore can give the part `name` the name `new`. Returns the part's whole new name.
pub fn rename(name: &str, new: &str) -> Result<String, String> {
    let (kind, _) = name.split_once('/').filter(|_| !name.ends_with('*')).unwrap_or_default();
    let new = new.strip_prefix(kind).and_then(|it| it.strip_prefix('/')).unwrap_or(new);
    let checked: Result<(), String> = match kind {
        #[cfg(feature = "tables")]
        "tables" => purlin::tables::check_new_name(new),
        #[cfg(feature = "events")]
        "events" => purlin::events::check_new_name(new),
        _ => Err("only one table or scope can get a new name: pass --only tables/NAME or --only events/SCOPE".to_owned()),
    };
    checked.map(|()| format!("{kind}/{new}"))
}

/// Returns `record` as `edit` changes it, or `None` if it is not selected. Adds the result to `contents`.
pub(super) fn read(record: Record, edit: &Edit, contents: &mut Contents) -> Option<Record> {
    let mut tally = |part| edit.target(part).map(|part| _ = contents.of(&part));
    match &record {
        Record::Key { key, value, expires_at_ms } => {
            tally(KEYS)?;
            // The backups of release 0.1.2 have keys that no later backup has.
            let is_required = expires_at_ms.is_none() && !purlin_api::raft::is_placement_key(key);
            contents.of(KEYS).list((key, value), is_required);
        }
        Record::Sequence { .. } => tally(KEYS)?,
        Record::Flag(entry) if purlin_replica::Flags::is_history(entry) => {
            tally(FLAGS)?;
            contents.of(FLAGS).list_detail(entry.comparable(), entry.lasts());
        }
        Record::Crdt(entry) | Record::Flag(entry) => {
            let part = if matches!(record, Record::Crdt(_)) { CRDTS } else { FLAGS };
            tally(part)?;
            contents.of(part).list(entry.comparable(), entry.lasts());
        }
        Record::Program { .. } => tally(PROGRAMS)?,
        #[cfg_attr(not(feature = "work"), expect(unused, reason = "it cannot be decoded"))]
        Record::Jobs { page, .. } => {
            tally(JOBS)?;
            #[cfg(feature = "work")]
            purlin::work::backup::list_jobs(page, contents.of(JOBS));
        }
        Record::Part { .. } => return read_page(record, edit, contents),
        Record::End { .. } | Record::Missing { .. } => {}
    }
    Some(record)
}

fn read_page(record: Record, edit: &Edit, contents: &mut Contents) -> Option<Record> {
    let Record::Part { capability, version, bytes } = record else { return None };
    let (page, reader) = (Page::new(version, bytes), READERS.iter().find(|it| it.0 == capability));
    #[cfg(feature = "work")]
    if edit.lists_history
        && let Ok(Some(jobs)) = super::jobs::take_history(&capability, &mut page.clone())
    {
        purlin::work::backup::list_history(&jobs, contents.of(JOBS));
    }
    let read = match reader {
        Some((_, read)) => read(page, edit, contents),
        None => Err(page),
    };
    let page = read.unwrap_or_else(|page| {
        let part = edit.target(part_of(&capability))?;
        contents.of(&part).count("capability page", 1);
        Some(page)
    })?;
    Some(Record::Part { capability, version: page.version, bytes: page.bytes.into() })
}
