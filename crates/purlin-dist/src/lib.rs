//! Cluster-wide process names, groups, presence, supervisors and programs.
//!
//! | items | purpose | crate | cargo feature |
//! |---|---|---|---|
//! | [`Registry`], [`Groups`], [`Presence`] | find processes and users on any node | `purlin-names` | always on |
//! | `supervisor`, `singleton` | processes that survive the loss of their node | `purlin-supervisor` | `supervisor` |
//! | `exec` | supervised operating-system programs (Unix only) | `purlin-programs` | `programs` |
//!
//! This crate only re-exports those three. Both features are on by default.

#[doc(inline)]
pub use purlin_names::*;
#[cfg(all(unix, feature = "programs"))]
#[doc(inline)]
pub use purlin_programs as exec;
#[cfg(feature = "supervisor")]
#[doc(inline)]
pub use purlin_supervisor::{self as supervisor, singleton};
