//! The deliberate bugs that the scenario `events` must detect.

use purlin_core::sabotage;
use purlin_sim::scenarios::{self, RunOptions};

/// Runs seeds of `scenario` from `first` until one violates `guarantee`. That seed must pass without the bug.
///
/// `first` is a seed that detects the bug. If a change of the code shifts it, the test only slows.
pub(crate) fn assert_detected(scenario: &str, bug: &'static str, guarantee: &str, first: u64) {
    let scenario = scenarios::find(scenario).unwrap();
    let run = |seed| scenario.run(RunOptions { seed, steps: scenario.steps });
    sabotage::select(Some(bug));
    let detects = |seed: &u64| run(*seed).is_err_and(|it| it.what().contains(guarantee));
    let seed = (first..first + 200).find(detects);
    sabotage::select(None);
    run(seed.expect("a seed detects the bug")).unwrap();
}

#[test]
fn an_append_that_is_acknowledged_before_the_flush_is_detected() {
    assert_detected(
        "events",
        "acknowledge-before-flush",
        "an acknowledged append is stored once",
        2,
    );
}

#[test]
fn a_checkpoint_before_the_write_of_a_read_model_is_detected() {
    assert_detected("events", "checkpoint-before-write", "a projection equals a plain fold", 2);
}

#[test]
fn an_ignored_condition_is_detected() {
    assert_detected("events", "condition-ignored", "each condition held at its position", 2);
}
