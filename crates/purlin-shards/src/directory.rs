//! This node's copy of the shard table, and the changes of the table in `main`.
//!
//! Requests read only the copy. It is also in the data dir, so a node that restarts serves its
//! shards while `main` has no majority.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use purlin_consensus::Raft;
use purlin_coordination::{
    Coordinator,
    client::KvError,
    machine::{Condition, Operation, Relation, Txn, limits},
};
use purlin_host::DataDir;
use tokio::time::{sleep, timeout};

use crate::{
    ShardError,
    layout::{Generation, KEY_PREFIX, Layout, Shard, StoreId},
    removed,
    shards::Inner,
};

/// One record on each line.
pub(crate) const FILE: &str = "shards";
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a caller waits until the copy has a record that `main` has.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Default)]
pub(crate) struct Table {
    /// The revision of `main` up to which the copy is complete. 0 if it comes from the disk.
    pub(crate) revision: u64,
    pub(crate) layouts: BTreeMap<StoreId, Arc<Layout>>,
}

/// The table, after this node has opened its groups.
#[derive(Debug, Default)]
pub(crate) struct Directory {
    pub(crate) table: Table,
    /// The usable stores of keys, by name.
    pub(crate) routes: BTreeMap<String, Arc<Routes>>,
}

#[derive(Debug)]
pub(crate) struct Routes {
    pub(crate) generation: u64,
    /// Whether the shards may hold leases that other shards have granted.
    pub(crate) is_resharded: bool,
    /// `None` if this node could not open the shard's group.
    pub(crate) shards: Vec<Option<Coordinator>>,
}

impl Table {
    /// A line that does not decode is skipped, because `main` has the record too.
    pub(crate) fn parse(text: &str) -> Self {
        let mut table = Self::default();
        text.lines().for_each(|line| table.insert(line.as_bytes()));
        table
    }

    fn insert(&mut self, json: &[u8]) {
        match Layout::decode(json) {
            Some(layout) => _ = self.layouts.insert(layout.id.clone(), Arc::new(layout)),
            None => {
                tracing::warn!("a record of the shard table is damaged or from a newer release")
            }
        }
    }
}

impl Inner {
    /// Keeps the copy equal to the table in `main`. Never returns.
    pub(crate) async fn follow(self: &Arc<Self>) {
        loop {
            if let Err(error) = Box::pin(self.follow_until_error()).await {
                tracing::debug!(%error, "cannot follow the shard table; retrying");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn follow_until_error(self: &Arc<Self>) -> Result<(), KvError> {
        let (kv, mut table, mut after) = (self.main.kv(), Table::default(), None);
        loop {
            let page = kv.scan(KEY_PREFIX, after.as_deref(), limits::PAGE_MAX).await?;
            if after.is_none() {
                table.revision = page.revision;
            }
            page.entries.iter().for_each(|(_, entry)| table.insert(&entry.value));
            after = page.entries.last().filter(|_| page.has_more).map(|(key, _)| key.clone());
            if after.is_none() {
                break;
            }
        }
        let recovery = self.last_recovery().await?;
        if recovery > 0 {
            // Its records say which ends of shards the recovery has lost.
            self.catalogue.read_now().await?;
            if self.write_back(&table, recovery).await? {
                return Ok(());
            }
        }
        let mut watch = kv.watch(KEY_PREFIX, Some(table.revision)).await?;
        loop {
            self.store(&table).await;
            let changes = tokio::select! {
                biased;
                // The watch may wait for an index that the recovered log has not reached.
                () = self.catalogue.recovered_after(recovery) => return Ok(()),
                changes = watch.next_revision() => changes?,
            };
            for change in changes {
                table.revision = change.revision;
                match change.value {
                    Some(stored) => table.insert(&stored.value),
                    None => table.layouts.retain(|id, _| id.key() != change.key),
                }
            }
        }
    }

    async fn store(&self, table: &Table) {
        if table.layouts != self.table.borrow().layouts {
            let lines = table.layouts.values().map(|layout| layout.encode() + "\n").collect();
            // After a failure, the next change writes the file again.
            DataDir::store_if_open(&self.data, FILE, lines).await;
        }
        self.table.send_replace(table.clone());
    }

    /// Waits until this node has opened the groups that the table had at `revision`.
    pub(crate) async fn caught_up(&self, revision: u64) -> Result<(), ShardError> {
        self.is_used.send_if_modified(|is_used| !std::mem::replace(is_used, true));
        let mut directory = self.directory.subscribe();
        let reached = directory.wait_for(|directory| directory.table.revision >= revision);
        match timeout(CATCH_UP_WITHIN, reached).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ShardError::Unavailable("this node's shard table is behind".to_owned())),
        }
    }

    /// Returns the current record from `main`, once this node has opened its groups.
    pub(crate) async fn read(&self, id: &StoreId) -> Result<Option<Layout>, ShardError> {
        let Some(entry) = Box::pin(self.main.kv().get(&id.key())).await?.entry else {
            return Ok(None);
        };
        self.caught_up(entry.modified).await?;
        decode(id, &entry.value).map(Some)
    }

    /// Replaces a record by what `change` makes of it and of `main`'s revision, and returns the result.
    /// `None` stands for no record.
    pub(crate) async fn update(
        &self,
        id: &StoreId,
        change: impl Fn(&mut Option<Layout>, u64) -> Result<(), ShardError>,
    ) -> Result<Option<Layout>, ShardError> {
        let (kv, key) = (self.main.kv(), id.key());
        loop {
            let found = Box::pin(kv.get(&key)).await?;
            let before = found.entry.as_ref().map(|it| decode(id, &it.value)).transpose()?;
            let mut after = before.clone();
            change(&mut after, found.revision)?;
            let Some(layout) = after.as_ref().or(before.as_ref()).filter(|_| after != before)
            else {
                return Ok(after);
            };
            let (key, than) = (key.clone(), found.entry.map_or(0, |entry| entry.modified));
            let unchanged = Condition::Modified { key: key.clone(), is: Relation::Equal, than };
            let mut txn = Txn { conditions: vec![unchanged], ..Txn::default() };
            let (key, value) = match &after {
                Some(_) => (key, layout.encode()),
                None => {
                    txn.then.push(Operation::Delete { key });
                    let (key, list) =
                        (removed::KEY.to_owned(), Box::pin(kv.get(removed::KEY)).await?.entry);
                    let (list, than) = list.map(|it| (it.value, it.modified)).unwrap_or_default();
                    txn.conditions.push(Condition::Modified {
                        key: key.clone(),
                        is: Relation::Equal,
                        than,
                    });
                    (key, removed::add(&list, layout))
                }
            };
            txn.then.push(Operation::Put { key, value: value.into(), ttl_ms: None, lease: None });
            if let (true, _, revision) = Box::pin(kv.txn(txn)).await? {
                // The change is done even if the copy is late.
                self.caught_up(revision).await.ok();
                return Ok(after);
            }
        }
    }

    /// As [`Inner::update`], for a store that must exist.
    pub(crate) async fn change(
        &self,
        id: &StoreId,
        change: impl Fn(&mut Layout, u64) -> Result<(), ShardError>,
    ) -> Result<Layout, ShardError> {
        let changed = self.update(id, |layout, revision| {
            change(
                layout.as_mut().filter(|it| !it.is_removed).ok_or_else(|| id.not_found())?,
                revision,
            )
        });
        changed.await?.ok_or_else(|| id.not_found())
    }

    /// Starts to follow the table if `group` is a shard. Returns `false` once the table is known to lack it.
    pub(crate) fn will_open(&self, group: &str) -> bool {
        if !group.starts_with(Raft::PLACED_PREFIX) {
            return false;
        }
        self.is_used.send_if_modified(|is_used| !std::mem::replace(is_used, true));
        let table = self.table.borrow();
        table.revision == 0 || table.has_group(group)
    }

    /// Returns the number of voters that the shard `group` should have.
    /// Returns `usize::MAX` until the table is known.
    pub(crate) fn wanted_voters(&self, group: &str) -> Option<usize> {
        self.will_open(group).then_some(())?;
        let table = self.table.borrow();
        let index = group.rsplit('.').next()?.parse().ok()?;
        let is_in = |it: &&Arc<Layout>| {
            it.usable().is_some_and(|used| it.id.group(used.number, index) == group)
        };
        match table.revision {
            0 => Some(usize::MAX),
            _ => table.layouts.values().find(is_in).map(|it| it.replicas),
        }
    }

    pub(crate) fn directory(&self) -> Arc<Directory> {
        Arc::clone(&self.directory.borrow())
    }
}

fn decode(id: &StoreId, json: &[u8]) -> Result<Layout, ShardError> {
    Layout::decode(json).ok_or_else(|| {
        ShardError::Invalid(format!(
            "the record of {id} is from a newer release: upgrade this node"
        ))
    })
}

/// A shard that clients use, with its place in the table.
#[derive(Debug)]
pub(crate) struct Listed<'a> {
    /// The position of its store in the table.
    pub(crate) store: usize,
    pub(crate) layout: &'a Layout,
    pub(crate) generation: &'a Generation,
    pub(crate) index: usize,
    pub(crate) shard: &'a Shard,
    pub(crate) group: String,
}

impl Table {
    pub(crate) fn has_group(&self, group: &str) -> bool {
        self.store_of(group).is_some()
    }

    pub(crate) fn store_of(&self, group: &str) -> Option<&StoreId> {
        let index = group.rsplit('.').next().and_then(|index| index.parse().ok()).unwrap_or(0);
        let has_it = |it: &Layout| {
            it.generations().any(|generation| it.id.group(generation.number, index) == group)
        };
        self.layouts.iter().find(|(_, layout)| has_it(layout)).map(|(id, _)| id)
    }

    pub(crate) fn needs_group(&self, group: &str) -> bool {
        self.layouts.values().any(|it| {
            let mut groups = it.current.iter().chain(&it.previous).flat_map(|used| it.groups(used));
            groups.any(|name| name == group)
        })
    }

    /// Counts the shards of all generations.
    pub(crate) fn all_shards(&self) -> usize {
        self.layouts.values().flat_map(|it| it.generations()).map(|it| it.shards.len()).sum()
    }

    pub(crate) fn shards(&self) -> Vec<Listed<'_>> {
        let mut all = Vec::new();
        for (store, layout) in self.layouts.values().enumerate() {
            let Some(generation) = layout.usable() else { continue };
            for (index, shard) in generation.shards.iter().enumerate() {
                let group = layout.id.group(generation.number, index);
                all.push(Listed { store, layout, generation, index, shard, group });
            }
        }
        all
    }
}
