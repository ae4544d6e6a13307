//! The core's timers.

use std::{sync::Arc, time::Duration};

use purlin_core::Instant;

use super::{
    Core, Gate, MOVES_MAX, Output, PROVISIONAL_FOR, Provisional, SLOW_START, SPECLESS_FOR, Stage,
};
use crate::record::PlacementState;

/// Timers.
impl Core {
    /// When [`Core::handle_timers`] is due next, if ever.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        if !self.to_plan.is_empty() && self.may_plan() {
            return Some(Instant::ZERO);
        }
        let timer = self.timers.first().map(|(at, _)| *at);
        let forget = (!self.hosts.is_empty()).then_some(self.forget_at);
        let rebalance = self.rebalance_at.filter(|_| self.may_rebalance());
        let can_move = !self.moves.is_empty() && self.can_move();
        let next = can_move.then_some(self.next_move_at);
        let idle_scan = self.idle_scan.as_ref().map(|idle_scan| idle_scan.at);
        [timer, forget, rebalance, next, idle_scan].into_iter().flatten().min()
    }

    /// Handles all timers that are due at `now`.
    pub fn handle_timers(&mut self, now: Instant, out: &mut Vec<Output>) {
        while let Some((at, id)) = self.timers.first().cloned()
            && at <= now
        {
            self.timers.remove(&(at, Arc::clone(&id)));
            if let Some(child) = self.children.get_mut(&id) {
                child.due = None;
            }
            self.child_due(now, &id, out);
        }
        self.plan_batch(now, out);
        self.forget_hosts(now, out);
        if self.may_rebalance() && self.rebalance_at.is_some_and(|at| at <= now) {
            self.rebalance_at = None;
            if self.may_plan() {
                self.moves = self.plan(MOVES_MAX).into();
            }
        }
        self.make_moves(now, out);
        self.scan_idle(now, out);
    }

    /// Recomputes the child's next timer.
    pub(super) fn reschedule(&mut self, now: Instant, id: &Arc<str>) {
        let Some(child) = self.children.get(id) else { return };
        let mut due = child.provisional.as_ref().map(|it| it.until);
        let mut sooner = |at: Instant| due = Some(due.map_or(at, |due| due.min(at)));
        child.trust_reply_until.into_iter().for_each(&mut sooner);
        if let Some(since) = child.needs_planner_since {
            sooner(match (&child.spec, &child.placement) {
                (None, Some(_)) => since + SPECLESS_FOR,
                (Some((version, _)), Some((_, placement))) if placement.spec == *version => {
                    let lost_from = self.lost_from(&placement.node).map(|from| from.max(since));
                    let pause = match placement.state {
                        PlacementState::Quarantined => child.quarantined_for(),
                        _ => Duration::ZERO,
                    };
                    lost_from.unwrap_or(since + pause)
                }
                _ => since + self.config.orphan_after,
            });
        }
        if let Some(local) = &child.local {
            match &local.stage {
                Stage::BackingOff => sooner(local.since),
                Stage::Starting if local.has_requester => sooner(local.since + SLOW_START),
                Stage::Running(_) => {
                    if let Some(idle_for) = self.idle_for(id) {
                        sooner(now + idle_for / 2);
                    }
                }
                _ => {}
            }
        }
        let child = self.children.get_mut(id).expect("the entry was looked up above");
        if child.due == due {
            return;
        }
        if let Some(before) = child.due.take() {
            self.timers.remove(&(before, Arc::clone(id)));
        }
        child.due = due;
        if let Some(due) = due {
            self.timers.insert((due, Arc::clone(id)));
        }
    }

    fn child_due(&mut self, now: Instant, id: &Arc<str>, out: &mut Vec<Output>) {
        let open = self.gate == Gate::Open;
        let Some(child) = self.children.get_mut(id) else { return };
        let is_overdue = |it: &&mut Box<Provisional>| it.until <= now;
        if let Some(provisional) = child.provisional.as_mut().filter(is_overdue) {
            provisional.until = now + PROVISIONAL_FOR;
            let requester = provisional.requester.clone();
            self.check_spec(id, requester, out);
        }
        if let Some(child) = self.children.get_mut(id)
            && child.trust_reply_until.is_some_and(|until| until <= now)
        {
            // The placement may never arrive if its writer died before replicating it.
            child.trust_reply_until = None;
            out.push(Output::Look(Arc::clone(id)));
        }
        if self.is_contested(id) {
            self.reconcile_process(now, id, out);
        }
        let Some(child) = self.children.get_mut(id) else { return };
        let needs_planner_since = child.needs_planner_since;
        if let Some(local) = &mut child.local {
            match local.stage.clone() {
                Stage::BackingOff if local.since <= now && open => {
                    let (cause, handoff) = (local.cause.clone(), local.handoff.take());
                    self.restart_local(now, id, Some(cause), handoff, out);
                }
                Stage::BackingOff if local.since <= now => local.since = now + SLOW_START,
                Stage::Starting if local.has_requester && now >= local.since + SLOW_START => {
                    let (fence, restarts) = (local.fence, local.restarts);
                    let cause = local.cause.clone();
                    let is_new = child
                        .placement
                        .as_ref()
                        .is_none_or(|(_, placement)| placement.fence < fence);
                    // Publish the slow start only once. The requester still handles a failure.
                    local.since = now + SLOW_START * 20;
                    if is_new {
                        let (me, refused) = (self.me.clone(), Vec::new());
                        let state = PlacementState::Assigned { refused };
                        self.write_placement(id, me, fence, restarts, state, cause, out);
                    }
                }
                Stage::Running(process) if self.idle_for(id).is_some() => {
                    out.push(Output::Probe(Arc::clone(id), process));
                }
                _ => {}
            }
        }
        if needs_planner_since.is_some() {
            self.to_plan.insert(Arc::clone(id));
        }
        self.reschedule_later(now, id);
    }

    /// Like [`Core::reschedule`], but postpones a timer that is already due, to avoid spinning.
    pub(super) fn reschedule_later(&mut self, now: Instant, id: &Arc<str>) {
        self.reschedule(now, id);
        let Some(child) = self.children.get_mut(id) else { return };
        if let Some(due) = child.due
            && due <= now
        {
            self.timers.remove(&(due, Arc::clone(id)));
            let later = now + self.config.orphan_after;
            child.due = Some(later);
            self.timers.insert((later, Arc::clone(id)));
        }
    }
}
