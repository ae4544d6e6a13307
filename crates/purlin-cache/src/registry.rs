//! The open caches of a node, by name.

use std::{
    any::Any,
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use parking_lot::RwLock;
use purlin_cluster::View;
use purlin_replica::follower::{ChangedKey, Follower};

use crate::{
    backend::{
        Backend, CacheState,
        local::Local,
        near::Near,
        partitioned::Partitioned,
        replicated::{Replicated, cache_name},
    },
    config::{CacheConfig, Kind, NAME_BYTES_MAX},
    error::CacheError,
    invalidation::Invalidation,
    node::Node,
    stats::CacheStats,
    wire::Spec,
};

/// The maximum number of caches per node.
pub const CACHES_MAX: usize = 1_024;

/// The open caches. Background tasks run until it is dropped.
pub(crate) struct Registry {
    pub(crate) node: Arc<Node>,
    pub(crate) open: RwLock<BTreeMap<String, Arc<dyn Backend>>>,
}

impl Registry {
    pub(crate) fn new(node: Node) -> Arc<Self> {
        Arc::new(Self { node: Arc::new(node), open: RwLock::default() })
    }

    /// Opens `name`. `is_opened_locally` is `true` for a local caller. A cache opened by another
    /// node's request has only the storage settings, so a later local open can supply the rest.
    pub(crate) fn open(
        &self,
        name: &str,
        config: CacheConfig,
        is_opened_locally: bool,
    ) -> Result<Arc<dyn Backend>, CacheError> {
        check_name(name)?;
        config.check()?;
        let mut open = self.open.write();
        if let Some(cache) = open.get(name) {
            let current = cache.state().config.read();
            if !is_opened_locally || *current == config {
                drop(current);
                return Ok(Arc::clone(cache));
            }
            let is_compatible = current.kind == config.kind
                && Spec::of(name, &current) == Spec::of(name, &config)
                && current.ttl.is_none();
            drop(current);
            if !is_compatible || cache.state().is_opened_locally.load(Ordering::Relaxed) {
                return Err(CacheError::Differs(name.to_owned()));
            }
            cache.state().is_opened_locally.store(true, Ordering::Relaxed);
            cache.configure(&config);
            *cache.state().config.write() = config;
            return Ok(Arc::clone(cache));
        }
        if open.len() >= CACHES_MAX {
            return Err(CacheError::TooManyCaches { caches: open.len(), max: CACHES_MAX });
        }
        let cache = self.create(name, config.clone(), is_opened_locally);
        cache.configure(&config);
        open.insert(name.to_owned(), Arc::clone(&cache));
        Ok(cache)
    }

    /// Creates a cache without registering it.
    pub(crate) fn create(
        &self,
        name: &str,
        config: CacheConfig,
        is_opened_locally: bool,
    ) -> Arc<dyn Backend> {
        let kind = config.kind;
        let state = CacheState {
            name: name.to_owned(),
            node: Arc::clone(&self.node),
            config: RwLock::new(config),
            counts: Arc::default(),
            flights: Arc::default(),
            is_opened_locally: is_opened_locally.into(),
        };
        match (kind, self.node.services()) {
            (Kind::Local, _) | (Kind::Replicated, None) => Arc::new(Local::new(state)),
            (Kind::Near, _) => Arc::new(Near::new(state)),
            (Kind::Partitioned, _) => Arc::new(Partitioned::new(state)),
            (Kind::Replicated, Some(services)) => {
                Arc::new(Replicated::new(state, services.replica.clone()))
            }
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<Arc<dyn Backend>> {
        self.open.read().get(name).cloned()
    }

    /// Returns the cache `name` if it is open and of the kind `B`.
    pub(crate) fn get_as<B: Backend>(&self, name: &str) -> Option<Arc<B>> {
        downcast(self.get(name)?)
    }

    /// Returns the open caches of the kind `B`.
    pub(crate) fn all<B: Backend>(&self) -> Vec<Arc<B>> {
        self.open.read().values().cloned().filter_map(downcast).collect()
    }

    pub(crate) fn stats(&self) -> Vec<CacheStats> {
        self.open.read().values().map(|cache| cache.stats()).collect()
    }

    /// Applies another node's invalidation, if its cache is open here.
    pub(crate) fn invalidate(&self, write: &Invalidation) {
        if let Some(cache) = self.get(&write.cache) {
            cache.invalidate(write);
        }
    }
}

impl Follower for Registry {
    fn apply(&self, keys: &[ChangedKey]) {
        for keys in keys.chunk_by(|a, b| cache_name(&a.key) == cache_name(&b.key)) {
            if let Some(cache) =
                cache_name(&keys[0].key).and_then(|name| self.get_as::<Replicated>(name))
            {
                cache.keys_changed(keys);
            }
        }
    }

    fn begin_scan(&self) -> Vec<Bytes> {
        self.all::<Replicated>().iter().for_each(|cache| cache.rescan());
        Vec::new()
    }

    fn members_changed(&self, view: &View) {
        self.node.apply_view(view);
    }
}

fn downcast<B: Backend>(cache: Arc<dyn Backend>) -> Option<Arc<B>> {
    (cache as Arc<dyn Any + Send + Sync>).downcast().ok()
}

pub(crate) fn check_name(name: &str) -> Result<(), CacheError> {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(fits) {
        return Err(CacheError::Name(name.to_owned()));
    }
    Ok(())
}
