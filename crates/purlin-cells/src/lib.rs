//! Cells and regions: several clusters that share only what they declare.
//!
//! A *cell* is an ordinary cluster. Its *gateways* connect to those of the other cells, and together they are
//! the *federation*. Use cells when one cluster is too large, too far apart or too much to lose at once.
//!
//! ```no_run
//! # mod purlin { pub mod cells { pub use purlin_cells::*; } }
//! # use purlin::cells::{Cells, Export};
//! # async fn example(cells: &Cells) -> Result<(), Box<dyn std::error::Error>> {
//! cells.export(Export::topics("prices/**")).await?;
//! // Regional data: written in the tenant's home, and shipped to its standbys afterwards.
//! cells.set_home("acme", "eu").await?;
//! cells.tenant("acme").put("plan", "gold").await?;
//! // Global data: stored in a majority of the regions before the write returns.
//! cells.global().put_if("user/ada", "acme", 0).await?;
//! # Ok(()) }
//! ```
//!
//! # In reading order
//! - [`Cells`], [`Store`], [`Export`]: what an application uses
//! - `state`: the two Raft machines, and the pure decisions that move a home
//! - `wire`: the requests to a gateway, and between gateways
//! - `gateway`: joins the federation, renews the lease, and answers requests
//! - `feed`: carries one export from one cell to another

mod capability;
mod cells;
mod config;
mod error;
mod export;
mod feed;
mod gateway;
mod known_gateways;
mod methods;
mod state;
mod status;
mod wire;

#[doc(hidden)]
pub use self::capability::backup::read_page as read_backup_page;
pub use self::{
    capability::{CellsCapability, CellsService},
    cells::{Cells, Change, Entry, Store, StoreFeed},
    config::CellsSection,
    error::CellError,
    export::{Direction, Export},
    methods::{Caller, Route},
    status::{
        CellStatus, ExportStatus, Failover, Home, ImportStatus, Loss, Losses, LostChange, Status,
    },
};
