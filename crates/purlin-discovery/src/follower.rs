//! The task that runs a source. [`Tracker`] makes its decisions.

use std::{collections::BTreeSet, future::pending, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use purlin_cluster::discovery::{Discovery, DiscoveryError};
use purlin_core::{Rng, watch};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    backend::{Failure, Request},
    source::{LocalNode, Source},
    tracker::{Output, Tracker},
};

/// The time limit of a request, in addition to the time that it waits for a change.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a withdrawal may delay a drain. After a failure, the registration expires.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

type Report = Result<BTreeSet<SocketAddr>, DiscoveryError>;

/// The state of a running source.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The reported error, until the source works again.
    pub error: Option<DiscoveryError>,
    /// The zone in which the source places this node. Only Kubernetes sets it.
    pub zone: Option<String>,
}

/// Observes and stops a running source. Dropping it has no effect.
#[derive(Debug, Clone)]
pub struct Handle {
    description: String,
    status: watch::Receiver<Status>,
    must_withdraw: Arc<watch::Sender<bool>>,
}

impl Handle {
    /// Names the source in one line without secrets.
    #[must_use]
    pub fn describe(&self) -> &str {
        &self.description
    }

    /// Returns the state of the source and its updates. The channel closes when the source stops.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Removes this node's registration and stops following the source. Takes at most a second. A
    /// failure is logged, and the registration then expires after its time to live.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the withdrawal.
    pub async fn withdraw(&self) {
        self.must_withdraw.send_replace(true);
        let mut status = self.status();
        while status.changed().await.is_ok() {}
    }
}

pub(crate) fn start(source: Source, node: LocalNode, rng: Rng) -> (Box<dyn Discovery>, Handle) {
    let description = source.backend.describe();
    let (status_sender, status) = watch::channel(Status::default());
    let (reports_sender, reports) = mpsc::channel(1);
    let must_withdraw = Arc::new(watch::Sender::new(false));
    let handle = Handle { description: description.clone(), status, must_withdraw };
    let tracker = Tracker::new(source.ttl, source.registers, rng);
    let task = Task { source, node, tracker, reports: reports_sender, status: status_sender };
    let mut tasks = JoinSet::new();
    tasks.spawn(task.run(Arc::clone(&handle.must_withdraw)));
    (Box::new(Follower { description, reports, _tasks: tasks }), handle)
}

#[derive(Debug)]
struct Follower {
    description: String,
    reports: mpsc::Receiver<Report>,
    _tasks: JoinSet<()>,
}

impl Discovery for Follower {
    fn describe(&self) -> String {
        self.description.clone()
    }

    fn next(&mut self) -> BoxFuture<'_, Report> {
        Box::pin(async {
            match self.reports.recv().await {
                Some(report) => report,
                None => pending().await,
            }
        })
    }
}

struct Task {
    source: Source,
    node: LocalNode,
    tracker: Tracker,
    reports: mpsc::Sender<Report>,
    status: watch::Sender<Status>,
}

impl Task {
    async fn run(mut self, must_withdraw: Arc<watch::Sender<bool>>) {
        let mut must_withdraw = must_withdraw.subscribe();
        tokio::select! {
            biased;
            () = async { drop(must_withdraw.wait_for(|must| *must).await) } => {}
            () = self.follow() => {}
        }
        let Source { backend, registers, .. } = &mut self.source;
        if *registers
            && let Err(failure) = in_time(WITHDRAW_TIMEOUT, backend.withdraw(&self.node)).await
        {
            let (source, error) = (backend.describe(), failure.reason);
            tracing::warn!(source, error, "cannot withdraw the registration; it will expire");
        }
    }

    async fn follow(&mut self) {
        let clock = Arc::clone(self.node.transport.clock());
        loop {
            sleep(self.tracker.round_at().saturating_since(clock.now())).await;
            let mut round = self.tracker.begin_round(clock.now());
            let Source { backend, ttl, .. } = &mut self.source;
            if round.registers {
                let registered = in_time(REQUEST_TIMEOUT, backend.register(&self.node, *ttl)).await;
                self.tracker.on_registered(clock.now(), registered, &mut round);
            }
            let read = backend.read(&self.node, round.wait);
            let read = in_time(round.wait + REQUEST_TIMEOUT, read).await;
            for output in self.tracker.on_read(clock.now(), read) {
                if let Some(report) = self.perform(output) {
                    // The receiver is dropped only together with this task.
                    drop(self.reports.send(report).await);
                }
            }
        }
    }

    /// Updates the status and the metrics. Returns the report for the membership, if any.
    fn perform(&self, output: Output) -> Option<Report> {
        let (source, discovery) = (self.source.backend.kind(), self.source.backend.describe());
        let failing = metrics::gauge!("purlin_discovery_failing", "source" => source);
        match output {
            Output::List(list) => {
                let addresses = metrics::gauge!("purlin_discovery_addresses", "source" => source);
                addresses.set(list.len() as f64);
                return Some(Ok(list));
            }
            Output::Error(reason) => {
                failing.set(1.0);
                let error = DiscoveryError::Other { discovery, reason };
                self.status.send_modify(|status| status.error = Some(error.clone()));
                return Some(Err(error));
            }
            Output::Recovered => {
                failing.set(0.0);
                tracing::info!(source = discovery, "discovery works again");
                self.status.send_modify(|status| status.error = None);
            }
            Output::Zone(zone) => self.status.send_modify(|status| status.zone = Some(zone)),
            Output::CountError => {
                metrics::counter!("purlin_discovery_errors_total", "source" => source).increment(1);
            }
        }
        None
    }
}

async fn in_time<T>(within: Duration, request: Request<'_, T>) -> Result<T, Failure> {
    let late = |_elapsed| Failure::new(&format_args!("no response within {} s", within.as_secs()));
    timeout(within, request).await.map_err(late)?
}
