//! Finds and checks the files of the revocation lists and the member policy.

use std::path::PathBuf;

use purlin_net::{
    RevocationList, TlsIdentity,
    certs::date,
    policy::{Action, BuiltIn, MemberPolicy},
};

use super::{Config, ConfigError, Problem, value::Value};

impl Config {
    /// The file that the node watches for revocation lists.
    pub(crate) fn revocation_file(&self) -> Option<PathBuf> {
        let beside_authority = || Some(self.tls.ca.as_ref()?.with_file_name("crl.pem"));
        self.tls.crl.clone().or_else(beside_authority)
    }

    /// Reports a revocation file that is unusable, or that revokes `tls`.
    pub(super) fn revocation_problem(&self, tls: &TlsIdentity) -> Option<Problem> {
        let path = self.revocation_file()?;
        if self.tls.crl.is_some() && !path.exists() {
            let text = "names a file that does not exist: an empty file revokes nothing";
            return Some(self.problem("tls.crl", text));
        }
        let lists = match RevocationList::read(&path) {
            Ok(lists) => lists,
            Err(error) => return Some(self.problem("tls.crl", error.to_string())),
        };
        let at = date(lists.iter().find_map(|list| tls.revoked_by(list))?);
        let text = format!(
            "was revoked on {at}: issue a new key and certificate with `purlin cert issue`"
        );
        Some(self.problem("tls.cert", text))
    }

    /// Checks that the policy is valid, and that it grants this node the services that it enables.
    pub(crate) fn check_policy(&self) -> Result<(), ConfigError> {
        let (Some(path), Some(_)) = (&self.cluster.policy_file, self.settings.get("node.name"))
        else {
            return Ok(());
        };
        let node = &self.node.name;
        let policy = MemberPolicy::read_for(path, node).map_err(|error| {
            ConfigError::of(vec![self.problem("cluster.policy_file", error.to_string())])
        })?;
        let is_enabled = |key| match self.settings.get(key) {
            Some(Value::Switch(is_on)) => *is_on,
            Some(Value::List(items)) => !items.is_empty(),
            _ => false,
        };
        let needs = [("exec.enabled", BuiltIn::Programs), ("raft.voters", BuiltIn::Coordination)];
        let denied = needs.into_iter().filter(|(key, service)| {
            is_enabled(key) && !policy.allows(node, Action::Use(*service))
        });
        let problems = denied.map(|(key, service)| {
            let service = service.as_str();
            let text = format!(
                "is set, but the member policy does not allow {node} to use {service}: unset it, \
                 or add \"{service}\" to `services` in the node's grant"
            );
            self.problem(key, text)
        });
        ConfigError::unless_empty(problems.collect())
    }
}
