//! Runs on the leader of `main`: surveys the shards, and carries out the plan.
//!
//! It is not needed for any request. A deposed balancer can at worst repeat a step, which is an
//! ordinary change of a Raft group. The next survey then corrects the table.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use purlin_consensus::ManageError;
use purlin_coordination::catalogue::{
    ShardTable as _,
    plan::{HostState, Plan, Step, cancels_move},
};
use purlin_core::NodeName;
use purlin_host::Alarm;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    ShardError,
    copy::WRITE_BACK_WITHIN,
    directory::{Listed, Table},
    layout::Shard,
    shards::Inner,
    survey::{Closed, Survey},
};

/// The pause between two surveys while shards move, and otherwise.
const BUSY_PAUSE: Duration = Duration::from_millis(200);
const IDLE_PAUSE: Duration = Duration::from_secs(3);
const STEP_WITHIN: Duration = Duration::from_secs(5);
/// A group's leader is transferred at most this often, because a failed transfer costs an election.
const TRANSFER_PAUSE: Duration = Duration::from_secs(5);
/// How long a shard has no leader, or a move fails, before an alarm says so.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(2);
const STUCK_AFTER: Duration = Duration::from_secs(30);
const LEADER_CHECK: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Memory {
    transferred_at: BTreeMap<String, Instant>,
    leaderless_since: BTreeMap<String, Instant>,
    /// Since when each shard in use has been retired or without its keys.
    unusable_since: BTreeMap<String, Instant>,
    /// Since when the steps of a group have failed, and the last reason.
    failing: BTreeMap<String, (Instant, String)>,
}

impl Inner {
    /// Balances and maintains the stores whenever this node leads `main`. Never returns.
    pub(crate) async fn lead(self: &Arc<Self>) {
        loop {
            self.until_leading(true).await;
            // An earlier leadership's knowledge of missing nodes is out of date.
            self.known.lock().clear();
            tokio::select! {
                biased;
                // Work from before a recovery must not continue with requests that name it.
                () = self.catalogue.recovered_after(self.catalogue.recovery_of_main()) => {}
                () = self.until_leading(false) => {}
                () = Box::pin(self.balance()) => {}
                () = Box::pin(self.maintain_stores()) => {}
            }
            self.alarms.lock().clear();
            self.obstacles.lock().clear();
        }
    }

    pub(crate) fn leads_main(&self) -> bool {
        let main = self.main.group();
        main.is_member() && main.leader().as_ref() == Some(&self.me)
    }

    async fn until_leading(&self, leads: bool) {
        while self.leads_main() != leads {
            sleep(if self.main.group().is_member() { LEADER_CHECK } else { IDLE_PAUSE }).await;
        }
    }

    async fn balance(self: &Arc<Self>) {
        let (mut memory, mut changes) = (Memory::default(), self.directory.subscribe());
        loop {
            let directory = Arc::clone(&changes.borrow_and_update());
            let table = &directory.table;
            let is_busy = table.revision > 0 && !table.layouts.is_empty() && {
                let survey = self.survey(table).await;
                self.round(table, &survey, &mut memory).await
            };
            if table.layouts.is_empty() {
                self.alarms.lock().clear();
            }
            sleep(BUSY_PAUSE).await;
            if !is_busy {
                timeout(IDLE_PAUSE, changes.changed()).await.ok();
            }
        }
    }

    /// Finds the shards whose stage contradicts the table, because a recovery has kept more of one log than
    /// of the other. Opens those that are paused, and copies the store if one is retired.
    async fn check_stages(&self, shards: &[Listed<'_>], survey: &Survey, memory: &mut Memory) {
        let before = std::mem::take(&mut memory.unusable_since);
        for it in shards.iter().filter(|it| it.layout.is_open) {
            let Some(closed) = survey.shards.get(&it.group).and_then(|led| led.closed) else {
                continue;
            };
            let since = before.get(&it.group).copied().unwrap_or_else(Instant::now);
            if !matches!(closed, Closed::Paused(_)) {
                memory.unusable_since.insert(it.group.clone(), since);
            }
            let result = match closed {
                _ if it.layout.next.is_some() => continue,
                Closed::Paused(step) => self.reopen(it, step).await,
                Closed::Retired if since.elapsed() >= WRITE_BACK_WITHIN => {
                    self.copy_again(it).await
                }
                Closed::Retired | Closed::Unusable => continue,
            };
            if let Err(error) = result {
                tracing::debug!(group = it.group, %error, "cannot open a shard; retrying");
            }
        }
    }

    /// Takes one step for each shard that needs one. Returns whether any shard is not at rest.
    async fn round(&self, table: &Table, survey: &Survey, memory: &mut Memory) -> bool {
        let (shards, recovery) = (table.shards(), self.catalogue.recovery_of_main());
        if shards
            .iter()
            .any(|it| it.layout.is_unconfirmed(recovery) && survey.shards.contains_key(&it.group))
        {
            self.catalogue.write_back_all().await;
            if let Err(why) = self.confirm_stores().await {
                tracing::debug!(why, "cannot confirm the stores after a recovery; retrying");
            }
        }
        let steps = self.steps(table, &shards, survey, memory).await;
        let results = steps.iter().map(|(at, step)| self.take(&shards[*at], step, survey));
        let results = join_all(Vec::from_iter(results)).await;
        let mut failing = std::mem::take(&mut memory.failing);
        for ((at, _), result) in steps.iter().zip(results) {
            let (group, Err(why)) = (&shards[*at].group, result) else { continue };
            tracing::debug!(group, why, "a step of the balancer failed");
            let since = failing.remove(group).map_or_else(Instant::now, |(since, _)| since);
            memory.failing.insert(group.clone(), (since, why));
        }
        let before = std::mem::take(&mut memory.leaderless_since);
        for it in shards.iter().filter(|it| !survey.shards.contains_key(&it.group)) {
            let since = before.get(&it.group).copied().unwrap_or_else(Instant::now);
            memory.leaderless_since.insert(it.group.clone(), since);
        }
        Box::pin(self.check_stages(&shards, survey, memory)).await;
        *self.alarms.lock() = alarms(&shards, survey, memory);
        let moves =
            |it: &Listed<'_>| it.shard.target.is_some() && survey.shards.contains_key(&it.group);
        !steps.is_empty() || shards.iter().any(moves)
    }

    async fn steps(
        &self,
        table: &Table,
        shards: &[Listed<'_>],
        survey: &Survey,
        memory: &mut Memory,
    ) -> Vec<(usize, Step)> {
        let (mut steps, mut groups, mut moving) = (Vec::new(), survey.groups(table), 0);
        for (at, it) in shards.iter().enumerate() {
            let Some(led) = survey.shards.get(&it.group) else { continue };
            moving += usize::from(it.shard.target.is_some());
            let now = (&led.members, &survey.hosts);
            if let Some(step) = self.catalogue.next_step(&it.group, it.shard, now).await {
                groups[at].is_busy = true;
                steps.push((at, step));
            }
        }
        let moves_max = self.tuning.lock().moves_max;
        let plan = || Plan::new(&survey.hosts, groups.clone());
        // The nodes measure their files only if a move is wanted.
        if moving < moves_max && plan().next_move().is_some() {
            let disks = self.disks(survey).await;
            let mut plan = plan().limited_to(disks.capacity(shards.iter().map(|it| &it.group)));
            for (at, voters) in (moving..moves_max).map_while(|_| plan.next_move()) {
                let shard = Shard { target: Some(voters), ..shards[at].shard.clone() };
                steps.push((at, Step::Record(shard)));
            }
        }
        if moves_max == 0 || moving > 0 || !steps.is_empty() {
            return steps;
        }
        memory.transferred_at.retain(|_, at| at.elapsed() < TRANSFER_PAUSE);
        for (group, it) in groups.iter_mut().zip(shards) {
            group.is_busy |= memory.transferred_at.contains_key(&it.group);
            let current = survey.shards.get(&it.group).map(|led| &led.members.current);
            group.voters.retain(|voter| current.is_some_and(|all| all.contains(voter)));
            group.is_busy |= !group.voters.is_disjoint(&survey.rebuilding);
        }
        let transfers = Plan::new(&survey.hosts, groups).next_transfers(&self.leader_zones);
        for (at, to) in &transfers {
            let Listed { group, shard, .. } = &shards[*at];
            // The transfers relieve a node only together.
            if self.catalogue.leader_refusal(group, &shard.voters, to).await.is_some() {
                return steps;
            }
        }
        for (at, to) in transfers {
            memory.transferred_at.insert(shards[at].group.clone(), Instant::now());
            steps.push((at, Step::Transfer(to)));
        }
        steps
    }

    async fn take(&self, it: &Listed<'_>, step: &Step, survey: &Survey) -> Result<(), String> {
        let group = &it.group;
        match step {
            Step::Record(shard) => self.record(it, shard).await.map_err(|error| error.to_string()),
            Step::Change(voters, learners) => {
                let before = survey.shards.get(group).map(|led| led.members.listed());
                let present = before.as_ref().map_or(voters, |it| &it.voters).clone();
                let changed =
                    self.raft.replace_members(group, before, voters, learners, STEP_WITHIN);
                match changed.await {
                    Err(ManageError::Refused(why)) if cancels_move(&why, voters, &survey.hosts) => {
                        tracing::info!(group, why, "the move of a shard is cancelled");
                        let shard = Shard { target: Some(present), ..it.shard.clone() };
                        self.record(it, &shard).await.map_err(|error| error.to_string())
                    }
                    result => result.map_err(|error| error.to_string()),
                }
            }
            Step::Transfer(to) => {
                metrics::counter!("purlin_shards_leader_transfers_total").increment(1);
                self.raft.transfer(group, to, STEP_WITHIN).await.map_err(|error| error.to_string())
            }
        }
    }

    /// Replaces a shard's record, unless it has changed since the survey.
    async fn record(&self, it: &Listed<'_>, shard: &Shard) -> Result<(), ShardError> {
        let replaced = self.change(&it.layout.id, |layout, _| {
            let current = layout.current.as_mut().filter(|now| now.number == it.generation.number);
            if let Some(old) =
                current.map(|now| &mut now.shards[it.index]).filter(|old| **old == *it.shard)
            {
                old.clone_from(shard);
            }
            Ok(())
        });
        Box::pin(replaced).await?;
        if shard.voters != it.shard.voters {
            metrics::counter!("purlin_shards_moves_total").increment(1);
            tracing::info!(group = it.group, voters = ?shard.voters, "a shard has moved");
        }
        Ok(())
    }
}

fn alarms(shards: &[Listed<'_>], survey: &Survey, memory: &Memory) -> Vec<Alarm> {
    let state = |node: &NodeName| survey.hosts.get(node).map(|host| host.state);
    let mut alarms = Vec::new();
    for store in shards.chunk_by(|a, b| a.store == b.store) {
        let id = &store[0].layout.id;
        let (down, up): (Vec<_>, Vec<_>) = store.iter().partition(|it| {
            memory
                .leaderless_since
                .get(&it.group)
                .is_some_and(|at| at.elapsed() >= UNAVAILABLE_AFTER)
        });
        if !down.is_empty() {
            let mut missing: Vec<_> = down.iter().flat_map(|it| &it.shard.voters).collect();
            missing.retain(|node| state(node) != Some(HostState::Available));
            let remedy = match list(missing) {
                nodes if nodes.is_empty() => "see `purlin raft groups` on their nodes".to_owned(),
                nodes => format!("bring back {nodes}"),
            };
            let text = format!(
                "{} of {id} has no majority and refuses requests, while other shards work: {remedy}",
                label(&down)
            );
            alarms.push(Alarm::error("shard_unavailable", text));
        }
        let is_unusable = |it: &&Listed<'_>| {
            memory.unusable_since.get(&it.group).is_some_and(|at| at.elapsed() >= UNAVAILABLE_AFTER)
        };
        let unusable = Vec::from_iter(store.iter().filter(is_unusable));
        if !unusable.is_empty() {
            let is_lost = |it: &&Listed<'_>| {
                survey.shards.get(&it.group).is_some_and(|it| it.closed == Some(Closed::Unusable))
            };
            let remedy = match unusable.iter().any(is_lost) {
                true => "remove the store, and restore a backup",
                false => "wait until the store has been copied again",
            };
            let text = format!(
                "{} of {id} does not serve its keys, because a recovery has lost a part of a re-shard: \
                 {remedy}",
                label(&unusable)
            );
            alarms.push(Alarm::error("shard_unavailable", text));
        }
        let is_short = |it: &&Listed<'_>| {
            let kept = it.shard.voters.iter().filter(|node| state(node) != Some(HostState::Gone));
            it.shard.target.is_none() && kept.count() < it.layout.replicas
        };
        let short: Vec<_> = up.into_iter().filter(is_short).collect();
        if !short.is_empty() {
            let text = format!(
                "{} of {id} has fewer than {} replicas: add a node with disk space unless moves are under way, and check \
                 that shards.moves_max is not 0",
                label(&short),
                store[0].layout.replicas
            );
            alarms.push(Alarm::warning("shard_replicas", text));
        }
        let failing = store.iter().find_map(|it| Some((it, memory.failing.get(&it.group)?)));
        if let Some((it, (_, why))) =
            failing.filter(|(_, (since, _))| since.elapsed() >= STUCK_AFTER)
        {
            let text = format!("the move of shard {} of {id} makes no progress: {why}", it.index);
            alarms.push(Alarm::warning("shard_change", text));
        }
    }
    alarms
}

fn label(shards: &[&Listed<'_>]) -> String {
    match shards {
        [one] => format!("shard {}", one.index),
        _ => format!("each of the shards {}", list(shards.iter().map(|it| it.index).collect())),
    }
}

/// Joins the first few distinct items.
pub(crate) fn list<T: Ord + ToString>(mut items: Vec<T>) -> String {
    const SHOWN: usize = 8;
    items.sort();
    items.dedup();
    let shown = Vec::from_iter(items.iter().take(SHOWN).map(T::to_string)).join(", ");
    match items.len().checked_sub(SHOWN) {
        Some(more @ 1..) => format!("{shown} and {more} more"),
        _ => shown,
    }
}
