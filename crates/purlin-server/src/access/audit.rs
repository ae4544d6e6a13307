//! Records the administrative requests that this node serves.
//!
//! A change has two entries: one before its handler runs, and one with its outcome. A crash between
//! them leaves the first. A failing disk does not block a request, because an operator must be able
//! to drain that node or revoke a token. The next entry counts the lost ones.

mod files;

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::{
    http::{StatusCode, request::Parts},
    response::Response,
};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use purlin::{
    Node,
    guard::{Completion, Guard, Policy, Rate},
};
use purlin_access::audit::{Act, Head, Outcome};
use purlin_core::Clock;
use tokio::{sync::Semaphore, time::Instant};

use super::{Access, Identity};
use crate::{
    listen::PeerAddr,
    problem::{Problem, ProblemSummary},
    shapes::AuditLogPage,
    shedding::JOB_TRAFFIC,
};

/// How long a request waits for an entry to reach the disk. The write then continues without it.
const WRITE_WITHIN: Duration = Duration::from_secs(2);
/// The most entries that wait for the disk. Further ones are lost.
const QUEUED_MAX: usize = 1_024;

/// Limits the recorded refusals, so that a weak token cannot quickly rotate the log out.
const REFUSALS_PER_MINUTE: u32 = 6;
const REFUSALS_BURST: u32 = 100;

/// An experiment calls this route four times a second to renew its faults.
const CHAOS_RELAY: &str = "/v1/chaos/relay";
const CHAOS_RELAY_EVERY: Duration = Duration::from_secs(10);

/// A response extension: one line that the audit entry of this request includes. No secrets.
#[derive(Debug, Clone)]
pub(crate) struct AuditDetail(pub(crate) String);

/// The audit log of this node.
#[derive(Debug)]
pub(crate) struct AuditLog {
    writer: Arc<Writer>,
    refusals: Guard,
    /// The caller and time of the last recorded request to [`CHAOS_RELAY`].
    last_relay: Mutex<Option<(String, Instant)>>,
}

#[derive(Debug)]
struct Writer {
    node: String,
    /// `None` without a data dir. The entries then go only to the node's log.
    dir: Option<PathBuf>,
    clock: Arc<dyn Clock>,
    queue: Arc<Semaphore>,
    /// Keeps the entries in order, with one blocked thread at most.
    turn: tokio::sync::Mutex<()>,
    lost: AtomicU64,
}

/// A request without a recorded outcome. Dropping it records `unknown`.
struct Running<'a> {
    writer: &'a Arc<Writer>,
    act: Option<Act>,
}

impl AuditLog {
    pub(crate) fn new(node: &Node) -> Self {
        let writer = Writer {
            node: node.id().name.to_string(),
            dir: node.data_dir().map(|data| data.path().join("audit")),
            clock: Arc::clone(node.clock()),
            queue: Arc::new(Semaphore::new(QUEUED_MAX)),
            turn: tokio::sync::Mutex::default(),
            lost: AtomicU64::new(0),
        };
        let rate = Rate::per_minute(REFUSALS_PER_MINUTE).burst(REFUSALS_BURST);
        let refusals = Guard::new("purlin.audit", Policy::new().rate(rate));
        Self { writer: Arc::new(writer), refusals, last_relay: Mutex::default() }
    }

    /// Describes a request, or returns `None` if its route is not recorded.
    pub(super) fn act_of_route(
        &self,
        (template, access): (&str, Access),
        identity: &Identity,
        head: &Parts,
    ) -> Option<Act> {
        // Applications enqueue at rates that would rotate every other entry out within seconds.
        if access != Access::Admin || JOB_TRAFFIC.contains(&template) || template == "/v1/audit" {
            return None;
        }
        let who = identity.who();
        if template == CHAOS_RELAY {
            let mut last = self.last_relay.lock();
            if last.as_ref().is_some_and(|(by, at)| *by == who && at.elapsed() < CHAOS_RELAY_EVERY)
            {
                return None;
            }
            *last = Some((who.clone(), Instant::now()));
        }
        Some(self.act(who, head))
    }

    /// Records an act that no request caused, without waiting for the disk.
    pub(crate) fn record_local(&self, who: &str, what: &str, outcome: Outcome, detail: String) {
        let (who, from, what) = (who.to_owned(), "local".to_owned(), what.to_owned());
        let (node, detail) = (self.writer.node.clone(), Some(detail));
        let act = Act { at_ms: 0, node, who, from, what, outcome, started: None, detail };
        drop(self.writer.spawn_append(act));
    }

    /// Describes a request of the caller `who`.
    pub(crate) fn act(&self, who: String, head: &Parts) -> Act {
        let peer = head.extensions.get::<PeerAddr>().expect("the listener sets every peer").0;
        let target = head.uri.path_and_query().map_or("", |it| it.as_str());
        Act {
            at_ms: 0,
            node: self.writer.node.clone(),
            who,
            from: peer.ip().to_canonical().to_string(),
            what: format!("{} {target}", head.method),
            outcome: Outcome::Started,
            started: None,
            detail: None,
        }
    }

    /// Runs `handler`, and records its start and its outcome if there is an `act`.
    pub(crate) async fn record(
        &self,
        act: Option<Act>,
        handler: BoxFuture<'_, Response>,
    ) -> Response {
        let Some(mut act) = act else { return handler.await };
        if !act.what.starts_with("GET ") {
            act.started = self.writer.append(act.clone()).await.map(|head| head.seq);
        }
        let mut running = Running { writer: &self.writer, act: Some(act) };
        let response = handler.await;
        let (outcome, detail) = result_of(&response);
        let act = running.act.take().expect("only this line and the drop take the act");
        self.writer.append(Act { outcome, detail, ..act }).await;
        response
    }

    /// Records that an authenticated caller was refused.
    pub(crate) async fn record_refusal(&self, act: Option<Act>, problem: &Problem) {
        let Some(act) = act else { return };
        let Ok(permit) = self.refusals.admit() else { return };
        permit.finish(Completion::Success);
        let detail = Some(problem.document().detail.clone());
        self.writer.append(Act { outcome: Outcome::Refused, detail, ..act }).await;
    }

    /// Reads the newest file, or the newest whose number is below `before`.
    pub(crate) async fn page(&self, before: Option<u64>) -> Result<AuditLogPage, Problem> {
        let Some(dir) = self.writer.dir.clone() else {
            let detail = "this node has no data dir, so its audit entries are only in its log";
            return Err(Problem::new(StatusCode::CONFLICT, "no_data_dir", "No audit log", detail));
        };
        let _turn = self.writer.turn.lock().await;
        let read = tokio::task::spawn_blocking(move || files::read(&dir, before)).await;
        let (lines, next) = read.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            let detail = format!("cannot read the audit log: {error}");
            let title = "The audit log is unreadable";
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, "audit_unreadable", title, detail)
        })?;
        let next = next.map(|number| number.to_string());
        Ok(AuditLogPage { node: self.writer.node.clone(), lines, next })
    }
}

fn result_of(response: &Response) -> (Outcome, Option<String>) {
    let detail = response.extensions().get::<AuditDetail>().map(|it| it.0.clone());
    let status = response.status();
    let (outcome, code) = match response.extensions().get::<ProblemSummary>() {
        Some(problem) if problem.is_unknown => (Outcome::Unknown, problem.code.as_str()),
        Some(problem) => (Outcome::NotDone, problem.code.as_str()),
        None if status.is_success() => return (Outcome::Done, detail),
        None => (Outcome::Unknown, ""),
    };
    let error = format!("{} {code} {}", status.as_u16(), detail.unwrap_or_default());
    (outcome, Some(error.trim_end().to_owned()))
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        // The runtime may already have shut down when the process exits.
        if let Some(act) = self.act.take()
            && tokio::runtime::Handle::try_current().is_ok()
        {
            let detail = Some("the client disconnected or the handler stopped".to_owned());
            drop(self.writer.spawn_append(Act { outcome: Outcome::Unknown, detail, ..act }));
        }
    }
}

impl Writer {
    /// Appends an entry and waits for the disk. Cancel safe: the write continues.
    async fn append(self: &Arc<Self>, act: Act) -> Option<Head> {
        tokio::time::timeout(WRITE_WITHIN, self.spawn_append(act)?).await.ok()?.ok()?
    }

    fn spawn_append(self: &Arc<Self>, act: Act) -> Option<tokio::task::JoinHandle<Option<Head>>> {
        let act = Act { at_ms: self.clock.wall().as_millis(), ..act }.sanitized();
        let queued = Arc::clone(&self.queue).try_acquire_owned();
        let Ok(queued) = queued else {
            self.lose(&act, 0, "too many entries wait for the disk");
            return None;
        };
        let writer = Arc::clone(self);
        Some(tokio::spawn(async move {
            let (_queued, _turn) = (queued, writer.turn.lock().await);
            writer.write(act).await
        }))
    }

    async fn write(&self, act: Act) -> Option<Head> {
        let mut head = None;
        if let Some(dir) = self.dir.clone() {
            let (entry, lost) = (act.clone(), self.lost.swap(0, Ordering::Relaxed));
            let written = tokio::task::spawn_blocking(move || files::append(&dir, entry, lost));
            match written.await.unwrap_or_else(|error| Err(error.into())) {
                Ok(written) => head = Some(written),
                Err(error) => {
                    self.lose(&act, lost, &error.to_string());
                    return None;
                }
            }
        }
        let Act { who, from, what, outcome, detail, .. } = act;
        if outcome != Outcome::Started {
            // A copy of the node's log on another machine then holds the heads.
            let (outcome, head) = (outcome.as_str(), head.map(|head| head.to_string()));
            tracing::info!(who, from, what, outcome, detail, head, "audit");
        }
        head
    }

    /// Counts `act` as lost, in addition to the `earlier` ones that its entry would have reported.
    fn lose(&self, act: &Act, earlier: u64, error: &str) {
        self.lost.fetch_add(earlier + 1, Ordering::Relaxed);
        metrics::counter!("purlin_server_audit_lost_total").increment(1);
        let (Act { who, from, what, detail, .. }, outcome) = (act, act.outcome.as_str());
        tracing::error!(error, who, from, what, outcome, detail, "cannot write an audit entry");
    }
}
