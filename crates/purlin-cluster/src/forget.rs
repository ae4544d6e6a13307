//! Removes a down member from the views of all members before `forget_down_after` has passed.

use purlin_core::{NodeId, NodeName};
use purlin_net::{Method, Rejection, Rpc};
use tokio::sync::{mpsc, oneshot};

use crate::{cluster::Stopped, driver::Command, swim::State};

/// Removes a member on the callee. The reply is `false` if the member is alive or suspect there.
pub(crate) const FORGET: Method<NodeId, bool> = Method::internal("cluster.forget");

/// The result of [`MembersRpc::forget`](crate::MembersRpc::forget).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForgetReport {
    /// The incarnation that was removed.
    pub node: NodeId,
    /// The members that no longer list it, including this node, sorted by name.
    pub confirmed: Vec<NodeName>,
    /// The members that may still list it, each with the reason. Repeat the operation on one of
    /// them.
    pub unconfirmed: Vec<(NodeName, String)>,
}

/// Why a member was not removed. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ForgetError {
    /// This node lists no member with this name.
    #[error("no member is named {0}")]
    NoMember(NodeName),
    /// The member is alive or suspect, or is this node.
    #[error("member {name} is {state}, not down: drain or stop it first")]
    NotDown {
        /// The member's name.
        name: NodeName,
        /// The member's state in this node's view.
        state: State,
    },
    /// This node's membership has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

purlin_core::outcomes!(ForgetError {
    NoMember | NotDown | Stopped => NotDone, GiveUp;
});

/// Serves [`FORGET`] for the other members.
pub(crate) fn serve(rpc: &Rpc, commands: mpsc::WeakSender<Command>) {
    let served = rpc.serve(FORGET, move |_context, node| {
        let removed = remove_locally(commands.clone(), node);
        async move { removed.await.map_err(|stopped| Rejection::here(stopped.to_string())) }
    });
    if let Err(error) = served {
        tracing::debug!(%error, "kept the existing handler");
    }
}

/// Removes `node` from this node's view. Returns `false` if it is alive or suspect.
pub(crate) async fn remove_locally(
    commands: mpsc::WeakSender<Command>,
    node: NodeId,
) -> Result<bool, Stopped> {
    let (done, is_removed) = oneshot::channel();
    let commands = commands.upgrade().ok_or(Stopped)?;
    commands.send(Command::Forget(node, done)).await.map_err(|_closed| Stopped)?;
    is_removed.await.map_err(|_closed| Stopped)
}
