//! Running cases: calibrate, warm up, interleave, take medians.

use std::time::Duration;

use crate::case::{Bar, Case, Comparison, Contender, Measurement, RowSpec, Unit};
use crate::deployment::Deployment;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::progress::Progress;
use crate::report::{NO_LIMIT, Row};
use crate::stats::Median;

/// How often a baseline is started before its rows are left out.
const START_ATTEMPTS: usize = 3;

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
///
/// If a baseline of a comparison fails, the result lacks only the rows that name it.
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
    let times_each =
        specs.iter().any(|spec| matches!(spec.unit, Unit::P50Micros | Unit::P99Micros));
    let report = |peer: &Contender, failure: &Failure| {
        progress.note(&format!("{}: {} is left out: {failure}", comparison.name, peer.name));
    };
    let start = |contender: &'static Contender| {
        progress.status(&format!("{}: starting {}", comparison.name, contender.name));
        Entry::start(contender, harness, effort)
    };
    // Purlin gets one attempt, because another could hide a fault of the product.
    let mut ours = start(ours)?;
    let mut peers: Vec<Entry<'_>> = peers
        .filter_map(|peer| {
            let attempt = || start(peer).map_err(Failure::at_start);
            let started = retry_start(comparison.name, progress, attempt);
            started.inspect_err(|failure| report(peer, failure)).ok()
        })
        .collect();
    for round in 1..=effort.rounds {
        let measure = |entry: &mut Entry<'_>| {
            progress.status(&format!(
                "{}: round {round} of {}, {} operations of {}",
                comparison.name, effort.rounds, entry.operations, entry.contender.name
            ));
            entry.measure_round(times_each)
        };
        peers.retain_mut(|peer| {
            measure(peer).inspect_err(|failure| report(peer.contender, failure)).is_ok()
        });
        measure(&mut ours)?;
    }
    for entry in std::iter::once(&ours).chain(&peers) {
        progress.note(&format!("{}: {}", comparison.name, entry.summary()?));
    }
    Ok(specs.iter().filter_map(|spec| row_of(spec, &ours, &peers)).collect())
}

/// Repeats `attempt` while a baseline fails to start, at most [`START_ATTEMPTS`] times in all.
fn retry_start<T>(
    case: &str,
    progress: &Progress,
    mut attempt: impl FnMut() -> Result<T, Failure>,
) -> Result<T, Failure> {
    for next in 2..=START_ATTEMPTS {
        match attempt() {
            Err(Failure::NotStarted(cause)) => {
                progress
                    .note(&format!("{case}: {cause}; attempt {next} of {START_ATTEMPTS} follows"));
            }
            result => return result,
        }
    }
    attempt()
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

impl<'a> Entry<'a> {
    /// Starts the contender's processes and warms them up.
    fn start(contender: &'a Contender, harness: &Harness, effort: Effort) -> Result<Self, Failure> {
        for software in contender.needs {
            software.find()?;
        }
        let mut deployment = (contender.start)(harness)?;
        let operations = calibrate(|operations| deployment.round(operations), effort.round)?;
        deployment.settle()?;
        let warmed_up = deployment.processor_seconds()?;
        let (times, quantiles) = (Vec::new(), Vec::new());
        Ok(Self { contender, deployment, operations, warmed_up, times, quantiles })
    }

    fn measure_round(&mut self, times_each: bool) -> Result<(), Failure> {
        self.times.push(self.deployment.round(self.operations)?);
        if times_each {
            self.quantiles.push(self.deployment.quantiles()?);
        }
        self.deployment.settle()
    }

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

/// Compares Purlin with the best baseline of the row. Returns `None` if one of them was left out,
/// because it may have been the best.
fn row_of(spec: &RowSpec, ours: &Entry<'_>, peers: &[Entry<'_>]) -> Option<Row> {
    let read = |entry: &Entry<'_>| Median::of(&entry.readings(spec.unit));
    let named = spec.peers.iter().map(|&name| {
        let entry = peers.iter().find(|entry| entry.contender.name == name)?;
        Some((name.to_owned(), read(entry)))
    });
    let best = named.collect::<Option<Vec<_>>>()?.into_iter().reduce(|best, next| {
        if spec.unit.is_better(next.1.value, best.1.value) { next } else { best }
    })?;
    let row = Row::new(spec.name, spec.unit.to_string(), read(ours), best);
    let (bar, holds) = (spec.bar.to_string(), spec.bar.holds(row.ratio));
    Some(Row { bar, holds, rounds: ours.times.len(), ..row })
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
    let read = || (measurement.read)(harness, effort.quick);
    let readings = retry_start(measurement.name, progress, read)?;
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
                false => (NO_LIMIT.to_owned(), worst.value),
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
    use std::process::Command;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::{Effort, START_ATTEMPTS, calibrate, retry_start, run};
    use crate::case::{Case, Comparison, Contender, RowSpec, Unit, contender, rate};
    use crate::deployment::{Deployment, Process};
    use crate::failure::Failure;
    use crate::harness::Harness;
    use crate::progress::Progress;

    const WORKS: &str = "echo ready; while read w n; do echo done $n; done";

    fn shell(script: &str) -> Result<Deployment, Failure> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Process::start("shell", command).map(Deployment::with_driver)
    }

    /// Measures a comparison with one row for the peer `a`, one for `b` and one for both.
    fn measured_rows(contenders: &'static [Contender]) -> Result<Vec<&'static str>, Failure> {
        const ROWS: &[RowSpec] = &[
            rate("a", Unit::Nanos, &["a"], 1.0),
            rate("b", Unit::Nanos, &["b"], 1.0),
            rate("both", Unit::Nanos, &["a", "b"], 1.0),
        ];
        let case = Case::Comparison(Comparison { name: "case", about: "", contenders, rows: ROWS });
        let effort = Effort { rounds: 2, round: Duration::ZERO, quick: true };
        let harness = Harness::open(Duration::ZERO, 1)?;
        let rows = run(&case, &["a", "b", "both"], &harness, effort, &Progress::new())?;
        Ok(rows.iter().map(|row| row.name).collect())
    }

    fn attempts(failure: fn() -> Failure) -> usize {
        let mut attempts = 0;
        let attempt = || {
            attempts += 1;
            Err::<(), _>(failure().at_start())
        };
        retry_start("case", &Progress::new(), attempt).unwrap_err();
        attempts
    }

    #[test]
    fn a_peer_is_started_again_after_a_failed_start_or_warm_up() {
        static STARTS: AtomicUsize = AtomicUsize::new(0);
        const CONTENDERS: &[Contender] = &[
            contender("ours", |_| shell(WORKS)),
            contender("a", |_| {
                shell(["exit", "echo ready", WORKS][STARTS.fetch_add(1, Ordering::Relaxed)])
            }),
            contender("b", |_| shell(WORKS)),
        ];
        assert_eq!(measured_rows(CONTENDERS).unwrap(), ["a", "b", "both"]);
    }

    #[test]
    fn a_peer_that_never_starts_costs_only_its_rows() {
        const CONTENDERS: &[Contender] = &[
            contender("ours", |_| shell(WORKS)),
            contender("a", |_| shell("exit")),
            contender("b", |_| shell(WORKS)),
        ];
        assert_eq!(measured_rows(CONTENDERS).unwrap(), ["b"]);
    }

    #[test]
    fn a_peer_that_fails_in_a_round_costs_only_its_rows() {
        const CONTENDERS: &[Contender] = &[
            contender("ours", |_| shell(WORKS)),
            contender("a", |_| shell(WORKS)),
            contender("b", |_| shell("echo ready; read w n; echo done $n")),
        ];
        assert_eq!(measured_rows(CONTENDERS).unwrap(), ["a"]);
    }

    #[test]
    fn purlin_is_not_started_again() {
        static STARTS: AtomicUsize = AtomicUsize::new(0);
        const CONTENDERS: &[Contender] = &[contender("ours", |_| {
            shell(["exit", WORKS][STARTS.fetch_add(1, Ordering::Relaxed)])
        })];
        measured_rows(CONTENDERS).unwrap_err();
    }

    #[test]
    fn the_attempts_to_start_are_bounded() {
        assert_eq!(attempts(|| Failure::Role("port in use".to_owned())), START_ATTEMPTS);
    }

    #[test]
    fn a_missing_program_or_lost_work_gets_no_second_attempt() {
        assert_eq!(attempts(|| Failure::Missing { program: "etcd", package: "etcd-server" }), 1);
        assert_eq!(attempts(|| Failure::Lost { label: String::new(), got: 1, expected: 2 }), 1);
    }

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
