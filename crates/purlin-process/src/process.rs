//! A process: its state, references to it, and the task that runs it.
//!
//! In reading order, each module using only earlier ones:
//! - `untyped`: [`AnyProcess`], and the state that does not depend on the server's type
//! - `options`, `startup`: how a process starts, and how its start is reported
//! - `typed`: a process with its mailbox; `reference`: [`ProcessRef`]
//! - `task`: the message loop, from `init` to exit; `spawn`: starting that task

mod options;
mod reference;
mod spawn;
pub(crate) mod startup;
mod task;
pub(crate) mod typed;
pub(crate) mod untyped;

pub use options::SpawnOptions;
pub use reference::ProcessRef;
pub use untyped::{AnyProcess, Phase};
