//! The token with which a join request was made.

use purlin_access::token::{Purpose, Record};
use purlin_route::Problem;

use super::{JoinRequest, issuer::join_text};
use crate::{
    access::{StoredToken, Token, TokenState, wrong_token},
    app::App,
};

/// A token that the sender of a join request has proved to know.
#[derive(Debug)]
pub(crate) struct Credential {
    pub(crate) token: Token,
    /// `None` for the admin token.
    join: Option<JoinToken>,
}

#[derive(Debug)]
struct JoinToken {
    id: String,
    node_name: String,
    state: TokenState,
}

impl Credential {
    /// Authenticates `request`.
    pub(crate) async fn of(app: &App, request: &JoinRequest) -> Result<Self, Problem> {
        if let Some(id) = &request.token_id {
            return Self::of_join_token(app, request, id).await;
        }
        let wrong =
            || wrong_token("the token does not match http.token_file of the contacted node");
        let admin = app.authenticator.admin.as_ref().ok_or_else(wrong)?;
        let find = || admin.current().join_candidates().find(|token| request.is_authentic(token));
        if find().is_none() {
            admin.refresh().await;
        }
        Ok(Self { token: find().ok_or_else(wrong)?, join: None })
    }

    async fn of_join_token(app: &App, request: &JoinRequest, id: &str) -> Result<Self, Problem> {
        let wrong = || wrong_token("the join token is wrong, or another node created it");
        let Some(StoredToken {
            id,
            record: Some(Record { name, purpose: Purpose::Join { issuer }, .. }),
            state,
        }) = app.authenticator.tokens.get(id)?
        else {
            return Err(wrong());
        };
        if issuer != app.host.id().name.as_str() {
            return Err(wrong());
        }
        let token = Token::new(&join_text(app.host.node(), &id).await?).ok();
        let token = token.filter(|token| request.is_authentic(token)).ok_or_else(wrong)?;
        Ok(Self { token, join: Some(JoinToken { id, node_name: name, state }) })
    }

    /// Returns the sender's name in the audit log.
    pub(crate) fn who(&self) -> String {
        match &self.join {
            Some(JoinToken { id, node_name, .. }) => format!("token:{node_name}:{id}"),
            None => "admin".to_owned(),
        }
    }

    /// Returns the only name that a join token admits.
    pub(crate) fn node_name(&self) -> Option<&str> {
        self.join.as_ref().map(|join| join.node_name.as_str())
    }

    /// Checks that a join token has not ended and is for the requested name.
    pub(crate) fn check(&self, request: &JoinRequest) -> Result<(), Problem> {
        let Some(JoinToken { node_name, state, .. }) = &self.join else { return Ok(()) };
        refuse_if_ended(*state)?;
        match request.name.as_ref().is_none_or(|name| name.eq_ignore_ascii_case(node_name)) {
            true => Ok(()),
            false => Err(wrong_token(&format!("the join token admits only the name {node_name}"))),
        }
    }

    /// Marks a join token as used. Of concurrent calls, at most one succeeds.
    pub(crate) async fn consume(&self, app: &App) -> Result<(), Problem> {
        let Some(join) = &self.join else { return Ok(()) };
        refuse_if_ended(app.authenticator.tokens.use_once(&join.id).await?)
    }
}

fn refuse_if_ended(state: TokenState) -> Result<(), Problem> {
    state.refusal().map_or(Ok(()), |reason| Err(wrong_token(reason)))
}
