//! The `purlin` command as a library: a ready-made node, and client commands for running nodes.
//!
//! Use [`Program`] to build a binary that also has a capability of your own. To embed a node in a
//! service, use the crate `purlin` instead.

mod args;
mod audit;
mod backup;
mod cert;
mod commands;
mod config;
mod context;
mod drain;
mod events;
mod forget;
#[cfg(target_os = "linux")]
mod init;
mod join;
mod logging;
mod man;
mod members;
mod node;
#[cfg(feature = "otel")]
mod otel;
mod parser;
mod ping;
mod program;
mod settings;
mod status;
mod support_bundle;
#[cfg(test)]
mod tests;
mod token;
mod top;
mod up;

pub use self::program::Program;
#[doc(hidden)]
pub use self::program::Shell;
