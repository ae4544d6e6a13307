//! A replica set among the nodes of a cluster: the shell around [`Sync`].
//!
//! There is no task in the path of a write or a read: the writer's own task changes the state,
//! shows the change to readers and hands it to the channels; a reader of a connection joins what
//! it brings. One task per set sleeps until something must be sent again or compared.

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

/// The shortest pause between two wakings of the core.
const WAKE_EVERY: Duration = Duration::from_millis(1);

/// How many changes a slow watcher may fall behind before it hears how many it missed.
const CHANGES_MAX: usize = 4_096;

/// The set of all named state that is kept, on the wire.
pub const CRDT: ServiceId = ServiceId(8);
/// The set of ephemeral values, on the wire.
pub const EPHEMERAL: ServiceId = ServiceId(9);
/// The set of flags, on the wire.
pub const FLAGS: ServiceId = ServiceId(10);
/// The set of replicated caches, on the wire.
pub const CACHES: ServiceId = ServiceId(11);

/// How many bytes may wait for the disk.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// What a set is called, and its bounds.
#[derive(Debug, Clone)]
pub struct ReplicaConfig {
    /// Its number on the wire, equal on all nodes; one set per number.
    pub service: ServiceId,
    /// What it is called in metrics and on the console.
    pub name: &'static str,
    /// The most keys it takes from writers here. What other nodes wrote is always taken in: to
    /// refuse it would leave replicas unequal for ever. Default 2 million.
    pub keys_max: usize,
    /// Which keys this node keeps. Default all. Others are neither written nor read here, and cost
    /// nothing; each key should be kept by as many nodes as may be lost at once, plus one.
    pub interest: Interest,
    /// How it talks to its neighbours.
    pub sync: SyncConfig,
    /// Where it is kept across restarts; `None` keeps it in memory only.
    pub dir: Option<PathBuf>,
    /// The disk that `dir` is on. Default [`RealDisk`]; a simulator puts its own here.
    pub disk: Arc<dyn Disk>,
}

impl ReplicaConfig {
    /// The set `name` under the number `service`, with the default bounds.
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
    /// The name holds a zero byte, which divides a collection's name from its keys.
    #[error("a name holds no zero byte")]
    Name,
    /// The value does not fit what is there.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The set is full.
    #[error("{keys} keys reach the limit {max}")]
    Full {
        /// How many keys there are.
        keys: usize,
        /// The bound.
        max: usize,
    },
    /// The clock refuses to issue a timestamp.
    #[error(transparent)]
    Clock(#[from] HlcError),
    /// The node is leaving or has left: the write would reach no other node. Write on another one.
    #[error("this node is leaving the cluster: write on another node")]
    Leaving,
}

/// What becomes of writes that come when a node that is drained has finished its accepted work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LateWrites {
    /// They are refused with [`StateError::Leaving`].
    Refused,
    /// They are taken and may reach nobody: for books that the node itself keeps until it ends. What
    /// writes there for a user asks [`ReplicaSet::check_open`] first.
    Taken,
}

impl StateError {
    /// Always "not done".
    #[must_use]
    pub fn outcome(&self) -> purlin_core::Outcome {
        purlin_core::Outcome::NotDone
    }

    /// What to do now.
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
    /// Its log cannot be read.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A record of its log cannot be understood, so starting would lose what it holds.
    #[error("{file}: record {lsn}: {error}")]
    Record {
        /// The file it is in.
        file: PathBuf,
        /// Which record.
        lsn: Lsn,
        /// Why.
        error: RecordError,
    },
}

/// A change of one entry, as watchers see it: in order per node.
#[derive(Debug, Clone)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// What it held before, as the watcher was last told.
    pub before: Option<Cell>,
    /// What it holds now; `None` when it is gone.
    pub now: Option<Cell>,
    /// Why it changed.
    pub origin: Origin,
}

/// Where a change came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// It was written on this node.
    Here,
    /// This node told us; it need not have written it.
    Told(NodeId),
    /// Its time was over.
    Expired,
    /// This node does not keep such keys any more; others do.
    Dropped,
}

/// What is known of a set.
#[derive(Debug, Clone)]
pub struct SetStatus {
    /// Its name.
    pub name: &'static str,
    /// How many keys it has.
    pub keys: usize,
    /// Which keys this node keeps.
    pub keeps: Interest,
    /// Which of them it wants to go on keeping; the rest goes once others are known to have it.
    pub wants: Interest,
    /// How every neighbour stands.
    pub lag: Vec<Lag>,
    /// What is remembered besides the keys.
    pub context: ContextSize,
    /// What happened so far.
    pub counters: Counters,
    /// Messages that could not be handed to a channel; they are sent again.
    pub unsent: u64,
    /// Changes that the disk refused; they are lost if this node stops before it is compared with
    /// another.
    pub unpersisted: u64,
}

/// A replica of a set on this node: cheap to clone, shared by everybody.
///
/// # Guarantees
/// Healthy: a write is readable here when the call returns and elsewhere a round trip later.
/// Partitioned: every side reads and writes; after the heal all sides are equal and every write
/// that nobody overwrote or removed knowingly is there. Restarted: a replica takes over what
/// it lacks from its neighbours in bounded pieces. A set in memory is gone when all nodes stop at
/// once; one with a directory comes back with everything that [`ReplicaSet::persisted`] waited for.
///
/// One thing is weaker than that: when a node dies before its disk has a write, and others have the
/// write only from a comparison with it that its death cut short, then they have what was written
/// and may lack what it replaced. That can come back *beside* the newer write, as if both had been
/// made at once; it never takes its place.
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
    /// Changes that were made elsewhere; all of them are among `changes`.
    told: broadcast::Sender<Change>,
    wake: Notify,
    /// Until when the task that keeps time sleeps, in nanoseconds of the clock.
    sleeps_until: AtomicU64,
    shown: AtomicU64,
    unsent: AtomicU64,
    unpersisted: AtomicU64,
    /// The nodes behind the lives that the log remembered at the start.
    earlier_writers: Vec<(NodeTag, NodeName)>,
    log: Option<Log>,
    journal: JournalConfig,
    /// Bytes written since the whole state was.
    unwritten_bytes: AtomicUsize,
    /// Bytes that the whole state took when it was last written.
    whole_bytes: AtomicUsize,
    /// Records handed to the log so far.
    recorded: AtomicU64,
    /// How many refusals of the log are made up for; [`GAP`] while one is not.
    refusals: AtomicU64,
    flushing: mpsc::UnboundedSender<Flushing>,
    flushed: watch::Sender<Flushed>,
    compact: Notify,
    /// How far its end has come; changed under the writer's lock.
    ending: Ending,
}

/// How far the end of a set has come.
#[derive(Debug, Default)]
struct Ending {
    /// The node is leaving: nothing may be written here for a user.
    is_leaving: AtomicBool,
    /// Every write is refused.
    refuses: AtomicBool,
    /// Nothing changes any more, in memory or on disk.
    is_closed: AtomicBool,
}

/// No log has so many refusals: nothing may be recorded.
const GAP: u64 = u64::MAX;

/// A record on its way to the disk, with its number.
type Flushing = (u64, oneshot::Receiver<Result<Lsn, AppendError>>);

/// How far the disk has come.
#[derive(Debug, Default)]
struct Flushed {
    /// The number of the last record whose fate is known.
    upto: u64,
    /// The last record that the disk refused, unless the whole state was written since.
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
    /// Starts a replica that syncs with every peer of `transport`, present and future: empty, or
    /// with what it was when its directory was last written.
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

    /// As [`ReplicaSet::start`], with other sizes for what is written to its directory.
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
            // What it kept goes on being kept; the state report shows the difference.
            tracing::error!(set = config.name, interest = %config.interest, %error, "as before");
        }
        // Bounded by the bytes that may wait for the disk: the log refuses more.
        let (flushing, fates) = mpsc::unbounded_channel();
        let inner = Arc::new(Inner {
            transport: transport.clone(),
            clock,
            hlc,
            sync: Mutex::new(sync),
            view,
            log,
            journal,
            // As if it had been written in this run: a node that is restarted often compacts, too.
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

    /// What is kept under `key` now. Local, takes no lock.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Cell> {
        self.inner.view.get(key, || self.inner.clock.wall())
    }

    /// Up to `limit` entries whose keys begin with `prefix`, in key order, after the key `after`.
    /// Local, takes no lock; a moving picture, not a snapshot.
    #[must_use]
    pub fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Vec<(Bytes, Cell)> {
        self.inner.view.scan(prefix, after, limit, self.inner.clock.wall())
    }

    /// Whether it is kept on disk.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.inner.log.is_some()
    }

    /// The names of the nodes behind earlier writes, as far as the directory remembered them when
    /// this replica started.
    #[must_use]
    pub fn earlier_writers(&self) -> &[(NodeTag, NodeName)] {
        &self.inner.earlier_writers
    }

    /// Changes from now on. A watcher more than 4,096 changes behind hears how many it missed, and
    /// should read again what it cares for.
    #[must_use]
    pub fn watch(&self) -> broadcast::Receiver<Change> {
        self.inner.changes.subscribe()
    }

    /// As [`ReplicaSet::watch`], without what is written on this node, which whoever writes knows, and
    /// without what ends by its time, which was known when it was written.
    #[must_use]
    pub fn watch_others(&self) -> broadcast::Receiver<Change> {
        self.inner.told.subscribe()
    }

    /// How the set stands.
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

    /// Keeps these keys from now on, on this node.
    ///
    /// More keys arrive from neighbours in bounded pieces. Of fewer keys none is written here any
    /// more, at once; what is held of the others is dropped here, and nowhere else, after a neighbour
    /// that goes on keeping them is known to have all of it. Until then it is still read here.
    ///
    /// # Errors
    /// [`StillCatchingUp`] when keys were added several times without the time to fetch them;
    /// nothing was changed.
    pub fn set_interest(&self, interest: Interest) -> Result<(), StillCatchingUp> {
        let mut out = Vec::new();
        let mut sync = self.inner.sync.lock();
        let done = sync.set_interest(self.inner.clock.now(), interest, &mut out);
        self.inner.carry_out(&sync, out);
        self.inner.wake_in_time(&sync);
        done
    }

    /// Tells the set who is a member, whenever that changes: so that it can forget what it remembers
    /// of lives that are over. Without it nothing is ever forgotten.
    pub fn members(&self, membership: Membership) {
        self.inner.step(Input::Members(membership));
    }

    /// Tells the set who is a member of `cluster`, now and whenever that changes, for as long as
    /// there are handles of the set.
    pub fn follow(&self, cluster: &Cluster) {
        tokio::spawn(follow_members(Arc::downgrade(&self.inner), cluster.watch()));
    }

    /// Has a drain of this node wait until its neighbours have everything that was written here. That
    /// begins when all accepted requests are answered, which may write; what comes later is treated as
    /// `late` says.
    pub fn leave_with(&self, cluster: &Cluster, late: LateWrites) {
        let inner = Arc::downgrade(&self.inner);
        cluster.add_intake(Arc::new(Departure { inner, late, since: OnceLock::new() }));
    }

    /// For a node that leaves without a drain: treats writes from now on as `late` says, and waits until the
    /// neighbours have what was written before, for as long as `within`. Returns how many may lack
    /// something.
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

    /// Whether writes for users are still taken.
    ///
    /// # Errors
    /// [`StateError::Leaving`] when this node is leaving or has left.
    pub fn check_open(&self) -> Result<(), StateError> {
        match self.inner.ending.is_leaving.load(Ordering::Relaxed) {
            true => Err(StateError::Leaving),
            false => Ok(()),
        }
    }

    /// Ends the set: it can be read, and nothing in it changes any more. When this returns, everything
    /// written here is on disk, and nothing more is written there.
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

    /// Writes a register; with `ttl` it ends by itself. Returns the version written.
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
    /// [`WriteError::Overwritten`] inside [`StateError`] when it is not. Two sides of a partition
    /// may both succeed; the later write wins then.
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

    /// Adds to a counter and returns its value here.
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

    /// Removes an element of a set; `false` when it was not in it here.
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

    /// Removes a field of a map; `false` when it has none of that name here.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn remove_field(&self, key: impl Into<Bytes>, field: &Bytes) -> Result<bool, StateError> {
        self.write(key.into(), |store, slot| Ok(store.remove_field(&slot, field)))
    }

    /// Removes whatever is kept under `key`, as far as it was seen here; `false` when there is
    /// nothing.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn remove(&self, key: impl Into<Bytes>) -> Result<bool, StateError> {
        self.write(key.into(), |store, slot| Ok(store.remove(&slot)))
    }

    /// Removes the value of one kind under `key`, as far as it was seen here; `false` when there is
    /// none. Of a key that holds two kinds since a heal the other stays.
    ///
    /// # Errors
    /// [`WriteError::WrongKind`] inside [`StateError`] when the key holds only another kind.
    pub fn remove_kind(&self, key: impl Into<Bytes>, kind: Kind) -> Result<bool, StateError> {
        self.write(key.into(), |store, slot| store.remove_kind(&slot, kind))
    }

    /// Removes a register if its version here is still `expected`.
    ///
    /// # Errors
    /// [`WriteError::Overwritten`] inside [`StateError`] when it is not; nothing was changed.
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
    /// [`StateError::Clock`] when the clock refuses.
    pub fn now(&self) -> Result<HlcTimestamp, StateError> {
        Ok(self.inner.hlc.now(self.inner.clock.wall())?)
    }

    /// A timestamp later than everything read or written here so far, and later than `heard`, which
    /// came from another node by another way: what is written here from now on follows it.
    ///
    /// # Errors
    /// [`StateError::Clock`] when the clock refuses, or does not believe `heard`.
    pub fn now_after(&self, heard: HlcTimestamp) -> Result<HlcTimestamp, StateError> {
        Ok(self.inner.hlc.observe(heard, self.inner.clock.wall())?)
    }

    /// Waits until everything written here so far is on disk. Returns at once for a set in memory.
    ///
    /// # Errors
    /// [`AppendError`] when the disk refused a change. The change holds in memory, here and on
    /// whoever heard of it, so it may last all the same: treat it as unknown. It stays an error
    /// until the whole state has been written again, which is tried by itself.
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

    /// How many writes this node has made so far; what [`ReplicaSet::seen`] says elsewhere when
    /// they have all arrived there.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.seen(NodeTag::of(self.inner.transport.node()))
    }

    /// Up to which of its writes everything that `life` wrote has been seen here, by whichever way
    /// it came. Readers here have been shown those, and watchers have been told.
    #[must_use]
    pub fn seen(&self, life: NodeTag) -> u64 {
        let sync = self.inner.sync.lock();
        sync.store().known().seen_of(life)
    }

    /// How many changes readers here were shown so far, wherever they were made.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.inner.shown.load(Ordering::Relaxed)
    }

    pub(crate) fn stamp(&self, value: Bytes, ttl: Option<Duration>) -> Result<Written, StateError> {
        // Before the clock, which refuses soon after the node has ended.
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
        // Only what is to be sent, and what ends earlier than all else, is due at some time.
        if sync.has_neighbours() || sync.first_expiry() != ends_first {
            inner.wake_in_time(&sync);
        }
        Ok(done)
    }

    /// Of a key that holds two kinds since a heal, which; for whoever has to decide between them.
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
        // Under the lock: a write is either counted among what the neighbours must get, or refused.
        let sync = self.sync.lock();
        self.ending.is_leaving.store(true, Ordering::Relaxed);
        // Without neighbours nobody misses anything: what processes write when they end is on disk.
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

    /// Wakes the task that keeps time, if something is due before it would look by itself. Most
    /// messages bring nothing forward, and a task woken for each of them costs more than they do.
    fn wake_in_time(&self, sync: &Sync) {
        let now = self.clock.now();
        let due = nanos(sync.wake_at(now, self.clock.wall()));
        if due < self.sleeps_until.load(Ordering::Relaxed) {
            // Once: until it has looked there is nothing to tell it.
            self.sleeps_until.store(0, Ordering::Relaxed);
            self.wake.notify_one();
        }
    }

    /// Shows an entry as it is now to readers and watchers. Called under the writer's lock, so
    /// that watchers see changes in the order in which readers do.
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
            // Nobody listens any more: fine.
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
        // Only ever called under the writer's lock: numbers and records have one order.
        let number = self.recorded.load(Ordering::Relaxed) + 1;
        // Behind a record that the disk refused, one that claims to have seen it would lose it for
        // everybody: seen and not kept is removed. So nothing is recorded until all of it is again.
        let refusals = self.refusals.load(Ordering::Relaxed);
        let done = log.append_without_gap(bytes, refusals).unwrap_or_else(|error| {
            self.refusals.store(GAP, Ordering::Relaxed);
            let (tell, done) = oneshot::channel();
            drop(tell.send(Err(error)));
            done
        });
        // Nobody takes it only when the set is being dropped.
        drop(self.flushing.send((number, done)));
        self.recorded.store(number, Ordering::Release);
    }

    /// Moves this node's clock past what it has read, so that a write made now is later than it.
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

    /// Whether the disk lacks changes that writing the whole state again may bring to it.
    fn is_behind(&self) -> bool {
        match &self.flushed.borrow().failed {
            Some((_, AppendError::Flush(_) | AppendError::Closed)) | None => false,
            Some(_) => true,
        }
    }

    async fn compact(&self) -> Result<(), AppendError> {
        let Some(log) = &self.log else { return Ok(()) };
        // What was seen goes first: whatever is heard again behind it must be known as heard. Then
        // every part is at least as new, and sets what it covers.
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
            // What changes from here on can be recorded again: it lies behind the whole state.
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
            // What the disk had refused up to there is in the parts just written.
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

/// How long a drain waits for neighbours that have not said whether they have such a set: as long as it
/// waits for members to confirm an announcement.
const GREETED_WITHIN: Duration = Duration::from_secs(2);

/// The set's part in the drain of its node.
struct Departure {
    inner: Weak<Inner>,
    late: LateWrites,
    /// When it began.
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

/// Where connections deliver what other replicas say.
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

/// A set as its directory has it, before it deals with other nodes.
struct Opened {
    sync: Sync,
    view: View,
    log: Option<Log>,
    log_size: LogSize,
    /// What the core asked for when it began.
    begun: Vec<Output>,
}

/// What a log that was read back consists of.
#[derive(Debug, Default)]
struct LogSize {
    /// Bytes of changes since the whole state was last begun to be written, if that was finished.
    unwritten: usize,
    /// Bytes that the whole state took then.
    whole: usize,
    /// The same for one that is not finished.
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
    /// Reads what earlier runs of this node wrote down into `sync`, which is new.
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
        // Behind `begin`, which takes in the changes that follow an unfinished compaction.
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

/// Learns what became of each record, in order.
async fn note_fates(inner: Weak<Inner>, mut fates: mpsc::UnboundedReceiver<Flushing>) {
    while let Some((number, done)) = fates.recv().await {
        let fate = done.await.unwrap_or(Err(AppendError::Closed));
        let Some(inner) = inner.upgrade() else { return };
        inner.flushed.send_modify(|flushed| {
            flushed.upto = number;
            if let Err(error) = fate {
                // The state here goes on; it is the disk that is behind, and says so.
                inner.unpersisted.fetch_add(1, Ordering::Relaxed);
                tracing::error!(set = inner.config.name, %error, "change not written down");
                flushed.failed = Some((number, error));
            }
        });
    }
}

/// Writes the whole state behind the changes when those have grown, and forgets what is before.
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

/// Wakes the core when it asked to be woken. Ends with the last handle.
async fn keep_time(inner: Weak<Inner>) {
    let mut last = Instant::ZERO;
    loop {
        let Some(strong) = inner.upgrade() else { return };
        let pause = {
            // Under the lock: nothing is brought forward between the look and the note of it.
            let sync = strong.sync.lock();
            let now = strong.clock.now();
            // Not more often than timers are exact, and at most a second before looking whether
            // anybody is left.
            let due = sync.wake_at(now, strong.clock.wall()).max(last + WAKE_EVERY);
            let due = due.min(now + Duration::from_secs(1));
            strong.sleeps_until.store(nanos(due), Ordering::Relaxed);
            due.saturating_since(now)
        };
        let woken =
            !pause.is_zero() && tokio::time::timeout(pause, strong.wake.notified()).await.is_ok();
        if !woken {
            strong.step(Input::Woke);
            // From its end on: much that ends at once must not keep writers and readers of messages
            // from their turn.
            last = strong.clock.now();
        }
    }
}

fn nanos(at: Instant) -> u64 {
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

    /// The steps of a compaction, as [`Inner::compact`] has them, with writes between them. After each
    /// number of steps the process is killed, and the next one reads its state back.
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
