//! An event store: an ordered, permanent record of what has happened.
//!
//! Use it for an audit trail, or to build new read models from history. To store only the current
//! state, keys or a database are simpler. For a message that may be lost, a topic is cheaper.
//!
//! ```no_run
//! use purlin_events::{EventError, NewEvent, Query, Scope};
//!
//! /// Refuses a second registration of an address, on any node.
//! async fn register(scope: &Scope, address: &str) -> Result<u64, EventError> {
//!     let tag = format!("email:{address}");
//!     let event = NewEvent::new("Registered", r#"{"plan":"free"}"#).tag(&tag);
//!     Ok(scope.append(event).unless(Query::tag(&tag), 0).await?.last)
//! }
//! ```
//!
//! # In reading order
//! - [`EventStore`], [`Scope`]: each scope has one total order, in a Raft group or in PostgreSQL
//! - [`NewEvent`], [`Event`], [`EventType`]: events before and after they are stored, and their types
//! - [`Append`], [`Query`], [`Read`], [`Follow`]: writing with conditions, reading and following
//! - [`Subscription`], [`Consumer`]: a stored position, lanes and dead letters
//! - [`Aggregate`], [`Projection`], [`testing`]: what `#[aggregate]` and `#[projection]` implement
//! - `backend`: what a back end provides; `machine` and `replicated`, or `postgres`, provide it
//!
//! # Source
//! Commanded and its EventStore; Pellegrini, Waidelich and Grimshaw (dynamic consistency boundaries).

mod aggregate;
mod append;
mod backend;
mod capability;
#[cfg(feature = "conformance")]
pub mod conformance;
mod decision;
mod error;
mod event;
mod feed;
mod first_event;
mod follow;
mod head;
pub mod limits;
mod machine;
#[cfg(feature = "postgres")]
mod postgres;
mod projection;
mod query;
mod read;
mod replicated;
mod scope;
mod skips;
mod spread;
mod store;
mod subjects;
mod subscription;
pub mod testing;
mod typed;

pub use purlin_backend::StoreError;
pub use purlin_macros::{aggregate, event, projection};
#[cfg(feature = "postgres")]
pub use sqlx;

pub use self::{
    aggregate::{Aggregate, Dispatch, Handle, Loaded},
    append::{Append, Appended, Expected, Imported},
    capability::{EventService, EventsCapability},
    decision::{DecisionError, Done},
    error::{Conflict, EventError, HandlerError},
    event::{Event, NewEvent},
    feed::EventFeed,
    follow::Follow,
    projection::{Projection, ReadModel, Tx},
    query::Query,
    read::{Page, Read, StreamInfo},
    scope::{Scope, ScopeInfo},
    store::EventStore,
    subscription::{
        Batch, Consumer, DeadLetter, LaneStatus, OnFailure, Running, Subscription,
        SubscriptionStatus,
    },
    typed::{EventType, IntoEvents, Upcaster, shape, upcast},
};
#[doc(hidden)]
pub use self::{
    capability::backup::{check_new_name, read_page as read_backup_page},
    typed::distinct,
};
#[doc(hidden)]
pub use self::{query::FormerQueries, subscription::state::OtherTypes};
#[doc(hidden)]
pub use {self::typed::linked, purlin_core::event_types::submit as link};
