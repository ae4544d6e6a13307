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

use super::{Hub, Room};
use crate::{
    core::{Refusal, StartHere},
    kind::{Fence, Handed, KindError},
    record::{Cause, Place},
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
    fence: Fence,
    restarts: u32,
    state: Option<Handed>,
    cause: Cause,
}

/// Why a node did not start a child.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum NotStarted {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Kind(#[from] KindError),
    #[error("malformed start request: {0}")]
    Malformed(String),
}

/// The reason why a start on a given node failed or was not confirmed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StartAtError {
    #[error(transparent)]
    Not(#[from] NotStarted),
    #[error(transparent)]
    Call(#[from] MemberCallError),
}

pub(super) type Started = Result<(HlcTimestamp, Place), NotStarted>;

const START: Method<WireStart, Started> = Method::new("supervisor.start");
pub(crate) const STOP: Method<(String, String, HlcTimestamp), bool> =
    Method::new("supervisor.stop");
/// Asks whether the called node has this version of the child's spec, or a later one.
pub(super) const KNOWS: Method<(String, String, HlcTimestamp), (NodeId, bool)> =
    Method::new("supervisor.knows");
/// Asks for the called node's version of the child's spec.
const VERSION: Method<(String, String), Option<HlcTimestamp>> = Method::new("supervisor.version");
pub(crate) const MOVE: Method<(String, String, NodeId), bool> = Method::new("supervisor.move");

impl Hub {
    /// Asks `node` to start the child.
    pub(crate) async fn start_at(
        self: &Arc<Self>,
        room: &Arc<Room>,
        node: &NodeId,
        id: &Arc<str>,
        ask: StartHere,
        within: Duration,
    ) -> Result<(HlcTimestamp, Place), StartAtError> {
        if *node == self.me {
            return Ok(room.start_here(self, node, id, ask).await?);
        }
        let wire = WireStart {
            supervisor: room.name.to_string(),
            id: id.to_string(),
            version: ask.version,
            spec: ask.spec.to_bytes(),
            fence: ask.fence,
            restarts: ask.restarts,
            state: ask.state,
            cause: ask.cause,
        };
        let mut options = CallOptions::from(within);
        if wire.state.as_ref().is_some_and(|state| state.bytes.len() > LARGE_BYTES) {
            options.channel = purlin_net::ChannelId::BULK;
        }
        Ok(self.rpc.call(&node.name, START, &wire, options).await??)
    }

    /// The latest version of the child that any member knows.
    pub(crate) async fn latest_version(&self, room: &Room, id: &Arc<str>) -> Option<HlcTimestamp> {
        let what = (room.name.to_string(), id.to_string());
        let answers = self.rpc.multi_call(&Selector::all(), VERSION, &what, VERSION_WITHIN).await;
        answers.into_iter().filter_map(|(_, answer)| answer.ok().flatten()).max()
    }

    pub(super) fn serve(&self) -> Result<(), ServeError> {
        let gone = || Rejection::here("this node has shut down");
        let found = move |hub: Option<Arc<Self>>, supervisor: &str| {
            let hub = hub.ok_or_else(gone)?;
            let room = hub.room(supervisor).map_err(|error| Rejection::new(error.to_string()))?;
            Ok::<_, Rejection>((hub, room))
        };
        let weak = Weak::clone(&self.weak);
        self.rpc.serve(START, move |context, wire| {
            let hub = weak.upgrade();
            async move {
                let hub = hub.ok_or_else(gone)?;
                Ok(hub.start_for(&context.from, wire).await)
            }
        })?;
        let weak = Weak::clone(&self.weak);
        self.rpc.serve(KNOWS, move |_context, (supervisor, id, version)| {
            let hub = weak.upgrade();
            async move {
                let (hub, room) = found(hub, &supervisor)?;
                let known = room.state.lock().core.version(&id);
                Ok((hub.me.clone(), known.is_some_and(|known| known >= version)))
            }
        })?;
        let weak = Weak::clone(&self.weak);
        self.rpc.serve(VERSION, move |_context, (supervisor, id)| {
            let hub = weak.upgrade();
            async move {
                let (_, room) = found(hub, &supervisor)?;
                let state = room.state.lock();
                Ok(state.core.version(&id).max(state.core.version_here(&id)))
            }
        })?;
        let weak = Weak::clone(&self.weak);
        self.rpc.serve(STOP, move |_context, (supervisor, id, version)| {
            let hub = weak.upgrade();
            async move {
                let (hub, room) = found(hub, &supervisor)?;
                Ok(room.stop_here(&hub, &id.into(), version).await)
            }
        })?;
        let weak = Weak::clone(&self.weak);
        self.rpc.serve(MOVE, move |_context, (supervisor, id, to)| {
            let hub = weak.upgrade();
            async move {
                let (hub, room) = found(hub, &supervisor)?;
                Ok(room.move_here(&hub, &id.into(), &to).await)
            }
        })
    }

    async fn start_for(self: Arc<Self>, asker: &NodeId, wire: WireStart) -> Started {
        // Yield, so that the user code below does not run in the connection's reader.
        tokio::task::yield_now().await;
        let malformed = |text: &dyn fmt::Display| NotStarted::Malformed(text.to_string());
        let room = self.room(&wire.supervisor).map_err(|error| malformed(&error))?;
        let spec = room.state.lock().reader.read(&wire.spec).map_err(|error| malformed(&error))?;
        let ask = StartHere {
            version: wire.version,
            spec: Arc::new(spec),
            fence: wire.fence,
            restarts: wire.restarts,
            state: wire.state,
            cause: wire.cause,
        };
        room.start_here(&self, asker, &wire.id.into(), ask).await
    }
}
