//! Single-flight loading: concurrent callers for a key share one load.
//!
//! When a popular entry expires, many requests miss at once and would all query the database. Here
//! the first caller starts the load in a separate task, and all callers wait for that task. Any
//! caller, including the first, can cancel without affecting the others.

use std::{
    collections::HashMap,
    future::Future,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use purlin_core::{HlcTimestamp, error::panic_message, watch};

use crate::error::LoadError;

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports former names")]
pub use crate::deprecated::{Landed, Spoiled, Ticket};

/// The result of a load: a value, no value, or an error.
pub type LoadResult = Result<Option<Bytes>, LoadError>;

/// The loads of one cache that are under way.
#[derive(Debug, Default)]
pub struct Flights {
    running: Mutex<HashMap<Bytes, Flight>>,
}

#[derive(Debug)]
struct Flight {
    result: watch::Receiver<Option<LoadResult>>,
    stale: StaleFlag,
    /// The version that the key had before the load.
    seen: Option<HlcTimestamp>,
}

impl Flight {
    fn mark_stale(self) {
        self.stale.0.store(true, Ordering::SeqCst);
    }
}

/// A flag that is set if the key is written or removed during its load. The result may then be
/// stale, so it is returned to the earlier callers but not cached.
#[derive(Debug, Clone, Default)]
pub struct StaleFlag(Arc<AtomicBool>);

impl StaleFlag {
    /// Whether the key was written or removed during the load.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// A caller's handle for waiting on a load.
#[derive(Debug)]
pub struct LoadHandle {
    result: watch::Receiver<Option<LoadResult>>,
    /// Whether this caller started the load.
    pub is_first: bool,
}

impl LoadHandle {
    /// Waits for the load to end.
    ///
    /// # Cancel safety
    /// Cancel safe. The load continues.
    pub async fn wait(mut self) -> LoadResult {
        let result = self.result.wait_for(Option::is_some).await;
        match result {
            Ok(result) => result.clone().unwrap_or(Err(LoadError::Abandoned)),
            // The load's task was dropped, which means that the runtime is shutting down.
            Err(_closed) => Err(LoadError::Abandoned),
        }
    }
}

impl Flights {
    /// Joins the load of `key` that is under way, or spawns `load` as its load.
    pub fn join<F>(self: &Arc<Self>, key: &Bytes, load: impl FnOnce(StaleFlag) -> F) -> LoadHandle
    where
        F: Future<Output = LoadResult> + Send + 'static,
    {
        self.join_after(key, None, load)
    }

    /// Like [`Flights::join`], for a caller that has found the version `seen`. A load that began
    /// with an earlier version is stale, so the caller starts another.
    pub(crate) fn join_after<F>(
        self: &Arc<Self>,
        key: &Bytes,
        seen: Option<HlcTimestamp>,
        load: impl FnOnce(StaleFlag) -> F,
    ) -> LoadHandle
    where
        F: Future<Output = LoadResult> + Send + 'static,
    {
        let mut running = self.running.lock();
        if let Some(flight) = running.get(key).filter(|flight| seen <= flight.seen) {
            return LoadHandle { result: flight.result.clone(), is_first: false };
        }
        let (sender, result) = watch::channel(None);
        let stale = StaleFlag::default();
        let load = AssertUnwindSafe(load(stale.clone())).catch_unwind();
        let flight = Flight { result: result.clone(), stale: stale.clone(), seen };
        if let Some(earlier) = running.insert(key.clone(), flight) {
            earlier.mark_stale();
        }
        drop(running);
        let (flights, key) = (Arc::clone(self), key.clone());
        tokio::spawn(async move {
            let outcome = load.await.unwrap_or_else(|panic| {
                let message = panic_message(&*panic).unwrap_or("no panic message");
                Err(LoadError::Panicked(message.into()))
            });
            // Unregister before publishing, so that new callers read the cache instead of joining
            // this load.
            flights.unregister(&key, &stale);
            sender.send_replace(Some(outcome));
        });
        LoadHandle { result, is_first: true }
    }

    fn unregister(&self, key: &Bytes, stale: &StaleFlag) {
        let mut running = self.running.lock();
        // A stale load is already unregistered, and another load may have taken its key.
        if !stale.is_stale() {
            running.remove(key);
        }
    }

    /// Keeps a load of `key` that is under way from being cached, and from being joined.
    pub fn mark_stale(&self, key: &[u8]) {
        let mut running = self.running.lock();
        if let Some(flight) = running.remove(key) {
            flight.mark_stale();
        }
    }

    /// Keeps all loads under way from being cached, and from being joined.
    pub fn mark_all_stale(&self) {
        self.running.lock().drain().for_each(|(_, flight)| flight.mark_stale());
    }

    /// How many loads are under way and not stale.
    #[must_use]
    pub fn len(&self) -> usize {
        self.running.lock().len()
    }

    /// Whether no load can be joined.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
