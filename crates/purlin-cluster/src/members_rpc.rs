//! Remote calls between members, addressed by name or by selector.
//!
//! [`Rpc`] calls transport peers. This module calls members and checks their state first. A call to
//! a member that is down or has left fails immediately with the outcome not done, without network
//! traffic.

use std::{fmt, future::Future, sync::Arc, time::Duration};

use futures_util::StreamExt as _;
use purlin_core::{Clock, NodeId, NodeName};
use purlin_net::{
    Peer, SendError, Transport,
    rpc::{CallError, CallOptions, Method, Rejection, Rpc, RpcContext, ServeError},
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    cluster::Cluster,
    drain::Intake,
    forget::{self, FORGET, ForgetError, ForgetReport},
    swim::State,
    view::{Member, Selector},
};

/// Why a call to a member has no reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MemberCallError {
    /// No member has this name. Nothing was sent.
    #[error("no member is named {0}")]
    NoMember(NodeName),
    /// The member is down or has left. Nothing was sent.
    #[error("member {node} is {state}")]
    Gone {
        /// The member that was called.
        node: NodeId,
        /// `Down` or `Left`.
        state: State,
    },
    /// The name refers to this node; call the function directly. Nothing was sent.
    #[error("{0} is this node")]
    Myself(NodeName),
    /// The call itself ended without a reply.
    #[error(transparent)]
    Call(#[from] CallError),
}

purlin_core::outcomes!(MemberCallError {
    NoMember | Gone => NotDone, RetryElsewhere(None);
    Myself => NotDone, GiveUp;
    Call(error) => error.outcome(), error.advice();
});

impl From<SendError> for MemberCallError {
    fn from(error: SendError) -> Self {
        Self::Call(CallError::NotSent(error))
    }
}

/// Remote calls between the members of a cluster. Cheap to clone.
#[derive(Clone)]
pub struct MembersRpc {
    cluster: Cluster,
    transport: Transport,
    rpc: Rpc,
}

impl fmt::Debug for MembersRpc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "calls between members, seen by {}", self.cluster.node())
    }
}

impl MembersRpc {
    /// Creates a handle that calls the members of `cluster` through `rpc`. Both must use
    /// `transport`. From now on, a drain of this node refuses new incoming calls and waits for the
    /// accepted ones.
    ///
    /// Make it once per node and clone it.
    #[must_use]
    pub fn new(cluster: Cluster, transport: Transport, rpc: Rpc) -> Self {
        cluster.add_intake(Arc::new(Calls(rpc.clone())));
        forget::serve(&rpc, cluster.commands());
        Self { cluster, transport, rpc }
    }

    /// The transport that carries the calls.
    #[must_use]
    pub fn transport(&self) -> &Transport {
        &self.transport
    }

    /// The underlying `Rpc`, which addresses peers instead of members.
    #[must_use]
    pub fn rpc(&self) -> &Rpc {
        &self.rpc
    }

    /// The cluster whose members are called.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The clock of this node.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        self.transport.clock()
    }

    /// Answers calls of `method` with `handler`; see [`Rpc::serve`].
    ///
    /// # Errors
    /// [`ServeError`] when the name is served already.
    pub fn serve<Q, R, F, Fut>(&self, method: Method<Q, R>, handler: F) -> Result<(), ServeError>
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        F: Fn(RpcContext, Q) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<R, Rejection>> + Send + 'static,
    {
        self.rpc.serve(method, handler)
    }

    /// The connection to the member called `name`, if it may be called now.
    ///
    /// # Errors
    /// [`MemberCallError`]; nothing was sent.
    pub fn peer(&self, name: &NodeName) -> Result<Peer, MemberCallError> {
        let view = self.cluster.view();
        let member = view.get(name).ok_or_else(|| MemberCallError::NoMember(name.clone()))?;
        self.peer_of(member)
    }

    fn peer_of(&self, member: &Member) -> Result<Peer, MemberCallError> {
        let node = &member.id;
        if node == self.cluster.node() {
            return Err(MemberCallError::Myself(node.name.clone()));
        }
        if !member.is_reachable() {
            return Err(MemberCallError::Gone { node: node.clone(), state: member.state });
        }
        self.transport.peer(node).ok_or_else(|| SendError::NotAPeer(node.clone()).into())
    }

    /// Calls `method` on the member called `name` and waits for its reply.
    ///
    /// # Limits
    /// As [`Rpc::call`].
    ///
    /// # Errors
    /// [`MemberCallError`]; [`MemberCallError::outcome`] returns whether the request may have run.
    ///
    /// # Guarantees
    /// At most once. Partitioned: ends as unknown at the latest by its deadline, at once when the
    /// member is found down. Restarted: a call made to the old incarnation never reaches the new
    /// one.
    ///
    /// # Cancel safety
    /// As [`Rpc::call`].
    pub async fn call<Q, R>(
        &self,
        name: &NodeName,
        method: Method<Q, R>,
        request: &Q,
        options: impl Into<CallOptions>,
    ) -> Result<R, MemberCallError>
    where
        Q: Serialize,
        R: DeserializeOwned,
    {
        let peer = self.peer(name)?;
        Ok(self.rpc.call(&peer, method, request, options).await?)
    }

    /// Sends `message` to `method` on the member called `name` and does not wait.
    ///
    /// # Errors
    /// [`MemberCallError`], always with the outcome not done: the message never left this node.
    pub fn cast<Q: Serialize, R>(
        &self,
        name: &NodeName,
        method: Method<Q, R>,
        message: &Q,
        options: CallOptions,
    ) -> Result<(), MemberCallError> {
        let peer = self.peer(name)?;
        Ok(self.rpc.cast(&peer, method, message, options)?)
    }

    /// Calls `method` on all alive members that match `selector`, except this node. Returns one
    /// outcome per member, sorted by name, by the deadline at the latest.
    ///
    /// # Limits
    /// As [`fan_out`](Self::fan_out).
    ///
    /// # Guarantees
    /// As [`call`](Self::call) for each member. The targets are chosen once, from the current view.
    ///
    /// # Cancel safety
    /// As [`Rpc::call`], for every member.
    pub async fn multi_call<Q, R>(
        &self,
        selector: &Selector,
        method: Method<Q, R>,
        request: &Q,
        options: impl Into<CallOptions>,
    ) -> Vec<(NodeId, Result<R, MemberCallError>)>
    where
        Q: Serialize,
        R: DeserializeOwned,
    {
        let (view, options) = (self.cluster.view(), options.into());
        let mut targets = Vec::from_iter(view.select(selector).map(|member| member.id.clone()));
        targets.retain(|node| *node != view.me);
        let call = move |node: NodeId, within| async move {
            let peer = self.transport.peer(&node).ok_or(SendError::NotAPeer(node))?;
            Ok(self.rpc.call(&peer, method, request, CallOptions { within, ..options }).await?)
        };
        let mut outcomes: Vec<_> =
            self.fan_out(targets, Self::CALLS_IN_FLIGHT_MAX, options.within, call).collect().await;
        outcomes.sort_by(|(a, _), (b, _)| a.cmp(b));
        outcomes
    }

    /// Removes the member `name`, which must be down or have left, from the view of every member.
    ///
    /// This is not a ban: the node joins again if it restarts or was only partitioned. The voters
    /// of Raft groups do not change.
    ///
    /// # Errors
    /// [`ForgetError`]; nothing was changed. Members that do not confirm the removal within
    /// `within` are listed in [`ForgetReport::unconfirmed`].
    ///
    /// # Cancel safety
    /// If the future is dropped, only some members may have removed the member.
    pub async fn forget(
        &self,
        name: &NodeName,
        within: Duration,
    ) -> Result<ForgetReport, ForgetError> {
        let view = self.cluster.view();
        let member = view.get(name).ok_or_else(|| ForgetError::NoMember(name.clone()))?;
        let node = member.id.clone();
        if member.is_reachable() || node == view.me {
            return Err(ForgetError::NotDown { name: name.clone(), state: member.state });
        }
        if !forget::remove_locally(self.cluster.commands(), node.clone()).await? {
            return Err(ForgetError::NotDown { name: name.clone(), state: State::Alive });
        }
        let others: Vec<_> = view
            .members
            .iter()
            .filter(|other| other.id != node && other.id != view.me && other.state != State::Left)
            .map(|other| other.name().clone())
            .collect();
        let replies = self.call_each(others, FORGET, &node, within).await;
        let (mut confirmed, mut unconfirmed) = (vec![view.me.name.clone()], Vec::new());
        for (other, reply) in replies {
            match reply {
                Ok(true) => confirmed.push(other),
                Ok(false) => unconfirmed.push((other, format!("{name} is not down in its view"))),
                Err(MemberCallError::Call(CallError::NoMethod(_))) => {
                    unconfirmed.push((other, "its release cannot forget members".to_owned()))
                }
                Err(error) => unconfirmed.push((other, error.to_string())),
            }
        }
        confirmed.sort();
        Ok(ForgetReport { node, confirmed, unconfirmed })
    }
}

/// The drain intake for incoming RPC calls.
struct Calls(Rpc);

impl Intake for Calls {
    fn name(&self) -> &str {
        "rpc calls"
    }

    fn refuse_new(&self) {
        self.0.refuse_new();
    }

    fn in_flight(&self) -> usize {
        self.0.in_flight()
    }
}
