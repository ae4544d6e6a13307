//! Rules on queues, limits, disks, memory and replicated data.

use super::{Evaluation, Rule};
use crate::{NodeFacts, Usage};

pub(super) const RULES: &[(&str, Rule)] = &[
    ("QUEUE-002", |run| near_bound(run, "the mailbox of ", |node| node.mailboxes.as_deref())),
    ("QUEUE-003", |run| near_bound(run, "the backlog to ", |node| node.backlogs.as_deref())),
    ("QUEUE-004", lost_messages),
    ("LIMIT-001", |run| near_bound(run, "", |node| node.limits.as_deref())),
    ("DISK-001", |run| headroom(run, 512, |node| node.disk.as_ref())),
    ("MEMORY-001", |run| headroom(run, 32, |node| node.memory.as_ref())),
    ("DATA-001", not_durable),
    ("DATA-002", replica_lag),
    ("DATA-003", unpersisted),
    ("DATA-004", single_replica),
];

fn near_bound(run: &mut Evaluation<'_>, prefix: &str, read: fn(&NodeFacts) -> Option<&[Usage]>) {
    run.each_node(&|run, node| {
        for usage @ Usage { name, used, of } in read(node)? {
            if let percent @ 80.. = usage.percent() {
                let text = format!("{prefix}{name} is at {percent} % ({used} of {of})");
                run.problem(percent >= 95, text)
                    .with("name", name)
                    .with("key", name)
                    .with("count", &of.max(used).saturating_mul(2).to_string());
            }
        }
        Some(())
    });
}

fn lost_messages(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        for (pattern, lost) in node.lost_messages.as_ref()?.iter().filter(|(_, lost)| *lost > 0) {
            run.issue(format!("a subscriber of {pattern} has lost {lost} messages"))
                .with("name", pattern);
        }
        Some(())
    });
}

fn headroom(run: &mut Evaluation<'_>, least_mib: u64, read: fn(&NodeFacts) -> Option<&Usage>) {
    run.each_node(&|run, node| {
        let usage @ Usage { name, used, of } = read(node)?;
        let (free, percent) = (of.saturating_sub(*used) >> 20, usage.percent());
        if percent >= 85 || free < least_mib {
            let text = format!("{free} MiB free, {percent} % used ({name})");
            run.problem(percent >= 85 && free < least_mib, text).with("name", name);
        }
        Some(())
    });
}

fn not_durable(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        if !node.is_durable? {
            let groups = node.groups.as_ref().map_or(0, Vec::len);
            run.problem(groups > 0, format!("no data directory (Raft groups: {groups})"));
        }
        Some(())
    });
}

fn replica_lag(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        for set in node.replicas.as_ref()? {
            for (peer, lag) in set.lags.iter().filter(|(_, lag)| *lag >= 1_000) {
                run.issue(format!("{peer} has not confirmed {lag} writes to {}", set.name))
                    .with("node", peer);
            }
        }
        Some(())
    });
}

fn unpersisted(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        for set in node.replicas.as_ref()?.iter().filter(|set| set.unpersisted > 0) {
            run.fail(format!("changes to {} that were not stored: {}", set.name, set.unpersisted));
        }
        Some(())
    });
}

fn single_replica(run: &mut Evaluation<'_>) {
    if run.skip_single_node() {
        return;
    }
    run.each_node(&|_, node| node.settings.as_ref().map(drop));
    // A member that did not answer may have another replica.
    let is_certain = run.nodes.len() == run.facts.members.len();
    for (prefix, holders) in &run.topology.prefixes {
        if let [holder] = &holders[..] {
            let text = format!("only {holder} is known to keep the names under {prefix:?}");
            run.problem(is_certain, text).with("name", prefix);
        }
    }
}
