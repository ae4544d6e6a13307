//! Fault experiments on a running cluster.
//!
//! An [`Experiment`] lists faults, a steady-state condition and limits. A [`Driver`] runs it through
//! one node, which relays to the agent ([`Chaos`]) of every node that allows experiments. Each fault
//! has a short [`LEASE`], so the cluster heals when the driver or the relaying node dies.
//!
//! An experiment checks availability and recovery. It does not check histories for linearizability.
//!
//! In reading order:
//! - `experiment`, `fault`: the file and the kinds of fault
//! - `run`, `report`: the schedule and the result, which `purlin-injector` uses too (pure)
//! - `plan`, `driver`: target selection, and the stages of an experiment (pure)
//! - `protocol`, `lease`: the messages, and an agent's decisions (pure)
//! - `agent`, `hooks`, `host`: injection and probes on a node

mod agent;
mod capability;
mod driver;
mod experiment;
mod fault;
mod hooks;
mod host;
mod lease;
mod plan;
mod protocol;
mod report;
// Public only for `purlin-injector`; not covered by the compatibility promise.
#[doc(hidden)]
pub mod run;

pub use agent::Chaos;
pub use capability::{ChaosCapability, ChaosSection, ChaosService};
pub use driver::{Driver, RunOptions};
pub use experiment::{Experiment, FileError, SCENARIOS, scenario};
pub use hooks::Hooks;
pub use host::{Dependencies, Host, ProcessFault};
pub use protocol::{AgentStatus, LEASE, MemberStatus, Request, Status, not_allowed};
pub use report::{Counts, Report, StepReport, Verdict, WorkloadReport};
