//! Feature `review`: the accessor, and the facts that only the node itself knows.

use std::{net::SocketAddr, sync::Arc};

use purlin_host::{
    known_members::MissingMembers,
    measure::{ITEMS_MAX, NodeFacts, Usage, keep_worst, millis, usage},
};
use purlin_reviewer::{Review, ReviewCapability};

use super::{Node, network::cluster_config};
use crate::config::Kind;

/// The keys that checks read from every member, with their values in a build that lacks them.
const KEYS_OF_ALL_BUILDS: [(&str, &str); 3] =
    [("raft.voters", ""), ("raft.leader_zones", ""), ("detectors.enabled", "true")];

impl Node {
    /// Checks whether the cluster is safe to run. Guarantee: needs no majority, and names each
    /// member whose facts are missing.
    ///
    /// ```no_run
    /// # async fn run(node: purlin::Node) {
    /// for finding in node.review().report().await.problems() {
    ///     println!("{} {}: {}", finding.id, finding.outcome, finding.fix);
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn review(&self) -> Review<'_> {
        self.built_in::<ReviewCapability>().on(self.host())
    }
}

/// What the builder knew at the start.
pub(super) struct Options {
    pub(super) has_custom_discovery: bool,
    /// The backlog limit in bytes of each channel, by channel id.
    pub(super) backlog_limits: Vec<usize>,
    /// The stored members that this incarnation has not seen yet.
    pub(super) missing_members: MissingMembers,
}

pub(super) fn add_facts(node: &Node, options: Options) {
    let inner = Arc::downgrade(&node.inner);
    node.review().add_source(move |facts| {
        let Some(node) = inner.upgrade().map(|inner| Node { inner }) else { return false };
        facts.uptime_ms = Some(millis(node.uptime()));
        configuration(&node, &options, facts);
        backlogs(&node, &options.backlog_limits, facts);
        true
    });
}

fn configuration(node: &Node, options: &Options, facts: &mut NodeFacts) {
    let config = node.config();
    let settings = config.effective_settings().into_iter().map(|setting| {
        let value = match (setting.value, setting.key.kind) {
            // A secret may have been pasted in place of its path, or into a label.
            (Some(_), Kind::Path | Kind::Labels) => "\"(set)\"".to_owned(),
            (value, _) => value.unwrap_or_default(),
        };
        (setting.key.path(), value)
    });
    let settings = facts.settings.insert(settings.collect());
    for (key, value) in KEYS_OF_ALL_BUILDS {
        if !settings.iter().any(|(known, _)| known == key) {
            settings.push((key.to_owned(), value.to_owned()));
        }
    }
    let cluster = &config.cluster;
    let is_other = |seed: &&String| seed.parse::<SocketAddr>() != Ok(node.cluster_addr());
    facts.seeds = Some(cluster.seeds.iter().filter(is_other).count() as u64);
    facts.has_discovery = Some(
        options.has_custom_discovery || cluster.seed_file.is_some() || !cluster.dns.is_empty(),
    );
    facts.dead_seeds = Some(dead_seeds(node, options, facts.has_discovery == Some(true)));
    let swim = cluster_config(config, node.transport(), None).swim;
    facts.timeouts.probe_interval_ms = Some(millis(swim.settings().probe_interval));
    facts.timeouts.drain_ms = Some(millis(node.settings().current().node.drain_deadline));
}

/// Returns the addresses from `cluster.seeds` at which no node answers.
fn dead_seeds(node: &Node, options: &Options, has_discovery: bool) -> Vec<String> {
    let seeds = &node.config().cluster.seeds;
    let literal: Vec<SocketAddr> = seeds.iter().filter_map(|seed| seed.parse().ok()).collect();
    // An address that no other source can have supplied comes from a seed's host name.
    let has_only_names = literal.len() < seeds.len() && !has_discovery;
    let stored = options.missing_members.addresses();
    let is_seed =
        |addr: &SocketAddr| literal.contains(addr) || (has_only_names && !stored.contains(addr));
    let dead = node.cluster().dead_seeds().into_iter().filter(is_seed);
    dead.take(ITEMS_MAX).map(|addr| addr.to_string()).collect()
}

fn backlogs(node: &Node, bounds: &[usize], facts: &mut NodeFacts) {
    let backlogs = facts.backlogs.insert(Vec::new());
    for peer in node.transport().peers() {
        let connections = peer.stats().into_iter().filter_map(|connection| {
            let bound = *bounds.get(usize::from(connection.channel.0))?;
            Some(usage(peer.name().as_str(), connection.backlog_bytes, bound as u64))
        });
        if let Some(fullest) = connections.max_by_key(Usage::percent) {
            keep_worst(backlogs, fullest, Usage::percent);
        }
    }
}
