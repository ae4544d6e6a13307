//! Finds the leader, and queries other nodes for their version and disk space.

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use futures_util::{StreamExt as _, stream};
use purlin_cluster::{Member, MemberCallError, MembersRpc, Selector};
use purlin_core::NodeName;
use purlin_core::postcard;
use purlin_net::{
    Capabilities, PartitionKey,
    policy::Action,
    rpc::{CallOptions, Method},
};
use purlin_ring::Bucket;
use tokio::time::Instant;

use super::{GroupState, READ_INDEX, ReadIndexReply, recoveries::refused_for};
use crate::engine::{Engine, wire};

/// Timeout for asking a member for the leader or for its free disk space.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// Timeout for asking a node whether it can be a member. A late node is replaced as a voter.
const ELIGIBILITY_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks a node that uses the group whether it can take a vote. Release 0.1.2 checks only its disk.
/// A request with a size also reserves that much space, and a refusal then follows the reply.
pub(crate) const ELIGIBLE: Method<(), ()> = Method::internal("raft.room");

/// Asks a member for the highest machine version that it supports.
pub(crate) const SUPPORTED: Method<(), ()> = Method::internal("raft.supported");

/// Timeout for asking all members which version they support.
const SUPPORTED_TIMEOUT: Duration = Duration::from_secs(2);

impl GroupState {
    /// Returns the node to contact in attempt `attempt`.
    ///
    /// Skips a node whose link has failed. A request would wait for a connection to it, miss the next
    /// leader, and end as unknown.
    pub(crate) async fn target(&self, attempt: usize, deadline: Instant) -> Option<NodeName> {
        let target = self.possible_leader(attempt, deadline).await?;
        if self.rpc.peer(&target).is_ok_and(|peer| peer.is_down()) {
            self.hint.lock().take_if(|hint| *hint == target);
            return None;
        }
        Some(target)
    }

    /// Guesses the leader for attempt `attempt`.
    ///
    /// A member alternates between its own leader and the leader that other nodes report. A removed
    /// member receives no updates and may not know of its removal. It may even consider itself the
    /// leader. Just after a change of leader, it asks no other node, because that might be the old
    /// leader, which may never reply.
    async fn possible_leader(&self, attempt: usize, deadline: Instant) -> Option<NodeName> {
        let hint = || self.leader_hint();
        let Some(engine) = self.engine() else {
            return hint().or_else(|| self.next_contact(&self.contacts.lock()));
        };
        // A stopped member keeps the name of its last leader.
        if engine.has_stopped()
            && let Some(leader) = hint()
        {
            return Some(leader);
        }
        if attempt.is_multiple_of(2) || self.has_new_leader(PROBE_TIMEOUT) {
            return engine.leader().or_else(hint);
        }
        if hint().is_none() {
            self.discover_leader(&engine, deadline).await;
        }
        hint().or_else(|| engine.leader())
    }

    /// Returns the node to contact in attempt `attempt`, and this member's leader at that time.
    pub(super) async fn find(
        &self,
        attempt: usize,
        deadline: Instant,
    ) -> Option<(NodeName, Option<NodeName>)> {
        let follows = || self.engine().as_ref().and_then(Engine::leader);
        let before = follows();
        let target = self.target(attempt, deadline).await?;
        let followed = if before.as_ref() == Some(&target) { before } else { follows() };
        Some((target, followed))
    }

    /// Asks another node for the leader. A lost query is harmless, whereas a lost command would
    /// have an unknown outcome.
    async fn discover_leader(&self, engine: &Engine, deadline: Instant) {
        let mut voters = engine.status().voters;
        voters.extend(self.contacts.lock().iter().cloned());
        let Some(other) = self.next_contact(&voters) else { return };
        let answer = tokio::select! {
            biased;
            answer = self.call(READ_INDEX, &other, deadline, &[]) => answer,
            _ = self.pause(PROBE_TIMEOUT) => return,
        };
        match answer.ok().and_then(|answer| self.decode_index_reply(&answer)) {
            Some(ReadIndexReply::At(_) | ReadIndexReply::NoQuorum) => {
                self.set_leader_hint(Some(other))
            }
            Some(ReadIndexReply::NotLeader(leader)) => self.set_leader_hint(leader),
            Some(ReadIndexReply::Stopped) | None => {}
        }
    }

    /// Decodes a read index reply. The leader also reports whether this node is a member, its members' log
    /// numbers, and whether it cannot commit. This records a removal or another founding. Older
    /// releases omit these fields.
    pub(super) fn decode_index_reply(&self, answer: &[u8]) -> Option<ReadIndexReply> {
        let (indexed, rest) = postcard::take_from_bytes(answer).ok()?;
        if matches!(indexed, ReadIndexReply::At(_))
            && let Ok((is_member, rest)) = postcard::take_from_bytes::<bool>(rest)
        {
            self.is_listed.store(is_member, Ordering::Relaxed);
            let (logs, rest) = postcard::take_from_bytes::<Vec<u64>>(rest).ok().unzip();
            let cannot_commit = rest.is_some_and(|it| postcard::from_bytes(it) == Ok(true));
            self.leader_cannot_commit.store(cannot_commit, Ordering::Relaxed);
            let Some(engine) = self.engine() else { return Some(indexed) };
            if !is_member {
                engine.mark_removed();
            } else if let Some(logs) = logs {
                engine.check_founding(&logs);
            }
        }
        Some(indexed)
    }

    /// Returns the leader that another node reported.
    pub(crate) fn leader_hint(&self) -> Option<NodeName> {
        self.hint.lock().clone()
    }

    /// Stores the leader that another node reported.
    pub(crate) fn set_leader_hint(&self, leader: Option<NodeName>) {
        *self.hint.lock() = leader.filter(|leader| *leader != self.me);
    }

    /// Whether `name` is a configured voter or the last reported leader.
    pub(crate) fn is_contact(&self, name: &NodeName) -> bool {
        let is_listed = self.contacts.lock().contains(name);
        is_listed || self.hint.lock().as_ref() == Some(name)
    }

    /// Picks another node to ask for the leader, rotating through `voters`. Every fourth pick is
    /// some other alive node, because all former voters may have been replaced.
    fn next_contact(&self, voters: &BTreeSet<NodeName>) -> Option<NodeName> {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let is_other = |name: &&NodeName| **name != self.me;
        let view = self.rpc.cluster().view();
        let names = view.alive().map(Member::name).filter(is_other);
        let non_voters: Vec<_> = names.filter(|name| !voters.contains(name)).cloned().collect();
        let (of, turn) = match turn % 4 {
            3 if !non_voters.is_empty() => (non_voters, turn / 4),
            _ => (voters.iter().filter(is_other).cloned().collect(), turn - turn / 4),
        };
        of.get(turn % of.len().max(1)).cloned()
    }

    pub(crate) fn call(
        &self,
        method: Method<(), ()>,
        to: &NodeName,
        deadline: Instant,
        body: &[u8],
    ) -> impl Future<Output = Result<Vec<u8>, MemberCallError>> {
        self.call_after(self.recoveries.last(), method, to, deadline, body)
    }

    /// As [`GroupState::call`], for a request that was made with knowledge of `recovery`.
    pub(super) async fn call_after(
        &self,
        recovery: u64,
        method: Method<(), ()>,
        to: &NodeName,
        deadline: Instant,
        body: &[u8],
    ) -> Result<Vec<u8>, MemberCallError> {
        let peer = self.rpc.peer(to)?;
        let within = deadline.saturating_duration_since(Instant::now());
        let options = CallOptions { within, key: PartitionKey(self.id), ..CallOptions::default() };
        let call = crate::engine::call_any_size(&self.rpc, &peer, method, options, |into| {
            if recovery > 0 && peer.supports(Capabilities::RECOVERIES) {
                let (epoch, of_main) = (self.recorded_epoch(), self.recovery_of_main());
                into.encode(&wire::RECOVERY_PREFIX);
                into.encode(&wire::KnownRecoveries { last_at: recovery, epoch, of_main });
            }
            into.encode(&wire::Header { group: self.id });
            into.put(body);
        })?;
        Ok(call
            .await
            .inspect_err(|error| self.recoveries.learn(refused_for(error).unwrap_or(0)))?)
    }

    /// Returns the highest machine version that all members support, or `None` if any fails to
    /// reply. `own` is this node's highest version.
    pub(crate) async fn supported_by_all(&self, own: u32) -> Option<u32> {
        let status = self.engine()?.status();
        let mut all = own;
        let deadline = Instant::now() + SUPPORTED_TIMEOUT;
        for member in status.voters.union(&status.learners) {
            if *member == self.me {
                continue;
            }
            let reply = self.call(SUPPORTED, member, deadline, &[]).await.ok()?;
            all = all.min(postcard::from_bytes(&reply).ok()?);
        }
        Some(all)
    }

    /// Whether the group was recovered without this node's log.
    pub(crate) fn is_excluded(&self) -> bool {
        self.engine().is_some_and(|engine| engine.is_excluded())
    }

    /// Whether this node may be chosen as a new voter, if it has disk space.
    pub(crate) fn accepts_vote(&self) -> bool {
        !self.declines_vote.load(Ordering::Relaxed) && !self.is_excluded()
    }

    /// Whether the node `name` confirms in time that it uses the group, has free disk space, and accepts a vote.
    pub(crate) async fn is_eligible(&self, name: &NodeName, within: Duration) -> bool {
        if *name == self.me {
            return self.disk_space.has_space() && self.accepts_vote();
        }
        let reply = self.call(ELIGIBLE, name, Instant::now() + within, &[]).await;
        reply.is_ok_and(|reply| postcard::from_bytes(&reply).unwrap_or(false))
    }

    /// Returns the nodes that match `among` and could be members now.
    #[purlin_macros::compiled_once]
    pub(crate) async fn eligible_nodes(&self, among: &Selector) -> Vec<Bucket<NodeName>> {
        let view = self.rpc.cluster().view();
        let fits = |member: &&Member| {
            member.is_reachable()
                && !member.meta.draining
                && among.matches(member)
                && self.rpc.rpc().authorizer().allows(member.name(), Action::Vote)
        };
        let nodes = view.members.iter().filter(fits);
        let probes = nodes.map(async |member| {
            let (node, zone) = (member.name().clone(), member.meta.zone.clone());
            let is_eligible = self.is_eligible(&node, ELIGIBILITY_TIMEOUT).await;
            is_eligible.then_some(Bucket { node, weight: 1, zone })
        });
        // Each node gets the whole timeout, because a voter that does not reply is replaced.
        let probes = stream::iter(Vec::from_iter(probes)).buffered(MembersRpc::CALLS_IN_FLIGHT_MAX);
        probes.collect::<Vec<_>>().await.into_iter().flatten().collect()
    }
}
