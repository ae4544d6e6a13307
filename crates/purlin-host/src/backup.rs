//! A service's part of a backup.

use std::fmt;

use crate::{BoxFuture, BoxStream, Host};

/// What a backup contains of one service.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum Backup<'a> {
    /// The pages of this part.
    Part(&'a dyn BackupPart),
    /// Nothing, for this reason.
    Nothing(&'static str),
    /// Record kinds that are older than parts. The server copies them, so that their format stays.
    #[doc(hidden)]
    Records,
}

impl fmt::Debug for Backup<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Part(_) => f.write_str("a part"),
            Self::Nothing(reason) => write!(f, "nothing: {reason}"),
            Self::Records => f.write_str("records"),
        }
    }
}

/// Copies a service's durable state into a backup, and back.
///
/// One node exports the whole backup and one node restores it. A part must therefore read and write
/// the state of the whole cluster.
pub trait BackupPart: Send + Sync {
    /// Returns the state as pages, each of about 1 MiB or less.
    ///
    /// A service without state must return no page: a restore uses this to tell whether the cluster
    /// is empty. An error ends the backup.
    fn export<'a>(&'a self, host: &'a Host) -> BoxStream<'a, Result<Page, BackupError>>;

    /// Whether the part records how far other data was written, and so must be read before all other data.
    /// Its pages are then kept in memory, and restored in their usual order. Its first page is read again
    /// in its turn, and precedes the kept pages.
    fn is_read_first(&self) -> bool {
        false
    }

    /// Writes one page durably. Pages arrive in the order of their export, and may come from an
    /// earlier or a later release. A restore can be repeated, so this must be idempotent.
    ///
    /// # Errors
    /// [`BackupError::Refused`] skips this page and the later pages of the part, and reports it. Any
    /// other error ends the restore.
    fn restore<'a>(&'a self, host: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>>;
}

/// A piece of a service's state.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// The version of the service's format.
    pub version: u32,
    /// The state in that format.
    pub bytes: Vec<u8>,
}

impl Page {
    /// Creates a page with `bytes` in the format `version`.
    #[must_use]
    pub fn new(version: u32, bytes: impl Into<Vec<u8>>) -> Self {
        Self { version, bytes: bytes.into() }
    }
}

/// Why a part was not exported or a page was not restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// This node does not have all of the state. `purlin backup` tries the other members.
    #[error("{0}")]
    PartialNode(String),
    /// The state cannot be read or written now. The operator may repeat the command.
    #[error("{0}")]
    Unavailable(String),
    /// The data is invalid, too large or of an unknown version. Repeating does not help.
    #[error("{0}")]
    Refused(String),
}
