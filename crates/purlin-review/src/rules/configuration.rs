//! Rules on settings and releases.

use super::{Evaluation, Rule};
use crate::{Reply, text};

pub(super) const RULES: &[(&str, Rule)] = &[
    ("CONFIG-001", |run| differences(run, true)),
    ("CONFIG-002", |run| differences(run, false)),
    ("CONFIG-003", verbose_log),
    ("CONFIG-004", streams_limit),
    ("CONFIG-005", detectors_off),
    ("VERSION-001", version_skew),
    ("TIMEOUT-003", short_lease),
    ("TIMEOUT-004", short_drain),
    ("UNUSED-001", unused),
];

fn differences(run: &mut Evaluation<'_>, must_match: bool) {
    if run.skip_single_node() {
        return;
    }
    run.each_node(&|_, node| node.settings.as_ref().map(drop));
    // The catalogue lists the compared keys in backticks.
    for key in run.check.measured.unwrap_or_default().split('`').skip(1).step_by(2) {
        let values = run.nodes.iter().filter_map(|(name, node)| {
            if key.starts_with("raft.") && node.list("raft.voters")?.is_empty() {
                return None;
            }
            // Releases without the overlay have a lower default, which an upgrade replaces.
            if key == "limits.peers_max"
                && node.is_overlay.is_none()
                && node.setting(key)? == "1024"
            {
                return None;
            }
            if !key.ends_with(".voters") {
                return Some((node.setting(key)?.to_owned(), *name));
            }
            let mut voters = node.list(key)?;
            voters.sort_unstable();
            Some((format!("{voters:?}"), *name))
        });
        let values: Vec<_> = values.collect();
        // Of the compared keys, only lists can be unset.
        let pairs = values.iter().map(|(it, name)| (if it.is_empty() { "[]" } else { it }, *name));
        let groups = text::grouped(&pairs.collect::<Vec<_>>());
        if let [(usual, _), others @ ..] = &groups[..]
            && !others.is_empty()
        {
            let odd: Vec<_> = others.iter().flat_map(|(_, nodes)| nodes).copied().collect();
            run.problem(must_match, format!("{key} is {}", distribution(&groups)))
                .with("key", key)
                .with("value", usual)
                .with("nodes", &text::names(&odd));
        }
    }
}

fn distribution(groups: &[(&str, Vec<&str>)]) -> String {
    let parts = groups.iter().map(|(value, nodes)| format!("{value} on {}", text::names(nodes)));
    parts.collect::<Vec<_>>().join("; ")
}

fn verbose_log(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        let level = node.setting("log.level")?;
        let is_verbose = |part: &str| matches!(&*part.trim().to_lowercase(), "debug" | "trace");
        if level.split(['"', ',']).any(is_verbose) {
            run.issue(format!("log.level is {level}"));
        }
        Some(())
    });
}

fn streams_limit(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        let streams: u64 = node.setting("http.streams_max")?.parse().ok()?;
        let all: u64 = node.setting("http.connections_max")?.parse().ok()?;
        if streams >= all {
            run.issue(format!("http.streams_max is {streams}, and http.connections_max is {all}"))
                .with("count", &(all / 4).max(1).to_string());
        }
        Some(())
    });
}

fn detectors_off(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        if node.setting("detectors.enabled")? == "false" {
            run.issue("detectors.enabled is false".to_owned());
        }
        Some(())
    });
}

fn version_skew(run: &mut Evaluation<'_>) {
    run.each_node(&|_, node| node.version.as_ref().map(drop));
    let versions = run.facts.members.iter().filter_map(|member| match &member.reply {
        Reply::Facts(node) => Some((node.version.as_deref()?, &*member.name)),
        Reply::Unsupported => Some(("an older release or a build without reviews", &*member.name)),
        _ => None,
    });
    let groups = text::grouped(&versions.collect::<Vec<_>>());
    if groups.len() > 1 {
        run.problem(groups.len() > 2, distribution(&groups));
    }
}

fn short_lease(run: &mut Evaluation<'_>) {
    super::consensus::require_groups(run);
    run.each_node(&|run, node| {
        if node.list("raft.voters")?.is_empty() {
            return Some(());
        }
        // A follower waits for the leader lease, and then for its election timeout.
        let failover = node.timeouts.election_max_ms?.saturating_mul(2);
        let lease = node.timeouts.singleton_lease_ms?;
        if lease / 2 < failover {
            run.issue(format!("the lease lasts {lease} ms, and an election up to {failover} ms"))
                .with("count", &failover.div_ceil(500).to_string());
        }
        Some(())
    });
}

fn short_drain(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        if let ms @ ..1_000 = node.timeouts.drain_ms? {
            run.issue(format!("node.drain_deadline is {ms} ms"));
        }
        Some(())
    });
}

fn unused(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        for key in node.unused.as_ref()? {
            run.issue(format!("{key} is set, but not used")).with("key", key);
        }
        Some(())
    });
}
