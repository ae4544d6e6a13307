//! Notifies the nodes of this cell of the imported messages that they have missed, and of a takeover.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use purlin_cluster::{Member, MemberCallError, MembersRpc};
use purlin_core::{NodeId, NodeName, WallTime};
use purlin_host::WeakHost;
use purlin_net::{CallError, rpc::ServeError};
use purlin_pubsub::{Pattern, PubSub, PubSubCapability};
use tokio::{sync::Mutex, time::sleep};

use super::topics::{EXPORTER, ORIGIN};
use crate::{known_gateways::KnownGateways, wire};

const REPLY_WITHIN: Duration = Duration::from_secs(1);
const RETRY_EVERY: Duration = Duration::from_secs(1);

/// The notices for one pattern. A member that is cut off or frozen gets its gap when it returns.
#[derive(Debug)]
pub(super) struct Notices {
    rpc: MembersRpc,
    pubsub: PubSub,
    pattern: Pattern,
    gaps: Mutex<Gaps>,
}

#[derive(Debug, Default)]
struct Gaps {
    /// The Unix time in milliseconds of the last gap.
    last_at: u64,
    /// The missed messages that each other member has not confirmed.
    owed: BTreeMap<NodeId, u64>,
}

impl Notices {
    pub(super) fn new(rpc: MembersRpc, pubsub: PubSub, pattern: Pattern) -> Self {
        Self { rpc, pubsub, pattern, gaps: Mutex::default() }
    }

    /// Gives a gap to this cell's subscribers of the pattern. Waits for the reachable nodes.
    pub(super) async fn report_gap(&self, missed: u64) {
        if missed > 0 {
            self.pubsub.report_gap(&self.pattern, missed, EXPORTER);
            self.send_gaps(missed).await;
        }
    }

    /// Sends the gaps that members have not confirmed. Never returns.
    pub(super) async fn repeat_gaps(&self) {
        loop {
            sleep(RETRY_EVERY).await;
            self.send_gaps(0).await;
        }
    }

    /// Adds `missed` to the gap of each member, and sends those of the reachable ones.
    #[purlin_macros::compiled_once]
    async fn send_gaps(&self, missed: u64) {
        let (mut gaps, view) = (self.gaps.lock().await, self.rpc.cluster().view());
        let Gaps { last_at, owed } = &mut *gaps;
        let (before, mut calls) = (std::mem::take(owed), Vec::new());
        for member in view.members.iter().filter(|it| it.id != view.me) {
            // A gateway that has just started may not have known a member that ran during the last gap.
            let unknown = u64::from(member.id.incarnation.0 <= *last_at);
            let count = before.get(&member.id).unwrap_or(&unknown).saturating_add(missed);
            owed.insert(member.id.clone(), count);
            if count > 0 && member.is_reachable() {
                calls.push(async move { self.send_gap(member, count).await.then_some(&member.id) });
            }
        }
        if missed > 0 {
            *last_at = self.rpc.clock().wall().as_millis();
        }
        owed.extend(join_all(calls).await.into_iter().flatten().map(|id| (id.clone(), 0)));
    }

    /// Returns `false` if the gap must be sent again.
    async fn send_gap(&self, member: &Member, missed: u64) -> bool {
        let notice = (self.pattern.as_str().to_owned(), missed);
        match self.rpc.call(member.name(), wire::MISSED, &notice, REPLY_WITHIN).await {
            Ok(()) | Err(MemberCallError::Call(CallError::NoMethod(_))) => true,
            // Such a node still handles a cast.
            Err(MemberCallError::Call(CallError::Draining(_) | CallError::Overloaded(_))) => {
                self.rpc.cast(member.name(), wire::MISSED, &notice, REPLY_WITHIN.into()).is_ok()
            }
            Err(_) => false,
        }
    }

    /// Makes all reachable nodes drop the delayed messages of former active gateways.
    #[purlin_macros::compiled_once]
    pub(super) async fn report_takeover(&self) {
        let (view, now) = (self.rpc.cluster().view(), self.rpc.clock().wall());
        self.pubsub.report_takeover(ORIGIN, view.me.clone(), now);
        let others = view.members.iter().filter(|it| it.is_reachable() && it.id != view.me);
        let (others, at) = (others.map(|it| it.name().clone()).collect(), now.as_millis());
        let replies = self.rpc.call_each(others, wire::TAKEOVER, &at, REPLY_WITHIN).await;
        // A node that drains, is overloaded or was paused drops the call, and still handles a cast.
        for (node, _) in replies.into_iter().filter(|(_, reply)| reply.is_err()) {
            drop(self.rpc.cast(&node, wire::TAKEOVER, &at, REPLY_WITHIN.into()));
        }
    }
}

/// Handles [`wire::MISSED`] and [`wire::TAKEOVER`].
pub(crate) fn serve_notices(
    rpc: &MembersRpc,
    gateways: KnownGateways,
    host: WeakHost,
) -> Result<(), ServeError> {
    let pubsub_for = move |from: &NodeName| -> Option<PubSub> {
        // A new gateway sends its first notices before the catalogue records it.
        let is_allowed = gateways.may_vote(from) || gateways.list().contains(from);
        let host = host.upgrade().filter(|_| is_allowed)?;
        host.get::<PubSubCapability>().ok().cloned()
    };
    let for_gaps = pubsub_for.clone();
    rpc.serve(wire::MISSED, move |context, (pattern, missed)| {
        if let Some((pubsub, pattern)) =
            for_gaps(&context.from.name).zip(Pattern::parse(&pattern).ok())
        {
            pubsub.report_gap(&pattern, missed, EXPORTER);
        }
        std::future::ready(Ok(()))
    })?;
    rpc.serve(wire::TAKEOVER, move |context, at| {
        if let Some(pubsub) = pubsub_for(&context.from.name) {
            pubsub.report_takeover(ORIGIN, context.from.clone(), WallTime::from_millis(at));
        }
        std::future::ready(Ok(()))
    })
}
