//! The rule that evaluates each check. `checks.txt` states every threshold, under `measured`.

mod capacity;
mod cells;
mod configuration;
mod consensus;
mod credentials;
mod events;
mod jobs;
mod network;
mod pipelines;
mod practices;
mod tables;
mod workload;

use crate::{Check, evaluation::Evaluation};

type Rule = fn(&mut Evaluation<'_>);

/// The rules of the measured checks, by id.
pub(crate) const MEASURED: [&[(&str, Rule)]; 12] = [
    capacity::RULES,
    cells::RULES,
    configuration::RULES,
    consensus::RULES,
    credentials::RULES,
    events::RULES,
    jobs::RULES,
    network::RULES,
    pipelines::RULES,
    practices::RULES,
    tables::RULES,
    workload::RULES,
];

/// Returns the rule of `check`. A check without its own rule is answered by an operator.
pub(crate) fn of(check: &Check) -> Rule {
    let found = MEASURED.into_iter().flatten().find(|(id, _)| *id == check.id);
    found.map_or(practices::answer, |(_, rule)| *rule)
}
