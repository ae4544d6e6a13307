//! Brings a node's log into its group, by initializing the group or by requesting admission.
//!
//! `engine::identity` explains why a static configuration is not enough.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Weak,
    time::Duration,
};

use futures_util::{
    StreamExt as _,
    stream::{self, FuturesUnordered},
};
use purlin_cluster::MembersRpc;
use purlin_core::{NodeName, backoff::Backoff};
use purlin_net::policy::Action;
use purlin_net::rpc::{RawRequest, Rejection};
use tokio::{task::AbortHandle, time::Instant};

use super::{Inner, ManageError, Raft, management::ManageRequest, reopen::ReopenMode};
use crate::engine::{Engine, Identity};

/// Timeout for asking another node to describe its log.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// Initial and maximum backoff between attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
/// Maximum backoff after the group has refused admission, because each attempt wakes a quiet group.
/// A node that is added notices immediately.
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long all nodes but the first founder wait for a leader before requesting admission.
const LEADER_WAIT: Duration = Duration::from_millis(500);
/// How long to keep asking the others about this log, with `COMPARE_PAUSE` between rounds.
const COMPARE_FOR: Duration = Duration::from_secs(10);
const COMPARE_PAUSE: Duration = Duration::from_millis(50);
/// Timeout of an admission request. It is then sent to the current leader, which may have changed.
/// A snapshot transfer in progress continues.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the first founder waits for seeds that neither reply nor refuse.
const SEEDS_WAIT: Duration = Duration::from_secs(5);
/// How long the first founder waits for the others, if the registrar lets it omit them. Each later founder
/// waits this much longer.
const FOUNDERS_WAIT: Duration = Duration::from_secs(4);

/// A founder's next step, based on the other nodes' replies.
#[derive(Debug, Clone, PartialEq, Eq)]
enum NextStep {
    /// All logs are empty, so initialize the group with these voters.
    Initialize(BTreeMap<NodeName, u64>),
    /// These founders have not replied yet.
    Wait(BTreeSet<NodeName>),
    /// A node has a non-empty log, so the group exists and this log must request admission.
    Readmit,
}

/// Decides the next step. `reported` holds the reply of each queried node, founder or not.
fn next_step(
    founders: &BTreeSet<NodeName>,
    reported: &BTreeMap<NodeName, Option<Identity>>,
) -> NextStep {
    if reported.values().flatten().any(|identity| !identity.is_blank) {
        return NextStep::Readmit;
    }
    let id = |name: &NodeName| Some((name.clone(), reported.get(name).copied().flatten()?.id));
    let logs: BTreeMap<NodeName, u64> = founders.iter().filter_map(id).collect();
    match logs.len() == founders.len() {
        true => NextStep::Initialize(logs),
        false => NextStep::Wait(
            founders.iter().filter(|name| !logs.contains_key(*name)).cloned().collect(),
        ),
    }
}

/// As [`next_step`], for the founder `me` that has waited long enough. It omits the founders that have not
/// replied. It also omits those before it, so that the first voter is always the node that initializes the group.
fn step_with_majority(
    me: &NodeName,
    founders: &BTreeSet<NodeName>,
    reported: &BTreeMap<NodeName, Option<Identity>>,
) -> NextStep {
    let has_replied = |name: &&NodeName| reported.get(*name).is_some_and(Option::is_some);
    let present = BTreeSet::from_iter(founders.range(me.clone()..).filter(has_replied).cloned());
    match present.contains(me) && present.len() * 2 > founders.len() {
        true => next_step(&present, reported),
        false => NextStep::Readmit,
    }
}

/// Returns the members and founders that have not replied, or `None` if all have. Never returns
/// `None` while `members` is empty, because a newly opened log briefly lists no members.
fn missing<'a>(
    members: &'a BTreeSet<NodeName>,
    founders: impl Iterator<Item = &'a NodeName>,
    replied: &BTreeSet<NodeName>,
) -> Option<BTreeSet<NodeName>> {
    let names = members.iter().chain(founders).filter(|name| !replied.contains(*name));
    let names: BTreeSet<NodeName> = names.cloned().collect();
    (members.is_empty() || !names.is_empty()).then_some(names)
}

/// Handle to the admission task. Dropping it stops the task.
pub(super) struct Admission(AbortHandle);

impl Admission {
    /// `founders` holds the group's initial voters, if this node is one of them.
    pub(super) fn start(
        owner: Weak<Inner>,
        group: String,
        engine: Engine,
        founders: Option<BTreeSet<NodeName>>,
    ) -> Self {
        let task = Task { owner, group, engine, founders };
        Self(tokio::spawn(task.run()).abort_handle())
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct Task {
    owner: Weak<Inner>,
    group: String,
    engine: Engine,
    founders: Option<BTreeSet<NodeName>>,
}

impl Task {
    async fn run(self) {
        // This comes first, so that no leader admits a number that the log is about to give up.
        if self.engine.former_id().is_some()
            && self.engine.wait_for_members().await
            && self.engine.former_owner().as_ref() == Some(self.engine.me())
        {
            return self.reopen(ReopenMode::RestoreNumber, "this disk has returned to its member");
        }
        tokio::join!(self.check_log_owner(), self.check_log_is_current(), self.enter_group());
        // The node may have run with another disk meanwhile. This log then still lists itself, and gets no entries.
        loop {
            self.engine.replaced().await;
            if self.engine.is_excluded() {
                return;
            }
            let pause = if self.is_refused().await { REFUSED_PAUSE_MAX } else { BACKOFF.max() };
            self.pause(pause).await;
        }
    }

    /// Renumbers the log if it belongs to another member, after a disk copy or a rename of the
    /// node.
    async fn check_log_owner(&self) {
        if self.engine.wait_for_members().await && self.engine.has_foreign_log() {
            let why = "this disk holds the log of another member: rejoining as a new member";
            self.reopen(ReopenMode::RenumberIntact, why);
        }
    }

    async fn enter_group(&self) {
        let first = self.founders.as_ref().and_then(BTreeSet::first);
        let begins = first == Some(self.engine.me());
        let mut backoff = BACKOFF;
        let mut logged = None;
        if !begins {
            self.pause(LEADER_WAIT).await;
        } else if self.engine.is_new() {
            // A seed may know the members of a group that exists already.
            let until = Instant::now() + SEEDS_WAIT;
            let is_joining = || self.owner.upgrade().is_some_and(|it| it.cluster.is_joining());
            while is_joining() && Instant::now() < until {
                tokio::time::sleep(BACKOFF.delay()).await;
            }
        }
        let began = Instant::now();
        while !self.engine.is_admitted() && !self.engine.is_excluded() {
            let may_omit = self.may_omit_founders(began.elapsed());
            let step = match &self.founders {
                Some(founders) if (begins || may_omit) && self.engine.is_new() => {
                    let Some(raft) = self.owner.upgrade().map(Raft) else { return };
                    let reported =
                        raft.identify_all(&self.engine, founders, IDENTIFY_TIMEOUT).await;
                    match may_omit {
                        true => step_with_majority(self.engine.me(), founders, &reported),
                        false => next_step(founders, &reported),
                    }
                }
                _ => NextStep::Readmit,
            };
            let mut most = BACKOFF.max();
            match &step {
                // The authorizer logs the reason. The group starts when the policy is corrected.
                NextStep::Initialize(logs)
                    if logs.keys().any(|it| self.engine.authorize(it, Action::Vote).is_err()) => {}
                NextStep::Initialize(logs) => self.initialize(logs).await,
                NextStep::Wait(missing) if logged.as_ref() != Some(missing) => {
                    let group = &self.group;
                    tracing::info!(group, ?missing, "waiting for all founders to open the group");
                    logged = Some(missing.clone());
                }
                NextStep::Wait(_) => {}
                NextStep::Readmit => {
                    if self.is_refused().await {
                        most = REFUSED_PAUSE_MAX;
                    }
                }
            }
            self.pause(backoff.advance_up_to(most)).await;
        }
    }

    fn may_omit_founders(&self, waited: Duration) -> bool {
        let until_me = self.founders.iter().flatten().filter(|it| *it <= self.engine.me());
        waited >= until_me.map(|_| FOUNDERS_WAIT).sum::<Duration>()
            && self.owner.upgrade().is_some_and(|inner| {
                inner.registrar.get().is_some_and(|it| it.may_omit_founders(&self.group))
            })
    }

    /// Initializes the group once the catalogue has recorded `logs`.
    async fn initialize(&self, logs: &BTreeMap<NodeName, u64>) {
        let Some(inner) = self.owner.upgrade() else { return };
        let recorded = inner.registrar.get().map(|it| it.record_founding(&self.group, logs));
        drop(inner);
        if let Some(recorded) = recorded
            && !recorded.await
        {
            return;
        }
        // Fails only if the group has stopped. This task then ends with the node.
        drop(self.engine.begin(logs).await);
    }

    /// Asks the other members whether this log has lost acknowledged entries, and renumbers it if
    /// so. A restarted member abstains for one election timeout. Members that have not replied by
    /// then are still asked until `COMPARE_FOR` elapses.
    async fn check_log_is_current(&self) {
        if self.engine.is_blank() {
            return;
        }
        let until = Instant::now() + COMPARE_FOR;
        let mut replied = BTreeSet::from([self.engine.me().clone()]);
        while Instant::now() < until {
            let status = self.engine.status();
            let members = &status.voters | &status.learners;
            let founders = self.founders.iter().flatten();
            let Some(names) = missing(&members, founders, &replied) else { return };
            let ask = async |name: NodeName| {
                let reported = self.engine.identify(&name, IDENTIFY_TIMEOUT).await;
                (name, reported)
            };
            let mut reported: FuturesUnordered<_> = names.into_iter().map(ask).collect();
            while let Some((name, reported)) = reported.next().await {
                let Some(reported) = reported else { continue };
                replied.insert(name);
                if self.engine.has_lost_entry(reported.watermark) {
                    return self.reopen(ReopenMode::Renumber,
                        "the log on this disk lacks entries that this node acknowledged: rejoining as a new member",
                    );
                }
            }
            tokio::time::sleep(COMPARE_PAUSE).await;
        }
    }

    fn reopen(&self, mode: ReopenMode, why: &str) {
        let (group, id) = (&self.group, self.engine.group());
        tracing::warn!(group, "{why}");
        let Some(raft) = self.owner.upgrade().map(Raft) else { return };
        // Spawned separately, because reopening the group aborts this task.
        tokio::spawn(async move {
            if let Err(error) = raft.reopen(id, mode).await {
                tracing::error!(group = id, %error, "the group is stopped on this node until the node is restarted");
            }
        });
    }

    /// Waits for `most`, or until the leader or the membership changes.
    async fn pause(&self, most: Duration) {
        let mut changes = self.engine.watch_leadership();
        changes.now();
        let replied = async {
            if !changes.changed().await {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = replied => {}
            () = tokio::time::sleep(most) => {}
        }
    }

    /// Requests admission. Returns whether the group refused, so that an operator must add this
    /// node.
    async fn is_refused(&self) -> bool {
        let Some(inner) = self.owner.upgrade() else { return false };
        let operation =
            ManageRequest::Readmit { name: self.engine.me().clone(), log: self.engine.id() };
        let result = Raft(inner).manage(&self.group, operation, ADMIT_TIMEOUT).await;
        match result {
            Ok(()) => false,
            Err(ManageError::Refused(why)) => {
                tracing::debug!(group = self.group, why, "the group refused to admit this log");
                true
            }
            Err(error) => {
                tracing::debug!(group = self.group, %error, "admission request failed; retrying");
                false
            }
        }
    }
}

impl Raft {
    /// Asks `names` and all other alive nodes to describe their logs, because the group may have
    /// moved to other members.
    pub(super) async fn identify_all(
        &self,
        engine: &Engine,
        names: &BTreeSet<NodeName>,
        within: Duration,
    ) -> BTreeMap<NodeName, Option<Identity>> {
        let mut names = names.clone();
        if !self.is_placed(engine.group()) {
            names.extend(self.0.cluster.view().alive().map(|member| member.name().clone()));
        }
        let ask = async |name: NodeName| {
            let reported = engine.identify(&name, within).await;
            (name, reported)
        };
        // Each node gets the whole timeout, because a missing reply can hide an existing group.
        let calls = stream::iter(Vec::from_iter(names.into_iter().map(ask)));
        calls.buffer_unordered(MembersRpc::CALLS_IN_FLIGHT_MAX).collect().await
    }
}

/// Handles an invitation: opens a log for `group`, because its leader is about to add this node.
pub(super) fn accept(raft: Raft, group: u64, mut request: RawRequest<'_, '_>) {
    let Some(responder) = request.responder.take() else { return };
    tokio::spawn(async move {
        match raft.reopen(group, ReopenMode::Join).await {
            // If the connection has closed, the leader asks again.
            Ok(()) => drop(responder.reply(|into| into.encode(&()))),
            Err(error) => responder.reject(&Rejection::new(error.to_string())),
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> NodeName {
        NodeName::parse(text).expect("a valid node name")
    }

    fn founders() -> BTreeSet<NodeName> {
        ["a", "b", "c"].into_iter().map(name).collect()
    }

    fn reported(what: &[(&str, Option<(u64, bool)>)]) -> BTreeMap<NodeName, Option<Identity>> {
        let identity = |(id, is_blank)| Identity { id, is_blank, ..Identity::default() };
        what.iter().map(|(who, reported)| (name(who), reported.map(identity))).collect()
    }

    #[test]
    fn a_group_is_initialized_only_when_every_founder_reports_an_empty_log() {
        let blank = |id| Some((id, true));
        let all = reported(&[("a", blank(1)), ("b", blank(2)), ("c", blank(3)), ("d", None)]);
        let logs = BTreeMap::from([(name("a"), 1), (name("b"), 2), (name("c"), 3)]);
        assert_eq!(next_step(&founders(), &all), NextStep::Initialize(logs));
        // The founder that did not reply may hold the only remaining log.
        let two = reported(&[("a", blank(1)), ("b", blank(2)), ("c", None)]);
        assert_eq!(next_step(&founders(), &two), NextStep::Wait(BTreeSet::from([name("c")])));
    }

    #[test]
    fn only_the_first_of_a_majority_of_empty_logs_omits_the_other_founders() {
        let step = |me, logs: &[_]| step_with_majority(&name(me), &founders(), &reported(logs));
        let two = [("a", None), ("b", Some((2, true))), ("c", Some((3, true)))];
        assert_eq!(step("b", &two), NextStep::Initialize([(name("b"), 2), (name("c"), 3)].into()));
        assert_eq!(step("c", &two), NextStep::Readmit);
        assert_eq!(step("b", &two[..2]), NextStep::Readmit);
        assert_eq!(step("b", &[("a", Some((1, false))), two[1], two[2]]), NextStep::Readmit);
    }

    #[test]
    fn the_log_check_continues_while_the_members_are_unknown() {
        let (all, empty) = (founders(), BTreeSet::new());
        assert_eq!(missing(&empty, empty.iter(), &empty), Some(BTreeSet::new()));
        assert_eq!(
            missing(&all, empty.iter(), &[name("a")].into()),
            Some(["b", "c"].map(name).into())
        );
        assert_eq!(missing(&all, all.iter(), &all), None);
    }

    #[test]
    fn a_log_on_any_node_prevents_a_second_initialization() {
        let blank = |id| Some((id, true));
        let moved = [("a", blank(1)), ("b", blank(2)), ("c", blank(3)), ("d", Some((4, false)))];
        assert_eq!(next_step(&founders(), &reported(&moved)), NextStep::Readmit);
        let one = [("a", blank(1)), ("b", Some((2, false))), ("c", None)];
        assert_eq!(next_step(&founders(), &reported(&one)), NextStep::Readmit);
    }
}
