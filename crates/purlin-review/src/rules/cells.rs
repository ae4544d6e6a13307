//! Rules on cells and regions.

use super::{Evaluation, Rule};
use crate::CellFacts;

pub(super) const RULES: &[(&str, Rule)] = &[
    ("CELL-001", |run| report(run, true, |facts| &facts.voters)),
    ("CELL-002", |run| report(run, false, |facts| &facts.gateways)),
    ("CELL-003", |run| report(run, false, |facts| &facts.tenants)),
    ("CELL-004", |run| report(run, false, |facts| &facts.exports)),
];

/// Only the active gateway has these facts.
fn report(run: &mut Evaluation<'_>, is_failure: bool, list: fn(&CellFacts) -> &[String]) {
    let is_used = run.nodes.iter().any(|(_, node)| node.cells.is_some());
    run.each_node(&|run, node| {
        for text in node.cells.iter().flat_map(list) {
            run.problem(is_failure, text.clone());
        }
        is_used.then_some(())
    });
}
