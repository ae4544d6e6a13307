//! Moves the members of all groups but shards, whose balancer uses the same plan.
//!
//! | group | who acts | when |
//! |---|---|---|
//! | `main`, and users' groups that opt in | its leader | while the autopilot is on |
//! | one that `purlin recover` has reduced to one voter | its leader | until it has its former size |
//! | the global group | the active gateway of a dead voter's cell | while that cell's autopilot is on |
//! | jobs, events and tables | the leader of `main` | whenever their members differ from those of `main` |

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use purlin_consensus::{GroupStatus, Role, placement};
use purlin_core::NodeName;
use purlin_host::GroupMembers;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use super::{
    Catalogue, LocalCopy, MAIN, Wanted, Write,
    plan::{Group, Host, HostState, Hosts, Members, Names, Plan, Step, VoterRecord, cancels_move},
    record::Record,
    settings::wanted_key,
};

const PAUSE: Duration = Duration::from_secs(1);
const STEP_WITHIN: Duration = Duration::from_secs(10);
/// How long a node is alive before it replaces a voter, unless a voter counts as dead sooner.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// The checks for which a group must differ from `main`. This lets `purlin forget` change both groups.
const CHECKS_BEFORE_MOVE: u32 = 3;
/// The most groups that follow `main` at a time.
const MOVES_MAX: usize = 4;
/// The most users' groups that one leader moves at a time.
const LED_MOVES_MAX: usize = 8;
/// The timeout of a move that follows `main`. A new voter may need a snapshot first.
const MOVE_WITHIN: Duration = Duration::from_secs(60);

/// Whether each node is reachable, and since when this node has seen it so.
type Seen = BTreeMap<NodeName, (bool, Instant)>;

/// Returns the voters after the next move, if the group needs one.
fn next_voters(hosts: &Hosts, now: &Members, size: usize, is_pinned: bool) -> Option<Names> {
    let (voters, leader) = (now.voters.clone(), Some(now.leader.clone()));
    let group = Group { store: 0, replicas: size, voters, leader, is_pinned, is_busy: false };
    Plan::new(hosts, vec![group]).next_move().map(|(_, voters)| voters)
}

impl Catalogue {
    /// Never returns.
    pub(super) async fn pilot(&self) {
        let (mut seen, mut moves) = (Seen::new(), BTreeMap::new());
        loop {
            sleep(PAUSE).await;
            let (copy, autopilot, wanted) = (self.copy(), self.autopilot(), self.wanted());
            if autopilot.is_none() && wanted.is_empty() {
                seen.clear();
                continue;
            }
            let mut before = std::mem::take(&mut seen);
            let managed =
                autopilot.iter().flat_map(|it| it.groups.iter().map(String::as_str).chain([MAIN]));
            let groups =
                BTreeSet::from_iter(managed.chain(wanted.iter().map(|(group, _)| group.as_str())));
            let (mut counted, mut moving) = (Arc::clone(&copy), self.moving_groups(&mut moves));
            for group in groups {
                let Some(status) = self.status_as_leader(group) else { continue };
                if group != MAIN && moving.len() >= LED_MOVES_MAX && !moving.contains(group) {
                    continue;
                }
                let manages =
                    autopilot.as_ref().filter(|it| group == MAIN || it.groups.contains(group));
                let wanted = wanted.iter().find(|(name, _)| name == group).map(|(_, it)| it);
                let dead_after = manages.map(|it| it.dead_after);
                let hosts = self.hosts_of(&status.voters, dead_after, &mut before, &mut seen);
                let step = self.pilot_group(status, hosts, (wanted, &copy), dead_after.is_some());
                if let Err(why) = Box::pin(step).await {
                    tracing::debug!(group, why, "a step of the autopilot failed");
                }
                if !Arc::ptr_eq(&counted, &self.copy()) {
                    (counted, moving) = (self.copy(), self.moving_groups(&mut moves));
                }
            }
        }
    }

    /// Lists the groups that this node leads, and whose move has begun and not ended. A move that has
    /// lasted `MOVE_WITHIN` may be stuck, and delays no other. `began` keeps their times.
    fn moving_groups(&self, began: &mut BTreeMap<String, Instant>) -> BTreeSet<String> {
        let is_moving = |(group, it): &(String, Wanted)| {
            it.step[0] != it.step[1]
                && self.status_as_leader(group).is_some_and(|now| now.voters != it.step[1])
        };
        let mut before = std::mem::take(began);
        for (group, _) in self.wanted().into_iter().filter(is_moving) {
            let at = before.remove(&group).unwrap_or_else(Instant::now);
            began.insert(group, at);
        }
        began.iter().filter(|(_, at)| at.elapsed() < MOVE_WITHIN).map(|it| it.0.clone()).collect()
    }

    /// Gives the global vote of a dead node to another gateway of its cell. Never returns.
    pub(super) async fn pilot_global(&self) {
        let mut seen = Seen::new();
        loop {
            sleep(PAUSE).await;
            let mut before = std::mem::take(&mut seen);
            let Some((global, autopilot)) = self.global().zip(self.autopilot()) else { continue };
            let voters = global.cell_voters();
            let mut hosts =
                self.hosts_of(&voters, Some(autopilot.dead_after), &mut before, &mut seen);
            let dead = |hosts: &Hosts| voters.iter().find(|it| hosts[*it].state == HostState::Gone);
            if dead(&hosts).is_some()
                && Box::pin(self.confirm(MAIN, &voters, &mut hosts)).await.is_ok()
                && let Some(node) = dead(&hosts)
            {
                match global.retire(node).await {
                    Ok(_) => tracing::info!(%node, "the autopilot has moved a global vote"),
                    Err(error) => tracing::debug!(%node, %error, "cannot move a global vote"),
                }
            }
        }
    }

    fn status_as_leader(&self, group: &str) -> Option<GroupStatus> {
        self.0.raft.status_of(group).filter(|it| it.role == Role::Leader)
    }

    /// Gives the groups of jobs, events and tables the members of `main`. Only the leader of `main` acts,
    /// because its list of members is current. Never returns.
    pub(super) async fn follow_main(&self) {
        let members = |it: GroupStatus| (!it.is_joint).then_some((it.voters, it.learners));
        // For how many checks each group has differed. A group that moves is not listed.
        let (mut checks, mut moving, mut moves) =
            (BTreeMap::new(), BTreeSet::new(), JoinSet::new());
        let mut check_at = Instant::now() + PAUSE;
        loop {
            match timeout_at(check_at, moves.join_next()).await {
                Ok(Some(moved)) => _ = moving.remove(&moved.unwrap_or_default()),
                Ok(None) => tokio::time::sleep_until(check_at).await,
                Err(_) => {}
            }
            let wanted = self.status_as_leader(MAIN).and_then(members);
            if Instant::now() >= check_at {
                check_at = Instant::now() + PAUSE;
                let before = std::mem::take(&mut checks);
                for group in wanted.iter().flat_map(|_| self.0.raft.names()) {
                    if self.owner(&group) == Some(GroupMembers::Main)
                        && !moving.contains(&group)
                        && self.0.raft.status_of(&group).and_then(members)
                            != wanted.as_ref().map(|it| self.possible(&group, it))
                    {
                        let count = before.get(&group).unwrap_or(&0) + 1;
                        checks.insert(group, count);
                    }
                }
            }
            // The group that has waited longest is first, so one that cannot move delays no other for long.
            while let Some(wanted) = wanted.clone().filter(|_| moving.len() < MOVES_MAX)
                && let Some((group, CHECKS_BEFORE_MOVE..)) = checks
                    .iter()
                    .max_by_key(|(_, count)| **count)
                    .map(|(group, count)| (group.clone(), *count))
            {
                checks.remove(&group);
                moving.insert(group.clone());
                let wanted = self.possible(&group, &wanted);
                moves.spawn(self.clone().move_group(group, wanted));
            }
        }
    }

    /// Omits the learners that cannot join `group` now, because they would block each change of its voters.
    fn possible(&self, group: &str, (voters, learners): &(Names, Names)) -> (Names, Names) {
        let (view, status) = (self.0.rpc.cluster().view(), self.0.raft.status_of(group));
        let members = status.map(|it| &it.voters | &it.learners).unwrap_or_default();
        let can_join = |node: &&NodeName| {
            members.contains(*node) || view.get(node).is_some_and(|it| it.is_reachable())
        };
        (voters.clone(), learners.iter().filter(can_join).cloned().collect())
    }

    /// Returns `group` when its move has ended.
    async fn move_group(self, group: String, (voters, learners): (Names, Names)) -> String {
        let raft = &self.0.raft;
        let members = || raft.status_of(&group).map(|it| Members::of(&self.0.me, it).listed());
        let moved = async {
            let mut before = members();
            raft.confirm_majority(&group, 2 * PAUSE).await?;
            // A log without a vote may receive no entries, and so list outdated members for good.
            let votes =
                raft.stored_replicas(std::slice::from_ref(&group)).values().any(|it| it.votes);
            // A new learner that does not run the store would block the change of the voters.
            if let Some(now) = before.clone().filter(|it| it.voters != voters) {
                let present = &learners & &(&now.voters | &now.learners);
                if present != learners {
                    raft.replace_members(
                        &group,
                        votes.then_some(now),
                        &voters,
                        &present,
                        MOVE_WITHIN,
                    )
                    .await?;
                    before = members().filter(|it| it.voters == voters).or(before);
                }
            }
            raft.replace_members(&group, before.filter(|_| votes), &voters, &learners, MOVE_WITHIN)
                .await
        };
        // A new voter that has died would delay the next move for the whole timeout.
        let outdated = async {
            while raft.status_of(MAIN).is_some_and(|it| it.is_joint || it.voters == voters) {
                sleep(PAUSE).await;
            }
        };
        let result = tokio::select! {
            biased;
            result = Box::pin(moved) => result,
            () = outdated => return group.clone(),
        };
        match result {
            Ok(()) => tracing::info!(group, ?voters, "a group now has the voters of main"),
            // Expected while a member is down or runs an older release.
            Err(error) => {
                let growth = Box::pin(self.grow_recovered(&group, &voters, &learners)).await;
                tracing::debug!(group, %error, ?growth, "a group cannot follow main yet");
            }
        }
        group
    }

    /// Adds those of `voters` that can join a recovered group, so that a dead one does not keep it at one copy.
    async fn grow_recovered(
        &self,
        group: &str,
        voters: &Names,
        learners: &Names,
    ) -> Result<(), String> {
        let is_small = |it: &Record| it.position.0 > 0 && it.voters.len() < voters.len();
        let Some(record) = self.copy().groups.get(group).filter(|it| is_small(it)).cloned() else {
            return Ok(());
        };
        let now = placement::Members {
            voters: record.voters.into_keys().collect(),
            learners: record.learners,
        };
        let mut hosts = self.hosts_of(voters, None, &mut Seen::new(), &mut Seen::new());
        self.confirm(group, &now.voters, &mut hosts).await?;
        let available = voters.iter().filter(|it| hosts[*it].state == HostState::Available);
        let after = Names::from_iter(available.chain(&now.voters).cloned());
        if after == now.voters {
            return Ok(());
        }
        let learners = learners & &now.learners;
        let grown = self.0.raft.replace_members(group, Some(now), &after, &learners, MOVE_WITHIN);
        grown.await.map_err(|it| it.to_string())
    }

    /// Rates the members and `voters` by this node's view alone.
    fn hosts_of(
        &self,
        voters: &Names,
        dead_after: Option<Duration>,
        before: &mut Seen,
        seen: &mut Seen,
    ) -> Hosts {
        let view = self.0.rpc.cluster().view();
        let host = |node: &NodeName| {
            let member = view.get(node);
            let is_reachable = member.is_some_and(|it| it.is_reachable());
            let earlier =
                before.remove(node).filter(|(was_reachable, _)| *was_reachable == is_reachable);
            let (_, since) = seen
                .entry(node.clone())
                .or_insert_with(|| earlier.unwrap_or_else(|| (is_reachable, Instant::now())));
            let is_stable = dead_after.is_none_or(|it| since.elapsed() >= it.min(STABLE_AFTER));
            let state = match member.is_some_and(|it| it.is_placeable()) {
                true if is_stable || voters.contains(node) => HostState::Available,
                false if !is_reachable && dead_after.is_some_and(|it| since.elapsed() >= it) => {
                    HostState::Gone
                }
                _ => HostState::Resting,
            };
            (node.clone(), Host { zone: member.and_then(|it| it.meta.zone.clone()), state })
        };
        view.members.iter().map(|it| it.name()).chain(voters).map(host).collect()
    }

    /// Takes one step for a group that this node leads.
    async fn pilot_group(
        &self,
        status: GroupStatus,
        mut hosts: Hosts,
        (wanted, copy): (Option<&Wanted>, &LocalCopy),
        is_managed: bool,
    ) -> Result<(), String> {
        let (group, now) = (status.name.clone(), Members::of(&self.0.me, status));
        match wanted {
            Some(Wanted { step: [before, after], .. })
                if now.is_joint && now.voters == before | after =>
            {
                return self.set_members(&group, &now, after, &now.learners).await;
            }
            _ if now.is_joint => return Ok(()),
            Some(it) if !it.step.contains(&now.voters) => {
                return self.want(copy, &group, None).await;
            }
            Some(it) if now.voters != it.step[1] => {
                return self.continue_move(&group, &now, &hosts, (it, copy)).await;
            }
            Some(Wanted { step: [before, _], .. }) if !now.learners.is_disjoint(before) => {
                return self
                    .set_members(&group, &now, &now.voters, &(&now.learners - before))
                    .await;
            }
            Some(it) if !is_managed && now.voters.len() >= it.size => {
                return self.want(copy, &group, None).await;
            }
            // The move has ended. A return to the former voters is now an operator's choice.
            Some(it) if it.step[0] != now.voters => {
                return self.want(copy, &group, Some(Wanted::growing(it.size, now.voters))).await;
            }
            _ => {}
        }
        // Voters that an operator has chosen move only to replace a dead one.
        let (size, is_pinned) =
            (wanted.map_or(now.voters.len(), |it| it.size), wanted.is_none() || !is_managed);
        if next_voters(&hosts, &now, size, is_pinned).is_none() {
            return Ok(());
        }
        let refusal = self.confirm(&group, &now.voters, &mut hosts).await?;
        if group == MAIN {
            Box::pin(self.prefer_complete(&now.voters, &mut hosts)).await;
        }
        let Some(after) = next_voters(&hosts, &now, size, is_pinned) else {
            let is_gone = |it: &NodeName| hosts[it].state == HostState::Gone;
            if let Some(why) = refusal
                && (now.voters.len() < size || now.voters.iter().any(is_gone))
            {
                *self.0.space_refusal.lock() = Some((why, Instant::now()));
            }
            return Ok(());
        };
        self.0.space_refusal.lock().take();
        tracing::info!(group, before = ?now.voters, ?after, "the autopilot changes the voters of a group");
        self.want(copy, &group, Some(Wanted { size, step: [now.voters, after] })).await
    }

    /// Asks the nodes themselves before a move begins, because a view can be wrong. Returns the
    /// refusal of one candidate that lacks disk space.
    async fn confirm(
        &self,
        group: &str,
        voters: &Names,
        hosts: &mut Hosts,
    ) -> Result<Option<String>, String> {
        let (eligible, marks) = tokio::join!(self.0.raft.eligible_for(group), self.marks());
        let marks = marks.map_err(|error| error.to_string())?;
        let asked = voters | &eligible;
        let (survey, disks) = tokio::join!(
            self.survey_of(Some(asked.clone()), vec![group.to_owned()]),
            self.disks(group, Some(&asked))
        );
        if let Some(node) = survey.without_method.first() {
            return Err(format!("{node} runs an earlier release"));
        }
        for (node, host) in hosts {
            let (has_replied, is_marked) =
                (survey.replicas.contains_key(node), marks.keys().any(|it| it.0 == *node));
            let is_confirmed = match host.state {
                HostState::Available if survey.is_excluded(node, &self.0.me, group) => false,
                HostState::Gone => !has_replied,
                _ => {
                    let can_join = eligible.contains(node) && disks.refusal(node).is_none();
                    has_replied && !is_marked && (voters.contains(node) || can_join)
                }
            };
            if !is_confirmed {
                host.state = HostState::Resting;
            }
        }
        Ok(eligible.difference(voters).find_map(|it| disks.refusal(it)))
    }

    /// Leaves only the candidates that can also vote in the groups that follow `main`, if there are any.
    async fn prefer_complete(&self, voters: &Names, hosts: &mut Hosts) {
        for group in self.0.raft.names() {
            let candidates = hosts
                .iter_mut()
                .filter(|(node, it)| it.state == HostState::Available && !voters.contains(*node));
            let mut candidates = Vec::from_iter(candidates);
            if candidates.len() > 1 && self.owner(&group) == Some(GroupMembers::Main) {
                let eligible = self.0.raft.eligible_for(&group).await;
                if candidates.iter().any(|it| eligible.contains(it.0)) {
                    candidates.retain(|it| !eligible.contains(it.0));
                    candidates.into_iter().for_each(|it| it.1.state = HostState::Resting);
                }
            }
        }
    }

    async fn continue_move(
        &self,
        group: &str,
        now: &Members,
        hosts: &Hosts,
        (wanted, copy): (&Wanted, &LocalCopy),
    ) -> Result<(), String> {
        let new = &wanted.step[1] - &now.voters;
        // The steps remove all other learners, which are an operator's here.
        let (others, own) =
            (&now.learners - &new, Members { learners: &now.learners & &new, ..now.clone() });
        let moving = VoterRecord {
            voters: now.voters.clone(),
            target: Some(wanted.step[1].clone()),
            is_pinned: false,
        };
        let mut hosts = hosts.clone();
        let marks = self.marks().await.map_err(|error| error.to_string())?;
        // A lost node may have returned with its old log since the move began.
        let survey = self.survey_of(Some(new.clone()), vec![group.to_owned()]).await;
        hosts.retain(|node, _| {
            marks.keys().all(|it| it.0 != *node) && !survey.is_excluded(node, &self.0.me, group)
        });
        match self.next_step(group, &moving, (&own, &hosts)).await {
            None => return Ok(()),
            Some(Step::Change(voters, learners)) => {
                match self.set_members(group, now, &voters, &(&learners | &others)).await {
                    Err(why) if cancels_move(&why, &voters, &hosts) => {}
                    result => return result,
                }
            }
            Some(Step::Transfer(to)) => {
                return self
                    .0
                    .raft
                    .transfer(group, &to, STEP_WITHIN)
                    .await
                    .map_err(|it| it.to_string());
            }
            Some(Step::Record(_)) => {}
        }
        // The move is cancelled, so that the next plan can choose another node.
        self.set_members(group, now, &now.voters, &others).await?;
        self.want(copy, group, Some(Wanted::growing(wanted.size, now.voters.clone()))).await
    }

    async fn set_members(
        &self,
        group: &str,
        now: &Members,
        voters: &Names,
        learners: &Names,
    ) -> Result<(), String> {
        let learners = learners - voters;
        Box::pin(self.0.raft.replace_members(
            group,
            Some(now.listed()),
            voters,
            &learners,
            STEP_WITHIN,
        ))
        .await
        .map_err(|it| it.to_string())
    }

    /// Replaces what is wanted, unless a removal or a recovery has changed it since `copy` was read.
    async fn want(
        &self,
        copy: &LocalCopy,
        group: &str,
        wanted: Option<Wanted>,
    ) -> Result<(), String> {
        let (key, value) = (wanted_key(group), wanted.as_ref().map(Wanted::encode));
        let write = Write { if_modified: Some(copy.modified(&key)), key, value };
        self.write_and_refresh(vec![write]).await.map_err(|it| it.to_string())
    }
}
