//! The state that all handlers share, and the security headers of their responses.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use metrics_exporter_prometheus::PrometheusHandle;
use purlin::{Node, config::Loopback};
use purlin_core::{Clock, SystemClock};
use purlin_route::{
    ClusterHost, Context,
    context::{self, Shared},
    origins::WriterNames,
};
use tokio_util::sync::CancellationToken;

use crate::{
    access::{AuditLog, Authenticator, Gate},
    config::HttpConfig,
    console::{CONTENT_POLICY, Console},
    groups::{self, DrainGuard},
    host::NodeAdapter,
    limits::Limits,
    live::Sampler,
    routes::Description,
    shapes::ProcessCost,
    shedding,
    telemetry::{self, MetricsError},
    usage::UsageMeter,
};

/// The state passed to every handler.
#[derive(Debug)]
pub(crate) struct App {
    pub(crate) host: NodeAdapter,
    pub(crate) config: HttpConfig,
    pub(crate) context: Context,
    pub(crate) drain_guard: DrainGuard,
    pub(crate) gate: Gate,
    pub(crate) authenticator: Authenticator,
    pub(crate) audit: AuditLog,
    pub(crate) http_guard: purlin::guard::Guard,
    pub(crate) sampler: Sampler,
    pub(crate) cost: UsageMeter,
    pub(crate) history: crate::activity::History,
    pub(crate) clock: SystemClock,
    pub(crate) closing: CancellationToken,
    pub(crate) recorder: Result<&'static PrometheusHandle, MetricsError>,
    pub(crate) limits: Arc<Limits>,
    /// Set when the router is built.
    pub(crate) description: OnceLock<Description>,
    /// Set when the router is built.
    pub(crate) console: OnceLock<Console>,
}

impl App {
    /// Creates the handler state for `node`, served at `local_addr`.
    pub(crate) fn new(
        node: Node,
        config: HttpConfig,
        local_addr: SocketAddr,
        loopback: Loopback,
        closing: &CancellationToken,
    ) -> Self {
        let host = NodeAdapter::new(node);
        let mut own_names = config.own_names.clone();
        own_names.extend(host.http_addr());
        let gate = Gate::new(config.token.is_some(), local_addr, &own_names).trusting(loopback);
        if host.has_remote_config() {
            gate.leave_loopback();
        }
        let node_limit = host.pubsub().limits().message_bytes_max;
        let message_limit = config.message_bytes_max.unwrap_or(node_limit).min(node_limit);
        let authenticator = Authenticator::start(host.node(), config.token.clone());
        let limits = Arc::new(Limits::new(&config));
        let cluster_host = ClusterHost::of(host.node().host());
        let shared = context::Context::new(Shared {
            limits: Arc::clone(&limits.handlers),
            origins: WriterNames::of(&cluster_host),
            closing: closing.clone(),
            message_bytes_max: message_limit.get(),
            has_token: config.token.is_some(),
            host: cluster_host,
        });
        let context = Context::new(host.node().clone(), shared);
        Self {
            context,
            drain_guard: groups::start(host.node()),
            http_guard: shedding::http_guard(host.node().guards(), config.connections_max),
            gate,
            audit: AuditLog::new(host.node(), &authenticator),
            authenticator,
            host,
            sampler: Sampler::default(),
            cost: UsageMeter::default(),
            history: crate::activity::History::default(),
            clock: SystemClock::new(),
            closing: closing.clone(),
            recorder: telemetry::installed_recorder(),
            limits,
            console: OnceLock::new(),
            description: OnceLock::new(),
            config,
        }
    }

    pub(crate) fn console(&self) -> &Console {
        self.console.get().expect("the router is built before the first request")
    }

    /// Reads the current resource usage of this process.
    pub(crate) fn resource_usage(&self) -> ProcessCost {
        self.cost.read(self.clock.now())
    }
}

/// Adds the security headers, which every response has.
pub(crate) fn harden_headers(headers: &mut HeaderMap) {
    // A static has its texts checked once, by the compiler.
    static HEADERS: [(HeaderName, HeaderValue); 6] = [
        (header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(CONTENT_POLICY)),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY")),
        (header::REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
        (
            HeaderName::from_static("cross-origin-opener-policy"),
            HeaderValue::from_static("same-origin"),
        ),
        (
            HeaderName::from_static("cross-origin-resource-policy"),
            HeaderValue::from_static("same-origin"),
        ),
    ];
    headers.reserve(HEADERS.len() + 1);
    for (name, value) in &HEADERS {
        headers.insert(name, value.clone());
    }
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
}
