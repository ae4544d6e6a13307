//! Asks nodes whether they hold shards, and which shards they lead.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use purlin_cluster::{Member, View};
use purlin_consensus::{GroupStatus, Raft, Role};
use purlin_coordination::catalogue::{
    Disks,
    plan::{Group, Host, HostState, Hosts, Members, Plan},
};
use purlin_coordination::{Coordination, machine::shard::Stage};
use purlin_core::{NodeId, NodeName};
use purlin_host::GroupMembers;
use purlin_net::{
    policy::Action,
    rpc::{Method, Rejection, ServeError},
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use crate::{
    directory::Table,
    layout::{Names, StoreId},
    shards::Inner,
};

/// Earlier releases give every new method under `purlin.` the grant of operations.
pub(crate) const METHOD: &str = "purlin-shards.survey";
/// The request is the revision of the table that the node must open first, or 0. The reply is a [`Report`]
/// as JSON, so that later releases can add fields.
const SURVEY: Method<u64, Vec<u8>> = Method::internal(METHOD);
const REPLY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The longest time until a node that did not reply is asked again. It may run an older release.
const ASK_AGAIN_MAX: Duration = Duration::from_secs(60);
/// The longest pause between two requests to a node that can take no replica. It is short, because a recovery may wait for that node.
const ASK_UNABLE_AGAIN_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize, Deserialize)]
struct Report {
    is_host: bool,
    /// Whether it can take a new replica. Release 0.1.2 knows only a full disk as a reason.
    #[serde(rename = "has_space")]
    takes_replicas: bool,
    #[serde(default)]
    is_rebuilding: bool,
    /// The shards that the node leads with a majority, by the name of their group.
    leads: BTreeMap<String, Led>,
}

/// A shard, as its leader reports it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Led {
    term: u64,
    pub(crate) members: Members,
    /// The number of keys and their bytes, if the shard holds keys.
    pub(crate) size: Option<(u64, u64)>,
    /// The index of its last entry, and of the last one that all running members have.
    #[serde(default)]
    pub(crate) log: Option<(u64, u64)>,
    /// Set if the shard holds keys, and is not open.
    #[serde(default)]
    pub(crate) closed: Option<Closed>,
    /// The followers to which the leader has a connection.
    #[serde(default)]
    connected: Names,
}

/// The state of a shard of keys that is not open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Closed {
    /// It is frozen or receives the last changes, since this step.
    Paused(u64),
    /// It has its keys, but can only be copied.
    Retired,
    /// It lacks keys.
    Unusable,
}

impl Closed {
    fn of(machine: &Coordination) -> Option<Self> {
        match machine.shard().filter(|_| machine.has_old_keys()).map(|it| (it.stage, it.step)) {
            Some((Stage::Open, _)) => None,
            Some((Stage::Filling | Stage::Frozen, step)) => Some(Self::Paused(step)),
            Some((Stage::Retired, _)) => Some(Self::Retired),
            None => Some(Self::Unusable),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub(crate) hosts: Hosts,
    pub(crate) shards: BTreeMap<String, Led>,
    /// The nodes that are regaining their votes. Their shards keep their leaders meanwhile.
    pub(crate) rebuilding: Names,
}

/// What this node remembers of another between surveys.
#[derive(Debug)]
pub(crate) struct Known {
    id: Option<NodeId>,
    /// Its last reply: whether it holds shards, and whether it can take a new replica.
    reply: Option<(bool, bool)>,
    /// When it was last asked, and since when it has not been usable.
    asked_at: Instant,
    missing_since: Option<Instant>,
}

impl Inner {
    pub(crate) fn serve_surveys(self: &Arc<Self>) -> Result<(), ServeError> {
        // The handler's table belongs to this value, so a strong reference would be a cycle.
        let inner = Arc::downgrade(self);
        self.rpc.serve(SURVEY, move |_, revision| {
            let inner = inner.upgrade();
            async move {
                let report =
                    inner.ok_or_else(|| Rejection::new("the node stopped"))?.report(revision).await;
                Ok(serde_json::to_vec(&report).expect("a report is plain data"))
            }
        })
    }

    async fn report(self: Arc<Self>, revision: u64) -> Report {
        if revision > 0 {
            // A node that is behind still reports what it leads.
            timeout(REPLY_TIMEOUT / 3, self.caught_up(revision)).await.ok();
        }
        let mut statuses = self.raft.statuses();
        statuses.retain(|it| it.role == Role::Leader && it.name.starts_with(Raft::PLACED_PREFIX));
        let leads = statuses.into_iter().map(|it| (it.name.clone(), self.led(it))).collect();
        Report {
            is_host: self.is_host,
            takes_replicas: self.raft.has_disk_space() && !self.raft.has_excluded_replica(),
            is_rebuilding: self.catalogue.is_rebuilding(),
            leads,
        }
    }

    fn led(&self, status: GroupStatus) -> Led {
        let group = self.raft.opened::<Coordination>(&status.name);
        let state = group.and_then(|group| group.stale(|it| (it.usage(), Closed::of(it))).ok());
        let (usage, closed) = state.map(|it| it.value).unzip();
        let view = self.rpc.cluster().view();
        let running = status
            .followers
            .iter()
            .filter(|it| view.get(&it.node).is_some_and(Member::is_reachable));
        let lag = running.map(|it| it.lag).max().unwrap_or(0);
        let log = status.last.map(|last| (last, last.saturating_sub(lag)));
        let followers = status.followers.iter().map(|it| &it.node);
        let connected = followers.filter(|it| self.is_connected(it)).cloned().collect();
        let (term, members) = (status.term, Members::of(&self.me, status));
        let size = usage.map(|it| (it.keys as u64, it.kv_bytes));
        Led { term, members, size, log, closed: closed.flatten(), connected }
    }

    fn is_connected(&self, node: &NodeName) -> bool {
        *node == self.me || self.rpc.peer(node).is_ok_and(|peer| peer.is_up())
    }

    /// Asks the nodes in `table`, which thereby open their shards, and the members that were never asked.
    #[purlin_macros::compiled_once]
    pub(crate) async fn survey(self: &Arc<Self>, table: &Table) -> Survey {
        let generations = table.layouts.values().flat_map(|layout| layout.generations());
        let holders = generations.flat_map(|it| &it.shards).flat_map(|shard| shard.nodes());
        let (mut holders, view): (Names, _) =
            (holders.cloned().collect(), self.rpc.cluster().view());
        // A recovery can continue a shard on a node that the table no longer lists.
        let recorded = self.catalogue.groups_of(Some(GroupMembers::Balancer));
        holders
            .extend(recorded.into_iter().flat_map(|it| it.1).filter(|it| view.get(it).is_some()));
        let (holding, others) =
            self.due(&view, &holders).into_iter().partition(|it| holders.contains(it));
        let (mut replies, more, own, marks) = tokio::join!(
            self.rpc.call_each(holding, SURVEY, &table.revision, REPLY_TIMEOUT),
            self.rpc.call_each(others, SURVEY, &0, REPLY_TIMEOUT),
            Arc::clone(self).report(0),
            timeout(REPLY_TIMEOUT, self.catalogue.marks())
        );
        let marks = marks.ok().and_then(Result::ok).unwrap_or_default();
        replies.extend(more);
        let decode = |json: Vec<u8>| serde_json::from_slice::<Report>(&json).ok();
        let reports = replies.into_iter().map(|(node, reply)| (node, reply.ok().and_then(decode)));
        let (mut shards, mut known) = (BTreeMap::<_, Led>::new(), self.known.lock());
        let mut rebuilding = Names::new();
        for (node, report) in reports.chain([(self.me.clone(), Some(own))]) {
            rebuilding.extend(report.as_ref().filter(|it| it.is_rebuilding).map(|_| node.clone()));
            let id = view.get(&node).map(|member| member.id.clone());
            let entry = known.entry(node).or_insert_with(Known::new);
            (entry.id, entry.asked_at) = (id, Instant::now());
            entry.reply = report.as_ref().map(|it| (it.is_host, it.takes_replicas));
            for (group, led) in report.into_iter().flat_map(|report| report.leads) {
                if shards.get(&group).is_none_or(|other| other.term < led.term) {
                    shards.insert(group, led);
                }
            }
        }
        known.retain(|node, _| holders.contains(node) || view.get(node).is_some());
        holders.into_iter().for_each(|node| _ = known.entry(node).or_insert_with(Known::new));
        let hosts =
            known.iter_mut().map(|(node, it)| (node.clone(), self.host(view.get(node), it)));
        let mut hosts: Hosts = hosts.collect();
        // If only this node's link has failed, the replicas there still work.
        for (node, host) in hosts.iter_mut().filter(|(_, it)| it.state == HostState::Gone) {
            if !self.is_connected(node) && shards.values().any(|led| led.connected.contains(node)) {
                host.state = HostState::Resting;
            }
        }
        let mut survey = Survey { hosts, shards, rebuilding };
        survey.avoid(&marks.into_keys().map(|(node, _)| node).collect());
        survey
    }

    /// Asks for the sizes of all shards, and for the space of the nodes that could take one.
    pub(crate) async fn disks(&self, survey: &Survey) -> Disks {
        let available = survey.hosts.iter().filter(|(_, it)| it.state == HostState::Available);
        let leaders = survey.shards.values().map(|it| &it.members.leader);
        let nodes = available.map(|(node, _)| node).chain(leaders).cloned().collect();
        self.catalogue.disks(Raft::PLACED_PREFIX, Some(&nodes)).await
    }

    /// Chooses the voters of `count` new shards, with disk space for the keys of the store `copied`. It avoids the
    /// failed links that would keep one from forming.
    #[purlin_macros::compiled_once]
    pub(crate) async fn choose_voters(
        &self,
        table: &Table,
        survey: &Survey,
        copied: Option<&StoreId>,
        count: usize,
        replicas: usize,
    ) -> Option<Vec<Names>> {
        let bytes = copied.map_or(0, |id| crate::space::needed_for(survey.bytes_of(table, id)));
        let disks = if bytes > 0 { Some(self.disks(survey).await) } else { None };
        let (links, mut hosts) = (self.catalogue.failed_links().await, survey.hosts.clone());
        loop {
            let capacity = disks.as_ref().map(|it| it.capacity([])).unwrap_or_default();
            let plan = Plan::new(&hosts, survey.groups(table)).limited_to(capacity);
            let all = plan.place(count, replicas, bytes / count as u64)?;
            match links.iter().find(|link| all.iter().any(|it| blocks_founding(link, it))) {
                Some([_, other]) => hosts.get_mut(other)?.state = HostState::Resting,
                None => return Some(all),
            }
        }
    }

    /// Makes the leader of `main` follow the table now. Otherwise it finds the first store at its next check.
    pub(crate) async fn wake_balancer(&self) {
        if let Some(leader) = self.main.group().leader().filter(|leader| *leader != self.me) {
            self.rpc.call(&leader, SURVEY, &1, REPLY_TIMEOUT).await.ok();
        }
    }

    fn due(&self, view: &View, holders: &Names) -> Vec<NodeName> {
        let known = self.known.lock();
        let is_due = |member: &&Member| match known.get(member.name()) {
            Some(it) if it.id.as_ref() == Some(&member.id) && !holders.contains(member.name()) => {
                // The pause doubles, because it is as long as the node had been missing.
                let missing =
                    it.missing_since.map(|since| it.asked_at.saturating_duration_since(since));
                let max = if it.reply.is_some() { ASK_UNABLE_AGAIN_MAX } else { ASK_AGAIN_MAX };
                it.reply.is_none_or(|(_, takes_replicas)| !takes_replicas)
                    && it.asked_at.elapsed() >= missing.unwrap_or(max).min(max)
            }
            _ => true,
        };
        let others = view.members.iter().filter(|it| it.is_reachable() && *it.name() != self.me);
        others.filter(is_due).map(|member| member.name().clone()).collect()
    }

    fn host(&self, member: Option<&Member>, known: &mut Known) -> Host {
        let is_usable = member.is_some_and(|it| {
            it.is_placeable()
                && known.id.as_ref() == Some(&it.id)
                && self.rpc.rpc().authorizer().allows(it.name(), Action::Vote)
        });
        let is_usable = is_usable && known.reply.is_some_and(|(_, takes_replicas)| takes_replicas);
        known.missing_since =
            (!is_usable).then(|| known.missing_since.unwrap_or_else(Instant::now));
        let slow = self.rpc.cluster().slow_members();
        let dead_after = self.catalogue.autopilot().map_or(Duration::MAX, |it| it.dead_after);
        let replace_after = self.tuning.lock().replace_after.min(dead_after);
        let state = match known.missing_since {
            _ if known.reply.is_some_and(|(is_host, _)| !is_host) => HostState::Gone,
            Some(since) if since.elapsed() >= replace_after => HostState::Gone,
            None if member.is_some_and(|it| !slow.borrow().contains(it.name())) => {
                HostState::Available
            }
            _ => HostState::Resting,
        };
        Host { zone: member.and_then(|it| it.meta.zone.clone()), state }
    }
}

/// Whether a new group with these `voters` needs `link`. Its first voter must reach all others.
pub(crate) fn blocks_founding([one, other]: &[NodeName; 2], voters: &Names) -> bool {
    voters.first() == Some(one) && voters.contains(other)
}

impl Known {
    fn new() -> Self {
        Self { id: None, reply: None, asked_at: Instant::now(), missing_since: None }
    }
}

impl Survey {
    /// Gives `nodes` no further replicas.
    pub(crate) fn avoid(&mut self, nodes: &Names) {
        for node in nodes {
            if let Some(host) =
                self.hosts.get_mut(node).filter(|it| it.state == HostState::Available)
            {
                host.state = HostState::Resting;
            }
        }
    }

    pub(crate) fn is_available(&self, node: &NodeName) -> bool {
        self.hosts.get(node).is_some_and(|it| it.state == HostState::Available)
    }

    /// Returns the size of the keys and values of a store.
    pub(crate) fn bytes_of(&self, table: &Table, id: &StoreId) -> u64 {
        let own = table.shards().into_iter().filter(|it| it.layout.id == *id);
        own.filter_map(|it| Some(self.shards.get(&it.group)?.size?.1)).sum()
    }

    /// Lists the shards that count for the plan. The current ones come first, in the order of
    /// [`Table::shards`].
    pub(crate) fn groups(&self, table: &Table) -> Vec<Group> {
        let mut groups = Vec::new();
        for it in table.shards() {
            // Stores of one shard, such as event scopes, are spread as if they were one store.
            let store = if it.generation.shards.len() == 1 { 0 } else { it.store + 1 };
            let leader = self.shards.get(&it.group).map(|led| led.members.leader.clone());
            let (replicas, is_pinned) = (it.layout.replicas, it.shard.is_pinned);
            let voters = it.shard.target.as_ref().unwrap_or(&it.shard.voters).clone();
            let is_busy = it.shard.target.is_some() || !it.layout.is_open;
            groups.push(Group { store, replicas, voters, leader, is_pinned, is_busy });
        }
        let forming = table.layouts.values().filter(|layout| layout.current.is_none());
        for shard in forming.flat_map(|layout| &layout.next).flat_map(|next| &next.shards) {
            let (store, replicas, voters) =
                (usize::MAX - 1, shard.voters.len(), shard.voters.clone());
            groups.push(Group {
                store,
                replicas,
                voters,
                leader: None,
                is_pinned: false,
                is_busy: true,
            });
        }
        groups
    }
}
