//! The role and the grant that each route needs.
//!
//! A route without a rule needs a token without grants. A listing is never filtered: its `prefix`
//! must lie within a grant, or it is refused. `tests/integration/access/matrix.txt` lists the result
//! for every route.

use axum::http::{Method, StatusCode, Uri};
use purlin::programs::PROGRAMS;
use purlin_access::{Permissions, Role, Service};
use serde::{Deserialize, Serialize};

use super::{Access, Identity, query_pairs, refused};
use crate::{input::decode_path, problem::Problem};

/// The administrative routes that the role operate may use, by the start of their template.
const OPERATIONS: [&str; 8] = [
    "/v1/jobs",
    "/v1/queues/",
    "/v1/cron/",
    "/v1/workflows/",
    "/v1/supervisors/",
    "/v1/drain",
    "/v1/raft/transfer",
    "/v1/review/",
];

/// The name and the rights of a caller, without its credential.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Sender {
    pub(crate) who: String,
    pub(crate) permissions: Permissions,
}

/// What a token with grants needs for a route.
#[derive(Debug, Clone, Copy)]
enum Rule {
    /// Nothing. The route reveals no data, or calls routes that have their own rules.
    Any,
    /// A grant that covers a name of the service.
    Name(Service, Location),
    /// A grant that covers every topic of the topic or pattern in the path.
    Topics,
    /// Grants of these services without a prefix.
    Whole(&'static [Service]),
    /// Any grant of the service. The handler checks each name with [`Identity::require`].
    InBody(Service),
    /// A token without grants.
    Unrestricted,
}

/// Where a request has its name. This must agree with how the handler reads the name.
#[derive(Debug, Clone, Copy)]
enum Location {
    /// The segment after `/v1/FAMILY/`.
    Segment,
    /// All of the path after `/v1/FAMILY/`.
    Rest,
    /// Like `Rest`, without the last segment.
    RestBeforeAction,
    /// A query parameter. Without it, the request is for the whole service.
    Query(&'static str),
    /// The request is for the whole service.
    Nowhere,
}

fn rule(template: &str, uri: &Uri) -> Rule {
    use Location::{Nowhere, Query, Rest, RestBeforeAction, Segment};
    use Rule::Name;
    const PREFIX: Location = Query("prefix");
    let family = template.strip_prefix("/v1").unwrap_or(template)[1..].split('/').next();
    let has_name = template.contains('{');
    let name_or = |location, listing| if has_name { location } else { listing };
    match family.unwrap_or_default() {
        "streams" | "openapi.json" => Rule::Any,
        "topics" if has_name => Rule::Topics,
        "topics" => Name(Service::Topics, Nowhere),
        "state" if has_name && uri.path().starts_with("/v1/state/ephemeral/") => {
            Name(Service::Ephemeral, PREFIX)
        }
        "state" if has_name => Name(Service::State, PREFIX),
        "counters" | "registers" | "values" | "switches" | "texts" => Name(Service::State, Rest),
        "sets" | "maps" => Name(Service::State, Segment),
        "ephemeral" | "ephemeral-watch" => Name(Service::Ephemeral, name_or(Rest, PREFIX)),
        "flags" if template.ends_with("/evaluate") => Name(Service::Flags, RestBeforeAction),
        "flags" => Name(Service::Flags, name_or(Rest, PREFIX)),
        "kv" | "kv-watch" => Name(Service::Kv, name_or(Rest, PREFIX)),
        "kv-txn" => Rule::InBody(Service::Kv),
        // A lease has a guessable number and no owner. Its end removes keys and releases claims.
        "kv-leases" => Rule::Whole(&[Service::Kv, Service::Locks, Service::Elections]),
        "locks" => Name(Service::Locks, name_or(Segment, Nowhere)),
        "elections" => Name(Service::Elections, name_or(Segment, Nowhere)),
        "caches" => Name(Service::Caches, name_or(Segment, Nowhere)),
        "registry" | "registry-watch" => Name(Service::Registry, name_or(Rest, PREFIX)),
        "registry-scopes" => Name(Service::Registry, Nowhere),
        "groups" | "groups-watch" => Name(Service::Groups, name_or(Rest, PREFIX)),
        "presence" | "presence-counts" => Name(Service::Presence, name_or(Segment, PREFIX)),
        "presence-watch" | "presence-sync" => Name(Service::Presence, Query("topic")),
        "supervised" => Name(Service::Programs, name_or(Segment, PREFIX)),
        "supervisors" => Name(Service::Supervisors, name_or(Segment, Nowhere)),
        "jobs" | "jobs-watch" | "job-kinds" | "queues" | "cron" | "workflows" => {
            Name(Service::Jobs, Nowhere)
        }
        "members" if has_name => Rule::Unrestricted,
        "members" | "node" | "links" | "ping" | "detectors" => Name(Service::Members, Nowhere),
        "metrics" | "activity" => Name(Service::Metrics, Nowhere),
        _ => Rule::Unrestricted,
    }
}

fn role(template: &str, access: Access, method: &Method, uri: &Uri) -> Role {
    match access {
        Access::Open | Access::Read => Role::Read,
        // This row also serves `kill`. An evaluation changes nothing.
        Access::Write
            if template == "/v1/flags/{name}/evaluate"
                && method == Method::POST
                && uri.path().ends_with("/evaluate") =>
        {
            Role::Read
        }
        Access::Write => Role::Operate,
        Access::Admin if changes_built_in_children(template, method, uri) => Role::Administer,
        Access::Admin if OPERATIONS.iter().any(|it| template.starts_with(it)) => Role::Operate,
        Access::Admin => Role::Administer,
    }
}

/// Returns the supervisor that the path names.
fn supervisor(template: &str, uri: &Uri) -> Option<String> {
    let name = template.starts_with("/v1/supervisors/").then(|| rest(uri).split('/').next())??;
    decode_path("name", name).ok()
}

/// Whether an administrative request changes programs, or removes a child of another of Purlin's
/// own supervisors, such as a singleton.
fn changes_built_in_children(template: &str, method: &Method, uri: &Uri) -> bool {
    supervisor(template, uri)
        .is_some_and(|it| it == PROGRAMS || (it.starts_with("purlin.") && method == Method::DELETE))
}

/// Requires the grant `programs` for the children of the supervisor that runs the programs.
fn check_programs(permissions: &Permissions, template: &str, uri: &Uri) -> Result<(), Problem> {
    if supervisor(template, uri).is_none_or(|name| name != PROGRAMS) {
        return Ok(());
    }
    match rest(uri).split('/').nth(2) {
        Some(id) => require(permissions, Service::Programs, &decode_path("id", id)?),
        None if template.ends_with("/children") => {
            check_name(permissions, Service::Programs, Location::Query("prefix"), uri)
        }
        None => require(permissions, Service::Programs, ""),
    }
}

/// Checks the role and the grants of a request's sender.
pub(super) fn authorize(
    permissions: &Permissions,
    (template, access): (&str, Access),
    method: &Method,
    uri: &Uri,
) -> Result<(), Problem> {
    require_role(permissions, role(template, access, method, uri), "this request")?;
    if permissions.is_unrestricted() {
        return Ok(());
    }
    check_programs(permissions, template, uri)?;
    match rule(template, uri) {
        Rule::Any => Ok(()),
        Rule::Name(service, location) => check_name(permissions, service, location, uri),
        Rule::Topics => {
            let path = rest(uri);
            let path =
                path.strip_suffix("/stream").filter(|_| access == Access::Read).unwrap_or(path);
            match decode_path("topic", path)? {
                pattern if permissions.covers_topics(&pattern) => Ok(()),
                pattern => Err(outside(permissions, &format!("a grant for topics:{pattern}"))),
            }
        }
        Rule::Whole(services) => services.iter().try_for_each(|it| require(permissions, *it, "")),
        Rule::InBody(service) if permissions.covers_part_of(service) => Ok(()),
        Rule::InBody(service) => require(permissions, service, ""),
        Rule::Unrestricted => Err(outside(permissions, "a token without grants")),
    }
}

fn check_name(
    permissions: &Permissions,
    service: Service,
    location: Location,
    uri: &Uri,
) -> Result<(), Problem> {
    let encoded = match location {
        Location::Nowhere => "",
        Location::Rest => rest(uri),
        Location::Segment => rest(uri).split('/').next().unwrap_or_default(),
        Location::RestBeforeAction => rest(uri).rsplit_once('/').unwrap_or_default().0,
        Location::Query(name) => {
            let values = query_pairs(uri).filter(|it| it.0 == name).map(|it| it.1);
            let values: Vec<_> = values.collect();
            if values.iter().all(String::is_empty) && !permissions.covers(service, "") {
                let needed = format!("a {name} within a grant of {}", service.as_str());
                return Err(outside(permissions, &needed));
            }
            return values.iter().try_for_each(|value| require(permissions, service, value));
        }
    };
    require(permissions, service, &decode_path("name", encoded)?)
}

/// Returns the path after `/v1/FAMILY/`, still percent-encoded.
fn rest(uri: &Uri) -> &str {
    uri.path().splitn(4, '/').nth(3).unwrap_or_default()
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
