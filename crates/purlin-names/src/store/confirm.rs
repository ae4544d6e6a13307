//! Waits until this node's writes are visible on other nodes.
//!
//! Acknowledgements of the replica set's log are not enough, because anti-entropy bypasses the log.
//! Instead the caller asks each node whether it has received all of this node's writes up to a
//! sequence number. The node replies once those writes are visible to its readers.

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt as _;
use purlin_cluster::MembersRpc;
use purlin_core::{NodeId, backoff::Backoff, hlc::NodeTag};
use purlin_net::{
    Method,
    rpc::{Rejection, ServeError},
};

use super::RowStore;
use crate::error::SyncError;

/// How long a node waits for another node's writes before it replies `false`.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// With the overlay on, how many more members than needed are asked at a time. This many may stall.
const SPARE_CALLS: usize = 8;

/// Asks whether all writes of an incarnation, up to a sequence number, have been received.
const SEEN: Method<(NodeTag, u64), bool> = Method::internal("dist.seen");

/// The nodes that must confirm a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncTo {
    /// Every other member that can be reached now.
    All,
    /// The given number of other members, whichever confirm first.
    Nodes(usize),
}

pub(crate) fn serve(store: &Arc<RowStore>) -> Result<(), ServeError> {
    let weak = Arc::downgrade(store);
    store.rpc.serve(SEEN, move |context, (incarnation, sequence)| {
        let weak = weak.clone();
        async move {
            let stopped = || Rejection::here("this node has shut down");
            let mut backoff = Backoff::new(Duration::from_micros(250), Duration::from_millis(10));
            let mut waited = Duration::ZERO;
            loop {
                let store = weak.upgrade().ok_or_else(stopped)?;
                if store.rows.seen(incarnation) >= sequence {
                    store.follower.barrier().await;
                    return Ok(true);
                }
                let late = context.deadline.is_some_and(|it| it.is_past(store.clock.now()));
                if late || waited >= WAIT_MAX {
                    return Ok(false);
                }
                drop(store);
                let pause = backoff.advance();
                tokio::time::sleep(pause).await;
                waited += pause;
            }
        }
    })
}

impl RowStore {
    pub(crate) async fn sync_to(
        &self,
        to: SyncTo,
        within: Duration,
    ) -> Result<Vec<NodeId>, SyncError> {
        let wanted_writes = (NodeTag::of(&self.me), self.rows.written());
        let overlay = self.cluster.overlay();
        let reachable = overlay.view.members.iter().filter(|member| member.is_reachable());
        let mut others: Vec<NodeId> = reachable.map(|member| member.id.clone()).collect();
        others.retain(|node| *node != self.me);
        // Neighbours receive the writes first.
        others.sort_by_key(|node| overlay.neighbours.binary_search(node).is_err());
        let wanted = match to {
            SyncTo::All => others.len(),
            SyncTo::Nodes(nodes) => nodes,
        };
        let at_once = match overlay.is_on() {
            true => wanted.saturating_add(SPARE_CALLS),
            false => MembersRpc::CALLS_IN_FLIGHT_MAX,
        };
        let ask = move |node: NodeId, within: Duration| async move {
            self.rpc.call(&node.name, SEEN, &wanted_writes, within).await
        };
        let mut calls = self.rpc.fan_out(others, at_once, within, ask);
        let mut confirmed = Vec::new();
        let all = async {
            while confirmed.len() < wanted {
                match calls.next().await {
                    Some((node, Ok(true))) => confirmed.push(node),
                    Some(_) => {}
                    None => break,
                }
            }
        };
        // Each call has its own deadline; this one bounds a call that is not even sent.
        tokio::time::timeout(within, all).await.ok();
        if confirmed.len() >= wanted { Ok(confirmed) } else { Err(SyncError { confirmed, wanted }) }
    }
}
