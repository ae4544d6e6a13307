//! The `[oidc]` section.

use std::{net::IpAddr, path::PathBuf};

use super::{Key, Origin, Problem, Settings};

/// The `[oidc]` section: the OpenID Connect provider whose tokens the HTTP API accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OidcSection {
    /// The exact value of the claim `iss`.
    pub issuer: String,
    /// A value that the claim `aud` must have.
    pub audience: String,
    /// The URL of the provider's keys. Default: from the issuer's discovery document.
    pub keys_url: Option<String>,
    /// The authorities of the provider's HTTPS certificate. Default: the system's.
    pub ca_file: Option<PathBuf>,
    /// A file with the provider's keys, which is read instead of a URL.
    pub keys_file: Option<PathBuf>,
    /// A file with a bearer token for the requests to the provider.
    pub token_file: Option<PathBuf>,
    /// The claim that selects the role.
    pub roles_claim: String,
    /// The values of that claim that give the role read.
    pub read: Vec<String>,
    /// The values of that claim that give the role operate.
    pub operate: Vec<String>,
    /// The values of that claim that give the role administer.
    pub administer: Vec<String>,
}

impl OidcSection {
    /// Whether keys may be fetched from `url`: it uses HTTPS, or its host is on loopback.
    #[must_use]
    pub fn is_secure_url(url: &str) -> bool {
        let Some((scheme, rest)) = url.split_once("://") else { return false };
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let host = match authority.strip_prefix('[') {
            Some(ipv6) => ipv6.split(']').next(),
            None => authority.split(':').next(),
        };
        let host = host.unwrap_or_default();
        let is_loopback =
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        !host.is_empty()
            && !authority.contains('@')
            && (scheme == "https" || scheme == "http" && is_loopback)
    }
}

pub(super) fn read(settings: &Settings, problems: &mut Vec<Problem>) -> Option<OidcSection> {
    let mut refuse = |key: &str, text: &str| {
        problems.push(settings.problem(key, text));
    };
    let Some(issuer) = settings.text("oidc.issuer") else {
        let keys = Key::all().iter().filter(|key| key.section == "oidc");
        // The output of `purlin config show` lists defaults, and must be a valid configuration.
        let is_changed = |key: &&Key| match key.default {
            Some(default) => settings.text(&key.path()).is_some_and(|text| text != default),
            None => settings.origin(&key.path()) != Origin::Default,
        };
        for key in keys.filter(is_changed) {
            refuse(&key.path(), "has no effect without oidc.issuer");
        }
        return None;
    };
    let section = OidcSection {
        issuer,
        audience: settings.text("oidc.audience").unwrap_or_default(),
        keys_url: settings.text("oidc.keys_url"),
        ca_file: settings.path("oidc.ca_file"),
        keys_file: settings.path("oidc.keys_file"),
        token_file: settings.path("oidc.token_file"),
        roles_claim: settings.text("oidc.roles_claim").expect("oidc.roles_claim has a default"),
        read: settings.list("oidc.read"),
        operate: settings.list("oidc.operate"),
        administer: settings.list("oidc.administer"),
    };
    if section.audience.is_empty() {
        refuse(
            "oidc.issuer",
            "needs oidc.audience, or tokens for other services would be accepted",
        );
    }
    if [&section.read, &section.operate, &section.administer].iter().all(|it| it.is_empty()) {
        refuse("oidc.issuer", "needs oidc.read, oidc.operate or oidc.administer");
    }
    let keys_url = section.keys_url.as_ref().map(|url| ("oidc.keys_url", url));
    let (key, url) = keys_url.unwrap_or(("oidc.issuer", &section.issuer));
    if section.keys_file.is_some() {
        if keys_url.is_some() || section.ca_file.is_some() || section.token_file.is_some() {
            refuse("oidc.keys_file", "excludes oidc.keys_url, oidc.ca_file and oidc.token_file");
        }
    } else if !OidcSection::is_secure_url(url) {
        refuse(key, "must be an https:// URL without a user name, or http:// on loopback");
    }
    Some(section)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Sources;

    #[test]
    fn plain_http_is_accepted_only_on_loopback() {
        for url in
            ["https://id.example/a", "http://localhost:1/k", "http://127.0.0.1", "http://[::1]:2"]
        {
            assert!(OidcSection::is_secure_url(url), "{url}");
        }
        for url in ["id.example", "https://", "http://id.example", "http://localhost:1@id.example"]
        {
            assert!(!OidcSection::is_secure_url(url), "{url}");
        }
    }

    #[test]
    fn an_incomplete_section_names_what_is_missing() {
        let issuer = ("oidc.issuer", "https://id.example");
        for (settings, expected) in [
            ([issuer, ("oidc.read", "dev")], "needs oidc.audience"),
            ([issuer, ("oidc.audience", "purlin")], "needs oidc.read"),
            ([("oidc.read", "dev"), ("oidc.audience", "purlin")], "without oidc.issuer"),
            ([issuer, ("oidc.keys_url", "http://id.example")], "https:// URL"),
        ] {
            let named = Sources::new().set("node.name", "n1", "test");
            let sources =
                settings.iter().fold(named, |it, (key, value)| it.set(*key, *value, "test"));
            let error = sources.load().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
