//! Rules on stored records: drills, and the answers of operators.

use super::{Evaluation, Rule};
use crate::{
    Drill, OperatorAnswer, Outcome, Records,
    text::{self, DAY_MS},
};

pub(super) const RULES: &[(&str, Rule)] = &[
    ("CHAOS-001", |run| {
        if !run.skip_single_node() {
            drill(run, "chaos experiment", 90, |records| &records.chaos);
        }
    }),
    ("BACKUP-001", |run| drill(run, "backup", 7, |records| &records.backup)),
    ("BACKUP-002", |run| drill(run, "restore test", 90, |records| &records.restore_test)),
];

const NO_RECORDS: &str = "the stored records cannot be read";

fn drill(run: &mut Evaluation<'_>, kind: &str, days: u64, read: fn(&Records) -> &Option<Drill>) {
    let Some(records) = &run.facts.records else { return run.skip(NO_RECORDS) };
    let Some(Drill { at, passed, what }) = read(records) else {
        run.issue(format!("no {kind} is recorded"));
        return;
    };
    let age = run.facts.at.as_millis().saturating_sub(at.as_millis());
    let (outcome, verb) = match passed {
        false => (Outcome::Fail, "failed"),
        true if age > days * DAY_MS => (Outcome::Issues, "ran"),
        true => (Outcome::Pass, "ran"),
    };
    run.observe(
        outcome,
        noted(format!("the last {kind} {verb} {} ago", text::duration(age)), what),
    );
}

pub(super) fn answer(run: &mut Evaluation<'_>) {
    let Some(records) = &run.facts.records else { return run.skip(NO_RECORDS) };
    let answers = records.answers.iter().filter(|answer| answer.id == run.check.id);
    let Some(OperatorAnswer { yes, note, author, at, expires, .. }) =
        answers.max_by_key(|it| it.at)
    else {
        return run.skip("not answered; see `purlin review answer --help`");
    };
    let is_valid = run.facts.at < *expires;
    let text = format!(
        "{author} answered {} on {}, which {} on {}",
        if *yes { "yes" } else { "no" },
        text::date(*at),
        if is_valid { "expires" } else { "expired" },
        text::date(*expires),
    );
    run.observe(if *yes && is_valid { Outcome::Pass } else { Outcome::Issues }, noted(text, note));
}

fn noted(text: String, note: &str) -> String {
    if note.is_empty() { text } else { format!("{text}: {note}") }
}
