//! The file that records which job store a node has used.
//!
//! It has one line: the format version, the store, and the first voters of the replicated store.

use std::{collections::BTreeSet, sync::Arc};

use purlin_core::NodeName;
use purlin_store::disk;
use purlin_work::store::StoreError;

use crate::{DataDir, config::WorkStore};

const FILE: &str = "work_store";
const VERSION: &str = "1";

/// The first voters of the Raft group. Empty for other stores, and until the group has formed.
pub(super) type Founders = BTreeSet<NodeName>;

/// Returns `None` if the node has never used jobs. Refuses a `store` other than the recorded one.
pub(super) fn read(data: &DataDir, store: WorkStore) -> Result<Option<Founders>, String> {
    let path = data.path().join(FILE);
    let bytes = disk::read(&**data.disk(), &path);
    let path = path.display();
    let bytes = bytes.map_err(|error| format!("cannot be compared with {path}: {error}"))?;
    let Some(bytes) = bytes else { return Ok(None) };
    match parse(&bytes) {
        Some((used, founders)) if used == store.as_str() => Ok(Some(founders)),
        Some((used, _)) => Err(format!(
            "is {store}, but this node's jobs are in the {used} store: set work.store = \
             \"{used}\", or delete {path} to continue without those jobs"
        )),
        None => Err(format!(
            "cannot be compared with {path}, which is damaged or from a newer release: delete \
             the file if this node's jobs are in the {store} store"
        )),
    }
}

pub(super) async fn write(
    data: Option<Arc<DataDir>>,
    store: WorkStore,
    founders: &Founders,
) -> Result<(), StoreError> {
    let Some(data) = data else { return Ok(()) };
    let line = format(store, founders);
    let written = data.without_blocking(move |data| data.replace(&data.path().join(FILE), &line));
    let written = written.await.ok_or(StoreError::Closed)?;
    written.map_err(|error| StoreError::Unavailable(error.to_string()))
}

fn format(store: WorkStore, founders: &Founders) -> String {
    let words = [VERSION, store.as_str()].into_iter().chain(founders.iter().map(NodeName::as_str));
    words.collect::<Vec<_>>().join(" ") + "\n"
}

fn parse(bytes: &[u8]) -> Option<(&str, Founders)> {
    let mut words = str::from_utf8(bytes).ok()?.split_whitespace();
    words.next().filter(|version| *version == VERSION)?;
    Some((words.next()?, words.map(|name| name.parse().ok()).collect::<Option<_>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let (store, founders) = parse(b"1 replicated n1 n2\n").unwrap();
        assert_eq!(store, "replicated");
        assert_eq!(format(WorkStore::Replicated, &founders), "1 replicated n1 n2\n");
        assert_eq!(parse(b"2 replicated n1 n2\n"), None);
    }
}
