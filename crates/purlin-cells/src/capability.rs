//! Cells as a capability of a node. Without `cells.name` it does nothing.

pub(crate) mod backup;

use std::sync::{Arc, Weak, atomic::AtomicUsize};

use bytes::Bytes;
use purlin_cluster::MembersRpc;
use purlin_coordination::CoordinationCapability;
use purlin_events::EventsCapability;
use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, GroupMembers, Host, Metric, Objection,
    Reserved, Service, StopPhase,
    config::{KeySpec, Problem, Settings},
};
use purlin_net::{GossipKeys, Rejection, ServiceId, TlsIdentity, rpc::ServeError};
use purlin_replica::{FlagsCapability, ReplicaConfig, ReplicaSets};
use tokio::task::AbortHandle;

use crate::{
    CellError, Cells, CellsSection,
    cells::Inner,
    config,
    gateway::{GROUP, Gateway},
    known_gateways::KnownGateways,
    methods::Methods,
    wire::{self, FAILED_LINKS, INVOKE, MANAGE, MISSED, PING, Request, TAKEOVER, USE},
};

/// The service id of the CRDTs that can be exported.
const SHARED: ServiceId = ServiceId(14);
/// A gateway reads all keys of the set when it compares them.
const SHARED_KEYS_MAX: usize = 200_000;

/// The capability whose service is [`CellsService`].
#[derive(Debug, Default)]
pub struct CellsCapability {
    identity: Option<(TlsIdentity, GossipKeys)>,
}

impl CellsCapability {
    /// Gives a gateway its identity in the federation, instead of `cells.ca` and the other files.
    #[must_use]
    pub fn with_identity(tls: TlsIdentity, gossip: GossipKeys) -> Self {
        Self { identity: Some((tls, gossip)) }
    }
}

/// One node's part in its cell.
#[derive(Debug)]
pub struct CellsService {
    cells: Cells,
    gateway: Option<(Arc<Gateway>, AbortHandle)>,
    backup: backup::Part,
}

impl Capability for CellsCapability {
    const NAME: &str = "cells";
    const KEYS: &[KeySpec] = config::KEYS;
    const METRICS: &[Metric] = &[
        Metric::gauge(
            "purlin_cells_active_gateway",
            "",
            "1 if this gateway is the active one of its cell",
        ),
        Metric::gauge(
            "purlin_cells_lag_seconds",
            "export, cell",
            "Time since this cell had all data of an export from another cell",
        ),
        Metric::counter(
            "purlin_cells_sent_bytes_total",
            "export, cell",
            "Bytes of an export sent to another cell, after compression",
        ),
        Metric::counter(
            "purlin_cells_missed_messages_total",
            "export, cell",
            "Messages of another cell that were not published here",
        ),
    ];
    const METHODS: &[(&str, Grant)] = &[
        (USE.name(), Grant::Coordination),
        (MANAGE.name(), Grant::Operations),
        // These three handlers check their caller.
        (INVOKE.name(), Grant::Member),
        (MISSED.name(), Grant::Member),
        (TAKEOVER.name(), Grant::Member),
        (PING.name(), Grant::Member),
        (FAILED_LINKS.name(), Grant::Member),
    ];
    const AFTER: &[&str] =
        &[CoordinationCapability::NAME, FlagsCapability::NAME, EventsCapability::NAME];
    const RESERVED: &[Reserved] = &[Reserved::Groups(GROUP, GroupMembers::Operator)];

    type Config = Option<CellsSection>;
    type Service = CellsService;

    fn configure(settings: &Settings, problems: &mut Vec<Problem>) -> Self::Config {
        CellsSection::read(settings, problems)
    }

    fn check(settings: &Settings, config: &Self::Config) -> Vec<Problem> {
        let node = config::node_name(settings);
        let gateway = config.iter().filter(|config| config.is_gateway(node));
        gateway.filter_map(|config| config.identity(settings, node).err()).collect()
    }

    fn prepare(&mut self, host: &Host, config: &Self::Config) -> Result<(), BoxError> {
        let node = host.id().name.as_str();
        if let Some(config) =
            config.as_ref().filter(|it| it.is_gateway(node) && self.identity.is_none())
        {
            self.identity =
                Some(config.identity(&host.settings(), node).map_err(|it| it.to_string())?);
        }
        Ok(())
    }

    async fn start(self, host: &Host, config: Self::Config) -> Result<CellsService, BoxError> {
        let Some(config) = config.map(Arc::new) else { return Ok(CellsService::new(None, None)) };
        if let Some(events) = host.started::<EventsCapability>() {
            events.store().protect_copies(crate::export::MIRROR_MARK);
        }
        let mut shared = ReplicaSets::durable(host, ReplicaConfig::new(SHARED, "cells"));
        shared.keys_max = SHARED_KEYS_MAX;
        let (shared, methods) =
            (ReplicaSets::start_following(host, shared)?, Arc::<Methods>::default());
        shared.close_during_restores(host, backup::CRDTS);
        let (rpc, mut gateway) = (host.rpc()?.clone(), None);
        let gateways = KnownGateways::new(host, &config);
        serve_invocations(&rpc, gateways.clone(), &methods)?;
        crate::feed::serve_notices(&rpc, gateways.clone(), host.downgrade())?;
        if let Some(identity) = self.identity.filter(|_| config.is_gateway(host.id().name.as_str()))
        {
            let service = host.get::<CoordinationCapability>()?;
            let (raft, catalogue) =
                service.raft().zip(service.catalogue()).ok_or("a gateway needs raft.voters")?;
            let group = raft.group(GROUP, &config.gateways.iter().cloned().collect()).await?;
            let parts = (shared.clone(), Arc::clone(&methods));
            let started = Arc::new(Gateway::new(
                host,
                Arc::clone(&config),
                (rpc.clone(), raft.clone(), group, catalogue.clone()),
                parts,
            ));
            catalogue.set_global(Arc::<Gateway>::downgrade(&started));
            serve_requests(&rpc, &Arc::downgrade(&started))?;
            let task = tokio::spawn(Arc::clone(&started).run(identity)).abort_handle();
            gateway = Some((started, task));
        }
        let inner = Inner {
            gateway: gateway.as_ref().map(|(it, _)| Arc::downgrade(it)).unwrap_or_default(),
            preferred: AtomicUsize::new(0),
            restoring: host.restoring().clone(),
            runtime: tokio::runtime::Handle::current(),
            config,
            gateways,
            rpc,
            shared,
            methods,
        };
        Ok(CellsService::new(Some(inner), gateway))
    }
}

fn stopped() -> Rejection {
    Rejection::here("the node has stopped")
}

fn serve_invocations(
    rpc: &MembersRpc,
    gateways: KnownGateways,
    methods: &Arc<Methods>,
) -> Result<(), ServeError> {
    let methods = Arc::downgrade(methods);
    rpc.serve(INVOKE, move |context, body: Bytes| {
        let (gateways, methods) = (gateways.clone(), methods.upgrade());
        async move {
            let is_gateway = gateways.contains(&context.from.name).await;
            let call = wire::decode(&body).ok().filter(|_| is_gateway);
            let call = call.ok_or_else(|| {
                Rejection::new("this node's cells.gateways does not list the caller")
            })?;
            Ok(wire::seal(&methods.ok_or_else(stopped)?.invoke(&call).await))
        }
    })
}

fn serve_requests(rpc: &MembersRpc, gateway: &Weak<Gateway>) -> Result<(), ServeError> {
    for (method, may_manage) in [(USE, false), (MANAGE, true)] {
        let gateway = Weak::clone(gateway);
        rpc.serve(method, move |context, body: Bytes| {
            let gateway = gateway.upgrade();
            async move {
                let gateway = gateway.ok_or_else(stopped)?;
                let deadline = gateway.deadline(&context);
                Ok(wire::seal(&match wire::decode::<Request>(&body) {
                    Ok(request) if may_manage || !request.is_management() => {
                        gateway.answer(context.from.name, request, deadline).await
                    }
                    Ok(_) => {
                        Some(Err(CellError::Invalid(format!("use the method {}", MANAGE.name()))))
                    }
                    Err(error) => Some(Err(error)),
                }))
            }
        })?;
    }
    let gateway = Weak::clone(gateway);
    rpc.serve(FAILED_LINKS, move |_, ()| {
        std::future::ready(Ok(gateway.upgrade().and_then(|it| it.failed_links())))
    })?;
    rpc.serve(PING, async |_, ()| Ok(()))
}

impl CellsService {
    fn new(inner: Option<Inner>, gateway: Option<(Arc<Gateway>, AbortHandle)>) -> Self {
        let cells = Cells::new(inner);
        Self { backup: backup::Part::new(&cells), cells, gateway }
    }

    /// Returns the handle.
    #[must_use]
    pub fn cells(&self) -> &Cells {
        &self.cells
    }

    fn gateway(&self) -> Option<&Gateway> {
        self.gateway.as_ref().map(|(gateway, _)| &**gateway)
    }
}

impl Service for CellsService {
    async fn stop(&self, _: &Host, phase: StopPhase) {
        if phase != StopPhase::Services {
            return;
        }
        self.cells.inner.iter().for_each(|inner| inner.methods.clear());
        if let Some((gateway, task)) = &self.gateway {
            task.abort();
            Box::pin(gateway.leave()).await;
        }
    }

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        let Some(gateway) = self.gateway() else { return Ok(()) };
        gateway.may_drain().await
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Part(&self.backup)
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        let Some(gateway) = self.gateway() else {
            let Some(inner) = &self.cells.inner else { return Vec::new() };
            return Vec::from_iter(Box::pin(inner.alarm()).await);
        };
        Box::pin(gateway.alarms()).await
    }

    async fn facts(&self, _: &Host, facts: &mut Facts) {
        if let Some((of_cell, (bytes, limit))) = self.gateway().and_then(Gateway::facts) {
            facts.used("cells");
            facts.limit("the tenants of this cell", bytes, limit);
            facts.node.cells = Some(of_cell);
        }
    }

    async fn refresh_metrics(&self, _: &Host) {
        self.gateway().into_iter().for_each(Gateway::refresh_metrics);
    }
}

impl Drop for CellsService {
    fn drop(&mut self) {
        if let Some((gateway, task)) = &self.gateway {
            task.abort();
            gateway.close();
        }
    }
}
