//! Measures what every node has: configuration, network, processes and guards.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::BoxFuture;
use purlin_guard::BreakerState;
use purlin_net::handshake::RefusalCode;
use purlin_process::ProcessInfo;
use purlin_review::{NodeFacts, Usage};
use tokio::time::Instant;

use super::{capabilities, machine};
use crate::{Node, config::Kind, node::network::cluster_config};

/// The maximum length of a list of facts. The worst items are kept.
pub(super) const ITEMS_MAX: usize = 16;
/// The maximum length of a name or reason that the application chose.
const TEXT_CHARS_MAX: usize = 200;
/// A restart counts if the process is younger than this.
const RECENT_RESTART: Duration = Duration::from_secs(600);
/// The number of processes that are read before other tasks get to run.
const PROCESSES_PER_POLL: usize = 4_096;

/// Measures this node, and postpones its own scheduled review.
#[cfg_attr(not(feature = "work"), expect(unused_variables, reason = "only jobs use the role"))]
pub(super) fn node_facts(node: &Node, is_collector: bool) -> BoxFuture<'_, Box<NodeFacts>> {
    Box::pin(async move {
        let state = node.review().state();
        *state.reviewed_at.lock() = Instant::now();
        let mut facts = Box::<NodeFacts>::default();
        facts.version = Some(env!("CARGO_PKG_VERSION").to_owned());
        facts.wall = Some(node.clock().wall());
        facts.uptime_ms = Some(millis(node.uptime()));
        facts.is_http_exposed = Some(false);
        configuration(node, &mut facts);
        network(node, &mut facts);
        processes(node, &mut facts).await;
        guards(node, &mut facts);
        machine::measure(node, &mut facts);
        capabilities::measure(node, &mut facts);
        #[cfg(feature = "work")]
        super::work::measure(node, &mut facts, is_collector).await;
        state.sources.lock().retain(|source| source(&mut facts));
        facts
    })
}

fn configuration(node: &Node, facts: &mut NodeFacts) {
    let (config, options) = (node.config(), &node.inner.services.options);
    let settings = config.effective_settings().into_iter().map(|setting| {
        let value = match (setting.value, setting.key.kind) {
            // A secret may have been pasted in place of its path, or into a label.
            (Some(_), Kind::Path | Kind::Labels) => "\"(set)\"".to_owned(),
            (value, _) => value.unwrap_or_default(),
        };
        (setting.key.path(), value)
    });
    facts.settings = Some(settings.collect());
    let cluster = &config.cluster;
    let is_other = |seed: &&String| seed.parse::<SocketAddr>() != Ok(node.cluster_addr());
    facts.seeds = Some(cluster.seeds.iter().filter(is_other).count() as u64);
    facts.has_discovery = Some(
        options.has_custom_discovery || cluster.seed_file.is_some() || !cluster.dns.is_empty(),
    );
    facts.dead_seeds = Some(dead_seeds(node, facts.has_discovery == Some(true)));
    let swim = cluster_config(config, node.transport(), None).swim;
    facts.timeouts.probe_interval_ms = Some(millis(swim.settings().probe_interval));
    facts.timeouts.drain_ms = Some(millis(node.settings().current().node.drain_deadline));
}

/// Returns the addresses from `cluster.seeds` at which no node answers.
fn dead_seeds(node: &Node, has_discovery: bool) -> Vec<String> {
    let seeds = &node.config().cluster.seeds;
    let literal: Vec<SocketAddr> = seeds.iter().filter_map(|seed| seed.parse().ok()).collect();
    // An address that no other source can have supplied comes from a seed's host name.
    let has_only_names = literal.len() < seeds.len() && !has_discovery;
    let stored = node.inner.missing_members.addresses();
    let is_seed =
        |addr: &SocketAddr| literal.contains(addr) || (has_only_names && !stored.contains(addr));
    let dead = node.cluster().dead_seeds().into_iter().filter(is_seed);
    dead.take(ITEMS_MAX).map(|addr| addr.to_string()).collect()
}

fn network(node: &Node, facts: &mut NodeFacts) {
    let view = node.cluster().view();
    let round_trips = view.alive().filter_map(|member| {
        let rtt = member.rtt.or_else(|| node.transport().peer(&member.id)?.rtt())?;
        Some((member.name().to_string(), u64::try_from(rtt.as_micros()).ok()?))
    });
    facts.round_trips_us = Some(round_trips.collect());
    let (stats, calls) = (node.transport().stats(), node.rpc().rpc().stats());
    facts.connections = Some(stats.channels.iter().map(|channel| channel.connections).sum());
    // The other refusals are normal when nodes start and stop.
    let mismatches = [
        RefusalCode::Version,
        RefusalCode::Cluster,
        RefusalCode::Certificate,
        RefusalCode::Channel,
    ];
    let refused: u64 = mismatches.into_iter().map(|code| stats.refused(code)).sum();
    facts.rejected = Some(stats.datagrams_unknown_key + refused);
    facts.expired_calls = Some(usage("calls", calls.expired, calls.calls));
    let validity = node.certificate_validity();
    facts.certificate_expires = Some(validity.certificate);
    facts.authority_expires = Some(validity.authority);
    let (lists, policy) =
        (node.transport().revocation_lists(), node.transport().authorizer().policy());
    facts.revocations = Some(lists.iter().map(|list| list.entries() as u64).sum());
    facts.member_policy = Some(policy.map(|policy| policy.digest()).unwrap_or_default());

    let (peers, bounds) = (node.transport().peers(), &node.inner.services.options.backlog_limits);
    add_limit(facts, "limits.peers_max", peers.len(), node.config().limits.peers_max);
    let backlogs = facts.backlogs.insert(Vec::new());
    for peer in peers {
        let connections = peer.stats().into_iter().filter_map(|connection| {
            let bound = *bounds.get(usize::from(connection.channel.0))?;
            Some(usage(peer.name().as_str(), connection.backlog_bytes, bound as u64))
        });
        if let Some(fullest) = connections.max_by_key(Usage::percent) {
            keep_worst(backlogs, fullest, Usage::percent);
        }
    }
}

async fn processes(node: &Node, facts: &mut NodeFacts) {
    let all = node.processes().all();
    add_limit(
        facts,
        "limits.processes_max",
        all.len(),
        node.settings().current().limits.processes_max,
    );
    let mailboxes = facts.mailboxes.insert(Vec::new());
    let restarts = facts.restarts.insert(Vec::new());
    let busiest = facts.busiest_process.insert(Usage::default());
    for (count, process) in (1..).zip(all) {
        let info = process.info();
        if info.mailbox_messages > 0 {
            keep_worst(mailboxes, mailbox(&info), Usage::percent);
        }
        if info.restarts > 0 && info.age < RECENT_RESTART {
            keep_worst(restarts, (label(&info), info.restarts.into()), |item| item.1);
        }
        busiest.of += info.handled;
        if info.handled > busiest.used {
            (busiest.name, busiest.used) = (label(&info), info.handled);
        }
        if count % PROCESSES_PER_POLL == 0 {
            tokio::task::yield_now().await;
        }
    }
}

/// Measures a mailbox against the nearer of its two bounds.
fn mailbox(info: &ProcessInfo) -> Usage {
    let name = label(info);
    let messages = usage(&name, info.mailbox_messages as u64, info.mailbox_messages_max as u64);
    let name = format!("{name} (bytes)");
    let bytes = usage(&name, info.mailbox_bytes as u64, info.mailbox_bytes_max as u64);
    std::cmp::max_by_key(bytes, messages, Usage::percent)
}

fn label(info: &ProcessInfo) -> String {
    info.name.as_deref().map_or_else(|| format!("{} {}", info.kind, info.pid), shortened)
}

fn guards(node: &Node, facts: &mut NodeFacts) {
    let retries = facts.retries.insert(Vec::new());
    let open = facts.open_breakers.insert(Vec::new());
    for guard in node.processes().guards().snapshots() {
        let repeated = guard.retries + guard.hedges;
        let first = guard.attempts.saturating_sub(repeated);
        keep_worst(retries, usage(&guard.name, repeated, first), |item| item.used);
        if guard.breaker.is_some_and(|state| state != BreakerState::Closed) {
            open.push(shortened(&guard.name));
        }
    }
    open.truncate(ITEMS_MAX);
}

/// Inserts `item` into a bounded list that is sorted by falling `score`. Skips a score of zero.
pub(super) fn keep_worst<T>(list: &mut Vec<T>, item: T, score: fn(&T) -> u64) {
    if score(&item) > 0 {
        list.insert(list.partition_point(|other| score(other) >= score(&item)), item);
        list.truncate(ITEMS_MAX);
    }
}

pub(super) fn add_limit(facts: &mut NodeFacts, key: &str, used: usize, limit: usize) {
    facts.limits.get_or_insert_default().push(usage(key, used as u64, limit as u64));
}

pub(super) fn usage(name: &str, used: u64, of: u64) -> Usage {
    Usage { name: shortened(name), used, of }
}

pub(super) fn shortened(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
