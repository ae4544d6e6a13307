//! Loads external data for presences, such as user names and pictures from a database.
//!
//! If a thousand clients open a topic at once, each would query the database for the same users.
//! Here one task fetches for all of them. It coalesces requests for the same key, batches waiting
//! keys, and caches the results, including absent values.
//!
//! `Batches` is the pure core, and the task is its I/O shell.
//!
//! # Source
//! Phoenix.Presence's `fetch/2`, extended with caching, coalescing and limits.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    error::Error,
    fmt,
    future::Future,
    panic::AssertUnwindSafe,
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt as _;
use purlin_core::{Clock, Instant};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

/// The result of a fetch callback: the values of the keys that exist, or an error.
pub type FetchResult<V> = Result<BTreeMap<Arc<str>, V>, Box<dyn Error + Send + Sync>>;

/// The result returned to a caller.
type Response<V> = Result<BTreeMap<Arc<str>, V>, FetchError>;

/// The limits of a [`Fetcher`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchConfig {
    /// Maximum keys per batch. 0 counts as 1. Default 500.
    pub batch_max: usize,
    /// Maximum concurrent batches. 0 counts as 1. Default 4.
    pub batches_max: usize,
    /// Maximum pending keys, counted once per waiting caller. Default 100,000.
    pub waiting_max: usize,
    /// How long a batch may take. Default 5 s.
    pub within: Duration,
    /// Maximum cached values. At the limit, the oldest is evicted. Default 10,000.
    pub kept_max: usize,
    /// How long a value is cached. Longer means fewer fetches and staler values. Default 30 s.
    pub kept_for: Duration,
}

impl Default for FetchConfig {
    fn default() -> Self {
        Self {
            batch_max: 500,
            batches_max: 4,
            waiting_max: 100_000,
            within: Duration::from_secs(5),
            kept_max: 10_000,
            kept_for: Duration::from_secs(30),
        }
    }
}

/// Why nothing was fetched.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FetchError {
    /// The request would exceed the limit on pending keys.
    #[error("too many pending keys: {wanted} requested and {waiting} waiting, limit {max}")]
    Full {
        /// The number of uncached keys in the request.
        wanted: usize,
        /// The number of keys already pending.
        waiting: usize,
        /// The limit.
        max: usize,
    },
    /// The fetch callback failed with this message.
    #[error("fetch failed: {0}")]
    Failed(Arc<str>),
    /// The fetch took too long and was dropped.
    #[error("fetch took longer than {0:?}")]
    Late(Duration),
    /// The fetch panicked.
    #[error("fetch panicked")]
    Panicked,
    /// The runtime is shutting down.
    #[error("the fetcher has stopped")]
    Over,
}

purlin_core::outcomes!(FetchError {
    // A fetch only reads.
    Full | Failed | Late | Panicked => NotDone, Retry;
    Over => NotDone, GiveUp;
});

/// Loads and caches external data by key. Cheap to clone. Stops when the last clone is dropped.
pub struct Fetcher<V> {
    requests: mpsc::Sender<Request<V>>,
}

impl<V> Clone for Fetcher<V> {
    fn clone(&self) -> Self {
        Self { requests: self.requests.clone() }
    }
}

impl<V> fmt::Debug for Fetcher<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fetcher").finish_non_exhaustive()
    }
}

/// Capacity of the request channel, which the task drains immediately.
const REQUESTS_MAX: usize = 256;

/// A request to the fetcher task.
enum Request<V> {
    Get(BTreeSet<Arc<str>>, oneshot::Sender<Response<V>>),
    Forget(Arc<str>),
}

impl<V: Clone + Send + Sync + 'static> Fetcher<V> {
    /// Starts the fetcher. `fetch` is called with the keys of each batch, and its future runs in a
    /// separate task. A slow, failing or panicking fetch affects only the callers of that batch.
    pub(crate) fn start<F, Fut>(config: FetchConfig, clock: Arc<dyn Clock>, fetch: F) -> Self
    where
        F: Fn(Vec<Arc<str>>) -> Fut + Send + 'static,
        Fut: Future<Output = FetchResult<V>> + Send + 'static,
    {
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        tokio::spawn(run_fetcher(Batches::new(config), clock, receiver, fetch));
        Self { requests }
    }

    /// Returns the values of `keys`, from the cache or fetched in batches shared with other
    /// callers. Keys without a value are omitted.
    ///
    /// # Errors
    /// [`FetchError`]. No partial result is returned.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the result. A fetch in progress continues and is cached.
    pub async fn get<K: Into<Arc<str>>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<BTreeMap<Arc<str>, V>, FetchError> {
        let keys = keys.into_iter().map(Into::into).collect();
        let (reply, response) = oneshot::channel();
        // The task never blocks while accepting requests, so senders do not pile up here.
        self.requests.send(Request::Get(keys, reply)).await.map_err(|_closed| FetchError::Over)?;
        response.await.unwrap_or(Err(FetchError::Over))
    }

    /// Invalidates the cached value of `key`. A fetch in progress, which may have read the old
    /// value, still returns it but does not cache it.
    pub async fn forget(&self, key: impl Into<Arc<str>>) {
        // If the task has stopped, there is no cache to invalidate.
        self.requests.send(Request::Forget(key.into())).await.ok();
    }
}

async fn run_fetcher<V, F, Fut>(
    mut batches: Batches<V>,
    clock: Arc<dyn Clock>,
    mut receiver: mpsc::Receiver<Request<V>>,
    fetch: F,
) where
    V: Clone + Send + Sync + 'static,
    F: Fn(Vec<Arc<str>>) -> Fut + Send + 'static,
    Fut: Future<Output = FetchResult<V>> + Send + 'static,
{
    let mut running: JoinSet<(u64, Response<V>)> = JoinSet::new();
    let mut waiting = BTreeMap::new();
    let (mut next_caller, mut out) = (0, Vec::new());
    loop {
        let mut input = tokio::select! {
            biased;
            Some(done) = running.join_next() => {
                // The task is never aborted and catches panics, so joining does not fail.
                let Ok((batch, fetched)) = done else { continue };
                Some(Input::Fetched(batch, fetched))
            }
            request = receiver.recv() => match request {
                Some(request) => Some(accept(request, &mut next_caller, &mut waiting)),
                None => return,
            },
        };
        // Drain the channel first, so that concurrent requests share a batch.
        while let Some(next) = input {
            batches.step(clock.now(), next, &mut out);
            let request = receiver.try_recv().ok();
            input = request.map(|request| accept(request, &mut next_caller, &mut waiting));
        }
        batches.start_batches(&mut out);
        let within = batches.config.within;
        for output in out.drain(..) {
            match output {
                Output::Reply(caller, result) => {
                    if let Some(reply) = waiting.remove(&caller) {
                        // The caller may have stopped waiting.
                        oneshot::Sender::send(reply, result).ok();
                    }
                }
                Output::Fetch(batch, keys) => {
                    let started = std::panic::catch_unwind(AssertUnwindSafe(|| fetch(keys)));
                    running.spawn(async move {
                        let Ok(fetching) = started else {
                            return (batch, Err(FetchError::Panicked));
                        };
                        let fetching = AssertUnwindSafe(fetching).catch_unwind();
                        let fetched = match tokio::time::timeout(within, fetching).await {
                            Ok(Ok(Ok(values))) => Ok(values),
                            Ok(Ok(Err(error))) => Err(FetchError::Failed(error.to_string().into())),
                            Ok(Err(_panic)) => Err(FetchError::Panicked),
                            Err(_late) => Err(FetchError::Late(within)),
                        };
                        (batch, fetched)
                    });
                }
            }
        }
    }
}

type ReplySenders<V> = BTreeMap<u64, oneshot::Sender<Response<V>>>;

fn accept<V>(
    request: Request<V>,
    next_caller: &mut u64,
    waiting: &mut ReplySenders<V>,
) -> Input<V> {
    match request {
        Request::Forget(key) => Input::Forget(key),
        Request::Get(keys, reply) => {
            let caller = *next_caller;
            *next_caller += 1;
            waiting.insert(caller, reply);
            Input::Requested(caller, keys)
        }
    }
}

#[derive(Debug)]
enum Input<V> {
    /// A caller requested these keys.
    Requested(u64, BTreeSet<Arc<str>>),
    /// A batch completed.
    Fetched(u64, Response<V>),
    /// The cached value of this key is stale.
    Forget(Arc<str>),
}

#[derive(Debug, PartialEq, Eq)]
enum Output<V> {
    /// Fetch these keys under this batch id.
    Fetch(u64, Vec<Arc<str>>),
    /// Reply to this caller.
    Reply(u64, Response<V>),
}

/// The fetcher's pure core: the cache, pending requests and running batches.
#[derive(Debug)]
struct Batches<V> {
    config: FetchConfig,
    cache: BTreeMap<Arc<str>, (Instant, Option<V>)>,
    /// Cache expiry times, earliest first.
    expiries: BTreeSet<(Instant, Arc<str>)>,
    callers: BTreeMap<u64, Caller<V>>,
    /// The callers waiting for each queued or in-flight key.
    wanted: BTreeMap<Arc<str>, Vec<u64>>,
    queue: VecDeque<Arc<str>>,
    running: BTreeMap<u64, Vec<Arc<str>>>,
    /// In-flight keys that were invalidated and must not be cached.
    invalidated: BTreeSet<Arc<str>>,
    next_batch: u64,
    /// The number of pending keys, counted once per waiting caller.
    waiting: usize,
}

/// A waiting caller.
#[derive(Debug)]
struct Caller<V> {
    found: BTreeMap<Arc<str>, V>,
    missing: BTreeSet<Arc<str>>,
}

impl<V: Clone> Batches<V> {
    fn new(config: FetchConfig) -> Self {
        Self {
            config,
            cache: BTreeMap::new(),
            expiries: BTreeSet::new(),
            callers: BTreeMap::new(),
            wanted: BTreeMap::new(),
            queue: VecDeque::new(),
            running: BTreeMap::new(),
            invalidated: BTreeSet::new(),
            next_batch: 0,
            waiting: 0,
        }
    }

    fn step(&mut self, now: Instant, input: Input<V>, out: &mut Vec<Output<V>>) {
        match input {
            Input::Requested(caller, keys) => self.handle_request(now, caller, keys, out),
            Input::Fetched(batch, Ok(values)) => self.handle_fetched(now, batch, values, out),
            Input::Fetched(batch, Err(error)) => {
                for key in self.running.remove(&batch).unwrap_or_default() {
                    self.invalidated.remove(&key);
                    for caller in self.wanted.remove(&key).unwrap_or_default() {
                        self.complete(caller, Err(error.clone()), out);
                    }
                }
            }
            Input::Forget(key) => {
                self.evict(&key);
                if self.running.values().any(|keys| keys.contains(&key)) {
                    self.invalidated.insert(key);
                }
            }
        }
    }

    /// Starts as many batches as the limit allows. Call it after applying all ready inputs.
    fn start_batches(&mut self, out: &mut Vec<Output<V>>) {
        while self.running.len() < self.config.batches_max.max(1) {
            let mut keys = Vec::new();
            while keys.len() < self.config.batch_max.max(1)
                && let Some(key) = self.queue.pop_front()
            {
                // Skip a key whose callers have all failed because of another batch.
                match self.wanted.get(&key) {
                    Some(callers)
                        if callers.iter().any(|caller| self.callers.contains_key(caller)) =>
                    {
                        keys.push(key);
                    }
                    Some(_) | None => drop(self.wanted.remove(&key)),
                }
            }
            if keys.is_empty() {
                return;
            }
            out.push(Output::Fetch(self.next_batch, keys.clone()));
            self.running.insert(self.next_batch, keys);
            self.next_batch += 1;
        }
    }

    fn handle_request(
        &mut self,
        now: Instant,
        caller: u64,
        keys: BTreeSet<Arc<str>>,
        out: &mut Vec<Output<V>>,
    ) {
        while let Some((until, key)) = self.expiries.first().cloned()
            && until <= now
        {
            self.evict(&key);
        }
        let mut pending = Caller { found: BTreeMap::new(), missing: BTreeSet::new() };
        for key in keys {
            match self.cache.get(&key) {
                Some((_, Some(value))) => drop(pending.found.insert(key, value.clone())),
                Some((_, None)) => {}
                None => drop(pending.missing.insert(key)),
            }
        }
        let (wanted, waiting, max) = (pending.missing.len(), self.waiting, self.config.waiting_max);
        if wanted == 0 {
            out.push(Output::Reply(caller, Ok(pending.found)));
            return;
        }
        if wanted + waiting > max {
            out.push(Output::Reply(caller, Err(FetchError::Full { wanted, waiting, max })));
            return;
        }
        self.waiting += wanted;
        for key in &pending.missing {
            let callers = self.wanted.entry(Arc::clone(key)).or_default();
            if callers.is_empty() {
                self.queue.push_back(Arc::clone(key));
            }
            callers.push(caller);
        }
        self.callers.insert(caller, pending);
    }

    fn handle_fetched(
        &mut self,
        now: Instant,
        batch: u64,
        mut values: BTreeMap<Arc<str>, V>,
        out: &mut Vec<Output<V>>,
    ) {
        for key in self.running.remove(&batch).unwrap_or_default() {
            let value = values.remove(&key);
            for caller in self.wanted.remove(&key).unwrap_or_default() {
                let Some(pending) = self.callers.get_mut(&caller) else { continue };
                if pending.missing.remove(&key) {
                    self.waiting -= 1;
                }
                if let Some(value) = &value {
                    pending.found.insert(Arc::clone(&key), value.clone());
                }
                if pending.missing.is_empty() {
                    let found = std::mem::take(&mut pending.found);
                    self.complete(caller, Ok(found), out);
                }
            }
            if !self.invalidated.remove(&key) {
                self.insert_cached(now, key, value);
            }
        }
    }

    fn complete(&mut self, caller: u64, result: Response<V>, out: &mut Vec<Output<V>>) {
        if let Some(pending) = self.callers.remove(&caller) {
            self.waiting -= pending.missing.len();
            out.push(Output::Reply(caller, result));
        }
    }

    fn insert_cached(&mut self, now: Instant, key: Arc<str>, value: Option<V>) {
        self.evict(&key);
        if self.config.kept_max == 0 || self.config.kept_for.is_zero() {
            return;
        }
        if self.cache.len() >= self.config.kept_max
            && let Some((_, oldest)) = self.expiries.first().cloned()
        {
            self.evict(&oldest);
        }
        let until = now + self.config.kept_for;
        self.expiries.insert((until, Arc::clone(&key)));
        self.cache.insert(key, (until, value));
    }

    fn evict(&mut self, key: &Arc<str>) {
        if let Some((until, _)) = self.cache.remove(key) {
            self.expiries.remove(&(until, Arc::clone(key)));
        }
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::Fetched;

#[cfg(test)]
mod tests {
    use purlin_core::SystemClock;

    use super::*;

    fn config() -> FetchConfig {
        FetchConfig { batch_max: 3, batches_max: 1, waiting_max: 6, kept_max: 2, ..config_5s() }
    }

    fn config_5s() -> FetchConfig {
        FetchConfig { kept_for: Duration::from_secs(5), ..FetchConfig::default() }
    }

    fn keys(text: &str) -> BTreeSet<Arc<str>> {
        text.split_whitespace().map(Arc::from).collect()
    }

    fn values(text: &str) -> BTreeMap<Arc<str>, u64> {
        keys(text).into_iter().map(|key| (key, 7)).collect()
    }

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    /// Applies one input and starts batches.
    fn step(batches: &mut Batches<u64>, now: u64, input: Input<u64>) -> Vec<Output<u64>> {
        let mut out = Vec::new();
        batches.step(at(now), input, &mut out);
        batches.start_batches(&mut out);
        out
    }

    fn fetch(batch: u64, text: &str) -> Output<u64> {
        Output::Fetch(batch, text.split_whitespace().map(Arc::from).collect())
    }

    #[test]
    fn concurrent_requests_share_batches() {
        let mut batches = Batches::new(config());
        assert_eq!(step(&mut batches, 0, Input::Requested(0, keys("a b"))), [fetch(0, "a b")]);
        assert_eq!(step(&mut batches, 0, Input::Requested(1, keys("b c"))), []);
        assert_eq!(step(&mut batches, 0, Input::Requested(2, keys("d"))), []);
        // `b` has no value, but the request still completes.
        assert_eq!(
            step(&mut batches, 1, Input::Fetched(0, Ok(values("a")))),
            [Output::Reply(0, Ok(values("a"))), fetch(1, "c d")]
        );
        assert_eq!(
            step(&mut batches, 1, Input::Fetched(1, Ok(values("c d")))),
            [Output::Reply(1, Ok(values("c"))), Output::Reply(2, Ok(values("d")))]
        );
        assert_eq!((batches.waiting, batches.wanted.len(), batches.callers.len()), (0, 0, 0));
        // Only the last two values are cached.
        assert_eq!(step(&mut batches, 2, Input::Requested(3, keys("a c"))), [fetch(2, "a")]);
        // Cached values expire.
        assert_eq!(step(&mut batches, 6, Input::Requested(4, keys("d"))), []);
    }

    #[test]
    fn a_request_beyond_the_pending_limit_is_refused() {
        let mut batches = Batches::new(config());
        step(&mut batches, 0, Input::Requested(0, keys("a b c d")));
        let full = FetchError::Full { wanted: 3, waiting: 4, max: 6 };
        assert_eq!(
            step(&mut batches, 0, Input::Requested(1, keys("e f g"))),
            [Output::Reply(1, Err(full))]
        );
        assert_eq!(step(&mut batches, 0, Input::Fetched(0, Ok(values("a b c")))), [fetch(1, "d")]);
    }

    #[test]
    fn a_failed_batch_fails_only_its_own_callers() {
        let mut batches = Batches::new(config());
        step(&mut batches, 0, Input::Requested(0, keys("a b c d")));
        step(&mut batches, 0, Input::Requested(1, keys("e")));
        // Caller 0 fails, so `d` is no longer needed.
        assert_eq!(
            step(&mut batches, 0, Input::Fetched(0, Err(FetchError::Panicked))),
            [Output::Reply(0, Err(FetchError::Panicked)), fetch(1, "e")]
        );
        assert_eq!(batches.waiting, 1);
        step(&mut batches, 0, Input::Fetched(1, Ok(values("e"))));
        assert_eq!(step(&mut batches, 0, Input::Requested(2, keys("a d"))), [fetch(2, "a d")]);
    }

    #[test]
    fn a_value_invalidated_during_its_fetch_is_not_cached() {
        let mut batches = Batches::new(config());
        step(&mut batches, 0, Input::Requested(0, keys("a")));
        step(&mut batches, 0, Input::Forget("a".into()));
        let result = [Output::Reply(0, Ok(values("a")))];
        assert_eq!(step(&mut batches, 0, Input::Fetched(0, Ok(values("a")))), result);
        assert_eq!(step(&mut batches, 0, Input::Requested(1, keys("a"))), [fetch(1, "a")]);
        assert!(batches.invalidated.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_faulty_fetch_affects_only_its_own_callers() {
        let clock = Arc::new(SystemClock::new());
        let fetcher = Fetcher::start(FetchConfig::default(), clock, |keys| async move {
            match &*keys[0] {
                "hang" => std::future::pending().await,
                "panic" => panic!("deliberate panic"),
                "fail" => Err("no such table".into()),
                _ => Ok(keys.into_iter().map(|key| (Arc::clone(&key), key.len())).collect()),
            }
        });
        let hanging = tokio::spawn({
            let fetcher = fetcher.clone();
            async move { fetcher.get(["hang"]).await }
        });
        tokio::task::yield_now().await;
        assert_eq!(fetcher.get(["panic"]).await, Err(FetchError::Panicked));
        assert_eq!(fetcher.get(["fail"]).await, Err(FetchError::Failed("no such table".into())));
        let found = fetcher.get(["ada", "bo"]).await.unwrap();
        assert_eq!(found, BTreeMap::from([("ada".into(), 3), ("bo".into(), 2)]));
        assert_eq!(hanging.await.unwrap(), Err(FetchError::Late(Duration::from_secs(5))));
    }
}
