//! TLS distribution. As among BEAM nodes, both sides need a certificate from one authority.

use std::{path::Path, sync::Arc};

use purlin_net::tls::AuthorityOnly;
use rustls::{
    ClientConfig, RootCertStore, ServerConfig, crypto,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::WebPkiClientVerifier,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

#[derive(Clone)]
pub(crate) struct Tls {
    pub(crate) acceptor: TlsAcceptor,
    pub(crate) connector: TlsConnector,
}

impl Tls {
    pub(crate) fn load([ca, cert, key]: [&Path; 3]) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates(ca)? {
            roots.add(certificate).map_err(|why| invalid(ca, &why))?;
        }
        let (chain, roots) = (certificates(cert)?, Arc::new(roots));
        let secret = PrivateKeyDer::from_pem_file(key).map_err(|why| invalid(key, &why))?;
        #[expect(
            deprecated,
            reason = "the provider of purlin-net; aws-lc-rs builds much more slowly"
        )]
        let provider = Arc::new(crypto::ring::default_provider());
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .expect("ring supports TLS 1.2 and 1.3")
            .with_client_cert_verifier(clients.build().map_err(|why| invalid(ca, &why))?)
            .with_single_cert(chain.clone(), secret.clone_key())
            .map_err(|why| invalid(key, &why))?;
        // Nodes often share one certificate and have changing addresses, and a BEAM node may act for
        // any other anyway.
        let servers =
            AuthorityOnly { roots, algorithms: provider.signature_verification_algorithms };
        let client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring supports TLS 1.2 and 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(servers))
            .with_client_auth_cert(chain, secret)
            .map_err(|why| invalid(key, &why))?;
        Ok(Self { acceptor: Arc::new(server).into(), connector: Arc::new(client).into() })
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(all) if all.is_empty() => Err(invalid(path, &"it holds no certificate in PEM")),
        read => read.map_err(|why| invalid(path, &why)),
    }
}

fn invalid(path: &Path, why: &dyn std::fmt::Display) -> String {
    format!("cannot use {}: {why}", path.display())
}
