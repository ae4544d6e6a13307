//! A set replicated across the nodes of a cluster: the I/O shell around [`Sync`].
//!
//! Reads and writes do not pass through a background task. The writer's own task changes the state,
//! publishes the change to readers and queues it on the channels. A connection's reader joins
//! incoming deltas. One timer task per set drives retransmission and anti-entropy.

#[doc(hidden)]
pub mod bridge;
mod config;
mod drain;
mod error;
mod network;
mod persistence;
mod recovery;
pub(crate) mod watchers;
mod write;

use std::{
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use purlin_cluster::{Cluster, view::Member};
use purlin_core::{Clock, Hlc, HlcTimestamp, Instant, NodeId, NodeName, Rng, hlc::NodeTag, watch};
use purlin_net::Transport;
use purlin_store::Log;
use tokio::sync::{Notify, mpsc};

pub use self::{
    config::{CACHES, CRDT, EPHEMERAL, FLAGS, ReplicaConfig},
    drain::LateWrites,
    error::{StartError, StateError},
    watchers::{Change, Origin},
};
use self::{
    network::{ReplicaService, follow_members, follow_peers, hold_peers},
    persistence::{FlushProgress, PendingAppend, run_compactions, track_appends},
    recovery::Recovered,
    watchers::{ChangedKey, Channels},
};
use crate::{
    cell::{Cell, Kind},
    interest::Interest,
    journal::JournalConfig,
    overlay::{self, Effects, Overlay},
    slot::Slot,
    store::Changed,
    sync::{
        ContextSize, Counters, FirstFetches, Input, InterestBacklogFull, Lag, Membership, Output,
        Sync,
    },
    view::View,
    wire::Versions,
};

/// The minimum interval between two timer steps of the core.
const WAKE_EVERY: Duration = Duration::from_millis(1);

/// The status of a replica set on this node.
#[derive(Debug, Clone)]
pub struct SetStatus {
    /// The set's name.
    pub name: &'static str,
    /// The number of keys on this node.
    pub keys: usize,
    /// Which keys this node keeps.
    pub keeps: Interest,
    /// The requested interest. Keys outside it are dropped once another node is known to have them.
    pub wants: Interest,
    /// The replication status of each neighbour.
    pub lag: Vec<Lag>,
    /// The size of the causal metadata.
    pub context: ContextSize,
    /// The replication counters.
    pub counters: Counters,
    /// Messages that could not be handed to a channel; they are sent again.
    pub unsent: u64,
    /// The number of changes that could not be written to disk. They are lost if this node stops
    /// before it syncs with another.
    pub unpersisted: u64,
}

/// A handle to this node's replica of a set. Cheap to clone: all clones share one replica.
///
/// # Guarantees
/// Healthy: a write is readable locally when the call returns, and on other nodes one round trip
/// later. Partitioned: every side can read and write. After the heal, all sides converge and keep
/// every write, unless an operation that observed it overwrote or removed it. Restarted: a replica
/// fetches what it lacks from its neighbours in bounded pieces. An in-memory set is lost if all
/// nodes stop at once. A set with a directory recovers every write that [`ReplicaSet::persisted`]
/// waited for.
///
/// There is one exception. Suppose a node crashes before persisting a write, and other nodes
/// received the write only through an anti-entropy session that the crash interrupted. They then
/// have the new value but may not know which value it replaced. The old value can reappear *beside*
/// the new one, as if both were concurrent. It never replaces the new one.
#[derive(Clone)]
pub struct ReplicaSet {
    inner: Arc<Inner>,
}

struct Inner {
    config: ReplicaConfig,
    transport: Transport,
    clock: Arc<dyn Clock>,
    hlc: Arc<Hlc>,
    sync: Mutex<Sync>,
    /// Locked only while `sync` is locked.
    overlay: Mutex<Overlay>,
    /// Whether the set follows a cluster, whose topology then decides its neighbours.
    follows: AtomicBool,
    view: View,
    changes: Channels<Change>,
    changed_keys: Channels<ChangedKey>,
    /// Ends the change streams when the set is closed.
    closed: watch::Sender<bool>,
    wake: Notify,
    /// The timer task's next wake-up time, in nanoseconds on `clock`.
    sleeps_until: AtomicU64,
    published: AtomicU64,
    unsent: AtomicU64,
    unpersisted: AtomicU64,
    /// The node names of the incarnations recovered from the log at startup.
    earlier_writers: Vec<(NodeTag, NodeName)>,
    log: Option<Log>,
    journal: JournalConfig,
    /// The bytes appended since the last snapshot.
    appended_bytes: AtomicUsize,
    /// The size of the last snapshot in bytes.
    snapshot_bytes: AtomicUsize,
    /// Records handed to the log so far.
    recorded: AtomicU64,
    /// The number of failed appends that a snapshot covers, or `GAP` while one is not covered.
    refusals: AtomicU64,
    pending_appends: mpsc::UnboundedSender<PendingAppend>,
    flushed: watch::Sender<FlushProgress>,
    compact: Notify,
    /// The shutdown state. Changed only under the writer's lock.
    shutdown: Shutdown,
    /// The node's record of restores, and the part of a backup that holds this set.
    restoring: std::sync::OnceLock<(purlin_host::restoring::Restoring, &'static str)>,
}

/// The shutdown state of a set.
#[derive(Debug, Default)]
struct Shutdown {
    /// The node is leaving, so writes on behalf of users are not allowed.
    is_leaving: AtomicBool,
    /// Every write is refused.
    refuses: AtomicBool,
    /// Nothing changes any more, in memory or on disk.
    is_closed: AtomicBool,
}

impl fmt::Debug for ReplicaSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicaSet")
            .field("name", &self.inner.config.name)
            .field("keys", &self.inner.view.len())
            .finish_non_exhaustive()
    }
}

impl ReplicaSet {
    /// Starts a replica that syncs with every current and future peer of `transport`. The replica
    /// recovers its state from its directory if it has one, and otherwise starts empty.
    ///
    /// # Errors
    /// [`purlin_store::OpenError`] inside [`StartError`] when the directory cannot be
    /// read or is damaged; nothing was started.
    pub fn start(
        config: ReplicaConfig,
        transport: &Transport,
        hlc: Arc<Hlc>,
        rng: Rng,
    ) -> Result<Self, StartError> {
        Self::start_with(config, JournalConfig::default(), transport, hlc, rng)
    }

    /// Like [`ReplicaSet::start`], with custom journal sizes.
    ///
    /// # Errors
    /// As [`ReplicaSet::start`].
    pub fn start_with(
        config: ReplicaConfig,
        journal: JournalConfig,
        transport: &Transport,
        hlc: Arc<Hlc>,
        rng: Rng,
    ) -> Result<Self, StartError> {
        Self::start_in(None, config, journal, transport, hlc, rng)
    }

    /// See [`Sync::in_cell`] for `cell`.
    pub(crate) fn start_in(
        cell: Option<&str>,
        mut config: ReplicaConfig,
        journal: JournalConfig,
        transport: &Transport,
        hlc: Arc<Hlc>,
        rng: Rng,
    ) -> Result<Self, StartError> {
        let clock = Arc::clone(transport.clock());
        config.sync.durable = config.dir.is_some();
        let sync = Sync::new(config.sync, transport.node(), clock.now(), rng);
        let sync = cell.into_iter().fold(sync, Sync::in_cell);
        let opened = Recovered::open(&config, journal, sync)?;
        let Recovered { mut sync, view, log, log_size, mut begun } = opened;
        let earlier_writers = sync.known_incarnations().named(&transport.node().name);
        let requested = sync.set_interest(clock.now(), config.interest.clone(), &mut begun);
        if let Err(error) = requested {
            // The previous interest stays in effect. The status report shows the difference.
            tracing::error!(set = config.name, interest = %config.interest, %error, "keeping the previous interest");
        }
        // Bounded in practice, because the log limits the bytes queued for the disk.
        let (pending_appends, appends) = mpsc::unbounded_channel();
        let inner = Arc::new(Inner {
            transport: transport.clone(),
            clock,
            hlc,
            sync: Mutex::new(sync),
            overlay: Mutex::new(Overlay::new(transport.node().clone())),
            follows: AtomicBool::new(false),
            view,
            log,
            journal,
            // Count the recovered bytes, so that a node that restarts often still compacts.
            appended_bytes: AtomicUsize::new(log_size.appended),
            snapshot_bytes: AtomicUsize::new(log_size.snapshot),
            recorded: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
            pending_appends,
            flushed: watch::Sender::new(FlushProgress::default()),
            compact: Notify::new(),
            shutdown: Shutdown::default(),
            restoring: std::sync::OnceLock::new(),
            changes: Channels::default(),
            changed_keys: Channels::default(),
            closed: watch::Sender::new(false),
            wake: Notify::new(),
            sleeps_until: AtomicU64::new(0),
            published: AtomicU64::new(0),
            unsent: AtomicU64::new(0),
            unpersisted: AtomicU64::new(0),
            earlier_writers,
            config,
        });
        inner.apply_outputs(&inner.sync.lock(), begun);
        let events = transport.events();
        transport.register(inner.config.service, Arc::new(ReplicaService(Arc::downgrade(&inner))));
        tokio::spawn(follow_peers(Arc::downgrade(&inner), events));
        tokio::spawn(hold_peers(Arc::downgrade(&inner)));
        tokio::spawn(run_timer(Arc::downgrade(&inner)));
        if inner.log.is_some() {
            tokio::spawn(track_appends(Arc::downgrade(&inner), appends));
            tokio::spawn(run_compactions(Arc::downgrade(&inner)));
        }
        Ok(Self { inner })
    }

    /// Returns the current value of `key`. The read is local and lock-free.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Cell> {
        self.inner.view.get(key, || self.inner.clock.wall())
    }

    /// Like [`ReplicaSet::get`], for any key type that writes accept, such as `&str`.
    #[must_use]
    pub fn read(&self, key: impl AsRef<[u8]>) -> Option<Cell> {
        self.get(key.as_ref())
    }

    /// Returns up to `limit` entries whose keys begin with `prefix`, in key order, after the key
    /// `after`. The scan is local and lock-free, and is not a snapshot.
    #[must_use]
    pub fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Vec<(Bytes, Cell)> {
        self.inner.view.scan(prefix, after, limit, self.inner.clock.wall())
    }

    /// Iterates over all entries whose keys begin with `prefix`, in key order. It reads one page of
    /// [`ReplicaSet::scan`] at a time.
    pub fn entries<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = (Bytes, Cell)> + 'a {
        const PAGE: usize = 256;
        let pages = std::iter::successors(Some(self.scan(prefix, None, PAGE)), move |page| {
            let (last, _) = page.get(PAGE - 1)?;
            Some(self.scan(prefix, Some(last), PAGE))
        });
        pages.flatten()
    }

    /// Returns all entries at one point in time, including expired ones that are not yet removed.
    pub(crate) fn snapshot(&self) -> Vec<(Slot, Cell)> {
        let sync = self.inner.sync.lock();
        sync.store().iter().map(|(slot, cell)| (slot.clone(), cell.clone())).collect()
    }

    pub(crate) fn clock(&self) -> &dyn Clock {
        &*self.inner.clock
    }

    /// Whether the set is persisted to disk.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.inner.log.is_some()
    }

    /// Returns the node names of earlier writers, as recovered from the directory at startup.
    #[must_use]
    pub fn earlier_writers(&self) -> &[(NodeTag, NodeName)] {
        &self.inner.earlier_writers
    }

    /// Returns the set's current status.
    #[must_use]
    pub fn status(&self) -> SetStatus {
        let sync = self.inner.sync.lock();
        let (keeps, wants) = sync.interest();
        SetStatus {
            keeps: keeps.clone(),
            wants: wants.clone(),
            context: sync.context_size(),
            name: self.inner.config.name,
            keys: sync.store().len(),
            lag: sync.lag(self.inner.clock.now()),
            counters: sync.counters(),
            unsent: self.inner.unsent.load(Ordering::Relaxed),
            unpersisted: self.inner.unpersisted.load(Ordering::Relaxed),
        }
    }

    /// Returns those of `members` whose state this replica has not received since they became
    /// reachable. Until then, a missing entry may only be in transit. With the overlay on, the call
    /// starts fetching that state through the neighbours, so repeat it until the list is empty.
    #[must_use]
    pub fn missing_from(&self, members: Vec<NodeId>) -> Vec<NodeId> {
        let sync = self.inner.sync.lock();
        let mut overlay = self.inner.overlay.lock();
        let missing = overlay.missing(&sync, self.inner.clock.now(), members);
        overlay.wake_at().into_iter().for_each(|at| self.inner.wake_by(at));
        missing
    }

    pub(crate) fn first_fetches(&self) -> FirstFetches {
        self.inner.sync.lock().first_fetches()
    }

    /// Changes which keys this node keeps.
    ///
    /// Added keys are fetched from neighbours in bounded pieces. Local writes to keys outside the
    /// new interest are refused immediately. Their entries stay readable until a neighbour that
    /// still wants them is known to have them all, and are then dropped on this node only.
    ///
    /// # Errors
    /// [`InterestBacklogFull`] if too many earlier additions of keys are still being fetched.
    /// Nothing was changed.
    pub fn set_interest(&self, interest: Interest) -> Result<(), InterestBacklogFull> {
        let mut out = Vec::new();
        let mut sync = self.inner.sync.lock();
        let done = sync.set_interest(self.inner.clock.now(), interest, &mut out);
        self.inner.apply_outputs(&sync, out);
        self.inner.reschedule_timer(&sync);
        done
    }

    /// Reports the current membership. Call it on every change, so that the set can prune ended
    /// incarnations from its causal context. Otherwise none is ever pruned.
    pub fn members(&self, membership: Membership) {
        self.inner.step(Input::Members(membership));
    }

    /// Reports the membership of `cluster` to the set, now and on every change, until the set's
    /// last handle is dropped. While the cluster's overlay is on, the set then has only a few
    /// neighbours. A set that follows no cluster stays connected to every peer.
    pub fn follow(&self, cluster: &Cluster) {
        self.follow_expecting(cluster, |_| true);
    }

    /// Like [`ReplicaSet::follow`], for a set that few members run. The overlay links the members
    /// that `is_expected` accepts at once. It finds others by asking eight members every 5 s.
    pub fn follow_expecting(&self, cluster: &Cluster, is_expected: fn(&Member) -> bool) {
        self.inner.follows.store(true, Ordering::Relaxed);
        tokio::spawn(follow_members(Arc::downgrade(&self.inner), cluster.watch(), is_expected));
    }

    /// A timestamp later than everything read or written here so far.
    ///
    /// # Errors
    /// [`StateError::Clock`] if the clock cannot issue a timestamp.
    pub fn now(&self) -> Result<HlcTimestamp, StateError> {
        Ok(self.inner.hlc.now(self.inner.clock.wall())?)
    }

    /// Returns a timestamp later than everything read or written here so far, and later than
    /// `remote`, a timestamp received from another node outside this set. Subsequent local writes
    /// are ordered after it.
    ///
    /// # Errors
    /// [`StateError::Clock`] if the clock cannot issue a timestamp or rejects `remote`.
    pub fn now_after(&self, remote: HlcTimestamp) -> Result<HlcTimestamp, StateError> {
        Ok(self.inner.hlc.observe(remote, self.inner.clock.wall())?)
    }

    /// Returns the number of writes that this incarnation has made. [`ReplicaSet::seen`] returns
    /// the same number on another node once they have all arrived there.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.seen(NodeTag::of(self.inner.transport.node()))
    }

    /// Returns the counter up to which this replica has observed all writes of the incarnation
    /// `incarnation`, by any route. Those writes have been published to readers and watchers.
    #[must_use]
    pub fn seen(&self, incarnation: NodeTag) -> u64 {
        let sync = self.inner.sync.lock();
        let [plain, salted] = sync.tags(incarnation).map(|it| sync.store().history().seen_of(it));
        plain.max(salted)
    }

    /// Returns the number of local and remote changes published to readers so far.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.inner.published.load(Ordering::Relaxed)
    }

    /// Returns the kinds stored under `key`. Use it to resolve a key that holds two kinds after a
    /// heal.
    #[must_use]
    pub fn kinds(&self, key: &[u8]) -> Vec<Kind> {
        self.get(key).map(|cell| cell.kinds().collect()).unwrap_or_default()
    }
}

impl Inner {
    fn step(&self, input: Input) {
        self.step_overlay(overlay::Input::Replica(input));
    }

    fn step_overlay(&self, input: overlay::Input) {
        let (now, wall) = (self.clock.now(), self.clock.wall());
        let mut out = Effects::default();
        let mut sync = self.sync.lock();
        if self.shutdown.is_closed.load(Ordering::Relaxed) {
            return;
        }
        let mut overlay = self.overlay.lock();
        overlay.step(&mut sync, now, wall, input, &mut out);
        overlay.wake_at().into_iter().for_each(|at| self.wake_by(at));
        drop(overlay);
        out.messages.iter().for_each(|(to, message)| self.send(to, &message.encode()));
        self.apply_outputs(&sync, out.outputs);
        self.reschedule_timer(&sync);
    }

    fn reschedule_timer(&self, sync: &Sync) {
        self.wake_by(sync.wake_at(self.clock.now(), self.clock.wall()));
    }

    /// Wakes the timer task if `due` precedes its scheduled wake-up. Most messages do not advance a
    /// deadline, and waking the task for each would cost more than handling them.
    fn wake_by(&self, due: Instant) {
        if nanos(due) < self.sleeps_until.load(Ordering::Relaxed) {
            // Suppress further wake-ups until the task has recomputed its deadline.
            self.sleeps_until.store(0, Ordering::Relaxed);
            self.wake.notify_one();
        }
    }

    fn apply_outputs(&self, sync: &Sync, out: Vec<Output>) {
        for output in out {
            match output {
                Output::Send(to, message) => self.send(&to, &message.encode()),
                Output::Changed { from, changed } => {
                    self.observe(&changed);
                    self.publish_all(sync, &changed, &Origin::Told(from));
                }
                Output::Expired(changed) => self.publish_all(sync, &changed, &Origin::Expired),
                Output::Dropped(changed) => self.publish_all(sync, &changed, &Origin::Dropped),
                Output::Persist(record) => self.persist(&record),
                Output::CaughtUp(node) => {
                    tracing::debug!(set = self.config.name, %node, "caught up");
                }
                Output::Refused(node, reason) => {
                    tracing::warn!(set = self.config.name, %node, %reason, "a neighbour refused our writes");
                }
                Output::Incompatible(node, theirs) => {
                    let (set, ours) = (self.config.name, Versions::OURS);
                    tracing::warn!(set, %node, %theirs, %ours, "cannot replicate: no common protocol version");
                }
                Output::Revenant(node) => {
                    tracing::error!(set = self.config.name, %node, "a node connected with an ended incarnation: restart it");
                }
            }
        }
    }

    /// Advances the clock past the received timestamps, so that new local writes are ordered after
    /// them.
    fn observe(&self, changed: &[Changed]) {
        let cells = changed.iter().filter_map(|one| one.now.as_ref());
        let latest = cells.filter_map(Cell::last_written).max();
        if let Some(latest) = latest
            && let Err(error) = self.hlc.observe(latest, self.clock.wall())
            // The clock has recorded this timestamp, and the node then raises the stored limit.
            && !matches!(error, purlin_core::hlc::HlcError::CeilingReached { .. })
        {
            tracing::warn!(set = self.config.name, %error, "the clock rejected a remote timestamp");
        }
    }
}

/// Wakes the core at its deadlines. Exits after the last handle is dropped.
async fn run_timer(inner: Weak<Inner>) {
    let mut last = Instant::ZERO;
    loop {
        let Some(strong) = inner.upgrade() else { return };
        let pause = {
            // Hold the lock, so that the deadline cannot advance between computing and storing it.
            let sync = strong.sync.lock();
            let now = strong.clock.now();
            // Wake no more often than the timer resolution, and about once a second to check
            // whether any handle remains.
            let due = sync.wake_at(now, strong.clock.wall());
            let due = strong.overlay.lock().wake_at().map_or(due, |at| at.min(due));
            let due = due.max(last + WAKE_EVERY);
            let due = due.min(now + now.until_tick(Duration::from_secs(1)));
            strong.sleeps_until.store(nanos(due), Ordering::Relaxed);
            due.saturating_since(now)
        };
        let woken =
            !pause.is_zero() && tokio::time::timeout(pause, strong.wake.notified()).await.is_ok();
        if !woken {
            strong.step(Input::Woke);
            // Measure from the end of the step, so that a mass expiry does not starve writers and
            // connection readers.
            last = strong.clock.now();
        }
    }
}

pub(crate) fn nanos(at: Instant) -> u64 {
    u64::try_from(at.since_start().as_nanos()).unwrap_or(u64::MAX)
}
