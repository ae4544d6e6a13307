//! Fetches the keys of an OpenID Connect provider, and verifies its tokens with them.

use std::{fmt, path::Path, sync::Arc, time::Duration};

use axum::http::StatusCode;
use bytes::Bytes;
use parking_lot::Mutex;
use purlin::config::OidcSection;
use purlin_access::{
    Role,
    jwt::{JwtError, KeySet, Policy, Subject},
};
use purlin_core::{Advice, Clock, Outcome};
use purlin_http::{Client, Tls, http::Request};
use purlin_route::{Problem, problem::refused};
use tokio::{sync::watch, time::Instant};

use super::{
    TOKEN_CHARS_MAX, identity::Ended, reloader::Reloader, store::until_expiry, wrong_token,
};

/// The shortest time between two fetches. A token with an unknown key waits for the next one.
const FETCH_GAP: Duration = Duration::from_secs(1);
/// How often the keys are fetched, and so how long a withdrawn key stays valid.
const FETCH_EVERY: Duration = Duration::from_secs(5 * 60);
const RETRY_EVERY: Duration = Duration::from_secs(30);
const FETCH_WITHIN: Duration = Duration::from_secs(5);
/// How long the last keys stay in use while the provider is unreachable.
const KEYS_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
const DOCUMENT_BYTES_MAX: usize = 256 << 10;
/// Some firewalls refuse a request without this header.
const USER_AGENT: &str = concat!("purlin/", env!("CARGO_PKG_VERSION"));

/// The provider that `[oidc]` names.
#[derive(Debug)]
pub(super) struct Provider {
    config: OidcSection,
    policy: Policy,
    clock: Arc<dyn Clock>,
    keys: watch::Sender<Keys>,
    reloader: Reloader,
}

#[derive(Debug, Default)]
struct Keys {
    set: Arc<KeySet>,
    /// Whether the last fetch succeeded.
    are_current: bool,
}

/// A verified JWT. Its text is kept, so that it can be verified again when the keys change.
pub(crate) struct Jwt {
    pub(super) subject: Subject,
    text: String,
    verified_with: Mutex<Arc<KeySet>>,
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jwt").field("subject", &self.subject).finish_non_exhaustive()
    }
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
    pub(super) async fn verify(&self, token: &str) -> Result<Option<Jwt>, Problem> {
        let verify = || {
            let keys = Arc::clone(&self.keys.borrow().set);
            let subject = self.policy.verify(token, &keys, self.clock.wall())?;
            Ok(Jwt { subject, text: token.to_owned(), verified_with: Mutex::new(keys) })
        };
        let (mut result, mut has_fetched) = (verify(), false);
        // A key that the provider replaced under the same id looks like a wrong signature.
        if matches!(result, Err(JwtError::UnknownKey | JwtError::Signature)) {
            has_fetched = self.reloader.reload(FETCH_GAP + FETCH_WITHIN).await;
            result = verify();
        }
        match result {
            Ok(jwt) => Ok(Some(jwt)),
            // A longer text is not an admin token, so the refusal names the size limit of a JWT.
            Err(JwtError::Malformed) if token.len() <= TOKEN_CHARS_MAX => Ok(None),
            Err(JwtError::UnknownKey) if !has_fetched || !self.keys.borrow().are_current => {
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

    /// Returns why `jwt` is no longer valid, or `None` if it is valid.
    pub(super) fn refusal(&self, jwt: &Jwt) -> Option<Ended> {
        let now = self.clock.wall();
        if now >= jwt.subject.expires_at {
            return Some(Ended::Invalid("the JWT has expired"));
        }
        let (keys, mut verified_with) =
            (Arc::clone(&self.keys.borrow().set), jwt.verified_with.lock());
        if !Arc::ptr_eq(&keys, &verified_with) {
            if self.policy.verify(&jwt.text, &keys, now).is_err() {
                return Some(Ended::Invalid("the key of the JWT is no longer valid"));
            }
            *verified_with = keys;
        }
        None
    }

    /// Completes with the reason when `jwt` expires or its key is withdrawn.
    pub(super) async fn ended(&self, jwt: &Jwt) -> Ended {
        let mut keys = self.keys.subscribe();
        loop {
            if let Some(ended) = self.refusal(jwt) {
                return ended;
            }
            let pause = until_expiry(Some(jwt.subject.expires_at), self.clock.wall());
            drop(tokio::time::timeout(pause, keys.changed()).await);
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
                    self.keys.send_replace(Keys { set: Arc::new(set), are_current: true });
                    (fetched_at, last_error) = (Instant::now(), None);
                }
                Err(error) => {
                    metrics::counter!("purlin_server_oidc_fetch_failures_total").increment(1);
                    if last_error.as_ref() != Some(&error) {
                        tracing::warn!(error, "cannot fetch the keys of the OIDC provider");
                    }
                    last_error = Some(error);
                    self.keys.send_modify(|keys| {
                        keys.are_current = false;
                        if fetched_at.elapsed() > KEYS_AGE_MAX {
                            keys.set = Arc::default();
                        }
                    });
                }
            }
            let every = if last_error.is_some() { RETRY_EVERY } else { FETCH_EVERY };
            self.reloader.finish(round, FETCH_GAP, every).await;
        }
    }

    async fn fetch(&self, client: &mut Option<Client>) -> Result<KeySet, String> {
        if let Some(file) = &self.config.keys_file {
            let text = read("oidc.keys_file", file).await?;
            return KeySet::parse(text.as_bytes()).map_err(|_not_a_key_set| {
                "oidc.keys_file is not a JSON object with a list `keys`".to_owned()
            });
        }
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
        KeySet::parse(&self.get(client, &url).await?).map_err(|error| error.to_string())
    }

    /// Reads the URL of the keys from the provider's discovery document.
    async fn discover(&self, client: &Client) -> Result<String, String> {
        let issuer = &self.config.issuer;
        let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let document: serde_json::Value =
            serde_json::from_slice(&self.get(client, &url).await?).unwrap_or_default();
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

    async fn get(&self, client: &Client, url: &str) -> Result<Bytes, String> {
        let mut request = Request::get(url)
            .header("accept", "application/json, */*")
            .header("user-agent", USER_AGENT);
        // The token goes only to a server that the configuration names.
        let is_named = self.config.keys_url.is_some() || origin(url) == origin(&self.config.issuer);
        if let Some(file) = self.config.token_file.as_ref().filter(|_| is_named) {
            let token = read("oidc.token_file", file).await?;
            request = request.header("authorization", format!("Bearer {}", token.trim()));
        }
        let request =
            request.body(Bytes::new()).map_err(|error| format!("invalid URL or token: {error}"))?;
        let path = request.uri().path().to_owned();
        let response = client.send(request).await.map_err(|error| error.to_string())?;
        match response.status() {
            StatusCode::OK => response
                .into_body()
                .bytes(DOCUMENT_BYTES_MAX)
                .await
                .map_err(|error| error.to_string()),
            status => Err(format!("the provider responded to {path} with {status}")),
        }
    }
}

/// Returns the scheme and the authority of `url`.
fn origin(url: &str) -> &str {
    url.match_indices('/').nth(2).map_or(url, |(at, _)| &url[..at])
}

async fn read(key: &str, file: &Path) -> Result<String, String> {
    let file = file.to_owned();
    let read = tokio::task::spawn_blocking(move || std::fs::read_to_string(file)).await;
    read.unwrap_or_else(|error| Err(error.into()))
        .map_err(|error| format!("cannot read {key}: {error}"))
}
