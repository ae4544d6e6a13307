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
//! - `store`: the I/O shell, which knows none of the handles below; `conflict`, [`merge`]: handling
//!   a lost name
//! - [`registry`]: [`Registry`], process names; [`leased`]: [`LeasedNames`], exclusive names;
//!   [`groups`]: [`Groups`]; [`error`]: error types
//! - [`presence`]: [`Presence`]; [`diffs`]: joins and leaves, debounced during a drain (pure)
//! - [`feed`]: streams of a topic's presences or counts; [`fetch`]: batched loading of external
//!   data
//! - [`dist`]: [`Dist`], which starts all of these on a node

mod capability;
mod config;
mod conflict;
mod cursor;
mod deprecated;
mod diff_stream;
pub mod diffs;
#[doc(hidden)]
pub mod directory;
pub mod dist;
pub mod error;
pub mod feed;
#[doc(hidden)]
pub mod fetch;
pub mod groups;
pub mod history;
mod index;
pub mod leased;
mod local_process;
#[doc(hidden)]
pub mod merge;
pub mod presence;
pub mod registry;
mod reservations;
#[doc(hidden)]
pub mod row;
mod stats;
mod store;
mod timer;

pub use capability::NamesCapability;
pub use diffs::{Diff, Field, Update};
pub use directory::{Change, ChangeReason};
pub use dist::{Dependencies, Dist, DistConfig, DistStats, NameConflict, ROWS};
pub use error::{DistError, SyncError};
pub use feed::{CountBatch, CountFeed, Feed, FeedItem, FeedOptions, Page, TopicCount};
pub use fetch::{FetchConfig, FetchError, FetchResult, Fetcher};
pub use groups::{Groups, PublishReport};
pub use history::{Event, Watch};
pub use leased::{LeaseLost, LeaseNameError, LeasedName, LeasedNames};
pub use merge::Merge;
pub use presence::{DRAIN_LEAVE_DELAY, DiffSubscription, Presence, PresenceGuard};
#[doc(inline)]
pub use purlin_services::lease;
pub use registry::{
    Cursor, CursorError, KindMismatch, LocalProcess, NameLost, OnConflict, RegisterOptions,
    Registry,
};
pub use row::{Entry, RowKey, Space};
pub use store::SyncTo;

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use deprecated::{
    AnotherKind, CALM_FOR, Counted, Counts, Fed, Fetched, Ground, Handling, Leased, Lost,
    ProcessOf, Published, Tracked, Why,
};
