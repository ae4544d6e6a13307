//! Compares this node's state of each group with that of the other members.
//!
//! A group's leader appends a marker once in each `raft.scrub_every`, and every member hashes its state at
//! that entry. Each member judges only itself, so the alarm names the node that needs a new copy.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_cluster::MembersRpc;
use purlin_consensus::{Raft, Role, node::Digest};
use purlin_core::NodeName;
use purlin_host::Alarm;
use purlin_net::rpc::{Method, Rejection, ServeError};
use tokio::time::{Instant, sleep, timeout};

pub(crate) const DIGEST_METHOD: &str = "purlin-catalogue.digest";
/// The request names a group. The reply has the node's release, and its last digest.
const DIGEST: Method<String, (String, Option<Digest>)> = Method::internal(DIGEST_METHOD);
/// Two releases may encode one state differently.
const RELEASE: &str = env!("CARGO_PKG_VERSION");
const REPLY_WITHIN: Duration = Duration::from_secs(2);
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The rounds for which a member waits for the digests of the others.
const ROUNDS_MAX: u32 = 60;

/// What this node knows about the digests of one group.
#[derive(Debug)]
struct Comparison {
    /// When the next marker is due.
    due: Instant,
    own: Option<Digest>,
    /// The hash of the state of each member that has replied.
    states: BTreeMap<NodeName, u64>,
    rounds: u32,
}

impl Comparison {
    /// Returns the members that differ, unless this node's state is that of most members.
    fn opponents(&self) -> Option<Vec<&str>> {
        let own = self.own?.state;
        let differing = self.states.iter().filter(|(_, state)| **state != own);
        let differing = Vec::from_iter(differing.map(|(node, _)| node.as_str()));
        (2 * differing.len() > self.states.len()).then_some(differing)
    }

    /// Whether most members have one state, and this node has another.
    fn is_outvoted(&self) -> bool {
        let count = |state| self.states.values().filter(|it| **it == state).count();
        let mut others =
            self.states.values().filter(|it| Some(**it) != self.own.map(|own| own.state));
        others.any(|state| 2 * count(*state) > self.states.len() + 1)
    }
}

/// Compares the groups of one Raft service. A gateway has a second one for the global group.
#[derive(Debug)]
pub struct Digests {
    raft: Raft,
    rpc: MembersRpc,
    pub(super) period: Duration,
    diverged: Mutex<Vec<Divergence>>,
}

/// A group in which this node's state differs.
#[derive(Debug)]
struct Divergence {
    group: String,
    index: u64,
    /// The members with another state.
    others: String,
    is_outvoted: bool,
}

impl Digests {
    /// Begins to answer the other members.
    pub(super) fn serve(
        raft: &Raft,
        rpc: &MembersRpc,
        period: Duration,
    ) -> Result<Arc<Self>, ServeError> {
        let digests = Arc::new(Self {
            raft: raft.clone(),
            rpc: rpc.clone(),
            period,
            diverged: Mutex::default(),
        });
        // It owns the handlers' table, so a strong reference would be a cycle.
        let weak = Arc::downgrade(&digests);
        rpc.serve(DIGEST, move |_, group| {
            let reply = weak.upgrade().map(|it| (RELEASE.to_owned(), it.raft.last_digest(&group)));
            std::future::ready(reply.ok_or_else(|| Rejection::new("the node stopped")))
        })?;
        Ok(digests)
    }

    /// Compares each group once in each period. Never returns.
    #[purlin_macros::compiled_once]
    pub async fn compare(&self) {
        let period = self.period;
        // A node that restarts more often than the period must still take part.
        let (raft, first_after) = (&self.raft, period / 24);
        let mut all = BTreeMap::<String, Comparison>::new();
        loop {
            sleep(first_after.clamp(PAUSE_MIN, PAUSE_MAX)).await;
            let (mut before, mut diverged) = (std::mem::take(&mut all), Vec::new());
            for group in raft.compared_groups() {
                let due = Instant::now() + first_after;
                let mut it = before.remove(&group).unwrap_or(Comparison {
                    due,
                    own: None,
                    states: BTreeMap::new(),
                    rounds: 0,
                });
                raft.finish_digest(&group).await;
                let own = raft.last_digest(&group);
                if own != it.own {
                    let due = if own.is_some() { Instant::now() + period } else { it.due };
                    it = Comparison { due, own, states: BTreeMap::new(), rounds: 0 };
                }
                Box::pin(self.ask_members(&group, &mut it)).await;
                if let Some((own, others)) = own.zip(it.opponents()) {
                    let (index, others, is_outvoted) =
                        (own.marker.0, others.join(", "), it.is_outvoted());
                    diverged.push(Divergence { group: group.clone(), index, others, is_outvoted });
                }
                all.insert(group, it);
            }
            *self.diverged.lock() = diverged;
            // One group in each round, because a member keeps a view of the rows until it has hashed them.
            let leads =
                |group: &str| raft.status_of(group).is_some_and(|it| it.role == Role::Leader);
            let due = all.iter_mut().filter(|(group, it)| it.due <= Instant::now() && leads(group));
            if let Some((group, it)) = due.min_by_key(|(_, it)| it.due) {
                it.due = Instant::now() + first_after;
                drop(timeout(REPLY_WITHIN, raft.propose_digest(group)).await);
            }
        }
    }

    /// Asks the members whose digest is not known yet.
    async fn ask_members(&self, group: &str, it: &mut Comparison) {
        let Some(own) = it.own.filter(|_| it.rounds < ROUNDS_MAX) else { return };
        let Some(status) = self.raft.status_of(group) else { return };
        let mut members = Vec::from_iter(status.voters.into_iter().chain(status.learners));
        members.retain(|node| {
            *node != self.rpc.cluster().node().name && !it.states.contains_key(node)
        });
        it.rounds = if members.is_empty() { ROUNDS_MAX } else { it.rounds + 1 };
        for (node, reply) in
            self.rpc.call_each(members, DIGEST, &group.to_owned(), REPLY_WITHIN).await
        {
            if let Ok((release, Some(other))) = reply
                && (release.as_str(), other.marker) == (RELEASE, own.marker)
            {
                it.states.insert(node, other.state);
            }
        }
    }

    /// Whether most members of `group` have one state, and this node has another.
    pub(super) fn is_outvoted(&self, group: &str) -> bool {
        self.diverged.lock().iter().any(|it| it.is_outvoted && it.group == group)
    }

    /// Returns an error for each group in which this node's state differs.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        let alarm = |Divergence { group, index, others, .. }: &Divergence| {
            let text = format!(
                "this node's state of group {group} differs from that of {others} at entry {index}, so its \
                 reads may be wrong: keep a copy of its data directory, and replace its disk"
            );
            Alarm::error("diverged", text)
        };
        self.diverged.lock().iter().take(purlin_host::measure::ITEMS_MAX).map(alarm).collect()
    }
}
