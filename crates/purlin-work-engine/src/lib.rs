//! The pure state machine behind jobs, cron and workflows.
//!
//! [`Engine`] applies [`Command`]s and answers [`Query`]s. It performs no I/O and reads no clock,
//! so a back end only has to order and store the commands. Applications use `purlin-work`. Use
//! this crate directly only to write a back end.
//!
//! - A **job** is one record. A **workflow** is a job with a journal of [`JournalEntry`]s.
//! - A **runner** is a process that runs jobs. One lease covers all of its jobs.
//! - Each claim has a new **fencing token**, which every write of the running job must carry.
//! - A **tenant** is the key by which a queue takes fair turns and applies limits.
//!
//! Fields named `*_at` are Unix times in milliseconds. [`limits`] lists the fixed bounds, and
//! [`Capacity`] and [`Retention`] hold the configurable bounds.

#[doc(hidden)]
pub mod cbor;
pub mod cron;
mod deprecated;
mod engine;
pub mod limits;
mod model;
#[doc(hidden)]
pub mod sabotage;

#[doc(hidden)]
pub use deprecated::Answer;
pub use engine::{
    Engine, Restore, RestoreError, jobs_in_backup, kinds_in_backup, paused_cron_in_backup,
};
pub use model::*;

/// The behaviour version. It rises with each new command, and whenever the same commands would
/// produce a different state. [`Command::since`] returns the version that a command needs.
pub const VERSION: u32 = 3;
