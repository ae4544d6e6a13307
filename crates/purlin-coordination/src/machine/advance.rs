//! Raises the fencing token counter and the revision after a backup is restored.
//!
//! [`Command`] is exhaustive, so a new variant would break programs that match on it. These
//! commands are therefore encoded as [`Command::Next`], with sequence names that version 1 refuses.

use purlin_services::{error::Refused, validate};

use super::command::Command;

/// The machine version that introduced [`Advance`].
pub(super) const SINCE: u32 = 2;
/// The sequence whose first use makes the leader upgrade the group to version [`SINCE`].
pub(crate) const UPGRADE_SEQUENCE: &str = "raft/upgrade-to-2";

const TOKEN: &str = "\0token";
const REVISION: &str = "\0revision";
/// The highest target. It is low enough that the counters never overflow.
const TARGET_MAX: u64 = 1 << 62;

/// Raises a counter to at least the given value.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Advance {
    Token(u64),
    Revision(u64),
}

impl Advance {
    pub(crate) fn decode(command: &Command) -> Option<Self> {
        match command {
            Command::Next { sequence, count } if sequence == TOKEN => Some(Self::Token(*count)),
            Command::Next { sequence, count } if sequence == REVISION => {
                Some(Self::Revision(*count))
            }
            _ => None,
        }
    }

    pub(crate) fn encode(self) -> Command {
        match self {
            Self::Token(count) => Command::Next { sequence: TOKEN.to_owned(), count },
            Self::Revision(count) => Command::Next { sequence: REVISION.to_owned(), count },
        }
    }

    pub(crate) fn check(self) -> Result<(), Refused> {
        match self {
            Self::Token(token) => validate::at_most("token", token, TARGET_MAX),
            Self::Revision(revision) => validate::at_most("revision", revision, TARGET_MAX),
        }
    }
}
