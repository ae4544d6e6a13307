//! The optional services of a node, and the order in which they start and stop.
//!
//! Each service has a file with its start function and its accessors. This file lists them all.

#![cfg_attr(
    not(all(feature = "programs", feature = "coordination")),
    allow(unused, clippy::unused_async, reason = "each feature uses a part of this file")
)]

use std::{net::SocketAddr, sync::OnceLock, time::Duration};

use purlin_core::Rng;
use purlin_process::ShutdownReport;

use super::Node;
use crate::StartError;

/// How long processes may take to stop after the node has left. No caller waits for them by then.
const PROCESS_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A service whose start can wait for its first use; see
/// [`NodeBuilder::services`](super::NodeBuilder::services).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Service {
    /// [`Node::crdt`] and [`Node::ephemeral`].
    #[cfg(feature = "data")]
    Data,
    /// [`Node::flags`].
    #[cfg(feature = "flags")]
    Flags,
    /// [`Node::cache`].
    #[cfg(feature = "cache")]
    Cache,
    /// [`Node::registry`], [`Node::groups`] and [`Node::presence`].
    #[cfg(feature = "names")]
    Names,
    /// [`Node::supervisor`], [`Node::singleton`] and programs.
    #[cfg(feature = "supervisor")]
    Supervisor,
}

/// The builder's settings for services that have no configuration key.
#[derive(Debug, Default)]
pub(super) struct ServiceOptions {
    /// The services that start with the node; `None` selects all.
    pub(super) selected: Option<Vec<Service>>,
    pub(super) http_addr: Option<SocketAddr>,
    pub(super) memory_high: Option<u64>,
    #[cfg(feature = "review")]
    pub(super) has_custom_discovery: bool,
    /// The backlog limit in bytes of each channel, by channel id.
    #[cfg(feature = "review")]
    pub(super) backlog_limits: Vec<usize>,
}

/// The services of a node. A cell is empty until its service has started.
#[derive(Default)]
pub(super) struct Services {
    pub(super) options: ServiceOptions,
    #[cfg(feature = "discovery")]
    pub(super) registrations: super::discovery::Registrations,
    #[cfg(feature = "chaos")]
    pub(super) chaos: OnceLock<purlin_chaos::Chaos>,
    #[cfg(feature = "pubsub")]
    pub(super) pubsub: OnceLock<purlin_pubsub::PubSub>,
    #[cfg(feature = "data")]
    pub(super) replica_sets: super::replicas::StartedSets,
    #[cfg(feature = "data")]
    pub(super) data: OnceLock<super::data::DataSets>,
    #[cfg(feature = "data")]
    pub(super) access: OnceLock<Result<purlin_replica::ReplicaSet, String>>,
    #[cfg(feature = "data")]
    pub(super) access_alarm: OnceLock<purlin_core::watch::Sender<Option<(String, bool)>>>,
    #[cfg(feature = "flags")]
    pub(super) flags: OnceLock<purlin_replica::Flags>,
    #[cfg(feature = "cache")]
    pub(super) caches: OnceLock<purlin_cache::Caches>,
    #[cfg(feature = "names")]
    pub(super) names: OnceLock<purlin_names::Dist>,
    #[cfg(feature = "supervisor")]
    pub(super) supervisors: OnceLock<purlin_supervisor::Supervisors>,
    #[cfg(feature = "programs")]
    pub(super) programs: OnceLock<purlin_programs::Programs>,
    #[cfg(feature = "coordination")]
    pub(super) consensus: OnceLock<super::coordination::Consensus>,
    #[cfg(feature = "health")]
    pub(super) health: OnceLock<purlin_health::Health>,
    #[cfg(feature = "review")]
    pub(super) review: OnceLock<super::review::State>,
    #[cfg(feature = "work")]
    pub(super) jobs: OnceLock<std::sync::Arc<crate::jobs::JobService>>,
}

impl Services {
    #[allow(clippy::needless_update, reason = "the other fields depend on features")]
    pub(super) fn new(options: ServiceOptions) -> Self {
        Self { options, ..Self::default() }
    }
}

type StartFn<T> = fn(&Node) -> Result<T, StartError>;

impl Node {
    /// Whether `service` has started on this node. Does not start it.
    #[must_use]
    pub fn has_started(&self, service: Service) -> bool {
        let services = &self.inner.services;
        match service {
            #[cfg(feature = "data")]
            Service::Data => services.data.get().is_some(),
            #[cfg(feature = "flags")]
            Service::Flags => services.flags.get().is_some(),
            #[cfg(feature = "cache")]
            Service::Cache => services.caches.get().is_some(),
            #[cfg(feature = "names")]
            Service::Names => services.names.get().is_some(),
            #[cfg(feature = "supervisor")]
            Service::Supervisor => services.supervisors.get().is_some(),
        }
    }

    /// Starts the selected services, and those whose start can fail: an accessor cannot return a
    /// disk error. The order determines each service's random seed in a simulation.
    pub(super) async fn start_services(&self) -> Result<(), StartError> {
        let services = &self.inner.services;
        let selected = services.options.selected.as_ref();
        let wants = |service| selected.is_none_or(|selected| selected.contains(&service));
        let is_durable = self.data_dir().is_some();
        #[cfg(feature = "health")]
        super::health::start(self);
        #[cfg(feature = "flags")]
        self.start_if(wants(Service::Flags) || is_durable, &services.flags, super::flags::start)?;
        #[cfg(feature = "data")]
        self.start_if(wants(Service::Data) || is_durable, &services.data, super::data::start)?;
        #[cfg(feature = "cache")]
        self.start_if(wants(Service::Cache), &services.caches, super::cache::start)?;
        #[cfg(feature = "names")]
        self.start_if(wants(Service::Names), &services.names, super::names::start)?;
        #[cfg(feature = "supervisor")]
        self.start_if(
            wants(Service::Supervisor) || is_durable || self.config().runs_programs(),
            &services.supervisors,
            super::supervisor::start,
        )?;
        #[cfg(feature = "coordination")]
        super::coordination::start(self).await?;
        #[cfg(feature = "programs")]
        if let Some(supervisors) = services.supervisors.get() {
            super::programs::start(self, supervisors)?;
        }
        #[cfg(feature = "review")]
        super::review::start(self)?;
        Ok(())
    }

    /// Returns the service in `cell`, starting it if necessary. Works on any thread.
    pub(super) fn on_first_use<'a, T>(&self, cell: &'a OnceLock<T>, start: StartFn<T>) -> &'a T {
        cell.get_or_init(|| {
            let _runtime = self.inner.runtime.enter();
            start(self).expect("a deferred service uses no disk, and its method names are reserved")
        })
    }

    pub(super) fn fork_rng(&self) -> Rng {
        self.inner.rng.lock().fork()
    }

    /// Stops all processes and services and closes all connections. Runs after the node has left.
    pub(super) async fn stop_services(&self) {
        #[cfg(feature = "discovery")]
        self.inner.services.registrations.withdraw().await;
        // Close subscriptions so that subscribers do not wait forever.
        #[cfg(feature = "pubsub")]
        self.pubsub().shut_down();
        let ShutdownReport { killed, stuck, .. } = self.stop_processes().await;
        if killed + stuck > 0 {
            tracing::warn!(killed, stuck, "some processes did not stop in time");
        }
        #[cfg(feature = "work")]
        self.job_service().stop().await;
        #[cfg(feature = "coordination")]
        super::coordination::stop(self).await;
        self.cluster().stop().await;
        self.transport().close();
        self.transport().closed().await;
        // Storage closes last, because other components may write while they stop.
        #[cfg(feature = "data")]
        super::replicas::close(self).await;
        if let Some(data) = self.data_dir().cloned() {
            data.close().await;
        }
    }

    fn start_if<T>(
        &self,
        is_needed: bool,
        cell: &OnceLock<T>,
        start: StartFn<T>,
    ) -> Result<(), StartError> {
        if is_needed {
            let service = start(self)?;
            cell.get_or_init(|| service);
        }
        Ok(())
    }

    async fn stop_processes(&self) -> ShutdownReport {
        #[cfg(feature = "programs")]
        if let Some(programs) = self.inner.services.programs.get() {
            return super::programs::stop(self, programs, PROCESS_STOP_TIMEOUT).await;
        }
        self.processes().shutdown(PROCESS_STOP_TIMEOUT).await
    }
}
