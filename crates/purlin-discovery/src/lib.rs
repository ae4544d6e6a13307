//! Finds Purlin nodes through Kubernetes, Consul, etcd, PostgreSQL, Redis or multicast.
//!
//! A source supplies only addresses to contact. A node becomes a member through mutual TLS, and stays
//! one while it answers probes. A source that is down, wrong or empty therefore removes no member.
//!
//! Most programs need only the `[discovery]` section of `purlin.toml`. For seed lists and DNS, see
//! [`purlin_cluster::discovery`].
//!
//! ```
//! use purlin_discovery::{ConsulConfig, Source};
//!
//! // Pass it to `NodeBuilder::discovery_source`. Nothing is sent before the node starts.
//! let source = Source::consul(ConsulConfig::new("http://127.0.0.1:8500"))?;
//! # let _ = source;
//! # Ok::<_, purlin_discovery::ConfigError>(())
//! ```
//!
//! In reading order:
//! - `source`: [`Source`], and the [`LocalNode`] that it registers
//! - `tracker`: when to register, read and retry, and what to report. No I/O.
//! - `follower`: the task that runs a source, and its [`Handle`]
//! - `backend`: the requests to each kind of server. etcd, PostgreSQL and Redis need the cargo
//!   features `etcd`, `postgres` and `redis`.

mod backend;
mod capability;
mod follower;
mod source;
mod tracker;

pub use backend::{consul::ConsulConfig, kubernetes::KubernetesConfig};
pub use capability::{DiscoveryCapability, Registrations};
pub use follower::{Handle, Status};
pub use purlin_http::Tls;
pub use source::{ConfigError, LocalNode, Source};
