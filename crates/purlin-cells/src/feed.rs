//! Carries each export from one cell to another.
//!
//! The receiving gateway pulls. Its request waits at the sender until there is something new, so a slow or
//! distant cell never makes a queue grow in another. The sender decides what may leave, and how fast.
//!
//! Each kind of export has a source and a sink in its own file.

mod budget;
mod events;
mod notices;
mod tenants;
mod topics;

pub(crate) use self::notices::serve_notices;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use minicbor::bytes::ByteVec;
use parking_lot::Mutex;
use purlin_core::backoff::Backoff;
use purlin_host::measure::millis;
use purlin_replica::{FlagsCapability, ReplicaSet, replica::bridge};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use self::budget::Budget;
use crate::{
    CellError, Direction, Export, ExportStatus, ImportStatus,
    export::Kind,
    gateway::Gateway,
    state::cell::CellState,
    wire::{self, Page, Pull, Remote},
};

/// How long a pull waits at the sender.
const WAIT: Duration = Duration::from_secs(2);
/// The time beyond [`WAIT`] after which a pull is overdue.
const OVERDUE_AFTER: Duration = Duration::from_millis(1_500);
/// How long after a reply with everything a link reports no lag.
pub(crate) const NO_LAG_FOR: Duration = WAIT.saturating_add(OVERDUE_AFTER);
/// Covers the way of a replicated value between the gateway and the other nodes of a cell.
pub(crate) const SPREADS_WITHIN: Duration = Duration::from_secs(2);
/// The time beyond [`WAIT`] after which a pull has failed.
const FAILED_AFTER: Duration = Duration::from_secs(8);
const PAGE_BYTES_MAX: usize = 512 << 10;
const RECONCILE_EVERY: Duration = Duration::from_millis(100);
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// An export's name, and the other cell.
type Link = (String, String);

/// The feeds of the active gateway.
#[derive(Debug, Default)]
pub(crate) struct Feeds {
    /// The Raft term in which the gateway became active.
    term: u64,
    imports: Mutex<BTreeMap<Link, Import>>,
    budgets: Mutex<BTreeMap<Link, Budget>>,
    sessions: Mutex<BTreeMap<Link, Arc<tokio::sync::Mutex<Option<Session>>>>>,
    outboxes: Mutex<BTreeMap<String, Arc<topics::Outbox>>>,
    delayed_changes: Mutex<Vec<String>>,
}

#[derive(Debug)]
enum Import {
    Pulling {
        caught_up_at: Instant,
        behind: u64,
        problem: Option<String>,
    },
    /// The other cell does not send the export.
    Undeclared,
    /// The duration of the last call of a method.
    Called(Duration),
}

#[derive(Debug)]
struct Session(u64, Source);

#[derive(Debug)]
enum Source {
    Topics(Arc<topics::Outbox>),
    Replica(bridge::Sender),
    Events,
    Tenants(tenants::Source),
}

#[derive(Debug)]
enum Sink {
    Topics,
    Replica(bridge::Receiver),
    Events(events::Sink),
    Tenants(tenants::Sink),
}

/// The bounds of one page.
#[derive(Debug, Clone, Copy)]
struct Limits {
    bytes_max: usize,
    wait: Duration,
}

impl Import {
    fn lag(&self) -> Option<Duration> {
        match self {
            Self::Pulling { caught_up_at, behind: 0, problem: None }
                if caught_up_at.elapsed() < NO_LAG_FOR =>
            {
                Some(Duration::ZERO)
            }
            Self::Pulling { caught_up_at, .. } => Some(caught_up_at.elapsed()),
            Self::Undeclared => None,
            Self::Called(duration) => Some(*duration),
        }
    }
}

impl Feeds {
    pub(crate) fn new(term: u64) -> Self {
        Self { term, ..Self::default() }
    }

    /// As [`Gateway::export`], but only if `gateway` is still active. After a pause it may have a successor, which
    /// has delivered the same messages, or has ended the export.
    pub(crate) async fn confirmed_export(
        &self,
        gateway: &Gateway,
        name: &str,
        cell: &str,
        direction: Direction,
    ) -> Result<Export, CellError> {
        match gateway.still_leads(self.term).await {
            true => gateway.export(name, cell, direction),
            false => Err(CellError::unavailable("the active gateway is changing")),
        }
    }

    /// Runs a task for each link that this cell receives on. Dropping the future ends them.
    pub(crate) async fn run(self: &Arc<Self>, gateway: &Arc<Gateway>) {
        let (mut tasks, mut seen) = (BTreeMap::<Link, JoinSet<()>>::new(), None);
        let inherited =
            gateway.state(|state| (state.federation != 0).then(|| state.exports.clone()));
        let inherited = inherited.ok().flatten().unwrap_or_default();
        let mut pulled = BTreeSet::<Link>::new();
        loop {
            let exports = gateway.state(|state| state.exports.clone()).unwrap_or_default();
            let current = Some((gateway.view.lock().version, exports.clone()));
            if seen != current {
                self.update_outboxes(gateway, &exports);
                let wanted = links(gateway, &exports);
                tasks.retain(|link, _| wanted.contains(link));
                pulled.retain(|(name, _)| exports.contains_key(name));
                self.forget_unused(&wanted, &exports);
                for link in wanted {
                    tasks.entry(link.clone()).or_insert_with(|| {
                        let (export, mut task) = (exports[&link.0].clone(), JoinSet::new());
                        // An earlier active gateway may have pulled the exports that existed before, and this one
                        // those of a forgotten cell.
                        let was_pulled =
                            !pulled.insert(link.clone()) || inherited.contains_key(&link.0);
                        let topics = topics::Sink::new(was_pulled);
                        task.spawn(Box::pin(Arc::clone(self).pull(
                            Arc::clone(gateway),
                            export,
                            link,
                            topics,
                        )));
                        task
                    });
                }
                seen = current;
            }
            sleep(RECONCILE_EVERY).await;
        }
    }

    fn update_outboxes(&self, gateway: &Gateway, exports: &BTreeMap<String, Export>) {
        self.outboxes.lock().retain(|name, _| exports.contains_key(name));
        for export in exports.values().filter(|export| export.kind == Kind::Topics) {
            self.outbox(gateway, export).ok();
        }
    }

    fn outbox(&self, gateway: &Gateway, export: &Export) -> Result<Arc<topics::Outbox>, CellError> {
        let mut outboxes = self.outboxes.lock();
        let outbox = match outboxes.get(&export.name()) {
            Some(outbox) => Arc::clone(outbox),
            None => topics::Outbox::start(gateway, self.term, &export.pattern)?,
        };
        outboxes.insert(export.name(), Arc::clone(&outbox));
        Ok(outbox)
    }

    fn forget_unused(&self, wanted: &BTreeSet<Link>, exports: &BTreeMap<String, Export>) {
        self.sessions.lock().retain(|(name, _), _| exports.contains_key(name));
        self.budgets.lock().retain(|(name, _), _| exports.contains_key(name));
        self.imports.lock().retain(|link, import| {
            let is_call = matches!(import, Import::Called(_)) && exports.contains_key(&link.0);
            let is_used = is_call || wanted.contains(link);
            if !is_used {
                set_gauge(link, Duration::ZERO);
            }
            is_used
        });
    }

    async fn pull(
        self: Arc<Self>,
        gateway: Arc<Gateway>,
        export: Export,
        link: Link,
        mut topics: topics::Sink,
    ) {
        let mut backoff = RETRY;
        self.record(&link, Err(CellError::unavailable("connecting")));
        loop {
            let mut pages = 0;
            let Err(error) =
                self.session(&gateway, (&export, &link), &mut topics, &mut pages).await;
            if pages > 1 {
                backoff.reset();
            }
            self.record(&link, Err(error));
            sleep(backoff.advance()).await;
        }
    }

    /// Pulls until the first error. `topics` outlives a session, because its messages cannot be compared.
    async fn session(
        &self,
        gateway: &Gateway,
        (export, link): (&Export, &Link),
        topics: &mut topics::Sink,
        pages: &mut u64,
    ) -> Result<std::convert::Infallible, CellError> {
        let ((name, cell), session) = (link, gateway.rng.lock().next_u64());
        let declared = gateway.export(name, cell, Direction::Receive)?;
        let (mut sink, mut restore) =
            (self.sink(gateway, &declared, cell)?, gateway.restore_version());
        loop {
            if gateway.export(name, cell, Direction::Receive)?.copy_name != declared.copy_name {
                return Err(CellError::unavailable("the copy has a new name"));
            }
            let ask = match &mut sink {
                Sink::Topics => topics.ask(),
                Sink::Replica(receiver) => {
                    let version = gateway.restore_version();
                    if std::mem::replace(&mut restore, version) != version {
                        receiver.compare_after(SPREADS_WITHIN);
                    }
                    receiver.ask().into()
                }
                Sink::Events(sink) => sink.ask().await?,
                Sink::Tenants(sink) => sink.ask(gateway, cell)?,
            };
            let pull =
                Remote::Pull(Pull { export: name.clone(), session, is_first: *pages == 0, ask });
            let page: Page = wire::decode(
                &gateway.ask(cell, &pull, Instant::now() + WAIT + FAILED_AFTER).await?,
            )?;
            _ = self.confirmed_export(gateway, name, cell, Direction::Receive).await?;
            let body = wire::unpack(&page.packed)?;
            match &mut sink {
                Sink::Topics => {
                    topics.apply(gateway, &*self.outbox(gateway, export)?, link, &body).await?
                }
                Sink::Replica(receiver) => receiver.join(&body).map_err(CellError::Invalid)?,
                Sink::Events(sink) => Box::pin(sink.apply(&body)).await?,
                Sink::Tenants(sink) => Box::pin(sink.apply(gateway, &body)).await?,
            }
            *pages += 1;
            self.record(link, Ok(page.behind));
        }
    }

    fn sink(&self, gateway: &Gateway, export: &Export, cell: &str) -> Result<Sink, CellError> {
        Ok(match export.kind {
            Kind::Topics => Sink::Topics,
            Kind::Crdt | Kind::Flags => {
                let origin = cell.parse().map_err(CellError::unavailable)?;
                Sink::Replica(bridge::Receiver::new(
                    &replica(gateway, export)?,
                    &export.pattern,
                    origin,
                ))
            }
            Kind::Events => Sink::Events(events::Sink::new(gateway, export.copy_of(cell))?),
            Kind::Tenants | Kind::Method => Sink::Tenants(tenants::Sink::default()),
        })
    }

    fn record(&self, link: &Link, result: Result<u64, CellError>) {
        let (mut imports, now) = (self.imports.lock(), Instant::now());
        let (caught_up_at, behind) = match imports.get(link) {
            Some(Import::Pulling { caught_up_at, behind, .. }) => (*caught_up_at, *behind),
            _ => (now, 0),
        };
        let import = match result {
            Ok(0) => Import::Pulling { caught_up_at: now, behind: 0, problem: None },
            Ok(behind) => Import::Pulling { caught_up_at, behind, problem: None },
            Err(CellError::NotFound(_)) => Import::Undeclared,
            Err(
                CellError::Unknown(why) | CellError::Unavailable(why) | CellError::Invalid(why),
            ) => Import::Pulling { caught_up_at, behind, problem: Some(why) },
            Err(error) => {
                Import::Pulling { caught_up_at, behind, problem: Some(error.to_string()) }
            }
        };
        imports.insert(link.clone(), import);
    }

    /// Answers a pull of `cell`.
    pub(crate) async fn answer(
        &self,
        gateway: &Gateway,
        cell: &str,
        pull: Pull,
    ) -> Result<Page, CellError> {
        let export = gateway.export(&pull.export, cell, Direction::Send)?;
        let link = (pull.export, cell.to_owned());
        let session = Arc::clone(self.sessions.lock().entry(link.clone()).or_default());
        let mut session = session.lock().await;
        if pull.is_first {
            *session = Some(Session(pull.session, self.source(gateway, &export)?));
        }
        let Some(Session(_, source)) = session.as_mut().filter(|it| it.0 == pull.session) else {
            return Err(CellError::unavailable("the sending gateway has changed"));
        };
        let debt = self.budgets.lock().entry(link.clone()).or_default().debt(Instant::now());
        sleep(debt.min(WAIT)).await;
        // With a debt that outlasts the wait, the source must still take the request.
        let bytes_max = if debt > WAIT {
            0
        } else {
            PAGE_BYTES_MAX.min(usize::try_from(export.budget).unwrap_or(usize::MAX))
        };
        let limits = Limits {
            bytes_max,
            wait: if pull.is_first { Duration::ZERO } else { WAIT.saturating_sub(debt) },
        };
        let (body, behind) = match source {
            Source::Topics(outbox) => outbox.answer(cell, &pull.ask, limits).await?,
            Source::Replica(sender) => {
                let (body, behind) = sender
                    .answer(&pull.ask, bytes_max, limits.wait)
                    .await
                    .map_err(CellError::Invalid)?;
                (body.into(), behind)
            }
            Source::Events => {
                Box::pin(events::answer(gateway, &export.pattern, &pull.ask, limits)).await?
            }
            Source::Tenants(source) => source.answer(gateway, cell, &pull.ask, limits).await?,
        };
        // The export may have been paused or removed during the wait.
        let export = self.confirmed_export(gateway, &link.0, cell, Direction::Send).await?;
        Ok(Page { packed: self.pack(&export, cell, &body), behind })
    }

    fn source(&self, gateway: &Gateway, export: &Export) -> Result<Source, CellError> {
        Ok(match export.kind {
            Kind::Topics => Source::Topics(self.outbox(gateway, export)?),
            Kind::Crdt | Kind::Flags => {
                Source::Replica(bridge::Sender::new(&replica(gateway, export)?, &export.pattern))
            }
            Kind::Events => Source::Events,
            Kind::Tenants => Source::Tenants(tenants::Source::default()),
            Kind::Method => return Err(CellError::Invalid("a method cannot be pulled".to_owned())),
        })
    }

    /// Compresses `body` for `cell`, and charges it to the export's budget.
    pub(crate) fn pack(&self, export: &Export, cell: &str, body: &[u8]) -> ByteVec {
        let packed = wire::pack(body, export.is_compressed);
        let (bytes, labels) =
            (packed.len() as u64, [("export", export.name()), ("cell", cell.to_owned())]);
        metrics::counter!("purlin_cells_sent_bytes_total", &labels).increment(bytes);
        self.budgets.lock().entry((export.name(), cell.to_owned())).or_default().spend(
            Instant::now(),
            bytes,
            export.budget,
        );
        packed
    }

    /// Refuses a call while the budget is spent.
    pub(crate) fn check_budget(&self, export: &Export, cell: &str) -> Result<(), CellError> {
        let (name, budget) = (export.name(), export.budget);
        match self.budgets.lock().get(&(name.clone(), cell.to_owned())) {
            Some(spent) if !spent.debt(Instant::now()).is_zero() => Err(CellError::Unavailable(
                format!("{name} exceeds its budget of {budget} bytes per second to {cell}"),
            )),
            _ => Ok(()),
        }
    }

    pub(crate) fn record_call(&self, export: &Export, cell: &str, took: Duration) {
        self.imports.lock().insert((export.name(), cell.to_owned()), Import::Called(took));
    }

    /// Whether this cell has just received all writes of its tenants whose home is `cell`.
    pub(crate) fn has_tenants_of(&self, cell: &str) -> bool {
        let link = (Export::tenants().name(), cell.to_owned());
        self.imports.lock().get(&link).and_then(Import::lag) == Some(Duration::ZERO)
    }

    /// The greatest lag behind each cell, in milliseconds.
    pub(crate) fn lags(&self) -> BTreeMap<String, u64> {
        let mut lags = BTreeMap::new();
        for ((_, cell), import) in self.imports.lock().iter() {
            if let (Import::Pulling { .. }, Some(lag)) = (import, import.lag()) {
                let worst: &mut u64 = lags.entry(cell.clone()).or_default();
                *worst = millis(lag).max(*worst);
            }
        }
        lags
    }

    pub(crate) fn status(&self, state: &CellState) -> Vec<ExportStatus> {
        let (imports, budgets) = (self.imports.lock(), self.budgets.lock());
        let import = |((_, cell), import): (&Link, &Import)| {
            let (behind, problem) = match import {
                Import::Pulling { behind, problem, .. } => (*behind, problem.clone()),
                Import::Undeclared | Import::Called(_) => (0, None),
            };
            ImportStatus { from: cell.clone(), lag_ms: import.lag().map(millis), behind, problem }
        };
        let export = |(name, export): (&String, &Export)| ExportStatus {
            name: name.clone(),
            direction: export.direction.as_str().to_owned(),
            cells: export.cells.clone(),
            budget: export.budget,
            compressed: export.is_compressed,
            paused: export.is_paused,
            sent_bytes: budgets
                .iter()
                .filter(|(link, _)| link.0 == *name)
                .map(|(_, it)| it.spent)
                .sum(),
            imports: imports.iter().filter(|(link, _)| link.0 == *name).map(import).collect(),
        };
        state.exports.iter().map(export).collect()
    }

    pub(crate) fn loops(&self) -> Vec<String> {
        let outboxes = self.outboxes.lock();
        let looping = outboxes.iter().filter(|(_, outbox)| outbox.has_loop());
        looping
            .map(|(name, _)| {
                format!(
                    "a program publishes imported messages of {name} again; they are not exported"
                )
            })
            .collect()
    }

    pub(crate) fn delayed_changes(&self) -> Vec<String> {
        self.delayed_changes.lock().clone()
    }

    pub(crate) fn set_delayed_changes(&self, texts: Vec<String>) {
        *self.delayed_changes.lock() = texts;
    }

    pub(crate) fn set_gauges(&self) {
        self.imports
            .lock()
            .iter()
            .for_each(|(link, it)| set_gauge(link, it.lag().unwrap_or_default()));
    }

    /// Another gateway reports the lag from now on.
    pub(crate) fn clear_gauges(&self) {
        self.imports.lock().keys().for_each(|link| set_gauge(link, Duration::ZERO));
    }
}

fn set_gauge((export, cell): &Link, lag: Duration) {
    let labels = [("export", export.clone()), ("cell", cell.clone())];
    metrics::gauge!("purlin_cells_lag_seconds", &labels).set(lag.as_secs_f64());
}

/// Lists the links on which this cell receives.
fn links(gateway: &Gateway, exports: &BTreeMap<String, Export>) -> BTreeSet<Link> {
    let (view, me) = (gateway.view.lock(), &gateway.config.name);
    let homes = view.homes.values().filter(|home| home.has_copy_in(me));
    let homes: BTreeSet<_> = homes.map(|home| &home.cell).collect();
    let receives = |export: &Export, cell: &String| match export.kind {
        Kind::Method => false,
        Kind::Tenants => homes.contains(cell),
        _ => export.allows(cell, Direction::Receive),
    };
    let others = view.cells.keys().filter(|cell| *cell != me);
    let pairs = others.flat_map(|cell| exports.iter().map(move |export| (export, cell)));
    pairs
        .filter(|((_, export), cell)| receives(export, cell))
        .map(|((name, _), cell)| (name.clone(), cell.clone()))
        .collect()
}

fn replica(gateway: &Gateway, export: &Export) -> Result<ReplicaSet, CellError> {
    match export.kind {
        Kind::Flags => Ok(service::<FlagsCapability, _>(gateway, |flags| flags.set().clone())?),
        _ => Ok(gateway.shared.clone()),
    }
}

/// Takes a handle from another service of the gateway's node.
fn service<C: purlin_host::Capability, T>(
    gateway: &Gateway,
    take: impl FnOnce(&C::Service) -> T,
) -> Result<T, CellError> {
    let host =
        gateway.host.upgrade().ok_or_else(|| CellError::unavailable("the node has stopped"))?;
    host.get::<C>().map(take).map_err(CellError::unavailable)
}
