//! One pipeline on this node: its runner, and the runner's view of the store.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, future,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{backoff::Backoff, watch};
use purlin_host::DataDir;
use purlin_pipeline_engine::runner::{self, Change, Context, Runner};
use ring::digest::{SHA256, digest};
use tokio::time::timeout;
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::AbortOnDropHandle,
};

use crate::{
    BoxFuture, DeadLetter, Failure, Ledger, Limits, MissingRange, Pipeline, PipelineError,
    SinkInfo, State, Status,
    capability::backup::PART,
    capability::monitor::{Published, set_gauges},
    error::Result,
    leases::PartLeases,
    pipelines::Node,
    store::{Burial, PipelineRow, Storage, Store},
};

/// How often a node reads the stored limits. An operator's change also reaches it as a command.
const RELOAD_EVERY: Duration = Duration::from_secs(5);
const RELOAD_RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// How long a use of the store waits for the pipeline's registration.
const REGISTERED_WITHIN: Duration = Duration::from_secs(5);
/// The partitions whose newest hole is kept for the alarm.
const HOLES_MAX: usize = 16;

pub(crate) struct Run {
    pub(crate) runner: Runner,
    pub(crate) store: Arc<RunStore>,
    pub(crate) published: Published,
    /// The row that registers the pipeline, without the sinks.
    definition: PipelineRow,
    /// The limits of the code.
    limits: Limits,
    /// The limits in force, once the pipeline is registered. The lock orders the reloads.
    applied: tokio::sync::Mutex<Option<Limits>>,
    /// The grace of a requested stop.
    stop: watch::Sender<Option<Duration>>,
    ended: CancellationToken,
}

/// The store as one runner uses it.
pub(crate) struct RunStore {
    pub(crate) name: String,
    pub(crate) seen: Mutex<Seen>,
    node: String,
    writer: u64,
    storage: Arc<Storage>,
    leases: Option<Arc<PartLeases>>,
    /// Set after the stored limits are in force, so that a paused pipeline starts no message.
    is_registered: watch::Sender<bool>,
    /// The number of completed burials, and the fingerprints that the current one has stored.
    burial: tokio::sync::Mutex<(u64, BTreeSet<String>)>,
}

/// What this node last saw in the store. Alarms and metrics use it, so they need no majority.
#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) letters: u64,
    pub(crate) letter_bytes: u64,
    /// The newest hole of each partition that this node has read.
    pub(crate) holes: BTreeMap<Arc<str>, MissingRange>,
    /// Why the pipeline is not registered.
    error: Option<PipelineError>,
}

impl Run {
    /// Starts the run that has this `number` on `node`, and the task that follows the store.
    pub(crate) fn start(
        node: &Arc<Node>,
        data: &DataDir,
        pipeline: Pipeline,
        number: u64,
    ) -> Result<(Arc<Self>, AbortOnDropHandle<()>)> {
        let (name, limits) = (pipeline.name().to_owned(), pipeline.limits());
        let (source, notation) = (pipeline.source(), pipeline.notation());
        // The id has the incarnation, so no other run has this text.
        let hash = digest(&SHA256, format!("{} {number}", node.id).as_bytes());
        let writer = u64::from_be_bytes(*hash.as_ref().first_chunk().expect("it has 32 bytes"));
        let store = Arc::new(RunStore {
            name: name.clone(),
            seen: Mutex::default(),
            node: node.id.name.to_string(),
            writer,
            storage: Arc::clone(&node.storage),
            leases: PartLeases::new(node, &name).map(Arc::new),
            is_registered: watch::Sender::new(false),
            burial: tokio::sync::Mutex::default(),
        });
        let context = Context {
            node: store.node.as_str().into(),
            writer,
            store: Arc::<RunStore>::clone(&store),
            spill: Some((Arc::clone(data.disk()), data.path().to_owned())),
            limits,
        };
        let run = Arc::new(Self {
            runner: Runner::start(pipeline, context).map_err(PipelineError::Invalid)?,
            store,
            published: Published::default(),
            definition: PipelineRow { name, source, notation, ..PipelineRow::default() },
            limits,
            applied: tokio::sync::Mutex::default(),
            stop: watch::Sender::new(None),
            ended: CancellationToken::new(),
        });
        let ended = run.ended.clone().drop_guard();
        let task = tokio::spawn(Arc::clone(&run).follow(Arc::downgrade(node), ended));
        Ok((run, AbortOnDropHandle::new(task)))
    }

    async fn follow(self: Arc<Self>, node: Weak<Node>, _ended: DropGuard) {
        let mut stop = self.stop.subscribe();
        let leases = self.store.leases.as_ref();
        let balance = async { leases?.balance(&node).await };
        let follow = Box::pin(async { tokio::join!(self.keep_reloading(), balance) });
        let requested = async { stop.wait_for(Option::is_some).await.ok().and_then(|it| *it) };
        let grace = tokio::select! {
            biased;
            grace = requested => grace,
            _ = follow => None,
        };
        self.runner.drain(grace.unwrap_or_default()).await;
        if let Some(leases) = leases {
            leases.released().await;
        }
        set_gauges(&self.store.name, Default::default());
        if let Some(node) = node.upgrade() {
            node.forget(&self.store.name);
        }
    }

    async fn keep_reloading(&self) {
        let (mut retry, restoring) = (RELOAD_RETRY, self.store.storage.restoring());
        let mut restored_at = restoring.restored_at(PART);
        loop {
            let (latest, is_held) = (restoring.restored_at(PART), restoring.holds(PART));
            // The source must continue at the positions of the restored ledgers.
            if !is_held && std::mem::replace(&mut restored_at, latest) != latest {
                for partition in self.runner.status().await.unwrap_or_default().partitions {
                    self.runner.restart(partition.name).await;
                }
            }
            let error = self.reload().await.err();
            let is_registered = *self.store.is_registered.borrow();
            self.store.seen.lock().error = error.filter(|_| !is_registered);
            let pause = if is_registered { RELOAD_EVERY } else { retry.advance() };
            timeout(pause, restoring.wait_for(PART, !is_held)).await.ok();
        }
    }

    /// Registers the pipeline if necessary, and applies its stored limits.
    pub(crate) async fn reload(&self) -> Result<()> {
        let mut applied = self.applied.lock().await;
        let is_held = self.store.storage.restoring().holds(PART);
        // The store is closed during a restore, so the stored limits cannot be read.
        if let Some(limits) = applied.as_mut().filter(|it| is_held && !it.is_paused) {
            limits.is_paused = true;
            self.runner.set_limits(*limits).await.ok_or_else(stopped)?;
        }
        let store = self.store.storage.create().await?;
        let row = match store.pipeline(&self.store.name).await?.filter(|_| applied.is_some()) {
            Some(row) => row,
            None => {
                let sinks = SinkInfo::all_of(&self.runner.status().await.ok_or_else(stopped)?);
                store.register(&PipelineRow { sinks, ..self.definition.clone() }).await?
            }
        };
        let mut limits = row.overrides.apply(self.limits);
        limits.is_paused = row.is_paused || self.store.storage.restoring().holds(PART);
        if *applied != Some(limits) {
            limits.check().map_err(PipelineError::Unusable)?;
            self.runner.set_limits(limits).await.ok_or_else(stopped)?;
            *applied = Some(limits);
        }
        let mut seen = self.store.seen.lock();
        (seen.letters, seen.letter_bytes, seen.error) = (row.letters, row.letter_bytes, None);
        self.store.is_registered.send_replace(true);
        Ok(())
    }

    /// Returns the runner's status, with the failures that the runner cannot see.
    pub(crate) async fn status(&self) -> Status {
        let Some(mut status) = self.runner.status().await else {
            let mut status = Status::default();
            status.source = self.definition.source.clone();
            (status.state, status.error) = match *self.stop.borrow() {
                Some(_) => (State::Draining, None),
                None => {
                    (State::Blocked, Some("its task has panicked: restart the node".to_owned()))
                }
            };
            return status;
        };
        let of_store = self.store.seen.lock().error.clone();
        let error = of_store.map(|why| format!("cannot open the ledger: {why}"));
        let error = error.or_else(|| self.store.leases.as_ref()?.error());
        if error.is_some() && matches!(status.state, State::Standby | State::Connecting) {
            (status.state, status.error) = (State::Blocked, error);
        }
        status
    }

    /// Returns the number of leased parts that this node holds, if it is fit to read another.
    pub(crate) async fn held(&self) -> Option<usize> {
        let leases = self.store.leases.as_ref()?;
        matches!(self.status().await.state, State::Standby | State::Running).then(|| leases.held())
    }

    /// Drains the pipeline, and waits until it has ended.
    pub(crate) async fn stop(&self, grace: Duration) {
        self.stop.send_replace(Some(grace));
        self.ended.cancelled().await;
    }
}

fn stopped() -> PipelineError {
    PipelineError::Conflict("the pipeline has stopped".to_owned())
}

impl RunStore {
    /// Returns the store, after waiting briefly for the registration.
    pub(crate) async fn registered(&self) -> Result<&Store> {
        let mut is_registered = self.is_registered.subscribe();
        if timeout(REGISTERED_WITHIN, is_registered.wait_for(|it| *it)).await.is_err() {
            let waits = || PipelineError::Unavailable("the ledger has not opened yet".to_owned());
            return Err(self.seen.lock().error.clone().unwrap_or_else(waits));
        }
        self.storage.create().await
    }

    async fn change(&self, partitions: &[Arc<str>], change: Change<'_>) -> Result<Vec<Ledger>> {
        let ledgers = self.registered().await?.update(&self.name, partitions, change).await?;
        let holes = &mut self.seen.lock().holes;
        for (partition, ledger) in partitions.iter().zip(&ledgers) {
            match ledger.holes.iter().max_by_key(|hole| hole.found_at) {
                Some(hole) => holes.insert(Arc::clone(partition), MissingRange::new(ledger, hole)),
                None => holes.remove(partition),
            };
            if holes.len() > HOLES_MAX {
                let oldest = holes.iter().min_by_key(|it| it.1.found_at).map(|it| Arc::clone(it.0));
                holes.retain(|partition, _| Some(partition) != oldest.as_ref());
            }
        }
        Ok(ledgers)
    }

    async fn store_letters(&self, letters: &[DeadLetter]) -> Result<()> {
        let (number, stored) = &mut *self.burial.lock().await;
        let burial =
            Burial { pipeline: &self.name, node: &self.node, nonce: (self.writer, *number) };
        self.registered().await?.bury(burial, letters, stored).await?;
        *number += 1;
        stored.clear();
        Ok(())
    }
}

impl runner::Store for RunStore {
    fn update<'a>(
        &'a self,
        partitions: &'a [Arc<str>],
        change: Change<'a>,
    ) -> BoxFuture<'a, Result<Vec<Ledger>, Failure>> {
        Box::pin(async move { self.change(partitions, change).await.map_err(Failure::unavailable) })
    }

    fn ledgers(&self) -> BoxFuture<'_, Result<Vec<(String, Ledger)>, Failure>> {
        Box::pin(async {
            let store = self.registered().await.map_err(Failure::unavailable)?;
            store.ledgers(&self.name).await.map_err(Failure::unavailable)
        })
    }

    fn bury<'a>(&'a self, letters: &'a [DeadLetter]) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async { self.store_letters(letters).await.map_err(Failure::unavailable) })
    }

    fn lease<'a>(&'a self, part: &'a str) -> BoxFuture<'a, BoxFuture<'static, ()>> {
        match &self.leases {
            Some(leases) => Box::pin(leases.acquire(part)),
            None => Box::pin(future::ready(Box::pin(future::pending()) as BoxFuture<'static, ()>)),
        }
    }
}

impl fmt::Debug for RunStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "store of the pipeline {}", self.name)
    }
}
