//! Fetches the keys of an OpenID Connect provider, and verifies its tokens with them.

use std::{sync::Arc, time::Duration};

use axum::http::StatusCode;
use bytes::Bytes;
use parking_lot::RwLock;
use purlin::config::OidcSection;
use purlin_access::{
    Role,
    jwt::{JwtError, KeySet, Policy, Subject},
};
use purlin_core::{Advice, Clock, Outcome};
use purlin_http::{Client, Tls, http::Request};
use tokio::time::Instant;

use super::{refused, reloader::Reloader, wrong_token};
use crate::problem::Problem;

/// The shortest time between two fetches. A token with an unknown key waits for the next one.
const FETCH_GAP: Duration = Duration::from_secs(1);
/// How often the keys are fetched, and so how long a withdrawn key stays valid.
const FETCH_EVERY: Duration = Duration::from_secs(5 * 60);
const RETRY_EVERY: Duration = Duration::from_secs(30);
const FETCH_WITHIN: Duration = Duration::from_secs(5);
/// How long the last keys stay in use while the provider is unreachable.
const KEYS_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
const DOCUMENT_BYTES_MAX: usize = 256 << 10;

/// The provider that `[oidc]` names.
#[derive(Debug)]
pub(super) struct Provider {
    config: OidcSection,
    policy: Policy,
    clock: Arc<dyn Clock>,
    keys: RwLock<Keys>,
    reloader: Reloader,
}

#[derive(Debug, Default)]
struct Keys {
    set: Arc<KeySet>,
    /// Whether the last fetch succeeded.
    are_current: bool,
}

impl Provider {
    pub(super) fn new(config: &OidcSection, clock: Arc<dyn Clock>) -> Self {
        let roles = std::iter::zip([&config.read, &config.operate, &config.administer], Role::ALL)
            .flat_map(|(values, role)| values.iter().map(move |value| (value.clone(), role)));
        let policy = Policy {
            issuer: config.issuer.clone(),
            audience: config.audience.clone(),
            roles_claim: config.roles_claim.clone(),
            roles: roles.collect(),
        };
        let (keys, reloader) = Default::default();
        Self { config: config.clone(), policy, clock, keys, reloader }
    }

    /// Verifies `token`. Returns `None` if it is not a JWT.
    pub(super) async fn verify(&self, token: &str) -> Result<Option<Subject>, Problem> {
        let verify = || {
            let keys = Arc::clone(&self.keys.read().set);
            self.policy.verify(token, &keys, self.clock.wall())
        };
        let (mut result, mut has_fetched) = (verify(), false);
        if result == Err(JwtError::UnknownKey) {
            has_fetched = self.reloader.reload(FETCH_GAP + FETCH_WITHIN).await;
            result = verify();
        }
        match result {
            Ok(subject) => Ok(Some(subject)),
            Err(JwtError::Malformed) => Ok(None),
            Err(JwtError::UnknownKey) if !has_fetched || !self.keys.read().are_current => {
                let detail =
                    "cannot fetch the keys of the OIDC provider: the node's log has the cause";
                Err(refused(StatusCode::SERVICE_UNAVAILABLE, "provider_unavailable", detail)
                    .with_outcome(Outcome::NotDone, &Advice::Retry))
            }
            Err(error @ JwtError::NoRole) => {
                Err(refused(StatusCode::FORBIDDEN, "role_required", &error.to_string()))
            }
            Err(error) => Err(wrong_token(&error.to_string())),
        }
    }

    /// Keeps the keys current. Never returns.
    pub(super) async fn follow(&self) {
        let (mut client, mut fetched_at, mut last_error) = (None, Instant::now(), None);
        loop {
            let round = self.reloader.begin();
            let fetched = tokio::time::timeout(FETCH_WITHIN, self.fetch(&mut client)).await;
            match fetched.unwrap_or_else(|_| Err("timed out".to_owned())) {
                Ok(set) => {
                    *self.keys.write() = Keys { set: Arc::new(set), are_current: true };
                    (fetched_at, last_error) = (Instant::now(), None);
                }
                Err(error) => {
                    metrics::counter!("purlin_server_oidc_fetch_failures_total").increment(1);
                    if last_error.as_ref() != Some(&error) {
                        tracing::warn!(error, "cannot fetch the keys of the OIDC provider");
                    }
                    last_error = Some(error);
                    let mut keys = self.keys.write();
                    keys.are_current = false;
                    if fetched_at.elapsed() > KEYS_AGE_MAX {
                        keys.set = Arc::default();
                    }
                }
            }
            let every = if last_error.is_some() { RETRY_EVERY } else { FETCH_EVERY };
            self.reloader.finish(round, FETCH_GAP, every).await;
        }
    }

    async fn fetch(&self, client: &mut Option<Client>) -> Result<KeySet, String> {
        let client = match client {
            Some(client) => client,
            None => {
                let tls = self.config.ca_file.iter().fold(Tls::default(), Tls::ca_file);
                client.insert(Client::with_tls(FETCH_WITHIN, &tls).map_err(|it| it.to_string())?)
            }
        };
        let url = match &self.config.keys_url {
            Some(url) => url.clone(),
            None => self.discover(client).await?,
        };
        KeySet::parse(&get(client, &url).await?).map_err(|error| error.to_string())
    }

    /// Reads the URL of the keys from the provider's discovery document.
    async fn discover(&self, client: &Client) -> Result<String, String> {
        let issuer = &self.config.issuer;
        let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let document: serde_json::Value =
            serde_json::from_slice(&get(client, &url).await?).unwrap_or_default();
        if document["issuer"] != **issuer {
            return Err("the discovery document does not name oidc.issuer as its issuer".to_owned());
        }
        // An encrypted provider must not direct the node to a plain address, not even on loopback.
        let is_usable = |url: &&str| {
            OidcSection::is_secure_url(url)
                && (url.starts_with("https:") || !issuer.starts_with("https:"))
        };
        let keys_url = document["jwks_uri"].as_str().filter(is_usable).map(str::to_owned);
        keys_url.ok_or_else(|| "the discovery document has no https:// jwks_uri".to_owned())
    }
}

async fn get(client: &Client, url: &str) -> Result<Bytes, String> {
    let request = Request::get(url).header("accept", "application/json, */*").body(Bytes::new());
    let request = request.map_err(|error| format!("invalid URL: {error}"))?;
    let path = request.uri().path().to_owned();
    let response = client.send(request).await.map_err(|error| error.to_string())?;
    match response.status() {
        StatusCode::OK => {
            response.into_body().bytes(DOCUMENT_BYTES_MAX).await.map_err(|error| error.to_string())
        }
        status => Err(format!("the provider responded to {path} with {status}")),
    }
}
