//! Pipelines on one node with its ledger on disk: in process, and beside the bare client of each broker.

mod brokers;
mod in_process;
mod parts;

use crate::case::{Case, LimitRow, Measurement, Readings, readings, reported};
use crate::deployment::Process;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::stats::Median;
use crate::worker::Role;

pub(crate) const ROLES: &[(&str, Role)] =
    &[("pipeline-node", in_process::role), ("pipeline-broker", brokers::role)];

const ROUNDS: usize = 5;
/// The time of a pipeline that reaches 0.9 times the rate of the bare client.
const TIME_OF_BARE: f64 = 1.11;

macro_rules! broker {
    ($broker:literal, $messages:literal) => {
        Case::Measurement(Measurement {
            name: concat!("pipeline-", $broker),
            about: "one pipeline writes messages of 100 bytes and another reads them, in turns with the bare client: medians of 5 rounds",
            rows: const { &[
                LimitRow { name: concat!($broker, "-source"), unit: "x the time", limit: TIME_OF_BARE },
                reported(concat!($broker, "-source-rate"), "messages/s"),
                LimitRow { name: concat!($broker, "-sink"), unit: "x the time", limit: TIME_OF_BARE },
                reported(concat!($broker, "-sink-rate"), "messages/s"),
            ] },
            read: |harness, quick| beside_bare_client(harness, quick, $broker, $messages),
        })
    };
}

pub(crate) fn cases() -> Vec<Case> {
    let in_process = Case::Measurement(Measurement {
        name: "pipeline-in-process",
        about: "messages pass one step and a sink that discards them, with the audit on: medians of 5 rounds",
        rows: const {
            &[
                LimitRow { name: "pipeline-message", unit: "ns", limit: 500.0 },
                LimitRow { name: "pipeline-processor", unit: "ns", limit: 463.0 },
                reported("pipeline-lanes", "ns"),
                LimitRow { name: "pipeline-stalled-lane", unit: "x the time", limit: 1.05 },
                reported("pipeline-stalled-memory", "x the memory"),
                LimitRow { name: "pipeline-drain", unit: "ms", limit: 1_000.0 },
            ]
        },
        read: measure_in_process,
    });
    vec![
        in_process,
        broker!("kafka", 400_000),
        broker!("rabbitmq", 50_000),
        broker!("jetstream", 100_000),
        broker!("redis", 300_000),
    ]
}

fn measure_in_process(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let messages = if quick { 400_000 } else { 2_000_000 };
    let start = || harness.role("pipeline-node", &[&harness.new_folder("pipeline")?]);
    let [[wall, processor], [lanes, _], [stalled, _], [drain, _]] =
        medians(&mut start()?, ["plain", "lanes", "stalled", "drain"], messages)?;
    // The peak never falls, so each backlog needs a new process.
    let peak = |messages| -> Result<f64, Failure> {
        let mut node = start()?;
        ask(&mut node, "stalled", messages)?;
        Ok(ask(&mut node, "memory", 0)?[0])
    };
    let growth = peak(messages)? / peak(messages / 4)?;
    let each = 1e9 / f64::from(messages);
    Ok(readings([
        wall * each,
        processor * each,
        lanes * each,
        stalled / lanes,
        growth,
        drain * 1e3,
    ]))
}

fn beside_bare_client(
    harness: &Harness,
    quick: bool,
    broker: &str,
    messages: u32,
) -> Result<Readings, Failure> {
    let (messages, folder) = (messages / if quick { 5 } else { 1 }, harness.new_folder(broker)?);
    let mut node =
        harness.role("pipeline-broker", &[&folder, broker]).map_err(Failure::at_start)?;
    let [[bare_write, bare_read], [write, read]] =
        medians(&mut node, ["bare", "purlin"], messages)?;
    // The role must have ended its broker before it is killed.
    node.request("stop 0")?;
    let messages = f64::from(messages);
    Ok(readings([read / bare_read, messages / read, write / bare_write, messages / write]))
}

/// Runs the `loads` in turns, and returns the medians of the two numbers of each.
fn medians<const N: usize>(
    node: &mut Process,
    loads: [&str; N],
    messages: u32,
) -> Result<[[f64; 2]; N], Failure> {
    let mut all = loads.map(|_| [Vec::new(), Vec::new()]);
    for _ in 0..ROUNDS {
        for (load, columns) in loads.iter().zip(&mut all) {
            let numbers = ask(node, load, messages)?;
            columns.iter_mut().zip(numbers).for_each(|(column, number)| column.push(number));
        }
    }
    Ok(all.map(|columns| columns.map(|column| Median::of(&column).value)))
}

fn ask(node: &mut Process, load: &str, messages: u32) -> Result<[f64; 2], Failure> {
    let answer = node.request(&format!("{load} {messages}"))?;
    serde_json::from_str(&answer).map_err(Failure::role("reading two numbers"))
}
