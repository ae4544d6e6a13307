//! Rules on jobs and workflows.

use super::{Evaluation, Rule};
use crate::{WorkFacts, text};

pub(super) const RULES: &[(&str, Rule)] = &[
    ("JOBS-001", unavailable),
    ("JOBS-002", |run| each_store(run, violations)),
    ("JOBS-003", |run| each_store(run, unknown_kinds)),
    ("JOBS-004", |run| each_store(run, parked)),
    ("JOBS-005", |run| each_store(run, paused)),
    ("JOBS-006", |run| each_store(run, long_journals)),
    ("JOBS-007", |run| each_store(run, local_store)),
];

/// Applies `rule` to each store that answered.
fn each_store(run: &mut Evaluation<'_>, rule: fn(&mut Evaluation<'_>, &WorkFacts)) {
    run.each_node(&|run, node| {
        let work = node.work.as_ref().filter(|work| work.error.is_none())?;
        // A finding in a shared store is not about the node that reported it.
        run.node = run.node.filter(|_| work.is_local);
        rule(run, work);
        Some(())
    });
}

fn unavailable(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        let work = node.work.as_ref()?;
        for (part, problem) in [("job store", &work.error), ("outbox", &work.outbox)] {
            if let Some(problem) = problem {
                run.fail(format!("{part}: {problem}"));
            }
        }
        Some(())
    });
}

fn violations(run: &mut Evaluation<'_>, work: &WorkFacts) {
    for violation in &work.violations {
        run.fail(violation.clone());
    }
}

fn unknown_kinds(run: &mut Evaluation<'_>, work: &WorkFacts) {
    for (kind, count) in &work.unknown_kinds {
        run.fail(format!("no node runs the kind {kind}: {count} unfinished")).with("name", kind);
    }
}

fn parked(run: &mut Evaluation<'_>, work: &WorkFacts) {
    for (kind, count) in &work.parked {
        run.issue(format!("{count} parked of the kind {kind}")).with("name", kind);
    }
}

fn paused(run: &mut Evaluation<'_>, work: &WorkFacts) {
    for (queue, ms) in work.paused_ms.iter().filter(|(_, ms)| *ms >= text::DAY_MS) {
        let evidence = format!("queue {queue} has been paused for {}", text::duration(*ms));
        run.problem(*ms >= 7 * text::DAY_MS, evidence).with("name", queue);
    }
}

fn long_journals(run: &mut Evaluation<'_>, work: &WorkFacts) {
    for id in &work.long_journals {
        run.issue(format!("the journal of workflow {id} is at least 80 % full"));
    }
}

fn local_store(run: &mut Evaluation<'_>, work: &WorkFacts) {
    if work.is_local && run.facts.members.len() > 1 {
        run.issue("jobs are stored on this node only".to_owned());
    }
}
