//! The systems outside the cluster: the warehouse, the accounts and the service manager. They keep their
//! data in a restore.
//!
//! All nodes append to one file, which gives their effects one order.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

/// A message from a node to a system outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Effect {
    /// A node is about to request the lock. `request` is unique.
    LockRequested {
        request: String,
    },
    LockGranted {
        request: String,
        token: u64,
    },
    Reserved {
        order: u64,
    },
    Indexed {
        order: u64,
    },
    Shipped {
        order: u64,
    },
    /// The accounts ignore an entry whose key they already have.
    Booked {
        key: String,
        order: u64,
    },
    /// The service manager has seen a node exit, because the others know a later start of it.
    Superseded {
        node: String,
    },
}

/// A node's connection to the systems outside.
#[derive(Debug, Clone)]
pub(crate) struct Outside(Arc<File>);

impl Outside {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(Arc::new(File::options().append(true).create(true).open(path)?)))
    }

    pub(crate) fn send(&self, effect: &Effect) -> io::Result<()> {
        // One write for the whole line, so that the lines of two processes do not mix.
        (&*self.0).write_all((serde_json::to_string(effect)? + "\n").as_bytes())
    }
}

/// Returns the file of the systems outside, in the folder of a drill.
pub(crate) fn file(folder: &Path) -> PathBuf {
    folder.join("effects.jsonl")
}

/// Reads all effects so far, in order.
pub(crate) fn effects(path: &Path) -> Vec<Effect> {
    let text = fs::read_to_string(path).unwrap_or_default();
    // A process may be in the middle of the last line.
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}
