//! Tail latency at a fixed arrival rate: at half and at 90 % of the peak, which is measured first.
//!
//! The clients are tasks on one of three nodes, which leads all Raft groups.

use std::time::Duration;

use crate::arrivals::Rate;
use crate::case::{Case, Measurement, Readings, readings, reported};
use crate::failure::Failure;
use crate::harness::Harness;
use crate::load::{Cluster, Load};

macro_rules! case {
    ($name:literal, $load:expr, $unit:literal, $operation:literal) => {
        Case::Measurement(Measurement {
            name: $name,
            about: concat!($operation, ", at half and at 90 % of the peak rate"),
            rows: const {
                &[
                    reported(concat!($name, "-peak"), $unit),
                    reported(concat!($name, "-50-p99"), "us"),
                    reported(concat!($name, "-50-p99.9"), "us"),
                    reported(concat!($name, "-90-p99"), "us"),
                    reported(concat!($name, "-90-p99.9"), "us"),
                ]
            },
            read: |harness, quick| read(harness, quick, $load),
        })
    };
}

pub(crate) fn cases() -> Vec<Case> {
    vec![
        case!("tail-calls", Load::Calls, "calls/s", "a call to a process on another node"),
        case!("tail-keys", Load::Keys, "writes/s", "a write of 256 B to a key on three nodes"),
        case!(
            "tail-jobs",
            Load::Jobs,
            "jobs/s",
            "an empty job on three nodes, from enqueue until done"
        ),
        case!(
            "tail-events",
            Load::Events,
            "appends/s",
            "an append of 256 B to a stream on three nodes"
        ),
    ]
}

fn read(harness: &Harness, quick: bool, load: Load) -> Result<Readings, Failure> {
    let length = Duration::from_secs(if quick { 2 } else { 10 });
    let mut cluster = Cluster::start(harness, &[], &[load])?;
    cluster.lead()?;
    let mut run = |rate, length| {
        let summary = cluster.run_on_first(load, rate, length)?;
        let Some(error) = &summary.first_error else { return Ok(summary) };
        let (failed, all) = (summary.failed, summary.failed + summary.done);
        Err(Failure::Role(format!("{failed} of {all} operations failed, the first with: {error}")))
    };
    let _warm_up = run(Rate::Peak, length / 4)?;
    // The peak is measured for as long as the latencies, so that it includes as many snapshots.
    let peak = run(Rate::Peak, length)?;
    let peak = peak.done as f64 / peak.elapsed.as_secs_f64();
    let half = run(Rate::Fixed(0.5 * peak), length)?;
    let most = run(Rate::Fixed(0.9 * peak), length)?;
    let us = |latency: Duration| latency.as_secs_f64() * 1e6;
    Ok(readings([peak, us(half.p99), us(half.p999), us(most.p99), us(most.p999)]))
}
