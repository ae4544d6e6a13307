//! Reloads a running node's certificates, gossip keys, revocation lists and member policy when
//! their files change.
//!
//! Certificates are renewed more often than nodes are restarted, so the files are polled once a
//! second. Changed files take effect for new connections and datagrams. Invalid files are not
//! applied. Established connections keep their certificates.

use std::{path::Path, sync::Arc, time::Duration};

use parking_lot::Mutex;

use crate::{
    certs::{self, CertError, crl::ListId},
    config::TransportConfig,
    datagram::Datagrams,
    environment::Environment,
    expiry::Validity,
    fingerprint::Fingerprint,
    policy::MemberPolicy,
    trust::Trust,
};

/// How often the files are polled. They are small: reading them takes about 50 µs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Files that belong together and are read again when they have changed.
#[derive(Debug)]
pub(crate) struct ChangeDetector {
    /// The fingerprint at the last load, successful or not.
    taken: Fingerprint,
    /// The fingerprint at the last poll.
    seen: Fingerprint,
}

impl ChangeDetector {
    pub(crate) fn new(taken: Fingerprint) -> Self {
        Self { taken, seen: taken }
    }

    /// Whether to reload: the files changed since the last load and were the same in two
    /// consecutive polls. The wait is needed because a certificate and its key are not written
    /// atomically.
    pub(crate) fn should_reload(&mut self, found: Fingerprint) -> bool {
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
pub(crate) struct WatchedFiles {
    /// The detector of each [`Source`] that has files.
    detectors: Vec<(Source, ChangeDetector)>,
    /// The lists in the revocation store, or `None` after a failed write.
    stored: Option<Vec<ListId>>,
}

/// A group of files that is reloaded as a whole.
#[derive(Debug, Clone, Copy)]
enum Source {
    Tls,
    Gossip,
    Revocations,
    Policy,
}

impl Source {
    /// The fingerprint of the files' current contents; `None` if there are no files.
    fn fingerprint(self, config: &TransportConfig) -> Option<Fingerprint> {
        let of_file = |path: &Path| Fingerprint::of_files([path]);
        match self {
            Self::Tls => config.tls.fingerprint_of_files(),
            Self::Gossip => config.gossip_keys.fingerprint_of_file(),
            Self::Revocations => config.revocation_file.as_deref().map(of_file),
            Self::Policy => config.policy_file.as_deref().map(of_file),
        }
    }
}

impl WatchedFiles {
    /// Call it before the revocation lists and the policy are read, so that no change is missed.
    pub(crate) fn new(config: &TransportConfig) -> Self {
        let taken = [
            (Source::Tls, config.tls.fingerprint()),
            (Source::Gossip, config.gossip_keys.fingerprint()),
            (Source::Revocations, Source::Revocations.fingerprint(config)),
            (Source::Policy, Source::Policy.fingerprint(config)),
        ];
        let detectors =
            taken.into_iter().filter_map(|(it, taken)| Some((it, ChangeDetector::new(taken?))));
        Self { detectors: detectors.collect(), stored: Some(Vec::new()) }
    }

    /// Writes the revocation lists to the store if they have changed, or if the last write failed.
    fn store_revocations(&mut self, config: &TransportConfig, trust: &Trust) {
        let Some(path) = &config.revocation_store else { return };
        let set = trust.revocations();
        let ids: Vec<_> = set.lists().iter().map(|list| list.id()).collect();
        if self.stored.as_ref() == Some(&ids) {
            return;
        }
        let text: String = set.lists().iter().map(|list| list.to_pem()).collect();
        match certs::replace(path, &text) {
            Ok(()) => self.stored = Some(ids),
            Err(error) if self.stored.take().is_some() => {
                tracing::warn!(%error, "cannot store the revocation lists; they stay in force, and the write is retried");
            }
            Err(_logged) => {}
        }
    }
}

/// Reloads the credentials of one transport.
#[derive(Debug)]
pub(crate) struct Reloader {
    files: Mutex<WatchedFiles>,
    config: TransportConfig,
    datagrams: Datagrams,
    env: Arc<Environment>,
}

impl Reloader {
    pub(crate) fn new(
        files: WatchedFiles,
        config: &TransportConfig,
        datagrams: Datagrams,
        env: Arc<Environment>,
    ) -> Self {
        Self { files: Mutex::new(files), config: config.clone(), datagrams, env }
    }

    /// Whether there is any file to watch or to write.
    pub(crate) fn has_files(&self) -> bool {
        !self.files.lock().detectors.is_empty() || self.config.revocation_store.is_some()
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
        let mut files = self.files.lock();
        for (source, detector) in &mut files.detectors {
            if source.fingerprint(&self.config).is_some_and(|found| detector.should_reload(found))
                && let Err(error) = self.reload_source(*source)
            {
                tracing::warn!(%error, "a changed file is not used because it is invalid; the previous credentials stay in use");
            }
        }
        files.store_revocations(&self.config, &self.env.trust);
    }

    /// Reloads all credentials that came from files. If a file is invalid, the credentials read
    /// from it earlier stay in use.
    pub(crate) fn reload(&self) -> Result<(), CertError> {
        let mut files = self.files.lock();
        let mut outcome = Ok(());
        for (source, detector) in &mut files.detectors {
            if let Some(found) = source.fingerprint(&self.config) {
                *detector = ChangeDetector::new(found);
                let reloaded = self.reload_source(*source);
                outcome = outcome.and(reloaded);
            }
        }
        files.store_revocations(&self.config, &self.env.trust);
        outcome
    }

    fn reload_source(&self, source: Source) -> Result<(), CertError> {
        match source {
            Source::Tls => self.reload_tls(),
            Source::Gossip => self.reload_gossip_keys(),
            Source::Revocations => self.reload_revocations(),
            Source::Policy => self.reload_policy(),
        }
    }

    fn reload_tls(&self) -> Result<(), CertError> {
        let (TransportConfig { node, tls, .. }, trust) = (&self.config, &self.env.trust);
        tls.reload_for(&node.name, self.env.clock.wall(), &|chain| trust.revocation_of(chain))?;
        let Validity { certificate, authority } = tls.validity();
        tracing::info!(
            %node,
            valid_until = %certs::date(certificate),
            authority_valid_until = %certs::date(authority),
            "certificate, key and authorities reloaded"
        );
        trust.drop_untrusted_lists(tls);
        // The file may hold the list of a new authority. Its own reload reports its faults.
        drop(self.reload_revocations());
        Ok(())
    }

    fn reload_gossip_keys(&self) -> Result<(), CertError> {
        let keys = self.config.gossip_keys.read_from_disk()?;
        tracing::info!(node = %self.config.node, keys = keys.count(), "gossip keys reloaded");
        self.datagrams.set_keys(&keys);
        Ok(())
    }

    fn reload_revocations(&self) -> Result<(), CertError> {
        let Some(path) = &self.config.revocation_file else { return Ok(()) };
        self.env.trust.read_revocations(&self.config.tls, path)
    }

    fn reload_policy(&self) -> Result<(), CertError> {
        let Some(path) = &self.config.policy_file else { return Ok(()) };
        let policy = MemberPolicy::read_for(path, &self.config.node.name)?;
        tracing::info!(node = %self.config.node, digest = policy.digest(), "member policy reloaded");
        self.env.trust.authorizer.replace(policy);
        self.env.trust.changed.notify_one();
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
