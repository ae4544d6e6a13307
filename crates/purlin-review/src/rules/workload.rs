//! Rules on the application's processes, singletons and calls.

use super::{Evaluation, Rule};
use crate::{NodeFacts, Usage};

pub(super) const RULES: &[(&str, Rule)] = &[
    ("FENCE-001", |run| {
        if !run.skip_single_node() {
            each_name(run, "no lease for singleton", |node| node.unfenced_singletons.as_deref());
        }
    }),
    ("FENCE-002", |run| {
        if !run.skip_single_node() {
            each_name(run, "no split policy for", |node| {
                node.supervisors_without_policy.as_deref()
            });
        }
    }),
    ("FENCE-003", unfenced_writes),
    ("CHILD-001", failing_children),
    ("CHILD-002", restarts),
    ("BLAST-003", dominant_process),
    ("RETRY-001", retries),
    ("RETRY-002", |run| each_name(run, "open breaker for", |node| node.open_breakers.as_deref())),
    ("TIMEOUT-005", expired_calls),
];

/// Reports an issue for each name in a list.
fn each_name(run: &mut Evaluation<'_>, prefix: &str, read: fn(&NodeFacts) -> Option<&[String]>) {
    run.each_node(&|run, node| {
        for name in read(node)? {
            run.issue(format!("{prefix} {name}")).with("name", name);
        }
        Some(())
    });
}

fn unfenced_writes(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        if let count @ 1.. = node.unfenced_writes? {
            run.issue(format!("unconditional writes while a lock was held: {count}"));
        }
        Some(())
    });
}

fn failing_children(run: &mut Evaluation<'_>) {
    run.each_node(&|_, node| node.failing_children.as_ref().map(drop));
    let mut seen: Vec<&str> = Vec::new();
    for (path, why) in run.nodes.iter().flat_map(|(_, it)| it.failing_children.iter().flatten()) {
        if !seen.contains(&&**path) {
            seen.push(path);
            let found = run.fail(format!("{path}: {why}"));
            if let Some((supervisor, child)) = path.split_once('/') {
                found.with("name", supervisor).with("child", child);
            }
        }
    }
}

fn restarts(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        for (name, count) in node.restarts.as_ref()?.iter().filter(|(_, count)| *count >= 3) {
            run.issue(format!("{name} has restarted {count} times")).with("name", name);
        }
        Some(())
    });
}

fn dominant_process(run: &mut Evaluation<'_>) {
    if run.skip_single_node() {
        return;
    }
    let busiest = run.nodes.iter().filter_map(|(_, node)| node.busiest_process.as_ref());
    let total = busiest.fold(0, |total: u64, usage| total.saturating_add(usage.of));
    run.each_node(&|run, node| {
        let Usage { name, used, .. } = node.busiest_process.as_ref()?;
        if *used >= 10_000 && *used >= total - total / 10 {
            run.issue(format!("{name} handled {used} of the cluster's {total} messages"))
                .with("name", name);
        }
        Some(())
    });
}

fn retries(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        for usage @ Usage { name, used, of } in node.retries.as_ref()? {
            if *used >= 50 && usage.percent() >= 50 {
                run.problem(used >= of, format!("{of} calls to {name} caused {used} retries"))
                    .with("name", name);
            }
        }
        Some(())
    });
}

fn expired_calls(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        let usage @ Usage { used, of, .. } = node.expired_calls.as_ref()?;
        if *used >= 50 && usage.percent() >= 5 {
            run.issue(format!("{used} of {of} calls ended at their deadline"));
        }
        Some(())
    });
}
