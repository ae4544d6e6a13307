//! Parses and checks a policy file.

use std::path::Path;

use purlin_core::NodeName;
use serde::Deserialize;

use super::{Action, BuiltIn, Grant, MemberPolicy, Patterns, built_in};
use crate::certs::{self, CertError};

/// The maximum size of a policy. Each incoming message is compared with its grants.
const POLICY_BYTES_MAX: usize = 64 << 10;
const VERSION: u32 = 1;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PolicyFile {
    version: Option<u32>,
    #[serde(default)]
    grant: Vec<GrantTable>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GrantTable {
    members: Vec<String>,
    vote: bool,
    services: Vec<String>,
    methods: Vec<String>,
    processes: Vec<String>,
    process_types: Vec<String>,
    service_ids: Vec<u8>,
}

impl MemberPolicy {
    /// Parses the TOML of a policy file, of at most 64 KiB.
    ///
    /// # Errors
    /// A message that names the first fault and its line or grant.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > POLICY_BYTES_MAX {
            return Err(format!("policy of {} bytes exceeds limit {POLICY_BYTES_MAX}", text.len()));
        }
        let file: PolicyFile = toml::from_str(text).map_err(|error| {
            // The error's own text quotes the line, and the path may name a secret by mistake.
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            let line = 1 + before.filter(|byte| *byte == b'\n').count();
            format!("line {line}: {}", error.message().replace(char::is_control, " "))
        })?;
        if let Some(version) = file.version.filter(|version| *version != VERSION) {
            return Err(format!("unsupported version {version}: this release reads {VERSION}"));
        }
        if file.grant.is_empty() {
            return Err("it has no [[grant]], so no node could be a member".to_owned());
        }
        let grants = (1..)
            .zip(file.grant)
            .map(|(number, table)| table.check().map_err(|why| format!("grant {number}: {why}")));
        Ok(Self { grants: grants.collect::<Result<_, _>>()? })
    }

    /// Reads the policy file of `node`.
    ///
    /// # Errors
    /// [`CertError`], naming the file. A policy that does not list `node` is refused, because the
    /// other nodes would disconnect from `node` if they had it.
    pub fn read_for(path: &Path, node: &NodeName) -> Result<Self, CertError> {
        let malformed = |why| CertError::Malformed { path: path.to_owned(), why };
        let policy = Self::parse(&certs::read(path)?).map_err(malformed)?;
        if !policy.allows(node, Action::Join) {
            return Err(malformed(format!("no grant lists this node: add `{node}` to `members`")));
        }
        Ok(policy)
    }
}

impl GrantTable {
    fn check(self) -> Result<Grant, String> {
        let members = patterns("members", self.members)?;
        if members.0.is_empty() {
            return Err("`members` is missing or empty".to_owned());
        }
        for pattern in &members.0 {
            NodeName::parse(&pattern.replace('*', "x"))
                .map_err(|_invalid| format!("members: {pattern:?} matches no valid node name"))?;
        }
        let methods = patterns("methods", self.methods)?;
        if let Some(own) = methods.0.iter().find(|name| built_in::of_method(name).is_some()) {
            return Err(format!("methods: {own:?} belongs to Purlin: grant `services` or `vote`"));
        }
        if let Some(id) =
            self.service_ids.iter().find(|id| **id < built_in::APPLICATION_SERVICE_MIN)
        {
            return Err(format!("service_ids: {id} belongs to Purlin: grant `services`"));
        }
        Ok(Grant {
            members,
            vote: self.vote,
            services: services(&self.services)?,
            methods,
            processes: patterns("processes", self.processes)?,
            process_types: patterns("process_types", self.process_types)?,
            service_ids: self.service_ids,
        })
    }
}

fn patterns(key: &str, mut patterns: Vec<String>) -> Result<Patterns, String> {
    for pattern in &patterns {
        if pattern.is_empty() || pattern.strip_suffix('*').unwrap_or(pattern).contains('*') {
            return Err(format!(
                "{key}: {pattern:?} is neither a name nor a prefix that ends in *"
            ));
        }
    }
    patterns.sort_unstable();
    Ok(Patterns(patterns))
}

fn services(names: &[String]) -> Result<Vec<BuiltIn>, String> {
    let is_named =
        |service: BuiltIn, name: &str| name == "*" || name.eq_ignore_ascii_case(service.as_str());
    let all = || BuiltIn::ALL.iter().copied();
    if let Some(unknown) = names.iter().find(|name| !all().any(|it| is_named(it, name))) {
        let known: Vec<_> = all().map(BuiltIn::as_str).collect();
        return Err(format!("services: {unknown:?} is not one of {} or *", known.join(", ")));
    }
    Ok(all().filter(|service| names.iter().any(|name| is_named(*service, name))).collect())
}
