//! The endpoints and credentials of an etcd cluster.

use std::{fmt, time::Duration};

use purlin_services::WITHIN;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

/// The keep-alive interval while a request is pending. etcd closes connections that ping more often
/// than every 5 s.
const PING_EVERY: Duration = Duration::from_secs(10);
/// The timeout of a keep-alive ping.
const PONG_WITHIN: Duration = Duration::from_secs(5);

/// Connection settings for an etcd cluster.
///
/// ```
/// # mod purlin { pub use purlin_etcd as etcd; }
/// use purlin::etcd::{Etcd, EtcdConfig};
///
/// // Connects on first use.
/// let etcd = Etcd::new(EtcdConfig::at(["http://10.0.0.1:2379", "http://10.0.0.2:2379"]))?;
/// # let _ = etcd;
/// # Ok::<_, purlin::etcd::ConfigError>(())
/// ```
#[derive(Debug, Clone)]
pub struct EtcdConfig {
    /// The members' URLs: `http://host:2379`, or `https://` with [`EtcdConfig::tls`]. The client
    /// uses one at a time and moves to the next on failure.
    pub endpoints: Vec<String>,
    /// The TLS settings. Required for `https`, refused for `http`.
    pub tls: Option<EtcdTls>,
    /// The credentials to use if etcd has authentication enabled.
    pub user: Option<EtcdUser>,
    /// The timeout of a call, which [`Etcd::within`](crate::Etcd::within) overrides per handle. The
    /// default is 5 s, as for a group.
    pub within: Duration,
}

/// Mutual TLS settings, equivalent to `etcdctl`'s `--cacert`, `--cert` and `--key`.
#[derive(Clone)]
pub struct EtcdTls {
    /// The CA certificates that verify members, as PEM. The system's root certificates are not
    /// used.
    pub authorities: String,
    /// The client certificate and its key, as PEM, if members require one.
    pub identity: Option<(String, String)>,
    /// The name expected in members' certificates, if it differs from the URL's host.
    pub server_name: Option<String>,
}

/// Omits the private key and the certificates.
impl fmt::Debug for EtcdTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let identity = self.identity.is_some();
        f.debug_struct("EtcdTls")
            .field("server_name", &self.server_name)
            .field("has_identity", &identity)
            .finish_non_exhaustive()
    }
}

/// The credentials of an etcd user.
#[derive(Clone, PartialEq, Eq)]
pub struct EtcdUser {
    /// The user name.
    pub name: String,
    /// The password.
    pub password: String,
}

/// Omits the password.
impl fmt::Debug for EtcdUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdUser").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Why an etcd configuration is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The list of endpoints is empty.
    #[error("an etcd without endpoints cannot be reached")]
    NoEndpoint,
    /// An endpoint is invalid.
    #[error("endpoint {endpoint:?} {why}")]
    Endpoint {
        /// The invalid endpoint.
        endpoint: String,
        /// The problem, as a phrase that follows the endpoint in the error message.
        why: String,
    },
}

impl EtcdConfig {
    /// Creates a configuration with these member URLs, without TLS or authentication.
    pub fn at(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        Self { endpoints, tls: None, user: None, within: WITHIN }
    }

    /// Parses and validates the endpoints.
    pub(crate) fn parsed(&self, dial_within: Duration) -> Result<Vec<Endpoint>, ConfigError> {
        if self.endpoints.is_empty() {
            return Err(ConfigError::NoEndpoint);
        }
        self.endpoints.iter().map(|endpoint| self.endpoint(endpoint, dial_within)).collect()
    }

    fn endpoint(&self, endpoint: &str, dial_within: Duration) -> Result<Endpoint, ConfigError> {
        let wrong = |why: &str| ConfigError::Endpoint {
            endpoint: endpoint.to_owned(),
            why: why.to_owned(),
        };
        let parsed = Endpoint::from_shared(endpoint.to_owned())
            .map_err(|error| wrong(&format!("is no URL: {}", crate::connection::causes(&error))))?
            .connect_timeout(dial_within)
            .http2_keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(PONG_WITHIN)
            .tcp_nodelay(true);
        match (parsed.uri().scheme_str(), &self.tls) {
            (Some("http"), None) => Ok(parsed),
            (Some("https"), Some(tls)) => parsed.tls_config(tls.config()).map_err(|error| {
                wrong(&format!("has no usable TLS: {}", crate::connection::causes(&error)))
            }),
            (Some("http"), Some(_)) => Err(wrong("is without TLS, which was asked for")),
            (Some("https"), None) => Err(wrong("is with TLS, and no authorities are given for it")),
            _ => Err(wrong("begins neither with http:// nor with https://")),
        }
    }
}

impl EtcdTls {
    fn config(&self) -> ClientTlsConfig {
        let mut config =
            ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&self.authorities));
        if let Some((certificate, key)) = &self.identity {
            config = config.identity(Identity::from_pem(certificate, key));
        }
        if let Some(name) = &self.server_name {
            config = config.domain_name(name);
        }
        config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(endpoints: &[&str], tls: Option<EtcdTls>) -> String {
        let config = EtcdConfig { tls, ..EtcdConfig::at(endpoints.iter().copied()) };
        config.parsed(Duration::from_secs(1)).map(|_| ()).unwrap_err().to_string()
    }

    #[test]
    fn what_cannot_be_reached_is_refused_in_one_sentence() {
        assert_eq!(refusal(&[], None), "an etcd without endpoints cannot be reached");
        assert_eq!(
            refusal(&["http://a:1", "https://a:1"], None),
            "endpoint \"https://a:1\" is with TLS, and no authorities are given for it"
        );
        let tls = EtcdTls { authorities: String::new(), identity: None, server_name: None };
        assert_eq!(
            refusal(&["http://a:1"], Some(tls)),
            "endpoint \"http://a:1\" is without TLS, which was asked for"
        );
        assert_eq!(
            refusal(&["a:2379"], None),
            "endpoint \"a:2379\" begins neither with http:// nor with https://"
        );
    }

    #[test]
    fn no_secret_is_printed() {
        let user = EtcdUser { name: "ada".to_owned(), password: "hunter2".to_owned() };
        let identity = Some(("CERT".to_owned(), "KEY".to_owned()));
        let tls = EtcdTls { authorities: "CA".to_owned(), identity, server_name: None };
        let config = EtcdConfig { user: Some(user), tls: Some(tls), ..EtcdConfig::at(["x"]) };
        let printed = format!("{config:?}");
        assert!(printed.contains("ada"), "{printed}");
        assert!(!printed.contains("hunter2") && !printed.contains("KEY"), "{printed}");
    }
}
