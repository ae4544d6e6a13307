//! Broadcast on the overlay: 1,000 simulated nodes, beside iroh-gossip in the same scenario.
//!
//! Time is virtual, so the figures are the same on every machine.

pub(crate) mod scenario;

use crate::case::{Case, LimitRow, Measurement, Readings, readings, reported};
use crate::failure::Failure;
use crate::harness::Harness;
use crate::peers::gossip;
use scenario::Figures;

const MEAN: &str = "% of survivors, mean";
const WORST: &str = "% of survivors";

pub(crate) fn cases() -> Vec<Case> {
    const OURS: &[LimitRow] = &[
        LimitRow { name: "broadcast-hops", unit: "hops", limit: 6.0 },
        LimitRow { name: "broadcast-payloads", unit: "a node", limit: 1.2 },
        LimitRow { name: "broadcast-missed-at-once", unit: MEAN, limit: 1.0 },
        LimitRow { name: "broadcast-missed-at-once-worst", unit: WORST, limit: 1.0 },
        LimitRow { name: "broadcast-missed-after-repair", unit: MEAN, limit: 0.0 },
        LimitRow { name: "broadcast-missed-next", unit: MEAN, limit: 0.0 },
        LimitRow { name: "broadcast-missed-killed", unit: MEAN, limit: 1.0 },
    ];
    const THEIRS: &[LimitRow] = &[
        reported("broadcast-iroh-hops", "hops"),
        reported("broadcast-iroh-payloads", "a node"),
        reported("broadcast-iroh-missed-at-once", MEAN),
        reported("broadcast-iroh-missed-at-once-worst", WORST),
        reported("broadcast-iroh-missed-after-repair", MEAN),
        reported("broadcast-iroh-missed-next", MEAN),
        reported("broadcast-iroh-missed-killed", MEAN),
    ];
    vec![
        Case::Measurement(Measurement {
            name: "broadcast-1000",
            about: "a broadcast among 1,000 simulated nodes, and the survivors that miss it after half have crashed",
            rows: OURS,
            read: |_, quick| Ok(summarise(&Vec::from_iter((0..seeds(quick)).map(scenario::run)))),
        }),
        Case::Measurement(Measurement {
            name: "broadcast-iroh",
            about: "the scenario of broadcast-1000 on the protocol core of iroh-gossip",
            rows: THEIRS,
            read: iroh,
        }),
    ]
}

fn iroh(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    Ok(summarise(&gossip::run(harness, seeds(quick))?))
}

fn seeds(quick: bool) -> u64 {
    if quick { 2 } else { 20 }
}

fn summarise(seeds: &[Figures]) -> Readings {
    let worst = |figure: fn(&Figures) -> f64| seeds.iter().map(figure).fold(0.0, f64::max);
    let mean =
        |figure: fn(&Figures) -> f64| seeds.iter().map(figure).sum::<f64>() / seeds.len() as f64;
    readings([
        worst(|it| it.hops),
        worst(|it| it.payloads),
        mean(|it| it.missed_at_once),
        worst(|it| it.missed_at_once),
        mean(|it| it.missed_after_repair),
        mean(|it| it.missed_next),
        mean(|it| it.missed_killed),
    ])
}
