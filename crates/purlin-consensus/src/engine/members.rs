//! Membership changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use openraft::{
    ChangeMembers, RaftState,
    async_runtime::watch::WatchReceiver as _,
    errors::{ClientWriteError, Fatal, RaftError},
    raft::{ClientWriteResponse, Precondition},
};
use purlin_core::NodeName;
use purlin_net::policy::{Action, BuiltIn, Denial};

use super::{
    Engine, ProposeError,
    codec::term_of,
    identity,
    types::{CommittedLeaderId, MemberNode, Membership, Types},
};
use crate::{Raft, placement::Members};

/// How long to wait for a new member to report its log number.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// The caller's check of the new voters is outdated after this time.
const CHECK_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The result of one step of a membership change.
type Step = Result<ClientWriteResponse<Types>, RaftError<Types, ClientWriteError<Types>>>;

/// Why a membership change was not done or has an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ChangeError {
    /// The engine refused the change. Nothing was done.
    Refused(String),
    Propose(ProposeError),
}

/// The voters of a group, as one member knows them.
pub(super) struct Voters {
    /// One set of log numbers, or two while the members change.
    configs: Vec<BTreeSet<u64>>,
    /// The log number and the node of each voter except this member.
    pub(super) others: Vec<(u64, NodeName)>,
}

impl Voters {
    pub(super) fn of(engine: &Engine) -> Self {
        let metrics = engine.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let others = members
            .voter_ids()
            .filter(|id| *id != engine.0.id)
            .filter_map(|id| Some((id, members.get_node(&id)?.0.clone())))
            .collect();
        Self { configs: members.get_joint_config().clone(), others }
    }

    pub(super) fn is_majority(&self, logs: &BTreeSet<u64>) -> bool {
        super::confirm::is_majority(&self.configs, logs)
    }
}

impl Engine {
    /// Returns the members of the last change, which may not be committed.
    pub(super) fn membership(&self) -> Membership {
        self.0.raft.metrics().borrow_watched().membership_config.membership().clone()
    }

    /// Whether `logs` can elect a leader. While the members change, they need a majority of both sets.
    pub(crate) fn can_elect(&self, logs: &BTreeSet<u64>) -> bool {
        Voters::of(self).is_majority(logs)
    }

    /// Checks that the member policy allows `name` to do `action`.
    pub(crate) fn authorize(&self, name: &NodeName, action: Action<'_>) -> Result<(), Denial> {
        self.0.rpc.rpc().authorizer().check(name, action)
    }

    /// Adds `voters` to [`Engine::next_voters`] until the result is dropped.
    pub(crate) fn announce_voters(&self, voters: &BTreeSet<NodeName>) -> Arc<BTreeSet<NodeName>> {
        let (voters, mut all) = (Arc::new(voters.clone()), self.0.next_voters.lock());
        all.retain(|it| it.strong_count() > 0);
        all.push(Arc::downgrade(&voters));
        voters
    }

    /// Lists the voters of each change that is under way on this node.
    pub(crate) fn next_voters(&self) -> Vec<BTreeSet<NodeName>> {
        self.0.next_voters.lock().iter().filter_map(|it| Some((*it.upgrade()?).clone())).collect()
    }

    /// Makes `voters` and `learners` the members, unless the present ones differ from `replaces`.
    /// If new voters need long to catch up, `refusal` is awaited before they vote.
    pub(crate) async fn change(
        &self,
        voters: &BTreeSet<NodeName>,
        learners: &BTreeSet<NodeName>,
        replaces: Option<&Members>,
        refusal: impl Future<Output = Option<String>>,
    ) -> Result<(), ChangeError> {
        let started = tokio::time::Instant::now();
        let term = self.own_term_applied().await.map_err(ChangeError::Propose)?;
        let members = self.membership();
        // Current members are exempt, so that those without a grant can be removed one by one.
        let (current, refused) =
            (self.status(), |why: Denial| ChangeError::Refused(why.to_string()));
        self.check_unchanged(replaces, &BTreeSet::new())?;
        for voter in voters.iter().filter(|name| !current.voters.contains(*name)) {
            self.authorize(voter, Action::Vote).map_err(refused)?;
        }
        for learner in learners.iter().filter(|name| !self.has_member(name)) {
            self.authorize(learner, Action::Use(BuiltIn::Coordination)).map_err(refused)?;
        }
        let ids = self.ids_for(&members, voters.union(learners)).await?;
        if *voters != current.voters {
            self.check_majority_replies(voters, &ids).await?;
        }
        let mut added_names = BTreeSet::new();
        // New voters first catch up as learners, because a lagging voter would delay commits.
        for (new, id) in ids.iter().filter(|(_, id)| members.get_node(id).is_none()) {
            self.check_unchanged(replaces, &added_names)?;
            added_names.insert(new.clone());
            let catches_up = voters.contains(new);
            let added = self.add(term, *id, new, catches_up).await;
            self.changed(added, &members).await?;
        }
        let voting: BTreeSet<u64> = voters.iter().map(|name| ids[name]).collect();
        if *members.get_joint_config() != [voting.clone()] {
            self.majority_caught_up(&voting).await;
            if started.elapsed() >= CHECK_AGAIN_AFTER
                && let Some(why) = refusal.await
            {
                return Err(ChangeError::Refused(why));
            }
            self.check_unchanged(replaces, &added_names)?;
            let changed = self.step(term, ChangeMembers::ReplaceAllVoters(voting)).await;
            self.changed(changed, &members).await?;
        }
        let stays: BTreeSet<u64> = ids.into_values().collect();
        let gone: BTreeSet<u64> =
            members.nodes().map(|(id, _)| *id).filter(|id| !stays.contains(id)).collect();
        if !gone.is_empty() {
            let removed = self.step(term, ChangeMembers::RemoveNodes(gone)).await;
            self.changed(removed, &members).await?;
        }
        Ok(())
    }

    /// Refuses a step unless the members are still `replaces`, with the learners that this change has `added`.
    fn check_unchanged(
        &self,
        replaces: Option<&Members>,
        added: &BTreeSet<NodeName>,
    ) -> Result<(), ChangeError> {
        let now = self.status();
        match replaces
            .is_none_or(|it| it.voters == now.voters && &it.learners | added == now.learners)
        {
            true => Ok(()),
            false => Err(ChangeError::Refused(Raft::MEMBERS_CHANGED.to_owned())),
        }
    }

    /// Refuses `voters` unless a majority of them replies. Once such a change is in the log, the
    /// group commits nothing, not even its reversal, until the others return.
    async fn check_majority_replies(
        &self,
        voters: &BTreeSet<NodeName>,
        ids: &BTreeMap<NodeName, u64>,
    ) -> Result<(), ChangeError> {
        let mut asked = Vec::new();
        for name in voters.iter().filter(|name| ids[*name] != self.0.id) {
            asked.push(async move {
                let identity = self.identify(name, IDENTIFY_TIMEOUT).await;
                identity.is_none_or(|it| it.id != ids[name]).then(|| name.to_string())
            });
        }
        let silent: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        match silent.len() * 2 < voters.len() {
            true => Ok(()),
            false => Err(ChangeError::Refused(format!(
                "the new voters would have no majority, so writes would stop: bring back or remove \
                 {} first, or repair the links of the leader",
                silent.join(", ")
            ))),
        }
    }

    /// Waits until an entry of this leader's term is applied, and returns the term. Membership may
    /// change only after that. Until then the leader does not know which earlier change is
    /// committed. It could append a configuration whose majority is disjoint from that of a
    /// configuration that a later leader commits.
    ///
    /// # Source
    /// Ongaro, "bug in single-server membership changes", raft-dev, 2015.
    pub(super) async fn own_term_applied(&self) -> Result<u64, ProposeError> {
        let (term, applied) = (self.leader_term().await?, self.applied());
        let settled = async {
            loop {
                let seen = applied.index();
                if applied.last().is_some_and(|id| term_of(&id) == term) {
                    return;
                }
                applied.reached(seen.saturating_add(1)).await;
            }
        };
        let settled = tokio::time::timeout(self.0.config.election_max, settled).await;
        settled.map(|()| term).map_err(|_late| ProposeError::NoQuorum)
    }

    /// Changes members as the leader of `term`; in any other term it does nothing.
    pub(super) async fn step(&self, term: u64, change: ChangeMembers<u64, MemberNode>) -> Step {
        // A demoted voter stays as a learner until it is removed.
        let retain = !matches!(change, ChangeMembers::RemoveNodes(_));
        let committed_leader_id = CommittedLeaderId::new(term);
        let leads = Precondition::CommittedLeaderId { committed_leader_id };
        let changing = self.0.raft.change_membership_if(change, retain, [leads]);
        let done = tokio::select! {
            biased;
            done = super::without_logs(changing) => done?,
            () = self.abandoned(term) => return Err(RaftError::Fatal(Fatal::Stopped)),
        };
        // openraft can reply before it updates its metrics, from which the next change starts.
        let mut metrics = self.0.raft.metrics();
        while *metrics.borrow_and_update().membership_config.log_id() < Some(done.log_id) {
            if metrics.changed().await.is_err() {
                break;
            }
        }
        Ok(done)
    }

    /// Waits until `term` has ended, and its successor has had time to decide the last entries. A
    /// successor sends nothing to a leader that has removed itself, so the outcome stays unknown.
    async fn abandoned(&self, term: u64) {
        let mut leadership = self.watch_leadership();
        while leadership.now().term <= term && leadership.changed().await {}
        tokio::time::sleep(self.0.config.election_max).await;
    }

    /// Adds the log `id` of `name` as a learner. If `catches_up`, waits until it is nearly current.
    pub(super) async fn add(&self, term: u64, id: u64, name: &NodeName, catches_up: bool) -> Step {
        let nodes = BTreeMap::from([(id, MemberNode(name.clone()))]);
        let added = self.step(term, ChangeMembers::AddNodes(nodes)).await?;
        if catches_up && id != self.0.id {
            self.caught_up(id).await;
        }
        Ok(added)
    }

    /// Waits until the log `id` is nearly current or removed, or this node loses leadership. A log that has
    /// accepted no entry is not current, however short the group's log is.
    async fn caught_up(&self, id: u64) {
        let mut changes = self.0.raft.metrics();
        loop {
            {
                let metrics = changes.borrow_and_update();
                let is_removed = metrics.membership_config.membership().get_node(&id).is_none();
                let Some(logs) = metrics.replication.as_ref().filter(|_| !is_removed) else {
                    return;
                };
                let next = |last: Option<u64>| last.map_or(0, |last| last + 1);
                let matched = logs.get(&id).copied().flatten().map(|id| id.index);
                let lacks = next(metrics.last_log_index).saturating_sub(next(matched));
                if matched.is_some() && lacks <= self.0.config.lag_max() {
                    return;
                }
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until a majority of `voters` has all present entries, or this node loses leadership. A few
    /// entries can hold gigabytes, and nothing would commit while a needed voter copies them.
    async fn majority_caught_up(&self, voters: &BTreeSet<u64>) {
        let mut changes = self.0.raft.metrics();
        let last = changes.borrow_watched().last_log_index;
        loop {
            {
                let metrics = changes.borrow_and_update();
                let Some(logs) = &metrics.replication else { return };
                let has_all = |id: &&u64| {
                    **id == self.0.id || logs.get(*id).copied().flatten().map(|it| it.index) >= last
                };
                if voters.iter().filter(has_all).count() * 2 > voters.len() {
                    return;
                }
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the log number of each node, asking the node unless the group knows exactly one.
    async fn ids_for(
        &self,
        members: &Membership,
        names: impl Iterator<Item = &NodeName>,
    ) -> Result<BTreeMap<NodeName, u64>, ChangeError> {
        let mut ids = BTreeMap::new();
        for name in names {
            let known: Vec<u64> = identity::ids_of(members, name).collect();
            let id = match known[..] {
                [one] => one,
                _ => {
                    let mut identity = self.identify(name, IDENTIFY_TIMEOUT).await;
                    if identity.is_none() {
                        identity = self.invite(name, IDENTIFY_TIMEOUT).await;
                    }
                    let Some(identity) = identity else {
                        let why = format!("{name} did not reply or has not opened the group");
                        return Err(ChangeError::Refused(why));
                    };
                    if identity.last.is_some() && identity.epoch != self.epoch() {
                        return Err(ChangeError::Refused(format!(
                            "the group was recovered without the log of {name}: discard that log with \
                             `purlin recover`, or wipe {name}"
                        )));
                    }
                    identity.id
                }
            };
            identity::check_owner(members, name, id)?;
            ids.insert(name.clone(), id);
        }
        Ok(ids)
    }

    /// Classifies the result of a step. `before` is the membership at the start of the change.
    pub(super) async fn changed<T>(
        &self,
        step: Result<T, RaftError<Types, ClientWriteError<Types>>>,
        before: &Membership,
    ) -> Result<(), ChangeError> {
        let Err(error) = step else { return Ok(()) };
        // A step may write two entries and fail on the second, so check whether anything changed.
        // If openraft has stopped or the step was abandoned, the outcome is unknown.
        let members = |state: &RaftState<Types>| Arc::clone(state.membership_state.effective());
        let now = super::without_logs(self.0.raft.with_raft_state(members)).await;
        let is_unchanged = now.is_ok_and(|now| now.membership() == before);
        Err(match error {
            RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) if is_unchanged => {
                ChangeError::Refused(error.to_string())
            }
            // The leader has changed since the membership change began.
            RaftError::APIError(ClientWriteError::PreconditionFailed(_)) if is_unchanged => {
                ChangeError::Propose(ProposeError::NotLeader(self.leader()))
            }
            RaftError::APIError(error) if is_unchanged => ChangeError::Propose(self.refusal(error)),
            RaftError::APIError(_) | RaftError::Fatal(_) => {
                ChangeError::Propose(ProposeError::Lost)
            }
        })
    }
}
