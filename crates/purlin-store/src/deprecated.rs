//! Former names, kept so that programs written for earlier releases compile.

use crate::{
    FaultyDisk, GroupLog, SharedLog,
    disk::{CrashStyle, Step},
    log::RecordLocation,
    shared::{LogHealth, Verified},
};

/// The former name of [`RecordLocation`].
#[deprecated(note = "renamed to `RecordLocation`")]
pub type Place = RecordLocation;

/// The former name of [`LogHealth`].
#[deprecated(note = "renamed to `LogHealth`")]
pub type Room = LogHealth;

#[doc(hidden)]
impl LogHealth {
    #[deprecated(note = "renamed to `has_space`")]
    #[must_use]
    pub fn is_there(&self) -> bool {
        self.has_space()
    }
}

#[doc(hidden)]
impl SharedLog {
    #[deprecated(note = "renamed to `has_space`")]
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.has_space()
    }

    #[deprecated(note = "renamed to `health`")]
    #[must_use]
    pub fn room(&self) -> LogHealth {
        self.health()
    }
}

#[doc(hidden)]
impl GroupLog {
    #[deprecated(note = "renamed to `health`")]
    #[must_use]
    pub fn room(&self) -> LogHealth {
        self.health()
    }
}

#[doc(hidden)]
impl Verified {
    #[deprecated(note = "renamed to `is_intact`")]
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.is_intact()
    }
}

#[doc(hidden)]
impl FaultyDisk {
    #[deprecated(note = "renamed to `crash_after`")]
    pub fn interrupt_behind(&self, planned: Option<(Step, CrashStyle)>) {
        self.crash_after(planned);
    }
}
