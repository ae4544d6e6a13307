//! A gateway: a node that is also a member of the federation.
//!
//! The gateways of a cell form the Raft group [`GROUP`], and its leader is the *active* gateway. It answers
//! all requests, runs the feeds and performs the cell's duties. The others only vote, so any can take over.
//!
//! - `federation`: the second transport, membership and Raft; `founding`: the global group starts only once
//! - `view`: the copy of the directory, which is also the lease; `takeover`: replaces an active gateway with failed links
//! - `duties`: follows the directory; `requests`, `calls`: answer nodes and other gateways; `restores`: what a restore closes
//! - `report`: status, alarms, facts and metrics; `stops`: whether this gateway may stop
//! - `voters`: changes the voters of the global group; `links`: which gateways reach each other

mod calls;
mod duties;
mod federation;
mod founding;
mod links;
mod report;
mod requests;
pub(crate) mod restores;
mod stops;
mod takeover;
mod view;
mod voters;

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use purlin_cluster::MembersRpc;
use purlin_consensus::{Group, Raft};
use purlin_coordination::catalogue::Catalogue;
use purlin_core::{Clock, Rng};
use purlin_host::WeakHost;
use purlin_net::{GossipKeys, TlsIdentity};
use purlin_replica::ReplicaSet;
use tokio::time::{Instant, sleep};

pub(crate) use self::federation::describe;
use self::{federation::Federation, view::View};
use crate::{
    CellError, CellsSection, Export,
    feed::Feeds,
    methods::Methods,
    state::cell::{CellState, Command},
};

/// The Raft group of a cell's gateways.
pub(crate) const GROUP: &str = "purlin.cells";
/// The timeout of the gateway's own commands and reads.
pub(crate) const WITHIN: Duration = Duration::from_secs(3);
const ROLE_CHECK: Duration = Duration::from_millis(100);
const RETRY_AFTER: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct Gateway {
    pub(crate) config: Arc<CellsSection>,
    pub(crate) host: WeakHost,
    pub(crate) shared: ReplicaSet,
    pub(crate) view: Mutex<View>,
    pub(crate) rng: Mutex<Rng>,
    clock: Arc<dyn Clock>,
    /// The members of this cell.
    pub(crate) local: MembersRpc,
    /// The Raft service of this cell.
    raft: Raft,
    group: Group<CellState>,
    catalogue: Catalogue,
    methods: Arc<Methods>,
    federation: OnceLock<Federation>,
    /// Set while this gateway is the active one.
    feeds: Mutex<Option<Arc<Feeds>>>,
    /// Lets one task at a time read the directory.
    reading: tokio::sync::Mutex<()>,
    /// The cause of each alarm that only a background task can notice, with the time it was last seen.
    problems: Mutex<BTreeMap<&'static str, (Instant, String)>>,
    started: Instant,
}

impl Gateway {
    pub(crate) fn new(
        host: &purlin_host::Host,
        config: Arc<CellsSection>,
        (local, raft, group, catalogue): (MembersRpc, Raft, Group<CellState>, Catalogue),
        (shared, methods): (ReplicaSet, Arc<Methods>),
    ) -> Self {
        Self {
            config,
            host: host.downgrade(),
            shared,
            view: Mutex::default(),
            rng: Mutex::new(host.fork_rng()),
            clock: Arc::clone(host.clock()),
            local,
            raft,
            group,
            catalogue,
            methods,
            federation: OnceLock::new(),
            feeds: Mutex::default(),
            reading: tokio::sync::Mutex::default(),
            problems: Mutex::default(),
            started: Instant::now(),
        }
    }

    pub(crate) fn run(
        self: Arc<Self>,
        identity: (TlsIdentity, GossipKeys),
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(
                Box::pin(self.join_and_serve(identity)),
                self.yield_when_disconnected(),
                self.yield_global_leadership()
            );
        })
    }

    async fn join_and_serve(self: &Arc<Self>, mut identity: (TlsIdentity, GossipKeys)) {
        let id = self.cell_id().await;
        let federation = loop {
            match Box::pin(Federation::start(self, id, identity.clone())).await {
                Ok(federation) => break self.federation.get_or_init(|| federation),
                Err(error) => self.note("gateway", format!("cannot join the federation: {error}")),
            }
            sleep(WITHIN).await;
            // Only a running transport reloads a certificate, and a revoked one prevents its start.
            let read = |host: purlin_host::Host| {
                self.config.identity(&host.settings(), host.id().name.as_str()).ok()
            };
            identity = self.host.upgrade().and_then(read).unwrap_or(identity);
        };
        let role: BoxFuture<'_, ()> = Box::pin(self.follow_role());
        let view: BoxFuture<'_, ()> = Box::pin(self.follow_directory());
        futures_util::future::join4(
            role,
            view,
            federation.watch(self),
            federation.digests.compare(),
        )
        .await;
    }

    /// Waits until the cell's group has chosen the cell's id.
    async fn cell_id(&self) -> u64 {
        loop {
            match self.state(|state| state.id) {
                Ok(0) if self.is_leader() => {
                    let id = self.rng.lock().next_u64().max(1);
                    if self.command(Command::Found(id)).await.is_ok() {
                        continue;
                    }
                }
                Ok(0) | Err(_) => {}
                Ok(id) => return id,
            }
            sleep(ROLE_CHECK).await;
        }
    }

    fn is_leader(&self) -> bool {
        self.group.leader().as_ref() == Some(self.group.node())
    }

    /// Returns the current term, if this gateway leads it.
    fn led_term(&self) -> Option<u64> {
        let status = self.group.status()?;
        (status.leader.as_ref() == Some(self.group.node())).then_some(status.term)
    }

    /// Whether a majority confirms that no other gateway has been active since this one began `term`.
    #[purlin_macros::compiled_once]
    pub(crate) async fn still_leads(&self, term: u64) -> bool {
        self.group.linearizable(WITHIN, |_| ()).await.is_ok() && self.led_term() == Some(term)
    }

    async fn follow_role(self: &Arc<Self>) {
        let (mut following_since, mut known_recovery) = (Instant::now(), 0);
        loop {
            if self.is_leader() || self.group.leader().is_none() || !self.is_confirmed() {
                following_since = Instant::now();
            }
            // By then the active gateway has ended the epochs, if that was necessary.
            self.view.lock().is_continuous |= following_since.elapsed() > WITHIN;
            if self.is_leader()
                && let Some(term) = self.led_term()
                && self.still_leads(term).await
            {
                // A recovery may have lost writes, whose versions must not be used again.
                let recovery = self.catalogue.epoch(GROUP);
                self.view.lock().is_continuous &=
                    std::mem::replace(&mut known_recovery, recovery) == recovery;
                let is_new = self.state(|state| state.federation == 0).unwrap_or(false);
                self.view.lock().is_continuous |= is_new;
                tracing::info!(cell = self.config.name, "this node is the active gateway");
                let feeds = Arc::new(Feeds::new(term));
                *self.feeds.lock() = Some(Arc::clone(&feeds));
                let work = futures_util::future::join(feeds.run(self), self.perform_duties(&feeds));
                tokio::select! {
                    biased;
                    () = self.until_deposed(term) => {}
                    _ = Box::pin(work) => {}
                }
                *self.feeds.lock() = None;
                feeds.clear_gauges();
            }
            sleep(ROLE_CHECK).await;
        }
    }

    async fn until_deposed(&self, term: u64) {
        for check in 1_u64.. {
            sleep(ROLE_CHECK).await;
            // A leader without a majority may not learn of its successor.
            if !self.is_leader() || (check % 10 == 0 && !self.still_leads(term).await) {
                return;
            }
        }
    }

    fn active(&self) -> Option<Arc<Feeds>> {
        self.feeds.lock().clone()
    }

    fn federation(&self) -> Result<&Federation, CellError> {
        self.federation.get().ok_or_else(|| CellError::unavailable("the gateway is starting"))
    }

    /// Reads what this gateway has applied.
    pub(crate) fn state<T>(&self, read: impl FnOnce(&CellState) -> T) -> Result<T, CellError> {
        Ok(self.group.stale(read)?.value)
    }

    /// Calls `read` after each change of the cell's state, until it returns a value.
    pub(crate) async fn wait_for<T>(
        &self,
        mut read: impl FnMut(&CellState) -> Option<T>,
    ) -> Result<T, CellError> {
        loop {
            let result = self.group.stale(&mut read)?;
            if let Some(value) = result.value {
                return Ok(value);
            }
            self.group.applied_after(result.index).await?;
        }
    }

    pub(crate) async fn command(&self, command: Command) -> Result<u64, CellError> {
        self.group.command(&command, WITHIN).await?.reply
    }

    /// Returns the export `name`, if it now applies to `cell` in `direction`.
    pub(crate) fn export(
        &self,
        name: &str,
        cell: &str,
        direction: crate::Direction,
    ) -> Result<Export, CellError> {
        let (me, export) = (&self.config.name, self.state(|it| it.exports.get(name).cloned())?);
        match export.filter(|export| export.allows(cell, direction)) {
            Some(export) if export.is_paused => {
                Err(CellError::Unavailable(format!("{name} is paused in {me}")))
            }
            Some(export) => Ok(export),
            None => Err(CellError::NotFound(format!("{me} does not declare {name} for {cell}"))),
        }
    }

    /// Records the cause of an alarm, which ends unless it is recorded again.
    pub(crate) fn note(&self, code: &'static str, text: String) {
        let previous = self.problems.lock().insert(code, (Instant::now(), text.clone()));
        if previous.is_none_or(|(_, previous)| previous != text) {
            tracing::warn!(cell = self.config.name, "{text}");
        }
    }

    /// Leaves the federation, and first transfers the leadership of the global group.
    pub(crate) async fn leave(&self) {
        if let Some(federation) = self.federation.get() {
            federation.leave().await;
        }
    }

    pub(crate) fn close(&self) {
        *self.feeds.lock() = None;
        self.federation.get().iter().for_each(|it| it.rpc.transport().close());
    }
}
