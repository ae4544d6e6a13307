//! Expiry and reloading of a node's credentials.

use purlin_net::{CertError, Validity};

use crate::Node;

impl Node {
    /// Returns when this node's certificate and its CA certificate expire.
    ///
    /// [`Validity::warning`] gives one sentence of advice when expiry is near.
    #[must_use]
    pub fn certificate_validity(&self) -> Validity {
        self.transport().tls().validity()
    }

    /// Reloads the CA certificates, node certificate, private key and gossip keys from their files.
    ///
    /// The node also reloads automatically within about two seconds of a file change, and
    /// [`Node::until_signal`] reloads on SIGHUP. New connections use the new credentials.
    /// Established connections stay open.
    ///
    /// # Errors
    /// [`CertError`] for the first unusable file. The previous credentials stay in use.
    pub fn reload_credentials(&self) -> Result<(), CertError> {
        self.transport().reload_credentials()
    }
}
