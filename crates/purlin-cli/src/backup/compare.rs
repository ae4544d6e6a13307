//! The end of a restore: reads the restored parts back, and compares their counts and digests with the backup's.

use std::collections::BTreeMap;

use purlin::host::{
    contents::{Contents, Edit, Tally},
    selection::Selection,
};
use purlin_command::{Client, Failure, Output, progress::progress_bar};
use purlin_server::backup::{Backup, BackupReader, RestoreState};

use super::{download, report::is_exact};

const HISTORY: &str = "jobs/history";
const OUTBOX: &str = "jobs/outbox";
/// The difference of a tenant that only other cells have.
pub(super) const NO_COPY: &str = "this cell has no copy of it";

/// The parts that differ from the backup, each with the difference.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Differences {
    pub(super) failed: BTreeMap<String, String>,
    /// The parts that may differ, because the cluster or its federation had data in them.
    pub(super) merged: BTreeMap<String, String>,
}

/// The names of more parts would not fit into a URL, so the comparison reads their whole kinds.
const NAMES_BYTES_MAX: usize = 8 << 10;

pub(super) fn kind_of(part: &str) -> &str {
    part.split('/').next().unwrap_or(part)
}

/// Whether a part can be read back as it was written. A group checks its own load, and a capability of the
/// application defines its own pages.
fn is_compared(part: &str) -> bool {
    matches!(part, "keys" | "crdts" | "flags" | "jobs")
        || matches!(kind_of(part), "events" | "tables" | "shards" | "cells")
}

/// Compares all parts other than those for which `has_failed` holds.
pub(super) async fn compare(
    node: &Client,
    backup: &Backup,
    state: &RestoreState,
    has_failed: impl Fn(&str) -> bool,
    output: &Output,
) -> Result<Differences, Failure> {
    let parts =
        Vec::from_iter(backup.contents.0.keys().filter(|it| is_compared(it) && !has_failed(it)));
    let mut selection = Selection { only: state.only.clone(), skip: state.skip.clone() };
    if parts.is_empty() {
        return Ok(Differences::default());
    } else if selection.only.is_empty() || selection.only.concat().len() > NAMES_BYTES_MAX {
        selection.only = parts.iter().map(|it| kind_of(it).to_owned()).collect();
        selection.only.dedup();
    }
    // A store that had jobs keeps its own version of each, which may have ended and moved to the history.
    let lists_history =
        state.merged.iter().any(|it| it == "jobs") && parts.iter().any(|it| *it == "jobs");
    selection.skip.retain(|it| it != HISTORY);
    selection.skip.extend((!lists_history).then(|| HISTORY.to_owned()));
    selection.skip.push(OUTBOX.to_owned());
    let progress = progress_bar("{spinner} comparing  {bytes}  {elapsed}", output);
    let mut body = download(node, Some((&selection, Some(&state.id)))).await?;
    let mut reader =
        BackupReader::without_records().with_edit(Edit { lists_history, ..Edit::default() });
    while let Some(chunk) = body.chunk().await.map_err(|error| node.failure(error))? {
        progress.inc(chunk.len() as u64);
        reader.push(&chunk).map_err(Failure::not_done)?;
    }
    let mut restored = reader.finish().map_err(Failure::not_done)?;
    let unread = |part: &str| {
        let mut missing = restored.summary.missing.iter();
        missing.find(|(pattern, _)| purlin::host::selection::matches(pattern, part)).map(|it| it.1)
    };
    if let Some((part, why)) = parts.iter().find_map(|part| Some((part, unread(part)?))) {
        return Err(Failure::NotDone(format!("cannot read {part} back: {why}")));
    }
    Ok(differences(backup, &parts, &mut restored.contents, &state.merged))
}

fn differences(
    backup: &Backup,
    parts: &[&String],
    restored: &mut Contents,
    merged: &[String],
) -> Differences {
    let mut found = Differences::default();
    for &part in parts {
        let (saved, kind) = (&backup.contents.0[part], kind_of(part));
        // Other cells can change the flags as soon as the exports are restored.
        let is_shared = kind == "cells" || (kind == "flags" && backup.summary.cell.is_some());
        let is_merged = merged.iter().any(|it| it == kind) || (kind == "flags" && is_shared);
        if part.contains('/') && kind != "cells" && !is_exact(backup, part) {
            continue;
        }
        let Some(own) = restored.0.get_mut(part) else {
            if kind != "cells"
                && (part.contains('/') || saved.missing_from(&mut Tally::default()) > 0)
            {
                found.failed.insert(part.clone(), "it does not exist".to_owned());
            } else if saved.missing_from(&mut Tally::default()) > 0 {
                found.merged.insert(part.clone(), NO_COPY.to_owned());
            }
            continue;
        };
        let revived =
            if kind == "jobs" && is_merged { own.optional_in(&mut saved.clone()) } else { 0 };
        if revived > 0 {
            let text = format!(
                "{revived} of its jobs have ended in the backup, but will run here unless you cancel them"
            );
            found.merged.insert(part.clone(), text);
        }
        let ((expected, _), (count, _)) = (saved.digest, own.digest);
        let (text, may_differ) = match (saved.missing_from(own), saved.details_missing_from(own)) {
            (0, 0) if saved.digest == own.digest => continue,
            (0, _) if saved.digest != own.digest && expected == count => {
                (format!("its {count} items have another digest than the backup's"), is_merged)
            }
            (0, _) if expected != count => {
                (format!("it has {count} items, and the backup has {expected}"), is_merged)
            }
            // Each flag that the restore has changed has a longer history.
            (0, _) if kind == "flags" && is_merged => continue,
            // A row of the outbox can replace the arguments of a unique job.
            (0, _) if kind == "jobs" && !is_merged && backup.contents.0.contains_key(OUTBOX) => {
                continue;
            }
            (0, changed) => (format!("{changed} of the backup's items have changed"), is_merged),
            (missing, _) => (
                format!("{missing} of the backup's items are missing or have another value"),
                is_shared,
            ),
        };
        if may_differ { &mut found.merged } else { &mut found.failed }
            .entry(part.clone())
            .or_insert(text);
    }
    found
}
