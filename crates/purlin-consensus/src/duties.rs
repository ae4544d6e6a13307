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
use purlin_cluster::{Cluster, Member, Remote, View};
use purlin_core::{NodeName, watch};
use purlin_process::{DownSink, ExitReason, MonitorId, Pid, Unwatch};
use tokio::{sync::mpsc, task::AbortHandle, time::Instant};

use crate::{
    attempts::Attempts,
    engine::{Engine, Leadership},
    group::{ASK_WITHIN, Shell},
    hosted::{Answer, OUTBOX_COUNT_MAX, Request, say_after},
    lanes::{Lanes, Taken},
    machine::{Effect, EffectKey, Ended, LogTime, Process, Seen},
    node::Courier,
    preference,
};

/// Delay between an applied entry and the check for due work, so that one check covers a batch.
const GATHER: Duration = Duration::from_millis(5);
/// How often members are asked which version they support, while they differ.
const UPGRADE_EVERY: Duration = Duration::from_secs(2);
/// How long a destination may acknowledge nothing before its queued messages are dropped. This
/// covers a node restart. Until then, messages for a node that is down accumulate in the outbox.
const CARRY_WITHIN: Duration = Duration::from_secs(30);
/// How often a leader that is no longer a voter, or whose disk is full, tries to transfer
/// leadership.
const HAND_ON_EVERY: Duration = Duration::from_millis(300);
/// How often a member with unapplied entries checks its progress.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often the leader sends the members the known committed index of each log.
const ACCOUNT_EVERY: Duration = Duration::from_secs(1);
/// Timeout for an entry that the leader proposes for its own work. The proposal is then retried.
const WITHIN: Duration = Duration::from_secs(5);
/// Delay before a failed proposal of the leader's own is retried.
const NOTE_PAUSE: Duration = Duration::from_millis(50);

/// Handle to a group's background task.
pub(crate) struct Duties(AbortHandle);

impl Duties {
    pub(crate) fn start(
        shell: Arc<Shell>,
        engine: Engine,
        around: Around,
        attempts: Attempts,
    ) -> Self {
        let this = Task { shell, engine, around };
        Self(tokio::spawn(this.run(attempts)).abort_handle())
    }

    pub(crate) fn stop(&self) {
        self.0.abort();
    }
}

/// The node-level dependencies of the background task.
pub(crate) struct Around {
    pub(crate) cluster: Cluster,
    pub(crate) courier: Arc<dyn Courier>,
    pub(crate) remote: Remote,
    /// The highest version of the machine that this release knows.
    pub(crate) supported: u32,
    /// The preferred zones for leaders, best first.
    pub(crate) leader_zones: Arc<[String]>,
    /// Held while a group transfers leadership to a preferred zone, so that groups move one at a
    /// time.
    pub(crate) handing_on: Arc<tokio::sync::Mutex<()>>,
}

/// Receives process exits. The channel is bounded by the number of processes a machine may monitor.
struct Ends(mpsc::UnboundedSender<(Process, ExitReason)>);

impl DownSink for Ends {
    fn down(&self, _: MonitorId, process: &Pid, reason: &ExitReason) {
        // The receiver is dropped when this node loses leadership. The next leader monitors anew.
        drop(self.0.send((process.into(), reason.clone())));
    }
}

pub(crate) fn is_there(view: &View, name: &NodeName) -> bool {
    view.get(name).is_some_and(Member::is_reachable)
}

struct Task {
    shell: Arc<Shell>,
    engine: Engine,
    around: Around,
}

impl Task {
    async fn run(self, attempts: Attempts) {
        // Both futures end when the group stops. They share one task, so neither may block its
        // thread on the machine's lock.
        tokio::join!(self.follow_leaderships(attempts), self.mind_progress());
    }

    /// Detects when this member stops applying committed entries, and then transfers leadership if
    /// it is the leader. Also compacts the log.
    async fn mind_progress(&self) {
        let mut steps = self.engine.steps();
        let mut owes = false;
        loop {
            if !owes && !steps.next().await {
                return;
            }
            tokio::time::sleep(LOOK_EVERY).await;
            owes = self.engine.look();
            self.engine.compact().await;
            let Some(overdue) = self.engine.overdue() else { continue };
            let group = &self.shell.name;
            tracing::warn!(group, ?overdue, "this member does not apply what is committed");
            let voters = self.engine.standing().voters;
            self.hand_on(&voters).await;
            if self.engine.has_ended() {
                return;
            }
        }
    }

    /// If this node is the leader, transfers leadership to the most up-to-date of `voters`.
    async fn hand_on(&self, voters: &BTreeSet<NodeName>) {
        let followers = self.engine.standing().followers;
        let voting = followers.iter().filter(|(name, _)| voters.contains(*name));
        if let Some((heir, _)) = voting.max_by_key(|(_, follower)| follower.matched) {
            // The caller retries a failed transfer.
            drop(self.engine.transfer(heir).await);
        }
    }

    async fn follow_leaderships(&self, mut attempts: Attempts) {
        let mut changes = self.engine.leaderships();
        let mut last: Option<Leadership> = None;
        loop {
            let now = changes.now();
            self.tell(last.as_ref(), &now);
            if now.leader.is_some() {
                attempts.end();
            }
            let lasts = async {
                if now.is_me {
                    Box::pin(self.lead(&now)).await;
                }
                tokio::join!(self.follow(), self.hold_back(&mut attempts));
            };
            tokio::select! {
                biased;
                is_running = changes.changed() => {
                    if !is_running {
                        return;
                    }
                }
                () = lasts => {}
            }
            last = Some(now);
        }
    }

    fn tell(&self, before: Option<&Leadership>, now: &Leadership) {
        let group = &self.shell.name;
        if before.map(|before| &before.leader) != Some(&now.leader) && now.leader.is_some() {
            self.shell.leader_changed();
            let leader = now.leader.as_ref().map_or("nobody", NodeName::as_str);
            tracing::info!(group, term = now.term, leader, "group has a leader");
        }
        if before.is_some_and(|before| {
            (&before.voters, &before.learners) != (&now.voters, &now.learners)
        }) {
            tracing::info!(group, voters = ?now.voters, learners = ?now.learners, "group has other members");
        }
    }

    /// Backs off after an election that produced no leader.
    async fn hold_back(&self, attempts: &mut Attempts) {
        loop {
            if let Some(at) = attempts.not_before() {
                self.engine.may_stand(false);
                tokio::select! {
                    biased;
                    // A vote request arrived, so a partition may have healed and restored a
                    // majority.
                    () = self.engine.needed() => attempts.end(),
                    () = self.reaches_more_than_at(attempts) => attempts.end(),
                    () = tokio::time::sleep_until(at) => {}
                }
            }
            self.engine.stood().await;
            attempts.stand(Instant::now(), self.voters_there());
        }
    }

    /// Waits until a voter is reachable that was unreachable at the last election attempt.
    async fn reaches_more_than_at(&self, attempts: &Attempts) {
        let mut views = self.around.cluster.watch();
        while !attempts.missed_one_of(&self.voters_there()) {
            views.changed().await;
        }
    }

    fn voters_there(&self) -> BTreeSet<NodeName> {
        let (view, mut voters) = (self.around.cluster.view(), self.engine.standing().voters);
        voters.retain(|name| is_there(&view, name));
        voters
    }

    /// Starts an election as soon as cluster membership reports the leader as unreachable.
    async fn follow(&self) {
        let mut views = self.around.cluster.watch();
        loop {
            let view = views.view();
            let leader = self.engine.leader().filter(|leader| leader != self.engine.me());
            let is_gone = leader.is_some_and(|leader| {
                view.get(&leader).is_some_and(|member| !member.is_reachable())
            });
            if is_gone {
                self.engine.stand().await;
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
            views.changed().await;
        }
    }

    /// Runs the leader's background work until the future is dropped.
    async fn lead(&self, now: &Leadership) {
        // These run concurrently so that none delays the others.
        tokio::join!(
            self.keep_time(),
            self.run_effects(),
            self.tell_of_others(),
            self.call_back(),
            self.upgrade(),
            self.account(),
            self.hand_on_without_vote(now),
            self.hand_on_without_room(),
            self.hand_on_to_better()
        );
    }

    /// Transfers leadership if this leader is no longer a voter, because it does not count towards
    /// any majority. openraft itself steps down a leader that was removed entirely.
    async fn hand_on_without_vote(&self, now: &Leadership) {
        let me = self.engine.me();
        if now.voters.contains(me) || !now.learners.contains(me) || !now.is_settled {
            return;
        }
        loop {
            // Wait so that pending replies go out and followers learn that the change is committed.
            tokio::time::sleep(HAND_ON_EVERY).await;
            self.hand_on(&now.voters).await;
        }
    }

    /// Transfers leadership to a voter with free space when the local disk is full, so that one
    /// full disk does not block commands. If all disks are full, this node stays the leader.
    async fn hand_on_without_room(&self) {
        loop {
            self.engine.lacks_room().await;
            let standing = self.engine.standing();
            let mut heirs: Vec<_> = standing.followers.into_iter().collect();
            heirs.retain(|(name, _)| standing.voters.contains(name));
            heirs.sort_by_key(|(_, follower)| std::cmp::Reverse(follower.matched));
            for (heir, _) in heirs {
                if self.shell.has_room(&heir, ASK_WITHIN).await {
                    tracing::warn!(group = self.shell.name, %heir, "the disk here is full: handing on");
                    // The outer loop retries a failed transfer.
                    drop(self.engine.transfer(&heir).await);
                    break;
                }
            }
            tokio::time::sleep(HAND_ON_EVERY).await;
        }
    }

    /// Sends the members the known committed index of each log, for as long as it changes.
    async fn account(&self) {
        let mut told = BTreeMap::new();
        loop {
            self.engine.tell_account(&mut told);
            let seen = self.engine.applied().index();
            tokio::time::sleep(ACCOUNT_EVERY).await;
            // Followers may acknowledge the last entry after it is applied here, so send once more.
            // Then wait for the next entry, so that an idle group costs nothing.
            self.engine.tell_account(&mut told);
            self.engine.applied().reached(seen.saturating_add(1)).await;
        }
    }

    /// Transfers leadership to a fully caught-up voter in a more preferred zone, if there is one.
    async fn hand_on_to_better(&self) {
        let zones = &self.around.leader_zones;
        if zones.is_empty() {
            return;
        }
        loop {
            tokio::time::sleep(preference::LEADS_FOR).await;
            let one_at_a_time = self.around.handing_on.lock().await;
            let view = self.around.cluster.view();
            let standing = self.engine.standing();
            let able = standing.followers.iter().filter(|(name, follower)| {
                standing.voters.contains(*name) && follower.matched == standing.last
            });
            let able = able.filter_map(|(name, _)| {
                let member = view.get(name).filter(|member| member.is_placeable())?;
                Some((name, member.meta.zone.as_deref()))
            });
            let own = view.get(self.engine.me()).and_then(|member| member.meta.zone.as_deref());
            if let Some(heir) = preference::better(self.shell.id, zones, own, able) {
                tracing::info!(group = self.shell.name, %heir, "handing on to a better zone");
                // The loop retries a failed transfer.
                drop(self.engine.transfer(heir).await);
                tokio::time::sleep(preference::BETWEEN).await;
            }
            drop(one_at_a_time);
        }
    }

    async fn keep_time(&self) {
        loop {
            let seen = self.engine.applied().index();
            let (due, time) = {
                let status = self.engine.applied().look().await.machine.status();
                let said =
                    status.timer.map(|timer| status.time.after(say_after(status.time, timer)));
                ([status.due, said].into_iter().flatten().min(), status.time)
            };
            let wait = due.map(|due| self.until(due, time));
            let changed = async {
                self.engine.applied().reached(seen.saturating_add(1)).await;
                tokio::time::sleep(GATHER).await;
            };
            match wait {
                None => changed.await,
                Some(wait) => {
                    tokio::select! {
                        biased;
                        () = tokio::time::sleep(wait) => drop(self.note(&Request::Tick).await),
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
    async fn note(&self, request: &Request) -> Option<Answer> {
        let request = request.encode();
        let proposed = tokio::time::timeout(WITHIN, Box::pin(self.engine.propose(&request))).await;
        if let Ok(Ok((_, answer))) = &proposed
            && let Ok(answer) = Answer::decode(answer)
        {
            return Some(answer);
        }
        tracing::debug!(group = self.shell.name, ?proposed, "a leader's own entry was not taken");
        tokio::time::sleep(NOTE_PAUSE).await;
        None
    }

    /// Retries [`Task::note`] until it succeeds. For requests that nothing else would trigger
    /// again.
    async fn insist(&self, request: &Request) -> Answer {
        loop {
            if let Some(answer) = self.note(request).await {
                return answer;
            }
        }
    }

    async fn run_effects(&self) {
        let through = watch::Sender::new(None);
        tokio::join!(self.run_and_tell(&through), self.confirm(through.subscribe()));
    }

    async fn run_and_tell(&self, through: &watch::Sender<Option<EffectKey>>) {
        let (mut lanes, mut under_way) = (Lanes::default(), FuturesUnordered::new());
        loop {
            let machine = self.engine.applied();
            let issued = machine.look().await.machine.outbox(lanes.last(), OUTBOX_COUNT_MAX);
            let since = Instant::now();
            let taken = issued.into_iter().map(|issued| Taken { issued, since });
            let first = taken.filter_map(|taken| lanes.take(taken));
            under_way.extend(first.map(|taken| self.run_effect(taken)));
            tokio::select! {
                biased;
                Some(ran) = under_way.next() => {
                    under_way.extend(lanes.ran(&ran).map(|next| self.run_effect(next)));
                    through.send_if_modified(|through| {
                        std::mem::replace(through, lanes.through()) != lanes.through()
                    });
                }
                () = machine.issued() => {}
            }
        }
    }

    /// Records completed effects in the log, one entry per batch.
    async fn confirm(&self, mut changes: watch::Receiver<Option<EffectKey>>) {
        while changes.changed().await.is_ok() {
            tokio::time::sleep(GATHER).await;
            let through = *changes.borrow_and_update();
            if let Some(through) = through {
                self.insist(&Request::Ran { through }).await;
            }
        }
    }

    async fn run_effect(&self, mut taken: Taken) -> Taken {
        let key = taken.issued.key;
        match &taken.issued.effect {
            Effect::Append => self.append(key).await,
            Effect::Send { to, body } => {
                let group = &self.shell.name;
                let carried = self.around.courier.carry(group, key, to, body);
                let why = match tokio::time::timeout_at(taken.since + CARRY_WITHIN, carried).await {
                    Ok(Ok(())) => {
                        taken.since = Instant::now();
                        return taken;
                    }
                    Ok(Err(why)) => why,
                    Err(_) => format!("nobody confirmed anything for {CARRY_WITHIN:?}"),
                };
                tracing::error!(group, %key, ?to, why, "a message of the machine is lost");
                let labels = [("group", group.clone())];
                metrics::counter!("purlin_raft_messages_lost_total", &labels).increment(1);
            }
        }
        taken
    }

    /// Applies the follow-up command stored under `key`. If the machine is halted, retries after it
    /// is resumed.
    async fn append(&self, key: EffectKey) {
        while let Answer::Halted { .. } = self.insist(&Request::Appended { key }).await {
            loop {
                let seen = self.engine.applied().index();
                if self.engine.applied().look().await.machine.status().halted.is_none() {
                    break;
                }
                self.engine.applied().reached(seen.saturating_add(1)).await;
            }
        }
    }

    /// Resets the replication backoff for members that become reachable again.
    async fn call_back(&self) {
        let mut views = self.around.cluster.watch();
        let mut before = BTreeSet::new();
        loop {
            let view = views.view();
            let standing = self.engine.standing();
            let members = standing.voters.union(&standing.learners);
            let now: BTreeSet<_> = members.filter(|name| is_there(&view, name)).cloned().collect();
            let back: Vec<_> = now.difference(&before).cloned().collect();
            if !back.is_empty() {
                self.engine.retry(&back).await;
            }
            before = now;
            views.changed().await;
        }
    }

    /// Reports the status of monitored nodes and processes to the machine.
    async fn tell_of_others(&self) {
        let mut views = self.around.cluster.watch();
        let (ends, mut ended) = mpsc::unbounded_channel();
        let ends: Arc<dyn DownSink> = Arc::new(Ends(ends));
        let mut watches: BTreeMap<Process, Unwatch> = BTreeMap::new();
        loop {
            // Read the index before the state, so that any later entry triggers another pass.
            let seen = self.engine.applied().index();
            let view = views.view();
            let (nodes, processes) = {
                let state = self.engine.applied().look().await;
                (state.machine.monitors(), state.machine.processes())
            };
            for (node, last) in nodes {
                let seen = if is_there(&view, &node) { Seen::Up } else { Seen::Down };
                if last != Some(seen) {
                    self.insist(&Request::NodeSeen { node, seen }).await;
                }
            }
            watches.retain(|process, _| processes.contains(process));
            for process in processes {
                let watch =
                    |process: &Process| self.around.remote.watch(&process.pid(), Arc::clone(&ends));
                watches.entry(process).or_insert_with_key(watch);
            }
            tokio::select! {
                biased;
                _ = views.changed() => {}
                Some((process, reason)) = ended.recv() => {
                    let how = Ended::from(&reason);
                    self.insist(&Request::ProcessEnded { process: process.clone(), how }).await;
                    // The next pass creates a new watch if the machine monitors the process again,
                    // or was halted and missed the report.
                    watches.remove(&process);
                }
                () = self.engine.applied().reached(seen.saturating_add(1)) => {
                    tokio::time::sleep(GATHER).await;
                }
            }
        }
    }

    /// Asks the members which version they support, until the group runs the highest that all of
    /// them do.
    async fn upgrade(&self) {
        loop {
            let version = self.engine.applied().look().await.machine.status().version;
            if version >= self.around.supported {
                return;
            }
            let seen = self.engine.applied().index();
            if !self.engine.applied().look().await.machine.wants_upgrade() {
                tokio::time::sleep(LOOK_EVERY).await;
                self.engine.applied().reached(seen.saturating_add(1)).await;
                continue;
            }
            let all = self.shell.supported_by_all(self.around.supported).await;
            match all {
                Some(all) if all > version => drop(self.note(&Request::Upgrade { to: all }).await),
                _ => tokio::time::sleep(UPGRADE_EVERY).await,
            }
        }
    }
}
