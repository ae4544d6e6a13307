//! Decides whether the durable sets need a node to keep running.
//!
//! They need it while another member is still copying one, while no other member can store them, and while no
//! neighbour has its own writes, as just after a partition. A node that is down cannot be asked, and must be
//! replaceable, so it is not needed.

use std::time::Duration;

use purlin_cluster::{MemberCallError, MembersRpc, State};
use purlin_core::NodeName;
use purlin_host::{BoxError, Host};
use purlin_net::rpc::{CallError, Method};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{
    ReplicaCapability, ReplicaSets,
    copying::{CHECK_EVERY, GREETED_WITHIN},
};
use crate::sync::Delivery;

pub(super) const METHOD: &str = "purlin-replica.need";
/// The request names the node that is to stop. Earlier releases reject it.
const NEED: Method<NodeName, Reply> = Method::internal(METHOD);
/// Above [`GREETED_WITHIN`], and below the time for an objection to a drain.
const REPLY_WITHIN: Duration = Duration::from_secs(3);

/// The receiver's reason against the stop, and whether it stores its changes.
type Reply = (Option<String>, Storage);

/// Whether a member stores the durable sets. The least value among the other members decides about a stop.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Storage {
    Works,
    Fails(String),
    /// The member has no data directory, or has not replied.
    #[default]
    Absent,
}

impl Storage {
    fn of(host: &Host) -> Self {
        match ReplicaSets::unsaved(host) {
            Some(why) => Self::Fails(why),
            None if host.data_dir().is_ok() => Self::Works,
            None => Self::Absent,
        }
    }
}

pub(super) fn serve(host: &Host) -> Result<(), BoxError> {
    let (weak, Ok(rpc)) = (host.downgrade(), host.rpc()) else { return Ok(()) };
    Ok(rpc.serve(NEED, move |_, node| {
        let host = weak.upgrade();
        async move {
            let Some(host) = host else { return Ok(Reply::default()) };
            Ok((own_reason(&host, &node).await, Storage::of(&host)))
        }
    })?)
}

impl ReplicaSets {
    /// Explains why the durable sets need `node` to keep running.
    #[doc(hidden)]
    pub async fn need(host: &Host, node: &NodeName) -> Option<String> {
        let (rpc, me) = (host.rpc().ok()?, &host.id().name);
        let view = rpc.cluster().view();
        let others = view.alive().map(|it| it.name()).filter(|it| *it != node && *it != me);
        let (replies, own, its) = tokio::join!(
            rpc.call_each(others.cloned().collect(), NEED, node, REPLY_WITHIN),
            own_reason(host, node),
            async { ask_stopping(host, rpc, Some(node).filter(|it| *it != me)?).await }
        );
        let (reasons, mut storage): (Vec<_>, Vec<_>) =
            replies.into_iter().map(|(_, reply)| reply.unwrap_or_default()).unzip();
        storage.extend((me != node).then(|| Storage::of(host)));
        let unsaved = match storage.into_iter().min() {
            Some(Storage::Fails(why)) => {
                Some(format!("{why}, and {node} may have the only stored copy"))
            }
            _ => None,
        };
        reasons.into_iter().chain([own, its]).flatten().min().or(unsaved)
    }
}

/// Asks `node` about its own stop, for as long as it is listed as alive.
async fn ask_stopping(host: &Host, rpc: &MembersRpc, node: &NodeName) -> Option<String> {
    let until = host.clock().now() + REPLY_WITHIN;
    loop {
        let view = rpc.cluster().view();
        view.get(node).filter(|it| it.state == State::Alive && !it.meta.draining)?;
        if host.clock().now() >= until {
            return Some(format!(
                "{node} is alive, but has not said whether others have its replicated writes: ask another node"
            ));
        }
        match rpc.call(node, NEED, node, REPLY_WITHIN).await {
            Ok((reason, _)) => return reason,
            Err(MemberCallError::Call(CallError::NoMethod(_))) => return None,
            Err(_) => sleep(CHECK_EVERY).await,
        }
    }
}

async fn own_reason(host: &Host, node: &NodeName) -> Option<String> {
    let me = &host.id().name;
    Some(match me == node {
        true => format!(
            "no other node is known to have the writes of {me} to the replicated data `{}`: wait, or see \
             `purlin state lag`",
            undelivered_set(host).await?
        ),
        false => format!(
            "{me} is still copying the replicated data `{}`, which {node} may have to supply: wait until {me} is ready",
            ReplicaSets::incomplete_set(host).await?
        ),
    })
}

/// Waits briefly for the delivery of this node's writes, and returns the name of a set that still lacks it.
async fn undelivered_set(host: &Host) -> Option<&'static str> {
    let (cluster, transport) = (host.cluster().ok()?, host.transport().ok()?);
    let started = host.started::<ReplicaCapability>()?.started.lock().clone();
    let durable = started.iter().filter(|(set, _)| set.is_durable());
    let mut sets =
        Vec::from_iter(durable.map(|(set, _)| (set.status().name, set.watch_delivery())));
    let until = host.clock().now() + GREETED_WITHIN;
    let alive_before = Vec::from_iter(cluster.view().alive().map(|it| it.name().clone()));
    loop {
        let (view, is_late) = (cluster.view(), host.clock().now() >= until);
        // After a partition, a member is alive again before its connection is back.
        let misses_member =
            view.alive().any(|it| transport.peer(&it.id).is_some_and(|peer| peer.is_down()));
        // A partition that has just begun takes the neighbours away during this wait.
        let mut members = alive_before.iter().filter_map(|name| view.get(name));
        let misses_member =
            misses_member || members.any(|it| matches!(it.state, State::Suspect | State::Down));
        sets.retain(|(_, delivery)| match delivery() {
            Delivery::Done => false,
            Delivery::Behind => true,
            Delivery::Greeting => misses_member || !is_late,
            Delivery::Alone => misses_member,
        });
        if is_late || sets.is_empty() {
            return sets.first().map(|(name, _)| *name);
        }
        sleep(CHECK_EVERY).await;
    }
}
