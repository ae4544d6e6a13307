//! The rules that the server applies to a request before its handler runs.

use std::time::Duration;

use purlin_access::{Role, Service};

/// Who may call an endpoint: the role that a token needs, and what is served without a token.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Access {
    /// Every client. The endpoint reveals nothing about the cluster, or authenticates its own body.
    /// It is never relayed to another member.
    Open,
    /// Every token, and trusted loopback clients without one. Only for `GET`.
    Read,
    /// A token with this role, and trusted loopback clients that send no foreign `Origin`.
    Write(Role),
    /// Only a token with this role. The request completes even if the token ends meanwhile.
    Token(Role),
    /// Like `Token`, with the role that the function returns for the value of this path parameter.
    TokenBy(&'static str, fn(&str) -> Role),
}

/// What a token with grants needs. A token without grants passes every rule.
///
/// A listing is never filtered: its prefix must lie within a grant, or it is refused.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum GrantRule {
    /// Nothing. The endpoint reveals no data, or calls endpoints that have their own rules.
    Any,
    /// No grant is enough: only tokens without grants are admitted.
    Unrestricted,
    /// A grant of the service without a prefix.
    Whole(Service),
    /// A grant that covers the value of this path parameter.
    Path(Service, &'static str),
    /// A grant that covers the value of this query parameter, or the whole service if it is omitted.
    Query(Service, &'static str),
    /// Any grant of the service. The handler must check each name in the body.
    Body(Service),
    /// A grant that covers every topic of the topic or pattern in this path parameter.
    Topics(&'static str),
    /// A grant that covers `modules:MODULE/`. For endpoints that belong to none of Purlin's services.
    Module(&'static str),
    /// A grant that covers `modules:MODULE/NAME`. The second text names the path parameter with `NAME`.
    ModulePath(&'static str, &'static str),
    /// Each of these rules.
    All(&'static [Self]),
    /// The rule that the function returns for the value of this path parameter.
    By(&'static str, fn(&str) -> Self),
}

/// How requests are limited, shed and traced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Traffic {
    /// Requests of applications. They count towards `http.requests_per_second`, and are shed first.
    Application,
    /// Administration, monitoring and lease renewals. They are exempt from that rate, and shed last.
    Critical,
    /// Like `Critical`, for periodic reads of metrics. They start no trace, to save the sample.
    Scrape,
    /// Like `Scrape`, for health checks. They are served even with a token in the URL.
    Probe,
    /// Like `Application`, for files that never change. They start no trace.
    File,
    /// Like `Application`, for a request that carries others. Only those count towards the rates.
    Multiplexed,
    /// Like `Critical`, for the requests with which an operator examines and relieves a full node.
    /// They are served above `http.connections_max`, as `Scrape` and `Probe` are.
    Emergency,
}

impl Traffic {
    /// Whether the requests are shed last, and are exempt from the node's request rate.
    #[must_use]
    pub fn is_critical(self) -> bool {
        matches!(self, Self::Critical | Self::Emergency | Self::Scrape | Self::Probe)
    }

    /// Whether a request without a parent span may start a trace.
    #[must_use]
    pub fn starts_traces(self) -> bool {
        !matches!(self, Self::Scrape | Self::Probe | Self::File)
    }
}

/// Which requests the audit log records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Audit {
    /// No requests. Use it for application traffic, which would rotate all other entries out.
    Never,
    /// Every request, including refused ones of authenticated callers.
    Always,
    /// One request in this period, unless the caller changes.
    OncePer(Duration),
}
