//! Rules on members, the links between them, their clocks, and the verdicts of the detectors.

use super::{Evaluation, Rule, consensus::require_groups};
use crate::{NodeFacts, Outcome, Reply, VerdictFacts, text};

/// The usual limit of a full mesh, and the default of `cluster.mesh_members_max`.
const MESH_MEMBERS_MAX: usize = 50;
/// The channels between two nodes. Each has its own connection.
const CHANNELS: u64 = 4;

pub(super) const RULES: &[(&str, Rule)] = &[
    ("MEMBER-001", down),
    ("MEMBER-002", unanswered),
    ("MEMBER-003", single_seed),
    ("NET-002", rejected),
    ("TIMEOUT-001", election_timeout),
    ("TIMEOUT-002", probe_interval),
    ("CLOCK-002", clock_offset),
    ("MESH-001", mesh_size),
    ("MESH-002", mesh_cost),
    ("MESH-003", polled_members),
    ("SLOW-001", verdicts),
    ("NET-001", verdicts),
    ("GRAY-001", verdicts),
    ("CLOCK-001", verdicts),
    ("ELECT-001", verdicts),
    ("QUEUE-001", verdicts),
    ("LOAD-001", verdicts),
];

fn down(run: &mut Evaluation<'_>) {
    let members = &run.facts.members;
    let down: Vec<_> =
        members.iter().filter(|it| matches!(it.reply, Reply::Down)).map(|it| &*it.name).collect();
    if let Some(first) = down.first() {
        let nodes = text::names(&down);
        run.fail(format!("{} of {} members down: {nodes}", down.len(), members.len()))
            .with("nodes", &nodes)
            .with("node", first);
    }
}

fn unanswered(run: &mut Evaluation<'_>) {
    for member in &run.facts.members {
        run.node = Some(&member.name);
        match &member.reply {
            Reply::Failed(why) => run.fail(format!("no reply: {why}")),
            Reply::Invalid(why) => run.fail(format!("invalid reply: {why}")),
            _ => continue,
        };
    }
}

fn single_seed(run: &mut Evaluation<'_>) {
    if run.skip_single_node() {
        return;
    }
    let wanted = if run.facts.members.len() > 2 { 2 } else { 1 };
    run.each_node(&|run, node| {
        // Earlier releases do not report dead seeds.
        if let Some(dead) = node.dead_seeds.as_ref().filter(|dead| !dead.is_empty()) {
            run.issue(format!("dead seeds: no member is at {}", dead.join(", ")));
        } else if !node.has_discovery? && node.seeds? < wanted {
            let seeds = if node.seeds? == 0 { "no seed" } else { "one seed" };
            run.issue(format!("{seeds}, and no other source of discovery"));
        }
        Some(())
    });
}

fn rejected(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        if let count @ 10.. = node.rejected? {
            let uptime = text::duration(node.uptime_ms?);
            run.issue(format!("rejected {count} handshakes or datagrams in {uptime}"));
        }
        Some(())
    });
}

fn election_timeout(run: &mut Evaluation<'_>) {
    require_groups(run);
    run.each_node(&|run, node| {
        let own = run.node?;
        let groups = run.topology.groups.iter().filter(|it| it.voters.iter().any(|it| it == own));
        let peers: Vec<_> = groups.flat_map(|it| &it.voters).filter(|it| *it != own).collect();
        if !peers.is_empty() {
            let trips = node.round_trips_us.as_ref()?.iter().filter(|it| peers.contains(&&it.0));
            let slowest = trips.max_by_key(|(_, micros)| micros)?;
            compare_round_trip(run, slowest, "election timeout", node.timeouts.election_min_ms?);
        }
        Some(())
    });
}

fn probe_interval(run: &mut Evaluation<'_>) {
    if run.skip_single_node() {
        return;
    }
    run.each_node(&|run, node| {
        let slowest = node.round_trips_us.as_ref()?.iter().max_by_key(|(_, micros)| micros)?;
        compare_round_trip(run, slowest, "probe interval", node.timeouts.probe_interval_ms?);
        Some(())
    });
}

fn compare_round_trip(run: &mut Evaluation<'_>, trip: &(String, u64), what: &str, limit_ms: u64) {
    let (peer, ms) = (&trip.0, trip.1 / 1_000);
    if ms > limit_ms / 4 {
        let text = format!("the round trip to {peer} is {ms} ms, and the {what} is {limit_ms} ms");
        run.issue(text);
    }
}

/// Each member read its clock between the request and the reply, so its offset lies in an interval.
/// The widest gap between two intervals is a lower bound of the worst offset of all pairs.
fn clock_offset(run: &mut Evaluation<'_>) {
    if run.skip_single_node() {
        return;
    }
    run.each_node(&|_, node| node.wall.map(drop));
    let readings = run.facts.members.iter().filter_map(|member| match &member.reply {
        Reply::Facts(node) => Some((node.wall?.as_millis(), member.reply_ms, &*member.name)),
        _ => None,
    });
    let ahead = readings.clone().map(|(wall, took, name)| (wall.saturating_sub(took), name)).max();
    let behind = readings.map(|(wall, _, name)| (wall, name)).min();
    let Some(((late, ahead), (early, behind))) = ahead.zip(behind) else { return };
    if let offset @ 100.. = late.saturating_sub(early) {
        let by = text::duration(offset);
        run.problem(offset >= 500, format!("{ahead} is at least {by} ahead of {behind}"))
            .with("nodes", &format!("{ahead} and {behind}"));
    }
}

fn mesh_size(run: &mut Evaluation<'_>) {
    let reachable = || run.facts.members.iter().filter(|it| !matches!(it.reply, Reply::Down));
    let count = reachable().count();
    let threshold = |node: &NodeFacts| node.setting("cluster.mesh_members_max")?.parse().ok();
    let thresholds = run.nodes.iter().filter_map(|(name, node)| Some((threshold(node)?, *name)));
    let (threshold, setter) = thresholds.max().unwrap_or((MESH_MEMBERS_MAX, ""));
    let is_overlay = run.nodes.iter().any(|(_, node)| node.is_overlay == Some(true));
    if is_overlay || count <= threshold.min(MESH_MEMBERS_MAX) {
        return;
    }
    let older = reachable().filter(|member| match &member.reply {
        Reply::Facts(node) => node.is_overlay.is_none(),
        _ => false,
    });
    let older: Vec<_> = older.map(|member| &*member.name).collect();
    let cause = if count <= threshold {
        format!("cluster.mesh_members_max is {threshold} on {setter}")
    } else if !older.is_empty() {
        format!("the release on {} has no overlay", text::names(&older))
    } else if run.nodes.len() < count {
        "a member without facts may run an older release, or a member's metadata is full".to_owned()
    } else {
        "the metadata of a member is too full to announce the overlay".to_owned()
    };
    run.issue(format!("{count} members form {} pairs: {cause}", count * (count - 1) / 2));
}

fn polled_members(run: &mut Evaluation<'_>) {
    // In a full mesh, polls open no further connection.
    if run.nodes.iter().all(|(_, node)| node.is_overlay != Some(true)) {
        return;
    }
    let with_rates = run.nodes.iter().filter(|(_, it)| it.has_cluster_rate == Some(true)).count();
    run.each_node(&|run, node| {
        if node.has_near_cache? {
            run.issue("a near cache polls every member".to_owned());
        }
        if node.has_cluster_rate? && with_rates > MESH_MEMBERS_MAX {
            run.issue(format!("{with_rates} members with cluster-wide rates poll each other"));
        }
        Some(())
    });
}

fn mesh_cost(run: &mut Evaluation<'_>) {
    if run.skip_single_node() {
        return;
    }
    run.each_node(&|run, node| {
        let (mut connections, memory) = (node.connections?, node.memory.as_ref()?.of >> 20);
        if node.is_overlay == Some(true) {
            // A request to all members, such as a review, leaves idle connections open for a while.
            connections = connections.min(node.neighbours?.saturating_mul(CHANNELS));
        }
        let each: u64 = node.setting("limits.credit_bytes")?.parse().ok()?;
        let worst = connections.saturating_mul(each) >> 20;
        run.observe(
            if worst > memory / 2 { Outcome::Issues } else { Outcome::Pass },
            format!("{connections} connections can queue {worst} MiB, of {memory} MiB of memory"),
        );
        Some(())
    });
}

fn verdicts(run: &mut Evaluation<'_>) {
    run.each_node(&|_, node| node.verdicts.as_ref().map(drop));
    let id = run.check.id;
    let all = run.nodes.iter().flat_map(|(_, node)| node.verdicts.iter().flatten());
    // Verdicts are gossiped, so most members report the same ones.
    let mut seen: Vec<&VerdictFacts> = Vec::new();
    for verdict in all.filter(|verdict| verdict.id == id) {
        if !seen.iter().any(|it| it.node == verdict.node && it.subject == verdict.subject) {
            seen.push(verdict);
            run.fail(format!("{} (for {})", verdict.text, text::duration(verdict.for_ms)))
                .with("node", &verdict.node);
        }
    }
}
