//! Forms the Raft group of the replicated store, and keeps its members equal to those of `main`.
//!
//! A group forms only after all of its first voters have opened it, and can add only nodes that
//! have opened it. So a node that uses jobs starts the service on every other member.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use purlin_cluster::MembersRpc;
use purlin_consensus::{Group, GroupStatus, Raft, Role};
use purlin_coordination::{
    client::{Kv, KvError},
    machine::Coordination,
};
use purlin_core::{NodeId, NodeName};
use purlin_net::rpc::{Method, Rejection, ServeError};
use purlin_work::store::{ReplicatedStore, StoreError, WorkMachine};
use tokio::time::{Instant, sleep};

use super::{
    JobService,
    record::{self, Founders},
};
use crate::{DataDir, config::WorkStore};

/// Whether the member has started the service, and its committed index and voters of `main`.
type MemberState = (bool, u64, BTreeSet<NodeName>);

/// Returns the member's state. The request `true` starts the service first.
const STATE: Method<bool, MemberState> = Method::new("purlin.work.state");

const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the first use waits for all voters of `main`. Afterwards a majority forms the group.
const ALL_VOTERS_WITHIN: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The checks for which the members must differ. This lets `purlin forget` change both groups.
const CHECKS_BEFORE_CHANGE: u32 = 3;
/// The timeout of a membership change. A new voter may need a snapshot first.
const CHANGE_WITHIN: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct GroupManager {
    pub(crate) raft: Raft,
    pub(crate) main: Group<Coordination>,
    pub(crate) kv: Kv,
    pub(crate) rpc: MembersRpc,
}

impl GroupManager {
    pub(super) fn serve(&self, service: Weak<JobService>) -> Result<(), ServeError> {
        self.rpc.serve(STATE, move |_, starts| {
            let state = service.upgrade().and_then(|service| {
                if starts {
                    service.start();
                }
                Some(service.group.as_ref()?.state(service.if_started().is_some()))
            });
            std::future::ready(state.ok_or_else(|| Rejection::new("the node stopped")))
        })
    }

    /// Whether any alive member has started the service.
    pub(super) async fn is_used(&self) -> bool {
        self.call_members(false, &[]).await.iter().any(|(_, (is_started, ..))| *is_started)
    }

    /// Opens the group. If `founders` is empty, this reads or chooses them first.
    pub(super) async fn open(
        &self,
        founders: &mut Founders,
    ) -> Result<Group<WorkMachine>, StoreError> {
        if founders.is_empty() {
            *founders = self.agree_on_founders().await.map_err(|why| {
                StoreError::Unavailable(format!("the Raft group for jobs cannot form: {why}"))
            })?;
        }
        let group = self.raft.group(ReplicatedStore::GROUP, founders).await;
        group.map_err(|error| StoreError::Unusable(error.to_string()))
    }

    /// Runs for as long as the node does.
    pub(super) async fn maintain(
        self,
        group: Group<WorkMachine>,
        founders: Founders,
        data: Option<Arc<DataDir>>,
    ) {
        // With the record, a restart does not wait for `main`. Until the group has formed, an
        // operator may still replace the founders.
        let record = async {
            while group.leader().is_none()
                || record::write(data.clone(), WorkStore::Replicated, &founders).await.is_err()
            {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::join!(self.start_members(), self.follow_main(&group), record);
    }

    /// Uses the key of `Coordinator::founders`, which backups omit.
    async fn agree_on_founders(&self) -> Result<Founders, String> {
        let key = format!("raft/founders/{}", ReplicatedStore::GROUP);
        let all_until = Instant::now() + ALL_VOTERS_WITHIN;
        loop {
            if let Some(entry) = self.kv.get(&key).await.map_err(|it| it.to_string())?.entry {
                let text = String::from_utf8_lossy(&entry.value);
                let names = text.split(',').map(NodeName::parse).collect::<Result<_, _>>();
                return names.map_err(|error| format!("the key {key} is invalid: {error}"));
            }
            let (ready, missing) = self.start_voters().await;
            if (ready.is_empty() || !missing.is_empty()) && Instant::now() < all_until {
                sleep(ALL_VOTERS_WITHIN / 20).await;
            } else if ready.len() <= missing.len() {
                return Err(format!(
                    "too many voters are down, run an older release or have another work.store: {}",
                    if ready.is_empty() { "all".to_owned() } else { missing.join(", ") }
                ));
            } else {
                match self.kv.put_if(&key, ready.join(","), 0).await {
                    Ok(_) | Err(KvError::Conflict { .. }) => {}
                    Err(error) => return Err(error.to_string()),
                }
            }
        }
    }

    /// Returns the voters of `main` that have started the service, and those that have not.
    async fn start_voters(&self) -> (Vec<String>, Vec<String>) {
        let mut states = self.call_members(true, &[]).await;
        states.push((self.rpc.cluster().node().clone(), self.state(true)));
        let newest = states.iter().map(|(_, state)| state).max_by_key(|(_, index, _)| *index);
        let voters = newest.into_iter().flat_map(|(.., voters)| voters).map(ToString::to_string);
        voters.partition(|voter| states.iter().any(|(id, _)| id.name.as_str() == voter))
    }

    async fn start_members(&self) {
        let mut started = Vec::new();
        loop {
            // A member without the method is called again, because it may still be starting.
            let replies = self.call_members(true, &started).await;
            started.extend(replies.into_iter().map(|(id, _)| id));
            sleep(CHECK_INTERVAL).await;
            let view = self.rpc.cluster().view();
            started.retain(|id| view.get(&id.name).is_some_and(|member| member.id == *id));
        }
    }

    /// Only the leader of `main` acts, because its list of members is current.
    async fn follow_main(&self, group: &Group<WorkMachine>) {
        let members = |it: GroupStatus| (!it.is_joint).then_some((it.voters, it.learners));
        let mut checks = 0;
        loop {
            sleep(CHECK_INTERVAL).await;
            let wanted = self.main.status().filter(|it| it.role == Role::Leader).and_then(members);
            let differs = wanted.is_some() && wanted != group.status().and_then(members);
            checks = if differs { checks + 1 } else { 0 };
            if let Some((voters, learners)) = wanted.filter(|_| checks >= CHECKS_BEFORE_CHANGE) {
                checks = 0;
                match self.raft.set_members(group.name(), &voters, &learners, CHANGE_WITHIN).await {
                    Ok(()) => tracing::info!(?voters, "changed the voters of the job store"),
                    // Expected while a member is down or runs an older release.
                    Err(error) => tracing::debug!(%error, "cannot change the job store's voters"),
                }
            }
        }
    }

    fn state(&self, is_started: bool) -> MemberState {
        let main = self.main.status().map(|main| (main.committed.unwrap_or(0), main.voters));
        let (index, voters) = main.unwrap_or_default();
        (is_started, index, voters)
    }

    /// Calls the other alive members that are not in `except`, and returns the replies.
    async fn call_members(&self, starts: bool, except: &[NodeId]) -> Vec<(NodeId, MemberState)> {
        let view = self.rpc.cluster().view();
        let mut calls = Vec::new();
        for member in view.alive().filter(|it| it.id != view.me && !except.contains(&it.id)) {
            calls.push(async move {
                let state = self.rpc.call(member.name(), STATE, &starts, CALL_TIMEOUT).await;
                Some((member.id.clone(), state.ok()?))
            });
        }
        join_all(calls).await.into_iter().flatten().collect()
    }
}
