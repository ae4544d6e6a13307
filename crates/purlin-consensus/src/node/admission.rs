//! Brings a node's log into its group, by initializing the group or by requesting admission.
//!
//! `engine::identity` explains why a static configuration is not enough.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Weak,
    time::Duration,
};

use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use purlin_core::NodeName;
use purlin_net::rpc::{RawRequest, Rejection};
use tokio::{task::AbortHandle, time::Instant};

use super::{Inner, ManageError, Raft, orders::Order, revival::Before};
use crate::engine::{Engine, Identity};

/// Timeout for asking another node to describe its log.
const IDENTIFY_WITHIN: Duration = Duration::from_secs(1);
/// Initial and maximum backoff between attempts.
const PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));
/// Maximum backoff after the group has refused admission, because each attempt wakes a quiet group.
/// A node that is added notices immediately.
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long all nodes but the first founder wait for a leader before requesting admission.
const PATIENCE: Duration = Duration::from_millis(500);
/// How long to keep asking the others about this log, with `COMPARE_PAUSE` between rounds.
const COMPARE_FOR: Duration = Duration::from_secs(10);
const COMPARE_PAUSE: Duration = Duration::from_millis(50);
/// Timeout of an admission request. It is then sent to the current leader, which may have changed.
/// A snapshot transfer in progress continues.
const ADMIT_WITHIN: Duration = Duration::from_secs(5);

/// The first founder's next step, based on the other nodes' replies.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// All logs are empty, so initialize the group with these voters.
    Begin(BTreeMap<NodeName, u64>),
    /// These founders have not replied yet.
    Wait(BTreeSet<NodeName>),
    /// A node has a non-empty log, so the group exists and this log must request admission.
    Return,
}

/// Decides the next step. `said` holds the reply of each queried node, founder or not.
fn judge(founders: &BTreeSet<NodeName>, said: &BTreeMap<NodeName, Option<Identity>>) -> Verdict {
    if said.values().flatten().any(|identity| !identity.is_blank) {
        return Verdict::Return;
    }
    let id = |name: &NodeName| Some((name.clone(), said.get(name).copied().flatten()?.id));
    let logs: BTreeMap<NodeName, u64> = founders.iter().filter_map(id).collect();
    match logs.len() == founders.len() {
        true => Verdict::Begin(logs),
        false => Verdict::Wait(
            founders.iter().filter(|name| !logs.contains_key(*name)).cloned().collect(),
        ),
    }
}

/// Returns the members and founders that have not replied, or `None` if all have. Never returns
/// `None` while `members` is empty, because a newly opened log briefly lists no members.
fn silent<'a>(
    members: &'a BTreeSet<NodeName>,
    founders: impl Iterator<Item = &'a NodeName>,
    heard: &BTreeSet<NodeName>,
) -> Option<BTreeSet<NodeName>> {
    let names = members.iter().chain(founders).filter(|name| !heard.contains(*name));
    let names: BTreeSet<NodeName> = names.cloned().collect();
    (members.is_empty() || !names.is_empty()).then_some(names)
}

/// Handle to the admission task, which ends once the group has admitted this log.
pub(super) struct Admission(AbortHandle);

impl Admission {
    /// `founders` holds the group's initial voters, if this node is one of them.
    pub(super) fn start(
        of: Weak<Inner>,
        group: String,
        engine: Engine,
        founders: Option<BTreeSet<NodeName>>,
    ) -> Self {
        let task = Task { of, group, engine, founders };
        Self(tokio::spawn(task.run()).abort_handle())
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct Task {
    of: Weak<Inner>,
    group: String,
    engine: Engine,
    founders: Option<BTreeSet<NodeName>>,
}

impl Task {
    async fn run(self) {
        tokio::join!(self.disown(), self.compare(), self.come_in());
    }

    /// Renumbers the log if it belongs to another member, after a disk copy or a rename of the
    /// node.
    async fn disown(&self) {
        let mut changes = self.engine.leaderships();
        // Wait until the log is loaded and lists members. A new log has none yet.
        while changes.now().voters.is_empty() {
            if !changes.changed().await {
                return;
            }
        }
        if self.engine.is_anothers() {
            self.renumber("this disk holds the log of another member");
        }
    }

    async fn come_in(&self) {
        let first = self.founders.as_ref().and_then(BTreeSet::first);
        let begins = first == Some(self.engine.me());
        let mut pause = PAUSE.0;
        let mut told = None;
        if !begins {
            self.pause(PATIENCE).await;
        }
        while !self.engine.is_admitted() && !self.engine.is_given_up() {
            let verdict = match &self.founders {
                Some(founders) if begins && self.engine.is_new() => {
                    let Some(raft) = self.of.upgrade().map(Raft) else { return };
                    judge(founders, &raft.ask_all(&self.engine, founders, IDENTIFY_WITHIN).await)
                }
                _ => Verdict::Return,
            };
            let mut most = PAUSE.1;
            match &verdict {
                // Fails only if the group has stopped. This task then ends with the node.
                Verdict::Begin(logs) => drop(self.engine.begin(logs).await),
                Verdict::Wait(silent) if told.as_ref() != Some(silent) => {
                    let group = &self.group;
                    tracing::info!(group, ?silent, "the group begins when all founders are there");
                    told = Some(silent.clone());
                }
                Verdict::Wait(_) => {}
                Verdict::Return => {
                    if self.is_refused().await {
                        most = REFUSED_PAUSE_MAX;
                    }
                }
            }
            self.pause(pause).await;
            pause = (pause * 2).min(most);
        }
    }

    /// Asks the other members whether this log has lost acknowledged entries, and renumbers it if
    /// so. A restarted member abstains for one election timeout. Members that have not replied by
    /// then are still asked until `COMPARE_FOR` elapses.
    async fn compare(&self) {
        if self.engine.is_blank() {
            return;
        }
        let until = Instant::now() + COMPARE_FOR;
        let mut heard = BTreeSet::from([self.engine.me().clone()]);
        while Instant::now() < until {
            let standing = self.engine.standing();
            let members = &standing.voters | &standing.learners;
            let founders = self.founders.iter().flatten();
            let Some(names) = silent(&members, founders, &heard) else { return };
            let ask = async |name: NodeName| {
                let said = self.engine.identify(&name, IDENTIFY_WITHIN).await;
                (name, said)
            };
            let mut said: FuturesUnordered<_> = names.into_iter().map(ask).collect();
            while let Some((name, said)) = said.next().await {
                let Some(said) = said else { continue };
                heard.insert(name);
                if self.engine.is_behind_itself(said.knows) {
                    return self.renumber(
                        "this disk holds less of the group's log than this node has confirmed",
                    );
                }
            }
            tokio::time::sleep(COMPARE_PAUSE).await;
        }
    }

    fn renumber(&self, why: &str) {
        let (group, id) = (&self.group, self.engine.group());
        tracing::warn!(group, "{why}: it comes back as a new member");
        let Some(raft) = self.of.upgrade().map(Raft) else { return };
        // Spawned separately, because reopening the group aborts this task.
        tokio::spawn(async move {
            if let Err(error) = raft.reopen(id, Before::Renumbered).await {
                tracing::error!(group = id, %error, "the group has stopped here until the node is restarted");
            }
        });
    }

    /// Waits for `most`, or until the leader or the membership changes.
    async fn pause(&self, most: Duration) {
        let mut changes = self.engine.leaderships();
        changes.now();
        let heard = async {
            if !changes.changed().await {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = heard => {}
            () = tokio::time::sleep(most) => {}
        }
    }

    /// Requests admission. Returns whether the group refused, so that an operator must add this
    /// node.
    async fn is_refused(&self) -> bool {
        let Some(inner) = self.of.upgrade() else { return false };
        let order = Order::Return { name: self.engine.me().clone(), log: self.engine.id() };
        let asked = Raft(inner).manage(&self.group, order, ADMIT_WITHIN).await;
        match asked {
            Ok(()) => false,
            Err(ManageError::Refused(why)) => {
                tracing::debug!(group = self.group, why, "the group does not take this log in");
                true
            }
            Err(error) => {
                tracing::debug!(group = self.group, %error, "nobody lets this log in yet");
                false
            }
        }
    }
}

impl Raft {
    /// Asks `names` and all other alive nodes to describe their logs, because the group may have
    /// moved to other members.
    pub(super) async fn ask_all(
        &self,
        engine: &Engine,
        names: &BTreeSet<NodeName>,
        within: Duration,
    ) -> BTreeMap<NodeName, Option<Identity>> {
        let mut names = names.clone();
        names.extend(self.0.cluster.view().alive().map(|member| member.name().clone()));
        let ask = async |name: NodeName| {
            let said = engine.identify(&name, within).await;
            (name, said)
        };
        join_all(names.into_iter().map(ask)).await.into_iter().collect()
    }
}

/// Handles an invitation: opens a log for `group`, because its leader is about to add this node.
pub(super) fn accept(raft: Raft, group: u64, mut request: RawRequest<'_, '_>) {
    let Some(responder) = request.responder.take() else { return };
    tokio::spawn(async move {
        match raft.reopen(group, Before::Nothing).await {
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
        NodeName::parse(text).expect("a plain name")
    }

    fn founders() -> BTreeSet<NodeName> {
        ["a", "b", "c"].into_iter().map(name).collect()
    }

    fn said(what: &[(&str, Option<(u64, bool)>)]) -> BTreeMap<NodeName, Option<Identity>> {
        let identity = |(id, is_blank)| Identity { id, is_blank, ..Identity::default() };
        what.iter().map(|(who, said)| (name(who), said.map(identity))).collect()
    }

    #[test]
    fn a_group_begins_only_when_every_founder_says_that_it_has_no_log() {
        let blank = |id| Some((id, true));
        let all = said(&[("a", blank(1)), ("b", blank(2)), ("c", blank(3)), ("d", None)]);
        let logs = BTreeMap::from([(name("a"), 1), (name("b"), 2), (name("c"), 3)]);
        assert_eq!(judge(&founders(), &all), Verdict::Begin(logs));
        // The founder that did not reply may hold the only remaining log.
        let two = said(&[("a", blank(1)), ("b", blank(2)), ("c", None)]);
        assert_eq!(judge(&founders(), &two), Verdict::Wait(BTreeSet::from([name("c")])));
    }

    #[test]
    fn a_log_is_compared_although_its_members_are_not_known_yet() {
        let (all, nobody) = (founders(), BTreeSet::new());
        assert_eq!(silent(&nobody, nobody.iter(), &nobody), Some(BTreeSet::new()));
        assert_eq!(
            silent(&all, nobody.iter(), &[name("a")].into()),
            Some(["b", "c"].map(name).into())
        );
        assert_eq!(silent(&all, all.iter(), &all), None);
    }

    #[test]
    fn who_is_no_founder_and_has_a_log_keeps_founders_without_one_from_beginning_anew() {
        let blank = |id| Some((id, true));
        let moved = [("a", blank(1)), ("b", blank(2)), ("c", blank(3)), ("d", Some((4, false)))];
        assert_eq!(judge(&founders(), &said(&moved)), Verdict::Return);
        let one = [("a", blank(1)), ("b", Some((2, false))), ("c", None)];
        assert_eq!(judge(&founders(), &said(&one)), Verdict::Return);
    }
}
