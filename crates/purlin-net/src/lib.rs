//! The transport of a Purlin node: channels between nodes, remote calls, sealed datagrams.
//!
//! Higher layers communicate with other nodes only through this crate, and lower layers are unaware
//! of other nodes. Connections use mutual TLS 1.3, and a peer is authenticated by its certificate
//! before any of its data is used. Every queue has a byte limit, at which sends return
//! [`SendError::Full`]. A connection times out when the peer stops sending, never because the peer
//! is slow.
//!
//! # How to use it
//! ```no_run
//! # use std::sync::Arc;
//! # use purlin_core::*;
//! # use purlin_net::*;
//! # async fn example(cluster: ClusterName, node: NodeId, tls: TlsIdentity, keys: GossipKeys,
//! #     other: NodeId, addr: std::net::SocketAddr) -> Result<(), Box<dyn std::error::Error>> {
//! let config = TransportConfig::new(cluster, node, "127.0.0.1:7400".parse()?, tls, keys);
//! let transport = Transport::bind(config, Arc::new(SystemClock::new()), Rng::from_os()).await?;
//!
//! // Identify the node at a seed address and add it as a peer, which keeps `control` connected.
//! let deadline = Deadline::after(transport.clock().now(), std::time::Duration::from_secs(1));
//! let seed = transport.contact(addr, deadline).await?;
//! let peer = transport.add_peer(seed.node, seed.advertise)?;
//!
//! // One message on a channel; its connection opens at the first message.
//! const GREETER: ServiceId = ServiceId(16);
//! peer.send(ChannelId::STREAM, GREETER, PartitionKey::ZERO, Urgency::Batch, |payload| {
//!     payload.put(b"hello"); // or payload.encode(&value)
//! })?;
//!
//! // Receiving: called inline by the reader, in order.
//! struct Greeter;
//! impl Service for Greeter {
//!     fn on_frame(&self, frame: Incoming<'_>) {
//!         println!("{} sent {:?}", frame.peer().node(), frame.payload());
//!     }
//! }
//! transport.register(GREETER, Arc::new(Greeter));
//!
//! // Remote calls: see the `rpc` module.
//! # Ok(()) }
//! ```
//!
//! # In reading order
//! - [`transport`]: [`Transport`] and its listener; `config`, `state`: its settings and peer table
//! - [`channel`], [`peer`], [`service`]: sending and receiving; `peer_owner` links peers to
//!   services
//! - [`rpc`]: named, typed calls with deadlines
//! - [`network`]: the socket abstraction
//! - [`datagram`]: small encrypted messages that bypass the channel queues
//! - [`handshake`], `link`, `dial`, `accept`: connection setup and the tie-break for simultaneous dials
//! - `hold`, `idle`: which connections stay open, and how the others close
//! - `relay`: connections through a third node
//! - `refusal`: [`Refusal`], the reason why a connection was refused
//! - [`frame`], `outbox`, `connection`, `reader`, [`reassembly`]: the send and receive paths
//! - [`tls`], [`certs`], `credentials`, `expiry`: authentication, reloading and certificate expiry
//! - [`policy`], `revocation`, `trust`: what a member may do, and which nodes are excluded
//! - `history`: [`History`], which tells two foundings of one cluster apart
//! - `name_conflict`: which of two running processes has a name
//! - [`fault`]: fault injection

mod accept;
mod backoff;
mod certificate_fault;
pub mod certs;
pub mod channel;
mod config;
mod connection;
mod credentials;
pub mod datagram;
mod deprecated;
mod dial;
mod environment;
pub mod error;
pub mod event;
mod expiry;
pub mod fault;
mod fingerprint;
#[doc(hidden)]
pub mod frame;
#[doc(hidden)]
pub mod handshake;
mod handshake_io;
mod history;
mod hold;
mod idle;
mod link;
mod log_once;
mod name_conflict;
pub mod network;
mod outbox;
mod payload;
pub mod peer;
mod peer_owner;
pub mod policy;
mod reader;
#[doc(hidden)]
pub mod reassembly;
mod refusal;
mod relay;
mod return_path;
mod revocation;
pub mod rpc;
mod server_certificate;
pub mod service;
mod state;
pub mod stats;
pub mod tls;
pub mod transport;
mod trust;

pub use backoff::Reconnect;
pub use certificate_fault::CertificateFault;
pub use certs::{
    Authority, CertError, CertificateSummary, IssuedCertificate, RevocationList, Revoke,
};
pub use channel::{ChannelId, ChannelName, ChannelSpec, PartitionKey, Priority};
pub use datagram::{DATAGRAM_PAYLOAD_BYTES_MAX, DatagramError, Datagrams, GossipKeys};
pub use dial::Contact;
pub use error::{Bound, Cause, SendError};
pub use event::PeerEvent;
pub use expiry::Validity;
pub use fault::{Direction, Effect, FaultId, FaultRule, Faults, Lane};
pub use frame::ServiceId;
pub use handshake::{Capabilities, Refusal, RefusalCode};
pub use history::{ForeignNode, History};
pub use hold::{Hold, Holds};
pub use network::{Accept, DatagramSocket, Kernel, Listening, Network, Stream, StreamSocket};
pub use outbox::Urgency;
pub use payload::{PayloadBuf, encode_to_vec};
pub use peer::{ConnectionStats, Peer};
pub use rpc::{CallError, CallOptions, Method, Rejection, Rpc, RpcContext};
pub use server_certificate::ServerCertificate;
pub use service::{Credit, Incoming, ReturnPath, Service};
pub use stats::{ChannelStats, TransportStats};
pub use tls::TlsIdentity;
pub use transport::{
    AddPeerError, Admission, BindError, ContactError, KeepAlive, Limits, Transport,
    TransportConfig, WeakTransport,
};

pub use rustls::crypto::CryptoProvider;
