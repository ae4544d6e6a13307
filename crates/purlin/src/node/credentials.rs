//! Expiry and reloading of a node's credentials.

use purlin_net::{CertError, TransportConfig, Validity};

use crate::{DataDir, Node};

/// The file in the data dir that keeps the revocation lists, in PEM.
const REVOCATIONS: &str = "revocations.pem";

/// Makes a node whose certificates are in files keep its revocation lists across restarts.
pub(super) fn set_store(transport: &mut TransportConfig, data: Option<&DataDir>) {
    let data = data.filter(|_| transport.revocation_file.is_some());
    transport.revocation_store = data.map(|data| data.path().join(REVOCATIONS));
}

impl Node {
    /// Returns when this node's certificate and its CA certificate expire.
    ///
    /// [`Validity::warning`] gives one sentence of advice when expiry is near.
    #[must_use]
    pub fn certificate_validity(&self) -> Validity {
        self.transport().tls().validity()
    }

    /// Reloads the CA certificates, node certificate, private key, gossip keys, revocation lists and
    /// member policy from their files.
    ///
    /// The node also reloads automatically within about two seconds of a file change, and
    /// [`Node::until_signal`] reloads on SIGHUP. New connections use the new credentials.
    /// Established connections stay open, unless their peer is now revoked or has other services
    /// in the policy.
    ///
    /// # Errors
    /// [`CertError`] for the first unusable file. The previous credentials stay in use.
    pub fn reload_credentials(&self) -> Result<(), CertError> {
        self.transport().reload_credentials()
    }
}
