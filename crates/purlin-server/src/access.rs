//! Access control: who sent a request, what the sender may do, and the record of it.
//!
//! In reading order:
//! - `admission`: the steps of every request
//! - `identity`: checks a token against `admin` (the token file), `store` (issued tokens) and `oidc`
//! - `contact`: whether this node can receive revocations
//! - `ending`: stops the bodies of a request and its response when the token ends
//! - `rules`: checks the role and the grant that an endpoint declares
//! - `audit`: the log of administrative requests, from which `secrets` removes tokens
//!
//! This file has the [`Gate`], which decides on requests without a token.
//!
//! Listening on loopback does not limit access to the local user. Any web page that the user visits
//! can make the browser send requests to `127.0.0.1`. With a name that resolves to loopback (DNS
//! rebinding), the page can also read the responses. A request without the token must therefore
//! name this node in its Host header, and a write must not come from a foreign origin.
//!
//! | class | loopback without token | from elsewhere without token |
//! |---|---|---|
//! | [`Access::Open`] | served | served |
//! | [`Access::Read`] | served if Host is a loopback name or one of this node's | refused |
//! | [`Access::Write`] | served if Host *and* Origin (if any) are this node's own | refused |
//! | [`Access::Admin`] | refused | refused |
//!
//! A request that a proxy marked as forwarded is never treated as loopback, because its client may
//! be anywhere. Proxies need not add such a mark, and nginx does not by default. [`Loopback`]
//! therefore controls whether loopback requests without a token are served at all. By default they
//! are served until the cluster has a node on a non-loopback address.

mod admin;
mod admission;
mod audit;
mod contact;
mod ending;
mod identity;
mod oidc;
mod reloader;
mod rules;
mod secrets;
mod store;

use std::{
    net::{IpAddr, SocketAddr},
    sync::atomic::{AtomicBool, Ordering},
};

use axum::http::{HeaderMap, StatusCode, Uri, header};
use percent_encoding::percent_decode_str;
use purlin::config::Loopback;
use purlin_route::{
    Problem,
    problem::{TOKEN_WRONG, refused},
};

pub use self::admin::{TOKEN_CHARS_MAX, TOKEN_CHARS_MIN, Token, TokenError};
pub(crate) use self::{
    admission::serve,
    audit::{AuditDetail, AuditLog},
    contact::TokenAlarm,
    identity::{Authenticator, Identity},
    rules::Sender,
    store::{StoredToken, TokenState},
};

/// What the [`Gate`] serves without a token: the declared access of an endpoint, without its role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Reveals nothing about the cluster: health checks and the console's static files. Also the
    /// join route, which authenticates its own body.
    Open,
    /// Reads state without changing it.
    Read,
    /// Changes what applications see: publishing, replicated state, flags.
    Write,
    /// Changes the cluster itself: drains, programs, children, members of groups.
    Admin,
}

impl From<purlin_endpoint::Access> for Access {
    fn from(declared: purlin_endpoint::Access) -> Self {
        match declared {
            purlin_endpoint::Access::Open => Self::Open,
            purlin_endpoint::Access::Read => Self::Read,
            purlin_endpoint::Access::Write(_) => Self::Write,
            _ => Self::Admin,
        }
    }
}

/// The parts of a request that the access check uses.
#[derive(Debug)]
pub(crate) struct Caller<'a> {
    pub(crate) peer: SocketAddr,
    pub(crate) headers: &'a HeaderMap,
}

/// Checks requests without a token against this node's addresses and loopback policy.
#[derive(Debug)]
pub(crate) struct Gate {
    has_token: bool,
    port: u16,
    /// This node's host names, in lower case and without a port. Loopback names need not be listed.
    own_hosts: Vec<String>,
    loopback: Loopback,
    /// Whether any node of the cluster has ever had a non-loopback address.
    has_left_loopback: AtomicBool,
}

/// Headers that proxies add. A request with one of them may come from anywhere.
const FORWARDED: [&str; 5] =
    ["forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip", "via"];

impl Gate {
    /// Creates a gate for a node bound to `bound`. `advertised` lists its other names, as `host` or
    /// `host:port`.
    pub(crate) fn new(has_token: bool, bound: SocketAddr, advertised: &[String]) -> Self {
        let mut own_hosts: Vec<String> =
            advertised.iter().map(|name| split_port(name).0.to_ascii_lowercase()).collect();
        if !bound.ip().is_unspecified() {
            own_hosts.push(host_text(bound.ip()));
        }
        let port = bound.port();
        let has_left_loopback = AtomicBool::new(false);
        Self { has_token, port, own_hosts, loopback: Loopback::Auto, has_left_loopback }
    }

    /// Sets the policy for loopback clients without a token.
    pub(crate) fn trusting(mut self, loopback: Loopback) -> Self {
        self.loopback = loopback;
        self
    }

    /// Records that a node of the cluster has a non-loopback address.
    pub(crate) fn leave_loopback(&self) {
        let is_first = !self.has_left_loopback.swap(true, Ordering::Relaxed);
        if is_first && !self.has_token && self.loopback == Loopback::Auto {
            tracing::warn!(
                "the cluster has nodes on other machines and this node has no token, so the HTTP API serves only health checks: \
                 set http.token_file, or http.loopback = \"open\" if no proxy forwards requests to this node"
            );
        }
    }

    fn trusts_loopback(&self) -> bool {
        match self.loopback {
            Loopback::Open => true,
            Loopback::Auto => !self.has_left_loopback.load(Ordering::Relaxed),
            _ => false,
        }
    }

    /// Allows the request, or returns a problem that explains the refusal and what to send instead.
    pub(crate) fn check(&self, access: Access, caller: &Caller<'_>) -> Result<(), Problem> {
        if access == Access::Open {
            return Ok(());
        }
        if access == Access::Admin {
            return Err(
                self.token_required("an administrative request always needs the bearer token")
            );
        }
        if !caller.peer.ip().to_canonical().is_loopback() {
            return Err(self.token_required("requests from other machines need the bearer token"));
        }
        if !self.trusts_loopback() {
            return Err(self.token_required(
                "requests on loopback need the bearer token too (http.loopback), because a proxy may have forwarded them",
            ));
        }
        if FORWARDED.iter().any(|mark| caller.headers.contains_key(*mark)) {
            return Err(self.token_required("a forwarded request needs the bearer token"));
        }
        let host = header_text(caller.headers, &header::HOST).unwrap_or_default();
        match access {
            Access::Read if self.is_own_host(host) => Ok(()),
            Access::Read => {
                Err(foreign("host", host, "this node's own address or a loopback name"))
            }
            Access::Write | Access::Admin | Access::Open => self.check_write(host, caller.headers),
        }
    }

    fn check_write(&self, host: &str, headers: &HeaderMap) -> Result<(), Problem> {
        if !self.is_own_authority(host, "80") && !self.is_own_authority(host, "443") {
            return Err(foreign("host", host, "this node's own host and port"));
        }
        if let Some(origin) = headers.get(header::ORIGIN) {
            let origin = origin.to_str().unwrap_or("(not text)");
            let own = match origin.split_once("://") {
                Some(("http", authority)) => self.is_own_authority(authority, "80"),
                Some(("https", authority)) => self.is_own_authority(authority, "443"),
                _ => false,
            };
            if !own {
                return Err(foreign("origin", origin, "this node's own origin, or none"));
            }
        }
        match header_text(headers, &"sec-fetch-site".parse().expect("a valid header name")) {
            None | Some("same-origin" | "none") => Ok(()),
            // A browser treats two names of this node (localhost, 127.0.0.1) as cross-site. Only
            // the Origin check above recognises that case, so an Origin header is required.
            Some(_) if headers.contains_key(header::ORIGIN) => Ok(()),
            Some(site) => Err(foreign("sec-fetch-site", site, "same-origin or none")),
        }
    }

    fn is_own_host(&self, host: &str) -> bool {
        let name = split_port(host).0.to_ascii_lowercase();
        is_loopback_name(&name) || self.own_hosts.contains(&name)
    }

    fn is_own_authority(&self, authority: &str, default_port: &str) -> bool {
        let port = split_port(authority).1.unwrap_or(default_port);
        self.is_own_host(authority) && port.parse() == Ok(self.port)
    }

    fn token_required(&self, why: &str) -> Problem {
        let detail = match self.has_token {
            true => format!("{why}: send `Authorization: Bearer TOKEN`"),
            false => format!("{why}, and this node has none configured: set `http.token_file`"),
        };
        refused(StatusCode::UNAUTHORIZED, "token_required", &detail)
    }
}

/// 401: the token is not valid, for `reason`.
pub(crate) fn wrong_token(reason: &str) -> Problem {
    refused(StatusCode::UNAUTHORIZED, TOKEN_WRONG, reason)
}

fn foreign(field: &str, value: &str, bound: &str) -> Problem {
    refused(
        StatusCode::FORBIDDEN,
        "foreign_request",
        &format!(
            "without a token, {field} must be {bound}: the request may come from another website"
        ),
    )
    .with_field(field, value, bound)
}

/// Decodes the names and values of the query, as the handlers do for valid UTF-8.
pub(crate) fn query_pairs(uri: &Uri) -> impl Iterator<Item = (String, String)> {
    let decode =
        |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into();
    let pairs = uri.query().into_iter().flat_map(|query| query.split('&'));
    pairs
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .map(move |(name, value)| (decode(name), decode(value)))
}

fn header_text<'a>(headers: &'a HeaderMap, name: &header::HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Splits `host:port`; an IPv6 host keeps its brackets, and a missing port is `None`.
fn split_port(authority: &str) -> (&str, Option<&str>) {
    let after_host = authority.rfind(']').map_or(0, |at| at + 1);
    match authority[after_host..].rfind(':') {
        Some(colon) => {
            let colon = after_host + colon;
            (&authority[..colon], Some(&authority[colon + 1..]))
        }
        None => (authority, None),
    }
}

fn is_loopback_name(host: &str) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || bare.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

fn host_text(ip: IpAddr) -> String {
    match ip {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: &str = "127.0.0.1:55555";
    const REMOTE: &str = "192.0.2.7:55555";

    fn gate() -> Gate {
        Gate::new(true, "127.0.0.1:4900".parse().unwrap(), &["node.example:4900".to_owned()])
    }

    fn verdict(access: Access, peer: &str, headers: &[(&str, &str)]) -> Result<(), String> {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(
                header::HeaderName::from_bytes(name.as_bytes()).unwrap(),
                value.parse().unwrap(),
            );
        }
        let caller = Caller { peer: peer.parse().unwrap(), headers: &map };
        gate().check(access, &caller).map_err(|problem| problem.document().code.clone())
    }

    fn refusal(code: &str) -> Result<(), String> {
        Err(code.to_owned())
    }

    #[test]
    fn beyond_loopback_only_open_routes_answer_without_a_token() {
        let headers = [("host", "127.0.0.1:4900")];
        assert_eq!(verdict(Access::Open, REMOTE, &headers), Ok(()));
        for access in [Access::Read, Access::Write, Access::Admin] {
            assert_eq!(verdict(access, REMOTE, &headers), refusal("token_required"), "{access:?}");
        }
    }

    #[test]
    fn an_ipv4_peer_on_a_dual_stack_socket_is_still_loopback() {
        let headers = [("host", "localhost:4900")];
        assert_eq!(verdict(Access::Read, "[::ffff:127.0.0.1]:9", &headers), Ok(()));
        assert_eq!(
            verdict(Access::Read, "[::ffff:192.0.2.7]:9", &headers),
            refusal("token_required")
        );
    }

    #[test]
    fn a_rebound_name_can_neither_read_nor_write() {
        for host in
            ["evil.example:4900", "localhost.evil.example:4900", "127.0.0.1.evil.example", ""]
        {
            for access in [Access::Read, Access::Write] {
                let verdict = verdict(access, LOCAL, &[("host", host)]);
                assert_eq!(verdict, refusal("foreign_request"), "{access:?} {host:?}");
            }
        }
    }

    #[test]
    fn a_write_must_name_this_nodes_address() {
        for host in ["localhost:4900", "127.0.0.1:4900", "[::1]:4900", "NODE.example:4900"] {
            assert_eq!(verdict(Access::Write, LOCAL, &[("host", host)]), Ok(()), "{host}");
        }
        for host in ["localhost:3000", "localhost", "127.0.0.1:49000"] {
            let verdict = verdict(Access::Write, LOCAL, &[("host", host)]);
            assert_eq!(verdict, refusal("foreign_request"), "{host}");
        }
    }

    #[test]
    fn a_cross_site_post_is_refused() {
        for origin in [
            "http://evil.example",
            "null",
            "https://localhost",
            "ftp://localhost:4900",
            "http://localhost:3000",
            "http://localhost:4900.evil.example",
            "http://localhost:4900@evil.example",
        ] {
            let headers = [("host", "localhost:4900"), ("origin", origin)];
            assert_eq!(
                verdict(Access::Write, LOCAL, &headers),
                refusal("foreign_request"),
                "{origin}"
            );
        }
        for origin in ["http://127.0.0.1:4900", "https://localhost:4900"] {
            let own = [("host", "localhost:4900"), ("origin", origin)];
            assert_eq!(verdict(Access::Write, LOCAL, &own), Ok(()), "{origin}");
        }
        let no_origin = [("host", "localhost:4900"), ("sec-fetch-site", "cross-site")];
        assert_eq!(verdict(Access::Write, LOCAL, &no_origin), refusal("foreign_request"));
    }

    #[test]
    fn an_admin_request_needs_the_token_even_on_loopback() {
        let headers = [("host", "localhost:4900"), ("origin", "http://localhost:4900")];
        assert_eq!(verdict(Access::Admin, LOCAL, &headers), refusal("token_required"));
    }

    #[test]
    fn a_proxied_request_is_not_taken_for_loopback() {
        for mark in FORWARDED {
            let headers = [("host", "127.0.0.1:4900"), (mark, "203.0.113.9")];
            assert_eq!(verdict(Access::Read, LOCAL, &headers), refusal("token_required"), "{mark}");
        }
    }

    #[test]
    fn loopback_is_trusted_until_the_cluster_leaves_it_or_as_configured() {
        let headers: HeaderMap =
            [(header::HOST, "localhost:4900".parse().unwrap())].into_iter().collect();
        let caller = Caller { peer: LOCAL.parse().unwrap(), headers: &headers };
        for (loopback, on_loopback, beyond) in [
            (Loopback::Auto, true, false),
            (Loopback::Open, true, true),
            (Loopback::Token, false, false),
        ] {
            let gate = gate().trusting(loopback);
            for access in [Access::Read, Access::Write] {
                assert_eq!(gate.check(access, &caller).is_ok(), on_loopback, "{loopback:?}");
            }
            gate.leave_loopback();
            for access in [Access::Read, Access::Write] {
                assert_eq!(gate.check(access, &caller).is_ok(), beyond, "{loopback:?}");
            }
            assert!(gate.check(Access::Open, &caller).is_ok());
        }
    }
}
