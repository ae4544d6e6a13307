//! Finds out who sent a request, and when that credential ends.

use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode, header};
use futures_util::future::OptionFuture;
use purlin::Node;
use purlin_access::{Digest, Permissions, jwt, token};
use purlin_core::{Advice, Outcome};
use purlin_route::{Problem, caller::Credential};

use super::{
    Token,
    admin::AdminToken,
    oidc::{Jwt, Provider},
    store::{BearerToken, TokenStore},
    wrong_token,
};

/// The sender of a request. Handlers see it as a [`Caller`](purlin_route::Caller).
#[derive(Debug, Clone)]
pub(crate) enum Identity {
    /// A client without a token. Only the [`Gate`](super::Gate) restricts it.
    Anonymous,
    /// A holder of the admin token with this hash.
    Admin(Digest),
    /// A holder of an issued token.
    Issued(Arc<BearerToken>),
    /// A subject of the OpenID Connect provider.
    Oidc(Arc<Jwt>),
    /// A caller whose token another member has checked. That member ends the request with the token.
    Relayed(Arc<super::Sender>),
}

impl Credential for Identity {
    fn who(&self) -> String {
        match self {
            Self::Anonymous => "anonymous".to_owned(),
            Self::Admin(_) => "admin".to_owned(),
            Self::Issued(token) => format!("token:{}:{}", token.name, token.id),
            Self::Oidc(jwt) => format!("oidc:{}", jwt.subject.name),
            Self::Relayed(sender) => sender.who.clone(),
        }
    }

    fn permissions(&self) -> &Permissions {
        static ALL: Permissions = Permissions::ALL;
        match self {
            Self::Anonymous | Self::Admin(_) => &ALL,
            Self::Issued(token) => &token.permissions,
            Self::Oidc(jwt) => &jwt.subject.permissions,
            Self::Relayed(sender) => &sender.permissions,
        }
    }

    fn is_anonymous(&self) -> bool {
        matches!(self, Self::Anonymous)
    }

    fn is_admin(&self) -> bool {
        matches!(self, Self::Admin(_))
    }
}

/// Why a credential that was accepted is now refused.
#[derive(Debug, Clone, Copy)]
pub(super) enum Ended {
    /// Every node refuses it.
    Invalid(&'static str),
    /// This node cannot check it. Another may accept it.
    Unverifiable(&'static str),
}

impl Ended {
    const REMOVED: Self = Self::Invalid("the token was removed from the token file");

    pub(super) fn reason(self) -> &'static str {
        let (Self::Invalid(reason) | Self::Unverifiable(reason)) = self;
        reason
    }

    /// Builds the refusal of a request that has `outcome`.
    pub(super) fn problem(self, outcome: Outcome) -> Problem {
        match self {
            Self::Invalid(reason) => wrong_token(reason).with_outcome(outcome, &Advice::GiveUp),
            Self::Unverifiable(reason) => {
                let is_safe = outcome == Outcome::NotDone;
                let advice = if is_safe { Advice::RetryElsewhere(None) } else { Advice::GiveUp };
                let status = StatusCode::SERVICE_UNAVAILABLE;
                Problem::new(status, "tokens_unavailable", "Tokens are unavailable", reason)
                    .with_outcome(outcome, &advice)
            }
        }
    }
}

/// Checks bearer tokens against the admin token, the issued tokens and the OIDC provider.
#[derive(Debug)]
pub(crate) struct Authenticator {
    pub(crate) admin: Option<AdminToken>,
    pub(crate) tokens: TokenStore,
    provider: Option<Provider>,
}

impl Authenticator {
    pub(crate) fn start(node: &Node, admin: Option<Token>) -> Self {
        let (oidc, clock) = (node.config().oidc.as_ref(), Arc::clone(node.clock()));
        Self {
            admin: admin.map(AdminToken::new),
            tokens: TokenStore::start(node.clone()),
            provider: oidc.map(|oidc| Provider::new(oidc, clock)),
        }
    }

    /// Follows the token file, the provider's keys and the members. Never returns.
    pub(crate) async fn follow(&self) {
        let file = OptionFuture::from(self.admin.as_ref().map(AdminToken::follow));
        let keys = OptionFuture::from(self.provider.as_ref().map(|it| Box::pin(it.follow())));
        tokio::join!(file, keys, Box::pin(self.tokens.follow()), std::future::pending::<()>());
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
            return refusal
                .map_or(Ok(Identity::Issued(token)), |it| Err(it.problem(Outcome::NotDone)));
        }
        if token::join_id(text).is_some() {
            return Err(wrong_token("a join token works only with `purlin join`"));
        }
        if let Some(provider) = self.provider.as_ref().filter(|_| jwt::is_jwt(text))
            && let Some(jwt) = provider.verify(text).await?
        {
            return Ok(Identity::Oidc(Arc::new(jwt)));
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

    /// Returns why the credential of `identity` is no longer valid, or `None` if it is valid.
    pub(super) fn refusal(&self, identity: &Identity) -> Option<Ended> {
        match identity {
            Identity::Anonymous | Identity::Relayed(_) => None,
            Identity::Admin(digest) => {
                (!self.admin.as_ref()?.has(digest)).then_some(Ended::REMOVED)
            }
            Identity::Issued(token) => self.tokens.refusal(token),
            Identity::Oidc(jwt) => self.provider.as_ref()?.refusal(jwt),
        }
    }

    /// Completes with the reason when the credential of `identity` is no longer valid.
    pub(super) async fn ended(&self, identity: &Identity) -> Ended {
        match (identity, &self.admin, &self.provider) {
            (Identity::Admin(digest), Some(admin), _) => {
                admin.removed(digest).await;
                Ended::REMOVED
            }
            (Identity::Issued(token), ..) => self.tokens.ended(token).await,
            (Identity::Oidc(jwt), _, Some(provider)) => provider.ended(jwt).await,
            _ => std::future::pending().await,
        }
    }
}

fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    let value = headers.get(header::AUTHORIZATION)?.as_bytes();
    let (scheme, rest) = value.split_at_checked(7)?;
    scheme.eq_ignore_ascii_case(b"bearer ").then(|| rest.trim_ascii())
}
