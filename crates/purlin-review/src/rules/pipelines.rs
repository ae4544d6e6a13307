//! Rules on pipelines.

use super::{Evaluation, Rule};
use crate::PipelineFacts;

pub(super) const RULES: &[(&str, Rule)] = &[
    ("PIPE-001", |run| report(run, true, |facts| &facts.faults)),
    ("PIPE-002", |run| report(run, true, |facts| &facts.holes)),
    ("PIPE-003", |run| report(run, false, |facts| &facts.dead_letters)),
];

/// Only some nodes may run pipelines, so the facts of one are enough.
fn report(run: &mut Evaluation<'_>, is_failure: bool, list: fn(&PipelineFacts) -> &[String]) {
    let is_used = run.nodes.iter().any(|(_, node)| node.pipelines.is_some());
    run.each_node(&|run, node| {
        for text in node.pipelines.iter().flat_map(list) {
            run.problem(is_failure, text.clone());
        }
        is_used.then_some(())
    });
}
