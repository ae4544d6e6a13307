//! Collects the facts for a review from all members, and keeps answers, drills and history.
//!
//! The checks are in `purlin-review`, which needs no node. Applications use `Node::review`.
//!
//! - `capability`: the start
//! - `measure`, `machine`: what one node reports about itself, besides the facts of its services
//! - `members`: the calls between members
//! - `document`, `store`: the records, how two copies merge, and their file
//! - `schedule`: the background task

mod capability;
mod document;
mod machine;
mod measure;
mod members;
mod schedule;
mod store;

use std::{fmt, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use purlin_cluster::{Cluster, MembersRpc};
use purlin_host::Host;
use purlin_review::{
    Check, ClusterFacts, Drill, NodeFacts, OperatorAnswer, Records, Report, Snapshot,
};
use tokio::{
    sync::OnceCell,
    time::{Instant, sleep_until},
};

pub use self::capability::{ReviewCapability, Reviewer};
use self::{document::Record, store::Store};

/// The minimum time between the starts of two collections on one node.
const COLLECTION_GAP: Duration = Duration::from_millis(250);
/// How long a write waits for the disk.
const WRITE_FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a review waits for the disk. A slow disk must not prevent its own diagnosis.
const REVIEW_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of members that get a copy of the records before the next review updates all.
const EARLY_COPIES: usize = 3;

/// Runs reviews and stores their records. Created by `Node::review`.
///
/// Every member keeps a copy of the records, in its data dir if it has one. They are writable on
/// each side of a partition. Of two concurrent writes to one record, the later wall time wins.
#[derive(Debug, Clone, Copy)]
pub struct Review<'a> {
    host: &'a Host,
    state: &'a State,
}

/// An exercise whose last run a review checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DrillKind {
    /// A chaos experiment.
    Chaos,
    /// A backup.
    Backup,
    /// A restore of this cluster's backup, into this cluster or another.
    RestoreTest,
}

impl DrillKind {
    /// All kinds.
    pub const ALL: &[Self] = &[Self::Chaos, Self::Backup, Self::RestoreTest];

    /// Returns the name used in the HTTP API and in stored records.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Chaos => "chaos",
            Self::Backup => "backup",
            Self::RestoreTest => "restore-test",
        }
    }
}

/// Why the records of reviews were not read or stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// This node could not load its file at the start. Nothing was changed. Use another node.
    #[error("this node cannot use its review records: {0}; use another node")]
    Unavailable(String),
    /// The record is in memory and was sent to the members, but is not on this node's disk.
    #[error(
        "the record is not on this node's disk: {0}; repeat the write on another node{mark}",
        mark = self.outcome().mark()
    )]
    NotPersisted(String),
}

purlin_core::outcomes!(RecordError {
    Unavailable => NotDone, RetryElsewhere(None);
    // Repeating a write is safe.
    NotPersisted => Unknown, RetryElsewhere(None);
});

impl<'a> Review<'a> {
    /// Evaluates all checks, and adds the outcomes to the history if they have changed.
    ///
    /// # Limits
    /// A member has 2 s to reply, and all members together have 6 s. Concurrent callers share one
    /// collection, and a node starts at most four a second.
    ///
    /// # Guarantees
    /// All facts are measured after this call began. No deferred service is started.
    ///
    /// # Cancel safety
    /// Safe: another waiting caller repeats the collection.
    pub async fn report(self) -> Report {
        self.shared_collection().await.report.clone()
    }

    /// Like [`Review::report`], but returns the input of the checks.
    pub async fn facts(self) -> ClusterFacts {
        self.shared_collection().await.facts.clone()
    }

    /// Like [`Review::report`], but returns the merged records of all members that replied.
    ///
    /// # Errors
    /// [`RecordError::Unavailable`].
    pub async fn records(self) -> Result<Records, RecordError> {
        self.shared_collection().await;
        self.state.store.records()
    }

    /// Stores `answer`, replacing the previous answer to its check.
    ///
    /// # Errors
    /// [`RecordError`].
    ///
    /// # Guarantees
    /// On success, the record is on this node's disk and was sent to all alive members.
    pub async fn answer(self, answer: OperatorAnswer) -> Result<(), RecordError> {
        self.write(answer.id.clone(), Record::Answer(answer)).await
    }

    /// Removes the answer to `check`, if there is one. The guarantees are those of
    /// [`Review::answer`].
    ///
    /// # Errors
    /// [`RecordError`].
    pub async fn withdraw(self, check: &Check) -> Result<(), RecordError> {
        self.write(check.id.to_owned(), Record::Withdrawn).await
    }

    /// Records that a drill has just ended. The guarantees are those of [`Review::answer`].
    ///
    /// # Errors
    /// [`RecordError`].
    pub async fn record(
        self,
        kind: DrillKind,
        passed: bool,
        what: &str,
    ) -> Result<Drill, RecordError> {
        let drill = Drill::new(self.host.clock().wall(), passed, what);
        self.write(kind.as_str().to_owned(), Record::Drill(drill.clone())).await?;
        Ok(drill)
    }

    /// Registers a function that adds to this node's facts at each review, as the HTTP server does.
    ///
    /// The node keeps `source` until it returns `false`. It must not block, own the node or call
    /// this method.
    pub fn add_source(self, source: impl Fn(&mut NodeFacts) -> bool + Send + 'static) {
        self.state.sources.lock().push(Box::new(source));
    }

    fn rpc(self) -> &'a MembersRpc {
        self.host.rpc().expect("reviews start only on a cluster node")
    }

    fn cluster(self) -> &'a Cluster {
        self.rpc().cluster()
    }

    fn write(self, key: String, record: Record) -> BoxFuture<'a, Result<(), RecordError>> {
        Box::pin(async move {
            let store = &self.state.store;
            // The exchange can return an earlier write from a clock that was ahead. The second
            // round has seen that write and supersedes it.
            for is_first in [true, false] {
                let (now, writer) = (self.host.clock().wall(), self.host.id().name.as_str());
                if store.update(&mut |document| document.put(&key, &record, now, writer))?
                    || is_first
                {
                    members::exchange(self, members::successors(&self.cluster().view())).await;
                }
            }
            store.flush(WRITE_FLUSH_TIMEOUT).await
        })
    }

    /// Joins the next collection that starts.
    fn shared_collection(self) -> BoxFuture<'a, Arc<Collection>> {
        Box::pin(async move {
            let state = self.state;
            let next = Arc::clone(&state.next_collection.lock());
            let collection = next.get_or_init(|| async move {
                let mut not_before = state.not_before.lock().await;
                sleep_until(*not_before).await;
                *not_before = Instant::now() + COLLECTION_GAP;
                *state.next_collection.lock() = Arc::default();
                Arc::new(self.collect().await)
            });
            Arc::clone(collection.await)
        })
    }

    async fn collect(self) -> Collection {
        let store = &self.state.store;
        let (mut facts, digests) = members::collect(self).await;
        let own = store.digest();
        let differing = digests.iter().filter(|(_, digest)| Some(*digest) != own);
        members::exchange(self, differing.map(|(id, _)| id.clone()).collect()).await;
        facts.records = store.records().ok();
        let report = purlin_review::review(&facts);
        let history = [Snapshot::of(&report)];
        if store.update(&mut |document| document.merge_history(&history)) == Ok(true) {
            let copies = digests.into_iter().take(EARLY_COPIES).map(|(id, _)| id);
            members::exchange(self, copies.collect()).await;
        }
        // The store logs a failure, and the next review flushes again.
        store.flush(REVIEW_FLUSH_TIMEOUT).await.ok();
        Collection { facts, report }
    }
}

/// The result of one review.
struct Collection {
    facts: ClusterFacts,
    report: Report,
}

type Source = Box<dyn Fn(&mut NodeFacts) -> bool + Send>;

/// A node's state for reviews.
struct State {
    store: Store,
    sources: Mutex<Vec<Source>>,
    /// The collection that new callers wait for. Its result is freed with the last caller.
    next_collection: Mutex<Arc<OnceCell<Arc<Collection>>>>,
    /// The earliest start of the next collection. The running collection holds the lock.
    not_before: tokio::sync::Mutex<Instant>,
    /// When any member last asked for this node's facts, or else when the node started.
    reviewed_at: Mutex<Instant>,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State").finish_non_exhaustive()
    }
}
