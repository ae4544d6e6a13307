//! How a connector reaches its broker. No error or log line contains the URL.
//!
//! A connector has the field `#[serde(flatten)] connection: Connection`. Its own `deny_unknown_fields`
//! still applies, because [`Connection`] is a plain struct that takes only its own keys.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use purlin_http::Tls;
use purlin_pipeline_engine::Failure;
use rustls::ClientConfig;
use serde::Deserialize;

pub(crate) use crate::blocking::{blocking, read};

/// A broker's URL scheme without TLS, and the one with TLS.
pub(crate) type Schemes = [&'static str; 2];

/// The URL of a broker, and the certificates for TLS. The files are read for each new connection, so they
/// can be replaced while a pipeline runs.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[must_use]
pub struct Connection {
    url: Option<String>,
    url_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
}

/// What the files of a [`Connection`] hold now.
pub(crate) struct Endpoint {
    /// The URL with its credentials.
    pub(crate) url: String,
    /// The settings for TLS, if the URL's scheme asks for it.
    pub(crate) tls: Option<ClientConfig>,
}

impl Connection {
    /// Connects to `url`, which must not contain a user or a password.
    pub fn url(url: impl Into<String>) -> Self {
        Self { url: Some(url.into()), ..Self::default() }
    }

    /// Connects to the URL in the file at `path`, such as `amqps://USER:PASSWORD@HOST:PORT`.
    pub fn url_file(path: impl Into<PathBuf>) -> Self {
        Self { url_file: Some(path.into()), ..Self::default() }
    }

    /// Trusts the authorities in the PEM file `ca`, instead of the system's.
    pub fn ca_file(self, ca: impl Into<PathBuf>) -> Self {
        Self { ca_file: Some(ca.into()), ..self }
    }

    /// Presents the certificate in the PEM file `cert` to the broker.
    pub fn identity_files(self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { cert_file: Some(cert.into()), key_file: Some(key.into()), ..self }
    }

    /// Resolves relative paths against `dir`, and refuses invalid options. Reads no file.
    pub(crate) fn checked(mut self, dir: &Path, schemes: Schemes) -> Result<Self, String> {
        self.check(schemes)?;
        let paths =
            [&mut self.url_file, &mut self.ca_file, &mut self.cert_file, &mut self.key_file];
        paths.into_iter().flatten().for_each(|path| *path = dir.join(&path));
        Ok(self)
    }

    /// Reads the URL and the certificates. Every failure is of the kind `Unavailable`.
    pub(crate) async fn load(&self, schemes: Schemes) -> Result<Endpoint, Failure> {
        let connection = self.clone();
        blocking(move || connection.load_blocking(schemes)).await
    }

    /// Reads the authorities, and the certificate with its key, for a client that takes only PEM.
    #[cfg(feature = "redis")]
    pub(crate) async fn pem(&self) -> Result<(Option<String>, Option<(String, String)>), Failure> {
        let Self { ca_file, cert_file, key_file, .. } = self.clone();
        let read = |path: Option<PathBuf>| path.as_deref().map(read).transpose();
        blocking(move || Ok((read(ca_file)?, read(cert_file)?.zip(read(key_file)?)))).await
    }

    fn check(&self, schemes: Schemes) -> Result<(), String> {
        if self.cert_file.is_some() != self.key_file.is_some() {
            return Err("set both cert_file and key_file, or neither".to_owned());
        }
        match (&self.url, &self.url_file) {
            (Some(url), None) if url.contains('@') => {
                Err("url must not contain credentials: put the URL in a file, and set url_file"
                    .to_owned())
            }
            (Some(url), None) => self.is_tls(url, schemes).map(drop),
            (None, Some(_)) => Ok(()),
            _ => Err("set either url or url_file".to_owned()),
        }
    }

    fn is_tls(&self, url: &str, [plain, tls]: Schemes) -> Result<bool, String> {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        // An unescaped delimiter would turn a part of the password into the host or the port.
        let is_split = rest.split_once(['/', '?', '#']).is_some_and(|(_, end)| end.contains('@'));
        if is_split || rest.contains(char::is_whitespace) || ![plain, tls].contains(&scheme) {
            return Err(invalid_url([plain, tls]));
        }
        if scheme == plain && (self.ca_file.is_some() || self.cert_file.is_some()) {
            return Err(format!("ca_file and cert_file need a URL that starts with {tls}://"));
        }
        Ok(scheme == tls)
    }

    fn load_blocking(&self, schemes: Schemes) -> Result<Endpoint, String> {
        self.check(schemes)?;
        let in_file = self.url_file.as_deref().map(read).transpose()?;
        let url = in_file.as_ref().or(self.url.as_ref()).map_or("", |it| it.trim()).to_owned();
        let mut tls = self.ca_file.iter().fold(Tls::default(), Tls::ca_file);
        if let (Some(cert), Some(key)) = (&self.cert_file, &self.key_file) {
            tls = tls.identity_files(cert, key);
        }
        let tls = self.is_tls(&url, schemes)?.then(|| tls.load()).transpose();
        Ok(Endpoint { url, tls: tls.map_err(|why| why.to_string())? })
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("url_file", &self.url_file).finish_non_exhaustive()
    }
}

/// Returns the text to report in place of a parser's error, which may quote the URL.
pub(crate) fn invalid_url([plain, tls]: Schemes) -> String {
    format!(
        "invalid URL: write {plain}://USER:PASSWORD@HOST:PORT, or {tls}:// for TLS, and \
         percent-encode special characters"
    )
}
