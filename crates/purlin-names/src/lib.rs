//! Cluster-wide process names, groups and presences that are removed when their owners exit.
//!
//! In most distributed registries a writer cannot read its own registration, a slow node loses its
//! names, and both holders of a name are killed when a partition heals. Here each registration is a
//! row owned by the node incarnation that wrote it. Rows are hidden while their node is down and
//! reappear, without being resent, when it returns. Other nodes delete them only when the
//! incarnation has ended. Watchers receive a reason with every change.
//!
//! In reading order:
//! - [`row`]: the replicated data; [`directory`]: the pure state machine that decides visibility
//! - `index`: lock-free lookups for readers; [`history`]: change events for watchers
//! - [`dist`]: [`Dist`], the I/O shell; `news`: batches of remote changes; `confirm`: waiting for
//!   replication
//! - [`registry`]: [`Registry`], process names; [`leased`]: [`LeasedNames`], exclusive names;
//!   [`groups`]: [`Groups`]; [`error`]: error types
//! - [`lease`]: leases and fencing tokens
//! - [`presence`]: [`Presence`]; [`diffs`]: joins and leaves, debounced during a drain (pure)
//! - [`feed`]: streams of a topic's presences or counts; [`fetch`]: batched loading of external
//!   data

mod config;
mod conflict;
mod cursor;
mod diff_stream;
pub mod diffs;
pub mod directory;
pub mod dist;
pub mod error;
pub mod feed;
pub mod fetch;
pub mod groups;
pub mod history;
mod index;
pub mod leased;
mod local_process;
pub mod merge;
pub mod presence;
pub mod registry;
mod reservations;
pub mod row;
mod stats;
mod store;
mod timer;

pub use diffs::{Diff, Field, Update};
pub use directory::{Change, Why};
pub use dist::{Dist, DistConfig, DistStats, Ground, Lost, ROWS};
pub use error::{DistError, SyncError};
pub use feed::{Counted, Counts, Fed, Feed, FeedOptions, Page, TopicCount};
pub use fetch::{FetchConfig, FetchError, Fetched, Fetcher};
pub use groups::{Groups, Published};
pub use history::{Event, Watch};
pub use leased::{LeaseLost, LeaseNameError, Leased, LeasedNames};
pub use merge::Merge;
pub use presence::{CALM_FOR, Handling, Presence, Tracked};
#[doc(inline)]
pub use purlin_services::lease;
pub use registry::{
    AnotherKind, Cursor, CursorError, NameLost, OnConflict, ProcessOf, RegisterOptions, Registry,
};
pub use row::{Entry, RowKey, Space};
pub use store::SyncTo;
