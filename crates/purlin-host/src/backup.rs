//! A service's part of a backup.

use std::fmt;

use crate::{
    BoxFuture, BoxStream, Host,
    cut::{Pinning, Source},
};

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
    /// is empty. An error ends the part, and makes the backup partial.
    ///
    /// It runs after the cut at which the backup reads Purlin's own data.
    fn export<'a>(&'a self, host: &'a Host) -> BoxStream<'a, Result<Page, BackupError>>;

    /// Returns the part's stores that are not Raft groups, for a cut.
    #[doc(hidden)]
    fn pin(&self) -> Pinning<'_> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Returns the selected pages of `source`, and reads nothing before they are polled. With `None`, the
    /// backup calls [`BackupPart::export`] after its cut.
    #[doc(hidden)]
    fn export_from<'a>(&'a self, _source: &'a Source) -> Option<Pages<'a>> {
        None
    }

    /// Whether the part records how far other data was written, and so must be read before all other data.
    /// Its pages are then kept in memory, and restored in their usual order. Its first page is read again
    /// in its turn, and precedes the kept pages.
    fn is_read_first(&self) -> bool {
        false
    }

    /// Whether a restore would overwrite something with `page`. A store or a subscription that has only been created is no data.
    #[doc(hidden)]
    fn is_data(&self, _page: &Page) -> bool {
        true
    }

    /// Writes one page durably. Pages arrive in the order of their export, and may come from an
    /// earlier or a later release. A restore can be repeated, so this must be idempotent.
    ///
    /// # Errors
    /// [`BackupError::Refused`] skips this page and the later pages of the part, and reports it. Any
    /// other error ends the restore.
    fn restore<'a>(&'a self, host: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>>;
}

/// The pages of one part.
#[doc(hidden)]
pub type Pages<'a> = BoxStream<'a, Result<Page, BackupError>>;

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

impl BackupError {
    #[doc(hidden)]
    #[must_use]
    pub fn unreadable(page: &Page) -> Self {
        Self::Refused(format!(
            "a page of format {} is damaged or from a newer release",
            page.version
        ))
    }
}
