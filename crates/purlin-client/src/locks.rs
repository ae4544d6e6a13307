//! Locks and elections, with leases that are renewed in the background.
//!
//! A lease is timed on the local clock, from just before it was requested. That cannot stop a paused
//! process, so a resource that needs a single writer must check the [fencing token](Lock::token).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use purlin_api::locks;
use purlin_core::{Clock, Instant, SystemClock};
pub use purlin_services::keeper::LeaseKeeper;
use purlin_services::keeper::{Keeper, Lessor, Renewal, renewal_interval, usable_for};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{
    Client, Error, Request, payload,
    request::millis,
    stream::{ResumeScope, Watch},
};

/// The kind of a lock. The other kind is `election`.
const LOCK: &str = "lock";
/// The response timeout, in addition to the request's wait in the queue.
const RESPONSE_WITHIN: Duration = Duration::from_secs(15);
/// The timeout for releasing a lease.
const RELEASE_WITHIN: Duration = Duration::from_secs(5);

impl Client {
    /// Prepares a request for the lock `name`. By default it is exclusive and does not wait.
    pub fn lock(&self, name: &str) -> LockRequest {
        LockRequest::new(self, LOCK, name, Bytes::new())
    }

    /// Prepares a campaign in the election `name`. Observers see `value` while this client leads.
    pub fn campaign(&self, name: &str, value: impl Into<Bytes>) -> LockRequest {
        LockRequest::new(self, "election", name, value.into())
    }

    /// Streams the leader of an election, starting with the current one.
    pub async fn observe(&self, name: &str) -> Result<Watch<Leader>, Error> {
        let request = Request::to(locks::Observe::new(name), ());
        self.watch(request, ResumeScope::None).await
    }
}

/// A request for a lock, or for the leadership of an election.
#[derive(Debug, Clone)]
#[must_use]
pub struct LockRequest {
    client: Client,
    /// `lock` or `election`, as in the API's conditions.
    kind: &'static str,
    name: String,
    value: Bytes,
    ttl: Duration,
    wait: Duration,
    owner: String,
    is_shared: bool,
    store: Option<String>,
}

impl LockRequest {
    fn new(client: &Client, kind: &'static str, name: &str, value: Bytes) -> Self {
        let (client, name, owner) = (client.clone(), name.to_owned(), String::new());
        let (ttl, wait) = (Duration::from_secs(10), Duration::ZERO);
        Self { client, kind, name, value, ttl, wait, owner, is_shared: false, store: None }
    }

    /// Sets how long the lease lasts without a renewal: from 100 ms to 30 days. Default: 10 s.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Waits in the queue for up to `wait`, which is at most 10 minutes.
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait, ..self }
    }

    /// Sets the name under which listings show this client.
    pub fn owner(self, owner: &str) -> Self {
        Self { owner: owner.to_owned(), ..self }
    }

    /// Shares a lock with other shared holders. Nodes refuse this for an election.
    pub fn shared(self) -> Self {
        Self { is_shared: true, ..self }
    }

    /// Takes the lock in a sharded store. For the `purlin` command, which makes no fenced writes.
    #[doc(hidden)]
    pub fn store(self, store: Option<&str>) -> Self {
        Self { store: store.map(str::to_owned), ..self }
    }

    /// Acquires the lock or leadership, and starts a task that renews its lease.
    ///
    /// # Errors
    /// The code is `held` if another client is still the holder after the wait. If the outcome is
    /// unknown, any granted lease expires on its own.
    pub async fn acquire(&self) -> Result<Lock, Error> {
        let grant = self.grant().await?;
        let (clock, lease, token) = (Arc::clone(&grant.clock), grant.lease, grant.token);
        let (requested_at, lessor) = (grant.requested_at, Background(grant));
        let keeper = Keeper::start_by(clock, lessor, lease, requested_at, self.ttl);
        Ok(Lock { keeper, token, kind: self.kind, name: self.name.clone() })
    }

    /// Like [`LockRequest::acquire`], but the caller renews and releases the lease.
    pub async fn grant(&self) -> Result<Grant, Error> {
        #[derive(Deserialize)]
        struct Granted {
            token: u64,
            lease: String,
        }
        let request = self.request().wait(self.wait).timeout(RESPONSE_WITHIN);
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let requested_at = clock.continuous();
        let response = self.client.send(request).await?;
        let Granted { token, lease } = response.json()?;
        let lease = lease.parse().map_err(|error| response.invalid(&error))?;
        let (client, ttl) = (self.client.clone(), self.ttl);
        let (kind, name, store) = (self.kind, self.name.clone(), self.store.clone());
        let mut grant = Grant { client, kind, name, store, lease, token, ttl, clock, requested_at };
        if let Err(error) = self.confirm(&mut grant).await {
            grant.release().await;
            return Err(error);
        }
        Ok(grant)
    }

    fn request(&self) -> Request {
        let (ttl_ms, mode) = (millis(self.ttl), self.is_shared.then_some("shared"));
        if self.kind == LOCK {
            let acquire = locks::Acquire::new(&self.name).ttl_ms(ttl_ms).owner(&self.owner);
            return Request::to(acquire.mode(mode).store(self.store.as_deref()), ());
        }
        let campaign = locks::Campaign::new(&self.name).ttl_ms(ttl_ms).owner(&self.owner);
        // An election has no mode. Sending one makes the node refuse it, instead of ignoring it here.
        mode.iter()
            .fold(Request::to(campaign, self.value.clone()), |it, mode| it.query("mode", mode))
    }

    /// Makes sure that a known part of the lease remains.
    async fn confirm(&self, grant: &mut Grant) -> Result<(), Error> {
        let now = grant.clock.continuous();
        if now.saturating_since(grant.requested_at) >= renewal_interval(self.ttl) {
            // The request took long, so the remaining time is unknown until a renewal succeeds.
            grant.requested_at = now;
            grant.renew().await?;
        }
        if !grant.keeper().is_held() {
            // Another client may hold the lease by now.
            let Self { kind, name, .. } = self;
            return Err(Error::Unknown(format!("{kind} {name:?} was granted too late to use")));
        }
        Ok(())
    }
}

/// A held lock or leadership. Dropping it releases the lease in the background.
#[derive(Debug)]
#[must_use = "dropping the lock releases it"]
pub struct Lock {
    keeper: Keeper,
    token: u64,
    kind: &'static str,
    name: String,
}

impl Lock {
    /// Returns the fencing token, which is greater than that of every earlier grant.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns whether the lease is still usable, according to the local clock.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.keeper.is_held()
    }

    /// Completes when a node reports that the lease has ended, or when 75 % of its time to live has
    /// passed without a renewal. Stop the protected work then. Cancel safe.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + 'static {
        self.keeper.lost()
    }

    /// Releases the lock, and waits up to 5 s for the response. On failure the lease expires.
    pub async fn release(self) {
        self.keeper.end(RELEASE_WITHIN).await;
    }

    pub(crate) fn lease(&self) -> u64 {
        self.keeper.lease()
    }

    /// Returns the condition of a transaction that holds while this grant does.
    pub(crate) fn condition(&self) -> Value {
        json!({ self.kind: self.name, "token": self.token })
    }
}

/// A granted lease that nothing renews yet.
#[derive(Debug)]
pub struct Grant {
    client: Client,
    kind: &'static str,
    name: String,
    store: Option<String>,
    lease: u64,
    token: u64,
    ttl: Duration,
    clock: Arc<dyn Clock>,
    requested_at: Instant,
}

impl Grant {
    /// Returns the fencing token.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns the id of the lease.
    #[must_use]
    pub fn lease(&self) -> u64 {
        self.lease
    }

    /// Creates the keeper that schedules [`Grant::renew`] and decides when the lease is lost.
    #[must_use]
    pub fn keeper(&self) -> LeaseKeeper {
        LeaseKeeper::new(Arc::clone(&self.clock), self.requested_at, self.ttl)
    }

    /// Renews the lease through the first node that succeeds. Renewal is safe to repeat, so a slow
    /// request stays open while the next node is tried.
    ///
    /// # Errors
    /// The code is `lease_over` if the lease has ended. Otherwise the error is that of the last node.
    pub async fn renew(&self) -> Result<(), Error> {
        let request = match (self.kind, self.lease.to_string()) {
            (LOCK, lease) => {
                Request::to(locks::Renew::new(&self.name, lease).store(self.store.as_deref()), ())
            }
            (_, lease) => Request::to(locks::RenewLeadership::new(&self.name, lease), ()),
        };
        let request = request.timeout(usable_for(self.ttl));
        let (mut untried, mut pending) = (self.client.urls(), FuturesUnordered::new());
        let first = untried[0].clone();
        untried.reverse();
        let mut last = None;
        loop {
            if let Some(url) = untried.pop() {
                let (node, request) = (self.client.at(&url), request.clone());
                pending.push(async move { node.json::<Renewed>(request).await.map(|_| url) });
            }
            match timeout(renewal_interval(self.ttl) / 2, pending.next()).await {
                Ok(Some(Ok(url))) => {
                    self.client.leave(&first, Some(&url));
                    return Ok(());
                }
                Ok(Some(Err(error))) if is_ended(&error) => return Err(error),
                Ok(Some(Err(error))) => last = Some(error),
                Ok(None) => return Err(last.expect("a client has at least one node")),
                Err(_elapsed) => {}
            }
        }
    }

    /// Releases the lease, and waits up to 5 s for the response. On failure the lease expires.
    pub async fn release(&self) {
        let request = match (self.kind, self.lease.to_string()) {
            (LOCK, lease) => {
                Request::to(locks::Release::new(&self.name, lease).store(self.store.as_deref()), ())
            }
            (_, lease) => Request::to(locks::Resign::new(&self.name, lease), ()),
        };
        drop(timeout(RELEASE_WITHIN, self.client.send(request)).await);
    }
}

/// Requires a field of a real renewal, so that another server's 200 extends no lease.
#[derive(Deserialize)]
struct Renewed {
    #[serde(rename = "token")]
    _token: u64,
}

fn is_ended(error: &Error) -> bool {
    error.code() == Some("lease_over")
}

/// Connects a grant to the task of a [`Keeper`].
struct Background(Grant);

impl Lessor for Background {
    async fn renew(&self, _within: Duration) -> Renewal {
        match self.0.renew().await {
            Ok(()) => Renewal::Renewed,
            Err(error) if is_ended(&error) => Renewal::Ended,
            Err(_) => Renewal::Unknown,
        }
    }

    async fn give_back(&self, _within: Duration) {
        self.0.release().await;
    }
}

/// The leader of an election. All fields are `None` while there is no leader.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Leader {
    /// The leader's fencing token.
    pub token: Option<u64>,
    /// The name that the leader gave as its owner.
    pub owner: Option<String>,
    /// The value of the leader's campaign.
    #[serde(flatten, deserialize_with = "payload::optional")]
    pub value: Option<Bytes>,
}
