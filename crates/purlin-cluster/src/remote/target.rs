//! The send path to one remote process.

use std::{
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::Deadline;
use purlin_net::{
    Bound, ChannelId, PartitionKey, Peer, ReturnPath, SendError, Urgency,
    rpc::{
        self,
        span::CallSpan,
        table::{CallId, Waiter},
    },
};
use purlin_process::{
    CallError, Callee, CastError, DownSink, Encode, ExitReason, MonitorId, Outbound, Pid,
    RemoteTarget, ReplySlot, Unwatch,
};
use tokio::sync::Notify;

use super::{
    Inner, SERVICE,
    caller::Caller,
    count,
    shapes::{Body, Form, Recent},
    wire::Message,
};

/// The send state for one remote process, shared by all references to it.
pub(crate) struct Target {
    remote: Weak<Inner>,
    pid: Pid,
    window: Mutex<Window>,
    capacity: Notify,
    /// Set once the process is known not to exist. This is permanent: process IDs are not reused.
    gone: AtomicBool,
}

/// Tracks the casts that were sent and not yet reported as taken from the mailbox.
struct Window {
    /// The connection that the casts were sent on. Casts on earlier connections no longer count.
    connection: Option<(Peer, ReturnPath)>,
    outstanding: u32,
    /// Which bound was full at the last refusal; `None` for the window itself.
    full: Option<Bound>,
    /// Valid only on `connection`.
    recent: Recent,
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target").field("pid", &self.pid).finish_non_exhaustive()
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if let Some(remote) = self.remote.upgrade() {
            remote.forget_target(&self.pid);
        }
    }
}

impl Target {
    pub(crate) fn new(remote: Weak<Inner>, pid: Pid) -> Self {
        let window =
            Window { connection: None, outstanding: 0, full: None, recent: Recent::default() };
        Self {
            remote,
            pid,
            window: Mutex::new(window),
            capacity: Notify::new(),
            gone: AtomicBool::new(false),
        }
    }

    /// The other node took `count` more of our casts out of the mailbox.
    pub(crate) fn consumed(&self, connection: u64, count: u32) {
        let mut window = self.window.lock();
        if !window.is_on(connection) {
            return;
        }
        window.outstanding = window.outstanding.saturating_sub(count);
        drop(window);
        self.capacity.notify_waiters();
    }

    pub(crate) fn disconnected(&self, connection: u64) {
        let mut window = self.window.lock();
        if window.is_on(connection) {
            window.connection = None;
            window.outstanding = 0;
        }
        drop(window);
        self.capacity.notify_waiters();
    }

    /// Records the remote node's report that the process does not exist.
    pub(crate) fn gone(&self) {
        self.gone.store(true, Ordering::Relaxed);
        self.capacity.notify_waiters();
    }

    fn remote(&self) -> Result<Arc<Inner>, CallError> {
        if self.gone.load(Ordering::Relaxed) {
            return Err(CallError::NoProcess(Callee::Id(self.pid.process)));
        }
        self.remote.upgrade().ok_or_else(|| CallError::Unreachable(self.pid.node.clone()))
    }

    fn key(&self) -> PartitionKey {
        PartitionKey(self.pid.process.0)
    }

    fn peer(&self, remote: &Inner) -> Result<Peer, CallError> {
        remote.transport.peer(&self.pid.node).ok_or_else(|| remote.not_connected_error(&self.pid))
    }

    /// Returns the connection to send on. It is cached, because a lookup costs more than the send.
    fn path(&self, remote: &Inner, message: &dyn Encode) -> Result<(ReturnPath, Form), CallError> {
        let mut window = self.window.lock();
        self.path_of(&mut window, remote, message)
    }

    fn path_of(
        &self,
        window: &mut Window,
        remote: &Inner,
        message: &dyn Encode,
    ) -> Result<(ReturnPath, Form), CallError> {
        let (peer, path) = match &window.connection {
            Some((peer, path)) => (peer, path.clone()),
            None => {
                let peer = self.peer(remote)?;
                let path = peer.path(ChannelId::RPC, self.key());
                let path = path.map_err(|error| remote.unsent(error, &self.pid))?;
                (window.outstanding, window.recent) = (0, Recent::default());
                let (peer, path) = window.connection.insert((peer, path));
                (&*peer, path.clone())
            }
        };
        // A released peer's connections stay open only for messages in flight. A new call would be
        // refused, or interrupted with an unknown outcome.
        if peer.is_released() {
            return Err(CallError::Unreachable(self.pid.node.clone()));
        }
        let form = window.recent.form(remote, peer, &path, message);
        Ok((path, form))
    }

    /// Counts one cast against the window and returns the connection to send it on.
    fn admit(&self, remote: &Inner, message: &dyn Encode) -> Result<(ReturnPath, Form), CallError> {
        let mut window = self.window.lock();
        if window.outstanding >= remote.limits.window {
            window.full = None;
            count(&remote.counts.window_full);
            return Err(CallError::Full(self.pid.node.clone()));
        }
        let path = self.path_of(&mut window, remote, message)?;
        window.outstanding += 1;
        Ok(path)
    }

    /// Reverts `admit` for a cast that could not be sent.
    fn unadmit(&self, path: &ReturnPath, error: &SendError) {
        let mut window = self.window.lock();
        if window.is_on(path.connection()) {
            window.outstanding = window.outstanding.saturating_sub(1);
        }
        window.full = match error {
            SendError::Full { bound, .. } => Some(*bound),
            _ => None,
        };
    }

    fn call_once(
        &self,
        remote: &Inner,
        message: &Outbound<'_>,
        within: Duration,
        slot: Arc<dyn ReplySlot>,
    ) -> Result<u64, SendFailure> {
        let (path, form) = self.path(remote, message.message)?;
        let body = Body::prepare(remote, &path, form, message.message);
        let body = body.map_err(|error| self.unsent(remote, &path, error))?;
        let span = CallSpan::caller(&self.pid.node, message.trace, &|| message.kind.to_string());
        let trace = span.context_or(message.trace.copied());
        let waiter = Waiter::Callback(Caller { slot, within });
        let method = (message.kind.0, None);
        let sent = remote.calls.send(&path, method, within, waiter, span, |call, payload| {
            let head = Message::Call {
                request: call.0,
                process: self.pid.process,
                kind: message.kind,
                remaining: within,
                trace,
                body: &[],
            };
            payload.append(|buffer| body.write(&head, buffer));
        });
        let call = sent.map_err(|error| match error {
            rpc::CallError::NotSent(error) => self.unsent(remote, &path, error),
            _table_full => CallError::Full(self.pid.node.clone()).into(),
        })?;
        count(&remote.counts.calls);
        Ok(call.0)
    }

    fn cast_once(&self, remote: &Inner, message: &Outbound<'_>) -> Result<(), SendFailure> {
        let (path, form) = self.admit(remote, message.message)?;
        let head = Message::Cast {
            process: self.pid.process,
            kind: message.kind,
            trace: message.trace.copied(),
            body: &[],
        };
        // Send without holding the window lock. A send can close a broken connection, which
        // notifies all its targets, including this one.
        let sent = Body::prepare(remote, &path, form, message.message).and_then(|body| {
            path.send(SERVICE, Urgency::Batch, |payload| {
                payload.append(|buffer| body.write(&head, buffer))
            })
        });
        if let Err(error) = sent {
            self.unadmit(&path, &error);
            return Err(self.unsent(remote, &path, error));
        }
        count(&remote.counts.casts);
        Ok(())
    }

    fn unsent(&self, remote: &Inner, path: &ReturnPath, error: SendError) -> SendFailure {
        if matches!(error, SendError::NotConnected { .. }) {
            self.disconnected(path.connection());
            return SendFailure::Closed(remote.unsent(error, &self.pid));
        }
        SendFailure::Refused(remote.unsent(error, &self.pid))
    }
}

/// Why nothing was sent.
enum SendFailure {
    /// The cached connection has closed; a new connection may work.
    Closed(CallError),
    Refused(CallError),
}

impl From<CallError> for SendFailure {
    fn from(error: CallError) -> Self {
        Self::Refused(error)
    }
}

/// Runs `once`, and retries one time if it failed because the cached connection had closed.
fn retry_if_closed<T>(mut once: impl FnMut() -> Result<T, SendFailure>) -> Result<T, CallError> {
    let first = match once() {
        Err(SendFailure::Closed(_)) => once(),
        settled => settled,
    };
    first.map_err(|unsent| match unsent {
        SendFailure::Closed(error) | SendFailure::Refused(error) => error,
    })
}

impl Window {
    fn is_on(&self, connection: u64) -> bool {
        self.connection.as_ref().is_some_and(|(_, path)| path.connection() == connection)
    }
}

impl RemoteTarget for Target {
    fn pid(&self) -> &Pid {
        &self.pid
    }

    fn call(
        &self,
        message: Outbound<'_>,
        within: Duration,
        slot: Arc<dyn ReplySlot>,
    ) -> Result<u64, CallError> {
        let remote = self.remote()?;
        retry_if_closed(|| self.call_once(&remote, &message, within, Arc::clone(&slot)))
    }

    fn cancel(&self, request: u64) {
        if let Some(remote) = self.remote.upgrade() {
            remote.calls.cancel(CallId(request));
        }
    }

    fn cast(&self, message: Outbound<'_>) -> Result<(), CastError> {
        let remote = self.remote().map_err(as_cast)?;
        retry_if_closed(|| self.cast_once(&remote, &message)).map_err(as_cast)
    }

    fn room(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        /// The maximum wait before the caller retries without a notification.
        const RETRY_AFTER: Duration = Duration::from_millis(100);
        Box::pin(async move {
            let notified = self.capacity.notified();
            let mut notified = std::pin::pin!(notified);
            notified.as_mut().enable();
            let Ok(remote) = self.remote() else { return };
            let (full, outstanding) = {
                let window = self.window.lock();
                (window.full, window.outstanding)
            };
            let deadline = Deadline::after(remote.transport.clock().now(), RETRY_AFTER);
            match full {
                Some(bound) => {
                    if let Ok(peer) = self.peer(&remote) {
                        // Ignore the result; the next send reports any error.
                        drop(
                            peer.wait_for_capacity(ChannelId::RPC, self.key(), bound, deadline)
                                .await,
                        );
                    }
                }
                None if outstanding < remote.limits.window => {}
                None => drop(tokio::time::timeout(RETRY_AFTER, notified).await),
            }
        })
    }

    fn watch(&self, monitor: MonitorId, sink: Arc<dyn DownSink>) -> Unwatch {
        match self.remote() {
            Ok(remote) => remote.watch(&self.pid, monitor, sink),
            Err(error) => {
                let reason = match error {
                    CallError::NoProcess(_) => ExitReason::NoProcess,
                    _ => ExitReason::NodeDown(self.pid.node.clone()),
                };
                sink.down(monitor, &self.pid, &reason);
                Unwatch::new(|| {})
            }
        }
    }
}

/// Converts a call error that prevented sending into the matching cast error.
fn as_cast(error: CallError) -> CastError {
    match error {
        CallError::NoProcess(callee) => CastError::NoProcess(callee),
        CallError::NotRunning { callee, why } => CastError::NotRunning { callee, why },
        CallError::Stale { process, asked, now } => CastError::Stale { process, asked, now },
        CallError::Full(node) => CastError::Full(node),
        CallError::Unencodable(reason) => CastError::Unencodable(reason),
        CallError::TooLarge { bytes, bytes_max } => CastError::TooLarge { bytes, bytes_max },
        CallError::Unreachable(node) | CallError::Disconnected(node) => {
            CastError::Unreachable(node)
        }
        CallError::Draining => CastError::Draining,
        other => CastError::Unencodable(other.to_string()),
    }
}
