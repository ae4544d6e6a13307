//! Moves a child: exports its process's state and starts the successor on another node.

use std::{sync::Arc, time::Duration};

use purlin_core::{NodeId, Outcome};
use purlin_process::ProcessId;

use super::{
    REQUEST_WITHIN, Service, Shell,
    wire::{IfSlow, MOVE, StartAtError},
};
use crate::{
    core::{AfterHandoff, ChildInput, Input, StartRequest},
    kind::FencingToken,
    placement,
    record::{self, Cause},
};

/// Timeout of each attempt to start a successor. Short, because the child is not running meanwhile.
const DELIVER_WITHIN: Duration = Duration::from_secs(5);
/// How long to wait for the destination's placement record after a start with unknown outcome.
const UNKNOWN_FOR: Duration = Duration::from_secs(1);

impl Shell {
    /// Has the node `from` move its child to `to`. Returns whether the move succeeded.
    pub(crate) async fn move_from(
        self: &Arc<Self>,
        service: &Arc<Service>,
        from: &NodeId,
        id: &Arc<str>,
        to: &NodeId,
    ) -> bool {
        if *from == service.me {
            return self.move_here(service, id, to).await;
        }
        let request = (self.name.to_string(), id.to_string(), to.clone());
        let within = REQUEST_WITHIN;
        service.rpc.call(&from.name, MOVE, &request, within).await.unwrap_or(false)
    }

    /// Moves a local child to `to` and waits for the move. Returns whether it succeeded.
    pub(crate) async fn move_here(
        self: &Arc<Self>,
        service: &Arc<Service>,
        id: &Arc<str>,
        to: &NodeId,
    ) -> bool {
        if !self.ask(service, |core, now, out| core.move_here(now, id, to, out)) {
            return false;
        }
        loop {
            let changed = {
                let state = self.state.lock();
                match state.core.child(id) {
                    Some((_, Some(placement))) if placement.node == service.me => {}
                    Some((_, placement)) => {
                        return placement.is_some_and(|placement| placement.node == *to);
                    }
                    None => return false,
                }
                if !state.core.is_moving(id) {
                    return false;
                }
                state.changes.wait(id)
            };
            // Every event of the child wakes this waiter, including a failed handoff.
            changed.await.ok();
        }
    }

    pub(super) async fn hand_off(
        self: Arc<Self>,
        service: &Arc<Service>,
        id: Arc<str>,
        process: ProcessId,
        fence: FencingToken,
        then: &AfterHandoff,
    ) {
        let permit = Arc::clone(&service.handoff_permits).acquire_owned().await;
        let kind = {
            let state = self.state.lock();
            let kind = state.core.child(&id).map(|(spec, _)| Arc::clone(&spec.kind));
            kind.and_then(|kind| self.kinds.read().get(&kind).cloned())
        };
        let (bytes_max, within) = {
            let config = self.config.read();
            let bytes_max = match then {
                AfterHandoff::Move { .. } => config.state_bytes_max,
                AfterHandoff::Sleep => config.state_bytes_max.min(record::ASLEEP_BYTES_MAX),
                // The state stays on this node, so no limit applies.
                AfterHandoff::Again => usize::MAX,
            };
            (bytes_max, config.hand_off_within)
        };
        let given = match (kind, service.processes.get(process)) {
            (Some(kind), Some(process)) => {
                let given = kind.hand_off(process.clone(), bytes_max, within).await;
                match given {
                    Ok(state) => {
                        // Wait for the exit, so that the process's resources are released.
                        let within = self.stop_within();
                        if tokio::time::timeout(within, process.exited()).await.is_err() {
                            process.kill();
                        }
                        Ok(state)
                    }
                    Err(error) => Err((Cause::truncated(&error), process.is_alive())),
                }
            }
            (None, Some(process)) => {
                Err((Cause::truncated(&"the child was removed"), process.is_alive()))
            }
            (_, None) => Err((Cause::truncated(&"its process has ended"), false)),
        };
        drop(permit);
        self.step(service, Input::Child(&id, ChildInput::HandoffFinished(fence, given)));
    }

    pub(super) async fn deliver(
        self: Arc<Self>,
        service: &Arc<Service>,
        id: Arc<str>,
        to: NodeId,
        request: StartRequest,
    ) {
        let end = service.clock.now() + self.config.read().start_within;
        let outcome = loop {
            let left = end.saturating_since(service.clock.now());
            let within = left.min(DELIVER_WITHIN);
            let outcome =
                service.start_at(&self, &to, &id, request.clone(), within, IfSlow::Decline).await;
            match &outcome {
                // Retry: the request is idempotent, and if it was lost the child runs nowhere.
                Err(StartAtError::Call(error))
                    if error.outcome() == Outcome::Unknown && left > DELIVER_WITHIN => {}
                _ => break outcome,
            }
        };
        let outcome = match outcome {
            Ok(at) => Ok(at),
            Err(error) => {
                let unknown = matches!(&error, StartAtError::Call(error) if error.outcome() == Outcome::Unknown);
                if unknown {
                    // The successor may be running. Allow time for its placement to arrive.
                    tokio::time::sleep(UNKNOWN_FOR).await;
                }
                Err(Cause::truncated(&error))
            }
        };
        self.step(service, Input::Child(&id, ChildInput::Delivered(outcome)));
    }

    pub(super) async fn request_move(
        self: Arc<Self>,
        service: &Arc<Service>,
        plan: placement::Move,
    ) {
        let veto = self.veto.read().clone();
        if !veto.is_some_and(|veto| veto(service, &self, &plan)) {
            self.move_from(service, &plan.from, &plan.id.as_str().into(), &plan.to).await;
        }
        self.step(service, Input::MoveDone);
    }
}
