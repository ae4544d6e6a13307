//! Opens the groups of the shard table on this node, and deletes the logs that it no longer needs.
//!
//! The table alone never deletes a log. The group's leader must confirm the removal, or the group must
//! end through its own log.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use purlin_consensus::{Machine, Raft, node::GroupError};
use purlin_coordination::Coordinator;
use tokio::time::sleep;

use crate::{
    Kind,
    directory::{Directory, Routes, Table},
    layout::{Generation, Layout, Names, Shard},
    shards::Inner,
};

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Opens a group with the machine of one [`Kind`]. The flag joins it instead of founding or using it.
pub(crate) type Opener =
    for<'a> fn(&'a Raft, &'a str, &'a Names, bool) -> BoxFuture<'a, Result<(), GroupError>>;

pub(crate) fn opener<M: Machine>() -> Opener {
    |raft, name, voters, joins| {
        Box::pin(async move {
            match joins {
                true => raft.join::<M>(name, voters).await.map(drop),
                false => raft.group::<M>(name, voters).await.map(drop),
            }
        })
    }
}

impl Inner {
    /// Opens the groups of each new table, and then publishes it. Never returns.
    pub(crate) async fn open_groups(&self) {
        let (mut tables, mut opened) = (self.table.subscribe(), BTreeMap::new());
        loop {
            let table = tables.borrow_and_update().clone();
            // A lost node can report the end of a shard before this node knows of its recovery.
            let (mut kept, mut routes) = (self.directory().routes.clone(), BTreeMap::new());
            let is_open = |it: &Coordinator| self.raft.is_open(it.group().name());
            kept.retain(|_, it| it.shards.iter().all(|it| it.as_ref().is_some_and(is_open)));
            let is_complete = self.open_table(&table, &mut opened).await;
            for layout in table.layouts.values().filter(|it| it.id.kind == Kind::Keys) {
                let name = &layout.id.name;
                routes.extend(self.routes(layout, kept.remove(name)).map(|it| (name.clone(), it)));
            }
            self.directory.send_replace(Arc::new(Directory { table, routes }));
            tokio::select! {
                biased;
                _ = tables.changed() => {}
                () = sleep(RETRY_DELAY), if !is_complete => {}
            }
        }
    }

    /// Returns whether every group is open, and no other one must be closed later.
    async fn open_table(&self, table: &Table, opened: &mut BTreeMap<String, Shard>) -> bool {
        let (mut unlisted, mut is_complete): (BTreeSet<_>, _) =
            (opened.keys().cloned().collect(), true);
        for layout in table.layouts.values() {
            // A node without the capability of this kind holds none of its shards.
            let Some(open) = self.openers.lock().get(&layout.id.kind).copied() else { continue };
            for generation in layout.generations() {
                for (name, shard) in layout.groups(generation).into_iter().zip(&generation.shards) {
                    unlisted.remove(&name);
                    let joins = self.joins(layout, generation, shard);
                    let is_used = layout.usable().is_some_and(|it| it.number == generation.number);
                    let is_open = match joins {
                        true => self.raft.has_log(&name),
                        false => !is_used || self.raft.is_open(&name),
                    };
                    if is_open && opened.get(&name) == Some(shard) {
                        continue;
                    }
                    match open(&self.raft, &name, &shard.voters, joins).await {
                        // The catalogue may soon show that a recovery has lost the end.
                        Err(GroupError::Ended(_)) if is_used => is_complete = false,
                        Ok(()) | Err(GroupError::Ended(_)) => {
                            if !self.is_host {
                                self.raft.decline_vote(&name);
                            }
                            self.raft.set_contacts(&name, &shard.nodes().cloned().collect());
                            opened.insert(name, shard.clone());
                        }
                        Err(error) => {
                            tracing::warn!(group = name, %error, "cannot open a shard; retrying");
                            is_complete = false;
                        }
                    }
                }
            }
        }
        for name in unlisted {
            self.raft.close_if_blank(&name).await;
            // An excluded log is closed once a recovery has discarded it.
            match self.raft.is_excluded(&name) {
                true => is_complete = false,
                false => _ = opened.remove(&name),
            }
            if self.raft.has_log(&name) {
                // A removed member is not notified of the group's end. This request makes a member notify it.
                let raft = self.raft.clone();
                tokio::spawn(async move { raft.drop_if_removed(&name, RETRY_DELAY).await });
            }
        }
        is_complete
    }

    /// A voter founds a group only while the record says that it must form.
    fn joins(&self, layout: &Layout, generation: &Generation, shard: &Shard) -> bool {
        let is_forming = !generation.is_formed && layout.next.as_ref() == Some(generation);
        !is_forming && shard.nodes().any(|node| *node == self.me)
    }

    fn routes(&self, layout: &Layout, before: Option<Arc<Routes>>) -> Option<Arc<Routes>> {
        let current = layout.usable()?;
        Some(before.filter(|it| it.generation == current.number).unwrap_or_else(|| {
            let open = |name: String| self.raft.opened(&name).map(Coordinator::new);
            let shards = layout.groups(current).into_iter().map(open).collect();
            Arc::new(Routes {
                generation: current.number,
                is_resharded: layout.attempt > 1,
                shards,
            })
        }))
    }

    /// Deletes the logs of the shards that have moved to other nodes. Never returns.
    pub(crate) async fn drop_moved(&self) {
        let mut directory = self.directory.subscribe();
        loop {
            directory.mark_unchanged();
            let moved = self.moved();
            if moved.is_empty() {
                directory.changed().await.ok();
                continue;
            }
            // A leader may be adding this node before the table says so.
            sleep(RETRY_DELAY).await;
            let still = &moved & &self.moved();
            let drops = still.iter().map(|name| self.raft.drop_if_removed(name, RETRY_DELAY));
            join_all(Vec::from_iter(drops)).await;
            // A shard may have moved back meanwhile, and must then be joined again.
            self.table.send_modify(|_| {});
        }
    }

    /// Lists the shards that have moved to other nodes, and whose logs this node still has.
    pub(crate) fn moved(&self) -> BTreeSet<String> {
        let (directory, mut moved) = (self.directory(), BTreeSet::new());
        for layout in directory.table.layouts.values() {
            let Some(current) = layout.usable() else { continue };
            for (name, shard) in layout.groups(current).into_iter().zip(&current.shards) {
                if shard.nodes().all(|node| *node != self.me) && self.raft.has_log(&name) {
                    moved.insert(name);
                }
            }
        }
        moved
    }
}
