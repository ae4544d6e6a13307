//! Creates, opens, changes and removes stores.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_cluster::MembersRpc;
use purlin_consensus::{Group, Machine, Raft};
use purlin_coordination::catalogue::plan::{HostState, Hosts, REPLICAS_MAX};
use purlin_coordination::{Coordinator, catalogue::Catalogue, machine::shard::SHARDS_MAX};
use purlin_core::{Advice, NodeName, watch};
use purlin_host::{Alarm, DataDir};
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    Kind, ShardError, Store,
    directory::{Directory, Table},
    layout::{Generation, KEY_PREFIX, Layout, Names, Shard, StoreId},
    replicas::{Opener, opener},
    survey::Known,
};

/// The most shards of all stores together. Each node that uses a store has a handle to every one.
pub(crate) const ALL_SHARDS_MAX: usize = 4_096;
/// How long a creation waits for nodes that are still starting, and for its shards to form.
const CREATE_WITHIN: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);
const MOVE_CHECK_WITHIN: Duration = Duration::from_secs(10);
const HOST_NEEDS: &str = "a node must be alive, reach this one, run this release, have raft.voters and shards.host set, \
                          and have disk space and no hold";

/// The sharded stores of a cluster. Cheap to clone.
#[derive(Clone)]
pub struct Shards(pub(crate) Option<Arc<Inner>>);

pub(crate) struct Inner {
    pub(crate) me: NodeName,
    pub(crate) raft: Raft,
    pub(crate) main: Coordinator,
    pub(crate) catalogue: Catalogue,
    pub(crate) rpc: MembersRpc,
    pub(crate) data: Weak<DataDir>,
    pub(crate) restoring: purlin_host::restoring::Restoring,
    pub(crate) is_host: bool,
    pub(crate) default_replicas: usize,
    pub(crate) leader_zones: Vec<String>,
    pub(crate) tuning: Arc<Mutex<Tuning>>,
    /// The node follows the shard table only after this is set.
    pub(crate) is_used: watch::Sender<bool>,
    pub(crate) table: watch::Sender<Table>,
    pub(crate) directory: watch::Sender<Arc<Directory>>,
    /// The start or the pause of this node after which the table was last checked.
    pub(crate) checked_after: Mutex<Option<purlin_core::Instant>>,
    pub(crate) openers: Mutex<BTreeMap<Kind, Opener>>,
    pub(crate) known: Mutex<BTreeMap<NodeName, Known>>,
    /// The findings of the last survey, on the leader of `main`.
    pub(crate) alarms: Mutex<Vec<Alarm>>,
    /// Since when and why a store does not reach its next state, on the leader of `main`.
    pub(crate) obstacles: Mutex<BTreeMap<StoreId, (Instant, String)>>,
    /// Held while the keys of a store are copied, so that no two re-shards count on the same disk space.
    pub(crate) copying: tokio::sync::Mutex<()>,
}

/// The settings that can change while the node runs.
#[derive(Debug, Default)]
pub(crate) struct Tuning {
    pub(crate) moves_max: usize,
    pub(crate) replace_after: Duration,
}

impl Shards {
    /// The start of the name of each shard's Raft group.
    pub const GROUP_PREFIX: &str = Raft::PLACED_PREFIX;

    /// Opens the store `name`, and creates it with `count` shards if it is new. An existing store keeps
    /// its shards, so a program still starts after a re-shard.
    ///
    /// Each shard has three replicas, or one if `raft.voters` names fewer than three nodes.
    ///
    /// # Limits
    /// 1 to 256 shards, and 4,096 in all stores. The call waits up to 20 s for nodes that are starting.
    ///
    /// # Errors
    /// [`ShardError`]. It is safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn create(&self, name: &str, count: u32) -> Result<Store, ShardError> {
        self.create_with(name, count, self.inner()?.default_replicas).await
    }

    /// As [`Shards::create`], with 1, 3, 5 or 7 replicas of each shard.
    ///
    /// # Errors
    /// As [`Shards::create`].
    pub async fn create_with(
        &self,
        name: &str,
        count: u32,
        replicas: usize,
    ) -> Result<Store, ShardError> {
        let (inner, id) = (self.inner()?, StoreId::checked(Kind::Keys, name)?);
        Box::pin(inner.create(&id, count, replicas)).await?;
        Ok(Store::new(Arc::clone(inner), name))
    }

    /// Opens an existing store. Only a node's first use of a store needs the group `main`.
    ///
    /// # Errors
    /// [`ShardError::NotFound`], or `main` did not answer.
    pub async fn open(&self, name: &str) -> Result<Store, ShardError> {
        let (inner, id) = (self.inner()?, StoreId::checked(Kind::Keys, name)?);
        inner.find(&id).await?.ok_or_else(|| id.not_found())?;
        Ok(Store::new(Arc::clone(inner), name))
    }

    /// Starts to copy the keys and locks of a store to `count` new shards. [`Shards::list`] shows when
    /// the copy has ended. Passing the current number cancels it. The store's tables keep their shards.
    ///
    /// # Guarantees
    /// Requests stay linearizable. Writes wait while the last changes are copied. Afterwards each watch
    /// ends with `KvError::Compacted`, and no lease can be renewed: a lock stays taken until its lease
    /// expires, and its holder is told that it is lost.
    ///
    /// # Errors
    /// [`ShardError`]. It is safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn reshard(&self, name: &str, count: u32) -> Result<(), ShardError> {
        let (inner, id) = (self.inner()?, StoreId::checked(Kind::Keys, name)?);
        let layout = Box::pin(inner.read(&id)).await?.filter(|it| !it.is_removed);
        let layout = layout.ok_or_else(|| id.not_found())?;
        let has_count = |it: &Option<Generation>| it.as_ref().is_some_and(|it| it.count() == count);
        let voters = match has_count(&layout.current) || has_count(&layout.next) {
            true => Vec::new(),
            false => Box::pin(inner.place(Some(&id), count, layout.replicas)).await?,
        };
        let changed = inner.change(&id, |layout, revision| {
            match (has_count(&layout.current), &layout.next) {
                _ if has_count(&layout.next) => {}
                (true, None) => layout.failure = None,
                (true, Some(_)) => layout.abandon_next(),
                (false, None) if layout.is_open && !voters.is_empty() => {
                    (layout.next, layout.failure) =
                        (Some(Generation::new(revision, voters.clone())), None);
                }
                (false, _) => {
                    let text =
                        format!("{id} is being created or re-sharded: wait, or cancel that first");
                    return Err(ShardError::Unavailable(text));
                }
            }
            Ok(())
        });
        Box::pin(changed).await.map(drop)
    }

    /// Changes the number of replicas of each shard of a store. The shards then move one by one.
    ///
    /// # Errors
    /// [`ShardError`]. It is safe to repeat.
    pub async fn set_replicas(&self, name: &str, replicas: usize) -> Result<(), ShardError> {
        check_replicas(replicas)?;
        // Refuses more replicas than nodes.
        Box::pin(self.inner()?.place(None, 1, replicas)).await?;
        Box::pin(self.change_all_kinds(name, |layout, _| layout.replicas = replicas)).await
    }

    /// Removes a store with its keys, locks and tables. Its groups end in the background.
    ///
    /// # Errors
    /// [`ShardError`]. After an unknown outcome, call again.
    pub async fn remove(&self, name: &str) -> Result<(), ShardError> {
        let remove = |layout: &mut Layout, revision| {
            (layout.is_removed, layout.confirmed_at) = (true, Some(revision));
        };
        Box::pin(self.change_all_kinds(name, remove)).await
    }

    /// The tables come first, so that a repeated call finds the store.
    async fn change_all_kinds(
        &self,
        name: &str,
        change: impl Fn(&mut Layout, u64),
    ) -> Result<(), ShardError> {
        let (inner, mut is_begun) = (self.inner()?, false);
        for kind in [Kind::Tables, Kind::Keys] {
            let id = StoreId::checked(kind, name)?;
            let changed = inner.change(&id, |layout, revision| {
                change(layout, revision);
                Ok(())
            });
            match changed.await {
                Ok(_) => is_begun = true,
                Err(ShardError::NotFound(_)) if kind == Kind::Tables => {}
                Err(ShardError::Unavailable(why)) if is_begun => {
                    return Err(ShardError::Unknown(why));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub(crate) fn inner(&self) -> Result<&Arc<Inner>, ShardError> {
        self.0.as_ref().ok_or(ShardError::Disabled)
    }
}

/// For Purlin's own crates.
#[doc(hidden)]
impl Shards {
    /// Starts to move one replica of a shard to the node `to`, and pins the shard. Without `from`, it
    /// replaces a voter in the zone of `to` if there is one. Without `to`, it unpins the shard.
    #[purlin_macros::compiled_once]
    pub async fn move_shard(
        &self,
        (kind, name, index): (Kind, &str, usize),
        from: Option<&NodeName>,
        to: Option<&NodeName>,
    ) -> Result<(), ShardError> {
        let (inner, id) = (self.inner()?, StoreId::checked(kind, name)?);
        if !self.knows(kind, name) && self.knows(Kind::Events, name) {
            return Err(ShardError::Invalid(format!(
                "{name} is an event scope: pass --kind events"
            )));
        }
        let directory = inner.directory();
        let hosts = Box::pin(inner.survey(&directory.table)).await.hosts;
        let listed =
            directory.table.shards().into_iter().find(|it| it.layout.id == id && it.index == index);
        if let Some((it, to)) = listed.zip(to) {
            let why = match moved_voters(it.shard, index, (from, to), &hosts) {
                Ok(Some(voters)) => {
                    inner
                        .catalogue
                        .voters_refusal(&it.group, &voters, None, MOVE_CHECK_WITHIN)
                        .await
                }
                // A node with a full disk is not available, and this names the cause.
                Err(_) if it.shard.nodes().all(|node| node != to) => {
                    inner.catalogue.disks(&it.group, None).await.refusal(to)
                }
                _ => None,
            };
            why.map_or(Ok(()), |why| Err(ShardError::Invalid(why)))?;
        }
        let moved = inner.change(&id, |layout, _| {
            let shards = layout.current.as_mut().map_or(&mut [][..], |it| &mut it.shards);
            let last = shards.len().saturating_sub(1);
            let shard = shards.get_mut(index).ok_or_else(|| {
                ShardError::Invalid(format!("{id} has the shards 0 to {last}, not {index}"))
            })?;
            shard.is_pinned = to.is_some();
            if let Some(to) = to
                && let Some(voters) = moved_voters(shard, index, (from, to), &hosts)?
            {
                shard.target = Some(voters);
            }
            Ok(())
        });
        Box::pin(moved).await.map(drop)
    }

    /// Whether a store keeps its data in the Raft group `group`. It does not in the shards that a re-shard is
    /// filling or has replaced. True if `main` does not answer.
    #[purlin_macros::compiled_once]
    pub async fn has_group(&self, group: &str) -> bool {
        let Some(inner) = &self.0 else { return false };
        let table = tokio::time::timeout(5 * RETRY_DELAY, inner.current_table()).await;
        table.ok().and_then(Result::ok).is_none_or(|table| table.needs_group(group))
    }

    /// Lists the groups in which a store keeps its data, and of which `node` is a voter.
    #[purlin_macros::compiled_once]
    pub async fn groups_of(&self, node: &NodeName) -> Vec<String> {
        let Some(inner) = &self.0 else { return Vec::new() };
        let table = tokio::time::timeout(5 * RETRY_DELAY, inner.current_table()).await;
        let table =
            table.ok().and_then(Result::ok).unwrap_or_else(|| inner.directory().table.clone());
        let shards = table.shards().into_iter().filter(|it| it.shard.voters.contains(node));
        shards.map(|it| it.group).filter(|group| table.needs_group(group)).collect()
    }

    /// Lets this node hold and use the shards of `kind`, which run the machine `M`.
    pub fn register<M: Machine>(&self, kind: Kind) {
        if let Some(inner) = &self.0 {
            inner.openers.lock().insert(kind, opener::<M>());
            inner.table.send_modify(|_| {});
        }
    }

    /// Returns the number of shards, or `None` if the store does not exist.
    pub async fn count(&self, kind: Kind, name: &str) -> Result<Option<u32>, ShardError> {
        Ok(self.inner()?.find(&StoreId::checked(kind, name)?).await?.map(|(_, count)| count))
    }

    /// Creates the shards of a store's tables or of an event scope, unless they exist. Returns their number.
    #[purlin_macros::compiled_once]
    pub async fn ensure(&self, kind: Kind, name: &str) -> Result<u32, ShardError> {
        let (inner, id) = (self.inner()?, StoreId::checked(kind, name)?);
        if let Some((_, count)) = inner.find(&id).await? {
            return Ok(count);
        }
        let (count, replicas) = match kind {
            Kind::Events => (1, inner.default_replicas),
            Kind::Keys | Kind::Tables => {
                let keys = Box::pin(inner.read(&StoreId::new(Kind::Keys, name))).await?;
                let shape = keys.and_then(|it| Some((it.usable()?.count(), it.replicas)));
                shape.ok_or_else(|| id.not_found())?
            }
        };
        Box::pin(inner.create(&id, count, replicas)).await
    }

    /// Returns the group of one shard, and a future that completes when its store is removed.
    pub async fn group<M: Machine>(
        &self,
        kind: Kind,
        name: &str,
        index: usize,
    ) -> Result<(Group<M>, impl Future<Output = ()> + Send + use<M>), ShardError> {
        let (inner, id) = (self.inner()?, StoreId::checked(kind, name)?);
        let (generation, _) = inner.find(&id).await?.ok_or_else(|| id.not_found())?;
        let group = inner.raft.opened(&id.group(generation, index)).ok_or_else(|| {
            ShardError::Unavailable(format!("{} has not opened shard {index} of {id}", inner.me))
        })?;
        let mut changes = inner.directory.subscribe();
        let removed = async move {
            let is_gone =
                |now: &Arc<Directory>| usable(now, &id).is_none_or(|it| it.0 != generation);
            changes.wait_for(is_gone).await.map(drop).ok();
        };
        Ok((group, removed))
    }

    /// Lists the stores of `kind` with their numbers of shards.
    pub async fn counts(&self, kind: Kind) -> Result<Vec<(String, u32)>, ShardError> {
        let Some(inner) = &self.0 else { return Ok(Vec::new()) };
        let table = Box::pin(inner.current_table()).await?;
        let layouts = table.layouts.values().filter(|layout| layout.id.kind == kind);
        Ok(layouts.filter_map(|it| Some((it.id.name.clone(), it.usable()?.count()))).collect())
    }

    /// Lists the store and index of each shard of `kind` in which this node votes, by its own copy of the shard table.
    #[doc(hidden)]
    #[must_use]
    pub fn held(&self, kind: Kind) -> Vec<(String, usize)> {
        let Some(inner) = &self.0 else { return Vec::new() };
        let table = inner.table.borrow();
        if table.layouts.keys().all(|id| id.kind != kind) {
            return Vec::new();
        }
        let shards = table.shards().into_iter();
        let held =
            shards.filter(|it| it.layout.id.kind == kind && it.shard.voters.contains(&inner.me));
        held.map(|it| (it.layout.id.name.clone(), it.index)).collect()
    }

    /// Whether this node's copy of the shard table has the store. It needs no other node.
    #[must_use]
    pub fn knows(&self, kind: Kind, name: &str) -> bool {
        let id = StoreId::new(kind, name);
        self.0.as_ref().is_some_and(|inner| inner.table.borrow().layouts.contains_key(&id))
    }
}

/// Returns the voters of `shard` after an operator's move, or `None` if it has them or is getting them.
fn moved_voters(
    shard: &Shard,
    index: usize,
    (from, to): (Option<&NodeName>, &NodeName),
    hosts: &Hosts,
) -> Result<Option<Names>, ShardError> {
    let zone = |node: &NodeName| hosts.get(node).and_then(|host| host.zone.as_deref());
    let invalid = |text: String| Err(ShardError::Invalid(text));
    let mut voters = shard.target.as_ref().unwrap_or(&shard.voters).clone();
    if from == Some(to) {
        return invalid(format!("the shard cannot move from {to} to {to}"));
    } else if voters.contains(to) && from.is_none_or(|it| !voters.contains(it)) {
        return Ok(None);
    }
    let near = voters.iter().min_by_key(|voter| zone(voter) != zone(to));
    let Some(from) = from.or(near).cloned() else { return Ok(None) };
    if shard.target.is_some() {
        Err(ShardError::Unavailable(format!("shard {index} is moving: wait for that")))
    } else if hosts.get(to).is_none_or(|host| host.state != HostState::Available) {
        invalid(format!("{to} cannot hold a shard: {HOST_NEEDS}"))
    } else if !voters.remove(&from) {
        invalid(format!("{from} has no replica of shard {index}"))
    } else if !voters.insert(to.clone()) {
        invalid(format!("{to} has a replica of shard {index} already"))
    } else {
        Ok(Some(voters))
    }
}

/// Returns the generation of a store and its number of shards.
fn usable(directory: &Directory, id: &StoreId) -> Option<(u64, u32)> {
    directory.table.layouts.get(id)?.usable().map(|it| (it.number, it.count()))
}

fn check_replicas(replicas: usize) -> Result<(), ShardError> {
    match replicas % 2 == 1 && replicas <= REPLICAS_MAX {
        true => Ok(()),
        false => {
            Err(ShardError::Invalid(format!("a shard has 1, 3, 5 or 7 replicas, not {replicas}")))
        }
    }
}

impl Inner {
    /// As [`usable`]. Asks `main` only if this node's copy lacks the store.
    #[purlin_macros::compiled_once]
    pub(crate) async fn find(&self, id: &StoreId) -> Result<Option<(u64, u32)>, ShardError> {
        if !self.is_checked() && self.table.borrow().layouts.contains_key(id) {
            self.check_table().await?;
        }
        if let Some(found) = usable(&self.directory(), id) {
            return Ok(Some(found));
        }
        let is_stored = self.table.borrow().layouts.get(id).is_some_and(|it| it.usable().is_some());
        if is_stored {
            // The node has just started, and is opening the groups of its file.
            let (mut changes, until) =
                (self.directory.subscribe(), Instant::now() + 10 * RETRY_DELAY);
            timeout_at(until, changes.wait_for(|now| usable(now, id).is_some()))
                .await
                .map(drop)
                .ok();
        }
        if usable(&self.directory(), id).is_none() {
            let layout = Box::pin(self.read(id)).await?;
            if layout.is_some_and(|it| it.current.is_none() && !it.is_removed) {
                return Err(ShardError::Unavailable(format!("{id} is being created")));
            }
        }
        Ok(usable(&self.directory(), id))
    }

    /// Returns the table as `main` has it now. A node of a cluster without stores does not start to follow it.
    #[purlin_macros::compiled_once]
    pub(crate) async fn current_table(&self) -> Result<Table, ShardError> {
        let (kv, mut after, mut newest) = (self.main.kv(), None, 0);
        let mut keys = Vec::new();
        loop {
            let page = kv.scan(KEY_PREFIX, after.as_deref(), usize::MAX).await?;
            newest = page.entries.iter().map(|(_, entry)| entry.modified).fold(newest, u64::max);
            keys.extend(page.entries.into_iter().map(|(key, _)| key));
            after = keys.last().filter(|_| page.has_more).cloned();
            if after.is_none() {
                break;
            }
        }
        if keys.is_empty() {
            return Ok(Table::default());
        }
        self.caught_up(newest).await?;
        let mut table = self.directory().table.clone();
        table.layouts.retain(|id, _| keys.binary_search(&id.key()).is_ok());
        Ok(table)
    }

    /// Records a new store, and waits until it is open. Returns its number of shards.
    #[purlin_macros::compiled_once]
    pub(crate) async fn create(
        self: &Arc<Self>,
        id: &StoreId,
        count: u32,
        replicas: usize,
    ) -> Result<u32, ShardError> {
        check_replicas(replicas)?;
        check_count(count)?;
        let (until, mut is_recorded) = (Instant::now() + CREATE_WITHIN, false);
        loop {
            let error = match self.try_create(id, (count, replicas), &mut is_recorded).await {
                Ok(count) => return Ok(count),
                Err(error) => error,
            };
            is_recorded |= matches!(error, ShardError::Unknown(_));
            // More nodes may be starting, but hardly more than the voters of `main` promise.
            let waits = is_recorded || replicas <= self.default_replicas;
            if error.advice() != Advice::Retry || !waits || Instant::now() >= until {
                return Err(if is_recorded {
                    ShardError::Unknown(error.to_string())
                } else {
                    error
                });
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn try_create(
        self: &Arc<Self>,
        id: &StoreId,
        (count, replicas): (u32, usize),
        is_recorded: &mut bool,
    ) -> Result<u32, ShardError> {
        let known = self.directory().table.layouts.get(id).map(|it| Layout::clone(it));
        let mut layout = match known.filter(|it| it.is_open && !it.is_removed) {
            // A restarted node needs no majority of `main`, but a removal must not go unnoticed.
            Some(known) => self.read(id).await.unwrap_or(Some(known)),
            None => self.read(id).await?,
        };
        if layout.is_none() {
            let voters = self.place(None, count, replicas).await?;
            let recorded = self.update(id, |layout, revision| {
                let first = || Generation::new(revision, voters.clone());
                layout.get_or_insert_with(|| Layout::new(id.clone(), replicas, first()));
                Ok(())
            });
            (layout, *is_recorded) = (recorded.await?, true);
            self.wake_balancer().await;
        }
        let waits =
            |what| Err(ShardError::Unavailable(format!("{id} {what}: see `purlin shards ls`")));
        match layout {
            Some(it) if it.is_removed => waits("is still being removed"),
            // A store that is being switched to new shards is usable, because its requests wait.
            Some(Layout { current: Some(it), is_open, previous, .. })
                if is_open || previous.is_some() =>
            {
                Ok(it.count())
            }
            _ => waits("is recorded, but its shards have not formed yet"),
        }
    }

    async fn place(
        self: &Arc<Self>,
        copied: Option<&StoreId>,
        count: u32,
        replicas: usize,
    ) -> Result<Vec<Names>, ShardError> {
        check_count(count)?;
        let table = self.current_table().await?;
        let total = table.all_shards() + count as usize;
        if total > ALL_SHARDS_MAX {
            let text = format!("{total} shards in all stores exceed limit {ALL_SHARDS_MAX}");
            return Err(ShardError::Invalid(text));
        }
        let survey = self.survey(&table).await;
        let available = survey.hosts.values().filter(|it| it.state == HostState::Available).count();
        let chosen = self.choose_voters(&table, &survey, copied, count as usize, replicas).await;
        if let Some(voters) = chosen {
            return Ok(voters);
        }
        Err(ShardError::Unavailable(if available < replicas {
            format!(
                "{replicas} replicas need as many nodes, but {available} can hold shards: {HOST_NEEDS}"
            )
        } else if let Some([one, other]) = self.catalogue.failed_links().await.first() {
            format!(
                "new shards cannot form: repair the link between {one} and {other}, or add a node"
            )
        } else if let Some(id) = copied {
            format!(
                "the nodes lack the disk space for a second copy of {id}: enlarge their disks, or add nodes"
            )
        } else {
            "a link between the nodes has failed for a moment: repeat the request".to_owned()
        }))
    }
}

fn check_count(count: u32) -> Result<(), ShardError> {
    match count {
        1..=SHARDS_MAX => Ok(()),
        _ => Err(ShardError::Invalid(format!("a store has 1 to {SHARDS_MAX} shards, not {count}"))),
    }
}

impl fmt::Debug for Shards {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stores = self.0.as_ref().map_or(0, |inner| inner.directory().routes.len());
        write!(f, "{stores} sharded stores")
    }
}
