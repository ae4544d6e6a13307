//! The open caches of a node, by name.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use purlin_cluster::View;
use purlin_core::Instant;
use purlin_replica::follower::{ChangedKey, Follower};

use crate::{
    backend::{
        Backend, CacheState,
        local::Local,
        near::Near,
        partitioned::Partitioned,
        replicated::{self, Replicated, cache_name},
    },
    config::{CacheConfig, Kind, NAME_BYTES_MAX},
    error::CacheError,
    invalidation::Invalidation,
    layouts,
    node::Node,
    removal,
    stats::CacheStats,
};

/// The maximum number of caches per node.
pub const CACHES_MAX: usize = 1_024;

/// The shortest interval between two checks of the logs of removals and of the layouts.
const MAINTAIN_EVERY: Duration = Duration::from_millis(500);

/// The caller that opened a cache. When the program opens it, the program's settings replace earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opener {
    /// Another node, which stores entries of a partitioned cache here.
    OtherNode,
    /// A client of the HTTP API.
    Client,
    Program,
}

type Open = BTreeMap<String, Arc<dyn Backend>>;

/// The open caches. Background tasks run until it is dropped.
pub(crate) struct Registry {
    this: Weak<Self>,
    pub(crate) node: Arc<Node>,
    pub(crate) open: RwLock<Open>,
    /// The partitioned caches of other nodes whose names have another kind here. Lock `open` first.
    hosted: RwLock<Open>,
    maintain_at: Mutex<Instant>,
}

impl Registry {
    pub(crate) fn new(node: Node) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            maintain_at: Mutex::new(node.now()),
            node: Arc::new(node),
            open: RwLock::default(),
            hosted: RwLock::default(),
        })
    }

    /// Opens `name`, or returns it if it is open.
    pub(crate) fn open(
        &self,
        name: &str,
        config: CacheConfig,
        opener: Opener,
    ) -> Result<Arc<dyn Backend>, CacheError> {
        check_name(name)?;
        config.check()?;
        let mut open = self.open.write();
        let cache = match open.get(name) {
            Some(cache) if opener != Opener::Program => return Ok(Arc::clone(cache)),
            Some(cache) if *cache.state().opener.lock() == Opener::Program => {
                let is_same = *cache.state().config.read() == config;
                let same = is_same.then(|| Arc::clone(cache));
                return same.ok_or_else(|| CacheError::Differs(name.to_owned()));
            }
            Some(cache) => self.adopt(Arc::clone(cache), &config),
            None if open.len() >= CACHES_MAX => {
                return Err(CacheError::TooManyCaches { caches: open.len(), max: CACHES_MAX });
            }
            None => self.create(name, config.clone(), opener),
        };
        cache.configure(&config);
        *cache.state().config.write() = config;
        *cache.state().opener.lock() = opener;
        open.insert(name.to_owned(), Arc::clone(&cache));
        drop(open);
        if let Some(services) = self.node.services() {
            cache.state().compare_layouts(&services.replica);
        }
        Ok(cache)
    }

    /// Returns the cache that takes the place of `provisional` when the program opens it with
    /// `config`. Partitioned entries are kept, because other nodes rely on them.
    fn adopt(&self, provisional: Arc<dyn Backend>, config: &CacheConfig) -> Arc<dyn Backend> {
        let (name, current) =
            (provisional.state().name.clone(), provisional.state().config.read().clone());
        if current == *config {
            return provisional;
        }
        let mut hosted = self.hosted.write();
        if current.kind == Kind::Partitioned {
            hosted.insert(name.clone(), provisional);
        }
        let kept = (config.kind == Kind::Partitioned).then(|| hosted.remove(&name)).flatten();
        kept.unwrap_or_else(|| self.create(&name, config.clone(), Opener::Program))
    }

    /// Returns the cache in which other nodes store the partitioned entries of `name`. Opens it with
    /// `config` if necessary.
    pub(crate) fn open_partitioned(
        &self,
        name: &str,
        config: CacheConfig,
    ) -> Result<Arc<Partitioned>, CacheError> {
        self.open(name, config.clone(), Opener::OtherNode)?;
        let open = self.open.read();
        let cache = open.get(name).cloned().and_then(downcast).or_else(|| {
            let create = || self.create(name, config, Opener::OtherNode);
            downcast(Arc::clone(self.hosted.write().entry(name.to_owned()).or_insert_with(create)))
        });
        cache.ok_or_else(|| CacheError::Differs(name.to_owned()))
    }

    /// Creates a cache without registering it.
    pub(crate) fn create(
        &self,
        name: &str,
        config: CacheConfig,
        opener: Opener,
    ) -> Arc<dyn Backend> {
        let kind = config.kind;
        let state = CacheState {
            name: name.to_owned(),
            node: Arc::clone(&self.node),
            config: RwLock::new(config),
            counts: Arc::default(),
            flights: Arc::default(),
            registry: Weak::clone(&self.this),
            opener: Mutex::new(opener),
            has_other_layout: false.into(),
            repeated_evictions: 0.into(),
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

    /// Returns the cache `name` of the kind `B`, if it is open or hosted.
    pub(crate) fn get_as<B: Backend>(&self, name: &str) -> Option<Arc<B>> {
        let open = self.open.read();
        let hosted = || self.hosted.read().get(name).cloned().and_then(downcast);
        open.get(name).cloned().and_then(downcast).or_else(hosted)
    }

    /// Returns the open and hosted caches of the kind `B`.
    pub(crate) fn all<B: Backend>(&self) -> Vec<Arc<B>> {
        let (open, hosted) = (self.open.read(), self.hosted.read());
        open.values().chain(hosted.values()).cloned().filter_map(downcast).collect()
    }

    /// Returns the open and hosted caches called `name`, except a local one.
    pub(crate) fn shared_named(
        &self,
        name: &str,
    ) -> impl Iterator<Item = Arc<dyn Backend>> + use<> {
        let (open, hosted) = (self.open.read(), self.hosted.read());
        let shared = open.get(name).filter(|cache| is_shared(&***cache));
        [shared.cloned(), hosted.get(name).cloned()].into_iter().flatten()
    }

    /// Returns the names of the open and hosted caches, except local ones.
    pub(crate) fn shared_names(&self) -> BTreeSet<String> {
        let (open, hosted) = (self.open.read(), self.hosted.read());
        let shared = open.iter().chain(&*hosted).filter(|(_, cache)| is_shared(&***cache));
        shared.map(|(name, _)| name.clone()).collect()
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
        let Some(set) = self.node.services().map(|services| &services.replica) else { return };
        for ChangedKey { key, .. } in keys {
            if key.starts_with(removal::replication::PREFIX) {
                self.segment_changed(set, key);
            }
        }
        if keys.iter().any(|changed| changed.key.starts_with(layouts::PREFIX)) {
            self.compare_layouts(set);
        }
        for keys in keys.chunk_by(|a, b| cache_name(&a.key) == cache_name(&b.key)) {
            let Some(name) = cache_name(&keys[0].key) else { continue };
            keys.iter().for_each(|it| replicated::drop_if_removed(&self.node, set, name, &it.key));
            if let Some(cache) = self.get_as::<Replicated>(name) {
                cache.keys_changed(keys);
            }
        }
    }

    fn tick(&self, _is_caught_up: bool) {
        let (Some(services), now) = (self.node.services(), self.node.now()) else { return };
        if now >= *self.maintain_at.lock() {
            *self.maintain_at.lock() = now + MAINTAIN_EVERY;
            self.maintain_removals(&services.replica);
            self.compare_layouts(&services.replica);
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

fn is_shared(cache: &dyn Backend) -> bool {
    cache.state().config.read().kind != Kind::Local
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
