//! Keeps the global group from starting empty a second time.
//!
//! Each cell stores which founding it has joined, and that is the group's record. Voters that reach no
//! such cell cannot distinguish a loss from a first start. A cell that connects later does not follow their group.

use std::{collections::BTreeMap, sync::Weak};

use purlin_cluster::MemberCallError;
use purlin_consensus::node::Registrar;
use purlin_core::NodeName;
use purlin_host::BoxFuture;
use purlin_net::{CallError, Method};

use super::{Gateway, WITHIN};

/// Asks a gateway whether its cell has joined a federation.
pub(super) const JOINED: Method<(), bool> = Method::internal("purlin-cells.joined");

/// The gateway owns the federation's Raft service, so a strong reference would be a cycle.
pub(super) struct Hooks(pub(super) Weak<Gateway>);

impl Registrar for Hooks {
    fn record_founding(&self, _: &str, _: &BTreeMap<NodeName, u64>) -> BoxFuture<'static, bool> {
        let gateway = self.0.upgrade();
        Box::pin(async move {
            match gateway {
                Some(gateway) => gateway.may_found().await,
                None => false,
            }
        })
    }
}

impl Gateway {
    pub(super) fn has_joined(&self) -> bool {
        self.state(|state| state.federation != 0).unwrap_or(false)
    }

    /// Whether every reachable gateway confirms that its cell has joined no federation.
    async fn may_found(&self) -> bool {
        // A gateway with a new disk may not have applied the whole log of its cell yet.
        let own = self.group.linearizable(WITHIN, |state| state.federation != 0).await;
        let (Ok(own), Ok(federation)) = (own, self.federation()) else { return false };
        let view = federation.rpc.cluster().view();
        let others = view.members.iter().filter(|it| it.is_reachable() && it.id != view.me);
        let others = others.map(|it| it.name().clone()).collect();
        let (mut joined, mut silent) = (own.value.then(|| view.me.name.clone()), None);
        for (gateway, reply) in federation.rpc.call_each(others, JOINED, &(), WITHIN).await {
            match reply {
                Ok(true) => _ = joined.get_or_insert(gateway),
                Ok(false) | Err(MemberCallError::Call(CallError::NoMethod(_))) => {}
                Err(error) => silent = Some(format!("{gateway}: {error}")),
            }
        }
        let text = match (joined, silent) {
            (None, None) => return true,
            (None, Some(why)) => {
                format!("the global group starts once every running gateway replies: {why}")
            }
            (Some(joined), _) => format!(
                "the voters of the global group have lost their logs, and it does not start empty while \
                 {joined} belongs to it: back the cells up, stop them, and restore them into new cells"
            ),
        };
        self.note("global_unavailable", text);
        false
    }
}
