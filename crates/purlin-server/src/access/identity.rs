//! Finds out who sent a request, and when that credential ends.

use std::sync::Arc;

use axum::http::{HeaderMap, header};
use futures_util::future::OptionFuture;
use purlin::Node;
use purlin_access::{
    Digest, Permissions,
    jwt::{self, Subject},
    token,
};
use purlin_core::Clock;

use super::{
    Token,
    admin::AdminToken,
    oidc::Provider,
    store::{BearerToken, TokenStore, until_expiry},
    wrong_token,
};
use crate::problem::Problem;

/// The sender of a request. Handlers of all but open routes can extract it as an `Extension`.
#[derive(Debug, Clone)]
pub(crate) enum Identity {
    /// A client without a token. Only the [`Gate`](super::Gate) restricts it.
    Anonymous,
    /// A holder of the admin token with this hash.
    Admin(Digest),
    /// A holder of an issued token.
    Issued(Arc<BearerToken>),
    /// A subject of the OpenID Connect provider.
    Oidc(Arc<Subject>),
    /// A caller whose token another member has checked. That member ends the request with the token.
    Relayed(Arc<super::Sender>),
}

impl Identity {
    /// Returns the sender's name in the audit log.
    pub(crate) fn who(&self) -> String {
        match self {
            Self::Anonymous => "anonymous".to_owned(),
            Self::Admin(_) => "admin".to_owned(),
            Self::Issued(token) => format!("token:{}:{}", token.name, token.id),
            Self::Oidc(subject) => format!("oidc:{}", subject.name),
            Self::Relayed(sender) => sender.who.clone(),
        }
    }

    pub(super) fn permissions(&self) -> &Permissions {
        static ALL: Permissions = Permissions::ALL;
        match self {
            Self::Anonymous | Self::Admin(_) => &ALL,
            Self::Issued(token) => &token.permissions,
            Self::Oidc(subject) => &subject.permissions,
            Self::Relayed(sender) => &sender.permissions,
        }
    }
}

/// Checks bearer tokens against the admin token, the issued tokens and the OIDC provider.
#[derive(Debug)]
pub(crate) struct Authenticator {
    pub(crate) admin: Option<AdminToken>,
    pub(crate) tokens: TokenStore,
    provider: Option<Provider>,
    clock: Arc<dyn Clock>,
}

impl Authenticator {
    pub(crate) fn start(node: &Node, admin: Option<Token>) -> Self {
        let (oidc, clock) = (node.config().oidc.as_ref(), Arc::clone(node.clock()));
        Self {
            admin: admin.map(AdminToken::new),
            tokens: TokenStore::start(node.clone()),
            provider: oidc.map(|oidc| Provider::new(oidc, Arc::clone(&clock))),
            clock,
        }
    }

    /// Follows the token file and the provider's keys. Never returns.
    pub(crate) async fn follow(&self) {
        let file = OptionFuture::from(self.admin.as_ref().map(AdminToken::follow));
        let keys = OptionFuture::from(self.provider.as_ref().map(|it| Box::pin(it.follow())));
        tokio::join!(file, keys, std::future::pending::<()>());
    }

    /// Identifies the sender by the `Authorization` header.
    pub(super) async fn identify(&self, headers: &HeaderMap) -> Result<Identity, Problem> {
        let Some(presented) = bearer(headers) else { return Ok(Identity::Anonymous) };
        let (digest, text) = (Digest::of(presented), str::from_utf8(presented).unwrap_or_default());
        if self.admin.as_ref().is_some_and(|admin| admin.has(&digest)) {
            return Ok(Identity::Admin(digest));
        }
        if let Some(id) = token::bearer_id(text) {
            let unknown = "this node has no such token: check the cluster, and `purlin token ls`";
            let token = self.tokens.bearer(id, &digest)?.ok_or_else(|| wrong_token(unknown))?;
            let refusal = self.tokens.refusal(&token);
            return refusal.map_or(Ok(Identity::Issued(token)), |reason| Err(wrong_token(reason)));
        }
        if token::join_id(text).is_some() {
            return Err(wrong_token("a join token works only with `purlin join`"));
        }
        if let Some(provider) = self.provider.as_ref().filter(|_| jwt::is_jwt(text))
            && let Some(subject) = provider.verify(text).await?
        {
            return Ok(Identity::Oidc(Arc::new(subject)));
        }
        // A node without an admin token cannot verify one, so it ignores what the client sent.
        let Some(admin) = &self.admin else { return Ok(Identity::Anonymous) };
        admin.refresh().await;
        match admin.has(&digest) {
            true => Ok(Identity::Admin(digest)),
            false => Err(wrong_token(
                "the bearer token is not this node's; `purlin up` keeps it in DIR/admin.token",
            )),
        }
    }

    /// Completes with the reason when the credential of `identity` is no longer valid.
    pub(super) async fn ended(&self, identity: &Identity) -> &'static str {
        match (identity, &self.admin) {
            (Identity::Admin(digest), Some(admin)) => {
                admin.removed(digest).await;
                "the token was removed from the token file"
            }
            (Identity::Issued(token), _) => self.tokens.ended(token).await,
            (Identity::Oidc(subject), _) => {
                while self.clock.wall() < subject.expires_at {
                    let pause = until_expiry(Some(subject.expires_at), self.clock.wall());
                    tokio::time::sleep(pause).await;
                }
                "the JWT has expired"
            }
            (Identity::Anonymous | Identity::Admin(_) | Identity::Relayed(_), _) => {
                std::future::pending().await
            }
        }
    }
}

fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    let value = headers.get(header::AUTHORIZATION)?.as_bytes();
    let (scheme, rest) = value.split_at_checked(7)?;
    scheme.eq_ignore_ascii_case(b"bearer ").then(|| rest.trim_ascii())
}
