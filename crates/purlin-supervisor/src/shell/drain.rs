//! The drain hook that hands off all local children.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use purlin_cluster::drain::{DrainHook, Stage};
use purlin_core::Deadline;

use super::{Service, Shell};
use crate::{core::Input, kind::BoxFuture};

/// The part of the drain deadline reserved for later stages.
const DRAIN_RESERVE: Duration = Duration::from_millis(500);
/// How long a drain waits while no node can take its children. Long enough for a node to return,
/// and short enough for an operator who stops the whole cluster with Ctrl-C (guess).
const NO_DESTINATION_FOR: Duration = Duration::from_secs(2);

/// Hands off all children when the node is drained.
pub(super) struct HandoffHook(pub(super) Weak<Service>);

impl DrainHook for HandoffHook {
    fn name(&self) -> &str {
        "supervised children"
    }

    fn stage(&self) -> Stage {
        Stage::HandOff
    }

    fn run(&self, deadline: Deadline) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Some(service) = self.0.upgrade() else { return Ok(()) };
            for shell in service.all() {
                shell.step(&service, Input::DrainBegan);
            }
            let finishing = || {
                let all = service.all();
                let of = |shell: &Arc<Shell>| {
                    let state = shell.state.lock();
                    state.core.finishing().map(ToString::to_string).collect::<Vec<_>>()
                };
                all.iter().flat_map(of).collect::<Vec<_>>().join(", ")
            };
            let waits_for = finishing();
            if !waits_for.is_empty() {
                tracing::info!(children = %waits_for, "the drain waits for children that run once");
            }
            let stop_stranded = || {
                for shell in service.all() {
                    shell.step(&service, Input::DrainEnded);
                }
            };
            let mut emptied_at = service.clock.now();
            let mut stranded = None;
            loop {
                let shells = service.all();
                let here: usize =
                    shells.iter().map(|shell| shell.state.lock().core.local_count()).sum();
                if here == 0 {
                    return stranded.map_or(Ok(()), Err);
                }
                let now = service.clock.now();
                let left = deadline.remaining(now).unwrap_or_default();
                if left < DRAIN_RESERVE {
                    let interrupted = finishing();
                    stop_stranded();
                    if !interrupted.is_empty() {
                        return Err(format!("interrupted before they had finished: {interrupted}"));
                    }
                    return Err(format!(
                        "{here} children were not handed off in time and will restart without their state"
                    ));
                }
                if shells.iter().any(|shell| shell.state.lock().core.can_drain_progress()) {
                    emptied_at = now;
                } else if let Some(problem) = stranded {
                    return Err(problem);
                } else if now.saturating_since(emptied_at) >= NO_DESTINATION_FOR {
                    stop_stranded();
                    stranded = Some(format!(
                        "{here} children stop with this node: no other node could take them"
                    ));
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
    }
}
