//! Moves this node's children to other nodes during a drain.

use std::sync::Arc;

use purlin_core::Instant;

use super::{AfterHandoff, Core, HANDOFFS_MAX, Output, Stage, StopReason};
use crate::record::{Cause, PlacementState, Spec};

/// Draining.
impl Core {
    /// Whether the drain can make progress: a local child is stopping, moving, able to move, or a
    /// run-once child that is finishing.
    #[must_use]
    pub fn can_drain_progress(&self) -> bool {
        let mut here = self.children.iter().filter(|(_, child)| child.local.is_some());
        here.any(|(id, _)| {
            let fits = |spec: &Spec| {
                let mut all = self.candidates(&spec.kind);
                all.any(|it| it.node != self.me && it.weight > 0 && it.fits(&spec.options.wish))
            };
            self.is_moving(id)
                || self.runs_once(id)
                || self.is_stopping(id)
                || self.child(id).is_some_and(|(spec, _)| fits(spec))
        })
    }

    /// Begins a drain: refuses further starts and hands off all local children.
    pub fn drain(&mut self, now: Instant, out: &mut Vec<Output>) {
        self.draining = true;
        self.rebuild_placers(now);
        let here = self.children.iter().filter(|(_, child)| child.local.is_some());
        let here: Vec<Arc<str>> = here.map(|(id, _)| Arc::clone(id)).collect();
        for id in here {
            self.hand_off(now, &id, out);
            self.reschedule(now, &id);
        }
    }

    /// Stops the programs that the drain could not move, and marks run-once programs as
    /// interrupted. The node is still a member, so other nodes can read their last output.
    ///
    /// This applies to all kinds that support running once. Other children keep answering calls
    /// until the node has left.
    pub(crate) fn stop_stranded(&mut self, out: &mut Vec<Output>) {
        let is_program = |id: &&Arc<str>| {
            self.child(id).is_some_and(|(spec, _)| self.run_once_kinds.contains(&spec.kind))
        };
        let ids: Vec<Arc<str>> = self.children.ids().filter(is_program).cloned().collect();
        for id in ids {
            let Some(local) = self.local_mut(&id) else { continue };
            let Stage::Running(process) = local.stage else { continue };
            local.stage = Stage::Stopping(Some(process));
            out.push(Output::Stop(Arc::clone(&id), process, StopReason::Elsewhere));
            if self.runs_once(&id) {
                self.interrupt(&id, &format!("the drain deadline of {} passed", self.me.name), out);
            }
        }
    }

    /// Reassigns a child that has no local process to another node during a drain.
    pub(super) fn reassign(&mut self, id: &Arc<str>, out: &mut Vec<Output>) {
        let Some((spec, Some(placement))) = self.child(id) else { return };
        if self.is_once(spec) && matches!(placement.state, PlacementState::Running(_)) {
            return self.interrupt(id, "stopped by a partition", out);
        }
        let restarts = placement.restarts;
        if let Ok(to) = self.choose(id, &spec.kind, &spec.options.wish) {
            let cause = Cause::Drained(self.me.clone());
            self.assign(id, to, restarts, Vec::new(), cause, out);
        }
    }

    /// Hands the child off to another node during a drain.
    pub(super) fn hand_off(&mut self, now: Instant, id: &Arc<str>, out: &mut Vec<Output>) {
        let Some((spec, _)) = self.child(id) else { return };
        let spec = Arc::clone(spec);
        let chosen = self.choose(id, &spec.kind, &spec.options.wish);
        let cause = Cause::Drained(self.me.clone());
        let is_once = self.is_once(&spec);
        let Some(local) = self.local_mut(id) else { return };
        let Ok(to) = chosen else { return };
        match local.stage {
            // A run-once child never moves.
            Stage::Running(_) if is_once => {}
            Stage::Running(process) if local.handoffs < HANDOFFS_MAX => {
                local.handoffs += 1;
                out.push(local.hand_off(id, process, AfterHandoff::Move { to, cause }));
            }
            Stage::BackingOff => {
                self.forget_local(id);
                self.reassign(id, out);
            }
            _ => {}
        }
        self.reschedule(now, id);
    }
}
