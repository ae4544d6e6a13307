//! Names a new node and issues its credentials.

use std::{collections::BTreeMap, fmt::Display, path::Path, sync::Arc, time::Duration};

use axum::http::StatusCode;
use parking_lot::Mutex;
use purlin::{Config, Node, config::Origin};
use purlin_core::{NodeName, text};
use purlin_net::{
    Authority,
    certs::NODE_VALID_FOR,
    policy::{Action, BuiltIn, MemberPolicy},
};
use purlin_route::Problem;

use super::exchange::JoinGrant;

/// The inherited keys whose files are sent too. Those of `[discovery]` and `[work]` are not: they
/// hold the credentials of other systems, and a node without them does not start.
const SENT_FILES: [&str; 2] = [POLICY_FILE, "oidc.ca_file"];
const POLICY_FILE: &str = "cluster.policy_file";

/// The inherited keys with which a node does not start unless the policy grants it a service.
const NEED_SERVICE: [(&str, BuiltIn); 2] =
    [("exec.enabled", BuiltIn::Programs), ("raft.voters", BuiltIn::Coordination)];

const SET_CA_DIR: &str = "set its tls.ca_dir to the directory of ca.pem and ca.key";

/// Issues credentials to new nodes. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Issuer {
    /// The number in the last generated name, whose node may not be a member yet.
    last_number: Arc<Mutex<u64>>,
}

impl Issuer {
    /// Issues the credentials for an authenticated request. Blocks while it reads the key files.
    pub(crate) fn grant(&self, node: &Node, name: Option<NodeName>) -> Result<JoinGrant, Problem> {
        let (config, view) = (node.config(), node.cluster().view());
        let (Some(ca_dir), Some(ca), Some(gossip)) =
            (&config.tls.ca_dir, &config.tls.ca, &config.gossip.key_file)
        else {
            return Err(cannot_issue(SET_CA_DIR));
        };
        let authority = Authority::load(ca_dir).map_err(cannot_issue)?;
        let now = node.clock().wall();
        let remaining_ms = authority.valid_until().as_millis().saturating_sub(now.as_millis());
        if remaining_ms == 0 {
            return Err(cannot_issue("the certificate of the authority has expired"));
        }
        let name = name.unwrap_or_else(|| self.next_name(node));
        // Certificates hold DNS names, which ignore case.
        let mut listed = view.members.iter();
        if let Some(member) =
            listed.find(|it| it.name().as_str().eq_ignore_ascii_case(name.as_str()))
        {
            let name = member.name();
            let state = member.state.as_str();
            let mut detail = format!("{name} is already a member ({state}): choose another name");
            if !member.is_reachable() {
                detail.push_str(&format!(", or run `purlin forget {name}` first"));
            }
            return Err(Problem::new(
                StatusCode::CONFLICT,
                "name_taken",
                "The name is in use",
                detail,
            ));
        }
        let mut settings = inherited_settings(config);
        let files = sent_files(config)?;
        if let Some(policy) = files.get(POLICY_FILE) {
            apply_policy(policy, &name, &mut settings)?;
        }
        let valid_for = NODE_VALID_FOR.min(Duration::from_millis(remaining_ms));
        let issued = authority.issue(&name, now, valid_for).map_err(cannot_issue)?;
        let mut members: Vec<_> = view.members.iter().collect();
        members.sort_by_key(|member| (member.id != *node.id(), !member.is_reachable()));
        Ok(JoinGrant {
            name: name.to_string(),
            ca_pem: read_text(ca)?,
            certificate_pem: issued.certificate_pem,
            key_pem: issued.key_pem,
            gossip_keys: read_text(gossip)?,
            seeds: members.iter().map(|member| member.addr()).collect(),
            http_addrs: members.iter().filter_map(|member| member.meta.http_addr).collect(),
            settings,
            files: Some(files),
            token_file: None,
        })
    }

    /// Returns `nN`, numbered above all members, configured voters and earlier results.
    fn next_name(&self, node: &Node) -> NodeName {
        let view = node.cluster().view();
        let names = view.members.iter().map(|it| it.name());
        #[cfg(feature = "coordination")]
        let names = names.chain(&node.config().raft.voters);
        let numbers = names.filter_map(|name| name.as_str().strip_prefix('n')?.parse::<u32>().ok());
        let mut last = self.last_number.lock();
        *last = numbers.map(u64::from).fold(*last, u64::max) + 1;
        NodeName::parse(&format!("n{last}")).expect("a letter and digits are a valid name")
    }
}

/// Derives the text of the join token `id` from the authority's key.
pub(crate) async fn join_text(node: &Node, id: &str) -> Result<String, Problem> {
    let ca_dir = node.config().tls.ca_dir.as_ref().ok_or_else(|| cannot_issue(SET_CA_DIR))?;
    let path = ca_dir.join("ca.key");
    let key =
        tokio::task::spawn_blocking(move || read_text(&path)).await.map_err(cannot_issue)??;
    if !key.contains("PRIVATE KEY-----") {
        return Err(cannot_issue("ca.key holds no private key"));
    }
    Ok(purlin_access::token::join_text(id, key.as_bytes()))
}

fn inherited_settings(config: &Config) -> BTreeMap<String, String> {
    let mut explicit = config.effective_settings();
    explicit.retain(|it| it.origin != Origin::Default);
    // A cell is in one region, but another cluster may span several.
    let is_cell = explicit.iter().any(|it| it.key.path() == "cells.name");
    explicit
        .into_iter()
        .filter(|it| it.key.is_inherited || (is_cell && it.key.path() == "node.region"))
        .filter_map(|it| Some((it.key.path(), it.value?)))
        .collect()
}

fn sent_files(config: &Config) -> Result<BTreeMap<String, String>, Problem> {
    let paths = [
        config.cluster.policy_file.as_ref(),
        config.oidc.as_ref().and_then(|oidc| oidc.ca_file.as_ref()),
    ];
    let set = std::iter::zip(SENT_FILES, paths).filter_map(|(key, path)| Some((key, path?)));
    set.map(|(key, path)| Ok((key.to_owned(), read_text(path)?))).collect()
}

/// Refuses a name that the policy does not list, and removes the settings that it does not allow.
fn apply_policy(
    text: &str,
    name: &NodeName,
    settings: &mut BTreeMap<String, String>,
) -> Result<(), Problem> {
    let policy = MemberPolicy::parse(text)
        .map_err(|why| cannot_issue(format!("its member policy is invalid: {why}")))?;
    if !policy.allows(name, Action::Join) {
        return Err(cannot_issue(format!(
            "the member policy does not list {name}: add it to `members` of a grant on every node, or choose another name"
        )));
    }
    for (key, service) in NEED_SERVICE {
        if !policy.allows(name, Action::Use(service)) {
            settings.remove(key);
        }
    }
    Ok(())
}

fn read_text(path: &Path) -> Result<String, Problem> {
    let failed = |error: &dyn Display| cannot_issue(format!("{}: {error}", path.display()));
    let bytes = std::fs::read(path).map_err(|error| failed(&error))?;
    text::decode(&bytes).map_err(|error| failed(&error))
}

/// 409: this node cannot issue credentials, for `reason`.
pub(crate) fn cannot_issue(reason: impl Display) -> Problem {
    let detail = format!("the contacted node cannot issue certificates: {reason}");
    Problem::new(StatusCode::CONFLICT, "cannot_issue", "This node cannot admit nodes", detail)
}

#[cfg(test)]
mod tests {
    use purlin::{Sources, config::Key};

    use super::*;

    #[test]
    fn a_new_node_copies_the_inherited_keys_that_are_set() {
        let set = [("node.name", "n1"), ("node.zone", "a"), ("work.history", "false")];
        let sources =
            set.into_iter().fold(Sources::new(), |all, (key, value)| all.set(key, value, "a test"));
        let settings = inherited_settings(&sources.load().unwrap());
        assert_eq!(Vec::from_iter(settings), [("work.history".to_owned(), "false".to_owned())]);
    }

    #[test]
    fn every_key_that_must_be_equal_on_all_nodes_is_inherited() {
        let must_be_equal = Key::all().iter().filter(|key| key.doc.contains("same on all nodes"));
        let (inherited, others): (Vec<&Key>, _) = must_be_equal.partition(|key| key.is_inherited);
        assert!(!inherited.is_empty() && others.is_empty(), "{others:?}");
    }
}
