//! The leader's background work: appending clock ticks, running the machine's effects, reporting
//! node status to the machine, and finding the highest version that all members support.
//!
//! All progress is recorded in the log, so a new leader resumes where the old one stopped. Other
//! members only monitor the leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use purlin_cluster::{Cluster, Member, Remote, State, View};
use purlin_core::{NodeName, watch};
use purlin_process::{DownSink, ExitReason, MonitorId, Pid, Unwatch};
use tokio::{sync::mpsc, task::AbortHandle, time::Instant};

use crate::{
    effect_queues::{EffectQueues, PendingEffect},
    election_backoff::ElectionBackoff,
    engine::{Engine, Leadership},
    group::{GroupState, PROBE_TIMEOUT},
    hosted::{OUTBOX_COUNT_MAX, Request, Response, tick_delay},
    machine::{Effect, EffectKey, LogTime, NodeStatus, Process, ProcessExit},
    message_sink::MessageSink,
    preference,
};

/// Delay between an applied entry and the check for due work, so that one check covers a batch.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// How often members are asked which version they support, while they differ.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a destination may acknowledge nothing before its queued messages are dropped. This
/// covers a node restart. Until then, messages for a node that is down accumulate in the outbox.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a leader that is no longer a voter, or whose disk is full, tries to transfer
/// leadership.
const TRANSFER_INTERVAL: Duration = Duration::from_millis(300);
/// How often a slow leader tries to transfer leadership. Its messages are late, so each attempt
/// needs longer than [`TRANSFER_INTERVAL`].
const SLOW_TRANSFER_INTERVAL: Duration = Duration::from_secs(2);
/// How often a member with unapplied entries checks its progress.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader sends the members the known committed index of each log.
const WATERMARK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for an entry that the leader proposes for its own work. The proposal is then retried.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a failed proposal of the leader's own is retried.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Handle to a group's background task.
pub(crate) struct LeaderTasks(AbortHandle);

impl LeaderTasks {
    pub(crate) fn start(
        group_state: Arc<GroupState>,
        engine: Engine,
        dependencies: TaskDependencies,
        backoff: ElectionBackoff,
    ) -> Self {
        let this = Task { group_state, engine, dependencies };
        Self(tokio::spawn(this.run(backoff)).abort_handle())
    }

    pub(crate) fn stop(&self) {
        self.0.abort();
    }
}

/// The node-level dependencies of the background task.
pub(crate) struct TaskDependencies {
    pub(crate) cluster: Cluster,
    pub(crate) courier: Arc<dyn MessageSink>,
    pub(crate) remote: Remote,
    /// The highest version of the machine that this release knows.
    pub(crate) supported: u32,
    /// The preferred zones for leaders, best first.
    pub(crate) leader_zones: Arc<[String]>,
    /// Held while a group transfers leadership to a preferred zone, so that groups move one at a
    /// time.
    pub(crate) transfer_lock: Arc<tokio::sync::Mutex<()>>,
}

/// Receives process exits. The channel is bounded by the number of processes a machine may monitor.
struct ExitSink(mpsc::UnboundedSender<(Process, ExitReason)>);

impl DownSink for ExitSink {
    fn down(&self, _: MonitorId, process: &Pid, reason: &ExitReason) {
        // The receiver is dropped when this node loses leadership. The next leader monitors anew.
        drop(self.0.send((process.into(), reason.clone())));
    }
}

pub(crate) fn is_reachable(view: &View, name: &NodeName) -> bool {
    view.get(name).is_some_and(Member::is_reachable)
}

struct Task {
    group_state: Arc<GroupState>,
    engine: Engine,
    dependencies: TaskDependencies,
}

impl Task {
    async fn run(self, backoff: ElectionBackoff) {
        // Both futures end when the group stops. They share one task, so neither may block its
        // thread on the machine's lock.
        tokio::join!(self.follow_leaderships(backoff), self.monitor_progress());
    }

    /// Detects when this member stops applying committed entries, and then transfers leadership if
    /// it is the leader. Also compacts the log.
    async fn monitor_progress(&self) {
        let mut log_changes = self.engine.log_changes();
        let mut has_work = false;
        loop {
            if !has_work && !log_changes.next().await {
                return;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            has_work = self.engine.sample_progress();
            has_work |= self.engine.compact().await;
            let Some(overdue) = self.engine.overdue() else { continue };
            let group = &self.group_state.name;
            tracing::warn!(group, ?overdue, "this member is not applying committed entries");
            let voters = self.engine.status().voters;
            self.transfer_leadership(&voters).await;
            if self.engine.has_ended() {
                return;
            }
        }
    }

    /// If this node is the leader, transfers leadership to the most up-to-date of `voters`.
    async fn transfer_leadership(&self, voters: &BTreeSet<NodeName>) {
        let followers = self.engine.status().followers;
        let voting = followers.iter().filter(|(name, _)| voters.contains(*name));
        let best = voting.max_by_key(|(name, follower)| (follower.matched, !self.is_slow(name)));
        if let Some((successor, _)) = best {
            // The caller retries a failed transfer.
            drop(self.engine.transfer(successor).await);
        }
    }

    async fn follow_leaderships(&self, mut backoff: ElectionBackoff) {
        let mut changes = self.engine.watch_leadership();
        let mut last: Option<Leadership> = None;
        let mut elected = None;
        loop {
            let now = changes.now();
            self.log_change(last.as_ref(), &now);
            if let Some(leader) = &now.leader {
                backoff.reset();
                if let Some((term, before)) = elected.replace((now.term, leader.clone()))
                    && term < now.term
                {
                    self.record_election(&before, leader);
                }
            }
            if now.is_me && last.as_ref().is_none_or(|it: &Leadership| !it.is_me) {
                self.engine.on_elected();
            }
            let role_tasks = async {
                if now.is_me {
                    // The backoff has disabled elections. Only an election ends a transfer that has failed.
                    self.engine.enable_elections(true);
                    Box::pin(self.lead(&now)).await;
                }
                tokio::join!(self.campaign_if_leader_down(), self.back_off_elections(&mut backoff));
            };
            tokio::select! {
                biased;
                is_running = changes.changed() => {
                    if !is_running {
                        return;
                    }
                }
                () = role_tasks => {}
            }
            last = Some(now);
        }
    }

    fn log_change(&self, before: Option<&Leadership>, now: &Leadership) {
        let group = &self.group_state.name;
        if before.map(|before| &before.leader) != Some(&now.leader) && now.leader.is_some() {
            self.group_state.leader_changed();
            let leader = now.leader.as_ref().map_or("none", NodeName::as_str);
            tracing::info!(group, term = now.term, leader, "group has a leader");
        }
        if before.is_some_and(|before| {
            (&before.voters, &before.learners) != (&now.voters, &now.learners)
        }) {
            tracing::info!(group, voters = ?now.voters, learners = ?now.learners, "group membership changed");
        }
    }

    /// Reports an election to the detectors, unless the previous leader was stopped on purpose.
    fn record_election(&self, before: &NodeName, leader: &NodeName) {
        let cluster = &self.dependencies.cluster;
        if !cluster.member(before).is_some_and(|it| it.meta.draining || it.state == State::Left) {
            cluster.elections().push(|_| (self.group_state.name.clone(), leader.clone()));
        }
    }

    /// Backs off after an election that produced no leader.
    async fn back_off_elections(&self, backoff: &mut ElectionBackoff) {
        loop {
            let has_attempt = backoff.not_before().is_some();
            tokio::select! {
                biased;
                // The leader was only late.
                () = self.engine.leader_contact(), if has_attempt => backoff.reset(),
                () = self.attempt_election(backoff) => {}
            }
        }
    }

    /// Waits for the backoff, and then for this member's next election.
    async fn attempt_election(&self, backoff: &mut ElectionBackoff) {
        if let Some(at) = backoff.not_before() {
            self.engine.enable_elections(false);
            tokio::select! {
                biased;
                // A vote request arrived, so a partition may have healed and restored a majority.
                () = self.engine.stale_candidate() => backoff.reset(),
                () = self.more_voters_reachable(backoff) => backoff.reset(),
                () = tokio::time::sleep_until(at) => {}
            }
        }
        self.engine.election_started().await;
        backoff.record_attempt(Instant::now(), self.reachable_voters());
    }

    /// Waits until a voter is reachable that was unreachable at the last election attempt.
    async fn more_voters_reachable(&self, backoff: &ElectionBackoff) {
        let mut views = self.dependencies.cluster.watch();
        while !backoff.has_new_voter(&self.reachable_voters()) {
            views.changed().await;
        }
    }

    fn reachable_voters(&self) -> BTreeSet<NodeName> {
        let (view, mut voters) = (self.dependencies.cluster.view(), self.engine.status().voters);
        voters.retain(|name| is_reachable(&view, name));
        voters
    }

    /// Starts an election as soon as cluster membership reports the leader as unreachable.
    async fn campaign_if_leader_down(&self) {
        let mut views = self.dependencies.cluster.watch();
        loop {
            if self.engine.is_leader_down() {
                tokio::time::sleep(self.engine.campaign_delay(self.rank())).await;
            }
            while self.engine.is_leader_down() {
                self.engine.campaign().await;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            views.changed().await;
        }
    }

    /// Counts the reachable voters that precede this member in an order that differs by group.
    fn rank(&self) -> u32 {
        let order = |name| preference::tie_breaker(self.group_state.id, name);
        let (voters, own) = (self.reachable_voters(), order(self.engine.me()));
        voters.iter().map(|name| u32::from(order(name) < own)).sum()
    }

    /// Runs the leader's background work until the future is dropped.
    async fn lead(&self, now: &Leadership) {
        // These run concurrently so that none delays the others.
        tokio::join!(
            self.append_ticks(),
            self.run_effects(),
            self.report_monitored(),
            self.reset_backoff_on_return(),
            self.upgrade(),
            self.publish_watermarks(),
            self.transfer_if_demoted(now),
            self.transfer_if_disk_full(),
            self.transfer_if_slow(),
            self.transfer_to_preferred_zone()
        );
    }

    /// Transfers leadership if this leader is no longer a voter, because it does not count towards
    /// any majority. openraft itself steps down a leader that was removed entirely.
    async fn transfer_if_demoted(&self, now: &Leadership) {
        let me = self.engine.me();
        if now.voters.contains(me) || !now.learners.contains(me) || !now.is_settled {
            return;
        }
        loop {
            // Wait so that pending replies go out and followers learn that the change is committed.
            tokio::time::sleep(TRANSFER_INTERVAL).await;
            self.transfer_leadership(&now.voters).await;
        }
    }

    /// Transfers leadership to a voter with free space when the local disk is full, so that one
    /// full disk does not block commands. If all disks are full, this node stays the leader.
    async fn transfer_if_disk_full(&self) {
        loop {
            self.engine.disk_full().await;
            let status = self.engine.status();
            let mut successors: Vec<_> = status.followers.into_iter().collect();
            successors.retain(|(name, _)| status.voters.contains(name));
            successors.sort_by_key(|(_, follower)| std::cmp::Reverse(follower.matched));
            for (successor, _) in successors {
                if self.group_state.is_eligible(&successor, PROBE_TIMEOUT).await {
                    tracing::warn!(group = self.group_state.name, %successor, "the disk is full: transferring leadership");
                    // The outer loop retries a failed transfer.
                    drop(self.engine.transfer(&successor).await);
                    break;
                }
            }
            tokio::time::sleep(TRANSFER_INTERVAL).await;
        }
    }

    /// Transfers leadership while this node is slow. It stays the leader if no other voter is
    /// alive, fast and up to date.
    async fn transfer_if_slow(&self) {
        let mut slow = self.dependencies.cluster.slow_members();
        while slow.wait_for(|slow| slow.contains(self.engine.me())).await.is_ok() {
            let (view, status) = (self.dependencies.cluster.view(), self.engine.status());
            let eligible = status.followers.iter().filter(|(name, follower)| {
                status.voters.contains(*name)
                    && follower.matched >= status.committed
                    && view.get(name).is_some_and(Member::is_placeable)
                    && !self.is_slow(name)
            });
            let mut successors: Vec<_> = eligible.collect();
            successors.sort_by_key(|(name, follower)| {
                (follower.matched, preference::tie_breaker(self.group_state.id, name))
            });
            while let Some((successor, _)) = successors.pop() {
                if self.group_state.is_eligible(successor, SLOW_TRANSFER_INTERVAL).await {
                    tracing::warn!(group = self.group_state.name, %successor, "this node is slow: transferring leadership");
                    // The outer loop retries a failed transfer.
                    drop(self.engine.transfer(successor).await);
                    break;
                }
            }
            tokio::time::sleep(SLOW_TRANSFER_INTERVAL).await;
        }
    }

    fn is_slow(&self, name: &NodeName) -> bool {
        self.dependencies.cluster.slow_members().borrow().contains(name)
    }

    /// Sends the members the known committed index of each log, for as long as it changes.
    async fn publish_watermarks(&self) {
        let mut last_sent = BTreeMap::new();
        loop {
            self.engine.send_watermarks(&mut last_sent);
            let seen = self.engine.applied().index();
            tokio::time::sleep(WATERMARK_INTERVAL).await;
            // Followers may acknowledge the last entry after it is applied here, so send once more.
            // Then wait for the next entry, so that an idle group costs nothing.
            self.engine.send_watermarks(&mut last_sent);
            self.engine.applied().reached(seen.saturating_add(1)).await;
        }
    }

    /// Transfers leadership to a fully caught-up voter in a more preferred zone, if there is one.
    async fn transfer_to_preferred_zone(&self) {
        let zones = &self.dependencies.leader_zones;
        if zones.is_empty() {
            return;
        }
        loop {
            tokio::time::sleep(preference::TRANSFER_AFTER).await;
            let one_at_a_time = self.dependencies.transfer_lock.lock().await;
            let view = self.dependencies.cluster.view();
            let status = self.engine.status();
            let eligible = status.followers.iter().filter(|(name, follower)| {
                status.voters.contains(*name)
                    && follower.matched == status.last
                    && !self.is_slow(name)
            });
            let eligible = eligible.filter_map(|(name, _)| {
                let member = view.get(name).filter(|member| member.is_placeable())?;
                Some((name, member.meta.zone.as_deref()))
            });
            let own = view.get(self.engine.me()).and_then(|member| member.meta.zone.as_deref());
            let (mut eligible, id) = (Vec::from_iter(eligible), self.group_state.id);
            while let Some(successor) =
                preference::preferred_leader(id, zones, own, eligible.iter().copied())
            {
                if let Some(registrar) = self.group_state.registrar.get()
                    && let Some(why) = registrar
                        .leader_refusal(&self.group_state.name, &status.voters, successor)
                        .await
                {
                    tracing::debug!(why, "skipping a voter in a preferred zone");
                    eligible.retain(|(name, _)| *name != successor);
                    continue;
                }
                tracing::info!(group = self.group_state.name, %successor, "transferring leadership to a preferred zone");
                // The loop retries a failed transfer.
                drop(self.engine.transfer(successor).await);
                tokio::time::sleep(preference::TRANSFER_SPACING).await;
                break;
            }
            drop(one_at_a_time);
        }
    }

    async fn append_ticks(&self) {
        loop {
            let seen = self.engine.applied().index();
            let (due, time) = {
                let status = self.engine.applied().read_async().await.machine.status();
                let early_tick =
                    status.timer.map(|timer| status.time.after(tick_delay(status.time, timer)));
                ([status.due, early_tick].into_iter().flatten().min(), status.time)
            };
            let wait = due.map(|due| self.until(due, time));
            let changed = async {
                self.engine.applied().reached(seen.saturating_add(1)).await;
                tokio::time::sleep(BATCH_DELAY).await;
            };
            match wait {
                None => changed.await,
                Some(wait) => {
                    tokio::select! {
                        biased;
                        () = tokio::time::sleep(wait) => drop(self.propose(&Request::Tick).await),
                        () = changed => {}
                    }
                }
            }
        }
    }

    /// Returns the wait until the group's clock reaches `due`. `time` is that of the last entry.
    fn until(&self, due: LogTime, time: LogTime) -> Duration {
        // The clock has advanced since the last entry, so read it from the engine. An early tick
        // wastes an entry, while a late tick only adds delay.
        let now = self.engine.log_time().unwrap_or(time);
        now.until(due).max(Duration::from_millis(1))
    }

    /// Proposes an entry of the leader's own and returns the result, or `None` on failure. The
    /// entry is never forwarded. A deposed leader must not write to its successor's log, because
    /// the successor may still complete work that this node abandoned.
    async fn propose(&self, request: &Request) -> Option<Response> {
        let request = request.encode();
        let proposed =
            tokio::time::timeout(PROPOSE_TIMEOUT, Box::pin(self.engine.propose(&request))).await;
        if let Ok(Ok((_, answer))) = &proposed
            && let Ok(answer) = Response::decode(answer)
        {
            return Some(answer);
        }
        tracing::debug!(group = self.group_state.name, ?proposed, "an internal proposal failed");
        tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
        None
    }

    /// Retries [`Task::propose`] until it succeeds. For requests that nothing else would trigger
    /// again.
    async fn propose_until_applied(&self, request: &Request) -> Response {
        loop {
            if let Some(answer) = self.propose(request).await {
                return answer;
            }
        }
    }

    async fn run_effects(&self) {
        let through = watch::Sender::new(None);
        tokio::join!(self.run_outbox(&through), self.confirm(through.subscribe()));
    }

    async fn run_outbox(&self, through: &watch::Sender<Option<EffectKey>>) {
        let (mut queues, mut in_flight) = (EffectQueues::default(), FuturesUnordered::new());
        loop {
            let machine = self.engine.applied();
            let issued = machine.read_async().await.machine.outbox(queues.last(), OUTBOX_COUNT_MAX);
            let since = Instant::now();
            let pending = issued.into_iter().map(|issued| PendingEffect { issued, since });
            let first = pending.filter_map(|pending| queues.take(pending));
            in_flight.extend(first.map(|pending| self.run_effect(pending)));
            tokio::select! {
                biased;
                Some(completed) = in_flight.next() => {
                    in_flight.extend(queues.complete(&completed).map(|next| self.run_effect(next)));
                    through.send_if_modified(|through| {
                        std::mem::replace(through, queues.through()) != queues.through()
                    });
                }
                () = machine.issued() => {}
            }
        }
    }

    /// Records completed effects in the log, one entry per batch.
    async fn confirm(&self, mut changes: watch::Receiver<Option<EffectKey>>) {
        while changes.changed().await.is_ok() {
            tokio::time::sleep(BATCH_DELAY).await;
            let through = *changes.borrow_and_update();
            if let Some(through) = through {
                self.propose_until_applied(&Request::Ran { through }).await;
            }
        }
    }

    async fn run_effect(&self, mut pending: PendingEffect) -> PendingEffect {
        let key = pending.issued.key;
        match &pending.issued.effect {
            Effect::Append => self.append(key).await,
            Effect::Send { to, body } => {
                let group = &self.group_state.name;
                let delivery = self.dependencies.courier.carry(group, key, to, body);
                let why = match tokio::time::timeout_at(pending.since + DELIVERY_TIMEOUT, delivery)
                    .await
                {
                    Ok(Ok(())) => {
                        pending.since = Instant::now();
                        return pending;
                    }
                    Ok(Err(why)) => why,
                    Err(_) => {
                        format!("the destination acknowledged nothing for {DELIVERY_TIMEOUT:?}")
                    }
                };
                tracing::error!(group, %key, ?to, why, "dropped a state machine message");
                let labels = [("group", group.clone())];
                metrics::counter!("purlin_raft_messages_lost_total", &labels).increment(1);
            }
        }
        pending
    }

    /// Applies the follow-up command stored under `key`. If the machine is halted, retries after it
    /// is resumed.
    async fn append(&self, key: EffectKey) {
        while let Response::Halted { .. } =
            self.propose_until_applied(&Request::Appended { key }).await
        {
            loop {
                let seen = self.engine.applied().index();
                if self.engine.applied().read_async().await.machine.status().halted.is_none() {
                    break;
                }
                self.engine.applied().reached(seen.saturating_add(1)).await;
            }
        }
    }

    /// Resets the replication backoff for members that become reachable again.
    async fn reset_backoff_on_return(&self) {
        let mut views = self.dependencies.cluster.watch();
        let mut before = BTreeSet::new();
        loop {
            let view = views.view();
            let status = self.engine.status();
            let members = status.voters.union(&status.learners);
            let now: BTreeSet<_> =
                members.filter(|name| is_reachable(&view, name)).cloned().collect();
            let back: Vec<_> = now.difference(&before).cloned().collect();
            if !back.is_empty() {
                self.engine.retry(&back).await;
            }
            before = now;
            views.changed().await;
        }
    }

    /// Reports the status of monitored nodes and processes to the machine.
    async fn report_monitored(&self) {
        let mut views = self.dependencies.cluster.watch();
        let (exits, mut ended) = mpsc::unbounded_channel();
        let exits: Arc<dyn DownSink> = Arc::new(ExitSink(exits));
        let mut watches: BTreeMap<Process, Unwatch> = BTreeMap::new();
        loop {
            // Read the index before the state, so that any later entry triggers another pass.
            let seen = self.engine.applied().index();
            let view = views.view();
            let (nodes, processes) = {
                let state = self.engine.applied().read_async().await;
                (state.machine.monitors(), state.machine.processes())
            };
            for (node, last) in nodes {
                let seen =
                    if is_reachable(&view, &node) { NodeStatus::Up } else { NodeStatus::Down };
                if last != Some(seen) {
                    self.propose_until_applied(&Request::NodeSeen { node, seen }).await;
                }
            }
            watches.retain(|process, _| processes.contains(process));
            for process in processes {
                let watch = |process: &Process| {
                    self.dependencies.remote.watch(&process.pid(), Arc::clone(&exits))
                };
                watches.entry(process).or_insert_with_key(watch);
            }
            tokio::select! {
                biased;
                _ = views.changed() => {}
                Some((process, reason)) = ended.recv() => {
                    let how = ProcessExit::from(&reason);
                    self.propose_until_applied(&Request::ProcessEnded { process: process.clone(), how }).await;
                    // The next pass creates a new watch if the machine monitors the process again,
                    // or was halted and missed the report.
                    watches.remove(&process);
                }
                () = self.engine.applied().reached(seen.saturating_add(1)) => {
                    tokio::time::sleep(BATCH_DELAY).await;
                }
            }
        }
    }

    /// Asks the members which version they support, until the group runs the highest that all of
    /// them do.
    async fn upgrade(&self) {
        loop {
            let version = self.engine.applied().read_async().await.machine.status().version;
            if version >= self.dependencies.supported {
                return;
            }
            let seen = self.engine.applied().index();
            let wanted = {
                let machine = &self.engine.applied().read_async().await.machine;
                if machine.wants_upgrade() { machine.wanted_version() } else { version }
            };
            if wanted <= version {
                tokio::time::sleep(CHECK_INTERVAL).await;
                self.engine.applied().reached(seen.saturating_add(1)).await;
                continue;
            }
            let all = self.group_state.supported_by_all(self.dependencies.supported).await;
            match all.map(|all| all.min(wanted)) {
                Some(all) if all > version => {
                    drop(self.propose(&Request::Upgrade { to: all }).await)
                }
                _ => tokio::time::sleep(UPGRADE_INTERVAL).await,
            }
        }
    }
}
