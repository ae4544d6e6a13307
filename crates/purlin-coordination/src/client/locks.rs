//! Locks and semaphores.

use std::{future::Future, time::Duration};

use bytes::Bytes;
use purlin_consensus::{CommandError, ReadError};
use purlin_core::Instant;

use super::{
    Coordinator, Keeper, KvError, LockError, LockOptions, Lost, RequestError, Written, kv::millis,
    lessor::ReleaseTarget, unexpected_reply, write_counts::LiveGuard,
};
use crate::machine::{
    ClaimLease, Claimants, Command, Condition, Coordination, Kind, Mode, Operation, Outcome, Query,
    QueryResult, Reply, Resource, Txn,
};

/// A client for named locks. Clones refer to the same group.
#[derive(Debug, Clone)]
pub struct Locks {
    coordinator: Coordinator,
}

impl Locks {
    pub(super) fn new(coordinator: Coordinator) -> Self {
        Self { coordinator }
    }

    /// Acquires the lock `name` exclusively, waiting in the queue if it is held.
    ///
    /// # Units and limits
    /// `name` has 1 to 256 bytes. See [`LockOptions`] for the other limits.
    ///
    /// # Errors
    /// [`LockError`].
    ///
    /// # Guarantees
    /// At most one [`Guard`] per name is held at a time, provided that the holder checks
    /// [`Guard::is_held`] or works inside [`Guard::run`], and is not paused after the check. To
    /// protect against pauses, use the fencing token, which grows with every grant. Requests are
    /// granted in arrival order. On the minority side of a partition nothing is granted, and a held
    /// lock is considered lost within its time to live. Grants survive restarts of the group.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws the request. At worst it expires after its time to live.
    ///
    /// # Source
    /// Burrows 2006 (Chubby).
    pub async fn lock(&self, name: &str, options: LockOptions) -> Result<Guard, LockError> {
        claim(&self.coordinator, Resource::new(Kind::Lock, name), Mode::Exclusive, options).await
    }

    /// Acquires the lock `name` in shared mode.
    ///
    /// # Errors
    /// [`LockError`].
    ///
    /// # Guarantees
    /// As [`Locks::lock`]. No client holds the lock exclusively at the same time. A shared request
    /// never overtakes a waiting exclusive request.
    ///
    /// # Cancel safety
    /// As [`Locks::lock`].
    pub async fn lock_shared(&self, name: &str, options: LockOptions) -> Result<Guard, LockError> {
        claim(&self.coordinator, Resource::new(Kind::Lock, name), Mode::Shared, options).await
    }

    /// Returns the holders and waiters of the lock `name`, or `None` if it has none.
    ///
    /// # Errors
    /// [`RequestError::Read`].
    pub async fn held(&self, name: &str) -> Result<Option<Claimants>, RequestError> {
        Ok(self.coordinator.claimants(&Resource::new(Kind::Lock, name)).await?)
    }
}

/// A distributed counting semaphore. Clones refer to the same semaphore.
#[derive(Debug, Clone)]
pub struct Semaphore {
    coordinator: Coordinator,
    name: String,
    permits: u32,
}

impl Semaphore {
    pub(super) fn new(coordinator: Coordinator, name: &str, permits: u32) -> Self {
        Self { coordinator, name: name.to_owned(), permits }
    }

    /// Acquires `take` permits, waiting in the queue if too few are free.
    ///
    /// # Errors
    /// [`LockError`]; refused when others use the semaphore with another number of permits.
    ///
    /// # Guarantees
    /// As [`Locks::lock`]. ResourceState permits never exceed the total, and requests are granted
    /// in order.
    ///
    /// # Cancel safety
    /// As [`Locks::lock`].
    #[purlin_macros::compiled_once]
    pub async fn acquire(&self, take: u32, options: LockOptions) -> Result<Guard, LockError> {
        let resource = Resource::new(Kind::Semaphore, &self.name);
        claim(&self.coordinator, resource, Mode::Permits { take, of: self.permits }, options).await
    }

    /// Returns the semaphore's holders and waiters, or `None` if it has none.
    ///
    /// # Errors
    /// [`RequestError::Read`].
    pub async fn held(&self) -> Result<Option<Claimants>, RequestError> {
        Ok(self.coordinator.claimants(&Resource::new(Kind::Semaphore, &self.name)).await?)
    }
}

/// Requests `resource` and waits until it is granted or the wait time elapses.
pub(super) async fn claim(
    coordinator: &Coordinator,
    resource: Resource,
    mode: Mode,
    options: LockOptions,
) -> Result<Guard, LockError> {
    let LockOptions { ttl, wait, owner, value } = options;
    let requested_at = coordinator.clock().continuous();
    let waits = wait != Some(Duration::ZERO);
    let by = ClaimLease::New { ttl_ms: millis(ttl), owner, again: false };
    let command = Command::Claim { resource: resource.clone(), mode, by, wait: waits, value };
    match coordinator.execute(&command).await? {
        Reply::Granted { token, lease, .. } => {
            let keeper = keep(coordinator, &resource, lease, requested_at, ttl).await?;
            Ok(Guard::new(coordinator, keeper, resource, token))
        }
        Reply::Waits { lease, .. } => {
            let keeper = keep(coordinator, &resource, lease, requested_at, ttl).await?;
            let granted = granted(coordinator, &resource, &keeper);
            let granted = async {
                tokio::select! {
                    biased;
                    () = keeper.lost() => Err(LockError::Lost(Lost)),
                    token = granted => token,
                }
            };
            let token = match wait {
                None => granted.await?,
                Some(wait) => {
                    let timed_out =
                        LockError::TimedOut { name: resource.name.clone(), waited: wait };
                    tokio::time::timeout(wait, granted).await.map_err(|_elapsed| timed_out)??
                }
            };
            Ok(Guard::new(coordinator, keeper, resource, token))
        }
        Reply::Taken { owner, ttl_ms, .. } => {
            let (name, ends_in) = (resource.name, Duration::from_millis(ttl_ms));
            Err(LockError::Taken { name, owner, ends_in })
        }
        other => Err(unexpected_reply(&other).into()),
    }
}

/// Starts renewing the lease of a claim that was requested at `requested_at`.
///
/// A busy node or a leader change can delay the reply, so that the lease's remaining time is
/// unknown. In that case the lease is renewed first. If it is still valid, it counts from that
/// renewal.
async fn keep(
    coordinator: &Coordinator,
    resource: &Resource,
    lease: u64,
    mut requested_at: Instant,
    ttl: Duration,
) -> Result<Keeper, LockError> {
    if coordinator.clock().continuous() - requested_at > ttl / 2 {
        let again = coordinator.clock().continuous();
        let renewed = coordinator.execute(&Command::Renew { lease, ttl_ms: None, of: None }).await;
        if let Ok(Reply::Leased { .. }) = renewed {
            requested_at = again;
        }
    }
    let keeper =
        coordinator.keep_lease(lease, requested_at, ttl, ReleaseTarget::Claim(resource.clone()));
    // On error, dropping the keeper releases the lease.
    if keeper.is_held() { Ok(keeper) } else { Err(Lost.into()) }
}

/// Waits until the keeper's lease is granted `resource`, and returns the fencing token.
async fn granted(
    coordinator: &Coordinator,
    resource: &Resource,
    keeper: &Keeper,
) -> Result<u64, LockError> {
    let lease = keeper.lease();
    let find = |machine: &Coordination| {
        let held = machine.held(resource)?;
        held.granted.iter().find(|claim| claim.lease == lease).map(|claim| claim.token)
    };
    match coordinator.wait_for(find).await {
        Ok(token) => Ok(token),
        Err(ReadError::NotMember { .. }) => {
            let (mut seen, query) = (0, Query::Granted { resource: resource.clone(), lease });
            loop {
                match coordinator.long_poll(&query, &mut seen).await? {
                    QueryResult::Token(token) if token > 0 => return Ok(token),
                    // Not granted yet. The keeper detects lease expiry.
                    QueryResult::Token(_) => {}
                    other => return Err(coordinator.unexpected_result(&other).into()),
                }
            }
        }
        Err(error) => Err(error.into()),
    }
}

/// A held lock or set of permits. Dropping the guard releases it.
///
/// The lease is renewed in the background. If it cannot be renewed in time, [`Guard::lost`]
/// completes and [`Guard::is_held`] becomes false before the group grants the resource to another
/// client.
#[derive(Debug)]
pub struct Guard {
    pub(super) keeper: Keeper,
    pub(super) coordinator: Coordinator,
    pub(super) token: u64,
    pub(super) resource: Resource,
    /// `None` for a semaphore, which limits concurrency and does not protect keys.
    _live: Option<LiveGuard>,
}

impl Guard {
    fn new(coordinator: &Coordinator, keeper: Keeper, resource: Resource, token: u64) -> Self {
        let _live = (resource.kind != Kind::Semaphore).then(|| LiveGuard::new(&coordinator.writes));
        Self { keeper, coordinator: coordinator.clone(), token, resource, _live }
    }

    /// Returns the fencing token, which is greater than that of every earlier grant. Pass it with
    /// every write to the protected resource.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns the lease ID.
    #[must_use]
    pub fn lease(&self) -> u64 {
        self.keeper.lease()
    }

    /// Returns whether the resource is still held, according to the local clock.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.keeper.is_held()
    }

    /// Returns the time until the lease is considered lost, unless it is renewed.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.keeper.remaining()
    }

    /// Completes when the lease is considered lost. The future may outlive the guard.
    ///
    /// # Cancel safety
    /// Safe.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + 'static {
        self.keeper.lost()
    }

    /// Runs `work` while the resource is held. If the lease is lost, `work` is dropped at its
    /// current await point.
    ///
    /// # Errors
    /// [`Lost`]. Requests that `work` already sent may still take effect. If that matters, send
    /// [`Guard::token`] with them.
    ///
    /// # Cancel safety
    /// The same as for `work`. Dropping the future does not release the guard.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, Lost> {
        tokio::select! {
            biased;
            () = self.keeper.lost() => Err(Lost),
            done = work => Ok(done),
        }
    }

    /// Writes `key` only if this grant is still held when the group applies the write.
    ///
    /// # Errors
    /// [`LockError::Lost`] if the token is stale: nothing was written. [`LockError::Ask`].
    ///
    /// # Guarantees
    /// No write by an earlier holder is accepted after a grant to a later holder, however long any
    /// process is paused.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    pub fn fenced_write(
        &self,
        key: &str,
        value: impl Into<Bytes>,
    ) -> impl Future<Output = Result<Written, LockError>> + Send {
        self.write_if_held(key, value.into())
    }

    async fn write_if_held(&self, key: &str, value: Bytes) -> Result<Written, LockError> {
        let (resource, token) = (self.resource.clone(), self.token);
        let put = Operation::Put { key: key.to_owned(), value, ttl_ms: None, lease: None };
        let conditions = vec![Condition::Held { resource, token }];
        let txn = Txn { conditions, then: vec![put], otherwise: Vec::new() };
        let (succeeded, outcomes, revision) = match self.coordinator.kv().txn(txn).await {
            Ok(done) => done,
            Err(KvError::Ask(error)) => return Err(error.into()),
            Err(other) => {
                let why = format!("unexpected transaction error: {other}");
                return Err(RequestError::from(CommandError::ReplyLost(why)).into());
            }
        };
        match outcomes.first() {
            Some(Outcome::Written(version)) if succeeded => {
                Ok(Written { version: *version, revision })
            }
            _ => Err(Lost.into()),
        }
    }

    /// Stops renewing the lease without releasing it. Use this after acquiring on behalf of another
    /// client, which then renews the lease.
    pub fn leave(self) {
        self.keeper.detach();
    }

    /// Releases the resource. Waits up to `within` for the reply. If the release fails, the lease
    /// expires after its time to live.
    #[purlin_macros::compiled_once]
    pub async fn release(self, within: Duration) {
        self.keeper.end(within).await;
    }
}
