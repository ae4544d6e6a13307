//! Which nodes this node accepts: the revocation lists and the member policy in force.
//!
//! A node is excluded if its certificate is revoked or the policy does not list it. Its handshakes
//! are refused, its connections are closed, and no datagram is sent to it or accepted from it. Its
//! probes then fail, so the membership declares it down without knowing the reason.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use parking_lot::{Mutex, RwLock};
use purlin_core::{NodeName, backoff::Backoff};
use rustls::pki_types::CertificateDer;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::{
    Cause, Peer,
    certificate_fault::CertificateFault,
    certs::{
        self, CertError,
        crl::{CertificateId, RevocationList},
    },
    config::{BindError, TransportConfig},
    connection::Connection,
    history::Histories,
    policy::{Action, Authorizer, MemberPolicy},
    refusal::{Refusal, RefusalCode},
    revocation::RevocationSet,
    state::TransportState,
    tls::TlsIdentity,
};

/// The maximum number of names whose datagrams are dropped because of a revocation.
const REVOKED_NAMES_MAX: usize = 4096;
const RECHECK_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

#[derive(Debug, Default)]
pub(crate) struct Trust {
    pub(crate) authorizer: Authorizer,
    revocations: RwLock<Arc<RevocationSet>>,
    /// The nodes that last presented a revoked certificate. Datagrams carry no certificate.
    revoked_names: Mutex<BTreeSet<String>>,
    pub(crate) histories: Histories,
    /// Notified when the lists, the policy or the history have changed.
    pub(crate) changed: Notify,
}

impl Trust {
    /// Reads the policy and the revocation lists, and checks that they admit this node.
    pub(crate) fn load(config: &TransportConfig) -> Result<Self, BindError> {
        let node = &config.node.name;
        let policy = config.policy_file.as_deref().map(|path| MemberPolicy::read_for(path, node));
        let trust = Self { authorizer: Authorizer::new(policy.transpose()?), ..Self::default() };
        trust.histories.own.send_replace(config.history.clone());
        for path in [&config.revocation_store, &config.revocation_file].into_iter().flatten() {
            trust.read_revocations(&config.tls, path)?;
        }
        match trust.revocation_of(&config.tls.chain()) {
            Some(why) => Err(BindError::Revoked(why)),
            None => Ok(trust),
        }
    }

    pub(crate) fn revocations(&self) -> Arc<RevocationSet> {
        Arc::clone(&self.revocations.read())
    }

    /// Adds the lists in the file at `path`. A list of an unknown authority is skipped, because it
    /// remains in the file after that authority was replaced.
    pub(crate) fn read_revocations(&self, tls: &TlsIdentity, path: &Path) -> Result<(), CertError> {
        for list in RevocationList::read(path)? {
            if let Err(error) = self.add_revocations(tls, Arc::new(list)) {
                tracing::warn!(file = %path.display(), error, "a revocation list is not used");
            }
        }
        Ok(())
    }

    /// Verifies `list` and enforces it from now on.
    pub(crate) fn add_revocations(
        &self,
        tls: &TlsIdentity,
        list: Arc<RevocationList>,
    ) -> Result<(), String> {
        let (issuer, entries) = (list.issuer(), list.entries());
        if !tls.has_signed(&list) {
            return Err(format!("no authority in tls.ca signed the revocation list of {issuer:?}"));
        }
        if Arc::make_mut(&mut self.revocations.write()).insert(list) {
            tracing::info!(issuer, entries, "revocation list loaded");
            self.changed.notify_one();
        }
        Ok(())
    }

    /// Drops the lists of authorities that `tls` no longer trusts.
    pub(crate) fn drop_untrusted_lists(&self, tls: &TlsIdentity) {
        if Arc::make_mut(&mut self.revocations.write()).retain(|list| tls.has_signed(list)) {
            self.changed.notify_one();
        }
    }

    /// Describes the revocation of a certificate in `chain`, if there is one.
    pub(crate) fn revocation_of(&self, chain: &[CertificateDer<'_>]) -> Option<String> {
        let set = self.revocations();
        if set.lists().is_empty() {
            return None;
        }
        let chain: Vec<_> = chain.iter().filter_map(CertificateId::of).collect();
        let date = certs::date(set.revoked_at(&chain)?);
        let names = chain.first()?.names.join(", ");
        Some(format!(
            "the certificate of `{names}` was revoked on {date}: issue a new key and certificate \
             with `purlin cert issue`"
        ))
    }

    /// Whether datagrams to and from `node` are dropped.
    pub(crate) fn excludes(&self, node: &NodeName) -> bool {
        !self.authorizer.allows(node, Action::Join)
            || self.revoked_names.lock().contains(node.as_str())
    }
}

impl TransportState {
    /// Refuses a verified certificate chain if it is revoked, and records the result for datagrams.
    pub(crate) fn check_revocation(&self, chain: &[CertificateDer<'_>]) -> Result<(), Refusal> {
        let revocation = self.env.trust.revocation_of(chain);
        self.record_revocation(chain, revocation.is_some());
        let Some(why) = revocation else { return Ok(()) };
        self.counters().certificate_refused(CertificateFault::Revoked);
        Err(Refusal::new(RefusalCode::Certificate, why))
    }

    fn record_revocation(&self, chain: &[CertificateDer<'_>], is_revoked: bool) {
        let mut revoked = self.env.trust.revoked_names.lock();
        if !is_revoked && revoked.is_empty() {
            return;
        }
        for name in names_of(chain) {
            // A stolen certificate must not exclude the node that has since replaced it.
            if !is_revoked || self.is_connected_to(&name) {
                revoked.remove(name.as_str());
            } else if revoked.len() < REVOKED_NAMES_MAX {
                revoked.insert(name.to_string());
            }
        }
    }

    fn is_connected_to(&self, name: &NodeName) -> bool {
        let peer = self.peers.read().get(name).cloned();
        peer.iter().flat_map(Peer::connections).any(|connection| connection.is_open())
    }

    /// Checks the certificate of a dialled node before any of its messages is read. Even a refusal
    /// has an effect: it can tell this node that it is superseded.
    pub(crate) fn check_dialled(&self, chain: &[CertificateDer<'_>]) -> Result<(), Refusal> {
        self.check_revocation(chain)?;
        let authorizer = &self.env.trust.authorizer;
        if !authorizer.has_policy() {
            return Ok(());
        }
        let names = names_of(chain);
        let listed = names.iter().find(|name| authorizer.allows(name, Action::Join));
        listed.or_else(|| names.first()).map_or(Ok(()), |name| self.check_listed(name))
    }

    /// Refuses `node` unless the policy lists it.
    pub(crate) fn check_listed(&self, node: &NodeName) -> Result<(), Refusal> {
        let checked = self.env.trust.authorizer.check(node, Action::Join);
        checked.map_err(|denial| Refusal::new(RefusalCode::NotAdmitted, denial.to_string()))
    }

    /// Closes `connection` if its peer was excluded after the handshake checked it.
    pub(crate) fn close_if_excluded(&self, connection: &Connection) {
        let chain = connection.peer_chain();
        let checked = self.check_revocation(&chain);
        if let Err(refusal) = checked.and_then(|()| self.check_listed(&connection.node.name)) {
            tracing::warn!(peer = %connection.node, reason = %refusal, "connection closed");
            let is_revoked = refusal.code == RefusalCode::Certificate;
            connection.close(Cause::Handshake(refusal), None);
            self.record_revocation(&chain, is_revoked);
        }
    }

    /// Applies changed lists or a changed policy to the connected peers. `before` is the policy at
    /// the previous call.
    pub(crate) fn apply_trust(&self, before: Option<&MemberPolicy>) {
        let (trust, me) = (&self.env.trust, &self.config.node.name);
        if let Some(why) = trust.revocation_of(&self.config.tls.chain()) {
            tracing::error!(node = %self.config.node, "other nodes refuse this node: {why}");
        }
        let policy = trust.authorizer.policy();
        let has_other_services = |node: &NodeName| {
            let services = |policy: &MemberPolicy| policy.services_of(node);
            before.map(services) != policy.as_deref().map(services)
        };
        let peers: Vec<_> = self.peers.read().values().cloned().collect();
        for peer in peers {
            self.offer_revocations(&peer);
            for connection in peer.connections().iter().filter(|it| it.is_open()) {
                self.close_if_excluded(connection);
            }
            // Services exchange their state when a peer comes up.
            let is_used = peer.is_held() || !peer.connections().is_empty();
            if is_used && (has_other_services(me) || has_other_services(peer.name())) {
                peer.mark_down(&Cause::Reset);
            }
        }
    }

    /// Checks the certificates of the peers that no dial would check, after the revocation lists
    /// have changed. Datagrams carry no certificate, so a revoked node could otherwise stay a member.
    pub(crate) fn recheck_unconnected(self: &Arc<Self>) {
        let peers: Vec<_> = self.peers.read().values().cloned().collect();
        for peer in peers.into_iter().filter(|peer| !self.is_connected_to(peer.name())) {
            self.recheck(peer);
        }
    }

    /// Checks a new incarnation of a revoked node, which may have a new certificate.
    pub(crate) fn recheck_if_revoked(self: &Arc<Self>, peer: &Peer) {
        if self.env.trust.revoked_names.lock().contains(peer.name().as_str()) {
            self.recheck(peer.clone());
        }
    }

    /// Dials `peer` until a handshake has recorded its certificate, or newer lists start another check.
    fn recheck(self: &Arc<Self>, peer: Peer) {
        if self.env.idle_after().is_none() {
            return;
        }
        let (transport, lists) = (Arc::clone(self), self.env.trust.revocations());
        self.spawn(async move {
            let (within, mut backoff) =
                (transport.config.reconnect.connect_within, RECHECK_BACKOFF);
            while !peer.is_removed() && lists.has_same_lists(&transport.env.trust.revocations()) {
                let permit = transport.dials.acquire().await;
                let contact = crate::dial::contact(&transport, peer.address());
                if let Ok(Ok(_) | Err(Cause::Handshake(_))) = timeout(within, contact).await {
                    return;
                }
                drop(permit);
                sleep(backoff.advance()).await;
            }
        });
    }

    pub(crate) fn offer_revocations(&self, peer: &Peer) {
        if peer.is_up() {
            crate::revocation::exchange::offer(self, peer);
        }
    }
}

/// The node names for which the first certificate of `chain` is valid.
fn names_of(chain: &[CertificateDer<'_>]) -> Vec<NodeName> {
    let names = chain.first().and_then(CertificateId::of).map(|leaf| leaf.names);
    names.iter().flatten().filter_map(|name| NodeName::parse(name).ok()).collect()
}
