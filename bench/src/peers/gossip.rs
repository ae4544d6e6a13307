//! The iroh-gossip baseline (HyParView and Plumtree): builds and runs the package in `bench/gossip`.
//!
//! Its nodes get as many neighbours as Purlin's, instead of the default of five, and five minutes to
//! fill their passive views. Its connections and dials time out as quickly as Purlin's.

use super::package;
use crate::broadcast::scenario::Figures;
use crate::failure::Failure;
use crate::harness::Harness;

const ACTIVE_VIEW: &str = "8";

/// Returns the figures of each seed.
pub(crate) fn run(harness: &Harness, seeds: u64) -> Result<Vec<Figures>, Failure> {
    let output = package::cargo(harness, "gossip")?
        .args([&seeds.to_string(), ACTIVE_VIEW])
        .output()
        .map_err(Failure::os("running iroh-gossip"))?;
    let figures: Option<Vec<_>> =
        String::from_utf8_lossy(&output.stdout).lines().map(parse).collect();
    figures.filter(|_| output.status.success()).ok_or_else(|| Failure::Process {
        label: "iroh-gossip".to_owned(),
        what: format!("printed no figures: {}", String::from_utf8_lossy(&output.stderr)),
    })
}

fn parse(line: &str) -> Option<Figures> {
    let numbers: Vec<f64> = line.split(' ').map(|word| word.parse().ok()).collect::<Option<_>>()?;
    let [hops, payloads, missed_at_once, missed_after_repair, missed_next, missed_killed] =
        numbers[..]
    else {
        return None;
    };
    Some(Figures {
        hops,
        payloads,
        missed_at_once,
        missed_after_repair,
        missed_next,
        missed_killed,
    })
}
