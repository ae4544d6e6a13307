//! Measures what every node has: network, processes and guards.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use futures_util::future::BoxFuture;
use purlin_guard::BreakerState;
use purlin_host::{
    Host,
    measure::{ITEMS_MAX, add_limit, keep_worst, shortened, usage},
};
use purlin_net::handshake::RefusalCode;
use purlin_process::ProcessInfo;
use purlin_review::{NodeFacts, Usage, WorkFacts};
use tokio::time::Instant;

use crate::{Review, machine};

/// A restart counts if the process is younger than this.
const RECENT_RESTART: Duration = Duration::from_secs(600);
/// The number of processes that are read before other tasks get to run.
const PROCESSES_PER_POLL: usize = 4_096;
/// The slowest round trips that a node reports. All of them would make a review quadratic in size.
const ROUND_TRIPS_MAX: usize = 50;

/// Measures this node, and postpones its own scheduled review.
pub(super) fn node_facts(review: Review<'_>, is_collector: bool) -> BoxFuture<'_, Box<NodeFacts>> {
    Box::pin(async move {
        let Review { host, state } = review;
        *state.reviewed_at.lock() = Instant::now();
        let mut facts = Box::<NodeFacts>::default();
        facts.version = Some(env!("CARGO_PKG_VERSION").to_owned());
        facts.wall = Some(host.clock().wall());
        facts.is_http_exposed = Some(false);
        network(review, &mut facts);
        processes(host, &mut facts).await;
        guards(host, &mut facts);
        machine::measure(host, &mut facts);
        without_services(&mut facts);
        let mut facts = host.facts(facts, is_collector).await;
        state.sources.lock().retain(|source| source(&mut facts));
        abridge_round_trips(&mut facts);
        facts
    })
}

fn abridge_round_trips(facts: &mut NodeFacts) {
    let Some(trips) = facts.round_trips_us.as_mut().filter(|it| it.len() > ROUND_TRIPS_MAX) else {
        return;
    };
    let voters: BTreeSet<_> = facts.groups.iter().flatten().flat_map(|it| &it.voters).collect();
    trips.sort_by_key(|(_, micros)| Reverse(*micros));
    let faster = trips.split_off(ROUND_TRIPS_MAX);
    trips.extend(faster.into_iter().filter(|(name, _)| voters.contains(name)));
}

/// Sets the facts that hold for a service that is not compiled or has not started.
fn without_services(facts: &mut NodeFacts) {
    facts.lost_messages = Some(Vec::new());
    facts.groups = Some(Vec::new());
    facts.replicas = Some(Vec::new());
    facts.unfenced_singletons = Some(Vec::new());
    facts.unfenced_writes = Some(0);
    facts.has_near_cache = Some(false);
    facts.supervisors_without_policy = Some(Vec::new());
    facts.failing_children = Some(Vec::new());
    facts.unused = Some(Vec::new());
    facts.used = Some(Vec::new());
    facts.work = Some(WorkFacts::default());
}

fn network(review: Review<'_>, facts: &mut NodeFacts) {
    let (host, view) = (review.host, review.cluster().view());
    let Ok(transport) = host.transport() else { return };
    let round_trips = view.alive().filter_map(|member| {
        let rtt = member.rtt.or_else(|| transport.peer(&member.id)?.rtt())?;
        Some((member.name().to_string(), u64::try_from(rtt.as_micros()).ok()?))
    });
    facts.round_trips_us = Some(round_trips.collect());
    let (stats, calls) = (transport.stats(), review.rpc().rpc().stats());
    facts.connections = Some(stats.channels.iter().map(|channel| channel.connections).sum());
    let overlay = review.cluster().overlay();
    facts.is_overlay = Some(overlay.is_on());
    facts.neighbours = Some(overlay.neighbours.len() as u64);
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
    let validity = transport.tls().validity();
    facts.certificate_expires = Some(validity.certificate);
    facts.authority_expires = Some(validity.authority);
    let (lists, policy) = (transport.revocation_lists(), transport.authorizer().policy());
    facts.revocations = Some(lists.iter().map(|list| list.entries() as u64).sum());
    facts.member_policy = Some(policy.map(|policy| policy.digest()).unwrap_or_default());
    let peers_max = host.settings().count("limits.peers_max");
    add_limit(facts, "limits.peers_max", transport.peers().len(), peers_max);
}

async fn processes(host: &Host, facts: &mut NodeFacts) {
    let all = host.processes().all();
    add_limit(
        facts,
        "limits.processes_max",
        all.len(),
        host.settings().count("limits.processes_max"),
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

fn guards(host: &Host, facts: &mut NodeFacts) {
    let all = host.processes().guards().all();
    facts.has_cluster_rate = Some(all.iter().any(|guard| guard.cluster_rate().is_some()));
    let retries = facts.retries.insert(Vec::new());
    let open = facts.open_breakers.insert(Vec::new());
    for guard in host.processes().guards().snapshots() {
        let repeated = guard.retries + guard.hedges;
        let first = guard.attempts.saturating_sub(repeated);
        keep_worst(retries, usage(&guard.name, repeated, first), |item| item.used);
        if guard.breaker.is_some_and(|state| state != BreakerState::Closed) {
            open.push(shortened(&guard.name));
        }
    }
    open.truncate(ITEMS_MAX);
}
