//! The side of a [`Host`] that its node and the node's server use. It owns the order of start and
//! stop.
//!
//! A node calls `new`, `prepare`, `join` if it has a cluster, and `start`. Later it calls `leave`
//! unless it drains, and then `stop`.

mod registration;

use std::{
    any::TypeId,
    sync::{Arc, Once, OnceLock},
    time::Duration,
};

use futures_util::{FutureExt as _, future::join_all};
use parking_lot::Mutex;
use purlin_core::{Clock, Hlc, Rng, watch};
use purlin_process::{Processes, ShutdownReport};
use tokio::{runtime::Handle, time::timeout};

use self::registration::Running;
/// How long a node that stops waits for its peers to read its last messages. Longer than a round trip
/// between regions.
#[cfg(feature = "cluster")]
const FLUSH_WITHIN: Duration = Duration::from_millis(300);

pub use self::registration::{Declaration, Registration, config_of};
use crate::{
    Backup, BackupPart, BoxError, DataDir, Host, Reserved, StopPhase,
    config::Settings,
    restoring::{Restoring, exempt},
};

/// A scrape must succeed while a store is down. The gauges of its service are then stale.
const METRICS_WITHIN: Duration = Duration::from_millis(500);

/// What a host is made of.
#[derive(Debug)]
pub struct Parts {
    pub settings: Settings,
    pub clock: Arc<dyn Clock>,
    pub hlc: Arc<Hlc>,
    pub rng: Rng,
    pub processes: Processes,
    pub data: Option<Arc<DataDir>>,
    pub capabilities: Vec<Registration>,
    /// The names of the capabilities that start at their first use. Those of one list start together.
    /// Such a start must neither wait nor fail.
    pub deferred: Vec<&'static [&'static str]>,
}

/// A capability did not start.
#[derive(Debug)]
pub struct Failure {
    pub name: &'static str,
    pub source: BoxError,
}

/// How far a node has progressed towards stopping. It never goes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Running,
    /// A stop was requested, but all services still work.
    StopRequested,
    /// A drain or a shutdown has begun.
    Stopping,
    Stopped,
}

type Follower = Box<dyn Fn(&Settings) + Send>;

pub(crate) struct Shared {
    pub(crate) settings: Mutex<Arc<Settings>>,
    pub(crate) followers: Mutex<Vec<Follower>>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) hlc: Arc<Hlc>,
    pub(crate) rng: Mutex<Rng>,
    pub(crate) processes: Processes,
    pub(crate) restoring: Restoring,
    #[cfg(feature = "cluster")]
    pub(crate) transport: OnceLock<purlin_net::Transport>,
    #[cfg(feature = "cluster")]
    pub(crate) joined: OnceLock<Joined>,
    #[cfg(feature = "cluster")]
    discovery: Mutex<Vec<Box<dyn purlin_cluster::discovery::Discovery>>>,
    #[cfg(feature = "cluster")]
    wan: OnceLock<purlin_net::Transport>,
    /// In start order.
    pub(crate) slots: Vec<Slot>,
    /// The runtime on which deferred services start. Set when the start begins.
    runtime: OnceLock<Handle>,
    stage: watch::Sender<Stage>,
    /// The additional time that processes have to stop.
    stop_extension: Mutex<Duration>,
    /// Last, so that the directory stays locked until the services are dropped.
    pub(crate) data: Option<Arc<DataDir>>,
}

pub(crate) struct Slot {
    pub(crate) type_id: TypeId,
    registration: Registration,
    running: OnceLock<Box<dyn Running>>,
    /// Shared by the deferred capabilities that start together.
    deferred: Option<Arc<Once>>,
}

impl Slot {
    pub(crate) fn service(&self) -> Option<&dyn Running> {
        self.running.get().map(|service| &**service)
    }

    fn fail(&self, source: BoxError) -> Failure {
        Failure { name: self.registration.declaration.name, source }
    }

    #[purlin_macros::compiled_once]
    async fn start(&self, host: &Host) -> Result<(), Failure> {
        let pending = self.registration.pending.lock().take().expect("a capability starts once");
        let service = pending.start(host).await.map_err(|source| self.fail(source))?;
        self.running.get_or_init(|| service);
        Ok(())
    }
}

/// Keeps the order of `waiting`, except that a capability follows those that it names in `AFTER`.
fn in_start_order(mut waiting: Vec<Registration>) -> Result<Vec<Registration>, Failure> {
    let mut ordered: Vec<Registration> = Vec::new();
    while let Some(first) = waiting.first() {
        let is_waiting = |name: &&str| waiting.iter().any(|it| it.declaration.name == *name);
        let next = waiting.iter().position(|it| !it.declaration.after.iter().any(is_waiting));
        let Some(next) = next else {
            let source = format!("the lists AFTER of {waiting:?} contain a cycle").into();
            return Err(Failure { name: first.declaration.name, source });
        };
        let name = waiting[next].declaration.name;
        if ordered.iter().any(|it| it.declaration.name == name) {
            return Err(Failure { name, source: "two capabilities have this name".into() });
        }
        ordered.push(waiting.remove(next));
    }
    Ok(ordered)
}

#[doc(hidden)]
impl Host {
    pub fn new(parts: Parts) -> Result<Self, Failure> {
        let groups: Vec<_> = parts.deferred.iter().map(|it| (*it, Arc::new(Once::new()))).collect();
        let slot = |registration: Registration| {
            let Declaration { name, type_id, .. } = registration.declaration;
            let group = groups.iter().find(|(names, _)| names.contains(&name));
            let deferred = group.map(|(_, once)| Arc::clone(once));
            Slot { type_id: type_id(), registration, running: OnceLock::new(), deferred }
        };
        Ok(Self(Arc::new(Shared {
            slots: in_start_order(parts.capabilities)?.into_iter().map(slot).collect(),
            settings: Mutex::new(Arc::new(parts.settings)),
            followers: Mutex::default(),
            clock: parts.clock,
            hlc: parts.hlc,
            rng: Mutex::new(parts.rng),
            processes: parts.processes,
            restoring: Restoring::default(),
            #[cfg(feature = "cluster")]
            transport: OnceLock::new(),
            #[cfg(feature = "cluster")]
            joined: OnceLock::new(),
            #[cfg(feature = "cluster")]
            discovery: Mutex::default(),
            #[cfg(feature = "cluster")]
            wan: OnceLock::new(),
            runtime: OnceLock::new(),
            stage: watch::Sender::new(Stage::Running),
            stop_extension: Mutex::default(),
            data: parts.data,
        })))
    }

    pub fn prepare(&self) -> Result<(), Failure> {
        self.0.slots.iter().try_for_each(|slot| {
            let mut pending = slot.registration.pending.lock();
            let pending = pending.as_mut().expect("no capability starts before all are prepared");
            pending.prepare(self).map_err(|source| slot.fail(source))
        })
    }

    /// Starts all capabilities that are not deferred. In a simulation, their order determines the
    /// seed of each.
    #[purlin_macros::compiled_once]
    pub async fn start(&self) -> Result<(), Failure> {
        self.0.runtime.get_or_init(Handle::current);
        #[cfg(feature = "cluster")]
        self.follow_restores().map_err(|source| Failure { name: "restore", source })?;
        #[cfg(feature = "cluster")]
        Box::pin(self.check_disk())
            .await
            .map_err(|why| Failure { name: "restore", source: why.into() })?;
        for slot in &self.0.slots {
            if slot.deferred.is_none() {
                slot.start(self).await?;
            }
        }
        Ok(())
    }

    /// Works on any thread.
    #[cold]
    pub(crate) fn start_deferred<'a>(&self, slot: &'a Slot) -> Option<&'a dyn Running> {
        let (group, runtime) = slot.deferred.as_ref().zip(self.0.runtime.get())?;
        group.call_once(|| {
            let _runtime = runtime.enter();
            let is_in_group =
                |it: &&Slot| it.deferred.as_ref().is_some_and(|it| Arc::ptr_eq(it, group));
            for slot in self.0.slots.iter().filter(is_in_group) {
                let started =
                    slot.start(self).now_or_never().expect("a deferred start never waits");
                started
                    .expect("a deferred service uses no disk, and its method names are reserved");
            }
        });
        slot.service()
    }

    /// Passes changed settings to their followers.
    pub fn set_settings(&self, settings: &Settings) {
        let followers = self.0.followers.lock();
        *self.0.settings.lock() = Arc::new(settings.clone());
        followers.iter().for_each(|apply| apply(settings));
    }

    #[must_use]
    pub fn stage(&self) -> Stage {
        *self.0.stage.borrow()
    }

    pub fn advance_to(&self, next: Stage) {
        self.0.stage.send_modify(|stage| *stage = next.max(*stage));
    }

    pub fn reached(&self, target: Stage) -> impl Future<Output = ()> + Send + use<> {
        let mut stage = self.0.stage.subscribe();
        // Fails only if the node was dropped, which also stops it.
        async move { drop(stage.wait_for(|stage| *stage >= target).await) }
    }

    /// Gives the processes at least `by` more time to stop. Call it in [`StopPhase::Left`].
    pub fn extend_stop(&self, by: Duration) {
        let mut extension = self.0.stop_extension.lock();
        *extension = by.max(*extension);
    }

    /// Begins a shutdown without a drain.
    pub async fn leave(&self, grace: Duration) {
        self.advance_to(Stage::Stopping);
        self.run_phase(StopPhase::Leaving(grace)).await;
    }

    /// Stops all processes and services, and closes the network and the data dir. The processes have
    /// `within` to stop.
    #[purlin_macros::compiled_once]
    pub async fn stop(&self, within: Duration) -> ShutdownReport {
        self.run_phase(StopPhase::Left).await;
        let within = within.saturating_add(*self.0.stop_extension.lock());
        // Poll the services second, so that the processes are already marked as shutting down.
        let (report, ()) =
            tokio::join!(self.processes().shutdown(within), self.run_phase(StopPhase::Processes));
        self.run_phase(StopPhase::Services).await;
        #[cfg(feature = "cluster")]
        if let (Ok(cluster), Ok(transport)) = (self.cluster(), self.transport()) {
            transport.flush(FLUSH_WITHIN).await;
            cluster.stop().await;
            transport.close();
            transport.closed().await;
        }
        // Storage closes last, because other components may write while they stop.
        self.run_phase(StopPhase::Storage).await;
        if let Some(data) = self.0.data.clone() {
            data.close().await;
        }
        report
    }

    async fn run_phase(&self, phase: StopPhase) {
        for slot in self.0.slots.iter().rev() {
            if let Some(service) = slot.service() {
                service.stop(self, phase).await;
            }
        }
    }

    #[must_use]
    pub fn has_started(&self, name: &str) -> bool {
        self.services().any(|(started, _)| started == name)
    }

    /// Lists all capabilities in start order, including those that have not started.
    pub fn declarations(&self) -> impl Iterator<Item = &Declaration> {
        self.0.slots.iter().map(|slot| &slot.registration.declaration)
    }

    /// Lists what the node's capabilities reserve.
    pub fn reserved(&self) -> impl Iterator<Item = &'static Reserved> {
        self.declarations().flat_map(|it| it.reserved)
    }

    #[must_use]
    pub fn backup_parts(&self) -> Vec<(&'static str, &dyn BackupPart)> {
        let parts = self.services().filter_map(|(name, service)| match service.backup() {
            Backup::Part(part) => Some((name, part)),
            Backup::Nothing(_) | Backup::Records => None,
        });
        parts.collect()
    }

    pub async fn refresh_metrics(&self) {
        let each = self.services().map(|(_, it)| timeout(METRICS_WITHIN, it.refresh_metrics(self)));
        exempt(join_all(each.collect::<Vec<_>>())).await;
    }

    /// Returns the record of an unfinished restore.
    #[must_use]
    pub fn restoring(&self) -> &Restoring {
        &self.0.restoring
    }

    /// Lists the started services in start order, each with its name.
    pub(crate) fn services(&self) -> std::vec::IntoIter<(&'static str, &dyn Running)> {
        let slots = self.0.slots.iter();
        let started =
            slots.filter_map(|it| Some((it.registration.declaration.name, it.service()?)));
        started.collect::<Vec<_>>().into_iter()
    }
}

/// The parts of a cluster node that exist once its membership runs.
#[cfg(feature = "cluster")]
#[derive(Debug)]
pub struct Joined {
    pub rpc: purlin_cluster::MembersRpc,
    pub remote: purlin_cluster::Remote,
    /// The URL at which a program on this machine reaches the node's HTTP API.
    pub http_url: Option<String>,
}

#[cfg(feature = "cluster")]
#[doc(hidden)]
impl Host {
    /// Makes this host a cluster node, and passes the grants of all methods to the member policy.
    pub fn listen(&self, transport: &purlin_net::Transport) -> Result<(), Failure> {
        for slot in &self.0.slots {
            for &(method, grant) in slot.registration.declaration.methods {
                if !transport.authorizer().declare(method, grant.action(method)) {
                    return Err(
                        slot.fail(format!("the method {method} already has another grant").into())
                    );
                }
            }
        }
        for method in crate::restoring::METHODS {
            if !transport.authorizer().declare(method, crate::Grant::Operations.action(method)) {
                let source = format!("the method {method} already has another grant").into();
                return Err(Failure { name: "restore", source });
            }
        }
        self.0.transport.get_or_init(|| transport.clone());
        Ok(())
    }

    pub fn join(&self, joined: Joined) {
        self.0.joined.get_or_init(|| joined);
    }

    /// The transport of a gateway to other cells, into which experiments inject faults.
    #[must_use]
    pub fn wan(&self) -> &OnceLock<purlin_net::Transport> {
        &self.0.wan
    }

    /// The sources of addresses for the membership. A capability adds to them in `prepare`.
    #[must_use]
    pub fn discovery(&self) -> &Mutex<Vec<Box<dyn purlin_cluster::discovery::Discovery>>> {
        &self.0.discovery
    }

    #[must_use]
    pub fn http_url(&self) -> Option<String> {
        self.0.joined.get()?.http_url.clone()
    }

    /// Adds the facts of all started services to `node`.
    #[purlin_macros::compiled_once]
    pub async fn facts(
        &self,
        node: Box<crate::measure::NodeFacts>,
        is_collector: bool,
    ) -> Box<crate::measure::NodeFacts> {
        /// Longer than an election, which a service may have to wait for.
        const WITHIN: Duration = Duration::from_secs(5);

        let mut facts = crate::Facts { node, is_collector };
        for (name, service) in self.services() {
            if timeout(WITHIN, exempt(service.facts(self, &mut facts))).await.is_err() {
                tracing::warn!(capability = name, "timed out collecting facts for a review");
            }
        }
        facts.node
    }
}
