//! Roles and grants: what a token may do, and to which names.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// The maximum number of grants of one token.
pub const GRANTS_MAX: usize = 64;

/// The longest prefix of a grant, in bytes.
const PREFIX_BYTES_MAX: usize = 255;

/// The kinds of request that a token may make. Each role includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Reads and watches.
    Read,
    /// Also writes data, manages jobs and supervisors, and drains nodes.
    Operate,
    /// Also runs programs, takes backups, changes membership and manages tokens.
    Administer,
}

impl Role {
    /// All roles, the weakest first.
    pub const ALL: [Self; 3] = [Self::Read, Self::Operate, Self::Administer];

    /// Returns the name used in the API and in stored records.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Operate => "operate",
            Self::Administer => "administer",
        }
    }

    /// Parses a role's name, ignoring case and surrounding white space.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.as_str().eq_ignore_ascii_case(text.trim()))
    }
}

/// A part of the API that a grant can name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Service {
    /// Publish and subscribe, by topic.
    Topics,
    /// Counters, sets, maps, registers, switches and texts, by name.
    State,
    /// Ephemeral values, by key.
    Ephemeral,
    /// Feature flags, by name.
    Flags,
    /// The consistent key-value store, by key.
    Kv,
    /// Locks, by name.
    Locks,
    /// Elections, by name.
    Elections,
    /// Caches, by the name of the cache.
    Caches,
    /// The registry, by name, in every scope.
    Registry,
    /// Process groups, by name, in every scope.
    Groups,
    /// Presence, by topic.
    Presence,
    /// Supervised programs, by name.
    Programs,
    /// Supervisors, by the name of the supervisor.
    Supervisors,
    /// Jobs, queues, cron and workflows. Takes no prefix.
    Jobs,
    /// The member list, links and detectors. Takes no prefix.
    Members,
    /// Prometheus metrics. Takes no prefix.
    Metrics,
    /// The endpoints that a program adds to its server, by `MODULE/NAME`.
    Modules,
    /// The event store, by `SCOPE/STREAM`.
    Events,
    /// Tables, by name.
    Tables,
    /// Pipelines and their dead letters, by the name of the pipeline.
    Pipelines,
    /// The keys of tenants, as `TENANT/KEY`.
    Tenants,
    /// Taking backups. It takes no prefix.
    Backup,
}

const SERVICES: [(Service, &str); 22] = [
    (Service::Topics, "topics"),
    (Service::State, "state"),
    (Service::Ephemeral, "ephemeral"),
    (Service::Flags, "flags"),
    (Service::Kv, "kv"),
    (Service::Locks, "locks"),
    (Service::Elections, "elections"),
    (Service::Caches, "caches"),
    (Service::Registry, "registry"),
    (Service::Groups, "groups"),
    (Service::Presence, "presence"),
    (Service::Programs, "programs"),
    (Service::Supervisors, "supervisors"),
    (Service::Jobs, "jobs"),
    (Service::Members, "members"),
    (Service::Metrics, "metrics"),
    (Service::Modules, "modules"),
    (Service::Events, "events"),
    (Service::Tables, "tables"),
    (Service::Pipelines, "pipelines"),
    (Service::Tenants, "tenants"),
    (Service::Backup, "backup"),
];

impl Service {
    /// Lists all services.
    pub fn all() -> impl Iterator<Item = Self> {
        SERVICES.into_iter().map(|(service, _)| service)
    }

    /// Returns the name used in grants.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        SERVICES.iter().find(|(service, _)| *service == self).expect("every service is listed").1
    }

    /// Whether a grant of this service may have a prefix.
    #[must_use]
    pub fn takes_prefix(self) -> bool {
        !matches!(self, Self::Jobs | Self::Members | Self::Metrics | Self::Backup)
    }
}

/// Access to the names of one service that begin with a prefix. Written `SERVICE` or `SERVICE:PREFIX`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Grant {
    service: Service,
    prefix: String,
}

/// Why a text is not a grant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GrantError {
    /// The service does not exist.
    #[error("unknown service {0:?}: use one of {list}", list = SERVICES.map(|(_, name)| name).join(", "))]
    Service(String),
    /// The service is granted only as a whole.
    #[error("the service {} takes no prefix", .0.as_str())]
    NoPrefix(Service),
    /// The colon has nothing after it. An unset shell variable must not grant the whole service.
    #[error("the prefix is empty: omit the colon to grant the whole service")]
    Empty,
    /// The prefix contains `*`.
    #[error("a prefix has no wildcards: write kv:app/ for all keys that begin with app/")]
    Wildcard,
    /// The prefix is too long or contains a control character.
    #[error("a prefix must have at most {PREFIX_BYTES_MAX} bytes and no control characters")]
    Prefix,
}

impl FromStr for Grant {
    type Err = GrantError;

    fn from_str(text: &str) -> Result<Self, GrantError> {
        let (name, prefix) = text.split_once(':').map_or((text, None), |(a, b)| (a, Some(b)));
        let service = Service::all().find(|it| it.as_str().eq_ignore_ascii_case(name.trim()));
        let service = service.ok_or_else(|| GrantError::Service(name.to_owned()))?;
        match prefix {
            Some(_) if !service.takes_prefix() => Err(GrantError::NoPrefix(service)),
            Some("") => Err(GrantError::Empty),
            Some(prefix) if prefix.contains('*') => Err(GrantError::Wildcard),
            Some(it) if it.len() > PREFIX_BYTES_MAX || it.contains(char::is_control) => {
                Err(GrantError::Prefix)
            }
            prefix => Ok(Self { service, prefix: prefix.unwrap_or_default().to_owned() }),
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let colon = if self.prefix.is_empty() { "" } else { ":" };
        write!(f, "{}{colon}{}", self.service.as_str(), self.prefix)
    }
}

impl From<Grant> for String {
    fn from(grant: Grant) -> Self {
        grant.to_string()
    }
}

impl TryFrom<String> for Grant {
    type Error = GrantError;

    fn try_from(text: String) -> Result<Self, GrantError> {
        text.parse()
    }
}

/// What a token may do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Permissions {
    /// The kinds of request.
    pub role: Role,
    /// The services and names. Without grants, the role applies to the whole API.
    pub grants: Vec<Grant>,
}

impl Permissions {
    /// The permissions of the admin token.
    pub const ALL: Self = Self { role: Role::Administer, grants: Vec::new() };

    /// Whether the role applies to the whole API.
    #[must_use]
    pub fn is_unrestricted(&self) -> bool {
        self.grants.is_empty()
    }

    /// Whether every name of `service` that begins with `prefix` is granted. This also checks one
    /// name. The empty prefix checks the whole service.
    #[must_use]
    pub fn covers(&self, service: Service, prefix: &str) -> bool {
        let covers = |it: &Grant| it.service == service && prefix.starts_with(&it.prefix);
        self.is_unrestricted() || self.grants.iter().any(covers)
    }

    /// Whether any name of `service` is granted.
    #[must_use]
    pub fn covers_part_of(&self, service: Service) -> bool {
        self.is_unrestricted() || self.grants.iter().any(|grant| grant.service == service)
    }

    /// Whether every topic that matches `pattern` is granted. The prefix `a/` also grants the topic
    /// `a`, because the pattern `a/**` matches it.
    #[must_use]
    pub fn covers_topics(&self, pattern: &str) -> bool {
        match pattern.split_once('*') {
            Some((literal, _)) => self.covers(Service::Topics, literal),
            None => self.covers(Service::Topics, &format!("{pattern}/")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn granted(grants: &[&str]) -> Permissions {
        let grants = grants.iter().map(|it| it.parse().unwrap()).collect();
        Permissions { role: Role::Operate, grants }
    }

    #[test]
    fn a_grant_covers_only_its_service_and_prefix() {
        let permissions = granted(&["kv:app/", " Locks "]);
        for (service, name, expected) in [
            (Service::Kv, "app/a", true),
            (Service::Kv, "app/", true),
            (Service::Kv, "app", false),
            (Service::Kv, "App/a", false),
            (Service::Kv, "", false),
            (Service::Locks, "", true),
            (Service::Flags, "app/a", false),
        ] {
            assert_eq!(permissions.covers(service, name), expected, "{service:?} {name}");
        }
    }

    #[test]
    fn a_pattern_is_covered_only_if_all_its_topics_are() {
        let permissions = granted(&["topics:orders/", "topics:log-"]);
        for pattern in ["orders", "orders/eu", "orders/**", "orders/*/paid", "log-a/**"] {
            assert!(permissions.covers_topics(pattern), "{pattern}");
        }
        for pattern in ["**", "*", "*/eu", "orders2", "orders2/**", "order", "log"] {
            assert!(!permissions.covers_topics(pattern), "{pattern}");
        }
    }

    #[test]
    fn an_invalid_grant_is_refused_with_its_cause() {
        for (text, error) in [
            ("keys:a", GrantError::Service("keys".to_owned())),
            ("", GrantError::Service(String::new())),
            ("jobs:mail", GrantError::NoPrefix(Service::Jobs)),
            ("kv:", GrantError::Empty),
            ("topics:a/**", GrantError::Wildcard),
            ("state:a\0", GrantError::Prefix),
        ] {
            assert_eq!(text.parse::<Grant>(), Err(error), "{text:?}");
        }
    }
}
