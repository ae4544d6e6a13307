//! Takes each store to its next state: formed, filled, open, and at last ended.
//!
//! Every state is in the record before anything depends on it, so another leader of `main` continues
//! the work. Old shards are retired before new ones open. No read therefore misses a newer write.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream};
use purlin_consensus::ManageError;
use purlin_core::NodeName;
use tokio::time::{Instant, sleep};

use crate::{
    Kind, ShardError,
    balancer::list,
    layout::{Generation, Layout, Names, StoreId},
    shards::Inner,
    survey::blocks_founding,
};

/// The most groups that one step addresses at a time.
pub(crate) const AT_ONCE: usize = 16;
const RETRY_DELAY: Duration = Duration::from_secs(1);
pub(crate) const REQUEST_WITHIN: Duration = Duration::from_secs(3);
/// Old shards refuse requests for this long before they end. A request to a group that is ending has
/// an unknown outcome.
const END_AFTER: Duration = Duration::from_secs(5);
/// How long the end of a group is tried. One without a majority then leaves its log behind.
const END_WITHIN: Duration = Duration::from_secs(30);
/// Discarded generations are ended first once there are this many.
const DISCARDED_MAX: usize = 3;

impl Inner {
    /// Works on every store that is not settled. Never returns.
    pub(crate) async fn maintain_stores(self: &Arc<Self>) {
        let mut changes = self.directory.subscribe();
        let (mut running, mut busy) = (stream::FuturesUnordered::new(), BTreeSet::new());
        loop {
            let directory = Arc::clone(&changes.borrow_and_update());
            for layout in directory.table.layouts.values().filter(|it| !it.is_settled()) {
                if busy.insert(layout.id.clone()) {
                    running.push(Box::pin(self.maintain(Arc::clone(layout))));
                }
            }
            tokio::select! {
                biased;
                Some(id) = running.next() => drop(busy.take(&id)),
                _ = changes.changed() => {}
            }
        }
    }

    /// Takes one step, unless an operator cancels or removes what it works on.
    async fn maintain(self: &Arc<Self>, seen: Arc<Layout>) -> StoreId {
        let (id, mut changes) = (&seen.id, self.directory.subscribe());
        let aim = |it: &Layout| (it.is_removed, it.next.as_ref().map(|next| next.number));
        let overtaken =
            changes.wait_for(|now| now.table.layouts.get(id).map(|it| aim(it)) != Some(aim(&seen)));
        let result = tokio::select! {
            biased;
            result = Box::pin(self.advance(&seen)) => result,
            () = async { overtaken.await.map(drop).unwrap_or(()) } => Ok(()),
        };
        match result {
            Ok(()) => _ = self.obstacles.lock().remove(id),
            Err(error) => {
                tracing::info!(%error, "a change of {id} is delayed");
                let since = self.obstacles.lock().get(id).map_or_else(Instant::now, |it| it.0);
                self.obstacles.lock().insert(id.clone(), (since, error.to_string()));
                sleep(RETRY_DELAY).await;
            }
        }
        id.clone()
    }

    async fn advance(self: &Arc<Self>, seen: &Layout) -> Result<(), ShardError> {
        let Some(layout) = self.read(&seen.id).await?.filter(|now| now == seen) else {
            // The copy of the table is behind, and catches up meanwhile.
            sleep(RETRY_DELAY / 20).await;
            return Ok(());
        };
        match (&layout.current, &layout.next) {
            _ if layout.is_removed => self.remove(&layout).await,
            (Some(current), _) if !layout.is_open => self.open(&layout, current).await,
            (_, Some(next)) if layout.discarded.len() < DISCARDED_MAX => match next.is_formed {
                false => self.form(&layout, next).await,
                true => Box::pin(self.fill(&layout, next)).await,
            },
            _ => self.end_discarded(&layout).await,
        }
    }

    /// Waits until each group of `next` has a leader. A group forms only with all of its voters, so the
    /// shards are placed again if one is lost, or if a shard needs a node that is about to stop.
    async fn form(self: &Arc<Self>, layout: &Layout, next: &Generation) -> Result<(), ShardError> {
        let directory = self.directory();
        let mut survey = self.survey(&directory.table).await;
        let confirm =
            |name: String| async move { self.raft.confirm_majority(&name, REQUEST_WITHIN).await };
        let mut confirmed =
            stream::iter(layout.groups(next)).map(confirm).buffer_unordered(AT_ONCE);
        let mut failure = None;
        while failure.is_none()
            && let Some(result) = confirmed.next().await
        {
            failure = result.err().map(|error| error.to_string());
        }
        if failure.is_none() {
            // A later hold or drain sees the groups. An earlier one may have followed their placement.
            let voters = next.shards.iter().flat_map(|shard| shard.voters.clone()).collect();
            let mut stopping = self.catalogue.draining(&voters, REQUEST_WITHIN).await;
            stopping.extend(self.catalogue.marks().await?.into_keys().map(|(node, _)| node));
            survey.avoid(&stopping);
            let lacks_majority = |voters: &Names| {
                voters.iter().filter(|it| survey.is_available(it)).count() * 2 <= voters.len()
            };
            let mut all = next.shards.iter().map(|shard| &shard.voters);
            failure = all
                .any(|voters| !voters.is_disjoint(&stopping) && lacks_majority(voters))
                .then(|| "a shard needs a node that is about to stop".to_owned());
        }
        let mut missing: Vec<_> = next.shards.iter().flat_map(|shard| &shard.voters).collect();
        missing.retain(|it| !survey.is_available(it));
        let links = match failure {
            Some(_) => self.catalogue.failed_links().await,
            None => BTreeSet::new(),
        };
        let blocks =
            |link: &&[NodeName; 2]| next.shards.iter().any(|it| blocks_founding(link, &it.voters));
        missing.extend(links.iter().filter(blocks).map(|[_, other]| other));
        let others = self.choose_voters(
            &directory.table,
            &survey,
            Some(&layout.id),
            next.shards.len(),
            layout.replicas,
        );
        let voters = match failure {
            None => None,
            Some(why) if missing.is_empty() => return Err(ShardError::Unavailable(why)),
            Some(_) => Some(others.await.ok_or_else(|| {
                ShardError::Unavailable(format!("its shards wait for {}", list(missing)))
            })?),
        };
        let changed = self.change(&layout.id, |layout, revision| {
            let Some(now) = layout.next.as_mut().filter(|now| *now == next) else { return Ok(()) };
            match voters.clone() {
                None => now.is_formed = true,
                Some(voters) => {
                    layout.discarded.push(std::mem::replace(now, Generation::new(revision, voters)))
                }
            }
            Ok(())
        });
        changed.await.map(drop)
    }

    async fn open(&self, layout: &Layout, current: &Generation) -> Result<(), ShardError> {
        if layout.id.kind == Kind::Keys {
            Box::pin(self.switch(layout, current)).await?;
        }
        let opened = self.change(&layout.id, |now, _| {
            if now.attempt == layout.attempt {
                now.discarded.extend(now.previous.take());
                now.is_open = true;
            }
            Ok(())
        });
        opened.await.map(drop)
    }

    async fn end_discarded(&self, layout: &Layout) -> Result<(), ShardError> {
        sleep(END_AFTER).await;
        for generation in &layout.discarded {
            self.end(layout, generation).await?;
        }
        let ended = self.change(&layout.id, |now, _| {
            now.discarded.retain(|generation| !layout.discarded.contains(generation));
            Ok(())
        });
        ended.await.map(drop)
    }

    async fn remove(&self, layout: &Layout) -> Result<(), ShardError> {
        if let Some(current) = layout.current.as_ref().filter(|_| layout.id.kind == Kind::Keys) {
            Box::pin(self.keep_last_token(layout, current)).await?;
        }
        for generation in layout.generations() {
            self.end(layout, generation).await?;
        }
        let removed = self.update(&layout.id, |now, _| {
            now.take_if(|now| now == layout);
            Ok(())
        });
        removed.await.map(drop)
    }

    async fn end(&self, layout: &Layout, generation: &Generation) -> Result<(), ShardError> {
        let until = Instant::now() + if generation.is_formed { END_WITHIN } else { Duration::ZERO };
        let end = |group: String| async move {
            loop {
                match self.raft.end_lasting(&group, REQUEST_WITHIN).await {
                    Ok(()) | Err(ManageError::NoGroup(_)) => return,
                    Err(_) if Instant::now() < until => sleep(RETRY_DELAY).await,
                    Err(_) if !generation.is_formed => return,
                    Err(error) => {
                        return tracing::warn!(group, %error, "the log of a shard stays on disk");
                    }
                }
            }
        };
        stream::iter(layout.groups(generation)).for_each_concurrent(4 * AT_ONCE, end).await;
        Ok(self.catalogue.remove(&layout.groups(generation)).await?)
    }
}
