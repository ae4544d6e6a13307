//! Rules on the event store.

use super::{Evaluation, Rule};
use crate::{EventFacts, text};

pub(super) const RULES: &[(&str, Rule)] = &[
    ("EVENTS-001", unavailable),
    ("EVENTS-002", |run| subscriptions(run, lag)),
    ("EVENTS-003", |run| subscriptions(run, dead_letters)),
];

const MINUTE_MS: u64 = 60_000;

fn unavailable(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        for error in &node.events.as_ref()?.errors {
            run.fail(error.clone());
        }
        Some(())
    });
}

/// Applies `rule` to the subscriptions, which are not about the node that reported them.
fn subscriptions(run: &mut Evaluation<'_>, rule: fn(&mut Evaluation<'_>, &EventFacts)) {
    run.each_node(&|run, node| {
        let events = node.events.as_ref()?;
        run.node = None;
        rule(run, events);
        events.errors.is_empty().then_some(())
    });
}

fn lag(run: &mut Evaluation<'_>, events: &EventFacts) {
    for (name, ms) in events.lag_ms.iter().filter(|(_, ms)| *ms >= MINUTE_MS) {
        run.problem(*ms >= 60 * MINUTE_MS, format!("{name} is {} behind", text::duration(*ms)));
    }
}

fn dead_letters(run: &mut Evaluation<'_>, events: &EventFacts) {
    for (name, count) in &events.dead_letters {
        run.issue(format!("{count} parked by {name}"));
    }
}
