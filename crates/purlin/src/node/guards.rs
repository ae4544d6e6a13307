//! A node's guards, their state on all members, and cluster-wide rate limits.

mod shares;
mod users;

use std::{
    future::ready,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_cluster::{MemberCallError, MembersRpc, swim::State};
use purlin_core::NodeName;
use purlin_guard::{GuardSnapshot, Guards, RateUsage};
use purlin_host::node::Stage;
use purlin_net::rpc::{CallError, Method};
use tokio::time::{Instant, sleep};

use self::{
    shares::{Usage, next_share},
    users::RateUsers,
};
use super::{Inner, Node};

const SNAPSHOTS: Method<(), Vec<GuardSnapshot>> = Method::internal("purlin.guard.snapshots");
/// Returns the name, share and demand of each cluster-wide rate limit.
const RATES: Method<(), Vec<(String, f64, f64)>> = Method::internal("purlin.guard.rates");

/// The pause between two divisions of the rates, and the timeout of their queries.
const ROUND: Duration = Duration::from_secs(1);

impl Node {
    /// Level 0: the named guards of this node. Guarantee: local, except for
    /// [cluster-wide rates](purlin_guard::Rate::cluster_wide).
    #[must_use]
    pub fn guards(&self) -> &Guards {
        self.processes().guards()
    }

    /// Returns the guards of every member that has not left, sorted by member name. A member that
    /// is down, does not reply `within` or runs release 0.1.0 has an error instead.
    pub async fn guards_of_members(
        &self,
        within: Duration,
    ) -> Vec<(NodeName, Result<Vec<GuardSnapshot>, MemberCallError>)> {
        let (rpc, me) = (self.rpc(), &self.id().name);
        let mut all = rpc.call_each(other_members(rpc), SNAPSHOTS, &(), within).await;
        let at = all.partition_point(|(name, _)| name < me);
        all.insert(at, (me.clone(), Ok(self.guards().snapshots())));
        all
    }
}

/// One cluster-wide rate limit in the last round.
struct Measured {
    guard: String,
    requested: u64,
    usage: Usage,
}

/// Serves the queries of other members. The task that divides rates starts only with the first
/// cluster-wide rate limit.
pub(super) fn start(node: &Node) {
    const UNUSED: &str = "a starting node serves no method of guards";
    let guards = node.guards().clone();
    node.rpc().serve(SNAPSHOTS, move |_, ()| ready(Ok(guards.snapshots()))).expect(UNUSED);

    let last_round = Arc::<Mutex<Vec<Measured>>>::default();
    let served = Arc::clone(&last_round);
    let row = |it: &Measured| (it.guard.clone(), it.usage.share, it.usage.demand);
    let users = Arc::<Mutex<RateUsers>>::default();
    let callers = Arc::clone(&users);
    node.rpc()
        .serve(RATES, move |context, ()| {
            callers.lock().record_query(context.from);
            ready(Ok(served.lock().iter().map(row).collect()))
        })
        .expect(UNUSED);

    let weak = Arc::downgrade(&node.inner);
    let mut task = Some(divide_rates(Weak::clone(&weak), last_round, users));
    node.guards().on_cluster_rate(Box::new(move |guard| {
        let Some(inner) = weak.upgrade() else { return };
        guard.set_rate_share(1.0 / (other_members(&inner.rpc).len() + 1) as f64);
        if let Some(task) = task.take() {
            inner.runtime.spawn(task);
        }
    }));
}

/// Adjusts this node's shares once per round, until the node stops or is dropped.
async fn divide_rates(
    node: Weak<Inner>,
    last_round: Arc<Mutex<Vec<Measured>>>,
    users: Arc<Mutex<RateUsers>>,
) {
    let mut measured_at = Instant::now();
    loop {
        sleep(ROUND).await;
        let running = node.upgrade().filter(|inner| inner.host.stage() != Stage::Stopped);
        let Some((rpc, guards)) =
            running.map(|inner| (inner.rpc.clone(), inner.host.processes().guards().clone()))
        else {
            return;
        };
        let overlay = rpc.cluster().overlay();
        let view = &overlay.view;
        let others = view.members.iter().filter(|it| it.id != view.me).map(|it| (&it.id, it.state));
        let names = users.lock().start_round(others.collect(), overlay.is_on());
        let replies = rpc.call_each(names, RATES, &(), ROUND).await;
        for (name, reply) in &replies {
            if let (Some(member), Ok(rates)) = (view.get(name), reply) {
                users.lock().record_reply(&member.id, !rates.is_empty());
            }
        }
        let replies: Vec<_> = replies.into_iter().map(|(_, reply)| reply).collect();
        // Release 0.1.0 lacks the method, and uses no part of any rate.
        let unreachable = replies
            .iter()
            .filter(|reply| {
                !matches!(reply, Ok(_) | Err(MemberCallError::Call(CallError::NoMethod(_))))
            })
            .count();
        let seconds = std::mem::replace(&mut measured_at, Instant::now()).elapsed().as_secs_f64();
        let mut last_round = last_round.lock();
        let previous = std::mem::take(&mut *last_round);
        for guard in guards.all() {
            let Some(RateUsage { per_second, share, requested, .. }) = guard.cluster_rate() else {
                continue;
            };
            let before =
                previous.iter().find(|it| it.guard == guard.name()).map_or(0, |it| it.requested);
            let demand = requested.saturating_sub(before) as f64 / seconds / per_second;
            let rows = replies.iter().flatten().flatten().filter(|(name, ..)| name == guard.name());
            let others: Vec<_> =
                rows.map(|&(_, share, demand)| Usage::new(share, demand)).collect();
            let mut usage = Usage::new(share, demand);
            usage.share = next_share(usage, &others, unreachable);
            guard.set_rate_share(usage.share);
            last_round.push(Measured { guard: guard.name().to_owned(), requested, usage });
        }
    }
}

/// Returns the other members that have not left. A member that is down may only be partitioned.
fn other_members(rpc: &MembersRpc) -> Vec<NodeName> {
    let view = rpc.cluster().view();
    let others = view.members.iter().filter(|it| it.state != State::Left && it.id != view.me);
    others.map(|member| member.name().clone()).collect()
}
