//! The error that ends the use of a file.

use std::io;

use purlin_store::disk::is_bad_sector;

/// Why a file of rows cannot be used on this node. Other nodes are not affected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// The file's contents are wrong. Replace the file with another copy.
    #[error("the file of rows is damaged: {0}")]
    Damaged(String),
    /// A disk operation failed. Open the file again.
    #[error("the file of rows cannot be read or written: {0}")]
    Io(String),
    /// The file was closed.
    #[error("the file of rows is closed")]
    Closed,
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        Self::Io(error.to_string())
    }
}

impl Fault {
    pub(crate) fn of_redb(error: redb::Error) -> Self {
        match error {
            redb::Error::Corrupted(why) => Self::Damaged(why),
            other => Self::Io(other.to_string()),
        }
    }

    /// Classifies a failed read. Reopening repairs neither a short file nor a bad sector.
    pub(crate) fn of_read(error: io::Error) -> Self {
        match error.kind() == io::ErrorKind::UnexpectedEof || is_bad_sector(&error) {
            true => Self::Damaged(error.to_string()),
            false => error.into(),
        }
    }
}
