//! Checks the role and the grant that an endpoint declares.
//!
//! `tests/integration/access/matrix.txt` lists the result for every endpoint.

use axum::http::Uri;
use purlin_access::{Permissions, Role, Service};
use purlin_endpoint::{Access, Declaration, GrantRule};
use purlin_route::{
    Problem,
    caller::{Credential as _, outside, require, require_role},
    input::path_argument,
};
use serde::{Deserialize, Serialize};

use super::{Identity, query_pairs};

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
    /// Describes the sender to another member. Returns `None` if it has no token.
    pub(crate) fn as_sender(&self) -> Option<Sender> {
        let sender = || Sender { who: self.who(), permissions: self.permissions().clone() };
        (!matches!(self, Self::Anonymous)).then(sender)
    }
}
