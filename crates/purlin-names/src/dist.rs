//! The I/O shell around the [`Directory`]. It supplies rows from a replica set and members from the
//! cluster, removes the rows of exited processes, and publishes the result to readers.
//!
//! A write runs in the caller's task and updates the directory, the index and the replica set, so
//! the caller can read it immediately. One background task forwards remote writes and membership
//! changes. That task makes no decisions.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use purlin_cluster::{Cluster, MembersRpc, Remote, State as Liveness, View, Why as DownWhy};
use purlin_core::{Clock, HlcTimestamp, Instant, NodeId, Rng, story::Story};
use purlin_net::{ServiceId, rpc::ServeError};
use purlin_process::{
    AnyProcess, DownSink, ExitReason, Metadata, MonitorId, Monitored as _, Pid, ProcessId,
    Processes, Unwatch,
};
use purlin_replica::{Cell, Change as Told, ReplicaConfig, ReplicaSet};
use tokio::sync::{Notify, Semaphore, broadcast, mpsc, oneshot};

use crate::{
    confirm,
    directory::{Directory, Input, Output, Standing},
    error::{DistError, check_key, check_scope},
    groups::Groups,
    history::Event,
    index::Index,
    leased::OwnNames,
    merge::{self, Merge},
    news::{News, news},
    presence::Presence,
    registry::{NameLost, OnConflict, Registry},
    row::{self, End, Entry, RowKey, Space, Word},
};

/// The service id of the replica set that holds all rows.
pub const ROWS: ServiceId = ServiceId(12);

/// The scope used for names and groups unless another is specified.
pub const DEFAULT_SCOPE: &str = "default";

/// How long the reason for a row's removal stays in the replica set: several round trips and
/// retries. A node that syncs later sees the removal without its reason.
const REASON_KEPT_FOR: Duration = Duration::from_secs(5);
/// Retry interval for writes that failed because of the clock or the disk.
const RETRY_EVERY: Duration = Duration::from_millis(100);
/// How long rows are batched for a node that was just sent some.
const GATHER_FOR: Duration = Duration::from_millis(1);
/// Keys per page in a full comparison with the replica set.
const PAGE: usize = 1_000;
/// How many merges of conflicting names run at once.
const MERGES_MAX: usize = 64;

/// One node's limits for names, groups and presences.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DistConfig {
    /// How many entries of each kind (names and shared keys, group memberships, presences) this
    /// node may have. Each costs about 1.5 KB here and as much on every other node. Default 1
    /// million.
    pub entries_max: usize,
    /// Maximum presences of one key in one topic, counted across all nodes and checked when this
    /// node adds one. Stops a client that keeps opening sessions from using up all entries. Default
    /// 1,000.
    pub presences_per_key_max: usize,
    /// Maximum metadata size of an entry, in bytes. Capped at
    /// [`METADATA_BYTES_LIMIT`](row::METADATA_BYTES_LIMIT), above which other nodes reject the row.
    /// Default 4 KiB.
    pub metadata_bytes_max: usize,
    /// How many events are kept for watchers that come later or fall behind. Default 16,384.
    pub events_max: usize,
    /// Maximum number of name scopes, and separately of group scopes. Checked when this node
    /// creates a scope. Default 1,024.
    pub scopes_max: usize,
    /// How long rows are kept whose owner is not yet in this node's member list. Default 60 s.
    pub unknown_for: Duration,
}

impl Default for DistConfig {
    fn default() -> Self {
        Self {
            entries_max: 1_000_000,
            presences_per_key_max: 1_000,
            metadata_bytes_max: 4 << 10,
            events_max: 16_384,
            scopes_max: 1_024,
            unknown_for: Duration::from_secs(60),
        }
    }
}

impl DistConfig {
    /// Returns the configuration required for the replica set passed to [`Dist::start`].
    #[must_use]
    pub fn replica() -> ReplicaConfig {
        let mut config = ReplicaConfig::new(ROWS, "rows");
        // `entries_max` already limits the rows per node and kind.
        config.keys_max = usize::MAX;
        config.sync.gather_for = GATHER_FOR;
        config
    }
}

/// Cumulative counters of row events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DistStats {
    /// Rows of other nodes that could not be read.
    pub malformed: u64,
    /// Names that this node's processes lost to others.
    pub conflicts_lost: u64,
    /// Rows removed because their owner will never be back.
    pub swept: u64,
    /// Rows of this node written again because others had removed them.
    pub restored: u64,
    /// Full comparisons with the replica set: one at startup, and one whenever changes were missed.
    pub compared: u64,
}

#[derive(Debug, Default)]
struct Counts {
    malformed: AtomicU64,
    conflicts_lost: AtomicU64,
    swept: AtomicU64,
    restored: AtomicU64,
    compared: AtomicU64,
}

/// Names, groups and presences of a cluster, as this node sees and writes them. Cheap to clone.
#[derive(Clone)]
pub struct Dist {
    pub(crate) inner: Arc<Inner>,
    registry: Registry,
    groups: Groups,
    presence: Presence,
}

impl fmt::Debug for Dist {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dist").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

/// The services that names, groups and presences depend on.
#[derive(Debug, Clone)]
pub struct Ground {
    /// Cluster membership.
    pub cluster: Cluster,
    /// Calls between members.
    pub rpc: MembersRpc,
    /// Access to processes on other nodes.
    pub remote: Remote,
    /// The processes of this node.
    pub processes: Processes,
    /// A dedicated replica set, configured by [`DistConfig::replica`].
    pub rows: ReplicaSet,
}

impl Dist {
    /// Starts the registry, groups and presence. Call it once per node, inside the node's runtime.
    ///
    /// # Errors
    /// [`ServeError`] if this service is already registered on `rpc`.
    pub fn start(config: DistConfig, ground: Ground, rng: Rng) -> Result<Self, ServeError> {
        let Ground { cluster, rpc, remote, processes, rows } = ground;
        let me = cluster.node().clone();
        rows.follow(&cluster);
        // Subscribe before the first read, so that no change is missed.
        let (told, views) = (rows.watch_others(), cluster.watch());
        let (barriers, asked) = mpsc::channel(confirm::WAITING_MAX);
        let inner = Arc::new_cyclic(|weak| Inner {
            me: me.clone(),
            config,
            clock: Arc::clone(processes.clock()),
            weak: Weak::clone(weak),
            cluster,
            rpc,
            remote,
            processes,
            rows,
            index: Index::default(),
            names: Story::new(config.events_max),
            groups: Story::new(config.events_max),
            presences: Story::new(config.events_max),
            state: Mutex::new(State::new(Directory::new(me, config.unknown_for))),
            merges: RwLock::default(),
            merging: Arc::new(Semaphore::new(MERGES_MAX)),
            wake: Notify::new(),
            rng: Mutex::new(rng),
            counts: Counts::default(),
            leased: OwnNames::default(),
            barriers,
        });
        confirm::serve(&inner)?;
        inner.look(&inner.cluster.view());
        inner.compare();
        tokio::spawn(follow(Arc::downgrade(&inner), told, views, asked));
        let registry = Registry::new(Arc::clone(&inner), DEFAULT_SCOPE);
        let groups = Groups::new(Arc::clone(&inner), DEFAULT_SCOPE);
        let presence = Presence::new(Arc::clone(&inner));
        Ok(Self { inner, registry, groups, presence })
    }

    /// Names of processes, in the default scope.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Groups of processes, in the default scope.
    #[must_use]
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// Returns the presence tracker.
    #[must_use]
    pub fn presence(&self) -> &Presence {
        &self.presence
    }

    /// Returns the current counters.
    #[must_use]
    pub fn stats(&self) -> DistStats {
        let counts = &self.inner.counts;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        DistStats {
            malformed: read(&counts.malformed),
            conflicts_lost: read(&counts.conflicts_lost),
            swept: read(&counts.swept),
            restored: read(&counts.restored),
            compared: read(&counts.compared),
        }
    }

    /// Returns the replica set that holds the rows, for inspecting its status.
    #[must_use]
    pub fn rows(&self) -> &ReplicaSet {
        &self.inner.rows
    }

    /// Publishes the counters as metrics. Call it periodically, for example at every scrape.
    pub fn publish_metrics(&self) {
        let stats = self.stats();
        for (name, value) in [
            ("purlin_dist_rows_malformed_total", stats.malformed),
            ("purlin_dist_conflicts_lost_total", stats.conflicts_lost),
            ("purlin_dist_rows_swept_total", stats.swept),
            ("purlin_dist_rows_restored_total", stats.restored),
            ("purlin_dist_compared_total", stats.compared),
        ] {
            metrics::counter!(name).absolute(value);
        }
    }
}

/// A name conflict that a local process lost. The winner already holds the name.
#[derive(Debug, Clone)]
pub struct Lost {
    /// The losing process, which is still running.
    pub process: AnyProcess,
    /// The loser's registration.
    pub mine: Arc<Entry>,
    /// The winner's registration.
    pub winner: Arc<Entry>,
    /// The registry for the name's scope on the loser's node.
    pub registry: Registry,
}

pub(crate) struct Inner {
    pub(crate) me: NodeId,
    pub(crate) config: DistConfig,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) weak: Weak<Self>,
    pub(crate) cluster: Cluster,
    pub(crate) rpc: MembersRpc,
    pub(crate) remote: Remote,
    pub(crate) processes: Processes,
    pub(crate) rows: ReplicaSet,
    pub(crate) index: Index,
    pub(crate) names: Story<Event>,
    pub(crate) groups: Story<Event>,
    pub(crate) presences: Story<Event>,
    state: Mutex<State>,
    merges: RwLock<BTreeMap<Arc<str>, Arc<dyn Merge<Lost>>>>,
    merging: Arc<Semaphore>,
    wake: Notify,
    pub(crate) rng: Mutex<Rng>,
    counts: Counts,
    /// The leased names of this node.
    pub(crate) leased: OwnNames,
    pub(crate) barriers: mpsc::Sender<oneshot::Sender<()>>,
}

struct State {
    directory: Directory,
    bound: BTreeMap<ProcessId, Bound>,
    /// Non-default conflict policies, by row number.
    on_conflict: BTreeMap<u64, OnConflict>,
    next_row: u64,
    /// Row removals that the replica set rejected and that await a retry.
    owed: BTreeMap<u64, End>,
    leases: BTreeMap<u64, Lease>,
    /// The leased row of each session.
    sessions: BTreeMap<Session, u64>,
    /// Lease expiry times and their row numbers, earliest first.
    ends: BTreeSet<(Instant, u64)>,
    /// Entry limits of name scopes (keyed by [`Space::Unique`]) and of group scopes.
    quotas: BTreeMap<(Space, Arc<str>), usize>,
}

/// Topic, key and session.
type Session = (Arc<str>, Arc<str>, Arc<str>);

/// The lease of a row that is not tied to a process.
struct Lease {
    session: Session,
    until: Instant,
}

/// The rows of one process, which are removed when it exits.
struct Bound {
    rows: BTreeMap<(Space, Arc<str>, Arc<str>), u64>,
    watching: Option<Unwatch>,
}

/// The contents of a row to be written.
pub(crate) struct Draft<'a> {
    pub(crate) space: Space,
    pub(crate) scope: &'a Arc<str>,
    pub(crate) key: &'a str,
    pub(crate) metadata: Metadata,
    pub(crate) on_conflict: OnConflict,
}

impl State {
    fn new(directory: Directory) -> Self {
        Self {
            directory,
            bound: BTreeMap::new(),
            on_conflict: BTreeMap::new(),
            next_row: 1,
            owed: BTreeMap::new(),
            leases: BTreeMap::new(),
            sessions: BTreeMap::new(),
            ends: BTreeSet::new(),
            quotas: BTreeMap::new(),
        }
    }
}

/// Writing.
impl Inner {
    /// Writes a row that is removed when `process` exits. If the process already has a row with
    /// this space, scope and key, replaces its metadata, or fails for a unique name.
    pub(crate) fn add(
        &self,
        draft: &Draft<'_>,
        process: &AnyProcess,
    ) -> Result<Arc<Entry>, DistError> {
        self.check(draft)?;
        if process.pid().node != self.me {
            let node = process.pid().node.clone();
            return Err(DistError::Elsewhere { key: process.pid().to_string(), node });
        }
        loop {
            self.bind(process)?;
            let mut state = self.state.lock();
            let Some(bound) = state.bound.get(&process.id()) else {
                // The process's last row was removed since `bind`, which dropped the monitor.
                continue;
            };
            let place = (draft.space, Arc::clone(draft.scope), Arc::from(draft.key));
            if draft.space == Space::Unique {
                if let Some(holder) = state.directory.holder(draft.scope, draft.key) {
                    let by = holder.pid().expect("names are of processes");
                    self.unbind_if_idle(&mut state, process.id());
                    return Err(DistError::NameTaken { key: draft.key.to_owned(), by });
                }
            } else if let Some(&number) = bound.rows.get(&place) {
                return self.rewrite(&mut state, number, draft.metadata.clone());
            }
            let added = self.write_new(&mut state, draft, Some(process));
            match &added {
                Ok(entry) => {
                    let bound = state.bound.get_mut(&process.id()).expect("it was just seen");
                    bound.rows.insert(place, entry.at.number);
                }
                Err(_) => self.unbind_if_idle(&mut state, process.id()),
            }
            return added;
        }
    }

    /// Writes a row that is not tied to a process.
    pub(crate) fn add_free(&self, draft: &Draft<'_>) -> Result<Arc<Entry>, DistError> {
        self.check(draft)?;
        self.write_new(&mut self.state.lock(), draft, None)
    }

    /// Writes or renews a row that expires after `lease`.
    pub(crate) fn lease(
        &self,
        draft: &Draft<'_>,
        session: &str,
        lease: Duration,
    ) -> Result<Arc<Entry>, DistError> {
        self.check(draft)?;
        check_session(session)?;
        let session = (Arc::clone(draft.scope), Arc::from(draft.key), Arc::from(session));
        let until = self.clock.now() + lease;
        let mut state = self.state.lock();
        let state = &mut *state;
        let entry = match state.sessions.get(&session).copied() {
            None => self.write_new(state, draft, None)?,
            Some(number) => {
                let at = RowKey { owner: self.me.clone(), number };
                let entry = Arc::clone(state.directory.row(&at).expect("leased rows exist"));
                if entry.metadata == draft.metadata {
                    entry
                } else {
                    self.rewrite(state, number, draft.metadata.clone())?
                }
            }
        };
        let number = entry.at.number;
        state.sessions.insert(session.clone(), number);
        if let Some(before) = state.leases.insert(number, Lease { session, until }) {
            state.ends.remove(&(before.until, number));
        }
        state.ends.insert((until, number));
        if state.ends.first() == Some(&(until, number)) {
            self.wake.notify_one();
        }
        Ok(entry)
    }

    /// Removes the row of a session. Returns whether it existed.
    pub(crate) fn release(&self, topic: &str, key: &str, session: &str) -> bool {
        let session: Session = (topic.into(), key.into(), session.into());
        let mut state = self.state.lock();
        let number = state.sessions.get(&session).copied();
        if let Some(number) = number {
            self.end(&mut state, number, End::Asked);
        }
        number.is_some()
    }

    /// Gives the row `number` of this node new metadata.
    pub(crate) fn update_row(
        &self,
        number: u64,
        metadata: Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        self.check_metadata(&metadata)?;
        self.rewrite(&mut self.state.lock(), number, metadata)
    }

    /// Ends the row `number` of this node.
    pub(crate) fn end_row(&self, number: u64, end: End) {
        self.end(&mut self.state.lock(), number, end);
    }

    /// Validates the caller's scope, key and metadata.
    fn check(&self, draft: &Draft<'_>) -> Result<(), DistError> {
        let (scope, key) = match draft.space {
            Space::Unique | Space::Shared => ("scope", "key"),
            Space::Group => ("scope", "group"),
            Space::Presence => ("topic", "key"),
        };
        check_scope(scope, draft.scope)?;
        check_key(key, draft.key)?;
        self.check_metadata(&draft.metadata)
    }

    pub(crate) fn check_metadata(&self, metadata: &Metadata) -> Result<(), DistError> {
        let bytes = row::metadata_bytes(metadata);
        let max = self.config.metadata_bytes_max.min(row::METADATA_BYTES_LIMIT);
        if bytes > max { Err(DistError::Metadata { bytes, max }) } else { Ok(()) }
    }

    fn write_new(
        &self,
        state: &mut State,
        draft: &Draft<'_>,
        process: Option<&AnyProcess>,
    ) -> Result<Arc<Entry>, DistError> {
        let (count, max) = (state.directory.own(draft.space), self.config.entries_max);
        if count >= max {
            return Err(DistError::TooMany { count, max });
        }
        let (count, max) = (self.index.len(draft.space), self.config.scopes_max);
        let is_scope = draft.space != Space::Presence;
        if is_scope && count >= max && self.index.get(draft.space, draft.scope).is_none() {
            return Err(DistError::TooManyScopes { count, max });
        }
        if !state.quotas.is_empty() {
            self.check_quota(state, draft)?;
        }
        if draft.space == Space::Presence {
            let shelf = self.index.get(draft.space, draft.scope);
            let count = shelf.map_or(0, |shelf| shelf.count(draft.key));
            let max = self.config.presences_per_key_max;
            if count >= max {
                return Err(DistError::TooManyOfKey { key: draft.key.to_owned(), count, max });
            }
        }
        self.rows.check_open()?;
        let since = self.rows.now()?;
        let number = state.next_row;
        let entry = Entry {
            at: RowKey { owner: self.me.clone(), number },
            space: draft.space,
            scope: Arc::clone(draft.scope),
            key: draft.key.into(),
            process: process.map(AnyProcess::id),
            kind: process.map_or("", AnyProcess::kind).into(),
            metadata: draft.metadata.clone(),
            since,
            version: since,
            local: process.cloned(),
        };
        let entry = self.publish(state, entry)?;
        state.next_row += 1;
        if draft.on_conflict != OnConflict::default() {
            state.on_conflict.insert(number, draft.on_conflict);
        }
        Ok(entry)
    }

    fn check_quota(&self, state: &State, draft: &Draft<'_>) -> Result<(), DistError> {
        let space = if draft.space == Space::Shared { Space::Unique } else { draft.space };
        let quota = state.quotas.get(&(space, Arc::clone(draft.scope)));
        let count = self.index.get(space, draft.scope).map_or(0, |shelf| shelf.len());
        match quota {
            Some(&max) if count >= max => {
                Err(DistError::ScopeFull { scope: draft.scope.to_string(), count, max })
            }
            _ => Ok(()),
        }
    }

    /// Sets the number of entries at which this node stops adding to `scope`.
    pub(crate) fn set_quota(&self, space: Space, scope: &Arc<str>, max: Option<usize>) {
        let (mut state, scope) = (self.state.lock(), (space, Arc::clone(scope)));
        match max {
            Some(max) => drop(state.quotas.insert(scope, max)),
            None => drop(state.quotas.remove(&scope)),
        }
    }

    /// Gives the row `number` of this node new metadata.
    fn rewrite(
        &self,
        state: &mut State,
        number: u64,
        metadata: Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        self.rows.check_open()?;
        let at = RowKey { owner: self.me.clone(), number };
        let entry = Entry::clone(state.directory.row(&at).expect("bound rows exist"));
        self.publish(state, Entry { metadata, ..entry })
    }

    /// Writes a local row to the replica set and makes it visible.
    fn publish(&self, state: &mut State, entry: Entry) -> Result<Arc<Entry>, DistError> {
        let version = self.rows.put(entry.at.to_bytes(), row::held(&entry), None)?;
        let entry = Arc::new(Entry { version, ..entry });
        let held = Word::Held(Arc::clone(&entry));
        self.step(state, Input::Row(entry.at.clone(), Some(held)));
        Ok(entry)
    }

    /// Removes the row of `process` under `key`. Returns whether it existed.
    pub(crate) fn remove(
        &self,
        space: Space,
        scope: &Arc<str>,
        key: &str,
        process: ProcessId,
    ) -> bool {
        let mut state = self.state.lock();
        let place = (space, Arc::clone(scope), Arc::from(key));
        let number = state.bound.get(&process).and_then(|bound| bound.rows.get(&place)).copied();
        if let Some(number) = number {
            self.end(&mut state, number, End::Asked);
        }
        number.is_some()
    }

    /// Returns the holder of the unique name `key`, or an error if no local process holds it.
    fn own_name<'a>(
        &self,
        state: &'a State,
        scope: &str,
        key: &str,
    ) -> Result<&'a Arc<Entry>, DistError> {
        match state.directory.holder(scope, key) {
            None => Err(DistError::Absent(key.to_owned())),
            Some(holder) if holder.at.owner == self.me => Ok(holder),
            Some(holder) => {
                Err(DistError::Elsewhere { key: key.to_owned(), node: holder.at.owner.clone() })
            }
        }
    }

    /// Unregisters the unique name `key`, if a local process holds it.
    pub(crate) fn remove_name(&self, scope: &str, key: &str) -> Result<(), DistError> {
        let mut state = self.state.lock();
        let number = self.own_name(&state, scope, key)?.at.number;
        self.end(&mut state, number, End::Asked);
        Ok(())
    }

    /// Changes the metadata of the unique name `key`, if a process of this node has it and its
    /// version is still `expected`.
    pub(crate) fn update_name(
        &self,
        scope: &str,
        key: &str,
        expected: Option<HlcTimestamp>,
        change: impl FnOnce(&Metadata) -> Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        let mut state = self.state.lock();
        let holder = self.own_name(&state, scope, key)?;
        expected.map_or(Ok(()), |expected| unchanged(holder, expected))?;
        let number = holder.at.number;
        let metadata = change(&holder.metadata);
        self.check_metadata(&metadata)?;
        self.rewrite(&mut state, number, metadata)
    }

    /// Replaces the metadata of `process` under a non-unique key, if its version is still
    /// `expected`.
    pub(crate) fn update_shared(
        &self,
        (space, scope, key): (Space, &Arc<str>, &str),
        process: ProcessId,
        expected: HlcTimestamp,
        metadata: Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        self.check_metadata(&metadata)?;
        let mut state = self.state.lock();
        let place = (space, Arc::clone(scope), Arc::from(key));
        let number = state.bound.get(&process).and_then(|bound| bound.rows.get(&place)).copied();
        let Some(number) = number else { return Err(DistError::Absent(key.to_owned())) };
        let at = RowKey { owner: self.me.clone(), number };
        unchanged(state.directory.row(&at).expect("bound rows exist"), expected)?;
        self.rewrite(&mut state, number, metadata)
    }

    /// Ends a local row: hides it immediately and replicates the reason.
    fn end(&self, state: &mut State, number: u64, end: End) {
        let at = RowKey { owner: self.me.clone(), number };
        let Some(entry) = state.directory.row(&at).cloned() else { return };
        state.on_conflict.remove(&number);
        if let Some(lease) = state.leases.remove(&number) {
            state.sessions.remove(&lease.session);
            state.ends.remove(&(lease.until, number));
        }
        if let Some(process) = entry.process
            && let Some(bound) = state.bound.get_mut(&process)
        {
            bound.rows.remove(&(entry.space, Arc::clone(&entry.scope), Arc::clone(&entry.key)));
            self.unbind_if_idle(state, process);
        }
        self.step(state, Input::Row(at, Some(Word::Ended(end.clone()))));
        self.tell_end(state, number, end);
        if state.owed.contains_key(&number) {
            // Wake the background task to schedule the retry. `tell_end` must not do this, or
            // failing retries would spin.
            self.wake.notify_one();
        }
    }

    /// Replicates the reason why a row ended. A failed write is queued in `owed` for a retry.
    fn tell_end(&self, state: &mut State, number: u64, end: End) {
        let at = RowKey { owner: self.me.clone(), number };
        // The tombstone expires on every node, so no second message is needed to delete it.
        let told = self.rows.put(at.to_bytes(), row::ended(&end), Some(REASON_KEPT_FOR));
        if let Err(error) = told {
            tracing::warn!(?at, %error, "end of a row is told later");
            state.owed.insert(number, end);
        }
    }

    /// Monitors `process`, so that its rows are removed when it exits.
    fn bind(&self, process: &AnyProcess) -> Result<(), DistError> {
        let id = process.id();
        {
            let mut state = self.state.lock();
            if state.bound.contains_key(&id) {
                return Ok(());
            }
            state.bound.insert(id, Bound { rows: BTreeMap::new(), watching: None });
        }
        // The lock must not be held: if the process has already exited, `watch` calls the sink
        // synchronously.
        let sink = Arc::new(EndsWith(Weak::clone(&self.weak)));
        let watching = process.watch(self.processes.next_monitor(), sink);
        let mut state = self.state.lock();
        let Some(bound) = state.bound.get_mut(&id) else {
            drop(state);
            drop(watching);
            return Err(DistError::NoProcess(id));
        };
        bound.watching = Some(watching);
        Ok(())
    }

    fn unbind_if_idle(&self, state: &mut State, process: ProcessId) {
        // A process without a monitor is still being bound by another task.
        let is_idle = |bound: &Bound| bound.rows.is_empty() && bound.watching.is_some();
        if state.bound.get(&process).is_some_and(is_idle) {
            state.bound.remove(&process);
        }
    }

    fn process_ended(&self, process: ProcessId, reason: &ExitReason) {
        let mut state = self.state.lock();
        let Some(bound) = state.bound.remove(&process) else { return };
        let end = if reason.is_normal() { End::Normal } else { End::crashed(reason) };
        for number in bound.rows.into_values() {
            self.end(&mut state, number, end.clone());
        }
    }
}

/// Input handling.
impl Inner {
    fn step(&self, state: &mut State, input: Input) {
        let mut out = Vec::new();
        state.directory.step(self.clock.now(), input, &mut out);
        for output in out {
            match output {
                Output::Changed(change) => {
                    self.index.apply(&change);
                    let story = match change.entry().space {
                        Space::Unique | Space::Shared => &self.names,
                        Space::Group => &self.groups,
                        Space::Presence => &self.presences,
                    };
                    let at = self.clock.wall();
                    story.push(|revision| Event { revision, at, change });
                }
                Output::Lost { mine, winner } => self.lose(state, &mine, winner),
                Output::Sweep(at) => {
                    if let Ok(was_there) = self.rows.remove(at.to_bytes()) {
                        if was_there {
                            count(&self.counts.swept);
                        }
                        // Local writes produce no change notification. Update the directory here,
                        // or the next sweep would repeat this batch.
                        self.step(state, Input::Row(at, None));
                    }
                }
                Output::Restore(entry) => {
                    count(&self.counts.restored);
                    if let Err(error) = self.publish(state, Entry::clone(&entry)) {
                        // The next comparison with the replica set finds it missing again.
                        tracing::warn!(at = ?entry.at, %error, "row not restored");
                    }
                }
            }
        }
    }

    fn lose(&self, state: &mut State, mine: &Arc<Entry>, winner: Arc<Entry>) {
        if state.directory.row(&mine.at).is_none() {
            return;
        }
        count(&self.counts.conflicts_lost);
        let then = state.on_conflict.get(&mine.at.number).copied().unwrap_or_default();
        self.end(state, mine.at.number, End::Conflict);
        let Some(process) = mine.local.clone() else { return };
        tracing::warn!(key = %mine.key, ?process, winner = ?winner.pid(), "name lost in a conflict");
        let Some(inner) = self.weak.upgrade() else { return };
        let registry = Registry::new(inner, &mine.scope);
        let lost = Lost { process, mine: Arc::clone(mine), winner, registry };
        let merge = self.merges.read().get(&mine.scope).cloned();
        tokio::spawn(settle(lost, merge, then, Arc::clone(&self.merging)));
    }

    pub(crate) fn on_conflict(&self, scope: &Arc<str>, merge: Arc<dyn Merge<Lost>>) {
        self.merges.write().insert(Arc::clone(scope), merge);
    }

    /// Passes the replica set's current value of `key` to the directory.
    fn hear(&self, state: &mut State, key: &[u8]) {
        let Some(at) = RowKey::from_bytes(key) else {
            count(&self.counts.malformed);
            return;
        };
        let cell = self.rows.get(key);
        let written = cell.as_ref().and_then(Cell::register);
        if at.owner == self.me {
            // The directory already has local rows. Only a removal by another node matters.
            if written.is_none() {
                self.step(state, Input::Row(at, None));
            }
            return;
        }
        let Some(written) = written else {
            self.step(state, Input::Row(at, None));
            return;
        };
        if state.directory.version(&at).is_some_and(|version| version >= written.at) {
            return;
        }
        match row::decode(&at, written.at, &written.value) {
            Ok(word) => self.step(state, Input::Row(at, Some(word))),
            Err(error) => {
                count(&self.counts.malformed);
                tracing::debug!(?at, %error, "row of another node not understood");
            }
        }
    }

    fn look(&self, view: &View) {
        let standing = |member: &purlin_cluster::Member| match (member.state, member.why) {
            (Liveness::Alive | Liveness::Suspect, _) => Standing::Present,
            (Liveness::Down, Some(DownWhy::Superseded)) => Standing::Superseded,
            (Liveness::Down, _) => Standing::Down,
            (Liveness::Left, _) => Standing::Left { drained: member.meta.draining },
        };
        let members = view.members.iter().map(|member| (member.id.clone(), standing(member)));
        let members = members.collect();
        self.step(&mut self.state.lock(), Input::Members(members));
    }

    /// Compares everything with the replica set: at the start, and when changes were missed.
    fn compare(&self) {
        count(&self.counts.compared);
        let mut missing = self.state.lock().directory.keys();
        let mut after: Option<Bytes> = None;
        loop {
            let page = self.rows.scan(b"", after.as_deref(), PAGE);
            let mut state = self.state.lock();
            for (key, _) in &page {
                if let Some(at) = RowKey::from_bytes(key) {
                    missing.remove(&at);
                }
                self.hear(&mut state, key);
            }
            match page.last() {
                Some((last, _)) if page.len() == PAGE => after = Some(last.clone()),
                _ => break,
            }
        }
        let mut state = self.state.lock();
        for at in missing {
            self.hear(&mut state, &at.to_bytes());
        }
    }

    fn woke(&self) {
        let mut state = self.state.lock();
        self.step(&mut state, Input::Woke);
        let now = self.clock.now();
        while let Some(&(until, number)) = state.ends.first()
            && until <= now
        {
            self.end(&mut state, number, End::Expired);
        }
        let owed = std::mem::take(&mut state.owed);
        for (number, end) in owed {
            self.tell_end(&mut state, number, end);
        }
    }

    fn pause(&self) -> Duration {
        let now = self.clock.now();
        let state = self.state.lock();
        // Wake at least once per second to check whether all handles were dropped.
        let mut pause = Duration::from_secs(1);
        if !state.owed.is_empty() {
            pause = RETRY_EVERY;
        }
        let due = |at: Instant| at.saturating_since(now).max(Duration::from_millis(1));
        let lease = state.ends.first().map(|&(until, _)| until);
        let wake = [state.directory.wake_at(), lease].into_iter().flatten().min();
        wake.map_or(pause, |at| pause.min(due(at)))
    }

    /// How many visible entries of a kind each node has.
    pub(crate) fn counts(&self, space: Space) -> BTreeMap<NodeId, usize> {
        let state = self.state.lock();
        let counts = state.directory.counts(space).map(|(node, count)| (node.clone(), count));
        counts.collect()
    }
}

fn unchanged(entry: &Entry, expected: HlcTimestamp) -> Result<(), DistError> {
    if entry.version == expected {
        return Ok(());
    }
    Err(DistError::Overwritten { key: entry.key.to_string(), is: entry.version, expected })
}

/// Validates a session name. The empty name is allowed, for keys with a single session.
fn check_session(session: &str) -> Result<(), DistError> {
    if session.is_empty() { Ok(()) } else { check_scope("session", session) }
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// Removes the rows of a process when it exits.
struct EndsWith(Weak<Inner>);

impl DownSink for EndsWith {
    fn down(&self, _monitor: MonitorId, process: &Pid, reason: &ExitReason) {
        if let Some(inner) = self.0.upgrade() {
            inner.process_ended(process.process, reason);
        }
    }
}

/// Runs the user's merge callback for a name conflict, then notifies the loser.
async fn settle(
    lost: Lost,
    merge: Option<Arc<dyn Merge<Lost>>>,
    then: OnConflict,
    merging: Arc<Semaphore>,
) {
    if let Some(merge) = merge {
        let _place = merging.acquire().await;
        merge::run(merge, lost.clone(), &lost.mine.key).await;
    }
    let Lost { process, mine, winner, .. } = lost;
    let reason = match winner.pid() {
        Some(winner) => ExitReason::stopped(format!("name {:?} went to {winner}", mine.key)),
        None => ExitReason::stopped(format!("name {:?} went to another", mine.key)),
    };
    // Fails if the process is exiting or its mailbox is full. The stop below still applies.
    process.send_info(NameLost { mine, winner }).ok();
    match then {
        OnConflict::Stop => process.stop(reason),
        OnConflict::Tell => {}
    }
}

/// Applies remote writes and membership changes until the last handle is dropped.
async fn follow(
    weak: Weak<Inner>,
    mut told: broadcast::Receiver<Told>,
    mut views: purlin_cluster::Watch,
    mut barriers: mpsc::Receiver<oneshot::Sender<()>>,
) {
    loop {
        let pause = {
            let Some(inner) = weak.upgrade() else { return };
            inner.pause()
        };
        let Some(inner) = weak.upgrade() else { return };
        tokio::select! {
            biased;
            // Membership changes come first: they are rare and determine which rows are visible.
            view = views.changed() => inner.look(&view),
            heard = news(&mut told) => match heard {
                Some(News::Keys(keys)) => {
                    let mut state = inner.state.lock();
                    keys.iter().for_each(|key| inner.hear(&mut state, key));
                }
                Some(News::All) => inner.compare(),
                None => return,
            },
            // Polled after row changes, so a barrier completes only once earlier changes are
            // applied.
            Some(done) = barriers.recv() => drop(done.send(())),
            () = inner.wake.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
        inner.woke();
    }
}
