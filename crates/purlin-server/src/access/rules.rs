//! Checks the role and the grant that an endpoint declares.
//!
//! `tests/integration/access/matrix.txt` lists the result for every endpoint.

use axum::http::{StatusCode, Uri};
use purlin_access::{Permissions, Role, Service};
use purlin_endpoint::{Access, Declaration, GrantRule};
use serde::{Deserialize, Serialize};

use super::{Identity, query_pairs, refused};
use crate::{input::path_argument, problem::Problem};

/// The name and the rights of a caller, without its credential.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Sender {
    pub(crate) who: String,
    pub(crate) permissions: Permissions,
}

/// Checks the role and the grants of a request's sender.
pub(super) fn authorize(
    permissions: &Permissions,
    endpoint: &Declaration,
    uri: &Uri,
) -> Result<(), Problem> {
    let role = match endpoint.access {
        Access::Open | Access::Read => Role::Read,
        Access::Write(role) | Access::Token(role) => role,
        Access::TokenBy(name, role) => role(&path_argument(endpoint, uri, name)?),
        _ => Role::Administer,
    };
    require_role(permissions, role, "this request")?;
    if permissions.is_unrestricted() {
        return Ok(());
    }
    check_grant(permissions, endpoint.grant, endpoint, uri)
}

fn check_grant(
    permissions: &Permissions,
    rule: GrantRule,
    endpoint: &Declaration,
    uri: &Uri,
) -> Result<(), Problem> {
    let argument = |name| path_argument(endpoint, uri, name);
    let check = |rule| check_grant(permissions, rule, endpoint, uri);
    match rule {
        GrantRule::Any => Ok(()),
        GrantRule::Body(service) if permissions.covers_part_of(service) => Ok(()),
        GrantRule::Whole(service) | GrantRule::Body(service) => require(permissions, service, ""),
        GrantRule::Path(service, name) => require(permissions, service, &argument(name)?),
        GrantRule::Query(service, name) => check_query(permissions, service, name, uri),
        GrantRule::Topics(name) => match argument(name)? {
            pattern if permissions.covers_topics(&pattern) => Ok(()),
            pattern => Err(outside(permissions, &format!("a grant for topics:{pattern}"))),
        },
        GrantRule::Module(module) => require(permissions, Service::Modules, &format!("{module}/")),
        GrantRule::ModulePath(module, name) => {
            require(permissions, Service::Modules, &format!("{module}/{}", argument(name)?))
        }
        GrantRule::All(rules) => rules.iter().copied().try_for_each(check),
        GrantRule::By(name, rule) => check(rule(&argument(name)?)),
        // `Unrestricted`, and any rule that this release does not know.
        _ => Err(outside(permissions, "a token without grants")),
    }
}

fn check_query(
    permissions: &Permissions,
    service: Service,
    name: &str,
    uri: &Uri,
) -> Result<(), Problem> {
    let values: Vec<_> = query_pairs(uri).filter(|it| it.0 == name).map(|it| it.1).collect();
    if values.iter().all(String::is_empty) && !permissions.covers(service, "") {
        let needed = format!("a {name} within a grant of {}", service.as_str());
        return Err(outside(permissions, &needed));
    }
    values.iter().try_for_each(|value| require(permissions, service, value))
}

impl Identity {
    /// Checks that a grant covers `name`. For handlers that find names in the body.
    pub(crate) fn require(&self, service: Service, name: &str) -> Result<(), Problem> {
        require(self.permissions(), service, name)
    }

    /// Whether a grant covers all of `service`.
    pub(crate) fn covers(&self, service: Service) -> bool {
        self.permissions().covers(service, "")
    }

    /// Whether the sender has the role `needed` or a stronger one.
    pub(crate) fn has_role(&self, needed: Role) -> bool {
        self.permissions().role >= needed
    }

    /// Checks the role for an option of a request, which `what` names.
    pub(crate) fn require_role(&self, needed: Role, what: &str) -> Result<(), Problem> {
        require_role(self.permissions(), needed, what)
    }

    /// Describes the sender to another member. Returns `None` if it has no token.
    pub(crate) fn as_sender(&self) -> Option<Sender> {
        let sender = || Sender { who: self.who(), permissions: self.permissions().clone() };
        (!matches!(self, Self::Anonymous)).then(sender)
    }

    /// Returns the author to record for a change. `stated` is the name that the request gives.
    ///
    /// The token comes first, so that a length limit cannot remove it. The admin token is shared,
    /// so the stated name replaces it.
    pub(crate) fn author(&self, stated: Option<String>) -> String {
        match (self, stated) {
            (_, None) => self.who(),
            (Self::Anonymous | Self::Admin(_), Some(stated)) => stated,
            (_, Some(stated)) => format!("{} ({stated})", self.who()),
        }
    }
}

fn require_role(permissions: &Permissions, needed: Role, what: &str) -> Result<(), Problem> {
    if permissions.role >= needed {
        return Ok(());
    }
    let (needed, held) = (needed.as_str(), permissions.role.as_str());
    let detail = format!("{what} needs the role {needed}, and the token has {held}");
    Err(refused(StatusCode::FORBIDDEN, "role_required", &detail))
}

fn require(permissions: &Permissions, service: Service, name: &str) -> Result<(), Problem> {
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

fn outside(permissions: &Permissions, needed: &str) -> Problem {
    let held: Vec<_> = permissions.grants.iter().map(ToString::to_string).collect();
    let detail = format!("this request needs {needed}; the token has {}", held.join(", "));
    refused(StatusCode::FORBIDDEN, "grant_required", &detail)
}
