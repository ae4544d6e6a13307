//! Verifies a server's certificate against several names.

use std::sync::Arc;

use rustls::{
    DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
};

/// Runs the complete standard verification for each name, and accepts the first success.
#[derive(Debug)]
pub(crate) struct NamesVerifier {
    standard: Arc<WebPkiServerVerifier>,
    names: Vec<ServerName<'static>>,
}

impl NamesVerifier {
    /// Returns `None` if there is no valid name or no authority. The standard verifier then suffices.
    pub(crate) fn new(
        roots: &RootCertStore,
        names: &[String],
        provider: &Arc<CryptoProvider>,
    ) -> Option<Arc<Self>> {
        let names: Vec<_> = names.iter().filter_map(|it| it.clone().try_into().ok()).collect();
        if names.is_empty() {
            return None;
        }
        let (roots, provider) = (Arc::new(roots.clone()), Arc::clone(provider));
        let standard = WebPkiServerVerifier::builder_with_provider(roots, provider).build().ok()?;
        Some(Arc::new(Self { standard, names }))
    }
}

impl ServerCertVerifier for NamesVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify = |name: &ServerName<'_>| {
            self.standard.verify_server_cert(certificate, intermediates, name, ocsp, now)
        };
        // The error is that of the first name, which the user chose.
        verify(&self.names[0]).or_else(|error| {
            self.names[1..].iter().chain([host]).find_map(|name| verify(name).ok()).ok_or(error)
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}
