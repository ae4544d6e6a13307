//! Joins an Erlang or Elixir cluster as a node.
//!
//! Use it to add a Rust service to a running cluster, or to move one part at a time. It is off until
//! `beam.name` is set. A BEAM node reaches only what is exported, and no code from it is ever run.
//!
//! ```no_run
//! # use purlin_beam::{Atom, Beam, BeamError};
//! # async fn example(beam: &Beam) -> Result<(), BeamError> {
//! // GenServer.call({MyApp.Stock, :"app@10.0.0.5"}, {:reserve, "sku-1", 2})
//! let stock = beam.process("app@10.0.0.5", "MyApp.Stock")?;
//! let left: Result<u32, String> = stock.call(&(Atom("reserve".into()), "sku-1", 2)).await?;
//! let sum: i64 = beam.rpc("app@10.0.0.5", "Enum", "sum", &(vec![1, 2, 3],)).await?;
//! # Ok(()) }
//! ```
//!
//! # In reading order
//! - [`Beam`], [`BeamProcess`], [`Term`]: what an application uses
//! - `handshake`, `signal`, `pg`: the pure parts of the protocol
//! - `dialler`, `connection`, `peer`: find BEAM nodes, and move the bytes
//! - `node`, `export`: this node's pids, and the processes behind them
//! - `relay`, `groups`, `phoenix`: carry groups and topics between the two clusters

mod beam;
mod capability;
mod config;
mod connection;
mod dialler;
mod epmd;
mod error;
mod export;
mod groups;
mod handshake;
mod name;
mod node;
mod peer;
mod pg;
mod phoenix;
mod process;
mod relay;
mod signal;
mod term;
mod tls;

pub use self::{
    beam::{Beam, BeamNode},
    capability::{BeamCapability, BeamService},
    config::BeamSection,
    error::BeamError,
    process::BeamProcess,
    term::{Atom, Big, Charlist, Keywords, Opaque, Pid, Reference, Term, TermError},
};
