//! A set replicated across the nodes of a cluster: the I/O shell around [`Sync`].
//!
//! Reads and writes do not pass through a background task. The writer's own task changes the state,
//! publishes the change to readers and queues it on the channels. A connection's reader joins
//! incoming deltas. One timer task per set drives retransmission and anti-entropy.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use purlin_cluster::{Cluster, drain::Intake, view::Watch};
use purlin_core::{
    Clock, Hlc, HlcError, HlcTimestamp, Instant, NodeId, NodeName, Rng, WallTime, hlc::NodeTag,
    watch,
};
use purlin_net::{
    ChannelId, Incoming, PartitionKey, PeerEvent, Service, ServiceId, Transport, Urgency,
};
use purlin_store::{AppendError, Disk, Log, LogConfig, Lsn, OpenError, RealDisk, disk::Step};
use tokio::sync::{Notify, broadcast, mpsc, oneshot};

use crate::{
    cell::{Cell, Kind, Written},
    digest::Leaf,
    interest::Interest,
    journal::{JournalConfig, Record, RecordError},
    slot::{KeyError, Slot},
    store::{Changed, Made, Store, WriteError},
    sync::{
        ContextSize, Counters, Input, Lag, Membership, Output, StillCatchingUp, Sync, SyncConfig,
    },
    view::View,
    wire::{Message, Versions},
};

/// The minimum interval between two timer steps of the core.
const WAKE_EVERY: Duration = Duration::from_millis(1);

/// How many changes a watcher may fall behind before it receives a lag error with the missed count.
const CHANGES_MAX: usize = 4_096;

/// The service id of the set that stores named, non-ephemeral state.
pub const CRDT: ServiceId = ServiceId(8);
/// The service id of the set that stores ephemeral values.
pub const EPHEMERAL: ServiceId = ServiceId(9);
/// The service id of the set that stores feature flags.
pub const FLAGS: ServiceId = ServiceId(10);
/// The service id of the set that stores replicated caches.
pub const CACHES: ServiceId = ServiceId(11);

/// The maximum number of bytes queued for the disk.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// The identity, limits and storage of a replica set.
#[derive(Debug, Clone)]
pub struct ReplicaConfig {
    /// The set's service id. It must be unique to the set and the same on all nodes.
    pub service: ServiceId,
    /// The set's name in metrics and on the console.
    pub name: &'static str,
    /// The key count at which local writes of new keys are refused. Remote writes are exempt,
    /// because refusing them would prevent convergence. Default 2 million.
    pub keys_max: usize,
    /// The keys that this node keeps. Default all. Other keys cannot be read or written here and
    /// use no resources. To survive the simultaneous loss of n nodes, keep each key on n + 1 nodes.
    pub interest: Interest,
    /// The replication settings.
    pub sync: SyncConfig,
    /// The directory that persists the set across restarts. `None` keeps it in memory only.
    pub dir: Option<PathBuf>,
    /// The disk that `dir` is on. Default [`RealDisk`]. A simulator substitutes its own.
    pub disk: Arc<dyn Disk>,
}

impl ReplicaConfig {
    /// Creates a configuration with default limits for the set `name` with the id `service`.
    #[must_use]
    pub fn new(service: ServiceId, name: &'static str) -> Self {
        Self {
            service,
            name,
            keys_max: 2_000_000,
            interest: Interest::all(),
            sync: SyncConfig::default(),
            dir: None,
            disk: RealDisk::shared(),
        }
    }
}

/// Why a write was not made. Nothing was changed anywhere.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// The key is empty or too long.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The name contains a zero byte, which is reserved to separate a collection's name from its
    /// keys.
    #[error("a name holds no zero byte")]
    Name,
    /// The store refused the write, for example because the key holds another kind.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The set is full.
    #[error("{keys} keys reach the limit {max}")]
    Full {
        /// How many keys there are.
        keys: usize,
        /// The limit.
        max: usize,
    },
    /// The clock refuses to issue a timestamp.
    #[error(transparent)]
    Clock(#[from] HlcError),
    /// The node is leaving or has left: the write would reach no other node. Write on another one.
    #[error("this node is leaving the cluster: write on another node")]
    Leaving,
}

/// How a draining node handles writes that arrive after it has finished its accepted work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LateWrites {
    /// Late writes are refused with [`StateError::Leaving`].
    Refused,
    /// Late writes are accepted but may never be replicated. Use this for the node's own
    /// bookkeeping. Code that writes on behalf of a user must call [`ReplicaSet::check_open`]
    /// first.
    Taken,
}

impl StateError {
    /// Always "not done".
    #[must_use]
    pub fn outcome(&self) -> purlin_core::Outcome {
        purlin_core::Outcome::NotDone
    }

    /// Returns what the caller should do about the error.
    #[must_use]
    pub fn advice(&self) -> purlin_core::Advice {
        match self {
            Self::Write(WriteError::Overwritten { .. }) | Self::Clock(_) => {
                purlin_core::Advice::Retry
            }
            Self::Leaving => purlin_core::Advice::RetryElsewhere(None),
            Self::Key(_) | Self::Name | Self::Write(_) | Self::Full { .. } => {
                purlin_core::Advice::GiveUp
            }
        }
    }
}

/// Why a set was not started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The set's log cannot be read.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A log record cannot be decoded, so starting would lose its data.
    #[error("{file}: record {lsn}: {error}")]
    Record {
        /// The file that contains the record.
        file: PathBuf,
        /// The record's log sequence number.
        lsn: Lsn,
        /// Why the record cannot be decoded.
        error: RecordError,
    },
}

/// A change to one entry. Watchers receive changes in the order in which their node applied them.
#[derive(Debug, Clone)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The previous value, as last reported to the watcher.
    pub before: Option<Cell>,
    /// The new value, or `None` if the entry was removed.
    pub now: Option<Cell>,
    /// The cause of the change.
    pub origin: Origin,
}

/// Where a change came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// The change was written on this node.
    Here,
    /// The change was received from the given node, which is not necessarily its writer.
    Told(NodeId),
    /// The entry expired.
    Expired,
    /// The key is no longer in this node's interest. Other nodes still keep it.
    Dropped,
}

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
    view: View,
    changes: broadcast::Sender<Change>,
    /// The subset of `changes` whose origin is `Told` or `Dropped`.
    told: broadcast::Sender<Change>,
    wake: Notify,
    /// The timer task's next wake-up time, in nanoseconds on `clock`.
    sleeps_until: AtomicU64,
    shown: AtomicU64,
    unsent: AtomicU64,
    unpersisted: AtomicU64,
    /// The node names of the incarnations recovered from the log at startup.
    earlier_writers: Vec<(NodeTag, NodeName)>,
    log: Option<Log>,
    journal: JournalConfig,
    /// The bytes appended since the last snapshot.
    unwritten_bytes: AtomicUsize,
    /// The size of the last snapshot in bytes.
    whole_bytes: AtomicUsize,
    /// Records handed to the log so far.
    recorded: AtomicU64,
    /// The number of failed appends that a snapshot covers, or [`GAP`] while one is not covered.
    refusals: AtomicU64,
    flushing: mpsc::UnboundedSender<Flushing>,
    flushed: watch::Sender<Flushed>,
    compact: Notify,
    /// The shutdown state. Changed only under the writer's lock.
    ending: Ending,
}

/// The shutdown state of a set.
#[derive(Debug, Default)]
struct Ending {
    /// The node is leaving, so writes on behalf of users are not allowed.
    is_leaving: AtomicBool,
    /// Every write is refused.
    refuses: AtomicBool,
    /// Nothing changes any more, in memory or on disk.
    is_closed: AtomicBool,
}

/// A refusal count that no log reaches, so every append that passes it fails.
const GAP: u64 = u64::MAX;

/// The number of a record and the pending result of its append.
type Flushing = (u64, oneshot::Receiver<Result<Lsn, AppendError>>);

/// The progress of writing records to disk.
#[derive(Debug, Default)]
struct Flushed {
    /// The number of the last record whose append has succeeded or failed.
    upto: u64,
    /// The last failed append, unless a later snapshot covers it.
    failed: Option<(u64, AppendError)>,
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
    /// [`OpenError`] inside [`StartError`] when the directory cannot be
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
        mut config: ReplicaConfig,
        journal: JournalConfig,
        transport: &Transport,
        hlc: Arc<Hlc>,
        rng: Rng,
    ) -> Result<Self, StartError> {
        let clock = Arc::clone(transport.clock());
        config.sync.durable = config.dir.is_some();
        let sync = Sync::new(config.sync, transport.node(), clock.now(), rng);
        let opened = Opened::open(&config, journal, sync)?;
        let Opened { mut sync, view, log, log_size, mut begun } = opened;
        let earlier_writers = sync.known_lives().named(&transport.node().name);
        let asked = sync.set_interest(clock.now(), config.interest.clone(), &mut begun);
        if let Err(error) = asked {
            // The previous interest stays in effect. The status report shows the difference.
            tracing::error!(set = config.name, interest = %config.interest, %error, "as before");
        }
        // Bounded in practice, because the log limits the bytes queued for the disk.
        let (flushing, fates) = mpsc::unbounded_channel();
        let inner = Arc::new(Inner {
            transport: transport.clone(),
            clock,
            hlc,
            sync: Mutex::new(sync),
            view,
            log,
            journal,
            // Count the recovered bytes, so that a node that restarts often still compacts.
            unwritten_bytes: AtomicUsize::new(log_size.unwritten),
            whole_bytes: AtomicUsize::new(log_size.whole),
            recorded: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
            flushing,
            flushed: watch::Sender::new(Flushed::default()),
            compact: Notify::new(),
            ending: Ending::default(),
            changes: broadcast::channel(CHANGES_MAX).0,
            told: broadcast::channel(CHANGES_MAX).0,
            wake: Notify::new(),
            sleeps_until: AtomicU64::new(0),
            shown: AtomicU64::new(0),
            unsent: AtomicU64::new(0),
            unpersisted: AtomicU64::new(0),
            earlier_writers,
            config,
        });
        inner.carry_out(&inner.sync.lock(), begun);
        let events = transport.events();
        transport.register(inner.config.service, Arc::new(Ear(Arc::downgrade(&inner))));
        tokio::spawn(follow_peers(Arc::downgrade(&inner), events));
        tokio::spawn(keep_time(Arc::downgrade(&inner)));
        if inner.log.is_some() {
            tokio::spawn(note_fates(Arc::downgrade(&inner), fates));
            tokio::spawn(keep_small(Arc::downgrade(&inner)));
        }
        Ok(Self { inner })
    }

    /// Returns the current value of `key`. The read is local and lock-free.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Cell> {
        self.inner.view.get(key, || self.inner.clock.wall())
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

    /// Subscribes to future changes. A watcher that falls more than 4,096 changes behind receives
    /// the number that it missed, and should reread the keys that it needs.
    #[must_use]
    pub fn watch(&self) -> broadcast::Receiver<Change> {
        self.inner.changes.subscribe()
    }

    /// Like [`ReplicaSet::watch`], but omits local writes, which the writer already knows about,
    /// and expirations, whose time is known from the write.
    #[must_use]
    pub fn watch_others(&self) -> broadcast::Receiver<Change> {
        self.inner.told.subscribe()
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

    /// Changes which keys this node keeps.
    ///
    /// Added keys are fetched from neighbours in bounded pieces. Local writes to keys outside the
    /// new interest are refused immediately. Their entries stay readable until a neighbour that
    /// still wants them is known to have them all, and are then dropped on this node only.
    ///
    /// # Errors
    /// [`StillCatchingUp`] if too many earlier additions of keys are still being fetched. Nothing
    /// was changed.
    pub fn set_interest(&self, interest: Interest) -> Result<(), StillCatchingUp> {
        let mut out = Vec::new();
        let mut sync = self.inner.sync.lock();
        let done = sync.set_interest(self.inner.clock.now(), interest, &mut out);
        self.inner.carry_out(&sync, out);
        self.inner.wake_in_time(&sync);
        done
    }

    /// Reports the current membership. Call it on every change, so that the set can prune ended
    /// incarnations from its causal context. Otherwise none is ever pruned.
    pub fn members(&self, membership: Membership) {
        self.inner.step(Input::Members(membership));
    }

    /// Reports the membership of `cluster` to the set, now and on every change, until the set's
    /// last handle is dropped.
    pub fn follow(&self, cluster: &Cluster) {
        tokio::spawn(follow_members(Arc::downgrade(&self.inner), cluster.watch()));
    }

    /// Makes a drain of this node wait until its neighbours have all local writes. The wait begins
    /// after all accepted requests are answered, because they may write. `late` decides how later
    /// writes are handled.
    pub fn leave_with(&self, cluster: &Cluster, late: LateWrites) {
        let inner = Arc::downgrade(&self.inner);
        cluster.add_intake(Arc::new(Departure { inner, late, since: OnceLock::new() }));
    }

    /// Prepares this node to leave without a drain. Applies `late` to further writes, and waits up
    /// to `within` for the neighbours to receive the earlier ones. Returns the number of neighbours
    /// that may still lack writes.
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting only.
    pub async fn leave(&self, late: LateWrites, within: Duration) -> usize {
        self.inner.leave(late);
        let until = self.inner.clock.now() + within;
        loop {
            let behind = self.inner.neighbours_behind(true);
            if behind == 0 || self.inner.clock.now() >= until {
                return behind;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Checks that writes on behalf of users are still accepted.
    ///
    /// # Errors
    /// [`StateError::Leaving`] when this node is leaving or has left.
    pub fn check_open(&self) -> Result<(), StateError> {
        match self.inner.ending.is_leaving.load(Ordering::Relaxed) {
            true => Err(StateError::Leaving),
            false => Ok(()),
        }
    }

    /// Closes the set, which stays readable but no longer changes. On success, all local writes are
    /// on disk and nothing more is written to it.
    ///
    /// # Errors
    /// As [`ReplicaSet::persisted`].
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting only.
    pub async fn close(&self) -> Result<(), AppendError> {
        {
            let _no_writer = self.inner.sync.lock();
            let ending = &self.inner.ending;
            for ends in [&ending.is_leaving, &ending.refuses, &ending.is_closed] {
                ends.store(true, Ordering::Relaxed);
            }
        }
        self.persisted().await
    }

    /// Writes a register, which expires after `ttl` if one is given. Returns the version written.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Option<Duration>,
    ) -> Result<HlcTimestamp, StateError> {
        let written = self.stamp(value.into(), ttl)?;
        let at = written.at;
        self.write(key.into(), |store, slot| store.put_over(slot, written).map(Some))?;
        Ok(at)
    }

    /// Writes a register if its version here is still `expected`; `None` expects no value.
    ///
    /// # Errors
    /// [`WriteError::Overwritten`] inside [`StateError`] if the version differs. Writes on two
    /// sides of a partition may both succeed, in which case the later one wins.
    pub fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Option<Duration>,
        expected: Option<HlcTimestamp>,
    ) -> Result<HlcTimestamp, StateError> {
        let written = self.stamp(value.into(), ttl)?;
        let at = written.at;
        let put = |store: &mut Store, slot| store.put_over_if(slot, written, expected).map(Some);
        self.write(key.into(), put)?;
        Ok(at)
    }

    /// Writes a register that keeps concurrent values.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn set_value(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<(), StateError> {
        let value = value.into();
        self.write(key.into(), |store, slot| store.set_value(slot, value).map(Some)).map(drop)
    }

    /// Adds to a counter and returns its value on this replica.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn add(&self, key: impl Into<Bytes>, by: i64) -> Result<i128, StateError> {
        let key = key.into();
        self.write(key.clone(), |store, slot| store.add(slot, by).map(Some))?;
        Ok(self.get(&key).map_or(0, |cell| cell.count()))
    }

    /// Adds an element to a set.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn insert(
        &self,
        key: impl Into<Bytes>,
        element: impl Into<Bytes>,
    ) -> Result<(), StateError> {
        let element = element.into();
        self.write(key.into(), |store, slot| store.insert(slot, element).map(Some)).map(drop)
    }

    /// Removes an element from a set. Returns `false` if this replica did not have the element.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn remove_element(
        &self,
        key: impl Into<Bytes>,
        element: &Bytes,
    ) -> Result<bool, StateError> {
        self.write(key.into(), |store, slot| Ok(store.remove_element(&slot, element)))
    }

    /// Writes a field of a map. Returns the version written.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn put_field(
        &self,
        key: impl Into<Bytes>,
        field: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<HlcTimestamp, StateError> {
        let (field, written) = (field.into(), self.stamp(value.into(), None)?);
        let at = written.at;
        self.write(key.into(), |store, slot| store.put_field(slot, field, written).map(Some))?;
        Ok(at)
    }

    /// Removes a field from a map. Returns `false` if this replica did not have the field.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn remove_field(&self, key: impl Into<Bytes>, field: &Bytes) -> Result<bool, StateError> {
        self.write(key.into(), |store, slot| Ok(store.remove_field(&slot, field)))
    }

    /// Removes all values that this replica has observed under `key`. Returns `false` if there are
    /// none.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn remove(&self, key: impl Into<Bytes>) -> Result<bool, StateError> {
        self.write(key.into(), |store, slot| Ok(store.remove(&slot)))
    }

    /// Removes the observed value of one kind under `key`. Returns `false` if there is none. If the
    /// key holds two kinds after a heal, the other kind remains.
    ///
    /// # Errors
    /// [`WriteError::WrongKind`] inside [`StateError`] when the key holds only another kind.
    pub fn remove_kind(&self, key: impl Into<Bytes>, kind: Kind) -> Result<bool, StateError> {
        self.write(key.into(), |store, slot| store.remove_kind(&slot, kind))
    }

    /// Removes a register if its version here is still `expected`.
    ///
    /// # Errors
    /// [`WriteError::Overwritten`] inside [`StateError`] if the version differs. Nothing was
    /// changed.
    pub fn remove_if(
        &self,
        key: impl Into<Bytes>,
        expected: HlcTimestamp,
    ) -> Result<bool, StateError> {
        let now = self.inner.clock.wall();
        self.write(key.into(), |store, slot| store.remove_if(&slot, expected, now))
    }

    /// A timestamp later than everything read or written here so far.
    ///
    /// # Errors
    /// [`StateError::Clock`] if the clock cannot issue a timestamp.
    pub fn now(&self) -> Result<HlcTimestamp, StateError> {
        Ok(self.inner.hlc.now(self.inner.clock.wall())?)
    }

    /// Returns a timestamp later than everything read or written here so far, and later than
    /// `heard`, a timestamp received from another node outside this set. Subsequent local writes
    /// are ordered after it.
    ///
    /// # Errors
    /// [`StateError::Clock`] if the clock cannot issue a timestamp or rejects `heard`.
    pub fn now_after(&self, heard: HlcTimestamp) -> Result<HlcTimestamp, StateError> {
        Ok(self.inner.hlc.observe(heard, self.inner.clock.wall())?)
    }

    /// Waits until everything written here so far is on disk. Returns at once for a set in memory.
    ///
    /// # Errors
    /// [`AppendError`] if a change could not be written to disk. Treat its outcome as unknown: it
    /// remains in memory and on the replicas that received it, so it may survive. The error
    /// persists until a new snapshot is written, which the set attempts automatically.
    ///
    /// # Cancel safety
    /// Safe: dropping it only stops waiting.
    pub async fn persisted(&self) -> Result<(), AppendError> {
        if self.inner.log.is_none() {
            return Ok(());
        }
        let wanted = self.inner.recorded.load(Ordering::Acquire);
        let mut flushed = self.inner.flushed.subscribe();
        let settled = flushed.wait_for(|flushed| flushed.upto >= wanted).await;
        match settled.map(|flushed| flushed.failed.clone()) {
            Ok(None) => Ok(()),
            Ok(Some((_, error))) => Err(error),
            Err(_gone) => Err(AppendError::Closed),
        }
    }

    /// Returns the number of writes that this incarnation has made. [`ReplicaSet::seen`] returns
    /// the same number on another node once they have all arrived there.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.seen(NodeTag::of(self.inner.transport.node()))
    }

    /// Returns the counter up to which this replica has observed all writes of the incarnation
    /// `life`, by any route. Those writes have been published to readers and watchers.
    #[must_use]
    pub fn seen(&self, life: NodeTag) -> u64 {
        let sync = self.inner.sync.lock();
        sync.store().known().seen_of(life)
    }

    /// Returns the number of local and remote changes published to readers so far.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.inner.shown.load(Ordering::Relaxed)
    }

    pub(crate) fn stamp(&self, value: Bytes, ttl: Option<Duration>) -> Result<Written, StateError> {
        // Check this first, because the clock also starts failing soon after the node stops.
        if self.inner.ending.refuses.load(Ordering::Relaxed) {
            return Err(StateError::Leaving);
        }
        let at = self.now()?;
        let expires = ttl.map(|ttl| {
            let ttl = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            WallTime::from_millis(at.millis().as_millis().saturating_add(ttl))
        });
        Ok(Written { at, expires, value })
    }

    pub(crate) fn write<M: Into<Made>>(
        &self,
        key: Bytes,
        change: impl FnOnce(&mut Store, Slot) -> Result<Option<M>, WriteError>,
    ) -> Result<bool, StateError> {
        let inner = &*self.inner;
        let mut out = Vec::new();
        let mut sync = inner.sync.lock();
        if inner.ending.refuses.load(Ordering::Relaxed) {
            return Err(StateError::Leaving);
        }
        let slot = sync.store().slot(&key)?;
        let keys = sync.store().len();
        if keys >= inner.config.keys_max && sync.store().get(&slot).is_none() {
            return Err(StateError::Full { keys, max: inner.config.keys_max });
        }
        let ends_first = sync.first_expiry();
        let done =
            sync.write(inner.clock.now(), &slot, |store| change(store, slot.clone()), &mut out)?;
        if done {
            inner.show(&sync, &slot, &Origin::Here);
        }
        inner.carry_out(&sync, out);
        // Only a pending send or a new earliest expiry can move the next deadline forward.
        if sync.has_neighbours() || sync.first_expiry() != ends_first {
            inner.wake_in_time(&sync);
        }
        Ok(done)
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
        let (now, wall) = (self.clock.now(), self.clock.wall());
        let mut out = Vec::new();
        let mut sync = self.sync.lock();
        if self.ending.is_closed.load(Ordering::Relaxed) {
            return;
        }
        sync.step(now, wall, input, &mut out);
        self.carry_out(&sync, out);
        self.wake_in_time(&sync);
    }

    fn leave(&self, late: LateWrites) {
        // The lock ensures that each write is either awaited by the drain or refused.
        let sync = self.sync.lock();
        self.ending.is_leaving.store(true, Ordering::Relaxed);
        // With no neighbours, no replica can miss a write. The final writes of stopping processes
        // still reach the disk.
        if late == LateWrites::Refused && sync.has_neighbours() {
            self.ending.refuses.store(true, Ordering::Relaxed);
        }
    }

    fn neighbours_behind(&self, waits_for_silent: bool) -> usize {
        let mut out = Vec::new();
        let mut sync = self.sync.lock();
        let behind = sync.neighbours_behind(self.clock.now(), waits_for_silent, &mut out);
        self.carry_out(&sync, out);
        behind
    }

    /// Wakes the timer task if a deadline precedes its scheduled wake-up. Most messages do not
    /// advance a deadline, and waking the task for each would cost more than handling them.
    fn wake_in_time(&self, sync: &Sync) {
        let now = self.clock.now();
        let due = nanos(sync.wake_at(now, self.clock.wall()));
        if due < self.sleeps_until.load(Ordering::Relaxed) {
            // Suppress further wake-ups until the task has recomputed its deadline.
            self.sleeps_until.store(0, Ordering::Relaxed);
            self.wake.notify_one();
        }
    }

    /// Publishes an entry's current value to readers and watchers. Called under the writer's lock,
    /// so that both see changes in the same order.
    fn show(&self, sync: &Sync, slot: &Slot, origin: &Origin) {
        let now = sync.store().get(slot);
        let told = match origin {
            Origin::Told(_) | Origin::Dropped => self.told.receiver_count() > 0,
            Origin::Here | Origin::Expired => false,
        };
        let is_watched = told || self.changes.receiver_count() > 0;
        let before = if is_watched { self.view.shown(slot) } else { None };
        self.view.show(slot, now);
        self.shown.fetch_add(1, Ordering::Relaxed);
        if is_watched {
            let now = now.cloned();
            let key = Bytes::copy_from_slice(slot.key());
            let change = Change { key, before, now, origin: origin.clone() };
            // A send fails only if all watchers were dropped, which is harmless.
            if told {
                drop(self.told.send(change.clone()));
            }
            drop(self.changes.send(change));
        }
    }

    fn carry_out(&self, sync: &Sync, out: Vec<Output>) {
        for output in out {
            match output {
                Output::Send(to, message) => self.send(&to, &message),
                Output::Changed { from, changed } => {
                    self.observe(&changed);
                    self.show_all(sync, &changed, &Origin::Told(from));
                }
                Output::Expired(changed) => self.show_all(sync, &changed, &Origin::Expired),
                Output::Dropped(changed) => self.show_all(sync, &changed, &Origin::Dropped),
                Output::Persist(record) => self.persist(&record),
                Output::CaughtUp(node) => {
                    tracing::debug!(set = self.config.name, %node, "caught up");
                }
                Output::Refused(node, reason) => {
                    tracing::warn!(set = self.config.name, %node, %reason, "writes refused");
                }
                Output::Incompatible(node, theirs) => {
                    let (set, ours) = (self.config.name, Versions::OURS);
                    tracing::warn!(set, %node, %theirs, %ours, "nothing is exchanged: no common version");
                }
                Output::Revenant(node) => {
                    tracing::error!(set = self.config.name, %node, "was taken to be over: restart it");
                }
            }
        }
    }

    /// Hands a record to the log. Called under the writer's lock, so records keep their order.
    fn persist(&self, record: &Record) {
        let Some(log) = &self.log else { return };
        if self.ending.is_closed.load(Ordering::Relaxed) {
            return;
        }
        let bytes = record.encode();
        let held = self.unwritten_bytes.fetch_add(bytes.len(), Ordering::Relaxed) + bytes.len();
        let whole = self.whole_bytes.load(Ordering::Relaxed);
        if held > self.journal.compact_after_bytes.max(whole) {
            self.compact.notify_one();
        }
        // The writer's lock is held, so records are numbered in append order.
        let number = self.recorded.load(Ordering::Relaxed) + 1;
        // After a failed append, a later record's causal context could cover the missing write.
        // That would count as a removal on every replica, so appends fail until a new snapshot
        // begins.
        let refusals = self.refusals.load(Ordering::Relaxed);
        let done = log.append_without_gap(bytes, refusals).unwrap_or_else(|error| {
            self.refusals.store(GAP, Ordering::Relaxed);
            let (tell, done) = oneshot::channel();
            drop(tell.send(Err(error)));
            done
        });
        // The receiver is gone only when the set is being dropped.
        drop(self.flushing.send((number, done)));
        self.recorded.store(number, Ordering::Release);
    }

    /// Advances the clock past the received timestamps, so that new local writes are ordered after
    /// them.
    fn observe(&self, changed: &[Changed]) {
        let cells = changed.iter().filter_map(|one| one.now.as_ref());
        let latest = cells.filter_map(Cell::last_written).max();
        if let Some(latest) = latest
            && let Err(error) = self.hlc.observe(latest, self.clock.wall())
        {
            tracing::warn!(set = self.config.name, %error, "clock");
        }
    }

    fn show_all(&self, sync: &Sync, changed: &[Changed], origin: &Origin) {
        for one in changed {
            self.show(sync, &one.slot, origin);
        }
    }

    /// Whether an append has failed in a way that a new snapshot may repair.
    fn is_behind(&self) -> bool {
        match &self.flushed.borrow().failed {
            Some((_, AppendError::Flush(_) | AppendError::Closed)) | None => false,
            Some(_) => true,
        }
    }

    async fn compact(&self) -> Result<(), AppendError> {
        let Some(log) = &self.log else { return Ok(()) };
        // Write the causal context first, so that replay recognises later duplicate deltas. Every
        // part is then at least as new as the context, and overwrites its range.
        let (from, covered, refusals) = {
            let sync = self.sync.lock();
            if self.ending.is_closed.load(Ordering::Relaxed) {
                return Ok(());
            }
            self.unwritten_bytes.store(0, Ordering::Relaxed);
            let covered = self.recorded.load(Ordering::Relaxed);
            let (from, refusals) = (log.next(), log.refusals());
            for record in sync.rewriting() {
                drop(log.append_without_gap(record.encode(), refusals)?);
            }
            // Appends can resume, because later changes follow the start of the snapshot.
            self.refusals.store(refusals, Ordering::Relaxed);
            (from, covered, refusals)
        };
        self.config.disk.reached(Step::CompactionBegun);
        let (mut leaf, mut bytes) = (Some(Leaf(0)), 0);
        let part_bytes = self.config.sync.batch_bytes.min(self.journal.compact_after_bytes);
        while let Some(at) = leaf {
            let written = {
                let sync = self.sync.lock();
                if self.ending.is_closed.load(Ordering::Relaxed) {
                    return Ok(());
                }
                let part = sync.store().part(at, part_bytes);
                leaf = part.to;
                let part = Record::Part(part).encode();
                bytes += part.len();
                log.append_without_gap(part, refusals)?
            };
            written.await.unwrap_or(Err(AppendError::Closed))?;
            let is_last = leaf.is_none();
            let step = if is_last { Step::CompactionWhole } else { Step::CompactionPart };
            self.config.disk.reached(step);
        }
        self.whole_bytes.store(bytes, Ordering::Relaxed);
        log.forget_before(from);
        self.flushed.send_if_modified(|flushed| {
            // The snapshot contains the changes of all failed appends up to `covered`.
            flushed.failed.take_if(|(number, _)| *number <= covered).is_some()
        });
        Ok(())
    }

    fn send(&self, to: &NodeId, message: &Message) {
        let bytes = message.encode();
        let sent = self.transport.peer(to).is_some_and(|peer| {
            let put = |payload: &mut purlin_net::PayloadBuf<'_>| payload.put(&bytes);
            let service = self.config.service;
            peer.send(ChannelId::STREAM, service, PartitionKey::ZERO, Urgency::Batch, put).is_ok()
        });
        if !sent {
            self.unsent.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// How long a drain waits for neighbours that have not answered the greeting and may not run this
/// set. Matches how long it waits for members to confirm an announcement.
const GREETED_WITHIN: Duration = Duration::from_secs(2);

/// The drain hook that waits for the set's writes to replicate.
struct Departure {
    inner: Weak<Inner>,
    late: LateWrites,
    /// When the drain began waiting for this set.
    since: OnceLock<Instant>,
}

impl Intake for Departure {
    fn name(&self) -> &str {
        self.inner.upgrade().map_or("replicated data", |inner| inner.config.name)
    }

    fn refuse_new(&self) {
        if let Some(inner) = self.inner.upgrade() {
            inner.leave(self.late);
        }
    }

    fn in_flight(&self) -> usize {
        let Some(inner) = self.inner.upgrade() else { return 0 };
        let now = inner.clock.now();
        let waited = now.saturating_since(*self.since.get_or_init(|| now));
        inner.neighbours_behind(waited < GREETED_WITHIN)
    }

    fn closes_last(&self) -> bool {
        true
    }

    fn left_behind(&self) -> Option<String> {
        let behind = self.inner.upgrade()?.neighbours_behind(true);
        (behind > 0).then(|| format!("members that may lack writes made here: {behind}"))
    }
}

/// The transport service that receives messages from other replicas.
struct Ear(Weak<Inner>);

impl Service for Ear {
    fn on_frame(&self, frame: Incoming<'_>) {
        let Some(inner) = self.0.upgrade() else { return };
        let from = frame.peer().node().clone();
        match Message::decode(frame.payload()) {
            Ok(message) => inner.step(Input::Heard(from, message)),
            Err(error) => {
                tracing::warn!(set = inner.config.name, %from, %error, "message dropped");
                inner.step(Input::Malformed(from, error));
            }
        }
    }
}

async fn follow_peers(inner: Weak<Inner>, mut events: broadcast::Receiver<PeerEvent>) {
    let known = |inner: &Inner| {
        for peer in inner.transport.peers() {
            if peer.is_up() {
                inner.step(Input::Up(peer.node().clone()));
            }
        }
    };
    if let Some(inner) = inner.upgrade() {
        known(&inner);
    }
    loop {
        let event = events.recv().await;
        let Some(inner) = inner.upgrade() else { return };
        match event {
            Ok(PeerEvent::Up { peer }) => inner.step(Input::Up(peer.node().clone())),
            Ok(PeerEvent::Down { peer, .. }) => inner.step(Input::Down(peer)),
            Ok(_) => continue,
            // An extra Up is harmless: it costs a comparison.
            Err(broadcast::error::RecvError::Lagged(_)) => known(&inner),
            Err(broadcast::error::RecvError::Closed) => return,
        }
    }
}

async fn follow_members(inner: Weak<Inner>, mut members: Watch) {
    let mut view = members.view();
    loop {
        let Some(inner) = inner.upgrade() else { return };
        inner.step(Input::Members(Membership::of(&view)));
        drop(inner);
        view = members.changed().await;
    }
}

/// A set recovered from its directory, before it starts replicating.
struct Opened {
    sync: Sync,
    view: View,
    log: Option<Log>,
    log_size: LogSize,
    /// The outputs of `Sync::begin`.
    begun: Vec<Output>,
}

/// The sizes of the snapshot and the changes in a recovered log.
#[derive(Debug, Default)]
struct LogSize {
    /// The bytes of changes since the start of the last complete snapshot.
    unwritten: usize,
    /// The size of the last complete snapshot in bytes.
    whole: usize,
    /// The values of `unwritten` and `whole` for an incomplete snapshot.
    under_way: Option<(usize, usize)>,
}

impl LogSize {
    fn add(&mut self, record: &Record, bytes: usize) {
        self.unwritten += bytes;
        match (record, &mut self.under_way) {
            (Record::Rewriting(_), under_way) => *under_way = Some((0, 0)),
            (Record::Part(part), Some((changes, whole))) => {
                *whole += bytes;
                if part.to.is_none() {
                    (self.unwritten, self.whole) = (*changes, *whole);
                    self.under_way = None;
                }
            }
            (_, Some((changes, _))) => *changes += bytes,
            (_, None) => {}
        }
    }
}

impl Opened {
    /// Replays the journal of this node's earlier incarnations into `sync`, which must be new.
    fn open(
        config: &ReplicaConfig,
        journal: JournalConfig,
        mut sync: Sync,
    ) -> Result<Self, StartError> {
        let mut log_size = LogSize::default();
        let log = match &config.dir {
            Some(dir) => Some(recover(&config.disk, dir, journal, &mut sync, &mut log_size)?),
            None => None,
        };
        let mut begun = Vec::new();
        sync.begin(&config.interest, &mut begun);
        // Must come after `begin`, which applies the changes that follow an unfinished compaction.
        let view = View::of(sync.store());
        Ok(Self { sync, view, log, log_size, begun })
    }
}

/// Reads the log in `dir` into `sync`. The state is complete only after [`Sync::begin`].
fn recover(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    journal: JournalConfig,
    sync: &mut Sync,
    size: &mut LogSize,
) -> Result<Log, StartError> {
    let mut failed = None;
    let each = |lsn, bytes: &[u8]| match Record::decode(bytes) {
        Ok(record) => {
            size.add(&record, bytes.len());
            sync.recover(&record);
        }
        Err(error) => drop(failed.get_or_insert((lsn, error))),
    };
    let config =
        LogConfig { segment_bytes: journal.segment_bytes, waiting_bytes_max: WAITING_BYTES_MAX };
    let (log, recovered) = Log::open(Arc::clone(disk), dir, config, each)?;
    if let Some((lsn, error)) = failed {
        let file = Log::file_of(&**disk, dir, lsn);
        return Err(StartError::Record { file, lsn, error });
    }
    if recovered.torn_bytes > 0 {
        let bytes = recovered.torn_bytes;
        tracing::warn!(dir = %dir.display(), bytes, "cut off an unfinished write");
    }
    Ok(log)
}

/// Awaits and publishes the result of each append, in order.
async fn note_fates(inner: Weak<Inner>, mut fates: mpsc::UnboundedReceiver<Flushing>) {
    while let Some((number, done)) = fates.recv().await {
        let fate = done.await.unwrap_or(Err(AppendError::Closed));
        let Some(inner) = inner.upgrade() else { return };
        inner.flushed.send_modify(|flushed| {
            flushed.upto = number;
            if let Err(error) = fate {
                // The in-memory state keeps the change. Report that the disk lacks it.
                inner.unpersisted.fetch_add(1, Ordering::Relaxed);
                tracing::error!(set = inner.config.name, %error, "change not written down");
                flushed.failed = Some((number, error));
            }
        });
    }
}

/// Compacts the log when it has grown past the threshold or an append has failed.
async fn keep_small(inner: Weak<Inner>) {
    loop {
        let Some(strong) = inner.upgrade() else { return };
        let grown = tokio::time::timeout(Duration::from_secs(1), strong.compact.notified()).await;
        if grown.is_err() && !strong.is_behind() {
            continue;
        }
        let compacted = strong.compact().await;
        if strong.ending.is_closed.load(Ordering::Relaxed) {
            return;
        }
        if let Err(error) = compacted {
            tracing::error!(set = strong.config.name, %error, "state not compacted");
        }
    }
}

/// Wakes the core at its deadlines. Exits after the last handle is dropped.
async fn keep_time(inner: Weak<Inner>) {
    let mut last = Instant::ZERO;
    loop {
        let Some(strong) = inner.upgrade() else { return };
        let pause = {
            // Hold the lock, so that the deadline cannot advance between computing and storing it.
            let sync = strong.sync.lock();
            let now = strong.clock.now();
            // Wake no more often than the timer resolution, and at least once a second to check
            // whether any handle remains.
            let due = sync.wake_at(now, strong.clock.wall()).max(last + WAKE_EVERY);
            let due = due.min(now + Duration::from_secs(1));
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

#[cfg(test)]
mod tests {
    use purlin_core::{Incarnation, NodeName};
    use purlin_store::{FaultyDisk, disk::CrashStyle};

    use super::*;

    fn sync(life: u64) -> Sync {
        let id = NodeId::new(NodeName::parse("n1").unwrap(), Incarnation(life));
        let config = SyncConfig { durable: true, ..SyncConfig::default() };
        Sync::new(config, &id, Instant::ZERO, Rng::from_seed(life))
    }

    /// Writes `keys` one after the other and hands the records to `log`.
    fn write(sync: &mut Sync, log: &Log, keys: std::ops::Range<u32>) {
        for n in keys {
            let (slot, mut out) = (Slot::new(format!("key:{n}")).unwrap(), Vec::new());
            let add = |store: &mut Store| store.add(slot.clone(), i64::from(n)).map(Some);
            assert!(sync.write(Instant::ZERO, &slot, add, &mut out).unwrap());
            for output in out {
                let Output::Persist(record) = output else { continue };
                drop(log.append_later(record.encode()).unwrap());
            }
        }
    }

    /// Runs the steps of [`Inner::compact`] with writes between them. For each number of steps,
    /// kills the process at that point and recovers its state.
    #[tokio::test]
    async fn readers_see_all_durable_writes_at_whichever_step_a_kill_interrupted_a_compaction() {
        for steps in 0..8_u32 {
            let disk = FaultyDisk::new(u64::from(steps));
            let mut config = ReplicaConfig::new(ServiceId(30), "state");
            config.dir = Some(PathBuf::from("/state"));
            config.disk = disk.mount();
            let journal = JournalConfig { segment_bytes: 1_000, ..JournalConfig::default() };
            let Opened { mut sync, log, .. } = Opened::open(&config, journal, sync(1)).unwrap();
            let log = log.unwrap();
            write(&mut sync, &log, 0..40);
            let mut leaf = Some(Leaf(0));
            for step in 0..steps {
                if step == 0 {
                    for record in sync.rewriting() {
                        drop(log.append_later(record.encode()).unwrap());
                    }
                } else if let Some(at) = leaf {
                    let part = sync.store().part(at, 200);
                    leaf = part.to;
                    drop(log.append_later(Record::Part(part).encode()).unwrap());
                }
                write(&mut sync, &log, 40 + step..41 + step);
            }
            log.append(Record::Pruned(NodeTag(7)).encode()).await.unwrap();
            disk.crash(CrashStyle::Killed);

            config.disk = disk.mount();
            let again = Opened::open(&config, journal, self::sync(2)).unwrap();
            for n in 0..40 + steps {
                let shown =
                    again.view.get(format!("key:{n}").as_bytes(), || WallTime::from_millis(1));
                let count = shown.map(|cell| cell.count());
                assert_eq!(count, Some(i128::from(n)), "key {n} after {steps} steps");
            }
            assert_eq!(again.view.len(), again.sync.store().len());
        }
    }

    #[tokio::test]
    async fn a_log_that_is_read_back_counts_towards_its_next_compaction() {
        let disk = FaultyDisk::new(1);
        let mut config = ReplicaConfig::new(ServiceId(30), "state");
        config.dir = Some(PathBuf::from("/state"));
        config.disk = disk.mount();
        let journal = JournalConfig::default();
        let Opened { mut sync, log, .. } = Opened::open(&config, journal, sync(1)).unwrap();
        let log = log.unwrap();
        write(&mut sync, &log, 0..40);
        drop(log);
        let Opened { log_size, log, .. } = Opened::open(&config, journal, self::sync(2)).unwrap();
        assert!(log_size.unwritten > 40 * 20 && log_size.whole == 0, "{log_size:?}");
        let log = log.unwrap();
        for record in sync.rewriting() {
            drop(log.append_later(record.encode()).unwrap());
        }
        write(&mut sync, &log, 40..41);
        let part = Record::Part(sync.store().part(Leaf(0), usize::MAX)).encode();
        let whole = part.len();
        drop(log.append_later(part).unwrap());
        drop(log);
        let Opened { log_size, .. } = Opened::open(&config, journal, self::sync(3)).unwrap();
        assert_eq!(log_size.whole, whole);
        assert!(log_size.unwritten < 400, "{log_size:?}");
    }
}
