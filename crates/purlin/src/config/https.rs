//! The keys `http.tls`, `http.tls_cert`, `http.tls_key` and `http.url`.

use std::{net::SocketAddr, path::Path};

use super::{Config, Problem, Settings, value::Value};

/// The member label that holds the URL of a node's HTTP API. A node without it serves plain HTTP at
/// its announced HTTP address.
pub const HTTP_URL_LABEL: &str = "purlin.http_url";

/// The longest value of a member label.
const URL_BYTES_MAX: usize = 128;

impl Config {
    /// Returns the certificate file and the key file of the HTTP API, if `http.tls` is set.
    #[must_use]
    pub fn https_files(&self) -> Option<(&Path, &Path)> {
        let own = self.http.tls_cert.as_deref().zip(self.http.tls_key.as_deref());
        own.or_else(|| self.tls.cert.as_deref().zip(self.tls.key.as_deref()))
            .filter(|_| self.http.tls)
    }

    /// Returns the URL at which clients reach an HTTP API that listens at `addr`.
    #[must_use]
    pub fn http_url(&self, addr: SocketAddr) -> String {
        match &self.http.url {
            Some(url) => url.trim_end_matches('/').to_owned(),
            None if self.http.tls => format!("https://{addr}"),
            None => format!("http://{addr}"),
        }
    }

    /// Checks the files in `http.tls_cert` and `http.tls_key`.
    #[cfg(feature = "cluster")]
    pub(super) fn https_problem(&self, now: purlin_core::WallTime) -> Option<Problem> {
        use purlin_net::CertError::{Io, KeyReadable, Malformed};
        let (cert, key) = (self.http.tls_cert.as_ref()?, self.http.tls_key.as_ref()?);
        let error = purlin_net::ServerCertificate::from_pem_files(cert, key, now).err()?;
        let name = match &error {
            Io { path, .. } | KeyReadable { path, .. } | Malformed { path, .. } if path == key => {
                "http.tls_key"
            }
            _ => "http.tls_cert",
        };
        Some(self.problem(name, error.to_string()))
    }
}

/// Finds conflicts between the keys, and an invalid URL.
pub(super) fn check(settings: &Settings, problems: &mut Vec<Problem>) {
    let mut refuse = |key: &str, text: String| {
        problems.push(settings.problem(key, text));
    };
    let is_on = settings.get("http.tls") == Some(&Value::Switch(true));
    for (key, other) in [("http.tls_cert", "http.tls_key"), ("http.tls_key", "http.tls_cert")] {
        match (settings.get(key), settings.get(other)) {
            (Some(_), _) if !is_on => refuse(key, "has no effect: set http.tls = true".to_owned()),
            (Some(_), None) => refuse(key, format!("needs {other} too")),
            _ => {}
        }
    }
    if settings.text("http.url").is_some_and(|url| !is_origin(&url)) {
        let text = format!(
            "must be a URL such as \"https://n1.example:4900\", without a user or a path, of at \
             most {URL_BYTES_MAX} bytes"
        );
        refuse("http.url", text);
    }
}

fn is_origin(url: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:[]".contains(c);
    let host = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
    let host = host.unwrap_or_default().trim_end_matches('/');
    url.len() <= URL_BYTES_MAX && !host.is_empty() && host.chars().all(is_allowed)
}

#[cfg(all(test, feature = "cluster"))]
mod tests {
    use crate::Sources;

    #[test]
    fn a_certificate_for_https_replaces_that_of_the_node() {
        let sources = Sources::new().text("[node]\nname = 'n1'\n[tls]\ncert = 'a'\nkey = 'b'");
        let variables = [("TLS", "true"), ("TLS_CERT", "c"), ("TLS_KEY", "d")]
            .map(|(key, value)| (format!("PURLIN_HTTP__{key}"), value.to_owned()));
        for (count, expected) in [(0, None), (1, Some(("a", "b"))), (3, Some(("c", "d")))] {
            let config = sources.clone().env(variables[..count].to_vec()).load().unwrap();
            assert_eq!(config.https_files(), expected.map(|(a, b)| (a.as_ref(), b.as_ref())));
        }
    }

    #[test]
    fn incomplete_https_settings_are_refused() {
        for (http, expected) in [
            ("tls_cert = 'a'\ntls_key = 'b'", "http.tls_cert has no effect"),
            ("tls = true\ntls_cert = 'a'", "http.tls_cert needs http.tls_key too"),
            ("url = 'n1.example'", "http.url must be a URL"),
            ("url = 'https://me:secret@n1.example'", "http.url must be a URL"),
            ("url = 'https://n1.example/purlin'", "http.url must be a URL"),
        ] {
            let text = format!("[node]\nname = 'n1'\n[http]\n{http}");
            let error = Sources::new().text(text).load().unwrap_err().to_string();
            assert!(error.contains(expected), "{http}: {error}");
        }
    }
}
