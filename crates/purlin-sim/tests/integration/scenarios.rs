//! Checks that the scenarios pass and are reproducible.

use purlin_sim::scenarios::{self, RunOptions};

#[test]
fn every_scenario_is_reproducible() {
    // The largest scenarios run only in `cargo xtask sim`, which also runs the others in full.
    for scenario in scenarios::ALL.iter().filter(|scenario| scenario.one_in == 1) {
        let options = RunOptions { seed: 1, steps: scenario.steps.div_ceil(10) };
        let first = scenario.run(options).unwrap_or_else(|failure| panic!("{failure}"));
        let again = scenario.run(options).unwrap_or_else(|failure| panic!("{failure}"));
        assert_eq!(first, again, "{} is not repeatable", scenario.name);
    }
}

#[test]
fn each_name_identifies_one_scenario() {
    for (at, scenario) in scenarios::ALL.iter().enumerate() {
        let found = scenarios::find(scenario.name);
        assert_eq!(found.map(|found| found.about), Some(scenario.about));
        assert!(scenarios::ALL[..at].iter().all(|other| other.name != scenario.name));
    }
    assert!(scenarios::find("no such scenario").is_none());
}
