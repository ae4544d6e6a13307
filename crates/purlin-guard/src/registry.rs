//! The named guards of one node.

use std::{fmt, sync::Arc};

use parking_lot::Mutex;
use purlin_core::{Clock, Rng};

use crate::{Guard, GuardSnapshot, Policy};

/// The most guards that one registry holds.
pub const GUARDS_MAX: usize = 1_024;

const NAME_BYTES_MAX: usize = 128;

/// Why a guard was not registered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegistryError {
    /// The name is empty, too long or contains control characters.
    #[error("invalid guard name {0:?}: use 1 to {NAME_BYTES_MAX} bytes without control characters")]
    InvalidName(String),
    /// [`GUARDS_MAX`] guards are in use.
    #[error(
        "all {GUARDS_MAX} guards of this node are in use: use one per dependency, not per request"
    )]
    Full,
}

/// The named guards of one node. Clones refer to the same registry.
#[derive(Clone)]
pub struct Guards(Arc<Mutex<Registry>>);

type ClusterRateHook = Box<dyn FnMut(&Guard) + Send>;

struct Registry {
    /// Sorted by name.
    guards: Vec<Guard>,
    clock: Arc<dyn Clock>,
    rng: Rng,
    on_cluster_rate: Option<ClusterRateHook>,
}

impl fmt::Debug for Guards {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.all()).finish()
    }
}

impl Guards {
    /// Creates an empty registry whose guards use `clock` and `rng`.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>, rng: Rng) -> Self {
        Self(Arc::new(Mutex::new(Registry {
            guards: Vec::new(),
            clock,
            rng,
            on_cluster_rate: None,
        })))
    }

    /// Returns the guard called `name`, and creates it with `policy` if there is none. An existing
    /// guard keeps its policy and state, so a restarted process finds its breaker still open.
    ///
    /// # Limits
    /// A full registry removes one guard of which no clone or permit exists.
    ///
    /// # Errors
    /// [`RegistryError`].
    pub fn register(&self, name: &str, policy: Policy) -> Result<Guard, RegistryError> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) {
            return Err(RegistryError::InvalidName(name.to_owned()));
        }
        let Registry { guards, clock, rng, on_cluster_rate } = &mut *self.0.lock();
        if let Some(guard) = find(guards, name) {
            return Ok(guard);
        }
        if guards.len() == GUARDS_MAX {
            let unused = guards.iter().position(Guard::is_unused).ok_or(RegistryError::Full)?;
            guards.remove(unused);
        }
        let guard = Guard::with_clock(name, policy, Arc::clone(clock), rng.fork());
        if let (Some(hook), Some(_)) = (on_cluster_rate, guard.cluster_rate()) {
            hook(&guard);
        }
        guards.insert(guards.partition_point(|other| other.name() < name), guard.clone());
        Ok(guard)
    }

    /// Like [`Guards::register`], for code that cannot return an error. It logs the error and
    /// returns a guard that works on this node but is not listed. The caller must keep that guard.
    #[doc(hidden)]
    #[must_use]
    pub fn register_or_unlisted(&self, name: &str, policy: Policy) -> Guard {
        self.register(name, policy.clone()).unwrap_or_else(|error| {
            tracing::warn!(guard = name, %error, "guard is missing from metrics and cluster-wide rate limits");
            let registry = &mut *self.0.lock();
            Guard::with_clock(name, policy, Arc::clone(&registry.clock), registry.rng.fork())
        })
    }

    /// Returns the guard called `name`.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Guard> {
        find(&self.0.lock().guards, name)
    }

    /// Returns all guards, sorted by name.
    #[must_use]
    pub fn all(&self) -> Vec<Guard> {
        self.0.lock().guards.clone()
    }

    /// Returns the state and counters of all guards, sorted by name.
    #[must_use]
    pub fn snapshots(&self) -> Vec<GuardSnapshot> {
        self.all().iter().map(Guard::snapshot).collect()
    }

    /// Publishes the snapshots as metrics; call it periodically, for instance at every scrape.
    pub fn publish_metrics(&self) {
        self.snapshots().iter().for_each(GuardSnapshot::publish);
    }

    /// Passes each new guard with a cluster-wide rate to `hook`, before the guard's first call.
    /// The hook runs under the registry's lock. Only the node sets it.
    #[doc(hidden)]
    pub fn on_cluster_rate(&self, hook: ClusterRateHook) {
        self.0.lock().on_cluster_rate = Some(hook);
    }
}

fn find(guards: &[Guard], name: &str) -> Option<Guard> {
    guards.binary_search_by(|guard| guard.name().cmp(name)).ok().map(|at| guards[at].clone())
}
