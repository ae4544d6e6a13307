//! A certificate for clients that are not nodes, such as browsers.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use purlin_core::WallTime;
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use crate::{
    certs::{self, CertError, CertificateSummary},
    credentials::ChangeDetector,
    fingerprint::Fingerprint,
    tls,
};

/// A server's certificate and key, read from PEM files that may be renewed. Cheap to clone.
///
/// Unlike a [`TlsIdentity`](crate::TlsIdentity), it may come from any authority and have any names,
/// and the server asks clients for no certificate.
#[derive(Debug, Clone)]
pub struct ServerCertificate(Arc<Files>);

#[derive(Debug)]
struct Files {
    certificate: PathBuf,
    key: PathBuf,
    changes: Mutex<ChangeDetector>,
    current: ArcSwap<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    pair: Arc<CertifiedKey>,
    summary: CertificateSummary,
}

impl ServerCertificate {
    /// Reads a certificate, with any intermediate certificates, and its key.
    ///
    /// # Errors
    /// [`CertError`], naming the file. A key that other users can read is refused, and so is a
    /// certificate that is not valid at `now`.
    pub fn from_pem_files(
        certificate: &Path,
        key: &Path,
        now: WallTime,
    ) -> Result<Self, CertError> {
        let changes = Mutex::new(ChangeDetector::new(Fingerprint::of_files([certificate, key])));
        let current = ArcSwap::from_pointee(load(certificate, key, now)?);
        let (certificate, key) = (certificate.to_owned(), key.to_owned());
        Ok(Self(Arc::new(Files { certificate, key, changes, current })))
    }

    /// Returns the names and the validity period of the certificate in use.
    #[must_use]
    pub fn summary(&self) -> CertificateSummary {
        self.0.current.load().summary.clone()
    }

    /// Loads the files if they changed and were the same in the previous call. Returns whether it
    /// did. Call it periodically. It blocks on the disk.
    ///
    /// # Errors
    /// [`CertError`], once for each change to invalid files. The previous certificate stays in use.
    pub fn reload_if_changed(&self, now: WallTime) -> Result<bool, CertError> {
        let Files { certificate, key, changes, current } = &*self.0;
        let mut changes = changes.lock();
        if !changes.should_reload(Fingerprint::of_files([&**certificate, key])) {
            return Ok(false);
        }
        current.store(Arc::new(load(certificate, key, now)?));
        Ok(true)
    }

    /// Returns settings for rustls. Each handshake uses the latest certificate.
    #[must_use]
    pub fn server_config(&self) -> ServerConfig {
        ServerConfig::builder_with_provider(tls::ring())
            .with_safe_default_protocol_versions()
            .expect("ring supports the default versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::clone(&self.0) as Arc<dyn ResolvesServerCert>)
    }
}

impl ResolvesServerCert for Files {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.load().pair))
    }
}

fn load(certificate: &Path, key: &Path, now: WallTime) -> Result<Loaded, CertError> {
    let malformed = |path: &Path, why: String| CertError::Malformed { path: path.to_owned(), why };
    let mut chain =
        tls::certificates(&certs::read(certificate)?).map_err(|why| malformed(certificate, why))?;
    let pem = certs::read_key(key)?;
    let der = PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|error| malformed(key, certs::describe_key_error(&pem, &error)))?;
    let signing = tls::ring().key_provider.load_private_key(der);
    let signing = signing.map_err(|error| malformed(key, error.to_string()))?;
    let is_own = |candidate: &CertificateDer<'static>| {
        CertifiedKey::new(vec![candidate.clone()], Arc::clone(&signing)).keys_match().is_ok()
    };
    let own = chain.iter().position(is_own).ok_or_else(|| {
        malformed(key, format!("it is not the key of the certificate in {}", certificate.display()))
    })?;
    // TLS requires the server's own certificate first; some tools write the authority's first.
    chain.swap(0, own);
    let summary =
        CertificateSummary::of_der(&chain[0]).map_err(|why| malformed(certificate, why))?;
    if summary.not_before > now {
        let why = "the certificate is not valid yet: check this machine's clock".to_owned();
        return Err(malformed(certificate, why));
    }
    if summary.valid_for_millis(now) == 0 {
        let why = format!("the certificate expired on {}", certs::date(summary.not_after));
        return Err(malformed(certificate, why));
    }
    Ok(Loaded { pair: Arc::new(CertifiedKey::new(chain, signing)), summary })
}
