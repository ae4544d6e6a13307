//! Running cases: calibrate, warm up, interleave, take medians.

use std::time::Duration;

use crate::case::{Bar, Case, Comparison, Contender, Measurement, RowSpec, Unit};
use crate::deployment::Deployment;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::progress::Progress;
use crate::report::Row;
use crate::stats::Median;

/// The number and length of rounds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Effort {
    /// Rounds per contender.
    pub(crate) rounds: usize,
    /// How long one round should take.
    pub(crate) round: Duration,
    /// Whether to take short measurements, which are too rough to publish.
    pub(crate) quick: bool,
}

/// Measures the `wanted` rows of one case. Starts only the baselines that those rows need.
pub(crate) fn run(
    case: &Case,
    wanted: &[&str],
    harness: &Harness,
    effort: Effort,
    progress: &Progress,
) -> Result<Vec<Row>, Failure> {
    match case {
        Case::Comparison(comparison) => {
            run_comparison(comparison, wanted, harness, effort, progress)
        }
        Case::Measurement(measurement) => {
            run_measurement(measurement, wanted, harness, effort, progress)
        }
    }
}

fn run_comparison(
    comparison: &Comparison,
    wanted: &[&str],
    harness: &Harness,
    effort: Effort,
    progress: &Progress,
) -> Result<Vec<Row>, Failure> {
    let specs: Vec<&RowSpec> =
        comparison.rows.iter().filter(|spec| wanted.contains(&spec.name)).collect();
    let (ours, peers) = comparison.contenders.split_first().expect("a comparison has ours first");
    let peers =
        peers.iter().filter(|peer| specs.iter().any(|spec| spec.peers.contains(&peer.name)));
    let contenders: Vec<&Contender> = std::iter::once(ours).chain(peers).collect();
    for software in contenders.iter().flat_map(|contender| contender.needs) {
        software.find()?;
    }
    let mut entries = Vec::new();
    for contender in contenders {
        progress.status(&format!("{}: starting {}", comparison.name, contender.name));
        let mut deployment = (contender.start)(harness)?;
        let operations = calibrate(|operations| deployment.round(operations), effort.round)?;
        progress.status(&format!(
            "{}: {} runs {operations} operations per round",
            comparison.name, contender.name
        ));
        let warmed_up = deployment.processor_seconds()?;
        let (times, quantiles) = (Vec::new(), Vec::new());
        entries.push(Entry { contender, deployment, operations, warmed_up, times, quantiles });
    }
    let times_each =
        specs.iter().any(|spec| matches!(spec.unit, Unit::P50Micros | Unit::P99Micros));
    // Purlin is first in the list. Rotate, so that the baselines run before it in each round.
    entries.rotate_left(1);
    for round in 1..=effort.rounds {
        for entry in &mut entries {
            progress.status(&format!(
                "{}: round {round} of {}, {}",
                comparison.name, effort.rounds, entry.contender.name
            ));
            let elapsed = entry.deployment.round(entry.operations)?;
            entry.times.push(elapsed);
            if times_each {
                entry.quantiles.push(entry.deployment.quantiles()?);
            }
        }
    }
    entries.rotate_right(1);
    for entry in &entries {
        progress.note(&format!("{}: {}", comparison.name, entry.summary()?));
    }
    Ok(rows_of(&specs, &entries))
}

/// A running contender and its measurements so far.
struct Entry<'a> {
    contender: &'a Contender,
    deployment: Deployment,
    operations: u64,
    /// The CPU time of the contender's processes before the first measured round, in seconds.
    warmed_up: f64,
    times: Vec<Duration>,
    /// The p50 and p99 of each round. Empty unless a row needs them.
    quantiles: Vec<[Duration; 2]>,
}

impl Entry<'_> {
    fn readings(&self, unit: Unit) -> Vec<f64> {
        let one = |index: usize| {
            self.quantiles.iter().map(|times| unit.express(1, times[index])).collect()
        };
        match unit {
            Unit::P50Micros => one(0),
            Unit::P99Micros => one(1),
            Unit::Nanos | Unit::Micros | Unit::PerSecond(..) => {
                self.times.iter().map(|&time| unit.express(self.operations, time)).collect()
            }
        }
    }

    /// Describes wall time and CPU time per operation, to show whether the contender waits or
    /// computes.
    fn summary(&self) -> Result<String, Failure> {
        let operations = (self.operations * self.times.len() as u64) as f64;
        let wall: Duration = self.times.iter().sum();
        let worked = self.deployment.processor_seconds()? - self.warmed_up;
        Ok(format!(
            "{}: {:.3} us per operation, {:.3} us of processor time in all its processes",
            self.contender.name,
            wall.as_secs_f64() / operations * 1e6,
            worked / operations * 1e6,
        ))
    }
}

fn rows_of(specs: &[&RowSpec], entries: &[Entry<'_>]) -> Vec<Row> {
    let read = |entry: &Entry<'_>, unit: Unit| Median::of(&entry.readings(unit));
    let (ours, peers) = entries.split_first().expect("a comparison has ours first");
    specs
        .iter()
        .map(|spec| {
            let ours_median = read(ours, spec.unit);
            let (peer, peer_median) = peers
                .iter()
                .filter(|entry| spec.peers.contains(&entry.contender.name))
                .map(|entry| (entry.contender.name.to_owned(), read(entry, spec.unit)))
                .reduce(
                    |best, next| {
                        if spec.unit.is_better(next.1.value, best.1.value) { next } else { best }
                    },
                )
                .expect("a row names a peer of its comparison: checked by a test over all cases");
            let row = Row::new(spec.name, spec.unit.to_string(), ours_median, (peer, peer_median));
            Row {
                bar: spec.bar.to_string(),
                holds: spec.bar.holds(row.ratio),
                rounds: ours.times.len(),
                ..row
            }
        })
        .collect()
}

/// Finds how many operations fill one round, warming up on the way.
pub(crate) fn calibrate(
    mut round: impl FnMut(u64) -> Result<Duration, Failure>,
    target: Duration,
) -> Result<u64, Failure> {
    let mut operations: u64 = 64;
    loop {
        let elapsed = round(operations)?;
        let missing = target.as_secs_f64() / elapsed.as_secs_f64().max(1e-6);
        if missing < 2.0 {
            // Round up to a multiple of 64, so that 64 callers can share the work evenly.
            return Ok(scale(operations, missing).max(1).div_ceil(64) * 64);
        }
        operations = scale(operations, missing.min(8.0)).div_ceil(64) * 64;
    }
}

#[expect(clippy::cast_possible_truncation, reason = "operations of a round are far below 2^52")]
#[expect(clippy::cast_sign_loss, reason = "both factors are positive")]
fn scale(operations: u64, factor: f64) -> u64 {
    (operations as f64 * factor) as u64
}

fn run_measurement(
    measurement: &Measurement,
    wanted: &[&str],
    harness: &Harness,
    effort: Effort,
    progress: &Progress,
) -> Result<Vec<Row>, Failure> {
    progress.status(&format!("{}: {}", measurement.name, measurement.about));
    let readings = (measurement.read)(harness, effort.quick)?;
    Ok(measurement
        .rows
        .iter()
        .zip(readings)
        .filter(|(spec, _)| wanted.contains(&spec.name))
        .map(|(spec, readings)| {
            let median = Median::of(&readings);
            // A limit applies to each node, so use the worst reading instead of the median.
            let worst = Median { value: median.most, ..median };
            let (peer, limit) = match spec.limit.is_finite() {
                true => ("limit".to_owned(), spec.limit),
                false => ("no limit".to_owned(), worst.value),
            };
            let peer = (peer, Median::of(&[limit]));
            let row = Row::new(spec.name, spec.unit.to_owned(), worst, peer);
            let (ratio, bar) = (spec.share(worst.value), Bar::AtMost(1.0));
            let text = if spec.limit.is_finite() { bar.to_string() } else { "none".to_owned() };
            Row { ratio, bar: text, holds: bar.holds(ratio), rounds: readings.len(), ..row }
        })
        .collect())
}

#[cfg(test)]
mod tests {
    use super::calibrate;
    use std::time::Duration;

    #[test]
    fn calibration_ends_near_the_wanted_time() {
        let round = |operations| Ok(Duration::from_micros(1_000 + 10 * operations));
        let operations = calibrate(round, Duration::from_millis(100)).unwrap();
        assert!((9_000..11_000).contains(&operations), "{operations}");
    }

    #[test]
    fn a_slow_contender_gets_no_empty_round() {
        let round = |_| Ok(Duration::from_secs(20));
        assert_eq!(calibrate(round, Duration::from_millis(100)).unwrap(), 64);
    }
}
