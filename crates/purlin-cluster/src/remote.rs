//! Processes across nodes: the same calls, casts and monitors, over the network.
//!
//! This module connects the addresses and mailboxes of `purlin-process` to the channels of
//! `purlin-net`. A call is encoded directly into its connection's buffer, and the reader task
//! decodes the reply into the caller's reply slot. A message reaches its target's mailbox without
//! an extra task. The module handles three problems that the network adds:
//!
//! - **One slow process must not stall the others.** Casts to one process count against a window
//!   per sending node until it takes them out of its mailbox; a full window is
//!   [`CastError::Full`](purlin_process::CastError), on the sender, at once.
//! - **An old incarnation must not be mistaken for the new one.** A [`Pid`] carries the
//!   incarnation. Using the `Pid` of an earlier incarnation fails with
//!   [`CallError::Stale`](purlin_process::CallError), which is distinct from the error for a
//!   process that does not exist.
//! - **A process exit must not be missed.** Monitor requests are resent after a reconnect. When a
//!   node goes down, all monitors on its processes fire.
//!
//! Calls use the call table and the spans of [`purlin_net::rpc`].
//!
//! In reading order: `wire` (message format), `caller` (results of calls), `target`
//! (sending), `shapes` (descriptions of types), `inbound` (receiving), `monitors`.

mod caller;
mod inbound;
mod monitors;
mod shapes;
mod target;
pub mod wire;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering, fence},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use purlin_core::{NodeId, NodeName};
use purlin_net::{
    Cause, ChannelId, Incoming, PeerEvent, ReturnPath, SendError, Service, ServiceId, Transport,
    frame::ErrorReport,
    rpc::{PeerCalls, table::CallTable},
};
use purlin_process::{
    Address, AnyProcess, CallError, DownSink, ExitReason, Monitored, Pid, ProcessId, Processes,
    RemoteRef, RemoteServer, RemoteTarget, Unwatch,
};
use tokio::sync::broadcast;

use self::{
    caller::Caller, inbound::Route, monitors::Monitors, shapes::Descriptions, target::Target,
};
use crate::drain::Intake;

/// The service number of remote processes.
pub(crate) const SERVICE: ServiceId = ServiceId(4);

/// Limits on a node's traffic with remote processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteLimits {
    /// The maximum number of outgoing calls awaiting replies; more are refused as full. Default
    /// 100,000.
    pub calls_max: usize,
    /// The maximum number of casts sent to one remote process and not yet taken from its mailbox. A
    /// larger window keeps a distant process busier but fills its mailbox sooner. At least 128.
    /// Default 4,096: a quarter of a mailbox, and more than can be sent in a millisecond.
    pub window: u32,
    /// The maximum number of monitors that one remote node may have on local processes. Further
    /// monitors fire immediately with a failure. Default 100,000.
    pub monitors_per_node_max: usize,
}

impl Default for RemoteLimits {
    fn default() -> Self {
        Self { calls_max: 100_000, window: 4_096, monitors_per_node_max: 100_000 }
    }
}

/// Remote process statistics since startup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RemoteStats {
    /// Calls sent.
    pub calls: u64,
    /// Casts sent.
    pub casts: u64,
    /// Calls currently awaiting a reply.
    pub calls_pending: u64,
    /// Replies that arrived after their call had ended and were dropped.
    pub answers_late: u64,
    /// Replies from local processes that could not be sent.
    pub answers_unsent: u64,
    /// Casts refused because the window to their target was full.
    pub window_full: u64,
    /// Casts from other nodes that did not reach a mailbox; the reasons are in
    /// [`Processes::inbound_counts`].
    pub casts_refused: u64,
    /// Malformed messages, which were dropped.
    pub malformed: u64,
    /// Calls and casts sent to release 0.1.2 or earlier, which does not compare their types with its own.
    pub unchecked: u64,
}

#[derive(Debug, Default)]
struct Counts {
    calls: AtomicU64,
    casts: AtomicU64,
    answers_unsent: AtomicU64,
    window_full: AtomicU64,
    casts_refused: AtomicU64,
    malformed: AtomicU64,
    unchecked: AtomicU64,
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// Why a process could not be found by its name on another node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WhereisError {
    /// No node of that name is connected.
    #[error("node {0} is not connected")]
    NoNode(NodeName),
    /// The process with that name is of a different kind.
    #[error("process {name:?} on {node} is a {found}, not a {wanted}")]
    AnotherKind {
        /// The node that was queried.
        node: NodeId,
        /// The name asked for.
        name: String,
        /// The actual kind of the process.
        found: String,
        /// The expected kind.
        wanted: &'static str,
    },
    /// The node did not reply. Retrying is safe.
    #[error("node {node} did not reply to the lookup: {error}")]
    NoAnswer {
        /// The node that was queried.
        node: NodeId,
        /// Why the query failed.
        error: CallError,
    },
}

/// Connects this node's processes to processes on other nodes. Cheap to clone; clones share state.
///
/// Create only one per transport. A second instance takes over all incoming process messages.
#[derive(Clone)]
pub struct Remote(Arc<Inner>);

impl fmt::Debug for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Remote")
            .field("node", self.0.transport.node())
            .field("stats", &self.stats())
            .finish()
    }
}

pub(crate) struct Inner {
    me: Weak<Self>,
    transport: Transport,
    processes: Processes,
    limits: RemoteLimits,
    calls: Arc<CallTable<Caller>>,
    targets: Mutex<BTreeMap<Pid, Weak<Target>>>,
    /// One route per connection that has delivered a call or cast.
    routes: RwLock<Vec<(u64, Arc<Route>)>>,
    monitors: Monitors,
    descriptions: Descriptions,
    /// When a cast was last dropped because of its type, and why.
    unreadable_cast: purlin_net::rpc::UnreadableCast,
    counts: Counts,
    /// The number of incoming calls whose reply is not yet queued for sending.
    unanswered: Arc<AtomicUsize>,
}

impl Remote {
    /// Enables messaging between local and remote processes over `transport`, within the default
    /// limits.
    #[must_use]
    pub fn start(transport: &Transport, processes: &Processes) -> Self {
        Self::with_limits(transport, processes, RemoteLimits::default())
    }

    /// Enables messaging between local and remote processes over `transport`. Call it inside the
    /// transport's runtime.
    #[must_use]
    pub fn with_limits(transport: &Transport, processes: &Processes, limits: RemoteLimits) -> Self {
        let limits = RemoteLimits { window: limits.window.max(2 * wire::RETURN_EVERY), ..limits };
        let inner = Arc::new_cyclic(|me| Inner {
            me: Weak::clone(me),
            transport: transport.clone(),
            processes: processes.clone(),
            limits,
            calls: CallTable::start(SERVICE, Arc::clone(transport.clock()), limits.calls_max),
            targets: Mutex::new(BTreeMap::new()),
            routes: RwLock::new(Vec::new()),
            monitors: Monitors::new(limits.monitors_per_node_max),
            descriptions: Descriptions::default(),
            unreadable_cast: purlin_net::rpc::UnreadableCast::default(),
            counts: Counts::default(),
            unanswered: Arc::default(),
        });
        // The transport must not keep itself alive through its own service.
        transport.register(SERVICE, Arc::new(Receiver(Arc::downgrade(&inner))));
        tokio::spawn(follow_peer_events(transport.events(), Arc::downgrade(&inner)));
        Self(inner)
    }

    /// Returns an address for the local or remote process `pid`, assuming that it has type `S`. A
    /// process of another type refuses the messages that it does not handle.
    ///
    /// For a local process that has exited or has another type, this returns a remote address.
    /// Messages to it fail with `NoProcess`.
    #[must_use]
    pub fn address<S: RemoteServer>(&self, pid: &Pid) -> Address<S> {
        if pid.node == *self.0.processes.node()
            && let Some(process) = self.0.processes.get(pid.process)
            && let Some(process) = process.downcast()
        {
            return Address::Local(process);
        }
        let target: Arc<dyn RemoteTarget> = self.0.target(pid);
        Address::Remote(RemoteRef::new(target))
    }

    /// Returns an untyped handle to the remote process `pid`. For addresses that select their
    /// process for each message.
    #[must_use]
    pub fn target(&self, pid: &Pid) -> Arc<dyn RemoteTarget> {
        self.0.target(pid)
    }

    /// Notifies `sink` once when the local or remote process `pid` exits, like
    /// [`Monitored::watch`]. Only remotely accessible processes can be monitored; for any other,
    /// `sink` receives `NoProcess`.
    pub fn watch(&self, pid: &Pid, sink: Arc<dyn DownSink>) -> Unwatch {
        let processes = &self.0.processes;
        let monitor = processes.next_monitor();
        if pid.node != *processes.node() {
            return self.0.watch(pid, monitor, sink);
        }
        match processes.get(pid.process).filter(AnyProcess::is_remote) {
            Some(process) => process.watch(monitor, sink),
            None => {
                sink.down(monitor, pid, &ExitReason::NoProcess);
                Unwatch::new(|| {})
            }
        }
    }

    /// Looks up the process with the unique name `name` on `node`. Returns `None` if that node has
    /// no remotely accessible process with this name. If `node` is this node, the local registry is
    /// read directly.
    ///
    /// The result may be stale. If the process has since exited, calls to it report that.
    ///
    /// # Errors
    /// [`WhereisError`].
    ///
    /// # Cancel safety
    /// Dropping the future abandons the lookup.
    pub async fn whereis<S: RemoteServer>(
        &self,
        node: &NodeName,
        name: &str,
        within: Duration,
    ) -> Result<Option<Address<S>>, WhereisError> {
        let inner = &self.0;
        let (node, found) = if *node == inner.processes.node().name {
            let process = inner.processes.registry().whereis(name);
            let found = process.map(|process| (process.id(), process.kind().to_owned()));
            (inner.processes.node().clone(), found)
        } else {
            let peer = inner.transport.peers().into_iter().find(|peer| peer.name() == node);
            let peer = peer.ok_or_else(|| WhereisError::NoNode(node.clone()))?;
            let node = peer.node().clone();
            let found = inner.remote_whereis(&peer, name, within).await;
            let found =
                found.map_err(|error| WhereisError::NoAnswer { node: node.clone(), error })?;
            (node, found)
        };
        match found {
            None => Ok(None),
            Some((process, kind)) if kind == S::KIND => {
                Ok(Some(self.address(&Pid { node, process })))
            }
            Some((_, found)) => Err(WhereisError::AnotherKind {
                node,
                name: name.to_owned(),
                found,
                wanted: S::KIND,
            }),
        }
    }

    /// Remote process statistics since startup.
    #[must_use]
    pub fn stats(&self) -> RemoteStats {
        let counts = &self.0.counts;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        RemoteStats {
            calls: read(&counts.calls),
            casts: read(&counts.casts),
            calls_pending: self.0.calls.pending(),
            answers_late: self.0.calls.late(),
            answers_unsent: read(&counts.answers_unsent),
            window_full: read(&counts.window_full),
            casts_refused: read(&counts.casts_refused),
            malformed: read(&counts.malformed),
            unchecked: read(&counts.unchecked),
        }
    }

    /// Describes the last cast that this node could not read, for ten minutes. Its sender gets no error.
    #[doc(hidden)]
    #[must_use]
    pub fn unreadable_cast(&self) -> Option<String> {
        self.0.unreadable_cast.recent(self.0.transport.clock().now())
    }

    /// Returns how this node's process calls have ended, sorted by peer and message kind.
    #[must_use]
    pub fn peer_calls(&self) -> Vec<PeerCalls> {
        self.0.calls.peer_calls()
    }

    /// Publishes the counts as metrics; call it periodically, for instance at every scrape.
    pub fn publish_metrics(&self) {
        let stats = self.stats();
        for (name, value) in [
            ("purlin_cluster_remote_calls_total", stats.calls),
            ("purlin_cluster_remote_casts_total", stats.casts),
            ("purlin_cluster_remote_answers_late_total", stats.answers_late),
            ("purlin_cluster_remote_answers_unsent_total", stats.answers_unsent),
            ("purlin_cluster_remote_window_full_total", stats.window_full),
            ("purlin_cluster_remote_casts_refused_total", stats.casts_refused),
            ("purlin_cluster_remote_malformed_total", stats.malformed),
            ("purlin_cluster_remote_unchecked_total", stats.unchecked),
        ] {
            metrics::counter!(name).absolute(value);
        }
    }
}

/// Lets a drain refuse messages from other nodes to local processes, and wait for accepted calls.
impl Intake for Remote {
    fn name(&self) -> &str {
        "process calls"
    }

    fn refuse_new(&self) {
        self.0.processes.refuse_inbound();
        // A call is counted before it checks for refusal, so any count read after this fence
        // includes every accepted call.
        fence(Ordering::SeqCst);
    }

    fn in_flight(&self) -> usize {
        self.0.unanswered.load(Ordering::SeqCst)
    }
}

impl Inner {
    /// The one target for `pid`, so that all references share its window.
    fn target(&self, pid: &Pid) -> Arc<Target> {
        let mut targets = self.targets.lock();
        if let Some(target) = targets.get(pid).and_then(Weak::upgrade) {
            return target;
        }
        let target = Arc::new(Target::new(Weak::clone(&self.me), pid.clone()));
        targets.insert(pid.clone(), Arc::downgrade(&target));
        target
    }

    /// Removes a target that is no longer referenced.
    fn forget_target(&self, pid: &Pid) {
        let mut targets = self.targets.lock();
        // Another task may have created a new target for `pid` meanwhile.
        if targets.get(pid).is_some_and(|target| target.strong_count() == 0) {
            targets.remove(pid);
        }
    }

    fn targets_on(&self, node: &NodeId) -> Vec<Arc<Target>> {
        let from = Pid { node: node.clone(), process: ProcessId(0) };
        let targets = self.targets.lock();
        let on_node = targets.range(from..).take_while(|(pid, _)| pid.node == *node);
        on_node.filter_map(|(_, target)| target.upgrade()).collect()
    }

    /// The error for a `pid` whose node is not connected: a later incarnation is known, the node is
    /// this node, or it is unreachable.
    fn not_connected_error(&self, pid: &Pid) -> CallError {
        let peers = self.transport.peers();
        let later =
            peers.iter().map(purlin_net::Peer::node).find(|node| node.supersedes(&pid.node));
        let own = Some(self.transport.node()).filter(|node| node.supersedes(&pid.node));
        match later.or(own) {
            Some(now) => {
                CallError::Stale { process: pid.process, asked: pid.node.clone(), now: now.clone() }
            }
            None if pid.node == *self.transport.node() => {
                CallError::NoProcess(purlin_process::Callee::Id(pid.process))
            }
            None => CallError::Unreachable(pid.node.clone()),
        }
    }

    /// Converts a send error into a call error. In every case nothing was sent.
    fn unsent(&self, error: SendError, pid: &Pid) -> CallError {
        match error {
            SendError::Full { .. } | SendError::Deadline { .. } => {
                CallError::Full(pid.node.clone())
            }
            SendError::TooLarge { bytes, max } => CallError::TooLarge { bytes, bytes_max: max },
            SendError::Encode(reason) => CallError::Unencodable(reason),
            SendError::NotConnected { .. }
            | SendError::NotAPeer(_)
            | SendError::UnknownChannel(_) => self.not_connected_error(pid),
            // `SendError` is non-exhaustive. Every variant means that nothing was sent.
            _ => CallError::Unreachable(pid.node.clone()),
        }
    }
}

/// The transport service that receives process messages.
struct Receiver(Weak<Inner>);

impl Service for Receiver {
    fn on_frame(&self, frame: Incoming<'_>) {
        if !inbound::continue_run(&self.0, &frame)
            && let Some(inner) = self.0.upgrade()
        {
            inner.receive(frame);
        }
    }

    fn on_batch_end(&self, _peer: &purlin_net::Peer) {
        inbound::end_run();
    }

    fn on_refused(&self, path: &ReturnPath, report: ErrorReport<'_>) {
        if let Some(inner) = self.0.upgrade() {
            inner.calls.on_refused(path, report);
        }
    }

    fn owes_reply(&self, path: &ReturnPath) -> bool {
        self.0.upgrade().is_some_and(|inner| inner.owes_reply(path))
    }

    fn on_close(&self, path: &ReturnPath, was_open: bool, cause: &Cause) {
        if let Some(inner) = self.0.upgrade() {
            inner.closed(path, was_open, cause);
        }
    }
}

impl Inner {
    fn closed(&self, path: &ReturnPath, was_open: bool, cause: &Cause) {
        let connection = path.connection();
        self.routes.write().retain(|(id, _)| *id != connection);
        self.descriptions.forget(connection);
        let node = path.node();
        self.calls.on_close(path, was_open, cause);
        // If the control connection never opened, its monitor requests were not sent. Fire the
        // monitors here, because the transport emits no second `Down` for a node that was already
        // down.
        if !was_open && path.channel() == ChannelId::CONTROL {
            self.node_down(node);
        }
        // Casts outstanding on this connection are lost. Reset the windows and wake waiting
        // senders.
        for target in self.targets_on(node) {
            target.disconnected(connection);
        }
    }
}

/// Follows peer events: resends monitors when a node connects, and fires them when it goes down.
async fn follow_peer_events(mut events: broadcast::Receiver<PeerEvent>, inner: Weak<Inner>) {
    loop {
        let event = events.recv().await;
        let Some(inner) = inner.upgrade() else { return };
        match event {
            Ok(PeerEvent::Up { peer }) => inner.resend_monitors(&peer),
            Ok(PeerEvent::ChannelUp { peer, channel: ChannelId::CONTROL }) => {
                if let Some(peer) = inner.transport.peer(&peer) {
                    inner.resend_monitors(&peer);
                }
            }
            Ok(PeerEvent::Down { peer, .. }) => inner.node_down(&peer),
            Ok(_) => {}
            Err(broadcast::error::RecvError::Lagged(_)) => inner.reconcile_monitors(),
            Err(broadcast::error::RecvError::Closed) => return,
        }
    }
}
