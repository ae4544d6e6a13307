//! The certificates that a client trusts and presents.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore, ServerConfig, WantsVerifier,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};

use crate::names::NamesVerifier;

/// The TLS settings of a [`Client`](crate::Client). The default trusts the system's authorities.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tls {
    ca: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
    names: Vec<String>,
}

/// A file of a [`Tls`] is unreadable or invalid. Correct the file or its path.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot use {} for TLS: {reason}", path.display())]
#[non_exhaustive]
pub struct TlsError {
    /// The path of the file.
    pub path: PathBuf,
    /// What is wrong with the file.
    pub reason: String,
}

impl Tls {
    /// Trusts the authorities in the PEM file `ca`, instead of the system's.
    #[must_use]
    pub fn ca_file(mut self, ca: impl Into<PathBuf>) -> Self {
        self.ca = Some(ca.into());
        self
    }

    /// Presents the certificate in the PEM file `cert` to servers that ask for one.
    #[must_use]
    pub fn identity_files(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity = Some((cert.into(), key.into()));
        self
    }

    /// Also accepts a certificate for `name`, besides one for the host of the URL. Use it to reach a
    /// server by an address that is not in its certificate.
    #[must_use]
    pub fn also_accept(mut self, name: impl Into<String>) -> Self {
        self.names.push(name.into());
        self
    }

    /// Reads the files, and returns the settings for rustls. For Purlin's own crates.
    #[doc(hidden)]
    pub fn load(&self) -> Result<ClientConfig, TlsError> {
        let roots = self.ca.as_deref().map_or_else(|| Ok(system_authorities()), authorities)?;
        let builder = builder();
        let builder = match NamesVerifier::new(&roots, &self.names, builder.crypto_provider()) {
            Some(verifier) => builder.dangerous().with_custom_certificate_verifier(verifier),
            None => builder.with_root_certificates(roots),
        };
        let Some((cert, key_path)) = &self.identity else {
            return Ok(builder.with_no_client_auth());
        };
        let key = private_key(key_path)?;
        builder.with_client_auth_cert(certificates(cert)?, key).map_err(|it| invalid(key_path, &it))
    }
}

/// Reads the PEM files of a server, and returns its settings for rustls. For Purlin's own crates.
///
/// # Errors
/// [`TlsError`] if a file is unreadable or invalid.
pub fn server_config(cert: &Path, key: &Path) -> Result<ServerConfig, TlsError> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(builder().crypto_provider()));
    let builder = builder.with_safe_default_protocol_versions();
    let builder = builder.expect("ring supports TLS 1.2 and 1.3").with_no_client_auth();
    builder.with_single_cert(certificates(cert)?, private_key(key)?).map_err(|it| invalid(key, &it))
}

/// Returns settings that trust no server, without reading any file.
pub(crate) fn untrusting() -> ClientConfig {
    builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth()
}

fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    #[expect(deprecated, reason = "the provider of purlin-net; aws-lc-rs builds much more slowly")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider);
    builder.with_safe_default_protocol_versions().expect("ring supports TLS 1.2 and 1.3")
}

fn system_authorities() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        tracing::warn!("no HTTPS server is trusted: set SSL_CERT_FILE");
    }
    roots
}

fn authorities(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots.add(certificate).map_err(|error| invalid(path, &error))?;
    }
    Ok(roots)
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    match CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => Err(invalid(path, &"no certificate in PEM form")),
        found => found.map_err(|error| invalid(path, &error)),
    }
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(&read(path)?)
        .map_err(|error| invalid(path, &format!("no private key in PEM form: {error}")))
}

/// Reads a file without its byte-order mark, which would hide the first PEM section.
fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let bytes = std::fs::read(path).map_err(|error| invalid(path, &error))?;
    Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec())
}

fn invalid(path: &Path, reason: &dyn std::fmt::Display) -> TlsError {
    TlsError { path: path.to_owned(), reason: reason.to_string() }
}
