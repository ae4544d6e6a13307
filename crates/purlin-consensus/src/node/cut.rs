//! The coordinator's side of a cut of Raft groups, and the load of a copied group. For `purlin-coordination` only.
//!
//! Decision 24 has the protocol and the reason for each rule.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all, stream};
use purlin_cluster::{MemberCallError, MembersRpc};
use purlin_core::postcard;
use purlin_core::{Advice, NodeName};
use purlin_net::{
    ChannelId, PartitionKey,
    rpc::{CallError, CallOptions},
};
use tokio::{
    task::AbortHandle,
    time::{Instant, sleep},
};

use super::{
    ManageError, Raft, group_id,
    pins::{CONFIRM_WITHIN, CUT, LEASE, Reply, Request},
};
use crate::{
    group::SUPPORTED,
    hosted::{
        Request as Entry, Response, decode_whole,
        load::{Cursor, LOAD, Load, Loaded, MARK},
    },
};

/// The time limit of a request that waits for a majority or reads a snapshot.
const ROUND_WITHIN: Duration = CONFIRM_WITHIN.saturating_mul(2);
/// The time limit of a replay, and of a read.
const READ_WITHIN: Duration = Duration::from_secs(50);
const LOAD_WITHIN: Duration = Duration::from_secs(20);

/// Why an attempt at a cut has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Void {
    /// A group has changed between the rounds. The pins can be used again.
    Changed,
    /// The groups must be pinned again.
    Lost(String),
}

/// The pins of one cut on the leaders. Dropping it releases them.
pub struct Pins {
    raft: Raft,
    id: u64,
    /// The nodes that were asked for pins, each with the groups that it leads.
    leaders: BTreeMap<NodeName, BTreeSet<String>>,
    renewals: Option<AbortHandle>,
}

/// One group as it was at a cut. It keeps all pins of the cut.
#[derive(Debug, Clone)]
pub struct PinnedGroup {
    pins: Arc<Pins>,
    leader: NodeName,
    name: String,
    time_ms: u64,
}

impl Raft {
    /// Begins a cut.
    #[doc(hidden)]
    #[must_use]
    pub fn pins(&self) -> Pins {
        let id = self.0.rng.lock().next_u64();
        Pins { raft: self.clone(), id, leaders: BTreeMap::new(), renewals: None }
    }

    async fn ask_part(
        &self,
        node: &NodeName,
        (id, request): (u64, Request),
        within: Duration,
    ) -> Result<Reply, MemberCallError> {
        if *node == self.0.me {
            let reply = tokio::time::timeout(within, self.take_part(id, request)).await;
            return reply.map_err(|_late| CallError::Deadline.into());
        }
        let is_read = matches!(request, Request::Query(..) | Request::Copy(..));
        let channel = if is_read { ChannelId::BULK } else { ChannelId::RPC };
        let options = CallOptions { within, trace: None, key: PartitionKey(id), channel };
        self.0.rpc.call(node, CUT, &(id, request), options).await
    }

    /// Whether `node` runs Raft, but a release that can neither take part in a cut nor load a group.
    async fn lacks_cuts(&self, node: &NodeName) -> bool {
        let is_missing = |error: &MemberCallError| {
            matches!(error, MemberCallError::Call(CallError::NoMethod(_)))
        };
        // A node without Raft lacks both methods. One that starts serves `CUT` first.
        let old = self.0.rpc.call(node, SUPPORTED, &(), ROUND_WITHIN).await;
        matches!(old, Err(MemberCallError::Call(CallError::Rejected { .. })))
            && self
                .ask_part(node, (0, Request::Renew), ROUND_WITHIN)
                .await
                .is_err_and(|it| is_missing(&it))
    }

    /// Applies one step of [`PinnedGroup::copy`] to the group `name`, which this node must have opened.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn load(&self, name: &str, step: &[u8]) -> Result<(), ManageError> {
        let group = self.group_state(name)?;
        if let Load::Begin(_, version) = decode_whole(step).map_err(ManageError::Refused)? {
            self.check_load(name, version).await?;
        }
        let entry = |slot| Entry::Command { slot, since: LOAD, body: step.to_vec() }.encode();
        loop {
            let recovery = self.0.recoveries.last();
            let sent = group.submit_once(recovery, entry, Instant::now() + LOAD_WITHIN).await;
            let loaded: Loaded = match sent {
                Ok((_, Response::Done { reply })) => {
                    decode_whole(reply.strip_suffix(MARK).unwrap_or_default()).flatten()
                }
                Ok((_, Response::TooNew { .. })) => {
                    Err("its leader runs an earlier release".into())
                }
                Err(error) if error.advice() == Advice::GiveUp => Err(error.to_string()),
                Ok(_) | Err(_) => return Err(ManageError::NoQuorum(name.to_owned())),
            };
            if loaded.map_err(ManageError::Refused)? {
                return Ok(());
            }
        }
    }

    /// A member of an earlier release would skip the load, and so have another state.
    async fn check_load(&self, name: &str, version: u32) -> Result<(), ManageError> {
        let supported = self.0.groups.read().get(&group_id(name)).map_or(0, |it| it.kind.supported);
        if version > supported {
            return Err(ManageError::Refused(format!(
                "the backup has version {version} of its machine, and this node supports up to {supported}"
            )));
        }
        let view = self.0.cluster.view();
        let others = view.members.iter().filter(|it| it.is_reachable() && it.id != view.me);
        for node in Vec::from_iter(others.map(|it| it.name().clone())) {
            if self.lacks_cuts(&node).await {
                return Err(ManageError::Refused(format!("{node} runs an earlier release")));
            }
        }
        Ok(())
    }
}

impl Pins {
    /// Asks `nodes` to pin the groups that they lead, and that have no pin yet. Returns their refusals.
    ///
    /// # Errors
    /// The name of a node that runs an earlier release.
    #[purlin_macros::compiled_once]
    pub async fn add(
        &mut self,
        nodes: Vec<NodeName>,
        from_memory: bool,
    ) -> Result<Vec<String>, NodeName> {
        let (raft, id, mut known) = (self.raft.clone(), self.id, self.groups());
        let (request, mut calls) = (Request::Pin { known: known.clone(), from_memory }, Vec::new());
        for node in nodes {
            self.leaders.entry(node.clone()).or_default();
            let (raft, request) = (&raft, request.clone());
            calls.push(
                async move { (raft.ask_part(&node, (id, request), ROUND_WITHIN).await, node) },
            );
        }
        let replies = stream::iter(calls).buffered(MembersRpc::CALLS_IN_FLIGHT_MAX);
        let mut refusals = Vec::new();
        for (reply, node) in replies.collect::<Vec<_>>().await {
            match reply {
                // If a leader has changed meanwhile, round 2 finds that out.
                Ok(Reply::Pinned(groups)) => {
                    let new = groups.into_iter().filter(|name| known.insert(name.clone()));
                    self.leaders.entry(node).or_default().extend(new);
                }
                Ok(Reply::Lost(why)) => refusals.push(why),
                Err(MemberCallError::Call(CallError::NoMethod(_)))
                    if raft.lacks_cuts(&node).await =>
                {
                    return Err(node);
                }
                _ => {}
            }
        }
        self.renew_in_background();
        Ok(refusals)
    }

    /// Lists the pinned groups.
    #[must_use]
    pub fn groups(&self) -> BTreeSet<String> {
        self.leaders.values().flatten().cloned().collect()
    }

    /// Round 1: the leaders stop applying entries for at most `limit`.
    #[purlin_macros::compiled_once]
    pub async fn hold(&self, limit: Duration) -> Result<(), Void> {
        let request = |groups: &BTreeSet<String>| Request::Hold { groups: groups.clone(), limit };
        self.round(&request, ROUND_WITHIN).await.map(drop)
    }

    /// Round 2: they resume, and confirm their terms.
    #[purlin_macros::compiled_once]
    pub async fn release(&self) -> Result<(), Void> {
        let replies = self.round(&|_| Request::Release, ROUND_WITHIN).await?;
        if replies.contains(&Reply::Changed) { Err(Void::Changed) } else { Ok(()) }
    }

    /// Rebuilds the groups after two valid rounds. Returns each, or why it cannot be rebuilt.
    #[purlin_macros::compiled_once]
    pub async fn replay(self) -> Result<BTreeMap<String, Result<PinnedGroup, String>>, Void> {
        let replies = self.round(&|_| Request::Replay, READ_WITHIN).await?;
        let (pins, mut groups) = (Arc::new(self), BTreeMap::new());
        // A round returns the replies in the order of the leaders.
        let leaders = pins.leaders.iter().filter(|(_, groups)| !groups.is_empty());
        for ((leader, _), reply) in leaders.zip(replies) {
            let Reply::Replayed(replayed) = reply else {
                return Err(Void::Lost(format!(
                    "the reply of {leader} does not match the request"
                )));
            };
            for (name, time_ms) in replayed {
                let (pins, leader) = (Arc::clone(&pins), leader.clone());
                groups.insert(
                    name.clone(),
                    time_ms.map(|time_ms| PinnedGroup { pins, leader, name, time_ms }),
                );
            }
        }
        Ok(groups)
    }

    async fn round(
        &self,
        request: &(dyn Fn(&BTreeSet<String>) -> Request + Sync),
        within: Duration,
    ) -> Result<Vec<Reply>, Void> {
        let mut calls = Vec::new();
        for (node, groups) in self.leaders.iter().filter(|(_, groups)| !groups.is_empty()) {
            calls.push(self.ask(node, request(groups), within));
        }
        join_all(calls).await.into_iter().collect::<Result<_, _>>().map_err(Void::Lost)
    }

    async fn ask(
        &self,
        node: &NodeName,
        request: Request,
        within: Duration,
    ) -> Result<Reply, String> {
        match self.raft.ask_part(node, (self.id, request), within).await {
            Ok(Reply::Lost(why)) => Err(why),
            Ok(reply) => Ok(reply),
            Err(error) => Err(format!("{node} did not answer: {error}")),
        }
    }

    fn renew_in_background(&mut self) {
        let (inner, id) = (Arc::downgrade(&self.raft.0), self.id);
        let leaders = self.leaders.iter().filter(|(_, groups)| !groups.is_empty());
        let nodes = Vec::from_iter(leaders.map(|(node, _)| node.clone()));
        let task = tokio::spawn(async move {
            loop {
                sleep(LEASE / 6).await;
                let Some(raft) = inner.upgrade().map(Raft) else { return };
                raft.tell_parts(&nodes, id, &Request::Renew).await;
            }
        });
        self.renewals.replace(task.abort_handle()).inspect(AbortHandle::abort);
    }
}

impl Raft {
    /// A node that misses the request forgets the cut at the end of its lease.
    async fn tell_parts(&self, nodes: &[NodeName], id: u64, request: &Request) {
        let mut calls = Vec::new();
        for node in nodes {
            calls.push(self.ask_part(node, (id, request.clone()), ROUND_WITHIN));
        }
        stream::iter(calls).buffered(MembersRpc::CALLS_IN_FLIGHT_MAX).count().await;
    }
}

impl Drop for Pins {
    fn drop(&mut self) {
        self.renewals.take().inspect(AbortHandle::abort);
        let (raft, id) = (self.raft.clone(), self.id);
        let nodes = Vec::from_iter(self.leaders.keys().cloned());
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { raft.tell_parts(&nodes, id, &Request::End).await });
        }
    }
}

impl PinnedGroup {
    /// Returns the time of the cut on the group's clock.
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Returns the answer of [`Machine::query`](crate::Machine::query).
    ///
    /// # Errors
    /// The pin is lost, or the leader's file is damaged.
    #[purlin_macros::compiled_once]
    pub async fn query(&self, query: Vec<u8>) -> Result<Bytes, String> {
        Ok(self.read(Request::Query(self.name.clone(), query.into())).await?.0)
    }

    /// Returns a step for [`Raft::load`], and the cursor of the next. The first cursor is empty. So is the only
    /// step of a machine without state.
    ///
    /// # Errors
    /// As [`PinnedGroup::query`].
    #[purlin_macros::compiled_once]
    pub async fn copy(&self, cursor: Bytes) -> Result<(Bytes, Option<Bytes>), String> {
        let cursor = match cursor.is_empty() {
            true => Cursor::Start,
            false => postcard::from_bytes(&cursor).map_err(|error| error.to_string())?,
        };
        self.read(Request::Copy(self.name.clone(), cursor)).await
    }

    async fn read(&self, request: Request) -> Result<(Bytes, Option<Bytes>), String> {
        match self.pins.ask(&self.leader, request, READ_WITHIN).await? {
            Reply::Read(bytes, next) => Ok((bytes, next)),
            _ => Err(format!("the reply of {} does not match the request", self.leader)),
        }
    }
}

impl fmt::Debug for Pins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the pins of cut {:016x}", self.id)
    }
}
