//! Rules on tables.

use super::{Evaluation, Rule};

pub(super) const RULES: &[(&str, Rule)] =
    &[("TABLES-001", unavailable), ("TABLES-002", stopped_indexes), ("TABLES-003", local_store)];

fn unavailable(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        for error in &node.tables.as_ref()?.errors {
            run.fail(error.clone());
        }
        Some(())
    });
}

fn stopped_indexes(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        let tables = node.tables.as_ref()?;
        run.node = run.node.filter(|_| tables.is_local);
        for index in &tables.stopped_indexes {
            run.fail(index.clone());
        }
        tables.errors.is_empty().then_some(())
    });
}

fn local_store(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        if node.tables.as_ref()?.is_local && run.facts.members.len() > 1 {
            run.issue("tables are stored on this node only".to_owned());
        }
        Some(())
    });
}
