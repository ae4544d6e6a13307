//! The handle that opens a node's caches and starts their background tasks.

use std::{
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use purlin_cluster::{Cluster, DrainHook, MemberCallError, MembersRpc, Selector, Stage};
use purlin_core::{Clock, Deadline, Hlc, NodeId, Rng};
use purlin_host::Alarm;
use purlin_net::rpc::ServeError;
use purlin_replica::{
    ReplicaSet,
    follower::{FollowerTask, Origins},
};
use serde::{Serialize, de::DeserializeOwned};

pub use crate::registry::CACHES_MAX;
use crate::{
    cache::{Cache, RawCache},
    config::CacheConfig,
    error::CacheError,
    node::{ClusterServices, Node, is_silent},
    poll, rebalance,
    registry::{Opener, Registry, check_name},
    service::serve,
    stats::CacheStats,
    wire,
};

/// All caches of a node. Cheap to clone.
#[derive(Clone)]
pub struct Caches {
    inner: Arc<Registry>,
}

impl fmt::Debug for Caches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.inner.open.read().keys()).finish()
    }
}

impl Caches {
    /// Whether a cache with near copies was opened, so that this node polls every member.
    pub(crate) fn polls_members(&self) -> bool {
        self.inner.node.invalidator.shortest_lease().is_some()
    }

    pub(crate) fn current_alarms(&self) -> Vec<Alarm> {
        let Some(services) = self.inner.node.services() else { return Vec::new() };
        let view = services.cluster.view();
        let mut silent = view.members.iter().filter(|member| is_silent(member));
        let near = silent.next().filter(|_| self.polls_members()).map(|member| {
            let name = member.name();
            let others = match silent.count() {
                0 => String::new(),
                more => format!(" (and {more} more)"),
            };
            let text = format!(
                "near caches keep entries only for their lease, because {name}{others} is down and \
                 may still write: restart it, or run `purlin forget {name}` if it has stopped"
            );
            Alarm::warning("near_cache", text)
        });
        let differing = self.inner.with_other_layouts();
        let layout = (!differing.is_empty()).then(|| {
            let text = format!(
                "another node uses another kind or number of replicas for the cache {}, so each \
                 write is sent to all nodes: finish the deploy, or give the caches different names",
                differing.join(", ")
            );
            Alarm::warning("cache_kind", text)
        });
        near.into_iter().chain(layout).collect()
    }

    /// Creates the caches of a node without a cluster. Every kind is stored locally, so the same
    /// program can later run in a cluster.
    #[must_use]
    pub fn on_one_node(me: NodeId, hlc: Arc<Hlc>, clock: Arc<dyn Clock>, rng: Rng) -> Self {
        let node = Node::new(me, None, hlc, clock, rng);
        node.host_alone();
        Self { inner: Registry::new(node) }
    }

    /// Starts the caches of a member of `cluster`. `state` is a replica set dedicated to replicated
    /// caches. Call this once per node, inside its runtime and before the node is announced to
    /// others.
    ///
    /// # Errors
    /// [`ServeError`] if caches were already started on the same `rpc`.
    pub fn start(
        cluster: Cluster,
        rpc: MembersRpc,
        state: ReplicaSet,
        hlc: Arc<Hlc>,
        clock: Arc<dyn Clock>,
        rng: Rng,
    ) -> Result<Self, ServeError> {
        let me = cluster.node().clone();
        let follower = FollowerTask::new(&state, &cluster, Origins::All);
        let services =
            ClusterServices { cluster: cluster.clone(), rpc: rpc.clone(), replica: state };
        let inner = Registry::new(Node::new(me, Some(services), hlc, clock, rng));
        follower.start(&inner);
        serve(&inner, &rpc)?;
        cluster.on_drain(Arc::new(Handoff(Arc::downgrade(&inner))));
        cluster.on_drain(Arc::new(FinishInvalidations(Arc::downgrade(&inner))));
        tokio::spawn(rebalance::rebalance_on_change(Arc::downgrade(&inner)));
        tokio::spawn(poll::poll_writers(Arc::downgrade(&inner)));
        Ok(Self { inner })
    }

    /// The cache `name`, with values of type `V`; opened now if it is not open yet.
    ///
    /// Values are sent and stored as JSON. A release that adds a field can therefore read older
    /// values, and other languages can read them over HTTP. Each node uses its own `config`, so a
    /// release can change the budget or the kind.
    ///
    /// # Errors
    /// [`CacheError::Differs`] when this program has opened it with another configuration,
    /// [`CacheError::Config`], [`CacheError::Name`] or [`CacheError::TooManyCaches`].
    pub fn open<V: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        config: CacheConfig,
    ) -> Result<Cache<V>, CacheError> {
        Ok(self.open_raw(name, config)?.typed())
    }

    /// As [`Caches::open`], with bytes for values.
    ///
    /// # Errors
    /// As [`Caches::open`].
    pub fn open_raw(&self, name: &str, config: CacheConfig) -> Result<RawCache, CacheError> {
        let backend = self.inner.open(name, config, Opener::Program)?;
        Ok(RawCache::new(Arc::clone(&self.inner), backend))
    }

    /// Opens `name` for a client of the HTTP API. The program can still open it with its own
    /// configuration.
    #[doc(hidden)]
    pub fn open_for_client(&self, name: &str, config: CacheConfig) -> Result<RawCache, CacheError> {
        let backend = self.inner.open(name, config, Opener::Client)?;
        Ok(RawCache::new(Arc::clone(&self.inner), backend))
    }

    /// The cache `name` if it is open here: by this program, or because another node keeps
    /// entries of it here.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<RawCache> {
        let backend = self.inner.get(name)?;
        Some(RawCache::new(Arc::clone(&self.inner), backend))
    }

    /// Like [`Caches::get`], but if the cache is not open here, returns a handle that reads it from
    /// other nodes as a partitioned cache. Does not open the cache on this node.
    ///
    /// # Errors
    /// [`CacheError::Name`].
    pub fn look_up(&self, name: &str) -> Result<RawCache, CacheError> {
        if let Some(cache) = self.get(name) {
            return Ok(cache);
        }
        check_name(name)?;
        let config = CacheConfig::partitioned();
        let backend = self.inner.create(name, config, Opener::Client);
        Ok(RawCache::new(Arc::clone(&self.inner), backend))
    }

    /// Returns the members that can hold entries in this node's view: those that are reachable and
    /// not draining.
    #[must_use]
    pub fn hosts(&self) -> Vec<NodeId> {
        self.inner.node.placement().present().map(|host| host.node.clone()).collect()
    }

    /// Returns the statistics of all caches open on this node, sorted by name.
    #[must_use]
    pub fn stats(&self) -> Vec<CacheStats> {
        self.inner.stats()
    }

    /// Collects cache statistics from all members, including this one, sorted by node. Waits up to
    /// `within` for responses.
    #[purlin_macros::compiled_once]
    pub async fn stats_everywhere(
        &self,
        within: Duration,
    ) -> Vec<(NodeId, Result<Vec<CacheStats>, MemberCallError>)> {
        let mut all = vec![(self.inner.node.me().clone(), Ok(self.stats()))];
        if let Some(services) = self.inner.node.services() {
            let reachable = Selector::all();
            all.extend(services.rpc.multi_call(&reachable, wire::STATS, &(), within).await);
        }
        all.sort_by(|(a, _), (b, _)| a.cmp(b));
        all
    }

    /// Publishes the statistics of all caches as metrics. Call it periodically, for example on
    /// every scrape.
    pub fn publish_metrics(&self) {
        for stats in self.stats() {
            stats.publish();
        }
    }
}

/// The drain hook that hands off partitioned entries to their new owners.
struct Handoff(Weak<Registry>);

impl DrainHook for Handoff {
    fn name(&self) -> &str {
        "cache entries"
    }

    fn stage(&self) -> Stage {
        Stage::HandOff
    }

    fn run(&self, deadline: Deadline) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Some(inner) = self.0.upgrade() else { return Ok(()) };
            if let Some(services) = inner.node.services() {
                inner.node.apply_view(&services.cluster.view());
            }
            rebalance::hand_off(&inner, deadline).await
        })
    }
}

/// The drain hook that waits until readers have received this node's last invalidations.
struct FinishInvalidations(Weak<Registry>);

impl DrainHook for FinishInvalidations {
    fn name(&self) -> &str {
        "near caches"
    }

    fn stage(&self) -> Stage {
        Stage::HandOff
    }

    fn run(&self, deadline: Deadline) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Some(inner) = self.0.upgrade() else { return Ok(()) };
            inner.node.invalidator.finish(&*inner.node.clock, deadline).await
        })
    }
}

#[cfg(test)]
mod tests {
    use purlin_fixtures::{TIMEOUT, TestMember, partition, until, until_async};
    use purlin_replica::{ReplicaConfig, replica};

    use super::*;
    use crate::Ttl;

    async fn two_nodes() -> [(TestMember, Caches); 2] {
        let first = TestMember::start("n1", 1, &[]).await;
        let second = TestMember::start("n2", 1, &[first.transport.advertise()]).await;
        let nodes = [first, second].map(|member| {
            let TestMember { transport, cluster, rpc, hlc, clock, .. } = member.clone();
            let config = ReplicaConfig::new(replica::CACHES, "caches");
            let set = ReplicaSet::start(config, &transport, Arc::clone(&hlc), Rng::from_os());
            (member, Caches::start(cluster, rpc, set.unwrap(), hlc, clock, Rng::from_os()).unwrap())
        });
        until("both have joined", || nodes.iter().all(|(_, it)| it.hosts().len() == 2)).await;
        nodes
    }

    fn alarm_codes(caches: &Caches) -> Vec<&'static str> {
        caches.current_alarms().iter().map(|alarm| alarm.code).collect()
    }

    #[tokio::test]
    async fn a_near_cache_has_an_alarm_until_a_silent_member_is_forgotten() {
        let [(n1, caches), (n2, _)] = two_nodes().await;
        let lease = Duration::from_millis(200);
        let cache =
            caches.open_raw("prices", CacheConfig { lease, ..CacheConfig::near() }).unwrap();
        assert!(alarm_codes(&caches).is_empty());
        partition(&n1.transport, &n2.transport);
        until("the alarm is raised", || alarm_codes(&caches) == ["near_cache"]).await;
        assert!(caches.current_alarms()[0].text.contains("`purlin forget n2`"));
        n1.rpc.forget(&n2.id().name, TIMEOUT).await.unwrap();
        until("the alarm has cleared", || alarm_codes(&caches).is_empty()).await;
        let outlasts_lease = async || {
            cache.put("tea", "450", Ttl::Usual).await.unwrap();
            tokio::time::sleep(lease).await;
            cache.get("tea").await.unwrap().is_some()
        };
        until_async("an entry outlasts its lease", outlasts_lease).await;
    }

    #[tokio::test]
    async fn a_cache_with_two_kinds_raises_an_alarm() {
        let [(_n1, old), (_n2, new)] = two_nodes().await;
        old.open_raw("prices", CacheConfig::replicated()).unwrap();
        new.open_raw("prices", CacheConfig::near()).unwrap();
        for caches in [&old, &new] {
            until("the alarm is raised", || alarm_codes(caches) == ["cache_kind"]).await;
        }
    }

    #[tokio::test]
    async fn the_program_replaces_the_settings_of_a_client() {
        let [(_n1, caches), _n2] = two_nodes().await;
        caches.open_for_client("prices", CacheConfig::partitioned()).unwrap();
        let opened = caches.open_raw("prices", CacheConfig::near()).unwrap();
        assert_eq!(opened.kind(), crate::Kind::Near);
    }
}
