//! What a capability needs to add commands to the `purlin` binary.
//!
//! Declare the commands as an enum that derives [`clap::Subcommand`], and pass the resulting
//! [`Commands`] to `purlin_cli::Program::commands`. To call a node from another program, use
//! `purlin-client` instead.
//!
//! ```
//! use purlin_api::cluster::GetNode;
//! use purlin_command::{Client, CommandResult, Commands, Group, Output};
//!
//! #[derive(clap::Subcommand)]
//! enum Command {
//!     /// Print the name of the contacted node
//!     Name,
//! }
//!
//! async fn run(client: &Client, command: &Command, output: &mut Output) -> CommandResult {
//!     match command {
//!         Command::Name => output.line(&client.call(GetNode::new(), ()).await?.name),
//!     }
//! }
//!
//! let commands = Commands::new(Group::Cluster, run);
//! ```
//!
//! The items that this documentation hides serve Purlin's own fronts, and are not covered by the
//! compatibility promise.

mod commands;
mod exit;
mod fields;
mod global;
mod runtime;

#[doc(hidden)]
pub mod children;
#[doc(hidden)]
pub mod client;
#[doc(hidden)]
pub mod contexts;
#[doc(hidden)]
pub mod files;
#[doc(hidden)]
pub mod input;
#[doc(hidden)]
pub mod listing;
#[doc(hidden)]
pub mod members;
#[doc(hidden)]
pub mod output;
#[doc(hidden)]
pub mod parsers;
#[doc(hidden)]
pub mod progress;
#[doc(hidden)]
pub mod retry;
#[doc(hidden)]
pub mod signals;
#[doc(hidden)]
pub mod splitter;
#[doc(hidden)]
pub mod terminal;
#[doc(hidden)]
pub mod values;
#[doc(hidden)]
pub mod watching;

pub use purlin_api::Group;

#[doc(inline)]
pub use self::{
    client::Client,
    commands::Commands,
    exit::{CommandResult, Failure},
    global::Global,
    output::{Output, Tone, table},
};
#[doc(hidden)]
pub use self::{
    commands::{Action, Exception, Task},
    global::OutputForm,
    runtime::on_runtime,
};
