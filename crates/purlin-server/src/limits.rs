//! The limits, rates and timeouts of a server, which can change while it runs.

use std::{sync::Arc, time::Duration};

use axum::http::StatusCode;
use parking_lot::Mutex;
use purlin::{
    config::HttpSection,
    guard::{Completion, Guard, Policy, Rate},
    settings::LiveSettings,
};
use purlin_core::{Advice, Outcome};
use purlin_endpoint::Traffic;
use purlin_route::{
    Problem,
    limits::{HandlerLimits, Slots},
};

use crate::config::HttpConfig;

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
    pub(crate) handlers: Arc<HandlerLimits>,
    head_within: Mutex<Duration>,
    /// The rate of requests and the guard that enforces it, unless requests are unlimited.
    requests: Mutex<Option<(u32, Guard)>>,
}

impl Limits {
    pub(crate) fn new(config: &HttpConfig) -> Self {
        Self {
            connections: Slots::new(config.connections_max),
            handlers: Arc::new(HandlerLimits::new(config.streams_max, config.body_within)),
            head_within: Mutex::new(config.head_within),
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
        self.handlers.streams.set_max(http.streams_max);
        self.handlers.stream_writes.set_rate(http.stream_writes_per_second);
        self.handlers.set_body_within(http.body_timeout);
        *self.head_within.lock() = http.head_timeout;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_without_settings_has_the_defaults_of_the_keys() {
        let http = purlin::Sources::new().text("[node]\nname = 'n1'").load().unwrap().http;
        let config = HttpConfig::new(http.bind);
        assert_eq!(http.stream_writes_per_second, purlin_route::limits::STREAM_WRITES_PER_SECOND);
        assert_eq!(
            (http.head_timeout, http.body_timeout),
            (config.head_within, config.body_within)
        );
    }
}
