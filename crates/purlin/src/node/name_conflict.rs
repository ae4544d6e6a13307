//! Keeps a node stopped after the members have refused it, because another process has its name.
//!
//! A service manager starts such a node again and again. Without a mark, it would take the name at the next
//! restart of the other process.

use std::sync::Arc;

use super::Node;
use crate::{DataDir, DataDirError};

/// An empty file. Format 1.
const FILE: &str = "name-in-use";

fn refusal(data: &DataDir) -> DataDirError {
    DataDirError::NameInUse { path: data.path().join(FILE) }
}

pub(super) fn check_not_marked(data: &DataDir) -> Result<(), DataDirError> {
    data.read(FILE)?.map_or(Ok(()), |_| Err(refusal(data)))
}

/// Marks the data dir if the members have refused this node's name.
pub(super) async fn mark_if_refused(node: &Node) {
    if node.inner.transport.is_name_refused()
        && let Ok(data) = node.host().data_dir()
    {
        tracing::error!("{}", refusal(data));
        DataDir::store_if_open(&Arc::downgrade(data), FILE, String::new()).await;
    }
}
