//! Runs operating-system programs as supervised children of the cluster.
//!
//! Supervising a program takes more than starting it. The program and its descendants must be
//! killed if the node is killed. Output floods and unterminated lines must be bounded. Only one of
//! two copies may write to a database after a partition. Logs must remain readable after a failure
//! on a remote node.
//!
//! Each program is wrapped in an [`Exec`], an ordinary process with an address, an exit reason that
//! gives the status or signal, and a supervisor that restarts it on any node. A
//! [`guard`](mod@guard) runs beside it: a second OS process that outlives a killed node just long
//! enough to kill the program. Output is stored as a bounded log of lines, readable from any node.
//! Each start receives a fencing token (`PURLIN_FENCE`), so that external systems can reject writes
//! from an earlier start. If a lease service is configured, a singleton runs only while its node
//! holds the lease.
//!
//! In reading order:
//! - [`spec`]: the program specification (pure)
//! - `lines`, [`log`]: line splitting and one bounded log (pure); [`logs`]: all logs of a node and
//!   their files
//! - [`server`]: [`Exec`]; `run`: the node's side of a guard connection; [`lease`]: singleton
//!   leases
//! - [`programs`]: [`Programs`], the cluster-wide API
//! - [`once`]: one run without a supervisor, for jobs
//! - `wire`: the protocol between node and guard; [`guard`](mod@guard): the guard process
//! - `os`: system calls

#![cfg(unix)]

mod capability;
mod deprecated;
mod files;
pub mod guard;
#[doc(hidden)]
pub mod lease;
mod lines;
pub mod log;
pub mod logs;
pub mod once;
mod os;
pub mod programs;
mod run;
#[doc(hidden)]
pub mod server;
pub mod spec;
mod wire;

pub use capability::{ExecSection, ProgramsCapability};
pub use guard::{GuardCommand, guarded};
pub use lease::SingletonLeases;
pub use log::{Line, LogLimits, LogStream, Page};
pub use logs::{LogRead, Logs, ReadFrom, ReadLog};
pub use programs::{LogError, PROGRAMS, Program, Programs, RunError, RunOutcome, SetupError};
pub use server::{Exec, ExecArgs, ExecHandle, ExecHost, HostError, ProgramStatus};
pub use spec::{ExecRestart, ExecSpec, SpecError, StopSignal, check_name};

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use deprecated::{Ran, TakePartError, Turns};

#[doc(hidden)]
pub use lease as turn;
