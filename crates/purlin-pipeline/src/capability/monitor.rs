//! Alarms, metrics and the facts for a review, of the pipelines that run on this node.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use parking_lot::Mutex;
use purlin_host::{
    Alarm, Facts, Metric,
    measure::{ITEMS_MAX, PipelineFacts},
};
use tokio::time::timeout;

use crate::{MissingRange, State, Status, pipelines::Node, report::hide_data, run::Run};

/// Below the time limits of an alarm list and of a scrape.
const LOCAL_WITHIN: Duration = Duration::from_millis(400);
/// How long a hole is an alarm. The audit keeps it.
const HOLE_ALARM_MS: u64 = 3_600_000;
/// The age at which a message that keeps failing is an alarm.
const STUCK_AFTER_MS: u64 = 60_000;

const HOLE: &str = "pipeline_hole";
const DEAD_LETTERS: &str = "pipeline_dead_letters";

pub(super) const METRICS: &[Metric] = &[
    Metric::counter(
        "purlin_pipeline_messages_total",
        "pipeline,result",
        "Messages on this node that were read, done, filtered, dead or repeated",
    ),
    Metric::counter(
        "purlin_pipeline_failures_total",
        "pipeline",
        "Failed attempts of steps and sinks",
    ),
    Metric::gauge(GAUGES[0], "pipeline", "1 if the pipeline runs or is on standby without a fault"),
    Metric::gauge(GAUGES[1], "pipeline", "Messages, or bytes of files, that wait in the source"),
    Metric::gauge(GAUGES[2], "pipeline", "Messages in memory"),
    Metric::gauge(GAUGES[3], "pipeline", "Size of the messages in memory"),
    Metric::gauge(GAUGES[4], "pipeline", "Messages of stalled lanes on this node's disk"),
    Metric::gauge(GAUGES[5], "pipeline", "Age of the oldest message in memory"),
    Metric::gauge(GAUGES[6], "pipeline", "Stored dead letters, from all nodes"),
    Metric::gauge(GAUGES[7], "pipeline", "Partitions in which a hole was found in the last hour"),
    Metric::gauge(GAUGES[8], "pipeline", "Partitions from which this node receives nothing"),
    Metric::gauge(GAUGES[9], "pipeline", "1 if a message has halted the pipeline on this node"),
];

const GAUGES: [&str; 10] = [
    "purlin_pipeline_healthy",
    "purlin_pipeline_lag",
    "purlin_pipeline_in_flight",
    "purlin_pipeline_in_flight_bytes",
    "purlin_pipeline_spilled",
    "purlin_pipeline_oldest_seconds",
    "purlin_pipeline_dead_letters",
    "purlin_pipeline_recent_holes",
    "purlin_pipeline_silent_partitions",
    "purlin_pipeline_halted",
];

/// The counts of one run that the counters include. Each run counts from zero.
#[derive(Default)]
pub(crate) struct Published(Mutex<[u64; 6]>);

impl Published {
    fn count(&self, pipeline: &str, status: &Status) {
        let (counts, mut published) = (status.counts, self.0.lock());
        let mut added = |at: usize, now: u64| {
            let added = now.saturating_sub(published[at]);
            published[at] += added;
            added
        };
        let results = [
            ("read", counts.read),
            ("done", counts.done),
            ("filtered", counts.filtered),
            ("dead", counts.dead),
            ("repeated", counts.repeated),
        ];
        for (at, (result, count)) in results.into_iter().enumerate() {
            let labels = [("pipeline", pipeline.to_owned()), ("result", result.to_owned())];
            metrics::counter!("purlin_pipeline_messages_total", &labels)
                .increment(added(at, count));
        }
        metrics::counter!("purlin_pipeline_failures_total", "pipeline" => pipeline.to_owned())
            .increment(added(results.len(), status.failures));
    }
}

pub(crate) fn set_gauges(pipeline: &str, values: [f64; 10]) {
    for (name, value) in GAUGES.into_iter().zip(values) {
        metrics::gauge!(name, "pipeline" => pipeline.to_owned()).set(value);
    }
}

/// Returns each run with its status, unless its task is busy.
async fn measure(node: &Node) -> Vec<(Arc<Run>, Option<Status>)> {
    let each = node.all_runs().into_iter().map(|run| async move {
        let mut status = timeout(LOCAL_WITHIN, run.status()).await.ok();
        // Alarms and reviews need no grant for the pipeline.
        status.iter_mut().for_each(hide_data);
        (run, status)
    });
    join_all(each.collect::<Vec<_>>()).await
}

/// Returns the newest hole of each partition, if it is recent.
fn recent_holes(node: &Node, run: &Run) -> Vec<(Arc<str>, MissingRange)> {
    let since = node.storage.clock.wall().as_millis().saturating_sub(HOLE_ALARM_MS);
    let holes = run.store.seen.lock().holes.clone().into_iter();
    holes.filter(|(_, hole)| hole.found_at.as_millis() > since).collect()
}

pub(super) async fn alarms(node: &Node) -> Vec<Alarm> {
    let unshared = node.all_runs().into_iter().map(|run| async move {
        let text = timeout(LOCAL_WITHIN, node.unshared(&run.store.name)).await.ok()??;
        Some(Alarm::error("pipeline_unshared", text))
    });
    let (measured, unshared) = tokio::join!(measure(node), join_all(unshared.collect::<Vec<_>>()));
    let mut alarms = Vec::from_iter(unshared.into_iter().flatten());
    for (run, status) in measured {
        let (name, letters) = (&run.store.name, run.store.seen.lock().letters);
        alarms.extend(status.as_ref().and_then(|status| stopped(name, status)));
        alarms.extend(status.as_ref().and_then(|status| silent(name, status)));
        let newest = recent_holes(node, &run).into_iter().max_by_key(|(_, hole)| hole.found_at);
        alarms.extend(newest.map(|(partition, range)| hole(name, &partition, range)));
        if letters > 0 {
            let text = format!(
                "the pipeline {name} has dead letters ({letters}): remove the cause and replay them, \
                 or delete them"
            );
            alarms.push(Alarm::warning(DEAD_LETTERS, text));
        }
    }
    alarms
}

fn stopped(name: &str, status: &Status) -> Option<Alarm> {
    let error = status.error.as_ref()?;
    let blocked = |what| format!("the pipeline {name} {what}, and keeps trying: {error}");
    Some(match status.state {
        State::Halted => Alarm::error(
            "pipeline_halted",
            format!(
                "the pipeline {name} has halted until you skip the message or resume it: {error}"
            ),
        ),
        State::Blocked => Alarm::error("pipeline_blocked", blocked("is blocked")),
        State::Connecting => Alarm::error("pipeline_blocked", blocked("cannot read its source")),
        State::Running if status.oldest_ms >= STUCK_AFTER_MS => {
            Alarm::warning("pipeline_blocked", blocked("has a message that is older than a minute"))
        }
        _ => return None,
    })
}

fn silent(name: &str, status: &Status) -> Option<Alarm> {
    let mut silent = status.partitions.iter().filter(|partition| partition.is_silent);
    let (first, count) = (&silent.next()?.name, 1 + silent.count());
    let text = format!(
        "the pipeline {name} receives nothing from the partition {first} ({count} of {} are silent): \
         check the broker",
        status.partitions.len()
    );
    Some(Alarm::error("pipeline_silent", text))
}

fn hole(name: &str, partition: &str, range: MissingRange) -> Alarm {
    let positions = match range.first.zip(range.last) {
        Some((first, last)) => format!("the positions {first} to {last}"),
        None => "messages".to_owned(),
    };
    let cause = range.cause;
    Alarm::error(
        HOLE,
        format!("the pipeline {name} has missed {positions} of {partition}: {cause}"),
    )
}

#[expect(clippy::cast_precision_loss, reason = "gauges need not be exact")]
pub(super) async fn publish(node: &Node) {
    for (run, status) in measure(node).await {
        let (Some(status), name) = (status, &run.store.name) else { continue };
        run.published.count(name, &status);
        let is_healthy = matches!(status.state, State::Running | State::Standby)
            && stopped(name, &status).or_else(|| silent(name, &status)).is_none();
        let letters = run.store.seen.lock().letters;
        let values = [
            f64::from(is_healthy),
            status.partitions.iter().filter_map(|it| it.lag).map(|lag| lag as f64).sum(),
            status.in_flight as f64,
            status.in_flight_bytes as f64,
            status.spilled as f64,
            status.oldest_ms as f64 / 1_000.0,
            letters as f64,
            recent_holes(node, &run).len() as f64,
            status.partitions.iter().filter(|it| it.is_silent).count() as f64,
            f64::from(status.state == State::Halted),
        ];
        set_gauges(name, values);
    }
}

pub(super) async fn add_facts(node: &Node, facts: &mut Facts) {
    let (runs, config) = (node.all_runs(), node.storage.config);
    if runs.is_empty() {
        return;
    }
    facts.used("pipelines");
    let totals = runs.iter().map(|run| {
        let seen = run.store.seen.lock();
        (seen.letters, seen.letter_bytes)
    });
    let (letters, bytes) = totals.fold((0, 0), |most, it| (it.0.max(most.0), it.1.max(most.1)));
    facts.limit("pipelines.dead_letters_max", letters, config.letters_max);
    facts.limit("pipelines.dead_letter_bytes_max", bytes, config.letter_bytes_max);
    let count = timeout(LOCAL_WITHIN, node.storage.partitions());
    let (alarms, count) = tokio::join!(alarms(node), count);
    if let Ok(Ok(count)) = count {
        facts.limit("pipelines.partitions_max", count, config.partitions_max);
    }
    let mut found = PipelineFacts::default();
    for alarm in alarms {
        let list = match alarm.code {
            HOLE => &mut found.holes,
            DEAD_LETTERS => &mut found.dead_letters,
            _ => &mut found.faults,
        };
        list.push(format!("{:.400}", alarm.text));
        list.truncate(ITEMS_MAX);
    }
    facts.node.pipelines = Some(found);
}
