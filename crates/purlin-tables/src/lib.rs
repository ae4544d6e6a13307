//! Tables: typed rows with indexes and transactions, which may be larger than memory.
//!
//! Use them for the state of a service that needs no joins. For joins and analytics use a SQL
//! database. For a few small values, keys are simpler.
//!
//! ```no_run
//! # mod purlin { pub use purlin_tables::Row; pub mod tables { pub use purlin_tables::*; } }
//! use purlin::tables::{TableError, Tables};
//!
//! #[derive(purlin::Row, serde::Serialize, serde::Deserialize)]
//! # #[row(crate = purlin_tables)]
//! struct Seat {
//!     #[row(key)]
//!     number: u32,
//!     #[row(index)]
//!     guest: Option<String>,
//! }
//!
//! /// Gives a free seat to `guest`. No two nodes give away the same one.
//! async fn book(tables: &Tables, guest: &str) -> Result<Option<u32>, TableError> {
//!     let seats = tables.open::<Seat>().await?;
//!     let free = seats.query().eq("guest", &None::<String>).limit(1);
//!     tables.transact(async |tx| {
//!         let Some(seat) = tx.all(&free).await?.pop() else { return Ok(None) };
//!         tx.put(&seats, &Seat { guest: Some(guest.to_owned()), ..seat })?;
//!         Ok(Some(seat.number))
//!     })
//!     .await
//! }
//! ```
//!
//! # In reading order
//! - [`Tables`], [`Definition`], [`trait@Row`], [`Json`]: creating and opening tables
//! - [`Table`], [`Write`], [`Query`], [`Watch`]: single rows, ranges and changes
//! - [`Transaction`]: reads at the caller, which the commit validates
//! - `outbox`: the jobs and events of a transaction
//! - `column_types`: the declared types of a JSON table
//! - `value`: the order of keys; `machine`: the state machine, which runs no code of the application
//! - `store`: runs the machine on a local file or in a Raft group; `sharded`: in a shard of a store
//!
//! # Source
//! Kung and Robinson 1981 (optimistic concurrency control).

mod capability;
mod column_types;
mod definition;
mod error;
mod feed;
mod fit;
pub mod limits;
mod machine;
#[doc(hidden)]
pub mod outbox;
mod query;
mod reopened;
mod row;
mod shape;
#[cfg(feature = "replicated")]
mod sharded;
mod store;
mod table;
mod tables;
mod transaction;
mod value;
mod watch;
mod write;

pub use purlin_backend::StoreError;
pub use purlin_macros::Row;

pub use self::{
    capability::{TablesCapability, TablesService},
    definition::{Definition, IndexInfo, IndexState, TableInfo},
    error::TableError,
    feed::{StoredChange, TableFeed},
    outbox::{OutboxAppend, OutboxJob},
    query::{Comparison, Page, Query},
    row::{Codec, Entry, Json, Row, Upgrade, upgrade},
    shape::shape,
    store::Consistency,
    table::{Get, Table},
    tables::Tables,
    transaction::Transaction,
    watch::{Change, ChangeKind, Watch},
    write::Write,
};
#[doc(hidden)]
pub use self::{
    capability::{
        markers::{CHECKPOINTS, MARKERS},
        parts::{check_new_name, read_page as read_backup_page, take_job_history},
        tail::Tail,
    },
    column_types::ColumnType,
    reopened::Reopened,
    transaction::report_effect,
    value::encode as encode_value,
};
