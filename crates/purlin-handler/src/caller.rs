//! The sender of a request, and the checks of its role and grants.

use std::{fmt, sync::Arc};

use axum::{
    extract::FromRequestParts,
    http::{StatusCode, request::Parts},
};
use purlin_access::{Permissions, Role, Service};

use crate::{Problem, problem::refused};

/// The sender of a request. An endpoint with `Access::Open` has none, so this extractor refuses it.
#[derive(Debug, Clone)]
pub struct Caller(Arc<dyn Credential>);

/// What the server has found out about a sender.
#[doc(hidden)]
pub trait Credential: fmt::Debug + Send + Sync {
    /// Returns the sender's name in the audit log.
    fn who(&self) -> String;
    fn permissions(&self) -> &Permissions;
    /// Whether the sender has no token.
    fn is_anonymous(&self) -> bool;
    /// Whether the sender gave this node's admin token.
    fn is_admin(&self) -> bool;
}

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let caller = parts.extensions.get().cloned();
        caller.ok_or_else(|| Problem::misdeclared("an open endpoint has no caller"))
    }
}

impl Caller {
    #[doc(hidden)]
    pub fn new(credential: impl Credential + 'static) -> Self {
        Self(Arc::new(credential))
    }

    #[doc(hidden)]
    #[must_use]
    pub fn credential(&self) -> &dyn Credential {
        &*self.0
    }

    /// Returns the name under which the audit log records the caller.
    #[must_use]
    pub fn name(&self) -> String {
        self.0.who()
    }

    /// Checks that a grant covers `name`. Use it for the names in a body.
    ///
    /// # Errors
    /// 403 with the code `grant_required`.
    pub fn require(&self, service: Service, name: &str) -> Result<(), Problem> {
        require(self.0.permissions(), service, name)
    }

    /// Checks the role for an option of a request, which `what` names.
    ///
    /// # Errors
    /// 403 with the code `role_required`.
    pub fn require_role(&self, needed: Role, what: &str) -> Result<(), Problem> {
        require_role(self.0.permissions(), needed, what)
    }

    /// Whether a grant covers all of `service`.
    #[must_use]
    pub fn covers(&self, service: Service) -> bool {
        self.0.permissions().covers(service, "")
    }

    /// Whether the caller has the role `needed` or a stronger one.
    #[must_use]
    pub fn has_role(&self, needed: Role) -> bool {
        self.0.permissions().role >= needed
    }

    /// Returns the author to record for a change. `stated` is the name that the request gives.
    ///
    /// The token comes first, so that a length limit cannot remove it. The admin token is shared,
    /// so the stated name replaces it.
    #[must_use]
    pub fn author(&self, stated: Option<String>) -> String {
        match stated {
            None => self.name(),
            Some(stated) if self.0.is_anonymous() || self.0.is_admin() => stated,
            Some(stated) => format!("{} ({stated})", self.name()),
        }
    }
}

pub fn require_role(permissions: &Permissions, needed: Role, what: &str) -> Result<(), Problem> {
    if permissions.role >= needed {
        return Ok(());
    }
    let (needed, held) = (needed.as_str(), permissions.role.as_str());
    let detail = format!("{what} needs the role {needed}, and the token has {held}");
    Err(refused(StatusCode::FORBIDDEN, "role_required", &detail))
}

pub fn require(permissions: &Permissions, service: Service, name: &str) -> Result<(), Problem> {
    if permissions.covers(service, name) {
        return Ok(());
    }
    let needed = match (name, service.as_str()) {
        ("", grant) if service.takes_prefix() => format!("the grant {grant}, without a prefix"),
        ("", grant) => format!("the grant {grant}"),
        (_, grant) => format!("a grant for {grant}:{name:.120}"),
    };
    Err(outside(permissions, &needed))
}

pub fn outside(permissions: &Permissions, needed: &str) -> Problem {
    let held: Vec<_> = permissions.grants.iter().map(ToString::to_string).collect();
    let detail = format!("this request needs {needed}; the token has {}", held.join(", "));
    refused(StatusCode::FORBIDDEN, "grant_required", &detail)
}
