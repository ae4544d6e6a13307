//! Brings back the records of the shard table that a recovery of `main` has lost.
//!
//! A node whose copy is ahead writes it back, so that a store finds the shards of a lost re-shard. That must not
//! replace shards that take writes. So once the reachable nodes have written back, each store with a working shard
//! is confirmed. Any other store is confirmed before one of its shards is recovered or opened. A shard can also
//! return with its nodes, so a node that has missed the recovery confirms a store with an open shard itself.
//!
//! A copy that comes later names shards that no store has. Its node stops their logs, and after a start or a pause
//! it asks `main` before it uses the copy.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use purlin_consensus::Raft;
use purlin_coordination::{
    catalogue::{MAIN, ShardTable},
    client::KvError,
    machine::{Condition, Operation, Relation, Txn},
};
use purlin_host::{BoxFuture, DataDir};
use tokio::time::timeout;

use crate::{
    ShardError,
    directory::Table,
    layout::{Generation, Layout, StoreId},
    lifecycle::REQUEST_WITHIN,
    removed,
    shards::Inner,
    survey::Survey,
};

/// The last recovery of `main` that the copy was compared with. Absent before the first.
const RECOVERY_FILE: &str = "shards-recovery";
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);
/// How long requests wait for `main` after a start or a pause. Shards must also work without it.
const CHECK_WITHIN: Duration = Duration::from_secs(3);
pub(crate) const UNCHECKED: &str =
    "this node may have missed a recovery, and has not read the shard table from main yet";

impl Inner {
    /// Returns the revision to which `main` has jumped in its last recovery, or 0.
    pub(crate) async fn last_recovery(&self) -> Result<u64, KvError> {
        Ok(self.catalogue.lost_revisions().await?.map_or(0, |lost| lost.end))
    }

    /// Writes the records that `main` has lost in the recovery at revision `recovery`, and that this
    /// node's copy still has. Returns whether there were any.
    pub(crate) async fn write_back(
        self: &Arc<Self>,
        main: &Table,
        recovery: u64,
    ) -> Result<bool, KvError> {
        let compared = self.data.upgrade().and_then(|data| data.read(RECOVERY_FILE).ok()?);
        if compared.is_some_and(|text| text.trim() == recovery.to_string()) {
            return Ok(false);
        }
        let removed = Box::pin(self.main.kv().get(removed::KEY)).await?.entry;
        let lost = |own: &Arc<Layout>| {
            if removed.as_ref().is_some_and(|it| removed::contains(&it.value, own)) {
                return None;
            }
            let main = main.layouts.get(&own.id).map(|it| &**it);
            own.restored_over(main, recovery)
        };
        let lost = Vec::from_iter(self.table.borrow().layouts.values().filter_map(lost));
        let is_late = !lost.is_empty() && !self.catalogue.is_survivor_of(recovery);
        let survey = if is_late { self.survey(main).await } else { Survey::default() };
        for layout in &lost {
            let id = &layout.id;
            let in_use = main.layouts.get(id).filter(|it| would_lose_writes(it, layout, &survey));
            let record = if let Some(in_use) = in_use {
                let mut confirmed = Layout::clone(in_use);
                confirmed.confirmed_at = Some(main.revision);
                confirmed.encode()
            } else {
                tracing::warn!(
                    "writing back the record of {id}, which a recovery of main has lost"
                );
                layout.encode()
            };
            let (key, value) = (id.key(), record.into());
            let unchanged = Condition::Modified {
                key: key.clone(),
                is: Relation::Less,
                than: main.revision + 1,
            };
            let then = vec![Operation::Put { key, value, ttl_ms: None, lease: None }];
            Box::pin(self.main.kv().txn(Txn {
                conditions: vec![unchanged],
                then,
                otherwise: Vec::new(),
            }))
            .await?;
        }
        if lost.is_empty() {
            self.exclude_unlisted(main).await?;
            DataDir::store_if_open(&self.data, RECOVERY_FILE, format!("{recovery}\n")).await;
        }
        Ok(!lost.is_empty())
    }

    /// Stops the logs of the shards that only this node's copy has, and deletes their records. A log is kept
    /// until the next recovery, because it may have the lost writes.
    async fn exclude_unlisted(&self, main: &Table) -> Result<(), KvError> {
        let mut groups = Vec::new();
        for own in self.table.borrow().layouts.values() {
            let is_given_up = |it: &&Generation| {
                main.layouts.get(&own.id).is_none_or(|now| {
                    now.last_revision() > it.number
                        && now.generations().all(|now| now.number != it.number)
                })
            };
            groups.extend(own.generations().filter(is_given_up).flat_map(|it| own.groups(it)));
        }
        for group in &groups {
            if let Err(error) = self.raft.exclude(group).await {
                tracing::warn!(group, %error, "cannot store that a lost shard is excluded");
            }
        }
        self.catalogue.remove(&groups).await
    }

    /// Whether requests may use the table without [`Inner::check_table`].
    pub(crate) fn is_checked(&self) -> bool {
        let since = self.raft.running_since();
        *self.checked_after.lock() == Some(since)
    }

    /// Waits until the table is not from before a recovery that this node has missed. If `main` does not answer,
    /// the table counts as current, unless this node's log of `main` shows such a recovery.
    #[purlin_macros::compiled_once]
    pub(crate) async fn check_table(&self) -> Result<(), ShardError> {
        let since = self.raft.running_since();
        let left =
            CHECK_WITHIN.saturating_sub(self.rpc.clock().continuous().saturating_since(since));
        let recovery = match timeout(left, self.last_recovery()).await {
            Ok(Ok(last)) => last,
            _ if self.raft.is_excluded(MAIN) => self.last_recovery().await?,
            _ => 0,
        };
        if recovery > 0 {
            self.caught_up(recovery).await?;
        }
        *self.checked_after.lock() = Some(since);
        Ok(())
    }

    /// Keeps the copies from before the last recovery of `main` from replacing the record of `id`, if that has
    /// `group` among its current shards.
    #[purlin_macros::compiled_once]
    pub(crate) async fn confirm(&self, id: &StoreId, group: &str) -> Result<(), ShardError> {
        let recovery = self.last_recovery().await?;
        let confirmed = self.update(id, |layout, revision| {
            let needs_it = |it: &&mut Layout| {
                it.is_unconfirmed(recovery)
                    && it.current.iter().flat_map(|used| it.groups(used)).any(|it| it == group)
            };
            if let Some(layout) = layout.as_mut().filter(needs_it) {
                layout.confirmed_at = Some(revision);
            }
            Ok(())
        });
        confirmed.await.map(drop)
    }

    /// Confirms the record `seen` if one of its shards has a majority. If they have all ended, only a write-back
    /// can save the store.
    #[purlin_macros::compiled_once]
    pub(crate) async fn confirm_if_working(
        &self,
        seen: &Layout,
        recovery: u64,
    ) -> Result<(), ShardError> {
        let works = |group: String| async move {
            self.raft.confirm_majority(&group, REQUEST_WITHIN).await.ok().map(|()| group)
        };
        let used = seen.current.iter().filter(|_| seen.is_unconfirmed(recovery));
        let mut checks =
            FuturesUnordered::from_iter(used.flat_map(|it| seen.groups(it)).map(works));
        while let Some(checked) = checks.next().await {
            if let Some(group) = checked {
                drop(checks);
                return self.confirm(&seen.id, &group).await;
            }
        }
        Ok(())
    }
}

/// Whether the record `copy` would end a shard of the record `main` that takes writes.
fn would_lose_writes(main: &Layout, copy: &Layout, survey: &Survey) -> bool {
    let is_ended = |used: &&Generation| copy.usable().is_none_or(|it| it.number != used.number);
    let is_open = |group: &String| survey.shards.get(group).is_some_and(|it| it.closed.is_none());
    main.usable().filter(is_ended).is_some_and(|used| main.groups(used).iter().any(is_open))
}

impl ShardTable for Inner {
    fn is_host(&self) -> bool {
        self.is_host
    }

    fn wanted_size(&self, group: &str) -> Option<usize> {
        self.wanted_voters(group)
    }

    fn may_have(&self, group: &str) -> bool {
        self.will_open(group)
    }

    fn written_back(&self, recovery: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let is_compared = |it: &Table| it.layouts.is_empty() || it.revision >= recovery;
            // Cannot fail, because `self` owns the sender.
            drop(self.table.subscribe().wait_for(is_compared).await);
        })
    }

    fn confirm_stores(&self) -> BoxFuture<'_, Result<(), String>> {
        let confirmed = async move {
            let (recovery, table) = (self.last_recovery().await?, self.current_table().await?);
            let all = table.layouts.values().map(|it| self.confirm_if_working(it, recovery));
            join_all(Vec::from_iter(all)).await.into_iter().collect::<Result<(), ShardError>>()
        };
        Box::pin(async move { confirmed.await.map_err(|error| error.to_string()) })
    }

    fn confirm_shard<'a>(&'a self, group: &'a str) -> BoxFuture<'a, Result<(), String>> {
        let confirmed = async move {
            self.written_back(self.last_recovery().await?).await;
            let id = self.table.borrow().store_of(group).cloned();
            match id {
                Some(id) => self.confirm(&id, group).await,
                None => Ok(()),
            }
        };
        Box::pin(async move {
            if !group.starts_with(Raft::PLACED_PREFIX) {
                return Ok(());
            }
            let confirmed = timeout(CONFIRM_WITHIN, confirmed).await;
            confirmed.map_err(|_late| "no reply in time")?.map_err(|error| error.to_string())
        })
    }
}
