//! Reloads a running node's certificates and gossip keys when their files change.
//!
//! Certificates are renewed more often than nodes are restarted, so the files are polled once a
//! second. Changed files take effect for new connections and datagrams. Invalid files are not
//! applied. Established connections keep their certificates.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_core::{Clock, NodeId};

use crate::{
    certs::{self, CertError},
    config::TransportConfig,
    datagram::{Datagrams, GossipKeys},
    expiry::Validity,
    fingerprint::Fingerprint,
    tls::TlsIdentity,
};

/// How often the files are polled. They are small: reading them takes about 50 µs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Files that belong together and are read again when they have changed.
#[derive(Debug)]
struct ChangeDetector {
    /// The fingerprint at the last load, successful or not.
    taken: Fingerprint,
    /// The fingerprint at the last poll.
    seen: Fingerprint,
}

impl ChangeDetector {
    fn new(taken: Fingerprint) -> Self {
        Self { taken, seen: taken }
    }

    /// Whether to reload: the files changed since the last load and were the same in two
    /// consecutive polls. The wait is needed because a certificate and its key are not written
    /// atomically.
    fn should_reload(&mut self, found: Fingerprint) -> bool {
        let has_settled = found == self.seen;
        self.seen = found;
        let is_due = has_settled && found != self.taken;
        if is_due {
            self.taken = found;
        }
        is_due
    }
}

/// The files that a transport's credentials came from. Locked during a reload, so that the later of
/// two concurrent reloads reads the newer content.
#[derive(Debug)]
struct WatchedFiles {
    tls: Option<ChangeDetector>,
    gossip: Option<ChangeDetector>,
}

/// Reloads the credentials of one transport.
#[derive(Debug)]
pub(crate) struct Reloader {
    files: Mutex<WatchedFiles>,
    node: NodeId,
    tls: TlsIdentity,
    gossip_keys: GossipKeys,
    datagrams: Datagrams,
    clock: Arc<dyn Clock>,
}

impl Reloader {
    pub(crate) fn new(
        config: &TransportConfig,
        datagrams: Datagrams,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let (tls, gossip_keys) = (config.tls.clone(), config.gossip_keys.clone());
        let files = Mutex::new(WatchedFiles {
            tls: tls.fingerprint().map(ChangeDetector::new),
            gossip: gossip_keys.fingerprint().map(ChangeDetector::new),
        });
        Self { files, node: config.node.clone(), tls, gossip_keys, datagrams, clock }
    }

    /// Whether any of the credentials came from files.
    pub(crate) fn has_files(&self) -> bool {
        let files = self.files.lock();
        files.tls.is_some() || files.gossip.is_some()
    }

    /// Reloads the files whenever they change, until the future is dropped.
    pub(crate) async fn watch(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let reloader = Arc::clone(&self);
            // File reads can block on a slow disk.
            if tokio::task::spawn_blocking(move || reloader.reload_changed()).await.is_err() {
                // The runtime is shutting down.
                return;
            }
        }
    }

    fn reload_changed(&self) {
        let report = |reloaded: Result<(), CertError>| {
            if let Err(error) = reloaded {
                tracing::warn!(%error, "a changed file is not used because it is invalid; the previous credentials stay in use");
            }
        };
        let mut files = self.files.lock();
        if let Some(watched) = &mut files.tls
            && self.tls.fingerprint_of_files().is_some_and(|found| watched.should_reload(found))
        {
            report(self.reload_tls());
        }
        if let Some(watched) = &mut files.gossip
            && self
                .gossip_keys
                .fingerprint_of_file()
                .is_some_and(|found| watched.should_reload(found))
        {
            report(self.reload_gossip_keys());
        }
    }

    /// Reloads all credentials that came from files. If a file is invalid, the credentials read
    /// from it earlier stay in use.
    pub(crate) fn reload(&self) -> Result<(), CertError> {
        let mut files = self.files.lock();
        let mut outcome = Ok(());
        if let Some(found) = self.tls.fingerprint_of_files() {
            files.tls = Some(ChangeDetector::new(found));
            outcome = self.reload_tls();
        }
        if let Some(found) = self.gossip_keys.fingerprint_of_file() {
            files.gossip = Some(ChangeDetector::new(found));
            let gossip = self.reload_gossip_keys();
            outcome = outcome.and(gossip);
        }
        outcome
    }

    fn reload_tls(&self) -> Result<(), CertError> {
        self.tls.reload_for(&self.node.name, self.clock.wall())?;
        let Validity { certificate, authority } = self.tls.validity();
        tracing::info!(
            node = %self.node,
            valid_until = %certs::date(certificate),
            authority_valid_until = %certs::date(authority),
            "certificate, key and authorities reloaded"
        );
        Ok(())
    }

    fn reload_gossip_keys(&self) -> Result<(), CertError> {
        let keys = self.gossip_keys.read_from_disk()?;
        tracing::info!(node = %self.node, keys = keys.count(), "gossip keys reloaded");
        self.datagrams.set_keys(&keys);
        Ok(())
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn files_are_read_again_once_they_have_settled() {
        let [old, half, new] = ["old", "half", "new"].map(|text| Fingerprint::of([text]));
        let mut watched = ChangeDetector::new(old);
        let polls = [old, half, new, new, new, old, old];
        assert_eq!(
            polls.map(|found| watched.should_reload(found)),
            [false, false, false, true, false, false, true]
        );
    }
}
