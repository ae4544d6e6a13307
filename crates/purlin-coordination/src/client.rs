//! Client API for keys, locks, elections, semaphores, sequences and barriers.
//!
//! The [`Coordination`] machine makes the decisions. This module sends requests, waits for grants
//! and renews leases. A holder that cannot renew its lease must *stop* before the group grants the
//! lock to another client. It decides that by its own clock, because a partitioned node cannot be
//! notified.
//!
//! - `kv`, `feed`, `watch`: [`Kv`], [`KeyFeed`] and [`Watch`]
//! - `lessor`: sends the renewals of a [`Keeper`] to the group
//! - `backend`: implements the traits of [`purlin_services`]
//! - `locks`: [`Locks`], [`Semaphore`] and [`Guard`]; [`Fence`] for external resources
//! - `elections`: [`Elections`], [`Leadership`] and [`Observer`]
//! - `sequence`, `barrier`: [`Sequence`] and [`Barrier`]
//! - `founders`: [`Coordinator::founders`], which chooses the initial members of other groups
//!
//! # Two uses of a lock
//! *For efficiency*, a lock keeps two nodes from doing the same work. A lease that expires while
//! its holder is paused is then harmless, and [`Guard::run`] is enough. *For correctness*, a lock
//! keeps two writers from interleaving. A lease alone cannot do that, because a process can be
//! paused between checking its clock and writing. The resource must reject any token older than the
//! newest it has seen. Use [`Guard::fenced_write`] for keys in this store and [`Fence`] for
//! everything else.

use std::{sync::Arc, time::Duration};

use purlin_consensus::{
    CommandError, Group, LogTime, ReadError,
    hosted::{decode_whole, encoded},
};

use crate::machine::{
    Claimants, Command, Coordination, Kind, Operation, Query, QueryResult, Reply, Resource,
    advance::{Advance, UPGRADE_SEQUENCE},
    refusals,
    shard::{self, Control},
};

mod backend;
mod barrier;
mod elections;
mod feed;
mod founders;
mod kv;
mod lessor;
mod locks;
mod sequence;
mod watch;
mod write_counts;

pub(crate) use self::founders::FOUNDERS_PREFIX;
pub use barrier::Barrier;
pub use elections::{Elections, Leadership, Observer};
pub use feed::KeyFeed;
pub use founders::FoundersError;
pub use kv::{Kv, KvLease};
pub use locks::{Guard, Locks, Semaphore};
pub use purlin_services::{
    DEFAULT_TIMEOUT,
    election::Leader,
    error::{RequestError, ServiceError},
    fence::{Fence, StaleToken},
    keeper::{Keeper, Lessor, Renewal},
    kv::{GetResult, KvError, Listing, Written, as_key},
    lock::{LockError, LockOptions, Lost},
};
pub use sequence::Sequence;
pub use watch::Watch;

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::client::{AskError, Got, WITHIN};

/// How often [`Coordinator::advance`] retries while it waits for the group's upgrade.
const UPGRADE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether `command` writes a key other than Purlin's own, which must work during a restore.
fn writes_application_key(command: &Command) -> bool {
    match command {
        Command::Put { key, .. } | Command::Delete { key, .. } => is_foreign(key),
        Command::Txn { txn } => txn.then.iter().chain(&txn.otherwise).any(|operation| {
            matches!(operation, Operation::Put { key, .. } | Operation::Delete { key, .. } if is_foreign(key))
        }),
        _ => false,
    }
}

/// Whether a key or a prefix lies outside the keys that Purlin itself needs during a restore.
fn is_foreign(key: &str) -> bool {
    !key.starts_with("raft/") && !key.starts_with("purlin/")
}

/// A node's handle to the coordination group. Clones refer to the same group.
#[derive(Debug, Clone)]
pub struct Coordinator {
    group: Group<Coordination>,
    within: Duration,
    writes: Arc<write_counts::WriteCounts>,
}

impl Coordinator {
    /// Wraps the group that runs the coordination machine.
    #[must_use]
    pub fn new(group: Group<Coordination>) -> Self {
        Self { group, within: DEFAULT_TIMEOUT, writes: Arc::default() }
    }

    /// Returns a handle whose calls time out after `within`. The default is [`DEFAULT_TIMEOUT`].
    #[must_use]
    pub fn within(&self, within: Duration) -> Self {
        Self { within, ..self.clone() }
    }

    /// Returns the underlying Raft group.
    #[must_use]
    pub fn group(&self) -> &Group<Coordination> {
        &self.group
    }

    /// Returns how many key writes this handle and its clones have sent, as `(fenced, unfenced)`.
    ///
    /// A fenced write requires a fencing token to be current. An unfenced write has no condition at
    /// all, and was sent while a lock's [`Guard`] or a [`Leadership`] of these handles existed. The
    /// key may be unrelated to that lock. Other writes are not counted.
    #[must_use]
    pub fn write_counts(&self) -> (u64, u64) {
        self.writes.get()
    }

    /// The local clock, which holders use to detect lease expiry.
    fn clock(&self) -> &Arc<dyn purlin_core::Clock> {
        self.group.clock()
    }

    /// Returns the key-value client.
    #[must_use]
    pub fn kv(&self) -> Kv {
        Kv::new(self.clone())
    }

    /// Returns the lock client.
    #[must_use]
    pub fn locks(&self) -> Locks {
        Locks::new(self.clone())
    }

    /// The semaphore `name` with `permits` permits.
    #[must_use]
    pub fn semaphore(&self, name: &str, permits: u32) -> Semaphore {
        Semaphore::new(self.clone(), name, permits)
    }

    /// Returns the election client.
    #[must_use]
    pub fn elections(&self) -> Elections {
        Elections::new(self.clone())
    }

    /// The sequence `name`.
    #[must_use]
    pub fn sequence(&self, name: &str) -> Sequence {
        Sequence::new(self.clone(), name)
    }

    /// The barrier `name` for `parties` parties.
    #[must_use]
    pub fn barrier(&self, name: &str, parties: u32) -> Barrier {
        Barrier::new(self.clone(), name, parties)
    }

    /// Runs a command and returns the machine's reply. A refusal is returned as an error.
    ///
    /// # Errors
    /// [`RequestError`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    pub async fn execute(&self, command: &Command) -> Result<Reply, RequestError> {
        if Advance::decode(command).is_some() || Control::is_in(command) {
            // Refuses the reserved names, which may come from user input.
            command.check().map_err(CommandError::from)?;
        }
        if let Some(why) = self.group.key_refusal().filter(|_| writes_application_key(command)) {
            return Err(CommandError::Restoring(why).into());
        }
        self.writes.record(command);
        self.submit(command).await
    }

    /// Makes all later fencing tokens greater than `token`, and all later revisions greater than
    /// `revision`. Call it when restoring a backup into a new group. Safe to repeat.
    ///
    /// The first call upgrades the group to machine version 2, which older releases cannot run. If
    /// the revision jumps, open watches fail with [`KvError::Compacted`].
    ///
    /// # Errors
    /// [`RequestError`]. [`CommandError::TooNew`] while a member is down or runs an older release.
    /// Values above 2^62 are refused.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown. Call again.
    #[purlin_macros::compiled_once]
    pub async fn advance(&self, token: u64, revision: u64) -> Result<(), RequestError> {
        let steps = [Advance::Token(token), Advance::Revision(revision)];
        steps.into_iter().try_for_each(Advance::check).map_err(CommandError::from)?;
        let deadline = self.clock().now() + self.within;
        self.sequence(UPGRADE_SEQUENCE).next().await?;
        for step in steps {
            while let Err(error) = self.submit(&step.encode()).await {
                let is_too_new =
                    matches!(error, RequestError::Command(CommandError::TooNew { .. }));
                if !is_too_new || self.clock().now() >= deadline {
                    return Err(error);
                }
                tokio::time::sleep(UPGRADE_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Sends a command that only a shard accepts.
    #[doc(hidden)]
    pub async fn control(&self, control: &Control) -> Result<(), RequestError> {
        self.submit(&control.command()).await.map(drop)
    }

    #[purlin_macros::compiled_once]
    async fn submit(&self, command: &Command) -> Result<Reply, RequestError> {
        match self.group.command(command, self.within).await?.reply {
            Reply::Refused(refused) if shard::is_closed(&refused) => {
                Err(CommandError::Resharding { group: self.group.name().to_owned() }.into())
            }
            Reply::Refused(refused) => {
                Err(RequestError::Command(refusals::for_display(refused).into()))
            }
            reply => Ok(reply),
        }
    }

    /// Grants a lease and returns its ID. The holder must renew it, and must count its time to live
    /// from before this call. Use [`Kv::lease`] for a lease that is renewed automatically.
    ///
    /// # Units and limits
    /// `ttl` is 100 ms to 30 days. `owner` is a human-readable name of at most 256 bytes.
    ///
    /// # Errors
    /// [`RequestError`]. If the outcome is unknown, the lease expires on its own.
    pub async fn grant_lease(&self, ttl: Duration, owner: &str) -> Result<u64, RequestError> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        match self.execute(&Command::Grant { ttl_ms, owner: owner.to_owned() }).await? {
            Reply::Leased { lease, .. } => Ok(lease),
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Renews a caller-managed lease. Returns its remaining time, or `None` if it has ended.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn renew_lease(&self, lease: u64) -> Result<Option<Duration>, RequestError> {
        match self.execute(&Command::Renew { lease, ttl_ms: None, of: None }).await? {
            Reply::Leased { ttl_ms, .. } => Ok(Some(Duration::from_millis(ttl_ms))),
            Reply::NoLease { .. } => Ok(None),
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Revokes a lease and removes everything attached to it. Returns whether the lease existed.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn revoke_lease(&self, lease: u64) -> Result<bool, RequestError> {
        match self.execute(&Command::Revoke { lease }).await? {
            Reply::Noted => Ok(true),
            Reply::NoLease { .. } => Ok(false),
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Renews the caller-managed lease on `resource`. Returns the fencing token and the remaining
    /// time, or `None` if the lease does not hold the resource.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn renew_claim(
        &self,
        resource: &Resource,
        lease: u64,
    ) -> Result<Option<(u64, Duration)>, RequestError> {
        let of = Some(resource.clone());
        match self.execute(&Command::Renew { lease, ttl_ms: None, of }).await? {
            Reply::Granted { token, ttl_ms, .. } => {
                Ok(Some((token, Duration::from_millis(ttl_ms))))
            }
            Reply::Waits { .. } | Reply::NotHeld | Reply::NoLease { .. } => Ok(None),
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Releases the claim of a caller-managed lease on `resource`. Returns whether it existed.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn release_claim(
        &self,
        resource: &Resource,
        lease: u64,
    ) -> Result<bool, RequestError> {
        match self.execute(&Command::Release { resource: resource.clone(), lease }).await? {
            Reply::Noted => Ok(true),
            Reply::NotHeld | Reply::NoLease { .. } => Ok(false),
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Runs a linearizable query. A node outside the group forwards it to the leader.
    ///
    /// # Errors
    /// [`ReadError`].
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    #[purlin_macros::compiled_once]
    pub async fn query(&self, query: &Query) -> Result<QueryResult, ReadError> {
        let here = |it: &Coordination| it.is_readable().then(|| it.answer(query).0);
        if !self.group.needs_other_member() {
            match self.group.linearizable(self.within, here).await {
                Err(ReadError::NotMember { .. }) => {}
                seen => return seen?.into_inner().ok_or_else(|| self.resharding()),
            }
        }
        self.decoded(&self.group.query(&encoded(query), self.within).await?)
    }

    /// Waits until the query has something new to report, on a member that has applied entry
    /// `seen`. Advances `seen` to the index of the answer.
    #[purlin_macros::compiled_once]
    async fn long_poll(&self, query: &Query, seen: &mut u64) -> Result<QueryResult, ReadError> {
        // Longer than a member holds a query.
        const POLL_WITHIN: Duration = Duration::from_secs(15);
        let query = encoded(query);
        loop {
            let polled = tokio::time::timeout(POLL_WITHIN, self.group.long_poll(&query, *seen));
            if let Ok(answer) = polled.await {
                let answer = answer?;
                *seen = answer.index;
                return self.decoded(&answer);
            }
            // A recovery may have lost that entry.
            if let Ok(answer) = self.group.query(&query, DEFAULT_TIMEOUT).await {
                *seen = answer.index.min(*seen);
            }
        }
    }

    fn resharding(&self) -> ReadError {
        ReadError::Resharding { group: self.group.name().to_owned() }
    }

    fn decoded(&self, answer: &[u8]) -> Result<QueryResult, ReadError> {
        if answer == shard::UNREADABLE {
            return Err(self.resharding());
        }
        // An undecodable answer comes from a newer release, so this node cannot use it.
        decode_whole(answer).map_err(|_unknown| ReadError::NotMember {
            group: self.group.name().to_owned(),
            node: self.group.node().clone(),
        })
    }

    /// Returns the holders and waiters of a lock, semaphore or election, or `None` if it has none.
    ///
    /// # Errors
    /// [`ReadError`].
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn claimants(&self, resource: &Resource) -> Result<Option<Claimants>, ReadError> {
        match self.query(&Query::Held { resource: resource.clone() }).await? {
            QueryResult::Claimants { mut all, .. } => Ok(all.pop()),
            other => Err(self.unexpected_result(&other)),
        }
    }

    /// Lists the locks, semaphores or elections that have holders or waiters, by name, starting
    /// after `after`. Returns up to `most` of them and whether more follow.
    ///
    /// # Errors
    /// [`ReadError`].
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn all_claimants(
        &self,
        kind: Kind,
        after: Option<&str>,
        most: usize,
    ) -> Result<(Vec<Claimants>, bool), ReadError> {
        let after = after.map(str::to_owned);
        match self.query(&Query::AllHeld { kind, after, most: most as u64 }).await? {
            QueryResult::Claimants { all, has_more } => Ok((all, has_more)),
            other => Err(self.unexpected_result(&other)),
        }
    }

    /// Builds the error for an answer that does not match the query.
    fn unexpected_result(&self, answer: &QueryResult) -> ReadError {
        tracing::warn!(?answer, "the result does not match the query");
        ReadError::NotMember {
            group: self.group.name().to_owned(),
            node: self.group.node().clone(),
        }
    }

    /// Returns the group's log time as applied on this member, or `None` on a non-member.
    #[must_use]
    pub fn time(&self) -> Option<LogTime> {
        Some(self.group.stale(Coordination::now).ok()?.into_inner())
    }

    /// Runs `find` on the local state after every applied entry until it returns `Some`.
    async fn wait_for<T>(
        &self,
        mut find: impl FnMut(&Coordination) -> Option<T>,
    ) -> Result<T, ReadError> {
        loop {
            let seen = self.group.stale(&mut find)?;
            match seen.value {
                Some(found) => return Ok(found),
                None => self.group.applied_while_running(seen.index).await?,
            }
        }
    }
}

/// Builds the error for a reply that does not match the command.
fn unexpected_reply(reply: &Reply) -> RequestError {
    RequestError::Command(CommandError::ReplyLost(format!("unexpected reply {reply:?}")))
}
