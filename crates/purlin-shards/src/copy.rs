//! Fills the next generation of a store from the current one, which serves requests meanwhile.
//!
//! Writes wait only while the last changes are copied. After any error the copy starts again as a new
//! attempt, and the shards refuse the delayed commands of earlier attempts.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use purlin_consensus::hosted::decode_whole;
use purlin_coordination::{
    Coordinator,
    client::{DEFAULT_TIMEOUT, RequestError},
    machine::shard::{
        Batch, Control, Export, Import, Position, Shard, Stage, is_outdated, shard_of,
    },
};
use purlin_services::error::Refused;
use tokio::time::{Instant, sleep};

use crate::{
    Kind, ShardError,
    directory::Listed,
    layout::{Generation, Layout},
    lifecycle::AT_ONCE,
    shards::Inner,
    space::SpaceCheck,
};

/// The shards that are read at a time. Each has one batch in memory.
const SOURCES_AT_ONCE: usize = 4;
/// The rounds after the last key in which the copy may catch up before writes are stopped.
const CATCH_UP_ROUNDS: usize = 20;
/// How long the copy waits for the slowest replicas of the new shards, and how often it asks.
const REPLICAS_WITHIN: Duration = Duration::from_secs(10);
const REPLICAS_PAUSE: Duration = Duration::from_millis(100);
/// How long after a recovery the nodes have to write back a record that `main` has lost.
pub(crate) const WRITE_BACK_WITHIN: Duration = Duration::from_secs(5);
/// The steps of one attempt: 0 begins it, 1 freezes the old shards, 2 opens the new ones, 3 gives it up.
const STEPS: u64 = 4;
/// A key of `main`, whose value is a decimal number.
pub(crate) const REMOVED_TOKEN_KEY: &str = "raft/shard-token";

/// Reads one shard.
pub(crate) struct Reader {
    shard: Coordinator,
    at: Position,
    /// Whether a retired shard is read too. After the first batch, whether this one is retired.
    is_retired: bool,
    pub(crate) is_complete: bool,
    /// The shard's revision and its last token, as of the last batch.
    pub(crate) counters: (u64, u64),
}

impl Reader {
    pub(crate) fn new(shard: Coordinator) -> Self {
        let at = Position::default();
        Self { shard, at, is_retired: false, is_complete: false, counters: (0, 0) }
    }

    pub(crate) fn has_all_keys(&self) -> bool {
        self.at.has_all_keys
    }

    pub(crate) async fn next(&mut self, leases_for: Option<u32>) -> Result<Batch, ShardError> {
        let (from, if_retired) = (self.at.clone(), Some(self.is_retired));
        let export = Export { from, leases_for, if_retired, if_filling: None };
        let (group, query) = (self.shard.group(), export.to_query());
        let answer =
            Box::pin(group.read(&query, DEFAULT_TIMEOUT)).await.map_err(RequestError::from)?;
        let failed = |why| ShardError::Unavailable(format!("the shard {} {why}", group.name()));
        let mut batch: Batch =
            decode_whole(&answer).map_err(|_empty| failed("is being re-sharded"))?;
        self.at = batch.next.take().ok_or_else(|| failed("changes faster than it is copied"))?;
        self.is_retired = batch.is_retired == Some(true);
        (self.is_complete, self.counters) =
            (batch.is_complete, (batch.state.revision, batch.state.token));
        Ok(batch)
    }
}

/// Writes each key and lease of `batch` to its shard. Every shard gets the counters if `to_all` is set.
pub(crate) async fn write(
    targets: &[Coordinator],
    batch: Batch,
    to_all: bool,
) -> Result<(), ShardError> {
    let Batch { state: Import { step, revision, token, entries, .. }, leases, .. } = batch;
    let count = u32::try_from(targets.len()).unwrap_or(u32::MAX);
    let empty = || Import { step, revision, token, ..Import::default() };
    let mut parts: BTreeMap<_, _> = (0..count).filter(|_| to_all).map(|at| (at, empty())).collect();
    for entry in entries {
        parts.entry(shard_of(&entry.0, count)).or_insert_with(empty).entries.push(entry);
    }
    for (at, lease) in leases {
        parts.entry(at).or_insert_with(empty).leases.push(lease);
    }
    let send = |(at, part): (u32, Import)| async move {
        let sent = Box::pin(targets[at as usize].control(&Control::Import(part))).await;
        sent.map_err(|error| match error.refused() {
            Some(Refused::OverQuota { .. }) => {
                ShardError::Invalid(format!("shard {at} is full: {error}"))
            }
            _ => error.into(),
        })
    };
    stream::iter(parts).map(Ok).try_for_each_concurrent(AT_ONCE, send).await
}

impl Inner {
    /// Fills `next`, and makes it the current generation.
    pub(crate) async fn fill(
        self: &Arc<Self>,
        seen: &Layout,
        next: &Generation,
    ) -> Result<(), ShardError> {
        let is_wanted = |now: &Layout| now.next.as_ref() == Some(next);
        let recovery = self.last_recovery().await?;
        // The lost writes may have finished this re-shard, or begun other attempts with the same steps.
        let is_torn = next.number < recovery;
        if is_torn {
            sleep(WRITE_BACK_WITHIN).await;
        }
        // The copy opens the current shards.
        self.confirm_if_working(seen, recovery).await?;
        let begun = self.change(&seen.id, |now, _| {
            now.attempt = now.attempt.max(recovery) + 1;
            if is_wanted(now) { Ok(()) } else { Err(overtaken()) }
        });
        let layout = begun.await?;
        let failure = match layout.id.kind {
            Kind::Keys => match Box::pin(self.copy(&layout, next, is_torn)).await {
                Ok(()) => None,
                Err(ShardError::Invalid(why)) => Some(why),
                Err(error) => {
                    // Writes must not wait for the next attempt, which needs `main`.
                    if let Some(current) = &layout.current {
                        self.set_stage(&layout, current, Stage::Open, step(&layout, 3)).await.ok();
                    }
                    Box::pin(self.form_again_if_abandoned(&layout, next)).await?;
                    return Err(error);
                }
            },
            Kind::Tables | Kind::Events => None,
        };
        let switched = self.change(&layout.id, |now, _| {
            if now.attempt != layout.attempt || !is_wanted(now) {
                return Err(overtaken());
            }
            match &failure {
                Some(_) => now.abandon_next(),
                None => {
                    (now.previous, now.current, now.is_open) =
                        (now.current.take(), now.next.take(), false)
                }
            }
            now.failure.clone_from(&failure);
            Ok(())
        });
        switched.await.map(drop)
    }

    async fn copy(
        self: &Arc<Self>,
        layout: &Layout,
        next: &Generation,
        is_torn: bool,
    ) -> Result<(), ShardError> {
        let first = step(layout, 0);
        if let Some(current) = &layout.current {
            // An earlier attempt may have frozen them.
            self.set_stage(layout, current, Stage::Open, first).await?;
        }
        if is_torn || !self.set_stage(layout, next, Stage::Filling, first).await?.is_empty() {
            return Box::pin(self.replace_next(layout, next)).await;
        }
        let (targets, step) = (self.coordinators(layout, next)?, Some(first));
        let mark = |token, revision| {
            Batch::mark(Import { step, token, revision, ..Import::default() }, next.count())
        };
        let Some(current) = &layout.current else {
            let floor = self.catalogue.last_loss().await.unwrap_or(0);
            let token = self.removed_token().await?.0.max(floor);
            return write(&targets, mark(token, floor), true).await;
        };
        let reader = |shard| Reader { is_retired: true, ..Reader::new(shard) };
        let mut readers =
            Vec::from_iter(self.coordinators(layout, current)?.into_iter().map(reader));
        let (turn, directory) = (self.copying.lock().await, self.directory());
        let bytes = self.survey(&directory.table).await.bytes_of(&directory.table, &layout.id);
        let mut space = SpaceCheck::new(next, layout.id.group(next.number, 0), bytes);
        while !readers.iter().all(Reader::has_all_keys) {
            for readers in readers.chunks_mut(2 * SOURCES_AT_ONCE) {
                space.check(self).await?;
                space.add_copied(copy_round(readers, &targets, step, None).await?);
            }
        }
        drop(turn);
        write(&targets, mark(0, 0), true).await?;
        // The lost successors of a retired shard may have issued higher tokens and revisions.
        let floor = if readers.iter().any(|it| it.is_retired) { self.clock_floor() } else { 0 };
        // A recovery may continue from any replica, and loses the shard if that one lacks the mark.
        let (until, mut copied) = (Instant::now() + REPLICAS_WITHIN, BTreeMap::new());
        while !self.is_replicated(layout.groups(next), &mut copied).await && Instant::now() < until
        {
            sleep(REPLICAS_PAUSE).await;
            copy_round(&mut readers, &targets, step, None).await?;
        }
        for _ in 0..CATCH_UP_ROUNDS {
            copy_round(&mut readers, &targets, step, None).await?;
            if readers.iter().all(|reader| reader.is_complete) {
                break;
            }
        }
        if !purlin_core::sabotage::is_active("copy-without-freeze") {
            let refusing = self.set_stage(layout, current, Stage::Frozen, first + 1).await?;
            if refusing.into_iter().any(|at| !readers[at].is_retired) {
                return Err(overtaken());
            }
        }
        let (mut revision, mut token) = (floor, floor);
        while !readers.is_empty() {
            copy_round(&mut readers, &targets, step, Some(next.count())).await?;
            for reader in readers.extract_if(.., |reader| reader.is_complete) {
                (revision, token) = (revision.max(reader.counters.0), token.max(reader.counters.1));
            }
        }
        let state = Import { step, revision, token, ..Import::default() };
        write(&targets, Batch { state, ..Batch::default() }, true).await
    }

    /// Replaces `next` with new shards, because a recovery has left its state unknown.
    /// Always returns an error, so that the caller starts a new attempt.
    async fn replace_next(&self, layout: &Layout, next: &Generation) -> Result<(), ShardError> {
        let replaced = self.change(&layout.id, |now, revision| {
            if now.attempt == layout.attempt && now.next.as_ref() == Some(next) {
                now.discarded.extend(now.next.replace(next.renewed(revision)));
            }
            Ok(())
        });
        replaced.await?;
        Err(overtaken())
    }

    /// Copies a store to new shards, because a recovery has lost the successors of its retired ones.
    pub(crate) async fn copy_again(&self, seen: &Listed<'_>) -> Result<(), ShardError> {
        tracing::warn!(group = seen.group, "copying a store again whose re-shard was lost");
        let begun = self.change(&seen.layout.id, |now, revision| {
            if now == seen.layout {
                now.next = Some(seen.generation.renewed(revision));
            }
            Ok(())
        });
        Box::pin(begun).await.map(drop)
    }

    /// Lets `next` form again if a recovery has found no copy of one of its shards, and deleted its record.
    async fn form_again_if_abandoned(
        &self,
        layout: &Layout,
        next: &Generation,
    ) -> Result<(), ShardError> {
        if self.catalogue.lost_revisions().await?.is_none() {
            return Ok(());
        }
        self.catalogue.read_now().await?;
        if layout.groups(next).iter().all(|group| self.catalogue.has_record(group)) {
            return Ok(());
        }
        let changed = self.change(&layout.id, |now, _| {
            now.next.iter_mut().filter(|it| *it == next).for_each(|it| it.is_formed = false);
            Ok(())
        });
        changed.await.map(drop)
    }

    /// Whether all running members of each group have the entries that its leader had at the first call.
    /// `first` holds that index.
    async fn is_replicated(
        self: &Arc<Self>,
        groups: Vec<String>,
        first: &mut BTreeMap<String, u64>,
    ) -> bool {
        let survey = self.survey(&self.directory().table).await;
        let behind = groups.into_iter().map(|group| {
            let log = survey.shards.get(&group).and_then(|it| it.log);
            log.is_none_or(|(last, everywhere)| everywhere < *first.entry(group).or_insert(last))
        });
        behind.filter(|is_behind| *is_behind).count() == 0
    }

    /// Opens a shard that a recovery has left closed since `step`, although `seen` has no change under way.
    pub(crate) async fn reopen(&self, seen: &Listed<'_>, step: u64) -> Result<(), ShardError> {
        // A re-shard may have begun, and frozen the shard, since the table was read.
        if self.read(&seen.layout.id).await?.as_ref() != Some(seen.layout) {
            return Ok(());
        }
        self.confirm(&seen.layout.id, &seen.group).await?;
        tracing::warn!(group = seen.group, "opening a shard that has lost the end of a re-shard");
        let (index, count) =
            (u32::try_from(seen.index).unwrap_or(u32::MAX), seen.generation.count());
        let open = Control::Become(Shard { index, count, stage: Stage::Open, step: step + 1 });
        let shard = &self.coordinators(seen.layout, seen.generation)?[seen.index];
        Ok(Box::pin(shard.control(&open)).await?)
    }

    /// Returns the Unix time in microseconds, which is above all tokens and revisions.
    fn clock_floor(&self) -> u64 {
        self.rpc.clock().wall().as_millis().saturating_mul(1_000)
    }

    /// Returns the last fencing token of all removed stores, and the version of its key.
    async fn removed_token(&self) -> Result<(u64, u64), ShardError> {
        let entry = Box::pin(self.main.kv().get(REMOVED_TOKEN_KEY)).await?.entry;
        let token = |value: &[u8]| str::from_utf8(value).ok()?.parse().ok();
        Ok(entry.map_or((0, 0), |it| (token(&it.value).unwrap_or(0), it.version)))
    }

    /// Stops the writes of a removed store, and records its last token, above which later stores begin. The clock
    /// stands in for a shard that cannot be read.
    pub(crate) async fn keep_last_token(
        &self,
        layout: &Layout,
        current: &Generation,
    ) -> Result<(), ShardError> {
        self.set_stage(layout, current, Stage::Frozen, step(layout, STEPS)).await.ok();
        let read = |shard| async move {
            Reader::new(shard)
                .next(None)
                .await
                .map_or_else(|_| self.clock_floor(), |it| it.state.token)
        };
        let shards = stream::iter(self.coordinators(layout, current).unwrap_or_default());
        let tokens: Vec<_> = shards.map(read).buffer_unordered(AT_ONCE).collect().await;
        let (last, (known, version)) =
            (tokens.into_iter().max().unwrap_or(0), self.removed_token().await?);
        if last > known {
            Box::pin(self.main.kv().put_if(REMOVED_TOKEN_KEY, last.to_string(), version)).await?;
        }
        Ok(())
    }

    /// Retires the old shards of `layout`, and opens `current`.
    pub(crate) async fn switch(
        &self,
        layout: &Layout,
        current: &Generation,
    ) -> Result<(), ShardError> {
        let step = step(layout, 2);
        // After a recovery, a shard may have seen a later step. It refuses the last one only if it is retired.
        if let Some(previous) = &layout.previous
            && !self.set_stage(layout, previous, Stage::Retired, step).await?.is_empty()
        {
            self.set_stage(layout, previous, Stage::Retired, Shard::LAST_STEP).await?;
        }
        // The balancer finds a shard that refuses to open.
        self.set_stage(layout, current, Stage::Open, step).await.map(drop)
    }

    /// Sends `stage` to every shard, also after one has failed. Returns the shards that refuse it.
    async fn set_stage(
        &self,
        layout: &Layout,
        generation: &Generation,
        stage: Stage,
        step: u64,
    ) -> Result<BTreeSet<usize>, ShardError> {
        let count = generation.count();
        let send = |(index, shard): (u32, Coordinator)| async move {
            let change = Control::Become(Shard { index, count, stage, step });
            match Box::pin(shard.control(&change)).await {
                Err(error) if error.refused().is_some_and(is_outdated) => Ok(Some(index as usize)),
                result => result.map(|()| None),
            }
        };
        let shards = stream::iter((0..).zip(self.coordinators(layout, generation)?));
        let results: Vec<_> = shards.map(send).buffer_unordered(4 * AT_ONCE).collect().await;
        Ok(results.into_iter().filter_map(Result::transpose).collect::<Result<_, _>>()?)
    }

    pub(crate) fn coordinators(
        &self,
        layout: &Layout,
        generation: &Generation,
    ) -> Result<Vec<Coordinator>, ShardError> {
        let open = |name: String| {
            let closed =
                || ShardError::Unavailable(format!("{} cannot open the shard {name}", self.me));
            self.raft.opened(&name).map(Coordinator::new).ok_or_else(closed)
        };
        layout.groups(generation).into_iter().map(open).collect()
    }
}

/// Returns the step with this `offset` in the current attempt.
fn step(layout: &Layout, offset: u64) -> u64 {
    layout.attempt * STEPS + offset
}

fn overtaken() -> ShardError {
    ShardError::Unavailable("another change of the store came first".to_owned())
}

/// Copies one batch of each shard. Returns the size of the keys and values.
async fn copy_round(
    readers: &mut [Reader],
    targets: &[Coordinator],
    step: Option<u64>,
    leases_for: Option<u32>,
) -> Result<u64, ShardError> {
    let copies = readers.iter_mut().map(|reader| async move {
        let mut batch = reader.next(leases_for).await?;
        metrics::counter!("purlin_shards_copied_keys_total")
            .increment(batch.state.entries.len() as u64);
        batch.state.step = step;
        let entries = batch.state.entries.iter();
        let bytes: usize =
            entries.map(|(key, it)| key.len() + it.as_ref().map_or(0, |it| it.value.len())).sum();
        write(targets, batch, false).await.map(|()| bytes as u64)
    });
    let at_once = if leases_for.is_some() { AT_ONCE } else { SOURCES_AT_ONCE };
    let copies = stream::iter(Vec::from_iter(copies)).buffer_unordered(at_once);
    Ok(copies.try_collect::<Vec<u64>>().await?.into_iter().sum())
}
