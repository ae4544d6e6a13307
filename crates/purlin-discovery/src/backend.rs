//! The requests to one kind of server. A backend has no timers, retries or backoff.

pub(crate) mod consul;
#[cfg(feature = "etcd")]
mod etcd;
mod http;
pub(crate) mod kubernetes;
mod multicast;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "redis")]
mod redis;

use std::{collections::BTreeSet, fmt, net::SocketAddr, time::Duration};

use futures_util::future::BoxFuture;

use crate::source::LocalNode;

/// The most entries that are read from a source. A node needs only one reachable member.
pub(crate) const ENTRIES_MAX: usize = 1_000;

/// The most characters of a server's text in an error.
const TEXT_CHARS_MAX: usize = 300;

pub(crate) type Request<'a, T> = BoxFuture<'a, Result<T, Failure>>;

/// A client for one source. It must stay usable after any of its futures was dropped.
pub(crate) trait Backend: Send {
    /// The value of the label `source` in metrics.
    fn kind(&self) -> &'static str;

    /// Names the source in one line without secrets.
    fn describe(&self) -> String;

    fn accepts_registrations(&self) -> bool {
        true
    }

    /// Writes or renews the entry of `node`, which expires after `ttl`.
    fn register<'a>(&'a mut self, node: &'a LocalNode, ttl: Duration) -> Request<'a, ()>;

    /// Returns the complete list. Waits until the list may have changed since the previous call, for
    /// at most `wait`. The first call, and a call after a lost connection, do not wait.
    fn read<'a>(&'a mut self, node: &'a LocalNode, wait: Duration) -> Request<'a, Listing>;

    /// Removes the entry of `node`.
    fn withdraw<'a>(&'a mut self, node: &'a LocalNode) -> Request<'a, ()>;
}

/// Reads a source's current credentials, and may block. `None` keeps the previous ones.
#[cfg(any(feature = "postgres", feature = "redis"))]
type Reload<T> = std::sync::Arc<dyn Fn() -> Option<T> + Send + Sync>;

/// Updates `current` before a new connection.
#[cfg(any(feature = "postgres", feature = "redis"))]
async fn reload<T: Send + 'static>(reload: Option<Reload<T>>, current: &mut T) {
    let Some(reload) = reload else { return };
    if let Ok(Some(new)) = tokio::task::spawn_blocking(move || reload()).await {
        *current = new;
    }
}

/// The complete content of a source.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    pub(crate) addresses: BTreeSet<SocketAddr>,
    /// Why entries were skipped. The other addresses are used.
    pub(crate) problem: Option<Failure>,
    /// The zone in which the source places this node.
    pub(crate) zone: Option<String>,
}

impl Listing {
    /// Adds an entry, unless it is not an address that can be dialled.
    pub(crate) fn add(&mut self, entry: &str) {
        match entry.trim().parse().ok().filter(can_be_dialled) {
            Some(address) if self.addresses.len() < ENTRIES_MAX => {
                self.addresses.insert(address);
            }
            Some(_) => {}
            None => self.skip(&format_args!("entry {entry:?} is not the IP:PORT of a node")),
        }
    }

    /// Adds an entry that the source stores in two fields.
    pub(crate) fn add_host(&mut self, host: &str, port: i64) {
        match host.contains(':') {
            true => self.add(&format!("[{host}]:{port}")),
            false => self.add(&format!("{host}:{port}")),
        }
    }

    /// Records the first reason for skipping an entry.
    pub(crate) fn skip(&mut self, reason: &dyn fmt::Display) {
        self.problem.get_or_insert_with(|| Failure::new(reason));
    }
}

fn can_be_dialled(address: &SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    let is_broadcast = ip == std::net::Ipv4Addr::BROADCAST;
    !(ip.is_unspecified() || ip.is_multicast() || is_broadcast || address.port() == 0)
}

/// Why a request to a source failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) reason: String,
    /// How long the server asked its clients to wait.
    pub(crate) retry_after: Duration,
}

impl Failure {
    /// Shortens `reason` to one printable line, because it may quote a server.
    pub(crate) fn new(reason: &dyn fmt::Display) -> Self {
        let text = reason.to_string();
        let printable = text.trim().chars().map(|it| if it.is_control() { ' ' } else { it });
        Self { reason: printable.take(TEXT_CHARS_MAX).collect(), retry_after: Duration::ZERO }
    }
}

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::new(&error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_that_cannot_be_dialled_is_skipped_with_a_reason() {
        let wrong = "0.0.0.0:1 [::ffff:0.0.0.0]:1 224.0.0.1:1 255.255.255.255:1 10.0.0.1:0 n1:7400";
        for entry in wrong.split(' ') {
            let mut listing = Listing::default();
            listing.add(entry);
            listing.add_host("fd00::1", 7400);
            assert_eq!(listing.addresses, ["[fd00::1]:7400".parse().unwrap()].into());
            assert!(listing.problem.unwrap().reason.contains(entry));
        }
    }

    #[test]
    fn a_listing_is_bounded() {
        let mut listing = Listing::default();
        (1..5_000).for_each(|port| listing.add_host("10.0.0.1", port));
        assert_eq!(listing.addresses.len(), ENTRIES_MAX);
    }

    #[test]
    fn a_servers_text_becomes_one_short_line() {
        let reason = Failure::new(&"a\n\u{1b}[2J".repeat(1_000)).reason;
        assert!(reason.len() == TEXT_CHARS_MAX && !reason.contains(char::is_control));
    }
}
