//! A long, steady load on all capabilities, which shows whether a node's costs stay flat.
//!
//! The first half of the run lets bounded buffers fill. The rows divide the last quarter by the third.
//! Steady growth from zero gives only 1.33, so the limits are close to 1.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use crate::arrivals::{Rate, Summary};
use crate::case::{Case, LimitRow, Measurement, Readings, reported};
use crate::failure::Failure;
use crate::harness::Harness;
use crate::idle::private_megabytes;
use crate::load::{Cluster, Load};
use crate::progress::Progress;
use crate::report::{columns, figure};
use crate::stats::Median;

/// The time between two samples.
const WINDOW: Duration = Duration::from_secs(5);
/// A multiple of four, so that every run has equal quarters.
const WINDOWS_A_MINUTE: usize = 12;
/// The shortest soak whose second half begins with full buffers.
const MINUTES_MIN: u16 = 40;

/// The operations a second that each node starts. At these rates, the histories of keys and tables
/// are full after about 20 minutes, and two cores are not saturated.
const RATES: [(Load, f64); 17] = [
    (Load::Calls, 100.0),
    (Load::Topics, 50.0),
    (Load::Presence, 5.0),
    (Load::Data, 10.0),
    (Load::Flags, 1.0),
    (Load::Cache, 30.0),
    (Load::Names, 5.0),
    (Load::Children, 3.0),
    (Load::Keys, 30.0),
    (Load::Locks, 3.0),
    (Load::Shards, 6.0),
    (Load::Jobs, 10.0),
    (Load::Workflows, 2.0),
    (Load::Events, 10.0),
    (Load::Truncations, 2.0),
    (Load::Tables, 6.0),
    (Load::Pipelines, 3.0),
];

/// With the defaults, jobs stay for a day, and some logs are compacted less often than once in a
/// quarter of an hour. Both would look like growth.
const SETTINGS: &[&str] = &[
    "work.retention=2m",
    // Some ended jobs move to the history on disk before they expire.
    "work.ended_in_memory=2000",
    "raft.snapshot_every=2000",
    "raft.keep_behind=500",
    "raft.checkpoint_bytes=1MiB",
    "replica.compact_after=256KiB",
    "replica.segment_bytes=64KiB",
];

pub(crate) fn cases() -> Vec<Case> {
    const GROWTH: &str = "x third quarter";
    const ROWS: &[LimitRow] = &[
        LimitRow { name: "soak-memory", unit: GROWTH, limit: 1.05 },
        LimitRow { name: "soak-disk", unit: GROWTH, limit: 1.1 },
        LimitRow { name: "soak-descriptors", unit: GROWTH, limit: 1.1 },
        LimitRow { name: "soak-latency", unit: GROWTH, limit: 1.2 },
        LimitRow { name: "soak-failed", unit: "operations", limit: 0.0 },
        reported("soak-memory-peak", "MB private"),
        reported("soak-disk-peak", "MB"),
        reported("soak-descriptors-peak", "a node"),
    ];
    let about =
        "three nodes under a steady load on all capabilities: the last quarter against the third";
    vec![Case::Measurement(Measurement { name: "soak", about, rows: ROWS, read })]
}

/// The measurements of one window.
struct Sample {
    /// The megabytes of memory, the megabytes on disk and the descriptors of each node.
    usage: Vec<[f64; 3]>,
    /// One summary for each node and load.
    summaries: Vec<(Load, Summary)>,
}

fn read(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (progress, mut samples) = (Progress::new(), Vec::new());
    let (minutes, folder) = (harness.soak_minutes, harness.scratch().display());
    progress.note(&format!("soak: runs for {minutes} min, with its data in {folder}"));
    let result = take_samples(harness, quick, &progress, &mut samples);
    // Each quarter needs a sample.
    if samples.len() >= 4 {
        progress.note(&table_of_loads(&samples));
    }
    let seconds = samples.len() as u64 * WINDOW.as_secs();
    result.map_err(|failure| Failure::Role(format!("after {seconds} s: {failure}")))?;
    if quick || minutes < MINUTES_MIN {
        progress.note(&format!(
            "soak: buffers still fill with --quick or in less than {MINUTES_MIN} minutes, so a missed limit does not prove a leak"
        ));
    }
    Ok(judge(&samples))
}

fn take_samples(
    harness: &Harness,
    quick: bool,
    progress: &Progress,
    samples: &mut Vec<Sample>,
) -> Result<(), Failure> {
    let share = if quick { 0.2 } else { 1.0 };
    let rates = RATES.map(|(load, rate)| (load, Rate::Fixed(rate * share)));
    let mut cluster = Cluster::start(harness, SETTINGS, &RATES.map(|(load, _)| load))?;
    for minute in 1..=harness.soak_minutes {
        for _ in 0..WINDOWS_A_MINUTE {
            let summaries = cluster.run_on_all(rates.into(), WINDOW)?;
            let usage = cluster.nodes().map(|(pid, data)| usage(pid, &data));
            samples.push(Sample { usage: usage.collect::<Result<_, _>>()?, summaries });
        }
        let recent = describe(&samples[samples.len() - WINDOWS_A_MINUTE..]);
        progress.note(&format!("soak: minute {minute} of {}: {recent}", harness.soak_minutes));
    }
    Ok(())
}

fn usage(pid: u32, data: &Path) -> Result<[f64; 3], Failure> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))
        .map_err(Failure::os(format!("listing the files of process {pid}")))?;
    Ok([private_megabytes(pid)?, disk_bytes(data) as f64 / 1e6, descriptors.count() as f64])
}

/// Returns the allocated size of all files below `folder`. Skips files that are deleted meanwhile.
fn disk_bytes(folder: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(size).sum()
}

/// Returns the readings of all rows. Compaction makes usage a sawtooth, so it compares peaks.
fn judge(samples: &[Sample]) -> Readings {
    let [third, last] = second_half(samples);
    let growth = |resource| {
        let both = peaks(last, resource).into_iter().zip(peaks(third, resource));
        both.map(|(last, third)| last / third).collect()
    };
    let latency = RATES.map(|(load, _)| p99_ms(last, load) / p99_ms(third, load));
    let mut readings: Readings = (0..3).map(growth).collect();
    readings.extend([latency.into(), vec![failed(samples) as f64]]);
    readings.extend((0..3).map(|resource| peaks(last, resource)));
    readings
}

/// Returns the third and the last quarter.
fn second_half(samples: &[Sample]) -> [&[Sample]; 2] {
    samples[samples.len() / 2..].split_at(samples.len() / 4).into()
}

/// Returns the peak of each node for the `resource` with this index in [`Sample::usage`].
fn peaks(samples: &[Sample], resource: usize) -> Vec<f64> {
    let peak = |node: usize| samples.iter().map(|it| it.usage[node][resource]).fold(0.0, f64::max);
    (0..samples[0].usage.len()).map(peak).collect()
}

fn summaries(samples: &[Sample], load: Load) -> impl Iterator<Item = &Summary> {
    let all = samples.iter().flat_map(|sample| &sample.summaries);
    all.filter(move |(of, _)| *of == load).map(|(_, summary)| summary)
}

/// Returns the median of the windows' p99. The worst window would show one stall of the machine.
fn p99_ms(samples: &[Sample], load: Load) -> f64 {
    let windows = summaries(samples, load).map(|summary| summary.p99.as_secs_f64() * 1e3);
    Median::of(&windows.collect::<Vec<_>>()).value
}

fn failed(samples: &[Sample]) -> u64 {
    samples.iter().flat_map(|sample| &sample.summaries).map(|(_, summary)| summary.failed).sum()
}

fn describe(samples: &[Sample]) -> String {
    let [memory, disk, descriptors] = [0, 1, 2].map(|at| Median::of(&peaks(samples, at)).most);
    let latency = Median::of(&RATES.map(|(load, _)| p99_ms(samples, load))).value;
    let all = samples.iter().flat_map(|sample| &sample.summaries);
    let mut errors = all.filter_map(|(load, it)| Some((load, it.first_error.as_ref()?)));
    let first = errors.next().map(|(load, error)| format!(" ({load:?}: {error})"));
    format!(
        "up to {memory:.1} MB of memory, {disk:.1} MB on disk and {descriptors} descriptors; \
         median p99 {latency:.2} ms; {} operations failed{}",
        failed(samples),
        first.unwrap_or_default()
    )
}

fn table_of_loads(samples: &[Sample]) -> String {
    let head =
        ["load", "done", "failed", "ms p99, third quarter", "last quarter", "ratio", "first error"];
    let mut lines = vec![head.map(str::to_owned)];
    lines.extend(RATES.map(|(load, _)| {
        let total = |count: fn(&Summary) -> u64| summaries(samples, load).map(count).sum::<u64>();
        let [done, failed] = [total(|it| it.done), total(|it| it.failed)].map(|n| n.to_string());
        let [third, last] = second_half(samples).map(|quarter| p99_ms(quarter, load));
        let [third, last, ratio] = [third, last, last / third].map(figure);
        let error = summaries(samples, load).find_map(|summary| summary.first_error.clone());
        [
            format!("{load:?}").to_lowercase(),
            done,
            failed,
            third,
            last,
            ratio,
            error.unwrap_or_default(),
        ]
    }));
    columns(&lines, &[0, 6])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{RATES, Sample, cases, judge};
    use crate::arrivals::Summary;
    use crate::case::Case;

    /// Returns the rows that miss their limit if usage and latency follow `curve` for 48 windows.
    fn missed(curve: fn(u32) -> u32, failed: u64) -> Vec<&'static str> {
        let sample = |window| {
            let p99 = Duration::from_millis(curve(window).into());
            let summaries =
                RATES.map(|(load, _)| (load, Summary { p99, failed, ..Summary::default() }));
            Sample { usage: vec![[1.0; 3], [curve(window).into(); 3]], summaries: summaries.into() }
        };
        let readings = judge(&(0..48).map(sample).collect::<Vec<_>>());
        let [Case::Measurement(soak)] = &cases()[..] else { unreachable!("the soak is one case") };
        let rows = soak.rows.iter().zip(readings);
        let missed = rows.filter(|(row, readings)| readings.iter().any(|&it| it > row.limit));
        missed.map(|(row, _)| row.name).collect()
    }

    #[test]
    fn a_sawtooth_is_flat() {
        assert!(missed(|window| 10 + window % 5, 0).is_empty());
    }

    #[test]
    fn growth_in_the_first_half_is_flat() {
        assert!(missed(|window| window.min(24), 0).is_empty());
    }

    #[test]
    fn steady_growth_of_one_node_misses_the_limits() {
        let expected = ["soak-memory", "soak-disk", "soak-descriptors", "soak-latency"];
        assert_eq!(missed(|window| window, 0), expected);
    }

    #[test]
    fn a_failed_operation_misses_its_limit() {
        assert_eq!(missed(|_| 1, 1), ["soak-failed"]);
    }
}
