//! The limits, rates and timeouts of a server, which can change while it runs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::http::StatusCode;
use parking_lot::Mutex;
use purlin::{
    config::HttpSection,
    guard::{Completion, Guard, Policy, Rate},
    settings::LiveSettings,
};
use purlin_core::{Advice, Outcome};
use purlin_endpoint::Traffic;

use crate::{config::HttpConfig, pacer::Pacer, problem::Problem};

/// The default of `http.stream_writes_per_second`.
const STREAM_WRITES_PER_SECOND: u32 = 30_000;

const KEYS: [&str; 6] = [
    "http.connections_max",
    "http.streams_max",
    "http.head_timeout",
    "http.body_timeout",
    "http.requests_per_second",
    "http.stream_writes_per_second",
];

/// The limits that the listener and the handlers share.
#[derive(Debug)]
pub(crate) struct Limits {
    pub(crate) connections: Arc<Slots>,
    pub(crate) streams: Arc<Slots>,
    pub(crate) stream_writes: Arc<Pacer>,
    head_within: Mutex<Duration>,
    body_within: Mutex<Duration>,
    /// The rate of requests and the guard that enforces it, unless requests are unlimited.
    requests: Mutex<Option<(u32, Guard)>>,
}

impl Limits {
    pub(crate) fn new(config: &HttpConfig) -> Self {
        Self {
            connections: Slots::new(config.connections_max),
            streams: Slots::new(config.streams_max),
            stream_writes: Arc::new(Pacer::new(STREAM_WRITES_PER_SECOND)),
            head_within: Mutex::new(config.head_within),
            body_within: Mutex::new(config.body_within),
            requests: Mutex::new(None),
        }
    }

    /// Takes all limits from `settings`, now and after each change.
    pub(crate) fn follow(self: &Arc<Self>, settings: &LiveSettings) {
        let limits = Arc::downgrade(self);
        settings.follow(&KEYS, move |config| {
            limits.upgrade().inspect(|limits| limits.apply(&config.http));
        });
    }

    fn apply(&self, http: &HttpSection) {
        self.set_connections_max(http.connections_max);
        self.streams.set_max(http.streams_max);
        self.stream_writes.set_rate(http.stream_writes_per_second);
        *self.head_within.lock() = http.head_timeout;
        *self.body_within.lock() = http.body_timeout;
        let (rate, mut requests) = (http.requests_per_second, self.requests.lock());
        if requests.as_ref().map_or(0, |(rate, _)| *rate) != rate {
            let policy = || Policy::new().rate(Rate::per_second(rate).burst(rate));
            *requests = (rate > 0).then(|| (rate, Guard::new("purlin.http.rate", policy())));
        }
    }

    /// Sets the limit to at most half of the open file limit, leaving the other half to the node.
    pub(crate) fn set_connections_max(&self, connections_max: usize) {
        let files_max = crate::usage::open_files_max().unwrap_or(usize::MAX);
        let fits = connections_max.min((files_max / 2).max(1));
        if fits < connections_max {
            tracing::info!(
                connections_max,
                fits,
                files_max,
                "the open file limit is too low for http.connections_max: raise it (ulimit -n)"
            );
        }
        self.connections.set_max(fits);
    }

    /// The timeout for a request head, and for an idle connection.
    pub(crate) fn head_within(&self) -> Duration {
        *self.head_within.lock()
    }

    /// The timeout for a body that is not streamed line by line.
    pub(crate) fn body_within(&self) -> Duration {
        *self.body_within.lock()
    }

    /// Counts a request against `http.requests_per_second`. Monitoring and administration are
    /// exempt.
    pub(crate) fn check_rate(&self, traffic: Traffic) -> Result<(), Problem> {
        let requests = self.requests.lock();
        let Some((rate, guard)) = &*requests else { return Ok(()) };
        if traffic.is_critical() {
            return Ok(());
        }
        guard.admit().map(|permit| permit.finish(Completion::Success)).map_err(|_refusal| {
            let detail =
                format!("this node serves {rate} requests a second (http.requests_per_second)");
            let status = StatusCode::SERVICE_UNAVAILABLE;
            Problem::new(status, "too_many_requests", "Too many requests", detail)
                .with_outcome(Outcome::NotDone, &Advice::RetryElsewhere(None))
        })
    }
}

/// A count with a limit. Lowering the limit revokes no slot.
#[derive(Debug)]
pub(crate) struct Slots {
    used: AtomicUsize,
    max: AtomicUsize,
}

/// One of [`Slots`]. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct Slot(Arc<Slots>);

impl Slots {
    fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), max: AtomicUsize::new(max) })
    }

    pub(crate) fn max(&self) -> usize {
        self.max.load(Ordering::Relaxed)
    }

    fn set_max(&self, max: usize) {
        self.max.store(max, Ordering::Relaxed);
    }

    /// Takes a slot, unless all are in use.
    pub(crate) fn take(self: &Arc<Self>) -> Option<Slot> {
        let used = self.used.fetch_add(1, Ordering::Relaxed);
        Some(Slot(Arc::clone(self))).filter(|_| used < self.max())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.used.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lowered_limit_refuses_until_enough_slots_are_free() {
        let slots = Slots::new(3);
        let mut held: Vec<_> = std::iter::from_fn(|| slots.take()).collect();
        slots.set_max(2);
        held.pop();
        assert!(slots.take().is_none());
        held.pop();
        assert!(slots.take().is_some());
    }

    #[test]
    fn a_server_without_settings_has_the_defaults_of_the_keys() {
        let http = purlin::Sources::new().text("[node]\nname = 'n1'").load().unwrap().http;
        let config = HttpConfig::new(http.bind);
        assert_eq!(http.stream_writes_per_second, STREAM_WRITES_PER_SECOND);
        assert_eq!(
            (http.head_timeout, http.body_timeout),
            (config.head_within, config.body_within)
        );
    }
}
