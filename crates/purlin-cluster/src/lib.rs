//! Cluster membership, failure detection and graceful shutdown.
//!
//! A node starts a [`Cluster`] from a [`Transport`](purlin_net::Transport) and a
//! [`discovery::Discovery`]. It finds the other nodes, announces itself, and tracks members as they
//! join, fail, recover and leave. The current membership is a [`view::View`] with an epoch. Changes
//! are numbered [`view::ClusterEvent`]s that include the reason.
//!
//! In reading order:
//! - [`cluster`]: the public API
//! - [`view`]: reading the membership: snapshots, watching, events, selectors
//! - [`members_rpc`]: remote calls by member name and selector; `forget`: removes a down member
//! - [`overlay`]: which members a node stays connected to
//! - [`swim`]: the failure detector, a pure state machine
//! - [`piggyback`]: attachments to its datagrams; [`timeline`]: the events that operators see
//! - [`discovery`]: finds seed addresses; `seeding`: schedules contacts to them
//! - [`drain`]: graceful shutdown, a pure state machine
//! - [`remote`]: processes across nodes
//! - `driver`, `drainer`: the I/O loops around the two state machines, without protocol decisions

pub mod cluster;
mod deprecated;
pub mod discovery;
pub mod drain;
mod drainer;
mod driver;
mod fan_out;
mod flood;
mod forget;
mod guarded_rpc;
pub mod members_rpc;
pub mod overlay;
#[doc(hidden)]
pub mod piggyback;
pub mod remote;
mod seed_errors;
mod seeding;
pub mod swim;
pub mod timeline;
pub mod view;

pub use cluster::{Cluster, ClusterConfig, StartError, Stopped, TooFewMembers, UpdateMetaError};
pub use drain::{DrainHook, DrainProgress, Intake, Phase, Stage};
pub use forget::{ForgetError, ForgetReport};
pub use members_rpc::{MemberCallError, MembersRpc};
pub use overlay::{Overlay, OverlayConfig, Topology};
pub use remote::{Remote, RemoteLimits, RemoteStats, WhereisError};
pub use swim::{DownReason, Event, Meta, MetaError, State};
pub use view::{ClusterEvent, Events, Member, Selector, View, Watch};

#[doc(hidden)]
#[allow(deprecated, reason = "keeps the released path")]
pub use crate::deprecated::Why;
