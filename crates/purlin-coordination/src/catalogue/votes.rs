//! Finds the votes of this node that are not restored. The node is not ready while it has one.
//!
//! | this node's log | the group's leader | result |
//! |---|---|---|
//! | is the recorded one | replies, and the log has caught up since the start | ready |
//! | is the recorded one | does not reply for 3 s | ready: another node cannot help it |
//! | is another, or missing | replies, or may be elected | not ready |
//! | is another, or missing | can never be elected | ready until a recovery, and the group is reported as lost |
//!
//! A learner does not count. A user's group counts from the moment that it is opened. If its log is missing, the node
//! waits 5 s for that, and is then ready with an error, because the program may open it only for a request.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use purlin_consensus::{
    Raft,
    node::{Replica, VoteState},
};
use purlin_core::{NodeName, sabotage};
use purlin_host::Alarm;
use tokio::time::{Instant, timeout};

use super::{Catalogue, MAIN, growth::Growth, label};

/// How long a leader has to reply, and a log to catch up, in one round.
const CHECK_WITHIN: Duration = Duration::from_secs(1);
/// How long an intact log waits for a leader before the node is ready without one. It covers an election.
const LEADER_WITHIN: Duration = Duration::from_secs(3);
/// How long a program has after its start to open its groups.
const OPEN_WITHIN: Duration = Duration::from_secs(5);
/// How long a readiness probe waits for the check that is under way.
const PROBE_WAIT: Duration = Duration::from_millis(1_500);
/// How long a node has had all its votes again before it gets leaderships.
const REBUILT_AFTER: Duration = Duration::from_secs(5);

pub(super) type Opener = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// The result of the last check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Votes {
    is_checked: bool,
    /// The groups in which this node's log has not caught up since the start.
    behind: Vec<String>,
    /// The groups that count on a log which this node does not have.
    missing: Vec<String>,
    /// The groups that need a log which this node lacks, and can never elect a leader again.
    lost: Vec<String>,
    /// The groups that are about to give this node a vote. Empty once it has been ready, until a recovery.
    pub(super) expected: Vec<String>,
    /// The groups that were skipped because they were not open. This result is outdated once one of them is.
    skipped: Vec<String>,
    /// The users' groups whose log stays missing until the program opens them.
    unopened: Vec<String>,
}

/// What one check passes to the next.
#[derive(Debug, Default)]
pub(super) struct VoteChecks {
    /// Once `main` has answered: this node's log of it, or `None` if it was no member.
    main: Option<Option<u64>>,
    first_at: Option<Instant>,
    growth: Growth,
    /// Since when each group with an intact log has had no leader to compare that log with.
    waiting_since: BTreeMap<String, Instant>,
    /// The groups that were lost at the last check.
    lost: Vec<String>,
    /// The number of openers when all votes were settled for the first time.
    settled_with: Option<usize>,
}

impl Votes {
    pub(super) fn is_settled(&self) -> bool {
        self.is_checked
            && self.behind.is_empty()
            && self.missing.is_empty()
            && self.expected.is_empty()
    }

    fn opened_since(&self, raft: &Raft) -> Option<&String> {
        self.skipped.iter().find(|group| raft.is_open(group))
    }

    fn unready_reason(&self, raft: &Raft) -> Option<String> {
        match (&self.missing[..], &self.behind[..]) {
            _ if !self.is_checked => {
                Some("this node has not read the catalogue of groups yet".to_owned())
            }
            ([], []) if self.expected.is_empty() => {
                self.opened_since(raft).map(|it| format!("this node has just opened group {it}"))
            }
            ([], []) => {
                Some(format!("this node is about to get a vote in {}", label(&self.expected)))
            }
            ([], behind) => Some(format!("this node is catching up in {}", label(behind))),
            (missing, _) => {
                Some(format!("this node has not regained its vote in {}", label(missing)))
            }
        }
    }

    /// Makes this node unready at once, if it was ready only because `group` was lost.
    pub(super) fn on_recovered(&mut self, group: &str) {
        self.missing.extend(self.lost.extract_if(.., |it| it == group));
    }

    pub(super) fn alarms(&self, me: &NodeName) -> Vec<Alarm> {
        let mut alarms = Vec::new();
        if !self.missing.is_empty() {
            let text = format!(
                "{me} lost its log of {}, and does not vote until it has a new copy: stop no other voter",
                label(&self.missing)
            );
            alarms.push(Alarm::warning("empty_voter", text));
        }
        if !self.unopened.is_empty() {
            let text = format!(
                "{me} lost its log of {}, and gets a new copy only when its program opens the group: stop no other voter",
                label(&self.unopened)
            );
            alarms.push(Alarm::error("empty_voter", text));
        }
        if !self.lost.is_empty() {
            let text = format!(
                "most voters of {} have lost their logs, so it refuses requests and does not start empty: \
                 see `purlin recover`",
                label(&self.lost)
            );
            alarms.push(Alarm::error("group_lost", text));
        }
        alarms
    }
}

impl Catalogue {
    /// Returns why this node's votes keep it from being ready.
    #[purlin_macros::compiled_once]
    pub async fn unready_reason(&self) -> Option<String> {
        if let Some(alarm) = self.founding_alarm() {
            return Some(alarm.text);
        }
        if !self.may_use_main() || sabotage::is_active("ready-before-votes") {
            return None;
        }
        let (mut votes, raft) = (self.0.votes.subscribe(), &self.0.raft);
        let is_decided = |it: &Votes| {
            it.is_checked
                && it.opened_since(raft).is_none()
                && it.behind.is_empty()
                && it.expected.is_empty()
        };
        drop(timeout(PROBE_WAIT, votes.wait_for(is_decided)).await);
        let reason = self.0.votes.borrow().unready_reason(raft);
        if reason.is_some() {
            return self.unopened_reason().or(reason);
        }
        let text = "this node has not regained its vote in the global group";
        self.global()?.lacks_vote().await.then(|| text.to_owned())
    }

    /// Names the groups that are behind because they are not open.
    fn unopened_reason(&self) -> Option<String> {
        let mut groups = self.0.votes.borrow().behind.clone();
        groups.retain(|group| !self.0.raft.is_open(group));
        (!groups.is_empty()).then(|| {
            format!(
                "this node has not opened {}: if this lasts, a file may be damaged; see the node's log",
                label(&groups)
            )
        })
    }

    pub(super) async fn check_votes(
        &self,
        checks: &mut VoteChecks,
        open: &BTreeMap<String, Replica>,
    ) {
        let (me, raft, copy) = (&self.0.me, &self.0.raft, self.copy());
        let (opener_count, before) = (self.0.openers.lock().len(), self.0.votes.borrow().clone());
        let listed = copy.groups.iter().filter(|(group, it)| it.lists(me) && !raft.is_ended(group));
        let mut groups =
            Vec::from_iter(listed.map(|(group, _)| group.clone()).chain([MAIN.to_owned()]));
        let replicas = raft.stored_replicas(&groups);
        let log = |group: &str| replicas.get(group).map(|it| it.log);
        let recorded = |group: &str| copy.groups.get(group)?.voters.get(me).copied();
        let waiting =
            BTreeSet::from_iter(before.behind.iter().chain(&before.missing).chain(&before.skipped));
        let is_starting = checks.first_at.get_or_insert_with(Instant::now).elapsed() < OPEN_WITHIN;
        let mut votes = Votes { is_checked: true, ..Votes::default() };
        groups.retain(|group| match recorded(group) {
            _ if group == MAIN => {
                checks.main.is_none_or(|known| known.is_some() && known != log(MAIN))
            }
            recorded if !self.open_group(group) => {
                let is_missing = recorded.is_some() && recorded != log(group);
                // An intact group that a request opens later must not make all its nodes unready at once.
                votes.skipped.extend((is_missing || is_starting).then(|| group.clone()));
                let list = if is_starting { &mut votes.missing } else { &mut votes.unopened };
                list.extend((is_missing && self.owner(group).is_none()).then(|| group.clone()));
                false
            }
            None => log(group).is_none(),
            recorded => recorded != log(group) || !before.is_checked || waiting.contains(group),
        });
        // A log that was replaced while its node was down learns of that only from the leader.
        let is_replaced = |group: &str| copy.groups.get(group).is_some_and(|it| !it.lists(me));
        groups.extend(
            open.iter()
                .filter(|(group, it)| it.votes && is_replaced(group))
                .map(|(group, _)| group.clone()),
        );
        let (asked_at, mut waiting_since) =
            (Instant::now(), std::mem::take(&mut checks.waiting_since));
        let states = raft.restore_votes(&groups, CHECK_WITHIN).await;
        let (mut leaderless, mut outdated) = (Vec::new(), Vec::new());
        for (group, state) in groups.into_iter().zip(states) {
            let is_intact = match recorded(&group) {
                None if group == MAIN => {
                    replicas.get(MAIN).is_some_and(|it| it.votes) || state != VoteState::CatchingUp
                }
                None => continue,
                recorded => recorded == log(&group),
            };
            match state {
                VoteState::Restored | VoteState::NoMember if group == MAIN => {
                    checks.main = Some(log(MAIN).filter(|_| state == VoteState::Restored));
                }
                VoteState::NoMember if is_intact => {}
                VoteState::NoMember => outdated.push(group),
                VoteState::Restored if is_intact => {}
                VoteState::Unknown if is_intact && group != MAIN && raft.is_open(&group) => {
                    let since = waiting_since.remove(&group).unwrap_or(asked_at);
                    if since.elapsed() < LEADER_WITHIN {
                        checks.waiting_since.insert(group.clone(), since);
                        votes.behind.push(group);
                    }
                }
                _ if is_intact => votes.behind.push(group),
                VoteState::Unknown => leaderless.push(group),
                VoteState::Restored | VoteState::CatchingUp => votes.missing.push(group),
            }
        }
        if !leaderless.is_empty() {
            let voters =
                leaderless.iter().flat_map(|group| copy.groups[group].voters.keys().cloned());
            let survey = Box::pin(self.survey_of(Some(voters.collect()), leaderless.clone())).await;
            for group in leaderless {
                let may_exist = |node: &NodeName, log| {
                    survey.log(node, &group).is_none_or(|found| found == Some(log))
                };
                let record = &copy.groups[&group];
                let mut copies = survey.replicas.values().filter_map(|it| it.get(&group));
                let is_recovered = copies.any(|it| it.votes && it.epoch > record.position.0);
                let list = if is_recovered || record.has_majority(may_exist) {
                    &mut votes.missing
                } else {
                    &mut votes.lost
                };
                list.push(group);
            }
        }
        if !votes.missing.is_empty() {
            *self.0.lacked_log_at.lock() = Some(Instant::now());
        }
        // A node begins again, like one that has just started, if a recovery has excluded its logs or has
        // brought back a group whose loss let it be ready.
        let is_excluded = replicas.get(MAIN).is_some_and(|it| it.is_excluded);
        self.keep_name_if_voter(checks.main.filter(|_| !is_excluded), open);
        let lost_before = std::mem::replace(&mut checks.lost, votes.lost.clone());
        if is_excluded || lost_before.iter().any(|it| !votes.lost.contains(it)) {
            (checks.growth, checks.settled_with) = (Growth::default(), None);
        }
        if !is_excluded && checks.settled_with != Some(opener_count) {
            votes.expected =
                Box::pin(self.expected_votes(&mut checks.growth, outdated, is_starting)).await;
            checks.settled_with = votes.is_settled().then_some(opener_count);
        }
        self.0.votes.send_if_modified(|known| {
            // A recovery has overtaken this check.
            if known.lost != before.lost {
                return false;
            }
            // A capability that has started meanwhile may have more groups.
            votes.is_checked = self.0.openers.lock().len() == opener_count;
            std::mem::replace(known, votes) != *known
        });
    }

    /// A voter keeps its name only once the leader of `main` has confirmed it. Before that, it may be a
    /// replaced machine, which its replacement must supersede.
    ///
    /// `main` is `None` until that confirmation. It then holds this node's log of `main`, if it is a member.
    fn keep_name_if_voter(&self, main: Option<Option<u64>>, open: &BTreeMap<String, Replica>) {
        let is_voter = main.is_some_and(|log| log.is_some() || open.values().any(|it| it.votes));
        self.0.rpc.transport().set_keeps_name(is_voter);
    }

    /// Whether this node regains its votes after the loss of its disk, or has just done so.
    #[must_use]
    pub fn is_rebuilding(&self) -> bool {
        self.0.lacked_log_at.lock().is_some_and(|at| at.elapsed() < REBUILT_AFTER)
    }

    /// Begins to open a capability's `group` on this node. Returns `false` if the node does not use it.
    #[must_use]
    pub fn open_group(&self, group: &str) -> bool {
        let openers = self.0.openers.lock().clone();
        self.0.raft.is_open(group) || openers.iter().any(|open| open(group))
    }

    /// Lets the catalogue open a capability's groups on this node, when a record lists it. `open` begins to
    /// open the named group, and returns `false` for one that it does not use.
    pub fn open_with(&self, open: impl Fn(&str) -> bool + Send + Sync + 'static) {
        self.0.openers.lock().push(Arc::new(open));
        self.0.votes.send_modify(|votes| votes.is_checked = false);
    }
}
