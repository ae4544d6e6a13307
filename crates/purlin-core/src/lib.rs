//! The basic types that every layer of Purlin uses: identities, time, causal order and outcomes.
//!
//! Nothing here opens a socket, spawns a task or reads a clock implicitly. Time and randomness are
//! inputs ([`Clock`], [`Rng`]), so that the same protocol code runs under tokio, in a unit test and
//! in a seeded simulation.
//!
//! In reading order:
//! - [`ids`]: [`NodeName`], [`Incarnation`], [`NodeId`], [`ClusterName`], [`Epoch`]
//! - [`time`]: [`Instant`], [`WallTime`], [`Clock`], [`Deadline`]
//! - [`rng`]: [`Rng`], the only source of randomness
//! - [`backoff`]: delays that double after each failure
//! - [`hlc`]: hybrid logical clocks, [`Hlc`] and [`HlcTimestamp`]
//! - [`version`]: [`Dot`]s and [`VersionVector`]s
//! - [`error`]: [`Outcome`] and [`Advice`]: done, not done, **unknown**
//! - [`watch`]: a watch channel that wakes its waiters in FIFO order
//! - [`event_log`]: [`EventLog`], a bounded, resumable in-memory log of numbered events
//! - [`fnv`]: [`Fnv1a`], a hash that is stable across releases
//! - [`text`]: text files, durations and names written by operators; hexadecimal text
//! - [`trace`]: [`TraceContext`], the W3C `traceparent` propagated with every call, and
//!   [`TraceState`]

pub mod backoff;
mod boxed;
mod deprecated;
pub mod error;
pub mod event_log;
#[cfg(feature = "event-types")]
#[doc(hidden)]
pub mod event_types;
#[doc(hidden)]
pub mod fnv;
pub mod hlc;
pub mod ids;
#[doc(hidden)]
pub mod invariants;
#[doc(hidden)]
pub mod json;
#[doc(hidden)]
pub mod postcard;
mod repoll;
pub mod rng;
#[doc(hidden)]
pub mod sabotage;
#[doc(hidden)]
pub mod shape;
pub mod text;
pub mod time;
pub mod trace;
pub mod version;
pub mod watch;

#[doc(hidden)]
pub use boxed::Boxed;
#[doc(hidden)]
pub use deprecated::story;
pub use error::{Advice, Outcome};
pub use event_log::EventLog;
pub use fnv::Fnv1a;
pub use hlc::{Hlc, HlcError, HlcTimestamp, LocalHlc};
pub use ids::{ClusterName, Epoch, Incarnation, NameError, NodeId, NodeName};
#[doc(hidden)]
pub use repoll::repolled;
pub use rng::Rng;
pub use time::{Clock, Deadline, Instant, SystemClock, WallTime};
pub use trace::{TraceContext, TraceState};
pub use version::{Dot, VersionVector};
