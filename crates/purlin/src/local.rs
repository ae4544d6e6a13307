//! Level 0: a node without a network.

use std::{path::PathBuf, sync::Arc, time::Duration};

#[cfg(feature = "cache")]
use purlin_cache::{Cache, CacheConfig, CacheError, Caches};
use purlin_core::{Incarnation, NodeId};
use purlin_process::{ProcessLimits, Processes, ShutdownReport};
#[cfg(feature = "pubsub")]
use purlin_pubsub::PubSub;
#[cfg(feature = "postgres")]
use purlin_work::store::DatabaseUrl;

use crate::{Config, DataDir, Environment, Sources, StartError};

/// Collects the settings of a [`LocalNode`]. Created by [`LocalNode::builder`].
#[derive(Debug, Default)]
pub struct LocalBuilder {
    pub(crate) settings: Sources,
    pub(crate) has_data_dir: bool,
    pub(crate) environment: Option<Environment>,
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
        self.settings.database_urls.insert("work.postgres_url_file", DatabaseUrl::new(url));
        self
    }

    /// Drains the outbox of the PostgreSQL database at `url`. Overrides `work.outbox_url_file`.
    #[cfg(feature = "postgres")]
    #[must_use]
    pub fn outbox_url(mut self, url: impl Into<String>) -> Self {
        self.settings.database_urls.insert("work.outbox_url_file", DatabaseUrl::new(url));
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
    // Async like the cluster node's `start`, so that moving to a cluster changes only the builder
    // call.
    #[expect(clippy::unused_async, reason = "matches the signature of NodeBuilder::start")]
    pub async fn start(self) -> Result<LocalNode, StartError> {
        let config = self.settings.load()?;
        let environment = self.environment.unwrap_or_else(Environment::system);
        let (data, id) = identity(&config, self.has_data_dir, &environment)?;
        let data = data.map(Arc::new);
        let clock = environment.clock;
        let limits = ProcessLimits { processes_max: config.limits.processes_max };
        #[cfg(any(feature = "cache", feature = "work"))]
        let mut rng = environment.rng;
        #[cfg(feature = "pubsub")]
        let pubsub = PubSub::on_one_node(id.clone(), config.limits.pubsub(), Arc::clone(&clock));
        Ok(LocalNode {
            #[cfg(feature = "cache")]
            caches: {
                let hlc = crate::high_water::clock(&id, data.as_ref(), &clock)?;
                Caches::on_one_node(id.clone(), hlc, Arc::clone(&clock), rng.fork())
            },
            #[cfg(feature = "work")]
            jobs: {
                let dependencies = crate::jobs::Dependencies {
                    node: id.clone(),
                    clock: Arc::clone(&clock),
                    rng: rng.fork(),
                    data: data.clone(),
                    #[cfg(feature = "coordination")]
                    group: None,
                    #[cfg(feature = "work-external")]
                    pubsub: pubsub.clone(),
                    #[cfg(feature = "work-external")]
                    url: None,
                };
                let config = config.without_raft()?;
                let loaded = crate::jobs::load(&config, data.as_deref())?;
                crate::jobs::JobService::new(&config, *loaded, dependencies)?
            },
            #[cfg(feature = "pubsub")]
            pubsub,
            processes: Processes::with_limits(id, clock, limits),
            data,
        })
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
    processes: Processes,
    #[cfg(feature = "pubsub")]
    pubsub: PubSub,
    #[cfg(feature = "cache")]
    caches: Caches,
    #[cfg(feature = "work")]
    jobs: Arc<crate::jobs::JobService>,
    data: Option<Arc<DataDir>>,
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
        self.processes.node()
    }

    /// Level 0: the named guards of this node.
    #[must_use]
    pub fn guards(&self) -> &purlin_guard::Guards {
        self.processes.guards()
    }

    /// Level 0: processes, their registry and their supervisors.
    #[must_use]
    pub fn processes(&self) -> &Processes {
        &self.processes
    }

    /// Publish and subscribe among the subscribers of this process.
    #[must_use]
    #[cfg(feature = "pubsub")]
    pub fn pubsub(&self) -> &PubSub {
        &self.pubsub
    }

    /// Closes all subscriptions, then stops all processes, newest first, waiting at most `within`;
    /// see [`Processes::shutdown`]. After this returns, the node no longer writes to the data dir.
    ///
    /// Before that, running jobs have `within` to finish. The rest run again after a restart.
    pub async fn shutdown(&self, within: Duration) -> ShutdownReport {
        #[cfg(feature = "work")]
        self.jobs.drain(within).await;
        #[cfg(feature = "pubsub")]
        self.pubsub.shut_down();
        let report = self.processes.shutdown(within).await;
        #[cfg(feature = "work")]
        self.jobs.stop().await;
        if let Some(data) = &self.data {
            Arc::clone(data).close().await;
        }
        report
    }
}

#[cfg(feature = "work")]
impl LocalNode {
    /// Durable jobs, queues and cron. The first call opens the store: in the data dir, in memory
    /// without one, or in the database of `work.postgres_url_file`.
    #[must_use]
    pub fn jobs(&self) -> &purlin_work::Work {
        self.jobs.start()
    }

    /// Durable workflows and sagas. Returns the same handle as [`LocalNode::jobs`].
    #[must_use]
    pub fn workflows(&self) -> &purlin_work::Work {
        self.jobs()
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
        &self.caches
    }
}
