//! Forms the Raft group of the replicated store. The catalogue then gives it the members of `main`.
//!
//! A group forms only after all of its first voters have opened it, and can add only nodes that
//! have opened it. So a node that uses the store starts the service on its neighbours and on
//! the members of `main`, which do the same.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::BoxFuture};
use purlin_cluster::MembersRpc;
use purlin_consensus::{Group, Machine, OnDisk, Raft, node::Replica};
use purlin_coordination::{
    CoordinationCapability,
    catalogue::{Catalogue, MAIN},
    client::{Kv, KvError},
    machine::Coordination,
};
use purlin_core::{NodeId, NodeName};
use purlin_host::Host;
use purlin_net::rpc::{Method, Rejection, ServeError};
use tokio::time::{Instant, sleep};

use crate::{FirstUse, Founders, GroupClient, Merging, Record, StoreError, StoreSpec};

/// Whether the member has started the service, and its committed index and voters of `main`.
type MemberState = (bool, u64, BTreeSet<NodeName>);

/// Stands for the founders of an instance that is placed like a shard. No node can have this name.
const SPREAD: &str = "(spread)";
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the first use waits for all voters of `main`. Afterwards a majority forms the group.
const ALL_VOTERS_WITHIN: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Opens and maintains the Raft group of one store.
#[derive(Debug, Clone)]
pub struct GroupManager {
    spec: StoreSpec,
    /// The end of the group's name, such as a scope's name. `None` if the store has one group.
    instance: Option<String>,
    raft: Raft,
    main: Group<Coordination>,
    /// The configured voters of `main`.
    voters: Vec<String>,
    kv: Kv,
    catalogue: Catalogue,
    rpc: MembersRpc,
}

impl GroupManager {
    /// Returns `None` if the node does not run Raft.
    #[must_use]
    pub fn new(host: &Host, spec: StoreSpec) -> Option<Self> {
        let service = host.started::<CoordinationCapability>()?;
        let (raft, main) = (service.raft()?.clone(), service.main()?.clone());
        Some(Self {
            spec,
            instance: None,
            raft,
            main,
            voters: host.settings().list("raft.voters"),
            kv: service.coordinator()?.kv(),
            catalogue: service.catalogue()?.clone(),
            rpc: host.rpc().ok()?.clone(),
        })
    }

    /// See `Catalogue::raise_after_recovery`.
    #[doc(hidden)]
    pub fn raise_after_recovery<M: Machine>(&self, raise: fn(u64) -> Vec<M::Command>) {
        self.catalogue.raise_after_recovery::<M>(raise);
    }

    /// See `Raft::last_recovery`.
    #[doc(hidden)]
    #[must_use]
    pub fn last_recovery(&self) -> Arc<std::sync::atomic::AtomicU64> {
        Arc::clone(self.raft.last_recovery())
    }

    /// See `Catalogue::last_loss`.
    #[doc(hidden)]
    pub async fn last_loss(&self) -> Option<u64> {
        self.catalogue.last_loss().await
    }

    /// Lets other members start `tasks`, and read whether they have started. The manager must live as
    /// long as the node.
    ///
    /// # Errors
    /// The method is already served.
    pub fn serve(self: &Arc<Self>, tasks: &Arc<FirstUse>) -> Result<(), ServeError> {
        // The manager owns the handler's table, so a strong reference would be a cycle.
        let (manager, tasks) = (Arc::downgrade(self), Arc::downgrade(tasks));
        let (name, unstarted) = (self.spec.group, tasks.clone());
        self.catalogue.open_with(move |group| {
            unstarted.upgrade().filter(|_| group == name).map(|it| it.start()).is_some()
        });
        self.rpc.serve(self.method(), move |_, starts| {
            let state = manager.upgrade().zip(tasks.upgrade()).map(|(manager, tasks)| {
                if starts {
                    tasks.start();
                }
                manager.state(tasks.is_started())
            });
            std::future::ready(state.ok_or_else(|| Rejection::new("the node stopped")))
        })
    }

    /// Opens one of several groups, whose name is that of the store's group and `name`. `record` comes from
    /// [`Record::instance`]. Also returns the tasks that serve the client and maintain the group.
    ///
    /// # Errors
    /// As [`GroupManager::open`].
    pub async fn open_instance<M: Merging>(
        &self,
        name: &str,
        mut record: Record,
    ) -> Result<(GroupClient<M>, [BoxFuture<'static, ()>; 2]), StoreError> {
        let manager = Arc::new(Self { instance: Some(name.to_owned()), ..self.clone() });
        let group = manager.open::<OnDisk<M>>(record.founders.get_or_insert_default()).await?;
        let (client, sender) = GroupClient::new(group.clone());
        Ok((client, [Box::pin(sender), Box::pin(manager.maintain(group, record))]))
    }

    /// Lets other members open an instance on this node. `open` returns whether it has done so.
    ///
    /// # Errors
    /// The method is already served.
    pub fn serve_instances(
        self: &Arc<Self>,
        open: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> Result<(), ServeError> {
        let (manager, open) = (Arc::downgrade(self), Arc::new(open));
        let (prefix, recorded) = (self.spec.group, Arc::clone(&open));
        self.catalogue
            .open_with(move |group| group.strip_prefix(prefix).is_some_and(|name| recorded(name)));
        self.rpc.serve(Method::<String, MemberState>::internal(self.spec.method), move |_, name| {
            let state =
                manager.upgrade().filter(|_| open(&name)).map(|manager| manager.state(true));
            std::future::ready(
                state.ok_or_else(|| Rejection::new("the node cannot open the group")),
            )
        })
    }

    /// Whether the balancer of shards places the instance `name`, so that it must not be opened here. With
    /// `proposes`, a new instance becomes such a one. The key of the founders records the first choice.
    ///
    /// # Errors
    /// The group `main` did not answer.
    #[purlin_macros::compiled_once]
    pub async fn is_spread(&self, name: &str, proposes: bool) -> Result<bool, StoreError> {
        let key = self.founders_key() + name;
        let unavailable = |error: KvError| StoreError::Unavailable(error.to_string());
        loop {
            match self.kv.get(&key).await.map_err(unavailable)?.entry {
                Some(entry) => return Ok(entry.value == SPREAD),
                None if !proposes => return Ok(false),
                None => match self.kv.put_if(&key, SPREAD, 0).await {
                    Ok(_) | Err(KvError::Conflict { .. }) => {}
                    Err(error) => return Err(unavailable(error)),
                },
            }
        }
    }

    /// Lists the instances that any member has formed.
    ///
    /// # Errors
    /// The group `main` did not answer.
    #[purlin_macros::compiled_once]
    pub async fn instances(&self) -> Result<Vec<String>, StoreError> {
        let prefix = self.founders_key();
        let listing = self.kv.scan(&prefix, None, 1_000).await;
        let listing = listing.map_err(|error| StoreError::Unavailable(error.to_string()))?;
        Ok(listing.entries.iter().map(|entry| entry.0[prefix.len()..].to_owned()).collect())
    }

    /// Whether this node has no log of `main` and cannot read the catalogue, so that it may not know of the store.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn may_be_unknown(&self) -> bool {
        let read = || tokio::time::timeout(3 * CALL_TIMEOUT, self.catalogue.read_now());
        self.main.status().is_none_or(|it| it.last.is_none()) && !matches!(read().await, Ok(Ok(())))
    }

    /// Whether the catalogue has the group, or a neighbour or a member of `main` has started the service.
    #[purlin_macros::compiled_once]
    pub async fn is_used(&self) -> bool {
        self.catalogue.has_record(&self.group())
            || self.call_members(false, &[]).await.iter().any(|(_, (is_started, ..))| *is_started)
    }

    /// Whether the overlay is on and this node is no member of `group`. Each request then needs a
    /// connection that would otherwise close.
    #[must_use]
    pub fn is_distant<M: Machine>(&self, group: &Group<M>) -> bool {
        self.rpc.cluster().overlay().is_on() && group.status().is_none()
    }

    /// Opens the group. If `founders` is empty, this reads or chooses them first.
    ///
    /// # Errors
    /// Too few voters run, or the group's log cannot be used.
    pub async fn open<M: Machine>(&self, founders: &mut Founders) -> Result<Group<M>, StoreError> {
        if founders.is_empty() {
            *founders = self.agree_on_founders().await.map_err(|why| {
                let item = self.spec.item;
                StoreError::Unavailable(format!("the Raft group for {item}s cannot form: {why}"))
            })?;
        }
        let group = self.raft.group(&self.group(), founders).await;
        group.map_err(|error| StoreError::Unusable(error.to_string()))
    }

    /// Runs for as long as the node does. `record` holds the founders with which `group` was opened.
    pub async fn maintain<M: Machine>(self: Arc<Self>, group: Group<M>, mut record: Record) {
        // With the record, a restart does not wait for `main`. Until the group has formed, an
        // operator may still replace the founders.
        let founders = record.founders.clone().unwrap_or_default();
        let record = async {
            while group.leader().is_none() || record.write(founders.clone()).await.is_err() {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::join!(self.start_members(), record);
    }

    fn group(&self) -> String {
        format!("{}{}", self.spec.group, self.instance.as_deref().unwrap_or_default())
    }

    fn founders_key(&self) -> String {
        format!("raft/founders/{}", self.group())
    }

    /// Returns the member's state. The request `true` starts the service first.
    fn method(&self) -> Method<bool, MemberState> {
        Method::internal(self.spec.method)
    }

    /// Uses the key of `Coordinator::founders`, which backups omit.
    #[purlin_macros::compiled_once]
    async fn agree_on_founders(&self) -> Result<Founders, String> {
        let key = self.founders_key();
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
                    "too many voters are down, cannot write to their disk, run an older release or have another {}: {}",
                    self.spec.key(),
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

    /// Returns the voters of `main` that have started the service and can write a log, and the others.
    async fn start_voters(&self) -> (Vec<String>, Vec<String>) {
        let mut states = self.call_members(true, &[]).await;
        states.push((self.rpc.cluster().node().clone(), self.state(true)));
        let newest = states.iter().map(|(_, state)| state).max_by_key(|(_, index, _)| *index);
        let voters = newest.map(|(.., voters)| voters.clone()).unwrap_or_default();
        let mut ready = &voters & &states.into_iter().map(|(id, _)| id.name).collect();
        // A group forms only when all its founders have a log, so one full or hanging disk would block it.
        // The start of the service may have frozen a node with such a disk since its reply.
        let survey = self.catalogue.survey_of(Some(ready.clone()), vec![MAIN.to_owned()]).await;
        let log = |voter: &NodeName| survey.replicas.get(voter)?.get(MAIN);
        ready.retain(|voter| {
            survey.has_reply(voter) && !log(voter).is_some_and(Replica::cannot_vote)
        });
        let texts = |names: &Founders| names.iter().map(ToString::to_string).collect();
        (texts(&ready), texts(&(&voters - &ready)))
    }

    #[purlin_macros::compiled_once]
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

    fn state(&self, is_started: bool) -> MemberState {
        let main = self.main.status().map(|main| (main.committed.unwrap_or(0), main.voters));
        let (index, voters) = main.unwrap_or_default();
        (is_started, index, voters)
    }

    /// Returns the alive neighbours and members of `main`. In a full mesh, these are all members.
    fn contacts(&self) -> Vec<NodeId> {
        let overlay = self.rpc.cluster().overlay();
        let main = self.main.status().map(|it| &it.voters | &it.learners).unwrap_or_default();
        let is_contact = |id: &&NodeId| {
            overlay.neighbours.binary_search(id).is_ok()
                || main.contains(&id.name)
                || self.voters.iter().any(|voter| voter == id.name.as_str())
        };
        let others = overlay.view.alive().map(|it| &it.id).filter(|id| **id != overlay.view.me);
        others.filter(is_contact).cloned().collect()
    }

    /// Calls the contacts that are not in `except`, and returns the replies.
    #[purlin_macros::compiled_once]
    async fn call_members(&self, starts: bool, except: &[NodeId]) -> Vec<(NodeId, MemberState)> {
        let mut members = self.contacts();
        members.retain(|id| !except.contains(id));
        let call = move |to: NodeId, within: Duration| async move {
            let (rpc, to) = (&self.rpc, &to.name);
            match &self.instance {
                None => rpc.call(to, self.method(), &starts, within).await,
                Some(name) => rpc.call(to, Method::internal(self.spec.method), name, within).await,
            }
        };
        let calls = self.rpc.fan_out(members, MembersRpc::CALLS_IN_FLIGHT_MAX, CALL_TIMEOUT, call);
        let outcomes: Vec<_> = calls.collect().await;
        let replies = outcomes.into_iter().filter_map(|(id, state)| Some((id, state.ok()?)));
        let mut replies: Vec<_> = replies.collect();
        replies.sort_by(|(a, _), (b, _)| a.cmp(b));
        replies
    }
}
