//! Locks and elections, implemented as queues of leased keys.
//!
//! A *claim* is a key under the resource's prefix, written with its own lease. The oldest claim
//! holds the resource. Every other claim watches its predecessor, so a release wakes only one
//! waiter. The key's create revision is the fencing token. It is greater for each later holder, and
//! a transaction can check that the token's key still exists.
//!
//! # Source
//! The recipes of etcd's own clients (`concurrency.Mutex`, `concurrency.Election`), whose keys are
//! compatible with these. They derive from Hunt et al. 2010 §2.4 (ZooKeeper).

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::Stream;
use purlin_core::{Advice, Clock, SystemClock};
use purlin_services::{
    election::{ElectionService, Leader},
    error::{Refused, RequestError},
    follow::{Follow, FollowStream},
    keeper::{Keeper, Lessor, Renewal},
    kv::{KvError, Operation, Outcome, Txn, Written},
    lock::{Holding, LockError, LockOptions, LockService, Lost},
    resource::{Kind, Resource},
    validate,
};
use tokio::time::sleep;

use crate::{
    Etcd,
    connection::{RETRY_DELAY, RetryPolicy},
    kv::{refusal, unexpected_reply},
    watch::EventStream,
    wire::{
        Compare, CompareOperand, CompareResult, Empty, KeyValue, LeaseRequest, LeaseResponse,
        PutRequest, RangeRequest, Request, Response, SortOrder, SortTarget, TxnRequest, prefix_end,
        revision,
    },
};

/// Pauses if `error` is retryable, and otherwise returns it.
async fn pause_if_retryable(error: RequestError) -> Result<(), RequestError> {
    if error.advice() != Advice::Retry {
        return Err(error);
    }
    sleep(RETRY_DELAY).await;
    Ok(())
}

/// Applies the same checks to a claim as a coordination group.
fn check(resource: &Resource, options: &LockOptions) -> Result<(), Refused> {
    resource.check()?;
    validate::claim_value(&options.value)?;
    validate::ttl(u64::try_from(options.ttl.as_millis()).unwrap_or(u64::MAX))?;
    validate::owner(&options.owner)
}

/// The key prefix of a resource's claims.
#[derive(Debug, Clone)]
pub(crate) struct ClaimQueue {
    prefix: Bytes,
}

impl ClaimQueue {
    /// Returns `None` for a semaphore, which this backend does not support.
    pub(crate) fn of(resource: &Resource) -> Option<Self> {
        let kind = match resource.kind {
            Kind::Lock => "locks",
            Kind::Election => "elections",
            Kind::Semaphore => return None,
        };
        // Escape `/`, or the claims on `a/b` would fall under the prefix of `a`.
        let name = resource.name.replace('%', "%25").replace('/', "%2F");
        Some(Self { prefix: format!("purlin/{kind}/{name}/").into() })
    }

    pub(crate) fn prefix(&self) -> Bytes {
        self.prefix.clone()
    }

    /// A request for all claims.
    pub(crate) fn claims(&self) -> RangeRequest {
        let (key, range_end) = (self.prefix(), prefix_end(&self.prefix));
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }

    /// A request for the oldest claim, which is the holder's.
    fn first(&self) -> RangeRequest {
        RangeRequest {
            limit: 1,
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Create.into(),
            ..self.claims()
        }
    }

    /// A request for the claim immediately before `token`.
    fn before(&self, token: u64) -> RangeRequest {
        RangeRequest {
            limit: 1,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            keys_only: true,
            max_create_revision: token - 1,
            ..self.claims()
        }
    }

    /// A condition that holds if the resource has no claims.
    fn is_free(&self) -> Compare {
        let range_end = prefix_end(&self.prefix);
        Compare {
            range_end,
            ..Compare::new(self.prefix(), CompareResult::Equal, CompareOperand::Create(0))
        }
    }

    /// Conditions that hold if the claim with this key and token exists and is the oldest.
    pub(crate) fn is_held(&self, key: Bytes, token: u64) -> Vec<Compare> {
        let oldest = Compare {
            range_end: prefix_end(&self.prefix),
            ..Compare::new(self.prefix(), CompareResult::Greater, CompareOperand::Create(token - 1))
        };
        vec![Compare::new(key, CompareResult::Equal, CompareOperand::Create(token)), oldest]
    }
}

/// Encodes the value of a claim's key. Without an owner it is just `value`, so other etcd clients
/// can read it. A header with the owner is added if there is one, or if `value` starts with 0.
fn encode_claim(owner: &str, value: &Bytes) -> Bytes {
    if owner.is_empty() && value.first() != Some(&0) {
        return value.clone();
    }
    let mut encoded = BytesMut::with_capacity(3 + owner.len() + value.len());
    encoded.put_u8(0);
    encoded.put_u16(u16::try_from(owner.len()).expect("checked: at most 256 bytes"));
    encoded.put_slice(owner.as_bytes());
    encoded.put_slice(value);
    encoded.freeze()
}

fn decode_claim(mut encoded: Bytes) -> (String, Bytes) {
    let whole = encoded.clone();
    if encoded.len() < 3 || encoded.get_u8() != 0 {
        return (String::new(), whole);
    }
    let length = usize::from(encoded.get_u16());
    if length > encoded.len() {
        return (String::new(), whole);
    }
    let owner = encoded.split_to(length);
    (String::from_utf8_lossy(&owner).into_owned(), encoded)
}

fn leader(kv: KeyValue) -> Leader {
    let (owner, value) = decode_claim(kv.value);
    Leader { token: kv.create_revision, owner, value }
}

/// A lease granted by etcd.
struct EtcdLessor {
    etcd: Etcd,
    id: u64,
}

impl Lessor for EtcdLessor {
    async fn renew(&self, within: Duration) -> Renewal {
        match self.etcd.within(within).renew_lease(self.id).await {
            Ok(true) => Renewal::Renewed,
            Ok(false) => Renewal::Ended,
            Err(error) => {
                tracing::debug!(lease = self.id, %error, "a lease could not be renewed");
                Renewal::Unknown
            }
        }
    }

    async fn give_back(&self, within: Duration) {
        let (method, lease) = ("/etcdserverpb.Lease/LeaseRevoke", LeaseRequest { id: self.id });
        let given: Result<Empty, _> =
            self.etcd.connections.call(method, lease, RetryPolicy::Idempotent, within).await;
        if let Err(error) = given {
            let lease = self.id;
            tracing::debug!(lease, %error, "could not release a lease; it will expire");
        }
    }
}

impl Etcd {
    /// Revokes unused `leases` in the background. They would otherwise expire later on their own.
    pub(crate) fn revoke_in_background(&self, leases: Vec<u64>) {
        if leases.is_empty() {
            return;
        }
        let etcd = self.clone();
        tokio::spawn(async move {
            for id in leases {
                EtcdLessor { etcd: etcd.clone(), id }.give_back(etcd.within).await;
            }
        });
    }

    /// Requests `resource` and waits until it is granted or the wait time elapses.
    async fn claim(
        &self,
        resource: Resource,
        options: LockOptions,
    ) -> Result<EtcdGuard, LockError> {
        check(&resource, &options).map_err(refusal)?;
        let LockOptions { ttl, wait, owner, value } = options;
        let waits = wait != Some(Duration::ZERO);

        let queue = ClaimQueue::of(&resource).expect("etcd supports locks and elections");
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let requested_at = clock.continuous();
        let (lease, ttl) = self.grant(ttl).await.map_err(RequestError::from)?;
        // Dropping the keeper revokes the lease, which deletes the claim.
        let lessor = EtcdLessor { etcd: self.clone(), id: lease };
        let keeper = Keeper::start_by(clock, lessor, lease, requested_at, ttl);
        let key: Bytes = [&queue.prefix[..], format!("{lease:x}").as_bytes()].concat().into();
        let put = PutRequest {
            key: key.clone(),
            value: encode_claim(&owner, &value),
            lease,
            prev_kv: false,
        };
        let first = || Request::Range(queue.first()).into();
        let txn = TxnRequest {
            compare: if waits { Vec::new() } else { vec![queue.is_free()] },
            success: vec![Request::Put(put).into(), first()],
            failure: vec![first()],
        };
        let reply = self.run(txn, RetryPolicy::Never).await.map_err(RequestError::from)?;
        let written = revision(reply.header.as_ref());
        let holder = match reply.responses.last().and_then(|last| last.response.as_ref()) {
            Some(Response::Range(found)) if !found.kvs.is_empty() => found.kvs[0].clone(),
            _ => return Err(unexpected_reply(&reply).into()),
        };
        let guard = EtcdGuard { keeper, etcd: self.clone(), queue, key, token: written };
        if holder.key != guard.key {
            if !waits {
                let (owner, _) = decode_claim(holder.value);
                let ends_in = self.time_left(holder.lease).await?;
                return Err(LockError::Taken { name: resource.name, owner, ends_in });
            }
            let turn = async {
                tokio::select! {
                    biased;
                    () = guard.keeper.lost() => Err(LockError::Lost(Lost)),
                    turn = self.wait_until_first(&guard) => turn,
                }
            };
            match wait {
                None => turn.await?,
                Some(waited) => {
                    let timed_out = LockError::TimedOut { name: resource.name, waited };
                    tokio::time::timeout(waited, turn).await.map_err(|_elapsed| timed_out)??;
                }
            }
        }
        if guard.is_held() { Ok(guard) } else { Err(Lost.into()) }
    }

    /// Returns a lease's remaining time.
    async fn time_left(&self, lease: u64) -> Result<Duration, RequestError> {
        let (method, lease) = ("/etcdserverpb.Lease/LeaseTimeToLive", LeaseRequest { id: lease });
        let left: LeaseResponse =
            self.connections.call(method, lease, RetryPolicy::Idempotent, self.within).await?;
        Ok(Duration::from_secs(u64::try_from(left.ttl).unwrap_or_default()))
    }

    /// Waits until the guard's claim is the oldest.
    async fn wait_until_first(&self, guard: &EtcdGuard) -> Result<(), LockError> {
        loop {
            let own = RangeRequest { key: guard.key.clone(), ..RangeRequest::default() };
            let before = guard.queue.before(guard.token);
            let success = [own, before].map(|range| Request::Range(range).into()).into();
            let request = TxnRequest { success, ..TxnRequest::default() };
            let reply = match self
                .run(request, RetryPolicy::Idempotent)
                .await
                .map_err(RequestError::from)
            {
                Ok(reply) => reply,
                // Keep retrying. The caller stops waiting when the lease is lost.
                Err(error) => {
                    pause_if_retryable(error).await?;
                    continue;
                }
            };
            let seen = revision(reply.header.as_ref());
            let mut found = reply.responses.into_iter().map(|response| match response.response {
                Some(Response::Range(found)) => found.kvs.into_iter().next(),
                _ => None,
            });
            match (found.next().flatten(), found.next().flatten()) {
                // The key was deleted, or its lease expired before the keeper noticed.
                (None, _) => return Err(Lost.into()),
                (Some(_), None) => return Ok(()),
                (Some(_), Some(before)) => {
                    let mut feed = EventStream::new(self, before.key, Bytes::new(), seen);
                    loop {
                        match feed.next().await {
                            Ok(events) if events.iter().any(|event| event.is_removal()) => break,
                            Ok(_) => {}
                            // Reading the queue again replaces the compacted events.
                            Err(KvError::Compacted(_)) => break,
                            Err(KvError::Ask(error)) => return Err(error.into()),
                            Err(other) => return Err(unexpected_reply(&other).into()),
                        }
                    }
                }
            }
        }
    }
}

/// A lock or leadership held in etcd. Dropping it releases it.
///
/// As with a group's `Guard`, it is considered lost before etcd
/// grants the resource to another client.
#[derive(Debug)]
pub struct EtcdGuard {
    keeper: Keeper,
    etcd: Etcd,
    queue: ClaimQueue,
    key: Bytes,
    token: u64,
}

impl Holding for EtcdGuard {
    fn token(&self) -> u64 {
        self.token
    }

    fn lease(&self) -> u64 {
        self.keeper.lease()
    }

    fn is_held(&self) -> bool {
        self.keeper.is_held()
    }

    fn lost(&self) -> impl Future<Output = ()> + Send + 'static {
        self.keeper.lost()
    }

    async fn fenced_write(
        &self,
        key: &str,
        value: impl Into<Bytes> + Send,
    ) -> Result<Written, LockError> {
        let put =
            Operation::Put { key: key.to_owned(), value: value.into(), ttl_ms: None, lease: None };
        let txn = Txn { then: vec![put], ..Txn::default() };
        let is_held = self.queue.is_held(self.key.clone(), self.token);
        let done = match self.etcd.txn_if(is_held, txn).await {
            Ok(done) => done,
            Err(KvError::Ask(error)) => return Err(error.into()),
            Err(other) => return Err(unexpected_reply(&other).into()),
        };
        match (done.0, done.1.as_slice()) {
            (true, [Outcome::Written(version)]) => {
                Ok(Written { version: *version, revision: done.2 })
            }
            (false, _) => Err(Lost.into()),
            (true, _) => Err(unexpected_reply(&done).into()),
        }
    }

    async fn release(self, within: Duration) {
        self.keeper.end(within).await;
    }
}

impl LockService for Etcd {
    type Guard = EtcdGuard;

    async fn lock(&self, name: &str, options: LockOptions) -> Result<EtcdGuard, LockError> {
        self.claim(Resource::new(Kind::Lock, name), options).await
    }
}

impl ElectionService for Etcd {
    type Leadership = EtcdGuard;
    type Observer = EtcdObserver;

    async fn campaign(&self, name: &str, options: LockOptions) -> Result<EtcdGuard, LockError> {
        self.claim(Resource::new(Kind::Election, name), options).await
    }

    async fn leader(&self, name: &str) -> Result<Option<Leader>, RequestError> {
        Ok(Cursor::new(self, name).read_leader().await?.0)
    }

    fn observe(&self, name: &str) -> EtcdObserver {
        EtcdObserver { stream: FollowStream::new(Cursor::new(self, name)) }
    }
}

/// Watches an election in etcd for leader changes.
///
/// As a [`Stream`], it yields its first error and then ends with `None`.
#[derive(Debug)]
pub struct EtcdObserver {
    stream: FollowStream<Cursor>,
}

impl EtcdObserver {
    /// Waits for the next update. See [`Follow::next`].
    ///
    /// # Errors
    /// [`RequestError`] if the stream cannot continue without a gap.
    pub async fn next(&mut self) -> Result<Option<Leader>, RequestError> {
        self.stream.recv().await
    }
}

impl Follow for EtcdObserver {
    type Item = Option<Leader>;
    type Error = RequestError;

    async fn next(&mut self) -> Result<Option<Leader>, RequestError> {
        self.stream.recv().await
    }
}

impl Stream for EtcdObserver {
    type Item = Result<Option<Leader>, RequestError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Pin::new(&mut self.stream).poll_next(cx)
    }
}

/// The state that an observer last reported.
#[derive(Debug)]
struct Cursor {
    etcd: Etcd,
    queue: ClaimQueue,
    feed: Option<EventStream>,
    /// Whether the claims may have changed since the leader was last read.
    is_stale: bool,
    reported: Option<Option<Leader>>,
}

impl Cursor {
    fn new(etcd: &Etcd, name: &str) -> Self {
        let queue =
            ClaimQueue::of(&Resource::new(Kind::Election, name)).expect("etcd supports elections");
        Self { etcd: etcd.clone(), queue, feed: None, is_stale: true, reported: None }
    }

    /// Returns the current leader and the revision of the read.
    async fn read_leader(&self) -> Result<(Option<Leader>, u64), RequestError> {
        let found = self.etcd.range(self.queue.first()).await?;
        Ok((found.kvs.into_iter().next().map(leader), revision(found.header.as_ref())))
    }
}

impl Follow for Cursor {
    type Item = Option<Leader>;
    type Error = RequestError;

    async fn next(&mut self) -> Result<Option<Leader>, RequestError> {
        loop {
            if self.is_stale {
                let (leader, seen) = match self.read_leader().await {
                    Ok(current) => current,
                    Err(error) => {
                        pause_if_retryable(error).await?;
                        continue;
                    }
                };
                if self.feed.is_none() {
                    let RangeRequest { key, range_end, .. } = self.queue.claims();
                    self.feed = Some(EventStream::new(&self.etcd, key, range_end, seen));
                }
                self.is_stale = false;
                if self.reported.as_ref() != Some(&leader) {
                    return Ok(self.reported.insert(leader).clone());
                }
            }
            if let Some(feed) = &mut self.feed {
                match feed.next().await {
                    Ok(_) => {}
                    Err(KvError::Compacted(_)) => self.feed = None,
                    Err(KvError::Ask(error)) => return Err(error),
                    Err(other) => return Err(unexpected_reply(&other)),
                }
            }
            self.is_stale = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_value_survives_a_round_trip() {
        let value = Bytes::from_static(b"10.0.0.1:80");
        assert_eq!(encode_claim("", &value), value, "as etcd's own clients write it");
        for (owner, value) in [("", &b"v"[..]), ("n1", b"v"), ("n1", b""), ("", b"\0\0\x01xy")] {
            let value = Bytes::from_static(value);
            assert_eq!(decode_claim(encode_claim(owner, &value)), (owner.to_owned(), value));
        }
        // Another client's value that starts with 0 but is not in our format.
        let foreign = Bytes::from_static(b"\0\xff\xffx");
        assert_eq!(decode_claim(foreign.clone()), (String::new(), foreign));
    }

    #[test]
    fn the_key_prefixes_of_two_names_never_overlap() {
        let queue = |name: &str| ClaimQueue::of(&Resource::new(Kind::Lock, name)).unwrap().prefix();
        assert_eq!(queue("a"), "purlin/locks/a/");
        assert_eq!(queue("a/b"), "purlin/locks/a%2Fb/");
        assert_ne!(queue("a%2Fb"), queue("a/b"));
        assert!(ClaimQueue::of(&Resource::new(Kind::Semaphore, "a")).is_none());
    }
}
