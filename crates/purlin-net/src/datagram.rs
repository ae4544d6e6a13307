//! Datagrams: small encrypted messages that bypass the channel queues, for failure detectors.
//!
//! A probe queued behind a megabyte of stream data cannot show whether the peer is alive. Datagrams
//! therefore use UDP: at most once, unordered, limited to one packet. Each is sealed (encrypted and
//! authenticated) under the cluster's gossip key and bound to its sender, receiver and cluster
//! ([`seal`]). Duplicates are dropped ([`replay`]). `recv` reads the socket directly, without a
//! task or queue in between.

mod broadcast;
pub mod replay;
pub mod seal;

use std::{
    future::poll_fn,
    io,
    net::SocketAddr,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    task::Poll,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use parking_lot::Mutex;
use purlin_core::{ClusterName, NodeId, NodeName, Rng};
use tokio::sync::mpsc;

use crate::{
    certs::{self, CertError},
    environment::Environment,
    fault::{Direction, Lane},
    fingerprint::Fingerprint,
    log_once::LogOnce,
    network::DatagramSocket,
};

use self::{
    replay::{ReplayCheck, ReplayGuard},
    seal::{GossipKey, Opener, Sealer, UnsealError},
};

pub use self::seal::DATAGRAM_BYTES_MAX;

/// The maximum payload size of a datagram, independent of the length of the node's name.
pub const DATAGRAM_PAYLOAD_BYTES_MAX: usize = DATAGRAM_BYTES_MAX - seal::OVERHEAD_BYTES_MAX;

/// The first byte of a datagram that controls injected faults; see [`Datagrams::fault_control`].
pub const FAULT_CONTROL: u8 = 0xC4;
/// How many fault control datagrams may wait for their receiver. More are dropped.
const FAULT_CONTROL_QUEUE_MAX: usize = 1024;

/// The cluster's gossip keys. The first key encrypts, and any key can decrypt. To rotate, append
/// the new key on all nodes, then move it to the front, then remove the old key.
///
/// A running node reads the file again when it changes.
#[derive(Debug, Clone)]
pub struct GossipKeys {
    keys: Vec<GossipKey>,
    /// The path of the key file and the fingerprint of its content when it was read.
    file: Option<(Arc<Path>, Fingerprint)>,
}

/// The text holds no usable gossip keys.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GossipKeysError {
    /// The text contains no key.
    #[error("no gossip key; at least one line of 64 hex digits is needed")]
    Empty,
    /// A line is not a valid key.
    #[error("line {line} of the gossip keys is not 64 hex digits")]
    Line {
        /// The line number, starting at 1.
        line: usize,
    },
    /// More than eight keys.
    #[error("{keys} gossip keys exceed limit 8")]
    TooMany {
        /// The number of keys found.
        keys: usize,
    },
}

impl GossipKeys {
    /// Reads one key of 64 hex digits per line; empty lines and lines that start with `#` are
    /// skipped.
    ///
    /// # Errors
    /// [`GossipKeysError`]; keys are never quoted.
    pub fn parse(text: &str) -> Result<Self, GossipKeysError> {
        let mut keys = Vec::new();
        for (line, text) in (1..).zip(text.lines()) {
            let text = text.trim();
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            keys.push(GossipKey::from_hex(text).ok_or(GossipKeysError::Line { line })?);
        }
        match keys.len() {
            0 => Err(GossipKeysError::Empty),
            1..=8 => Ok(Self { keys, file: None }),
            count => Err(GossipKeysError::TooMany { keys: count }),
        }
    }

    /// Reads a key file, which must not be readable by other users.
    ///
    /// # Errors
    /// [`CertError`], naming the file.
    pub fn from_file(path: &Path) -> Result<Self, CertError> {
        let text = certs::read_key(path)?;
        let keys = Self::parse(&text).map_err(|error| CertError::Malformed {
            path: path.to_owned(),
            why: error.to_string(),
        })?;
        Ok(Self { file: Some((path.into(), Fingerprint::of([&*text]))), ..keys })
    }

    /// Reads the key file again. Returns the current keys if they did not come from a file.
    pub(crate) fn read_from_disk(&self) -> Result<Self, CertError> {
        match &self.file {
            Some((path, _)) => Self::from_file(path),
            None => Ok(self.clone()),
        }
    }

    /// The fingerprint of the key file when it was read; `None` without a file.
    pub(crate) fn fingerprint(&self) -> Option<Fingerprint> {
        self.file.as_ref().map(|(_, read)| *read)
    }

    /// The fingerprint of the key file's current content.
    pub(crate) fn fingerprint_of_file(&self) -> Option<Fingerprint> {
        self.file.as_ref().map(|(path, _)| Fingerprint::of_files([&**path]))
    }

    pub(crate) fn count(&self) -> usize {
        self.keys.len()
    }

    /// A fresh key as the text of a key file; store it with [`certs::write_key`].
    ///
    /// # Panics
    /// If the operating system's random number generator fails.
    #[must_use]
    pub fn generate() -> String {
        use ring::rand::SecureRandom as _;
        let mut key = [0; 32];
        ring::rand::SystemRandom::new()
            .fill(&mut key)
            .expect("the operating system provides random bytes after boot");
        purlin_core::text::hex(&key) + "\n"
    }
}

/// Why a datagram was not sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DatagramError {
    /// The payload does not fit into one packet.
    #[error("datagram of {bytes} bytes exceeds limit {max}")]
    TooLarge {
        /// The payload size in bytes.
        bytes: usize,
        /// [`DATAGRAM_PAYLOAD_BYTES_MAX`].
        max: usize,
    },
    /// The operating system rejected the datagram: its buffer is full or there is no route. The
    /// failure is counted; retry later.
    #[error("cannot send the datagram: {0}")]
    Unsent(String),
    /// The node's certificate is revoked, or the member policy does not list the node.
    #[error("node {0} is revoked or not listed in the member policy")]
    Excluded(NodeName),
}

/// Sends and receives a transport's datagrams. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Datagrams(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// `None` once the transport is closed: the port is free then, however many clones are left.
    socket: ArcSwapOption<Box<dyn DatagramSocket>>,
    env: Arc<Environment>,
    sealer: ArcSwap<Sealer>,
    /// The next packet number. Not reset when the key changes, so no number repeats under one key.
    counter: AtomicU64,
    /// `LogOnce` holds the addresses already logged for sending datagrams under an unknown key.
    opener: Mutex<(Opener, ReplayGuard, LogOnce<SocketAddr>)>,
    fault_control: OnceLock<mpsc::Sender<(NodeId, SocketAddr, Bytes)>>,
}

impl Datagrams {
    pub(crate) fn new(
        cluster: &ClusterName,
        node: NodeId,
        keys: &GossipKeys,
        socket: Box<dyn DatagramSocket>,
        env: Arc<Environment>,
        rng: &mut Rng,
    ) -> Self {
        let salt = rng.next_u64().to_le_bytes();
        Self(Arc::new(Inner {
            sealer: ArcSwap::from_pointee(Sealer::new(&keys.keys[0], cluster, node.clone(), salt)),
            opener: Mutex::new((
                Opener::new(keys.keys.clone(), cluster.clone(), node),
                ReplayGuard::new(),
                LogOnce::default(),
            )),
            counter: AtomicU64::new(0),
            fault_control: OnceLock::new(),
            socket: ArcSwapOption::from_pointee(socket),
            env,
        }))
    }

    /// Replaces the gossip keys. The first key encrypts, and any key can decrypt.
    pub fn set_keys(&self, keys: &GossipKeys) {
        self.0.opener.lock().0.set_keys(keys.keys.clone());
        self.0.sealer.rcu(|sealer| sealer.with_key(&keys.keys[0]));
    }

    /// Exempts datagrams that start with [`FAULT_CONTROL`] from fault rules, so that a partition
    /// can be healed from the other side. [`Datagrams::recv`] passes them to the returned receiver
    /// instead of its caller. Only the first call returns a receiver.
    #[must_use]
    pub fn fault_control(&self) -> Option<mpsc::Receiver<(NodeId, SocketAddr, Bytes)>> {
        let (sender, receiver) = mpsc::channel(FAULT_CONTROL_QUEUE_MAX);
        self.0.fault_control.set(sender).ok().map(|()| receiver)
    }

    fn control_queue(&self, payload: &[u8]) -> Option<&mpsc::Sender<(NodeId, SocketAddr, Bytes)>> {
        self.0.fault_control.get().filter(|_| payload.first() == Some(&FAULT_CONTROL))
    }

    /// Frees the port. Nothing is sent or received any more.
    pub(crate) fn close(&self) {
        self.0.socket.store(None);
    }

    /// Seals `payload` for `to` and sends it to `addr`. Does not wait: a full system buffer is an
    /// error.
    ///
    /// # Limits
    /// At most [`DATAGRAM_PAYLOAD_BYTES_MAX`] bytes.
    ///
    /// # Errors
    /// [`DatagramError`].
    ///
    /// # Guarantees
    /// At most once, unordered. Only the given incarnation of `to` accepts the datagram.
    pub fn send(&self, to: &NodeId, addr: SocketAddr, payload: &[u8]) -> Result<(), DatagramError> {
        if payload.len() > DATAGRAM_PAYLOAD_BYTES_MAX {
            let max = DATAGRAM_PAYLOAD_BYTES_MAX;
            return Err(DatagramError::TooLarge { bytes: payload.len(), max });
        }
        let inner = &self.0;
        if inner.env.trust.excludes(&to.name) {
            return Err(DatagramError::Excluded(to.name.clone()));
        }
        let number = inner.counter.fetch_add(1, Ordering::Relaxed);
        let sealed = inner.sealer.load().seal(to, number, payload);
        if inner.env.faults.is_active() && self.control_queue(payload).is_none() {
            let effects = inner.env.faults.effects(&to.name, Lane::Datagrams, Direction::Outgoing);
            if effects.lost {
                inner.env.counters.faults_lost(1);
                return Ok(());
            }
            if effects.duplicated {
                self.put(&sealed, addr)?;
            }
            if !effects.delay.is_zero() {
                let later = self.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(effects.delay).await;
                    drop(later.put(&sealed, addr));
                });
                return Ok(());
            }
        }
        self.put(&sealed, addr)
    }

    fn put(&self, sealed: &[u8], addr: SocketAddr) -> Result<(), DatagramError> {
        let socket = self.0.socket.load();
        let sent = match &*socket {
            Some(socket) => socket.try_send_to(sealed, addr),
            None => Err(io::Error::other("the transport is closed")),
        };
        match sent {
            Ok(()) => {
                self.0.env.counters.datagrams_sent(1);
                Ok(())
            }
            Err(error) => {
                self.0.env.counters.datagrams_unsent(1);
                Err(DatagramError::Unsent(error.to_string()))
            }
        }
    }

    /// Receives the next datagram that is authentic, addressed to this incarnation and not a
    /// replay. All others are counted and dropped. Also returns the source address, which the
    /// sender can forge only with a key of the cluster. Only one task may receive at a time. Never
    /// completes once the transport is closed.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn recv(&self) -> (NodeId, SocketAddr, Bytes) {
        let mut buffer = [0; DATAGRAM_BYTES_MAX + 1];
        loop {
            let received = poll_fn(|cx| match &*self.0.socket.load() {
                Some(socket) => socket.poll_recv_from(cx, &mut buffer),
                None => Poll::Pending,
            })
            .await;
            let (bytes, addr) = match received {
                Ok(received) => received,
                Err(error) => {
                    // ICMP errors for earlier sends surface here and can be ignored.
                    tracing::trace!(%error, "datagram socket");
                    tokio::task::yield_now().await;
                    continue;
                }
            };
            let Some((from, payload)) = self.open(addr, &mut buffer[..bytes]) else { continue };
            if let Some(queue) = self.control_queue(&payload) {
                drop(queue.try_send((from, addr, payload)));
                continue;
            }
            let faults = &self.0.env.faults;
            if faults.is_active()
                && faults.effects(&from.name, Lane::Datagrams, Direction::Incoming).lost
            {
                self.0.env.counters.faults_lost(1);
                continue;
            }
            return (from, addr, payload);
        }
    }

    fn open(&self, addr: SocketAddr, sealed: &mut [u8]) -> Option<(NodeId, Bytes)> {
        let counters = &self.0.env.counters;
        let (opener, guard, logged) = &mut *self.0.opener.lock();
        let opened = match opener.open(sealed) {
            Ok(opened) => opened,
            Err(error) => {
                match error {
                    UnsealError::Malformed => counters.datagrams_malformed(1),
                    UnsealError::UnknownKey => {
                        counters.datagrams_unknown_key(1);
                        if logged.is_due(addr) {
                            tracing::warn!(
                                %addr,
                                "datagrams from this address are sealed under a gossip key that this node does not have, so the two cannot probe each other: put the same keys into the `gossip.key_file` of all nodes"
                            );
                        }
                    }
                    UnsealError::Forged => counters.datagrams_forged(1),
                }
                return None;
            }
        };
        logged.clear_where(|reported| *reported == addr);
        let trust = &self.0.env.trust;
        if trust.excludes(&opened.sender.name) || trust.histories.is_foreign(&opened.sender) {
            counters.datagrams_excluded(1);
            return None;
        }
        match guard.check(&opened.sender, opened.salt, opened.number) {
            ReplayCheck::New => {
                counters.datagrams_received(1);
                Some((opened.sender, Bytes::copy_from_slice(opened.payload)))
            }
            ReplayCheck::Before => {
                counters.datagrams_replayed(1);
                None
            }
            ReplayCheck::Stale => {
                counters.datagrams_stale(1);
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_files_hold_a_key_per_line() {
        let text = format!("# rotated today\n{}\n{}", "ab".repeat(32), "CD".repeat(32));
        assert_eq!(GossipKeys::parse(&text).unwrap().count(), 2);
        assert_eq!(GossipKeys::parse("# none\n").unwrap_err(), GossipKeysError::Empty);
        let short = GossipKeys::parse("abc").unwrap_err();
        assert_eq!(short.to_string(), "line 1 of the gossip keys is not 64 hex digits");
        let many = format!("{}\n", "ab".repeat(32)).repeat(9);
        assert_eq!(GossipKeys::parse(&many).unwrap_err(), GossipKeysError::TooMany { keys: 9 });
    }

    #[test]
    fn generated_keys_parse() {
        assert!(GossipKeys::parse(&GossipKeys::generate()).is_ok());
    }

    #[test]
    fn generated_keys_differ() {
        assert_ne!(GossipKeys::generate(), GossipKeys::generate());
    }
}
