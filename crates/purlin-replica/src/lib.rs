//! Replicated state that every side of a partition can read and write without losing updates.
//!
//! A single-leader database refuses writes on the minority side. Last-writer-wins replication
//! accepts them but loses some. Here every node writes to its own replica immediately, and replicas
//! converge by joining dots ([`purlin_crdt`]). A write eventually reaches every side, unless an
//! operation that observed it has removed it.
//!
//! In reading order:
//! - [`slot`], [`cell`]: keys, and the value of one key
//! - [`interest`], [`context`]: the keys that a replica stores, and their causal contexts
//! - [`store`]: one replica's state, which produces and joins deltas
//! - [`log`], [`digest`], [`wire`], [`sync`]: the replication protocol, without I/O
//! - `overlay`: a replica's neighbours in a large cluster, without I/O
//! - [`journal`]: the records that a durable replica persists
//! - [`replica`]: [`ReplicaSet`], the I/O shell: channels, time, disk, readers
//! - [`follower`]: keeps derived state up to date; [`ExportedEntry`]: backups
//! - [`index`]: a hash index with lock-free reads
//! - [`collection`]: named maps and sets of any size, and a catalogue of names
//! - [`flag`], [`flags`]: feature flag definitions and their replicated storage

mod capability;
pub mod cell;
pub mod collection;
pub mod context;
mod deprecated;
#[doc(hidden)]
pub mod digest;
mod expiry;
mod export;
pub mod flag;
pub mod flags;
pub mod follower;
#[doc(hidden)]
pub mod index;
pub mod interest;
#[doc(hidden)]
pub mod journal;
mod kinds;
mod leaves;
pub mod log;
#[doc(hidden)]
pub mod overlay;
mod pack;
mod renumber;
pub mod replica;
#[doc(hidden)]
pub mod slot;
pub mod store;
#[doc(hidden)]
pub mod sync;
mod view;
mod watch_stream;
#[doc(hidden)]
pub mod wire;

pub use capability::{
    DataCapability, DataSets, FlagsCapability, ReplicaCapability, ReplicaSection, ReplicaSets,
};
pub use cell::{Cell, Kind, Path, StampedValue, UnknownKind, Wins};
pub use collection::{Map, NamedState, Set};
pub use export::ExportedEntry;
pub use flag::{Evaluation, EvaluationContext, EvaluationReason, Flag, FlagError, Rollout, Rule};
pub use flags::{Flags, FlagsError, Reason};
pub use interest::{Interest, InterestError};
pub use journal::JournalConfig;
pub use kinds::Splice;
pub use purlin_crdt::{TextError, text::TEXT_BYTES_MAX};
pub use replica::{Change, LateWrites, Origin, ReplicaConfig, ReplicaSet, SetStatus, StateError};
pub use slot::{KEY_BYTES_MAX, KeyError};
pub use store::{PATH_KEYS_MAX, VALUE_BYTES_MAX, WriteError};
pub use sync::{Counters, Lag, SyncConfig};
pub use watch_stream::{Lagged, WatchStream};

#[doc(hidden)]
pub use context as knowledge;

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports former names")]
pub use deprecated::{Asker, Written};
