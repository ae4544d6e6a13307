//! The process system of a node, which spawns, finds and shuts down processes.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{Clock, Fnv1a, Incarnation, NodeId, NodeName, Rng, SystemClock};
use purlin_guard::{Guard, Guards, ServedCalls};

use crate::{
    AnyProcess, CallError, Callee, ExitReason, Inbound, Message, MessageKind, MonitorId, ProcessId,
    ProcessInfo, RegisterError, Registry, SpawnError, SpawnOptions, Swept, Target,
    deadline::Deadlines,
    guarded::MethodGuards,
    link::propagation,
    process::{
        startup::Startup,
        untyped::{Control, Core},
    },
};

/// The bounds of one process system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessLimits {
    /// The limit on live processes. An idle process uses 1.5 KB (measured). Default 1,000,000
    /// (guess).
    pub processes_max: usize,
}

impl Default for ProcessLimits {
    fn default() -> Self {
        Self { processes_max: 1_000_000 }
    }
}

const SHARDS: usize = 16;

/// State shared by all processes of a node.
pub(crate) struct System {
    pub(crate) node: NodeId,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) deadlines: Deadlines,
    pub(crate) registry: Registry,
    processes_max: AtomicUsize,
    table: [Mutex<BTreeMap<ProcessId, Arc<dyn Control>>>; SHARDS],
    live: AtomicUsize,
    spawned: AtomicU64,
    processes: AtomicU64,
    monitors: AtomicU64,
    shutting_down: AtomicBool,
    refusing_inbound: AtomicBool,
    inbound: InboundCounters,
    guards: Guards,
    method_guards: MethodGuards,
}

#[derive(Debug, Default)]
struct InboundCounters {
    calls: AtomicU64,
    in_time: AtomicU64,
    late: AtomicU64,
    delivered: AtomicU64,
    stale: AtomicU64,
    no_process: AtomicU64,
    unknown_message: AtomicU64,
    undecodable: AtomicU64,
    overloaded: AtomicU64,
    draining: AtomicU64,
}

/// Counts of messages from other nodes by delivery result, since the process system started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct InboundCounts {
    /// Put into a mailbox.
    pub delivered: u64,
    /// Addressed to an earlier incarnation of this node.
    pub stale: u64,
    /// Addressed to a process that does not exist on this node.
    pub no_process: u64,
    /// Of a kind their target does not handle.
    pub unknown_message: u64,
    /// Of a known kind, but not decodable.
    pub undecodable: u64,
    /// Refused by a full mailbox or a guard.
    pub overloaded: u64,
    /// Refused because this node drains.
    pub draining: u64,
}

impl System {
    /// Returns the guard of the method behind `M`. Costs nothing if the method has none.
    #[inline]
    pub(crate) fn guard_of<M: Message>(&self) -> Option<&Guard> {
        Some(self.method_guards.get(&self.guards, M::KIND, M::NAME, M::GUARD_POLICY?))
    }

    /// Counts the end of a call from another node.
    #[inline]
    pub(crate) fn count_served(&self, is_late: bool) {
        let counter = if is_late { &self.inbound.late } else { &self.inbound.in_time };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn next_monitor(&self) -> MonitorId {
        MonitorId(self.monitors.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn next_process(&self) -> ProcessId {
        ProcessId(self.processes.fetch_add(1, Ordering::Relaxed))
    }

    /// Counts one more live process, unless the system is full or shutting down.
    pub(crate) fn reserve(&self) -> Result<Reservation<'_>, SpawnError> {
        let live = self.live.fetch_add(1, Ordering::AcqRel);
        let reservation = Reservation(Some(self));
        if self.shutting_down.load(Ordering::Acquire) {
            return Err(SpawnError::ShuttingDown);
        }
        let processes_max = self.processes_max.load(Ordering::Relaxed);
        if live >= processes_max {
            return Err(SpawnError::TooMany { live, processes_max });
        }
        Ok(reservation)
    }

    /// Registers a new process under its id and name, and links it to its parent.
    pub(crate) fn insert(
        &self,
        reservation: Reservation<'_>,
        process: &AnyProcess,
        options: &SpawnOptions,
        startup: &Startup,
    ) -> Result<(), SpawnError> {
        let id = process.id();
        if let Some(name) = &options.name {
            let registered =
                self.registry.register(name, process.clone(), options.metadata.clone());
            registered.map_err(|error| name_refused(name, error))?;
        }
        self.shard(id).lock().insert(id, Arc::clone(process.control()));
        self.spawned.fetch_add(1, Ordering::Relaxed);
        // From here on, the task decrements the live count when it ends.
        reservation.keep();
        if startup.linked
            && let Some(parent) = &startup.parent
        {
            propagation::link(parent, process);
        }
        metrics::counter!("purlin_process_spawns_total", "kind" => process.kind()).increment(1);
        Ok(())
    }

    /// Removes an exited process from the table and records its exit.
    pub(crate) fn ended(&self, core: &Core, reason: &ExitReason) {
        let removed = self.shard(core.pid.process).lock().remove(&core.pid.process);
        if removed.is_some() {
            self.live.fetch_sub(1, Ordering::AcqRel);
        }
        metrics::counter!("purlin_process_exits_total", "kind" => core.kind, "reason" => reason.as_str())
            .increment(1);
        match reason {
            ExitReason::Panicked(_) | ExitReason::Failed(_) => {
                tracing::warn!(process = %core.pid, kind = core.kind, %reason, "process failed");
            }
            ExitReason::Normal
            | ExitReason::Shutdown
            | ExitReason::Stopped(_)
            | ExitReason::Killed
            | ExitReason::NoProcess
            | ExitReason::NodeDown(_) => {
                tracing::debug!(process = %core.pid, kind = core.kind, %reason, "process exited");
            }
        }
    }

    fn shard(&self, process: ProcessId) -> &Mutex<BTreeMap<ProcessId, Arc<dyn Control>>> {
        &self.table[usize::try_from(process.0 % SHARDS as u64).expect("less than SHARDS")]
    }
}

/// The process system of one node. Cheap to clone; all clones are the same system.
///
/// Processes run as tokio tasks, so they must be spawned from inside a tokio runtime.
#[derive(Clone)]
pub struct Processes(Arc<System>);

impl fmt::Debug for Processes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Processes").field("node", &self.0.node).field("live", &self.live()).finish()
    }
}

impl Processes {
    /// The process system of the node `node`, with the default limits.
    #[must_use]
    pub fn new(node: NodeId, clock: Arc<dyn Clock>) -> Self {
        Self::with_limits(node, clock, ProcessLimits::default())
    }

    /// The process system of the node `node`.
    #[must_use]
    pub fn with_limits(node: NodeId, clock: Arc<dyn Clock>, limits: ProcessLimits) -> Self {
        // Retry jitter only has to differ between nodes and incarnations.
        let jitter = Rng::from_seed(Fnv1a::hash(node.to_string().as_bytes()));
        Self(Arc::new(System {
            guards: Guards::new(Arc::clone(&clock), jitter),
            method_guards: MethodGuards::default(),
            node,
            deadlines: Deadlines::new(Arc::clone(&clock)),
            clock,
            registry: Registry::default(),
            processes_max: AtomicUsize::new(limits.processes_max),
            table: Default::default(),
            live: AtomicUsize::new(0),
            spawned: AtomicU64::new(0),
            processes: AtomicU64::new(1),
            monitors: AtomicU64::new(1),
            shutting_down: AtomicBool::new(false),
            refusing_inbound: AtomicBool::new(false),
            inbound: InboundCounters::default(),
        }))
    }

    /// Changes the limit on live processes. Lowering it stops no process.
    pub fn set_processes_max(&self, processes_max: usize) {
        self.0.processes_max.store(processes_max, Ordering::Relaxed);
    }

    /// A process system for tests and examples: node `test@1` on the system clock.
    #[must_use]
    pub fn for_tests() -> Self {
        let name = NodeName::parse("test").expect("`test` is a node name");
        Self::new(NodeId::new(name, Incarnation(1)), Arc::new(SystemClock::new()))
    }

    pub(crate) fn of(system: &Arc<System>) -> Self {
        Self(Arc::clone(system))
    }

    #[inline]
    pub(crate) fn system(&self) -> &Arc<System> {
        &self.0
    }

    /// The node this system belongs to.
    #[must_use]
    pub fn node(&self) -> &NodeId {
        &self.0.node
    }

    /// The clock that this system uses.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.0.clock
    }

    /// Whether shutdown has begun. If so, processes may exit because of it, and spawning fails.
    #[must_use]
    pub fn is_shutting_down(&self) -> bool {
        self.0.shutting_down.load(Ordering::Acquire)
    }

    /// Returns the named guards of this node.
    #[must_use]
    pub fn guards(&self) -> &Guards {
        &self.0.guards
    }

    /// Returns the throughput and goodput of calls from other nodes to this node's processes.
    #[must_use]
    pub fn served(&self) -> ServedCalls {
        let InboundCounters { calls, in_time, late, .. } = &self.0.inbound;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        ServedCalls { received: read(calls), in_time: read(in_time), late: read(late) }
    }

    /// The local registry.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.0.registry
    }

    /// Returns the process with the id `process`, if it has not exited.
    #[must_use]
    pub fn get(&self, process: ProcessId) -> Option<AnyProcess> {
        self.0.shard(process).lock().get(&process).cloned().map(AnyProcess)
    }

    /// Returns the number of live processes. Each is one task of the runtime.
    #[must_use]
    pub fn live(&self) -> usize {
        self.0.live.load(Ordering::Acquire)
    }

    /// How many processes were started, ever.
    #[must_use]
    pub fn spawned(&self) -> u64 {
        self.0.spawned.load(Ordering::Relaxed)
    }

    /// Every process that has not ended, oldest first.
    #[must_use]
    pub fn all(&self) -> Vec<AnyProcess> {
        let mut all: Vec<AnyProcess> = Vec::with_capacity(self.live());
        for shard in &self.0.table {
            all.extend(shard.lock().values().cloned().map(AnyProcess));
        }
        all.sort_by_key(AnyProcess::id);
        all
    }

    /// Returns up to `count` processes with queued messages, fullest first. Fullness is the higher
    /// share of the two mailbox limits. Visits every process, but describes only those it returns.
    #[must_use]
    pub fn fullest_mailboxes(&self, count: usize) -> Vec<ProcessInfo> {
        let mut fullest: Vec<(f64, AnyProcess)> = Vec::new();
        for shard in &self.0.table {
            // Copy the shard, so that spawns do not wait for the locks of its mailboxes.
            let processes: Vec<_> = shard.lock().values().cloned().collect();
            for process in processes {
                let (usage, limits) = (process.usage(), process.limits());
                let share = (usage.messages as f64 / limits.messages_max as f64)
                    .max(usage.bytes as f64 / limits.bytes_max as f64);
                if usage.messages > 0 {
                    let at = fullest.partition_point(|(other, _)| *other >= share);
                    fullest.insert(at, (share, AnyProcess(process)));
                    fullest.truncate(count);
                }
            }
        }
        fullest.iter().map(|(_, process)| process.info()).collect()
    }

    /// Puts a message from another node into its target's mailbox. Never waits or spawns a task.
    ///
    /// `asked` is the incarnation of this node that the sender addressed. A call's reply, or the
    /// error returned here, goes to [`Inbound::reply`] exactly once. A full mailbox refuses the
    /// message under every policy except [`Overload::DropOldest`](crate::Overload::DropOldest).
    ///
    /// # Errors
    /// [`CallError::Stale`], [`CallError::NoProcess`], [`CallError::UnknownMessage`],
    /// [`CallError::Undecodable`], [`CallError::Overloaded`] or [`CallError::Draining`], each
    /// counted in [`Processes::inbound_counts`]. Nothing ran then.
    pub fn deliver(
        &self,
        asked: Incarnation,
        target: Target<'_>,
        kind: MessageKind,
        payload: &[u8],
        inbound: Inbound,
    ) -> Result<(), CallError> {
        match self.admit(asked, target) {
            Ok(process) => self.deliver_to(&process, kind, payload, inbound),
            Err(error) => {
                let outcome = Err(inbound.refuse(error));
                self.count_inbound(&outcome);
                outcome
            }
        }
    }

    /// As [`Processes::deliver`], to a process that was looked up before; saves the lookup.
    ///
    /// # Errors
    /// As [`Processes::deliver`], but never [`CallError::Stale`].
    #[inline]
    pub fn deliver_to(
        &self,
        process: &AnyProcess,
        kind: MessageKind,
        payload: &[u8],
        inbound: Inbound,
    ) -> Result<(), CallError> {
        if inbound.reply.is_some() {
            self.0.inbound.calls.fetch_add(1, Ordering::Relaxed);
        }
        let outcome = if self.0.refusing_inbound.load(Ordering::Acquire) {
            Err(inbound.refuse(CallError::Draining))
        } else {
            process.0.receive(kind, payload, inbound)
        };
        self.count_inbound(&outcome);
        outcome
    }

    /// Finds the target of a message from another node.
    ///
    /// # Errors
    /// [`CallError::Stale`] or [`CallError::NoProcess`].
    pub fn admit(&self, asked: Incarnation, target: Target<'_>) -> Result<AnyProcess, CallError> {
        let system = &self.0;
        if asked != system.node.incarnation {
            let process = match target {
                Target::Id(process) => process,
                Target::Name(_) => ProcessId(0),
            };
            let asked = NodeId::new(system.node.name.clone(), asked);
            return Err(CallError::Stale { process, asked, now: system.node.clone() });
        }
        match target {
            Target::Id(process) => {
                self.get(process).ok_or(CallError::NoProcess(Callee::Id(process)))
            }
            Target::Name(name) => system
                .registry
                .whereis(name)
                .ok_or_else(|| CallError::NoProcess(Callee::Name(name.into()))),
        }
    }

    #[inline]
    fn count_inbound(&self, outcome: &Result<(), CallError>) {
        let counters = &self.0.inbound;
        let (counter, what) = match outcome {
            Ok(()) => {
                counters.delivered.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Err(CallError::Stale { .. }) => (&counters.stale, "stale"),
            Err(CallError::NoProcess(_)) => (&counters.no_process, "no_process"),
            Err(CallError::UnknownMessage { .. }) => (&counters.unknown_message, "unknown_message"),
            Err(CallError::Undecodable { .. }) => (&counters.undecodable, "undecodable"),
            Err(CallError::Draining) => (&counters.draining, "draining"),
            Err(_) => (&counters.overloaded, "overloaded"),
        };
        counter.fetch_add(1, Ordering::Relaxed);
        metrics::counter!("purlin_process_inbound_refused_total", "reason" => what).increment(1);
    }

    /// Returns the counts of messages from other nodes by delivery result.
    #[must_use]
    pub fn inbound_counts(&self) -> InboundCounts {
        let counters = &self.0.inbound;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        InboundCounts {
            delivered: read(&counters.delivered),
            stale: read(&counters.stale),
            no_process: read(&counters.no_process),
            unknown_message: read(&counters.unknown_message),
            undecodable: read(&counters.undecodable),
            overloaded: read(&counters.overloaded),
            draining: read(&counters.draining),
        }
    }

    /// From now on refuses messages from other nodes with [`CallError::Draining`]; those already
    /// in mailboxes are handled. For the last step of a drain.
    pub fn refuse_inbound(&self) {
        self.0.refusing_inbound.store(true, Ordering::Release);
    }

    /// Sweeps `swept` every 10 ms until it returns `false`. Used for tables of pending remote
    /// calls.
    pub fn watch_deadlines(&self, swept: Arc<dyn Swept>) {
        self.0.deadlines.watch(swept);
    }

    /// Drops the deadline sweeper's references to all pending calls. Call this after dropping the
    /// system's runtime, as a simulator does to kill a node. The callers no longer exist then, and
    /// the references would keep the node in memory.
    pub fn forget_calls(&self) {
        self.0.deadlines.forget();
    }

    /// Allocates an id for a monitor that no process owns.
    #[must_use]
    pub fn next_monitor(&self) -> MonitorId {
        self.0.next_monitor()
    }

    /// Stops all processes, allowing a total of `within` for graceful exits.
    ///
    /// Spawning fails from now on. Processes without a live parent are drained one at a time,
    /// newest first, because newer processes may depend on older ones. Supervisors stop their
    /// children in the same order. A process that does not exit in time is killed, and is awaited
    /// for up to 1 s more.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the remaining processes running. Spawning stays disabled.
    pub async fn shutdown(&self, within: Duration) -> ShutdownReport {
        self.0.shutting_down.store(true, Ordering::Release);
        let deadline = tokio::time::Instant::now() + within;
        let mut report = ShutdownReport::default();
        while let Some(root) = self.newest_root() {
            root.drain();
            let timeout = deadline.min(tokio::time::Instant::now() + root.0.core().drain_within);
            if tokio::time::timeout_at(timeout, root.exited()).await.is_ok() {
                report.drained += 1;
                continue;
            }
            root.kill();
            if tokio::time::timeout(KILL_GRACE, root.exited()).await.is_ok() {
                report.killed += 1;
            } else {
                // The process blocks its thread, so it cannot be stopped from within this program.
                tracing::error!(process = ?root, "a process does not reach an await point and cannot be killed");
                report.stuck += 1;
                self.0.ended(root.0.core(), &ExitReason::Killed);
            }
        }
        report
    }

    fn newest_root(&self) -> Option<AnyProcess> {
        let all = self.all();
        let is_live = |id: ProcessId| all.binary_search_by_key(&id, AnyProcess::id).is_ok();
        all.iter().rev().find(|process| !process.0.core().parent.is_some_and(is_live)).cloned()
    }
}

/// How long a killed process may take to reach an await point.
const KILL_GRACE: Duration = Duration::from_secs(1);

/// The result of a shutdown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShutdownReport {
    /// Top-level processes that exited gracefully, together with their children.
    pub drained: usize,
    /// Processes that had to be killed.
    pub killed: usize,
    /// Processes that block their thread and could not even be killed.
    pub stuck: usize,
}

fn name_refused(name: &str, error: RegisterError) -> SpawnError {
    match error {
        RegisterError::NameTaken { name, by } => SpawnError::NameTaken { name, by },
        RegisterError::NoProcess(_) | RegisterError::Length(_) | RegisterError::TooMany => {
            SpawnError::Name { name: name.to_owned(), reason: error.to_string() }
        }
    }
}

/// A reserved slot in the live process count. Released on drop, unless `keep` is called.
pub(crate) struct Reservation<'a>(Option<&'a System>);

impl Reservation<'_> {
    fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if let Some(system) = self.0 {
            system.live.fetch_sub(1, Ordering::AcqRel);
        }
    }
}
