//! [`Work`]: a node's handle to its store and its runner.

use std::{
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Arc, Once,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{Clock, NodeId, Rng, watch};
use purlin_host::restoring::Restoring;
use purlin_services::keeper::safety_margin;
#[cfg(feature = "postgres")]
use purlin_work_engine::JobRef;
use purlin_work_engine::{Command, Query, QueryResult, Reply, RequestKey, RunnerId, RunnerSpec};
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    Alarms, Archive, Keys, WorkError, Worker,
    alarms::FailingSince,
    backoff::millis,
    driver::{Delivery, Driver, Message},
    duties,
    history::{History, mover, store::HistoryStore},
    runner::{Input, Status},
    store::{Store, StoreError},
    testing,
    waiters::Waiters,
};

const QUERY_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a drain waits for each of its last writes. The last node of a cluster has no quorum.
const DRAIN_WRITE_WAIT: Duration = Duration::from_secs(1);

/// The settings of [`Work`] on one node.
#[non_exhaustive]
pub struct Settings {
    /// The node that holds the leases.
    pub node: NodeId,
    /// The clock for leases and timeouts. Must advance with the runtime's clock.
    pub clock: Arc<dyn Clock>,
    /// The source of jitter, request keys and salts. Its seed must differ at every start.
    pub rng: Rng,
    /// How long the jobs of a crashed node wait before they run elsewhere. The default is 10 s.
    pub lease: Duration,
    /// How long a request is repeated while the store is unreachable. The default is 10 s.
    pub request_timeout: Duration,
    /// The keys of encrypted arguments.
    pub keys: Keys,
    /// How long ended jobs are kept, on all nodes. If unset, the stored value stays.
    pub retention: Option<Duration>,
    /// Where this node archives jobs. This turns archiving on for the whole store. A node that
    /// starts with a `retention` and no archive turns it off.
    pub archive: Option<Archive>,
    /// How long the first [`Work::register`] waits for a store that is still forming, if that is
    /// longer than `request_timeout`. The default is zero.
    pub formation_timeout: Duration,
    /// The database whose outbox feeds the store. A lookup or a signal by key that finds no job
    /// then waits for the committed rows. This does not start an [`Outbox`](crate::outbox::Outbox).
    #[cfg(feature = "postgres")]
    pub outbox: Option<crate::store::DatabaseUrl>,
    /// Where ended jobs move. Without it, the engine deletes them at its bounds.
    pub(crate) history: Option<Arc<History>>,
    pub(crate) restoring: Restoring,
}

impl Settings {
    /// Creates the default settings.
    #[must_use]
    pub fn new(node: NodeId, clock: Arc<dyn Clock>, rng: Rng) -> Self {
        Self {
            node,
            clock,
            rng,
            lease: Duration::from_secs(10),
            request_timeout: Duration::from_secs(10),
            keys: Keys::default(),
            retention: None,
            archive: None,
            formation_timeout: Duration::ZERO,
            #[cfg(feature = "postgres")]
            outbox: None,
            history: None,
            restoring: Restoring::default(),
        }
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the generator: its state would reveal all its future output.
        f.debug_struct("Settings")
            .field("node", &self.node)
            .field("lease", &self.lease)
            .finish_non_exhaustive()
    }
}

/// Enqueues, runs and inspects jobs and workflows. Cheap to clone.
///
/// The service stops when the last clone is dropped. A handler that owns a clone prevents that, so
/// use [`Job::work`](crate::Job::work) in handlers, or call [`Work::stop`].
#[derive(Clone)]
pub struct Work {
    pub(crate) inner: Arc<Inner>,
    /// Unset in the service's own tasks, which must not keep it alive.
    owner: Option<Arc<StopOnDrop>>,
}

pub(crate) struct Inner {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) restoring: Restoring,
    /// The state of the last restore through this node.
    pub(crate) restore: Mutex<crate::restore::Progress>,
    /// The identity and lease of the first session, without kinds.
    pub(crate) runner: RunnerSpec,
    pub(crate) request_timeout: Duration,
    pub(crate) keys: Keys,
    pub(crate) retention: Option<Duration>,
    pub(crate) archive: Option<Archive>,
    pub(crate) history: Option<Arc<History>>,
    /// Zero after the first registration.
    formation_timeout: Mutex<Duration>,
    #[cfg(feature = "postgres")]
    pub(crate) outbox: crate::outbox::Link,
    pub(crate) worker: Mutex<Worker>,
    pub(crate) workflows: crate::workflow::Registry,
    pub(crate) waiters: Waiters,
    pub(crate) alarms: Alarms,
    pub(crate) failing_since: Mutex<FailingSince>,
    pub(crate) status: watch::Sender<Status>,
    /// Whether polling the store keeps a connection of a large cluster open. Unset means never.
    pub(crate) is_distant: std::sync::OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Changes before a recovery may lose writes of the store.
    pub(crate) recoveries: watch::Sender<u64>,
    /// Whether the retention of this node's settings is stored.
    pub(crate) has_stored_retention: watch::Sender<bool>,
    /// The continuous time after which no handler may be polled.
    pub(crate) must_stop_at_ms: AtomicU64,
    pub(crate) stopped: CancellationToken,
    clock: Arc<dyn Clock>,
    rng: Mutex<Rng>,
    /// The driver moves commands from this channel to the bounded batcher without waiting.
    messages: mpsc::UnboundedSender<Message>,
    inbox: Mutex<Option<mpsc::UnboundedReceiver<Message>>>,
    activated: Once,
    mode: testing::Mode,
}

struct StopOnDrop(Work);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop();
    }
}

impl Work {
    /// Creates the service. It starts no task and does not use `store` until its first request.
    #[must_use]
    pub fn start(store: Arc<dyn Store>, settings: Settings) -> Self {
        Self::with_mode(store, settings, testing::Mode::Live)
    }

    pub(crate) fn with_mode(
        store: Arc<dyn Store>,
        settings: Settings,
        mode: testing::Mode,
    ) -> Self {
        let Settings {
            node, clock, mut rng, lease, request_timeout, keys, retention, archive, ..
        } = settings;
        // Random, so that two services of one node never share a lease.
        let session = rng.next_u64() >> 32;
        let id = RunnerId { node: node.name.to_string(), incarnation: node.incarnation.0, session };
        let (messages, inbox) = mpsc::unbounded_channel();
        let store: Arc<dyn Store> = match settings.history.clone() {
            Some(history) => {
                Arc::new(HistoryStore::new(store, history, settings.restoring.clone()))
            }
            None => store,
        };
        let inner = Arc::new(Inner {
            store,
            history: settings.history,
            restoring: settings.restoring,
            restore: Mutex::default(),
            runner: RunnerSpec { id, lease_ms: millis(lease), ..RunnerSpec::default() },
            request_timeout,
            keys,
            retention,
            archive,
            formation_timeout: Mutex::new(settings.formation_timeout),
            #[cfg(feature = "postgres")]
            outbox: crate::outbox::Link::new(settings.outbox),
            worker: Mutex::default(),
            workflows: crate::workflow::Registry::default(),
            waiters: Waiters::default(),
            alarms: Alarms::default(),
            failing_since: Mutex::default(),
            status: watch::Sender::new(Status::default()),
            is_distant: std::sync::OnceLock::new(),
            recoveries: watch::Sender::new(0),
            has_stored_retention: watch::Sender::new(false),
            must_stop_at_ms: AtomicU64::new(0),
            stopped: CancellationToken::new(),
            clock,
            rng: Mutex::new(rng),
            messages,
            inbox: Mutex::new(Some(inbox)),
            activated: Once::new(),
            mode,
        });
        let owner = StopOnDrop(Self { inner: Arc::clone(&inner), owner: None });
        Self { inner, owner: Some(Arc::new(owner)) }
    }

    /// Starts the tasks that expire leases and apply retention, without waiting for a request.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn activate(&self) {
        self.inner.activated.call_once(|| {
            let Some(inbox) = self.inner.inbox.lock().take() else { return };
            let work = self.unowned();
            let driver = Driver::new(work.clone(), inbox, self.inner.rng.lock().fork());
            self.spawn(Box::pin(driver.run()));
            self.spawn(Box::pin(duties::run(work.clone())));
            if self.inner.history.is_some() {
                self.spawn(Box::pin(mover::run(work.clone())));
            }
            self.spawn(Box::pin(async move { work.inner.waiters.serve(&work).await }));
        });
    }

    /// Stores `command` and returns its reply. Concurrent commands share one flush.
    ///
    /// # Errors
    /// A refusal is [`WorkError::Refused`]. After a failure of the store, the command is repeated
    /// until [`Settings::request_timeout`].
    ///
    /// # Cancel safety
    /// Dropping the future abandons the reply, not the command.
    #[purlin_macros::compiled_once]
    pub async fn execute(&self, command: Command) -> Result<Reply, WorkError> {
        #[cfg(feature = "postgres")]
        let repetition = match &command {
            Command::Signal { to: to @ JobRef::Key { .. }, .. } => {
                Some(Box::new((to.clone(), command.clone())))
            }
            _ => None,
        };
        let reply = self.submit(command).await;
        #[cfg(feature = "postgres")]
        let reply = match repetition {
            Some(signal) if self.await_outbox(&signal.0, &reply).await? => {
                self.submit(signal.1).await
            }
            _ => reply,
        };
        let reply = reply?;
        if self.inner.mode == testing::Mode::Inline && self.owner.is_some() {
            Box::pin(testing::settle(self)).await?;
        }
        Ok(reply)
    }

    /// Queues `command` immediately, behind the earlier commands of this node.
    ///
    /// # Limits
    /// A command has at most 2 MiB, and all queued commands 64 MiB. The journal entries and results
    /// of running jobs are always queued, and have no timeout.
    pub fn submit(&self, command: Command) -> Pending {
        if self.inner.stopped.is_cancelled() {
            return Pending(None);
        }
        self.activate();
        let (caller, reply) = oneshot::channel();
        self.send(Message::Command(command, caller));
        Pending(Some(reply))
    }

    /// Answers `query` from a state that includes every command acknowledged before this call.
    ///
    /// # Errors
    /// The query was refused, or the store was unreachable until [`Settings::request_timeout`].
    #[purlin_macros::compiled_once]
    pub async fn query(&self, query: Query) -> Result<QueryResult, WorkError> {
        let answer = Box::pin(self.read(&query, None)).await;
        #[cfg(feature = "postgres")]
        if let Query::Job(job) = &query
            && self.await_outbox(job, &answer).await?
        {
            return Box::pin(self.read(&query, None)).await;
        }
        answer
    }

    /// Waits up to `within` until the answer to `query` [is news](QueryResult::is_news), and returns the
    /// answer. It may lack recent commands of other nodes.
    ///
    /// # Errors
    /// As for [`Work::query`].
    pub async fn poll(&self, query: Query, within: Duration) -> Result<QueryResult, WorkError> {
        Box::pin(self.read(&query, Some(within))).await
    }

    /// Stops claiming jobs permanently, and waits up to `grace` for the running jobs. It then stops
    /// the rest and returns them to their queues, which costs no try. Enqueuing still works.
    ///
    /// # Limits
    /// Returns at most a quarter of the lease and 2 s after `grace`. If the store is unreachable,
    /// the jobs become available when the lease expires.
    #[purlin_macros::compiled_once]
    pub async fn drain(&self, grace: Duration) {
        self.send(Message::Input(Input::DrainRequested { grace }));
        if !self.inner.activated.is_completed() {
            return;
        }
        let stopping = safety_margin(Duration::from_millis(self.inner.runner.lease_ms));
        let mut status = self.inner.status.subscribe();
        let drained = async {
            let idle = status.wait_for(|status| status.drained);
            timeout(grace.saturating_add(stopping + DRAIN_WRITE_WAIT), idle).await.ok();
            timeout(DRAIN_WRITE_WAIT, status.wait_for(|status| !status.leaving)).await.ok();
            Ok(())
        };
        self.unless_stopped(drained).await.ok();
    }

    /// Ends the service's tasks and drops its handlers, as a crash would. The store stays open.
    /// Call [`Work::drain`] first, so that running jobs do not wait for the lease to expire.
    pub fn stop(&self) {
        self.inner.workflows.clear();
        self.inner.stopped.cancel();
        let handlers = std::mem::take(&mut *self.inner.worker.lock());
        drop(handlers);
    }

    /// Returns the store.
    #[must_use]
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.inner.store
    }

    /// Returns the node's clock.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.inner.clock
    }

    /// Returns a number from the node's generator.
    #[must_use]
    pub fn random(&self) -> u64 {
        self.inner.rng.lock().next_u64()
    }

    /// Returns a new key for a [`Command`] that has a `request` field.
    #[must_use]
    pub fn request_key(&self) -> RequestKey {
        format!("{:x}", self.random_u128() >> 32)
    }

    /// Stores a tick. Until one has been stored, waits for up to [`Settings::formation_timeout`].
    pub(crate) async fn tick_once_formed(&self) -> Result<(), WorkError> {
        let until = self.clock().now() + *self.inner.formation_timeout.lock();
        loop {
            match self.execute(Command::Tick).await {
                Ok(_) => break,
                Err(
                    error @ (WorkError::TimedOut
                    | WorkError::Store(StoreError::Unavailable(_) | StoreError::Unknown(_))),
                ) if self.clock().now() < until => {
                    tracing::warn!(%error, "waiting for the job store to form");
                }
                Err(error) => return Err(error),
            }
        }
        *self.inner.formation_timeout.lock() = Duration::ZERO;
        Ok(())
    }

    pub(crate) fn seal(&self, kind: &str, args: String) -> Result<String, WorkError> {
        self.inner.keys.seal(kind, args, self.random_u128())
    }

    pub(crate) fn open(&self, kind: &str, args: &str) -> Result<Option<String>, String> {
        self.inner.keys.open(kind, args)
    }

    pub(crate) fn send(&self, message: Message) {
        // This fails only after a stop.
        self.inner.messages.send(message).ok();
    }

    pub(crate) fn is_past_lease(&self) -> bool {
        let must_stop_at =
            Duration::from_millis(self.inner.must_stop_at_ms.load(Ordering::Acquire));
        self.clock().continuous().since_start() >= must_stop_at
    }

    pub(crate) async fn unless_stopped<T>(
        &self,
        request: impl Future<Output = Result<T, WorkError>>,
    ) -> Result<T, WorkError> {
        self.inner.stopped.run_until_cancelled(request).await.unwrap_or(Err(WorkError::Stopped))
    }

    async fn read(
        &self,
        query: &Query,
        within: Option<Duration>,
    ) -> Result<QueryResult, WorkError> {
        self.activate();
        let (store, mut last_error) = (self.store(), WorkError::TimedOut);
        let until = within.map(|within| self.clock().now() + within);
        let attempts = async {
            loop {
                let answer = match until {
                    Some(until) => store.poll(query, until.saturating_since(self.clock().now())),
                    None => store.query(query),
                };
                match answer.await {
                    Err(StoreError::Unavailable(cause) | StoreError::Unknown(cause)) => {
                        last_error = StoreError::Unavailable(cause).into();
                    }
                    answer => return Ok(answer?.into_result()?),
                }
                sleep(QUERY_RETRY_DELAY).await;
            }
        };
        let limit = within.unwrap_or_default().saturating_add(self.inner.request_timeout);
        let started = self.clock().continuous();
        let answer = timeout(limit, self.unless_stopped(attempts)).await.unwrap_or(Err(last_error));
        match &answer {
            // A poll may be answered from a stale copy, so it does not show the store's health.
            _ if within.is_some() => {}
            Ok(_) | Err(WorkError::Refused(_)) => self.read_succeeded(),
            Err(WorkError::Stopped | WorkError::Store(StoreError::Closed)) => {}
            Err(error) => self.read_failed(started, error),
        }
        answer
    }

    /// Returns a handle that does not keep the service alive.
    pub(crate) fn unowned(&self) -> Self {
        Self { inner: Arc::clone(&self.inner), owner: None }
    }

    pub(crate) fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let stopped = self.inner.stopped.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stopped.cancelled() => {}
                () = task => {}
            }
        });
    }

    fn random_u128(&self) -> u128 {
        let mut rng = self.inner.rng.lock();
        u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64())
    }
}

impl fmt::Debug for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Work({}, {})", self.inner.runner.id.node, self.store().name())
    }
}

/// The reply to a [submitted](Work::submit) command. Dropping it does not withdraw the command.
#[derive(Debug)]
#[must_use = "the command may be refused"]
pub struct Pending(Option<oneshot::Receiver<Delivery>>);

impl Future for Pending {
    type Output = Result<Reply, WorkError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(reply) = &mut self.0 else { return Poll::Ready(Err(WorkError::Stopped)) };
        Poll::Ready(match ready!(Pin::new(reply).poll(cx)) {
            Ok((reply, _hold)) => reply,
            Err(_) => {
                Err(StoreError::Unknown("the node stopped before the job store replied".into())
                    .into())
            }
        })
    }
}
