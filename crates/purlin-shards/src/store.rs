//! The requests to one store. Each goes to its shard, and waits while the store is re-sharded.
//!
//! - `scan`, `feed`, `watch`: requests to several shards; `cursor`: their position in each

mod cursor;
mod feed;
mod scan;
mod watch;

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use purlin_coordination::{
    Coordinator,
    client::{
        DEFAULT_TIMEOUT, GetResult, Guard, KvError, KvLease, LockError, LockOptions, RequestError,
        ServiceError, Written,
    },
    machine::{
        Operation, Outcome, Txn,
        shard::{names_in, other_shard, shard_of, shard_of_lease},
    },
};
use purlin_core::Advice;
use purlin_host::BoxFuture;
use purlin_services::{
    LockService,
    error::{CommandError, ReadError, Refused},
    validate,
};
use tokio::time::{Instant, timeout, timeout_at};

pub use self::{cursor::Cursor, feed::StoreFeed, scan::Page, watch::Watch};
use crate::{
    ShardError, capability::backup::part_of, directory::Routes, shards::Inner,
    write_back::UNCHECKED,
};

/// How often a request is repeated while its shard is being copied.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A sharded store of keys and locks. Cheap to clone.
///
/// A hash of the name chooses the shard. If the name has a tag, such as `{acme}` in `orders/{acme}/7`,
/// only the tag counts. Each shard has the [limits](purlin_services::limits) of `node.kv()`.
///
/// # Guarantees
/// Each shard is linearizable, also while it moves. Revisions and fencing tokens compare only within a
/// shard. A shard without a majority refuses its own requests, and the other shards work.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
    name: Arc<str>,
    within: Duration,
}

/// The error of a request to a shard.
pub trait Failure: From<RequestError> {
    /// Returns the error of the group, unless the machine has answered.
    fn of_group(&self) -> Option<&RequestError>;
}

impl Store {
    pub(crate) fn new(inner: Arc<Inner>, name: &str) -> Self {
        Self { inner, name: name.into(), within: DEFAULT_TIMEOUT }
    }

    /// Returns the store's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a handle whose requests time out after `within`. The default is that of `node.kv()`.
    #[must_use]
    pub fn within(&self, within: Duration) -> Self {
        Self { within, ..self.clone() }
    }

    /// Returns the shard that holds the key or lock `name` now, or `None` if the store was removed.
    #[must_use]
    pub fn shard_of(&self, name: &str) -> Option<u32> {
        Some(shard_of(name, self.routes().ok()?.count()))
    }

    /// Reads `key` linearizably.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    #[purlin_macros::compiled_once]
    pub async fn get(&self, key: &str) -> Result<GetResult, KvError> {
        self.check_not_restoring()?;
        self.on(key, |shard| async move {
            let is_sabotaged = purlin_core::sabotage::is_active("moved-replica-serves-reads");
            match is_sabotaged && self.inner.moved().contains(shard.group().name()) {
                true => shard.kv().get_stale(key),
                false => shard.kv().get(key).await,
            }
        })
        .await
    }

    /// Writes `key` unconditionally.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// If the future of this or another write is dropped, the outcome is unknown.
    pub fn put(
        &self,
        key: &str,
        value: impl Into<Bytes>,
    ) -> impl Future<Output = Result<Written, KvError>> + Send {
        self.put_with(key, value.into(), None, None, None)
    }

    /// Writes `key` if its version is `version`. Version 0 means that the key must be absent.
    ///
    /// # Errors
    /// [`KvError::Conflict`], [`KvError::Ask`].
    pub fn put_if(
        &self,
        key: &str,
        value: impl Into<Bytes>,
        version: u64,
    ) -> impl Future<Output = Result<Written, KvError>> + Send {
        self.put_with(key, value.into(), Some(version), None, None)
    }

    /// Writes `key` with the options of [`Kv::put_with`](purlin_coordination::client::Kv::put_with). A
    /// lease must come from the key's shard.
    ///
    /// # Errors
    /// [`KvError::Conflict`], [`KvError::Ask`].
    #[purlin_macros::compiled_once]
    pub async fn put_with(
        &self,
        key: &str,
        value: Bytes,
        if_version: Option<u64>,
        ttl: Option<Duration>,
        lease: Option<u64>,
    ) -> Result<Written, KvError> {
        self.check_not_restoring()?;
        let value = &value;
        let put = |shard: Coordinator| async move {
            shard.kv().put_with(key, value.clone(), if_version, ttl, lease).await
        };
        self.run(|count| common_shard([key], lease, count), put).await
    }

    /// Deletes `key`. Returns whether it existed, and its shard's revision afterwards.
    ///
    /// # Errors
    /// [`KvError::Conflict`] if the key's version is not `if_version`, [`KvError::Ask`].
    #[purlin_macros::compiled_once]
    pub async fn delete(&self, key: &str, if_version: Option<u64>) -> Result<(bool, u64), KvError> {
        self.check_not_restoring()?;
        self.on(key, |shard| async move { shard.kv().delete(key, if_version).await }).await
    }

    /// Runs a transaction, as [`Kv::txn`](purlin_coordination::client::Kv::txn) does.
    ///
    /// # Errors
    /// [`KvError::Ask`]. The transaction is refused unless all of its keys and locks have the same tag or
    /// name. Names that merely share a shard would be separated by a re-shard.
    #[purlin_macros::compiled_once]
    pub async fn txn(&self, txn: Txn) -> Result<(bool, Vec<Outcome>, u64), KvError> {
        self.check_not_restoring()?;
        let txn = &txn;
        let leases =
            txn.then.iter().chain(&txn.otherwise).filter_map(|operation| match operation {
                Operation::Put { lease, .. } => *lease,
                Operation::Get { .. } | Operation::Delete { .. } => None,
            });
        let leases: Vec<_> = leases.collect();
        let route = |count| common_shard(names_in(txn), leases.iter().copied(), count);
        self.run(route, |shard| async move { shard.kv().txn(txn.clone()).await }).await
    }

    /// Grants a lease for the keys that have the tag of `name`. It is renewed until it is dropped.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    #[purlin_macros::compiled_once]
    pub async fn lease(&self, name: &str, ttl: Duration, owner: &str) -> Result<KvLease, KvError> {
        self.on(name, |shard| async move {
            let (inner, name) = (Arc::downgrade(&self.inner), Arc::clone(&self.name));
            let revoke = move |lease, within| -> BoxFuture<'static, ()> {
                let store =
                    inner.upgrade().map(|inner| Self { inner, name: Arc::clone(&name), within });
                Box::pin(async move {
                    if let Some(store) = store
                        && let Err(error) = store.revoke_lease(lease).await
                    {
                        tracing::debug!(lease, %error, "could not revoke a lease; it will expire");
                    }
                })
            };
            shard.kv().lease_in_shard(ttl, owner, Box::new(revoke)).await
        })
        .await
    }

    /// Acquires the lock `name` exclusively, as [`Locks::lock`](purlin_coordination::client::Locks::lock)
    /// does. [`Guard::fenced_write`] accepts the keys that have the lock's tag.
    ///
    /// # Errors
    /// [`LockError`].
    #[purlin_macros::compiled_once]
    pub async fn lock(&self, name: &str, options: LockOptions) -> Result<Guard, LockError> {
        let options = &options;
        self.on(name, |shard| async move { shard.locks().lock(name, options.clone()).await }).await
    }

    /// Acquires the lock `name` in shared mode.
    ///
    /// # Errors
    /// [`LockError`].
    #[purlin_macros::compiled_once]
    pub async fn lock_shared(&self, name: &str, options: LockOptions) -> Result<Guard, LockError> {
        let options = &options;
        self.on(name, |shard| async move { shard.locks().lock_shared(name, options.clone()).await })
            .await
    }

    /// Runs `request` on the shard of `name`. For Purlin's own crates.
    #[doc(hidden)]
    pub async fn on<T, E: Failure, F: Future<Output = Result<T, E>>>(
        &self,
        name: &str,
        request: impl Fn(Coordinator) -> F,
    ) -> Result<T, E> {
        self.run(|count| Ok(shard_of(name, count)), request).await
    }

    /// Runs `request` on the shard that has granted `lease`. For Purlin's own crates.
    #[doc(hidden)]
    pub async fn on_lease<T, E: Failure, F: Future<Output = Result<T, E>>>(
        &self,
        lease: u64,
        request: impl Fn(Coordinator) -> F,
    ) -> Result<T, E> {
        self.run(|count| Ok(shard_of_lease(lease) % count), request).await
    }

    /// Revokes `lease`, and returns whether it existed. For Purlin's own crates.
    ///
    /// A re-shard copies a lease to each shard that has one of its keys or locks, so all are asked then.
    #[purlin_macros::compiled_once]
    #[doc(hidden)]
    pub async fn revoke_lease(&self, lease: u64) -> Result<bool, RequestError> {
        self.repeat(|routes| async move {
            let granting = shard_of_lease(lease) % routes.count();
            let shards =
                if routes.is_resharded { 0..routes.count() } else { granting..granting + 1 };
            let mut revocations = Vec::new();
            for index in shards {
                let shard = self.shard(&routes, index)?;
                revocations.push(async move { Box::pin(shard.revoke_lease(lease)).await });
            }
            let results = futures_util::future::join_all(revocations).await;
            let existed = results.iter().any(|it| matches!(it, Ok(true)));
            match results.into_iter().find_map(Result::err) {
                None => Ok(existed),
                // Other shards have revoked their part.
                Some(_) if existed => Err(CommandError::Unknown.into()),
                Some(error) => Err(error),
            }
        })
        .await
    }

    async fn run<T, E: Failure, F: Future<Output = Result<T, E>>>(
        &self,
        route: impl Fn(u32) -> Result<u32, Refused>,
        request: impl Fn(Coordinator) -> F,
    ) -> Result<T, E> {
        let (route, request) = (&route, &request);
        self.repeat(|routes| async move {
            let index =
                route(routes.count()).map_err(|it| RequestError::from(CommandError::from(it)))?;
            Box::pin(request(self.shard(&routes, index)?)).await
        })
        .await
    }

    /// Repeats `request` while it is not done because the store changes to new shards.
    async fn repeat<T, E: Failure, F: Future<Output = Result<T, E>>>(
        &self,
        request: impl Fn(Arc<Routes>) -> F,
    ) -> Result<T, E> {
        let until = Instant::now() + self.within;
        loop {
            if !self.inner.is_checked() {
                let late = |_| Err(ShardError::Unavailable(UNCHECKED.to_owned()));
                let checked =
                    timeout_at(until, self.inner.check_table()).await.unwrap_or_else(late);
                checked.map_err(|error| failure(&error, Advice::RetryElsewhere(None)))?;
            }
            let routes = self.routes()?;
            let generation = routes.generation;
            let is_replaced = || self.routes().map_or(true, |now| now.generation != generation);
            let is_early = |error: &RequestError| {
                error.outcome() == purlin_core::Outcome::NotDone
                    && (is_resharding(error) || is_replaced())
            };
            // A request that waited for a lock has outlasted the timeout.
            let may_repeat = || is_replaced() || Instant::now() < until;
            match request(routes).await {
                Err(error) if error.of_group().is_some_and(is_early) && may_repeat() => {}
                result => return result,
            }
            let mut changes = self.inner.directory.subscribe();
            if !is_replaced() {
                timeout(RETRY_DELAY, changes.changed()).await.ok();
            }
        }
    }

    /// A restore closes the keys. Locks and leases are in no backup, and continue.
    fn check_not_restoring(&self) -> Result<(), RequestError> {
        let refusal = self.inner.restoring.refusal(|it| it.has(&part_of(&self.name)));
        refusal.map_or(Ok(()), |why| Err(failure(&why, Advice::Retry)))
    }

    fn routes(&self) -> Result<Arc<Routes>, RequestError> {
        let routes = self.inner.directory.borrow().routes.get(&*self.name).cloned();
        routes.ok_or_else(|| failure(&ShardError::NotFound(self.name.to_string()), Advice::GiveUp))
    }

    fn shard(&self, routes: &Routes, index: u32) -> Result<Coordinator, RequestError> {
        let shard = routes.shards[index as usize].as_ref().map(|shard| shard.within(self.within));
        shard.ok_or_else(|| {
            let text =
                format!("{} cannot open shard {index} of the store {}", self.inner.me, self.name);
            failure(&text, Advice::RetryElsewhere(None))
        })
    }
}

impl Routes {
    fn count(&self) -> u32 {
        u32::try_from(self.shards.len()).unwrap_or(u32::MAX)
    }

    /// Lists the shards that can have keys which begin with `prefix`.
    fn covering(&self, prefix: &str) -> std::ops::Range<u32> {
        let only = purlin_coordination::machine::shard::tag(prefix)
            .map(|_| shard_of(prefix, self.count()));
        only.map_or_else(|| 0..self.count(), |index| index..index + 1)
    }
}

/// Returns the shard of `names`, which must have one tag, and of `leases`.
fn common_shard<'a>(
    names: impl IntoIterator<Item = &'a str>,
    leases: impl IntoIterator<Item = u64>,
    count: u32,
) -> Result<u32, Refused> {
    let hashed = |name: &'a str| purlin_coordination::machine::shard::tag(name).unwrap_or(name);
    let mut names = names.into_iter();
    let first = names.next().unwrap_or_default();
    if let Some(other) = names.find(|name| hashed(name) != hashed(first)) {
        return Err(other_shard(other));
    }
    let shard = shard_of(first, count);
    match leases.into_iter().find(|lease| shard_of_lease(*lease) != shard) {
        Some(lease) => Err(validate::malformed("lease", lease, "was granted for another {tag}")),
        None => Ok(shard),
    }
}

fn failure(why: &impl ToString, advice: Advice) -> RequestError {
    let outcome = purlin_core::Outcome::NotDone;
    ServiceError { service: "shards", why: why.to_string(), outcome, advice }.into()
}

fn is_resharding(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::Command(CommandError::Resharding { .. })
            | RequestError::Read(ReadError::Resharding { .. })
    )
}

impl Failure for RequestError {
    fn of_group(&self) -> Option<&RequestError> {
        Some(self)
    }
}

impl Failure for KvError {
    fn of_group(&self) -> Option<&RequestError> {
        if let Self::Ask(error) = self { Some(error) } else { None }
    }
}

impl Failure for LockError {
    fn of_group(&self) -> Option<&RequestError> {
        if let Self::Ask(error) = self { Some(error) } else { None }
    }
}

impl LockService for Store {
    type Guard = Guard;

    async fn lock(&self, name: &str, options: LockOptions) -> Result<Guard, LockError> {
        self.lock(name, options).await
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "store {}", self.name)
    }
}
