//! Stores the cluster's [`History`] in the data dir, and founds it in a cluster with Raft.
//!
//! The leader of the group `main` founds the history if no peer has supplied one. It takes the
//! random numbers of the group's logs. If it crashes before its peers know the history, the next
//! leader derives the same one. A cluster of an earlier release gets its history in the same way,
//! as soon as an upgraded node leads. A node that recovers `main` before then founds it too.
//!
//! A cluster without Raft has no history until a backup is restored into it. Its nodes may start
//! apart and must merge later, so only the restore tells a second founding from a partition.

use std::{sync::Weak, time::Duration};

use purlin_core::watch;
use purlin_net::History;

use crate::{DataDir, DataDirError};

/// One line: the format version, then the history's numbers in hexadecimal, then [`RESTORED`] if
/// that applies.
const FILE: &str = "history";
const FORMAT: &str = "v1";
const RESTORED: &str = " restored";

/// An empty file. It marks a data dir that was first used with Raft voters, until it has a history. Format 1.
const AWAITED_FILE: &str = "history.awaited";

/// The delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Reads the stored history. A new data dir and one of an earlier release have none.
pub(super) fn load(data: &DataDir) -> Result<Option<History>, DataDirError> {
    let Some(text) = data.read(FILE)? else { return Ok(None) };
    let damaged = || DataDirError::DamagedHistory { path: data.path().join(FILE) };
    decode(&text).map(Some).ok_or_else(damaged)
}

/// Whether the data dir may hold data of a cluster that had no history.
///
/// A cluster with voters has a history before it can be backed up. A node that has always had voters, and has
/// never met a member, therefore holds nothing that a restore brings again.
pub(super) fn has_earlier_data(data: &DataDir, has_voters: bool) -> Result<bool, DataDirError> {
    if !has_voters {
        end_waiting(data);
    } else if !data.was_used() {
        data.replace(&data.path().join(AWAITED_FILE), "")?;
    }
    let is_new =
        data.read(AWAITED_FILE)?.is_some() && !purlin_host::known_members::has_met_any(data);
    Ok(data.was_used() && !is_new)
}

fn end_waiting(data: &DataDir) {
    // The file is usually absent.
    if data.disk().remove(&data.path().join(AWAITED_FILE)).is_ok() {
        drop(data.disk().sync_dir(data.path()));
    }
}

/// Stores each history that differs from the `stored` one.
pub(super) async fn store(
    data: Weak<DataDir>,
    mut stored: Option<History>,
    mut known: watch::Receiver<Option<History>>,
) {
    loop {
        let changed = known.wait_for(|it| *it != stored).await.ok().and_then(|it| it.clone());
        let Some(history) = changed else { return };
        while !DataDir::store_if_open(&data, FILE, encode(&history)).await {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        if let Some(data) = data.upgrade().filter(|_| stored.is_none()) {
            data.without_blocking(end_waiting).await;
        }
        stored = Some(history);
    }
}

fn encode(history: &History) -> String {
    let numbers: Vec<_> = history.numbers().map(|number| format!("{number:016x}")).collect();
    let mark = if history.is_restored() { RESTORED } else { "" };
    format!("{FORMAT} {}{mark}\n", numbers.join(" "))
}

fn decode(text: &str) -> Option<History> {
    let unmarked = text.trim_end().strip_suffix(RESTORED);
    let words =
        unmarked.unwrap_or(text).strip_prefix(FORMAT)?.strip_prefix(' ')?.split_whitespace();
    let number = |word: &str| u64::from_str_radix(word, 16).ok().filter(|_| word.len() == 16);
    Some(History::new(words.map(number).collect::<Option<Vec<_>>>()?)?.restored(unmarked.is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_format_is_stable() {
        let (history, text) = (History::new([1, 255]), "v1 0000000000000001 00000000000000ff\n");
        assert_eq!(history.as_ref().map(encode).as_deref(), Some(text));
        assert_eq!(decode(text), history);
        let (restored, text) =
            (History::new([1]).unwrap().restored(true), "v1 0000000000000001 restored\n");
        assert_eq!((encode(&restored).as_str(), decode(text)), (text, Some(restored)));
    }

    #[test]
    fn a_damaged_record_is_not_a_history() {
        for text in ["", "v1 ", "v1 00ff", "v2 0000000000000001", "v1 000000000000000x"] {
            assert_eq!(decode(text), None, "{text:?}");
        }
    }
}
