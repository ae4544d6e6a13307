//! Finds problems that would prevent startup and that parsing single values cannot detect.

use std::{collections::BTreeSet, io, net::SocketAddr, path::Path};

use purlin_cluster::{
    Meta,
    discovery::{DnsName, SeedAddr},
    swim::MetaError,
};
use purlin_core::{Clock as _, NameError, NodeName, SystemClock, WallTime, text};
use purlin_net::{Authority, CertError, GossipKeys, TlsIdentity};

use super::{Config, ConfigError, Problem, Sources};
use crate::{DataDirError, capabilities};

impl Sources {
    /// Reads all sources and the files they reference, and runs every check that is possible before
    /// startup.
    ///
    /// `validate` adds the application's own validation; create its problems with
    /// [`Config::problem`]. A key that already has a problem is not reported again.
    ///
    /// # Errors
    /// [`ConfigError`] with all problems found by [`Sources::load`], [`Config::check`] and
    /// `validate`.
    pub fn check(
        self,
        validate: impl FnOnce(&Config) -> Vec<Problem>,
    ) -> Result<Config, ConfigError> {
        let (config, mut problems) = self.read()?;
        for further in [config.problems(), validate(&config)] {
            let refused: BTreeSet<_> = problems.iter().map(|problem| problem.key.clone()).collect();
            let is_new = |problem: &Problem| !refused.contains(&problem.key);
            problems.extend(further.into_iter().filter(is_new));
        }
        ConfigError::unless_empty(problems)?;
        Ok(config)
    }
}

impl Config {
    /// Checks the settings and the files they reference without starting a node.
    ///
    /// # Errors
    /// [`ConfigError`] lists every missing, unreadable or invalid file and every pair of
    /// conflicting settings.
    pub fn check(&self) -> Result<(), ConfigError> {
        ConfigError::unless_empty(self.problems())
    }

    /// Creates a problem for `key` that includes the origin of its value. Use it for the
    /// application's own validation.
    #[must_use]
    pub fn problem(&self, key: &str, text: impl Into<String>) -> Problem {
        Problem::new(self.settings.origin(key), key, text.into())
    }

    fn problems(&self) -> Vec<Problem> {
        // A missing seed file is not an error: an orchestrator may write it later.
        let mut problems = self.addresses();
        problems.extend(self.discovery());
        problems.extend(self.metadata_problem());
        problems.extend(self.https_problem(SystemClock::new().wall()));
        let identity = self.identity(SystemClock::new().wall()).map(drop);
        for error in
            [self.check_name(), identity, self.check_policy()].into_iter().filter_map(Result::err)
        {
            problems.extend_from_slice(error.problems());
        }
        for capability in
            capabilities::declarations().iter().copied().chain(self.capabilities.clone())
        {
            problems.extend((capability.check)(&self.settings));
        }
        if let Some(path) = &self.http.token_file {
            problems.extend(unreadable(path).map(|why| self.problem("http.token_file", why)));
        }
        if let Some(oidc) = &self.oidc {
            for (key, path) in [
                ("oidc.ca_file", &oidc.ca_file),
                ("oidc.keys_file", &oidc.keys_file),
                ("oidc.token_file", &oidc.token_file),
            ] {
                let why = path.as_ref().and_then(|path| unreadable(path));
                problems.extend(why.map(|why| self.problem(key, why)));
            }
        }
        if let Some(Err(error)) = self.tls.ca_dir.as_deref().map(Authority::load) {
            problems.push(self.problem("tls.ca_dir", error.to_string()));
        }
        let dir = &self.node.data_dir;
        if dir.ancestors().find(|path| path.exists()).is_some_and(|path| !path.is_dir()) {
            // Report the same error as startup would.
            let (dir, path) = (dir.clone(), dir.clone());
            let source = io::ErrorKind::NotADirectory.into();
            let error = DataDirError::Io { dir, action: "create", path, source };
            problems.push(self.problem("node.data_dir", error.to_string()));
        }
        problems
    }

    fn addresses(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let (cluster, http) = (self.cluster.bind, self.http.bind);
        if blocks_bind(cluster, http) || blocks_bind(http, cluster) {
            let text = format!("{http} is taken by cluster.bind, {cluster}: choose another port");
            problems.push(self.problem("http.bind", text));
        }
        if let Some(addr) = self.cluster.advertise
            && (addr.ip().is_unspecified() || addr.ip().is_multicast() || addr.port() == 0)
        {
            let text = format!("{addr} is not an address that other nodes can dial");
            problems.push(self.problem("cluster.advertise", text));
        }
        problems
    }

    fn discovery(&self) -> Vec<Problem> {
        let seeds = self.cluster.seeds.iter().filter_map(|seed| {
            let error = seed.parse::<SeedAddr>().err()?;
            Some(self.problem("cluster.seeds", error.to_string()))
        });
        let names = self.cluster.dns.iter().filter_map(|name| {
            let error = name.parse::<DnsName>().err()?;
            let text = format!("{error}; write HOST:PORT, or srv:NAME for a service");
            Some(self.problem("cluster.dns", text))
        });
        seeds.chain(names).collect()
    }

    /// Checks that the node's metadata is within the gossip limits.
    fn metadata_problem(&self) -> Option<Problem> {
        let advertised = self.cluster.advertise.unwrap_or(self.cluster.bind);
        let error = self.member_meta(advertised, Some(self.http.bind)).check().err()?;
        let key = match &error {
            MetaError::TextTooLong { field: "zone", .. } => "node.zone",
            MetaError::TextTooLong { field: "region", .. } => "node.region",
            MetaError::TextTooLong { field: "role", .. }
            | MetaError::TooMany { field: "roles", .. } => "node.roles",
            _ => "node.labels",
        };
        Some(self.problem(key, error.to_string()))
    }

    /// Builds the metadata that a node at `advertised` announces to other members.
    pub(crate) fn member_meta(
        &self,
        advertised: SocketAddr,
        http_addr: Option<SocketAddr>,
    ) -> Meta {
        let mut meta = Meta::new(advertised);
        // A wildcard address cannot be dialed, so use the IP of the advertised cluster address.
        meta.http_addr = http_addr.map(|addr| match addr.ip().is_unspecified() {
            true => SocketAddr::new(advertised.ip(), addr.port()),
            false => addr,
        });
        meta.version = env!("CARGO_PKG_VERSION").to_owned();
        meta.zone.clone_from(&self.node.zone);
        meta.region.clone_from(&self.node.region);
        meta.roles = self.node.roles.iter().cloned().collect();
        meta.labels = self.node.labels.clone();
        if let Some(addr) = meta.http_addr.filter(|_| self.http.tls || self.http.url.is_some()) {
            meta.labels.insert(super::HTTP_URL_LABEL.to_owned(), self.http_url(addr));
        }
        meta
    }

    /// Rejects an all-digit name, which other nodes would not accept. A node without a network
    /// skips this check.
    pub(crate) fn check_name(&self) -> Result<(), ConfigError> {
        match NodeName::parse(self.node.name.as_str()) {
            Err(error @ NameError::Digits { .. }) => {
                Err(ConfigError::one(self.problem("node.name", format!("is refused: {error}"))))
            }
            _ => Ok(()),
        }
    }

    /// Loads the certificate and gossip keys, and checks that the certificate is valid at `now`.
    pub(crate) fn identity(&self, now: WallTime) -> Result<(TlsIdentity, GossipKeys), ConfigError> {
        let mut problems = Vec::new();
        let tls = self.certificate(now, &mut problems);
        let gossip = match &self.gossip.key_file {
            Some(path) => match GossipKeys::from_file(path) {
                Ok(keys) => Some(keys),
                Err(error) => {
                    problems.push(self.problem("gossip.key_file", error.to_string()));
                    None
                }
            },
            None => {
                let text = "is not set: failure detection needs a shared key; `purlin cert gossip-key` makes one";
                problems.push(self.problem("gossip.key_file", text));
                None
            }
        };
        match (tls, gossip) {
            (Some(tls), Some(gossip)) if problems.is_empty() => Ok((tls, gossip)),
            _ => Err(ConfigError::of(problems)),
        }
    }

    fn certificate(&self, now: WallTime, problems: &mut Vec<Problem>) -> Option<TlsIdentity> {
        let (ca, cert, key) = match (&self.tls.ca, &self.tls.cert, &self.tls.key) {
            (Some(ca), Some(cert), Some(key)) => (ca, cert, key),
            (None, None, None) => {
                let text = "is not set: nodes require mutual TLS; `purlin cert new-ca` and `purlin \
                         cert issue` make the files";
                problems.push(self.problem("tls.ca", text));
                return None;
            }
            (ca, cert, key) => {
                let files = [("tls.ca", ca), ("tls.cert", cert), ("tls.key", key)];
                let missing = files.into_iter().filter(|(_, path)| path.is_none());
                problems.extend(missing.map(|(name, _)| {
                    self.problem(name, "is not set: set all of tls.ca, tls.cert and tls.key")
                }));
                return None;
            }
        };
        let tls = match TlsIdentity::from_pem_files(ca, cert, key) {
            Ok(tls) => tls,
            Err(error) => {
                problems.push(self.problem(file_key(&error, ca, cert), error.to_string()));
                return None;
            }
        };
        // Skip the comparison if the name is a placeholder for a missing name, or is all digits. No
        // certificate can match an all-digit name.
        let has_name = self.settings.get("node.name").is_some() && self.check_name().is_ok();
        if has_name && !tls.is_for(&self.node.name) {
            let names = tls.summary().names.join(", ");
            let text = format!("is a certificate for {names}, but this node is {}", self.node.name);
            problems.push(self.problem("tls.cert", text));
        }
        problems.extend(tls.faults(now).into_iter().map(|why| self.problem("tls.cert", why)));
        problems.extend(self.revocation_problem(&tls));
        Some(tls)
    }
}

/// Whether a socket bound to `one` prevents binding to `other`.
fn blocks_bind(one: SocketAddr, other: SocketAddr) -> bool {
    // A wildcard occupies the port on every address of its family. The IPv6 wildcard also covers
    // IPv4.
    let covers = one.ip().is_unspecified() && (one.is_ipv6() || other.is_ipv4());
    one.port() != 0 && one.port() == other.port() && (one.ip() == other.ip() || covers)
}

fn unreadable(path: &Path) -> Option<String> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) => return Some(format!("cannot read {}: {error}", path.display())),
    };
    match text::decode(&bytes) {
        Ok(text) if text.is_empty() => Some(format!("{} is empty", path.display())),
        Ok(_) => None,
        Err(error) => Some(format!("cannot read {}: {error}", path.display())),
    }
}

/// Which setting named the file that `error` is about.
fn file_key(error: &CertError, ca: &Path, cert: &Path) -> &'static str {
    let (CertError::Io { path, .. }
    | CertError::KeyReadable { path, .. }
    | CertError::Malformed { path, .. }) = error
    else {
        return "tls.cert";
    };
    if path == ca {
        "tls.ca"
    } else if path == cert {
        "tls.cert"
    } else {
        "tls.key"
    }
}
