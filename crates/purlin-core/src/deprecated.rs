//! Former names, kept so that programs written for earlier releases compile.

/// The former name of [`crate::event_log`].
pub mod story {
    pub use crate::event_log::{EventLog, Missed, Reader};

    /// The former name of [`EventLog`].
    #[deprecated(note = "renamed to `EventLog`")]
    pub type Story<T> = EventLog<T>;
}
