//! Records the administrative requests that this node serves.
//!
//! A change has two entries: one before its handler runs, and one with its outcome. A crash between
//! them leaves the first. A failing disk does not block a request, because an operator must be able
//! to drain that node or revoke a token. The next entry counts the lost ones.

mod budgets;
mod files;

use std::{
    collections::BTreeMap,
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
use purlin::Node;
use purlin_access::{
    Role,
    audit::{Act, Head, Outcome},
};
use purlin_core::Clock;
use purlin_endpoint::{Audit, Declaration};
use purlin_route::{Problem, build, caller::Credential as _, problem::ProblemSummary};
use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};

use self::budgets::{Budget, Budgets};
use super::{Authenticator, Identity, Token, admin::AdminToken, secrets};
use crate::{listen::PeerAddr, shapes::AuditLogPage};

/// How long a request waits for an entry to reach the disk. The write then continues without it.
const WRITE_WITHIN: Duration = Duration::from_secs(2);
/// The most entries that wait for the disk. Further ones are lost.
const QUEUED_MAX: usize = 1_024;

/// The longest text in an entry of a caller with [`Budgets`].
const LIMITED_TEXT_BYTES_MAX: usize = 256;

/// A response extension: one line that the audit entry of this request includes. No secrets.
#[derive(Debug, Clone)]
pub(crate) struct AuditDetail(pub(crate) String);

/// The audit log of this node.
#[derive(Debug)]
pub(crate) struct AuditLog {
    writer: Arc<Writer>,
    budgets: Mutex<Budgets>,
    /// The caller and time of the last recorded request, for each endpoint with [`Audit::OncePer`].
    last_recorded: Mutex<BTreeMap<&'static str, (String, Instant)>>,
}

#[derive(Debug)]
struct Writer {
    node: String,
    /// `None` without a data dir. The entries then go only to the node's log.
    dir: Option<PathBuf>,
    clock: Arc<dyn Clock>,
    admin: Option<watch::Receiver<Token>>,
    queue: Arc<Semaphore>,
    /// Keeps the entries in order, with one blocked thread at most.
    turn: tokio::sync::Mutex<()>,
    lost: AtomicU64,
    /// The last entry that this process has written.
    last: Mutex<Option<Head>>,
}

/// How much of a request is recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Coverage {
    /// Everything: the caller has full authority.
    Full,
    /// The start and the outcome, with short texts.
    Short,
    /// Only the outcome of a change, while [`Budget::Changes`] lasts.
    ChangeOnly,
}

/// A request without a recorded outcome. Dropping it records `unknown`.
struct Running<'a> {
    log: &'a AuditLog,
    coverage: Coverage,
    act: Option<Act>,
}

impl AuditLog {
    pub(crate) fn new(node: &Node, authenticator: &Authenticator) -> Self {
        let writer = Writer {
            node: node.id().name.to_string(),
            dir: node.data_dir().filter(|it| it.is_real()).map(|it| it.path().join("audit")),
            clock: Arc::clone(node.clock()),
            admin: authenticator.admin.as_ref().map(AdminToken::subscribe),
            queue: Arc::new(Semaphore::new(QUEUED_MAX)),
            turn: tokio::sync::Mutex::default(),
            lost: AtomicU64::new(0),
            last: Mutex::default(),
        };
        Self {
            writer: Arc::new(writer),
            budgets: Mutex::default(),
            last_recorded: Mutex::default(),
        }
    }

    /// Describes a request, or returns `None` if its route is not recorded.
    pub(super) fn act_of_route(
        &self,
        endpoint: &Declaration,
        identity: &Identity,
        head: &Parts,
    ) -> Option<Act> {
        if endpoint.audit == Audit::Never {
            return None;
        }
        let who = identity.who();
        if let Audit::OncePer(period) = endpoint.audit {
            let mut last = self.last_recorded.lock();
            if last.get(endpoint.id).is_some_and(|(by, at)| *by == who && at.elapsed() < period) {
                return None;
            }
            last.insert(endpoint.id, (who.clone(), Instant::now()));
        }
        Some(self.act(who, head))
    }

    /// Records an act that no request caused, without waiting for the disk.
    pub(crate) fn record_local(&self, who: &str, what: &str, outcome: Outcome, detail: String) {
        let (who, from, what) = (who.to_owned(), "local".to_owned(), what.to_owned());
        let (node, detail) = (self.writer.node.clone(), Some(detail));
        let act = Act { at_ms: 0, node, who, from, what, outcome, started: None, detail };
        drop(self.writer.spawn_append(self.writer.redact(act)));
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
        let Some(act) = act else { return handler.await };
        let coverage = if act.who == "admin" { Coverage::Full } else { self.charge(&act.who) };
        self.run(act, coverage, handler).await
    }

    /// Like [`AuditLog::record`], for a request of `identity`.
    pub(super) async fn record_of(
        &self,
        identity: &Identity,
        act: Act,
        handler: BoxFuture<'_, Response>,
    ) -> Response {
        let permissions = identity.permissions();
        let has_all = permissions.role == Role::Administer && permissions.is_unrestricted();
        let coverage = if has_all { Coverage::Full } else { self.charge(&act.who) };
        self.run(act, coverage, handler).await
    }

    /// Records that an authenticated caller was refused.
    pub(crate) async fn record_refusal(&self, act: Option<Act>, problem: &Problem) {
        let Some(act) = act else { return };
        let (coverage, detail) = (self.charge(&act.who), Some(problem.document().detail.clone()));
        self.append(Act { outcome: Outcome::Refused, detail, ..act }, coverage).await;
    }

    async fn run(
        &self,
        mut act: Act,
        coverage: Coverage,
        handler: BoxFuture<'_, Response>,
    ) -> Response {
        if !act.what.starts_with("GET ") && coverage != Coverage::ChangeOnly {
            act.started = self.append(act.clone(), coverage).await.map(|head| head.seq);
        }
        let mut running = Running { log: self, coverage, act: Some(act) };
        let response = handler.await;
        let (outcome, detail) = result_of(&response);
        let act = running.act.take().expect("only this line and the drop take the act");
        self.append(Act { outcome, detail, ..act }, coverage).await;
        response
    }

    fn charge(&self, who: &str) -> Coverage {
        match self.budgets.lock().take(who, Budget::Requests, Instant::now()) {
            true => Coverage::Short,
            false => Coverage::ChangeOnly,
        }
    }

    async fn append(&self, act: Act, coverage: Coverage) -> Option<Head> {
        self.writer.append(self.select(act, coverage)?).await
    }

    /// Returns `act` as it is stored, or `None` if `coverage` excludes it.
    fn select(&self, mut act: Act, coverage: Coverage) -> Option<Act> {
        if coverage == Coverage::Full {
            return Some(self.writer.redact(act));
        }
        let (now, mut budgets) = (Instant::now(), self.budgets.lock());
        let is_change = matches!(act.outcome, Outcome::Done | Outcome::Unknown)
            && !act.what.starts_with("GET ");
        let is_stored = coverage == Coverage::Short
            || (is_change && budgets.take(&act.who, Budget::Changes, now));
        let count = budgets.omitted(&act.who, now);
        *count += u64::from(!is_stored);
        let reports = is_stored && act.outcome != Outcome::Started;
        let omitted = if reports { std::mem::take(count) } else { 0 };
        drop(budgets);
        if !is_stored {
            if is_change {
                log(self.writer.redact(act), None);
            }
            return None;
        }
        act = self.writer.redact(act);
        for text in std::iter::once(&mut act.what).chain(&mut act.detail) {
            secrets::truncate(text, LIMITED_TEXT_BYTES_MAX);
        }
        if omitted > 0 {
            let earlier = act.detail.map(|it| it + "; ").unwrap_or_default();
            act.detail =
                Some(format!("{earlier}{omitted} earlier requests of this caller have no entry"));
        }
        Some(act)
    }

    /// Reads the newest file, or the newest whose number is below `before`.
    pub(crate) async fn page(&self, before: Option<u64>) -> Result<AuditLogPage, Problem> {
        let Some(dir) = self.writer.dir.clone() else {
            let detail = "this node has no data dir, so its audit entries are only in its log";
            return Err(Problem::new(StatusCode::CONFLICT, "no_data_dir", "No audit log", detail));
        };
        let _turn = self.writer.turn.lock().await;
        let read = tokio::task::spawn_blocking(move || files::read(&dir, before)).await;
        let has_written = before.is_none() && self.writer.last.lock().is_some();
        let read = match read.unwrap_or_else(|error| Err(error.into())) {
            Ok((lines, _)) if lines.is_empty() && has_written => {
                Err(std::io::Error::other("its newest file was emptied or removed"))
            }
            read => read,
        };
        let (lines, next) = read.map_err(|error| {
            let detail = format!("cannot read the audit log: {error}");
            let title = "The audit log is unreadable";
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, "audit_unreadable", title, detail)
        })?;
        let next = next.map(|number| number.to_string());
        Ok(build!(AuditLogPage { node: self.writer.node.clone(), lines, next }))
    }
}

/// Writes an outcome to the node's log. A copy of that on another machine then holds the heads.
fn log(Act { who, from, what, outcome, detail, .. }: Act, head: Option<Head>) {
    if outcome != Outcome::Started {
        let (outcome, head) = (outcome.as_str(), head.map(|head| head.to_string()));
        tracing::info!(who, from, what, outcome, detail, head, "audit");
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
            let act = Act { outcome: Outcome::Unknown, detail, ..act };
            drop(self.log.select(act, self.coverage).map(|act| self.log.writer.spawn_append(act)));
        }
    }
}

impl Writer {
    /// Removes the secrets from the texts of `act`, and shortens them.
    fn redact(&self, mut act: Act) -> Act {
        let admin = self.admin.as_ref().map(|it| it.borrow().clone());
        for text in std::iter::once(&mut act.what).chain(&mut act.detail) {
            *text = secrets::redact(text, admin.as_ref());
        }
        act.sanitized()
    }

    /// Appends an entry and waits for the disk. Cancel safe: the write continues.
    async fn append(self: &Arc<Self>, act: Act) -> Option<Head> {
        tokio::time::timeout(WRITE_WITHIN, self.spawn_append(act)?).await.ok()?.ok()?
    }

    fn spawn_append(self: &Arc<Self>, act: Act) -> Option<tokio::task::JoinHandle<Option<Head>>> {
        let act = Act { at_ms: self.clock.wall().as_millis(), ..act };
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
            let known = *self.last.lock();
            let written =
                tokio::task::spawn_blocking(move || files::append(&dir, entry, lost, known));
            match written.await.unwrap_or_else(|error| Err(error.into())) {
                Ok(written) => head = Some(*self.last.lock().insert(written)),
                Err(error) => {
                    self.lose(&act, lost, &error.to_string());
                    return None;
                }
            }
        }
        log(act, head);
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
