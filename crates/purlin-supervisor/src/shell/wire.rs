//! Supervisor RPCs: start, stop and move a child, and check whether it should still run.

use std::{
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use purlin_cluster::{MemberCallError, Selector};
use purlin_core::{HlcTimestamp, NodeId};
use purlin_net::{
    Method,
    rpc::{CallOptions, Rejection, ServeError},
};
use serde::{Deserialize, Serialize};

use super::{Service, Shell};
use crate::{
    core::{Refusal, StartRequest},
    kind::{FencingToken, HandoffState, KindError},
    record::{Cause, Placement},
};

/// Timeout for asking a member for its version of a child's spec.
const VERSION_WITHIN: Duration = Duration::from_secs(1);
/// State larger than this is sent on the bulk channel.
const LARGE_BYTES: usize = 64 << 10;

#[derive(Debug, Serialize, Deserialize)]
struct WireStart {
    supervisor: String,
    id: String,
    version: HlcTimestamp,
    spec: Bytes,
    fence: FencingToken,
    restarts: u32,
    state: Option<HandoffState>,
    cause: Cause,
}

/// Why a node did not start a child.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum StartRejection {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Kind(#[from] KindError),
    #[error("malformed start request: {0}")]
    Malformed(String),
}

impl StartRejection {
    /// The answer of a slow node. Every release tries another node after this variant.
    pub(super) fn slow() -> Self {
        Self::Kind(KindError::Refused("the node is slow".to_owned()))
    }
}

/// What a slow node does with a request for a new child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfSlow {
    Decline,
    Start,
}

/// The reason why a start on a given node failed or was not confirmed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StartAtError {
    #[error(transparent)]
    Rejected(#[from] StartRejection),
    #[error(transparent)]
    Call(#[from] MemberCallError),
}

pub(super) type StartResult = Result<(HlcTimestamp, Placement), StartRejection>;

const START: Method<WireStart, StartResult> = Method::internal("supervisor.start");
/// As [`START`], for a slow node that declined the child when no other node started it.
const START_IF_SLOW: Method<WireStart, StartResult> = Method::internal("supervisor.start_if_slow");
pub(crate) const STOP: Method<(String, String, HlcTimestamp), bool> =
    Method::internal("supervisor.stop");
/// Asks whether the called node has this version of the child's spec, or a later one.
pub(super) const HAS_SPEC: Method<(String, String, HlcTimestamp), (NodeId, bool)> =
    Method::internal("supervisor.knows");
/// Asks for the called node's version of the child's spec.
const VERSION: Method<(String, String), Option<HlcTimestamp>> =
    Method::internal("supervisor.version");
pub(crate) const MOVE: Method<(String, String, NodeId), bool> = Method::internal("supervisor.move");

impl Service {
    /// Asks `node` to start the child.
    pub(crate) async fn start_at(
        self: &Arc<Self>,
        shell: &Arc<Shell>,
        node: &NodeId,
        id: &Arc<str>,
        request: StartRequest,
        within: Duration,
        if_slow: IfSlow,
    ) -> Result<(HlcTimestamp, Placement), StartAtError> {
        if *node == self.me {
            return Ok(shell.start_here(self, node, id, request, if_slow).await?);
        }
        let wire = WireStart {
            supervisor: shell.name.to_string(),
            id: id.to_string(),
            version: request.version,
            spec: request.spec.to_bytes(),
            fence: request.fence,
            restarts: request.restarts,
            state: request.state,
            cause: request.cause,
        };
        let mut options = CallOptions::from(within);
        if wire.state.as_ref().is_some_and(|state| state.bytes.len() > LARGE_BYTES) {
            options.channel = purlin_net::ChannelId::BULK;
        }
        let method = if if_slow == IfSlow::Start { START_IF_SLOW } else { START };
        Ok(self.rpc.call(&node.name, method, &wire, options).await??)
    }

    /// The latest version of the child that any member knows.
    pub(crate) async fn latest_version(
        &self,
        shell: &Shell,
        id: &Arc<str>,
    ) -> Option<HlcTimestamp> {
        let request = (shell.name.to_string(), id.to_string());
        let replies =
            self.rpc.multi_call(&Selector::all(), VERSION, &request, VERSION_WITHIN).await;
        replies.into_iter().filter_map(|(_, result)| result.ok().flatten()).max()
    }

    pub(super) fn serve(&self) -> Result<(), ServeError> {
        let stopped = || Rejection::here("this node has shut down");
        let found = move |service: Option<Arc<Self>>, supervisor: &str| {
            let service = service.ok_or_else(stopped)?;
            let shell =
                service.shell(supervisor).map_err(|error| Rejection::new(error.to_string()))?;
            Ok::<_, Rejection>((service, shell))
        };
        for (method, if_slow) in [(START, IfSlow::Decline), (START_IF_SLOW, IfSlow::Start)] {
            let weak = Weak::clone(&self.weak);
            self.rpc.serve(method, move |context, wire| {
                let service = weak.upgrade();
                async move {
                    let service = service.ok_or_else(stopped)?;
                    Ok(service.handle_start(&context.from, wire, if_slow).await)
                }
            })?;
        }
        let weak = Weak::clone(&self.weak);
        self.rpc.serve(HAS_SPEC, move |_context, (supervisor, id, version)| {
            let service = weak.upgrade();
            async move {
                let (service, shell) = found(service, &supervisor)?;
                let known = shell.state.lock().core.version(&id);
                Ok((service.me.clone(), known.is_some_and(|known| known >= version)))
            }
        })?;
        let weak = Weak::clone(&self.weak);
        self.rpc.serve(VERSION, move |_context, (supervisor, id)| {
            let service = weak.upgrade();
            async move {
                let (_, shell) = found(service, &supervisor)?;
                let state = shell.state.lock();
                Ok(state.core.version(&id).max(state.core.local_version(&id)))
            }
        })?;
        let weak = Weak::clone(&self.weak);
        self.rpc.serve(STOP, move |_context, (supervisor, id, version)| {
            let service = weak.upgrade();
            async move {
                let (service, shell) = found(service, &supervisor)?;
                Ok(shell.stop_here(&service, &id.into(), version).await)
            }
        })?;
        let weak = Weak::clone(&self.weak);
        self.rpc.serve(MOVE, move |_context, (supervisor, id, to)| {
            let service = weak.upgrade();
            async move {
                let (service, shell) = found(service, &supervisor)?;
                Ok(shell.move_here(&service, &id.into(), &to).await)
            }
        })
    }

    async fn handle_start(
        self: Arc<Self>,
        requester: &NodeId,
        wire: WireStart,
        if_slow: IfSlow,
    ) -> StartResult {
        // Yield, so that the user code below does not run in the connection's reader.
        tokio::task::yield_now().await;
        let malformed = |text: &dyn fmt::Display| StartRejection::Malformed(text.to_string());
        let shell = self.shell(&wire.supervisor).map_err(|error| malformed(&error))?;
        let spec = shell
            .state
            .lock()
            .reader
            .read_described(&wire.spec)
            .map_err(|error| malformed(&error))?;
        let request = StartRequest {
            version: wire.version,
            spec: Arc::new(spec),
            fence: wire.fence,
            restarts: wire.restarts,
            state: wire.state,
            cause: wire.cause,
        };
        shell.start_here(&self, requester, &wire.id.into(), request, if_slow).await
    }
}
