//! Level 0: a node without a network.

use std::{path::PathBuf, sync::Arc, time::Duration};

#[cfg(feature = "cache")]
use purlin_cache::{Cache, CacheCapability, CacheConfig, CacheError, Caches};
use purlin_core::{Incarnation, NodeId};
use purlin_host::{
    Capability, Host, high_water,
    node::{Parts, Registration},
};
use purlin_process::{ProcessLimits, Processes, ShutdownReport};

use crate::{Config, DataDir, Environment, Sources, StartError, capabilities};

/// Collects the settings of a [`LocalNode`]. Created by [`LocalNode::builder`].
#[derive(Debug, Default)]
pub struct LocalBuilder {
    pub(crate) settings: Sources,
    pub(crate) has_data_dir: bool,
    pub(crate) environment: Option<Environment>,
    pub(crate) capabilities: Vec<Registration>,
}

impl LocalBuilder {
    /// Uses `config` as the base settings, including its data dir.
    ///
    /// Call this first: it discards earlier settings.
    #[must_use]
    pub fn config(self, config: &Config) -> Self {
        Self { settings: Sources::from_config(config), has_data_dir: true, ..self }
    }

    /// Sets the node name: 1 to 63 letters, digits and inner `-`.
    #[must_use]
    pub fn name(self, name: impl Into<String>) -> Self {
        self.set("node.name", name)
    }

    /// Sets the directory for durable state, such as the last incarnation. Without a data dir,
    /// nothing is persisted.
    #[must_use]
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.has_data_dir = true;
        // Only this setting can be invalid UTF-8. A config file cannot express such a path either.
        let dir = dir.into();
        self.set("node.data_dir", dir.to_string_lossy())
    }

    /// Sets any key of `purlin.toml`, as in `set("limits.message_bytes_max", "4MiB")`.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl Into<String>) -> Self {
        self.settings = self.settings.set(key, value, "NodeBuilder");
        self
    }

    /// Keeps jobs in the PostgreSQL database at `url`. Overrides `work.postgres_url_file`.
    #[cfg(feature = "postgres")]
    #[must_use]
    pub fn postgres_url(mut self, url: impl Into<String>) -> Self {
        self.settings.secrets.0.insert("work.postgres_url_file", url.into());
        self
    }

    /// Keeps events in the PostgreSQL database at `url`. Overrides `events.postgres_url_file`.
    #[cfg(all(feature = "events", feature = "postgres"))]
    #[must_use]
    pub fn events_url(mut self, url: impl Into<String>) -> Self {
        self.settings.secrets.0.insert("events.postgres_url_file", url.into());
        self
    }

    /// Drains the outbox of the PostgreSQL database at `url`. Overrides `work.outbox_url_file`.
    #[cfg(feature = "postgres")]
    #[must_use]
    pub fn outbox_url(mut self, url: impl Into<String>) -> Self {
        self.settings.secrets.0.insert("work.outbox_url_file", url.into());
        self
    }

    /// Adds a capability of your own; see [`host`](crate::host). Its keys become valid settings, and
    /// it starts after the built-in capabilities. It replaces an earlier value of the same type.
    #[must_use]
    pub fn capability(mut self, capability: impl Capability) -> Self {
        self.capabilities.push(Registration::new(capability));
        self
    }

    /// Sets the clock, random number generator, network and disk that the node uses exclusively.
    /// Defaults to [`Environment::system`]; a simulator passes its own.
    #[must_use]
    pub fn environment(mut self, environment: Environment) -> Self {
        self.environment = Some(environment);
        self
    }

    /// Starts the node. Opens no socket; must run inside a tokio runtime.
    ///
    /// # Errors
    /// [`StartError`] if the name is invalid or the data dir is unusable.
    pub async fn start(self) -> Result<LocalNode, StartError> {
        let config = self.load()?;
        let environment = self.environment.unwrap_or_else(Environment::system);
        let (data, id) = identity(&config, self.has_data_dir, &environment)?;
        let (data, Environment { clock, rng, .. }) = (data.map(Arc::new), environment);
        // A durable clock writes every few seconds. Of the built-in services, only caches use it.
        let uses_hlc = cfg!(feature = "cache") || !self.capabilities.is_empty();
        let limits = ProcessLimits { processes_max: config.limits.processes_max };
        let host = Host::new(Parts {
            settings: config.settings,
            hlc: high_water::clock(&id, data.as_ref().filter(|_| uses_hlc), &clock)?,
            processes: Processes::with_limits(id, Arc::clone(&clock), limits),
            capabilities: capabilities::of_node(false, self.capabilities),
            deferred: Vec::new(),
            clock,
            rng,
            data,
        });
        let host = host.map_err(StartError::of)?;
        host.prepare().map_err(StartError::of)?;
        host.start().await.map_err(StartError::of)?;
        Ok(LocalNode { host: Arc::new(host) })
    }

    /// Reads the settings, with the keys of the registered capabilities.
    pub(crate) fn load(&self) -> Result<Config, StartError> {
        let registered = || self.capabilities.iter().map(|it| it.declaration);
        let config = registered().fold(self.settings.clone(), Sources::declare).load()?;
        match config.capabilities.iter().find(|it| !registered().any(|other| other.is(it))) {
            Some(ignored) => {
                let text = "is in the configuration, but is not registered with the builder";
                Err(StartError::Capability { name: ignored.name, source: text.into() })
            }
            None => Ok(config),
        }
    }
}

/// Opens the data dir, if any, and builds the node id from the name and a new incarnation.
pub(crate) fn identity(
    config: &Config,
    has_data_dir: bool,
    environment: &Environment,
) -> Result<(Option<DataDir>, NodeId), StartError> {
    let open = || DataDir::open(Arc::clone(&environment.disk), &config.node.data_dir);
    let data = has_data_dir.then(open).transpose()?;
    let wall = environment.clock.wall();
    let incarnation = match &data {
        Some(data) => data.next_incarnation(wall)?,
        // Without a data dir, only the wall clock distinguishes incarnations.
        None => Incarnation::at_start(wall, None),
    };
    Ok((data, NodeId::new(config.node.name.clone(), incarnation)))
}

/// A standalone node without a network. It provides processes, supervisors, the local registry,
/// timers and, with their features, pub/sub, caches and jobs.
///
/// Use it in programs that may need a cluster later. The same code runs on a cluster `Node`,
/// and only the line that starts the node changes. This type has no methods that need a cluster, so
/// using a cluster feature is a compile error.
///
/// Clones refer to the same node. With a data dir, the last incarnation is persisted across
/// restarts.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), purlin::StartError> {
/// let node = purlin::LocalNode::builder().name("n1").start().await?;
/// assert_eq!(node.id().name.as_str(), "n1");
/// assert_eq!(node.processes().live(), 0);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct LocalNode {
    host: Arc<Host>,
}

impl LocalNode {
    /// Returns a builder with default settings.
    #[must_use]
    pub fn builder() -> LocalBuilder {
        LocalBuilder::default()
    }

    /// Returns the node's name and incarnation.
    #[must_use]
    pub fn id(&self) -> &NodeId {
        self.host.id()
    }

    /// Returns the service of the capability `C`, or `None` if the node does not have it.
    #[must_use]
    pub fn capability<C: Capability>(&self) -> Option<&C::Service> {
        self.host().get::<C>().ok()
    }

    /// Returns this node as its capabilities see it.
    #[must_use]
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Level 0: the named guards of this node.
    #[must_use]
    pub fn guards(&self) -> &purlin_guard::Guards {
        self.processes().guards()
    }

    /// Level 0: processes, their registry and their supervisors.
    #[must_use]
    pub fn processes(&self) -> &Processes {
        self.host.processes()
    }

    /// Publish and subscribe among the subscribers of this process.
    #[must_use]
    #[cfg(feature = "pubsub")]
    pub fn pubsub(&self) -> &purlin_pubsub::PubSub {
        self.capability::<purlin_pubsub::PubSubCapability>().expect("pub/sub starts with the node")
    }

    /// Closes all subscriptions, then stops all processes, newest first, waiting at most `within`;
    /// see [`Processes::shutdown`]. After this returns, the node no longer writes to the data dir.
    ///
    /// Before that, running jobs have `within` to finish. The rest run again after a restart.
    pub async fn shutdown(&self, within: Duration) -> ShutdownReport {
        self.host.leave(within).await;
        self.host.stop(within).await
    }
}

#[cfg(feature = "work")]
impl LocalNode {
    /// Durable jobs, queues and cron. The first call opens the store: in the data dir, in memory
    /// without one, or in the database of `work.postgres_url_file`.
    #[must_use]
    pub fn jobs(&self) -> &purlin_work::Work {
        self.capability::<purlin_work::WorkCapability>().expect("jobs start with the node").start()
    }

    /// Durable workflows and sagas. Returns the same handle as [`LocalNode::jobs`].
    #[must_use]
    pub fn workflows(&self) -> &purlin_work::Work {
        self.jobs()
    }
}

#[cfg(feature = "tables")]
impl LocalNode {
    /// The tables in the data dir, with indexes and serializable transactions.
    #[must_use]
    pub fn tables(&self) -> &purlin_tables::Tables {
        self.capability::<purlin_tables::TablesCapability>()
            .expect("they start with the node")
            .tables()
    }
}

#[cfg(feature = "cache")]
impl LocalNode {
    /// Returns the cache `name`, opening it if necessary. Every cache kind stores its entries in
    /// this process.
    ///
    /// # Errors
    /// As [`Caches::open`].
    pub fn cache<V: serde::Serialize + serde::de::DeserializeOwned>(
        &self,
        name: &str,
        config: CacheConfig,
    ) -> Result<Cache<V>, CacheError> {
        self.caches().open(name, config)
    }

    /// All caches of this process.
    #[must_use]
    pub fn caches(&self) -> &Caches {
        self.capability::<CacheCapability>().expect("caches start with the node")
    }
}
