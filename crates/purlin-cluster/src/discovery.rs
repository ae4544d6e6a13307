//! Discovery: finds the addresses of other nodes from several kinds of source.
//!
//! A starting node knows no other nodes. Reading a seed list once at startup fails if the list does
//! not exist yet, if a name changes its address, or if all seeds were replaced during a partition.
//! A [`Discovery`] therefore runs as long as the node does. It reports the complete list after each
//! change, and any errors in between. It only supplies addresses to contact and does not decide
//! which nodes are *members*.
//!
//! In reading order: `seed` (parses `host:port`), [`StaticSeeds`], [`SeedFile`], `DnsSeeds` with
//! `refresh` (the lookup schedule, without I/O), [`Combined`], and [`conformance`], which checks an
//! implementation of your own. `DnsSeeds` needs the cargo feature `dns`, which is on by default.
//! The crate `purlin-discovery` has the sources for Kubernetes, Consul and other servers.

mod combined;
pub mod conformance;
#[cfg(feature = "dns")]
mod dns;
mod dns_name;
mod refresh;
mod seed;
mod seed_file;
mod static_seeds;

use std::{collections::BTreeSet, fmt, net::SocketAddr, path::PathBuf, time::Duration};

use futures_util::future::BoxFuture;

pub use combined::Combined;
#[cfg(feature = "dns")]
pub use dns::{DnsConfig, DnsSeeds};
pub use dns_name::{DnsName, DnsRecord};
pub use refresh::Schedule;
pub use seed::SeedAddr;
pub use seed_file::SeedFile;
pub use static_seeds::StaticSeeds;

/// A source of addresses of nodes that may be contacted to join a cluster.
///
/// Implement it for a source Purlin does not know: a cloud's tags, a service catalogue. Run
/// [`conformance::check`] against it.
///
/// # What an implementation promises
/// - [`Discovery::next`] resolves with the first list as soon as it is known, and after that only
///   when the list has changed or something went wrong; otherwise it waits. After an error it may
///   repeat the list once, to show that the source works again.
/// - A list is complete: it replaces the one before. It may be empty.
/// - After an error the last list stays in use, and the source retries automatically with backoff.
/// - `next` is cancel safe: a dropped future loses nothing that was not yet returned.
/// - It never ends; a source that can never change waits for ever.
pub trait Discovery: Send + fmt::Debug {
    /// What this source is, for logs and listings, such as `dns SRV _purlin._tcp.example.org`.
    fn describe(&self) -> String;

    /// Waits for the next complete list, or the next error.
    ///
    /// # Errors
    /// [`DiscoveryError`]. The last list stays in use, and `next` can be called again.
    fn next(&mut self) -> BoxFuture<'_, Result<BTreeSet<SocketAddr>, DiscoveryError>>;
}

/// Why a source could not provide addresses. The last list stays in use, and the source retries
/// automatically.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DiscoveryError {
    /// A seed is not of the form `host:port`. Correct the configuration.
    #[error("seed {text:?} is not a valid `host:port`: {reason}")]
    Seed {
        /// The invalid text.
        text: String,
        /// Why the text is invalid.
        reason: &'static str,
    },
    /// A DNS seed is neither `host:port` nor `srv:name`. Correct the configuration.
    #[error("DNS seed {text:?} is neither `host:port` nor `srv:name`: {reason}")]
    DnsName {
        /// The invalid text.
        text: String,
        /// Why the text is invalid.
        reason: String,
    },
    /// The operating system could not resolve the host of a seed.
    #[error("cannot resolve seed {seed}: {reason}; next attempt in {retry_in:?}")]
    Resolve {
        /// The seed, as configured.
        seed: String,
        /// The operating system's error.
        reason: String,
        /// The delay until the next attempt.
        retry_in: Duration,
    },
    /// A DNS lookup failed: no server answered, or a server returned an error. The last list stays
    /// in use for as long as lookups fail.
    #[error("DNS lookup of {record} {host} failed: {reason}; next attempt in {retry_in:?}")]
    Dns {
        /// The name that was looked up.
        host: String,
        /// The record type.
        record: DnsRecord,
        /// The resolver's error.
        reason: String,
        /// The delay until the next attempt.
        retry_in: Duration,
    },
    /// The name does not exist in DNS or has no record of this type.
    #[error(
        "DNS has no {record} record for {host}; the last known addresses are kept for {kept_for:?}"
    )]
    Absent {
        /// The name that was looked up.
        host: String,
        /// The record type.
        record: DnsRecord,
        /// How long the last list stays in use; zero when there is none.
        kept_for: Duration,
    },
    /// The seed file cannot be read. The last list stays in use.
    #[error("cannot read seed file {}: {reason}", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The operating system's error.
        reason: String,
    },
    /// A line of the seed file is invalid. The whole file is rejected, because it may be only
    /// partly written, and the last valid list stays in use.
    #[error("seed file {}, line {line}: {text:?} is not a valid `host:port`: {reason}", path.display())]
    Line {
        /// The path of the file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// The invalid text.
        text: String,
        /// Why the text is invalid.
        reason: &'static str,
    },
    /// A source of another kind failed.
    #[error("{discovery}: {reason}")]
    Other {
        /// The source, as returned by [`Discovery::describe`].
        discovery: String,
        /// What went wrong.
        reason: String,
    },
}

#[cfg(test)]
mod tests;
