//! The status of the core, and the trace of a key.

use std::{sync::Arc, time::Duration};

use purlin_core::Instant;

use super::{Core, failures::BACKOFF_MAX, hash};
use crate::{
    Failure, FailureKind, Halt, SinkStatus, Stage, State, Status, TraceEntry, ledger::Ending,
    route::Destination,
};

/// The most halts in a status, and the most entries in a trace.
const LISTED_MAX: usize = 100;

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn describe(failure: &Failure) -> String {
    let delay = failure.delay().filter(|delay| *delay > BACKOFF_MAX);
    let wait = delay.map(|it| format!(" (asks to wait {}s; `resume` tries at once)", it.as_secs()));
    format!("{}: {failure}{}", failure.step(), wait.unwrap_or_default())
}

impl Core {
    /// Returns the status as if the source were connected.
    pub(crate) fn status(&self, now: Instant, sinks: &[Arc<Destination>]) -> Status {
        let flights = || self.flights.iter().map(|(_, flight)| flight);
        let of_sink = self.batchers.iter().find_map(|batcher| batcher.failure());
        let of_step = || flights().filter(|it| it.writes == 0).find_map(|it| it.failure.as_ref());
        let failure = self.halts.first().map(|it| &it.failure).or(of_sink).or_else(of_step);
        let state = match () {
            () if self.drain.is_some() => State::Draining,
            () if !self.halts.is_empty() => State::Halted,
            () if self.options.limits.is_paused => State::Paused,
            () if failure.is_some_and(|it| it.kind() == FailureKind::Unavailable) => State::Blocked,
            () => State::Running,
        };
        let halts = self.halts.iter().take(LISTED_MAX).map(|stop| Halt {
            origin: self.flights[stop.ticket].arrival.message.origin().cloned(),
            step: stop.failure.step().to_owned(),
            error: stop.failure.to_string(),
        });
        let sinks = sinks.iter().zip(&self.batchers).map(|(sink, batcher)| SinkStatus {
            name: sink.name.to_string(),
            description: sink.description.clone(),
            waiting: batcher.waiting,
            written: batcher.written,
            error: batcher.failure().map(Failure::to_string),
        });
        Status {
            state,
            error: failure.map(describe),
            partitions: self
                .windows
                .values()
                .map(|window| window.status(self.demand_time))
                .collect(),
            sinks: sinks.collect(),
            limits: self.options.limits,
            counts: self.counts,
            failures: self.failures,
            in_flight: self.flights.len(),
            in_flight_bytes: self.bytes,
            spilled: self.lanes.spilled,
            oldest_ms: flights()
                .map(|it| millis(now.saturating_since(it.read_at)))
                .max()
                .unwrap_or(0),
            halts: halts.collect(),
            hot_keys: self.history.hot_keys(),
            ..Status::default()
        }
    }

    /// Returns the newest deliveries whose lane, key or id is `key`, oldest first.
    pub(crate) fn trace(
        &self,
        now: Instant,
        key: &[u8],
        sinks: &[Arc<Destination>],
    ) -> Vec<TraceEntry> {
        let name = Some(hash(key));
        let named = |bits: u32| {
            let routed = sinks.iter().enumerate().filter(|(at, _)| bits >> at & 1 == 1);
            routed.map(|(_, sink)| sink.name.to_string()).collect()
        };
        let settled = self.history.settled.iter().rev().filter(|it| it.names.contains(&name));
        let settled = settled.take(LISTED_MAX).map(|past| TraceEntry {
            origin: past.origin.clone(),
            stage: match past.ending {
                Ending::Done => Stage::Done,
                Ending::Filtered => Stage::Filtered,
                Ending::Dead | Ending::TooLarge => Stage::Dead,
            },
            age_ms: millis(now.saturating_since(past.read_at)),
            took_ms: Some(millis(past.settled_at.saturating_since(past.read_at))),
            failures: past.failures,
            sinks: named(past.sinks),
            error: None,
        });
        let mut open = Vec::from_iter(
            self.flights.iter().map(|it| it.1).filter(|it| it.names().contains(&name)),
        );
        // The first of them show why the others wait.
        open.sort_by_key(|it| (it.read_at, it.arrival.span.start));
        let open = open.into_iter().take(LISTED_MAX).filter_map(|flight| {
            Some(TraceEntry {
                origin: flight.arrival.message.origin()?.clone(),
                stage: flight.stage,
                age_ms: millis(now.saturating_since(flight.read_at)),
                took_ms: None,
                failures: flight.failures,
                sinks: named(flight.sinks),
                error: flight.failure.as_ref().map(describe),
            })
        });
        let mut all: Vec<_> = settled.collect();
        all.reverse();
        all.extend(open);
        all
    }
}
