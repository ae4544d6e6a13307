//! Applies replicated specs and placements to the core, and writes local placement decisions.

use std::sync::Arc;

use purlin_core::{HlcTimestamp, Instant, NodeId, NodeName};
use purlin_names::directory::MemberStatus;

use super::{Core, EventKind, Output, PROVISIONAL_FOR, REMOVED_FOR, Stage, event};
use crate::{
    kind::FencingToken,
    record::{Cause, Placement, PlacementExtras, PlacementState, Spec},
};

/// How many removed children are remembered.
const REMOVED_MAX: usize = 100_000;

/// The contents of a placement record: the placement and its extra fields.
pub(crate) type PlacementRecord = (Placement, Option<Box<PlacementExtras>>);

/// Records.
impl Core {
    /// Handles a change to the spec of `id` in the replica. `None` means that the spec is absent.
    pub fn spec_changed(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        spec: Option<(HlcTimestamp, Arc<Spec>)>,
        out: &mut Vec<Output>,
    ) {
        if let Some((version, spec)) = spec {
            let known = self.children.get(id).filter(|child| child.provisional.is_none());
            let known = known.and_then(|child| child.spec.as_ref());
            if known.is_some_and(|(known, _)| *known > version) {
                // The known spec was removed, exposing an older concurrent write. Remove both.
                self.drop_spec(now, id, None, out);
            }
            if self.apply_spec(id, version, &spec, out) {
                self.children.get_mut(id).expect("the entry was looked up above").provisional =
                    None;
            }
        } else if let Some(child) = self.children.get(id)
            && child.provisional.is_none()
        {
            self.drop_spec(now, id, None, out);
        }
        self.reconcile(now, id, out);
    }

    /// Removes the child `id` up to this spec version. Returns whether it still has a local
    /// process.
    pub fn removed(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        version: HlcTimestamp,
        out: &mut Vec<Output>,
    ) -> bool {
        self.prune_removed(now);
        self.removed.insert(Arc::clone(id), (version, now));
        if self.version(id).is_some_and(|known| known <= version) {
            self.drop_spec(now, id, None, out);
            self.reconcile(now, id, out);
        }
        self.children.get(id).is_some_and(|child| child.local.is_some())
    }

    /// Handles a change to the placement of `id` in the replica. `None` means that it is absent.
    pub fn placement_changed(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        placement: Option<(HlcTimestamp, Placement)>,
        out: &mut Vec<Output>,
    ) {
        let placement = placement.map(|(version, placement)| (version, (placement, None)));
        self.placement_read(now, id, placement, out);
    }

    /// Like [`Core::placement_changed`], but includes the record's extra fields.
    pub(crate) fn placement_read(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        placement: Option<(HlcTimestamp, PlacementRecord)>,
        out: &mut Vec<Output>,
    ) {
        match placement {
            Some((version, (placement, extras))) => {
                let child = self.children.get_or_default(id);
                let is_in_transit =
                    child.unwritten || child.trust_reply_until.is_some_and(|until| now < until);
                match &child.placement {
                    Some((known, _)) if *known == version => return,
                    // The known placement is newer and has yet to reach the replica. Without
                    // `is_in_transit`, it was removed by a node that had not seen this older one,
                    // which then applies.
                    Some((known, _)) if *known > version && is_in_transit => return,
                    _ => {}
                }
                child.extras = extras;
                // This node raised the child's fencing token, but a concurrent write by the child's
                // node overwrote it. Raise it again.
                let raised = child.placement.as_ref().map(|(_, known)| known).filter(|known| {
                    known.spec == placement.spec
                        && known.fence > placement.fence
                        && known.cause == Cause::Conflict(self.me.clone())
                });
                let raised = raised.map(|known| known.fence);
                self.placement_written(now, id, version, placement, out);
                if let Some(fence) = raised {
                    self.raise_token(id, fence, out);
                }
                return;
            }
            None => {
                let Some(child) = self.children.get_mut(id) else { return };
                // This removes an earlier placement, and the one from the RPC reply is still in
                // transit. If that one was removed too, so was the spec, which ends the child
                // anyway.
                if child.spec.is_some() && child.trust_reply_until.is_some_and(|until| now < until)
                {
                    return;
                }
                (child.placement, child.extras) = (None, None);
                self.count_child(id);
            }
        }
        self.reconcile(now, id, out);
    }

    /// Records that a locally decided placement was written to the replica as `version`.
    pub fn placement_written(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        version: HlcTimestamp,
        placement: Placement,
        out: &mut Vec<Output>,
    ) {
        let child = self.children.get_or_default(id);
        (child.unwritten, child.trust_reply_until) = (false, None);
        self.track_unknown(now, &placement.node);
        self.set_placement(id, version, placement, out);
        self.reconcile(now, id, out);
    }

    /// Whether a failed write of `placement` should be retried. It should not if a later decision
    /// replaced it, or if it was a failover from a node that has since returned. The replica's
    /// placement then applies.
    pub(crate) fn should_retry_write(&mut self, id: &str, placement: &Placement) -> bool {
        let is_back = match (&placement.cause, &placement.state) {
            (Cause::NodeLost(node), PlacementState::Assigned { .. }) => {
                let member = self.members.get(&node.name).filter(|member| member.node == *node);
                member.is_some_and(|member| member.standing == MemberStatus::Present)
            }
            _ => false,
        };
        let Some(child) = self.children.get_mut(id) else { return false };
        if child.placement.as_ref().is_none_or(|(_, known)| known != placement) {
            return false;
        }
        if is_back {
            (child.unwritten, child.placement) = (false, None);
            self.count_child(id);
        }
        !is_back
    }

    /// Notes that the replica has `version` of the placement. Returns whether that is the known
    /// version.
    pub(crate) fn placement_stored(&mut self, id: &str, version: HlcTimestamp) -> bool {
        let Some(child) = self.children.get_mut(id) else { return false };
        let is_held = child.placement.as_ref().is_some_and(|(known, _)| *known == version);
        if is_held {
            child.trust_reply_until = None;
        }
        is_held
    }

    /// Applies a placement from the reply to a start request. The replica may not have it yet.
    pub fn placement_replied(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        placement: (HlcTimestamp, Placement),
        out: &mut Vec<Output>,
    ) {
        if self.placement_version(id).is_some_and(|known| known >= placement.0) {
            return;
        }
        self.placement_changed(now, id, Some(placement), out);
        self.children.get_or_default(id).trust_reply_until = Some(now + PROVISIONAL_FOR);
        self.reschedule(now, id);
    }

    /// Handles the requester's reply on whether the child should still run. `None` means no reply.
    pub fn spec_checked(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        version: HlcTimestamp,
        is_known: Option<bool>,
        out: &mut Vec<Output>,
    ) {
        let Some(child) = self.children.get(id) else { return };
        let is_requested = child.provisional.is_some();
        if is_known == Some(false) && is_requested && self.version(id) == Some(version) {
            // The spec was removed before it was replicated.
            self.drop_spec(now, id, None, out);
            self.reconcile(now, id, out);
        }
    }

    /// Applies a spec if it is newer than the known one. Returns whether `version` is now current.
    pub(super) fn apply_spec(
        &mut self,
        id: &Arc<str>,
        version: HlcTimestamp,
        spec: &Arc<Spec>,
        out: &mut Vec<Output>,
    ) -> bool {
        if self.removed.get(id).is_some_and(|(removed, _)| *removed >= version) {
            // The removal arrived before the spec.
            out.push(Output::Remove(Arc::clone(id), version));
            return false;
        }
        let child = self.children.get_or_default(id);
        match &child.spec {
            Some((known, _)) if *known > version => return false,
            Some((known, _)) if *known == version => return true,
            // Two nodes started the same spec concurrently. Keep one child, under the later
            // version.
            Some((before, known)) if **known == **spec => {
                let before = *before;
                child.spec = Some((version, Arc::clone(spec)));
                if let Some(local) = child.local.as_mut().filter(|it| it.spec == before) {
                    local.spec = version;
                }
                if let Some((_, placement)) =
                    child.placement.as_mut().filter(|(_, it)| it.spec == before)
                {
                    placement.spec = version;
                    let placement = placement.clone();
                    let extras = child.extras.clone();
                    // Republish the placement for the new version, as the child's node or the
                    // planner.
                    if self.is_running(id) {
                        self.write_running(id, out);
                    } else if self.may_plan() {
                        let Placement { node, fence, restarts, state, cause, .. } = placement;
                        self.write_placement(id, node, fence, restarts, state, cause, out);
                        self.children.get_or_default(id).extras = extras;
                    }
                }
                self.count_child(id);
                return true;
            }
            Some(_) => {
                out.push(event(
                    id,
                    EventKind::Replaced,
                    child.placement.as_ref().map(|it| &it.1),
                    None,
                ));
            }
            None => self.spec_count += 1,
        }
        child.spec = Some((version, Arc::clone(spec)));
        self.count_child(id);
        true
    }

    pub(super) fn drop_spec(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        cause: Option<Cause>,
        out: &mut Vec<Output>,
    ) {
        let Some(child) = self.children.get_mut(id) else { return };
        // Record no removal for a provisional spec: it never reached the replica, so its removal is
        // not certain.
        let was_provisional = child.provisional.take().is_some();
        let Some((version, _)) = child.spec.take() else { return };
        out.push(event(
            id,
            EventKind::Removed,
            child.placement.as_ref().map(|(_, placement)| placement),
            cause,
        ));
        self.spec_count -= 1;
        self.count_child(id);
        if !was_provisional {
            self.prune_removed(now);
            self.removed.insert(Arc::clone(id), (version, now));
        }
    }

    fn prune_removed(&mut self, now: Instant) {
        if self.removed.len() >= REMOVED_MAX {
            self.removed.retain(|_, (_, at)| now.saturating_since(*at) < REMOVED_FOR / 2);
        }
        if self.removed.len() >= REMOVED_MAX {
            self.removed.pop_first();
        }
    }

    fn set_placement(
        &mut self,
        id: &Arc<str>,
        version: HlcTimestamp,
        placement: Placement,
        out: &mut Vec<Output>,
    ) {
        let child = self.children.get_or_default(id);
        let before = child.placement.replace((version, placement));
        let (_, placement) = child.placement.as_ref().expect("set above");
        if placement.state == PlacementState::Quarantined
            && before.as_ref().is_none_or(|(_, before)| before != placement)
        {
            // Restart the quarantine timer.
            child.needs_planner_since = None;
        }
        let before = before.map(|(_, before)| before).filter(|it| it.spec == placement.spec);
        let what = match (&before, &placement.state) {
            (Some(before), _) if before == placement => None,
            (_, PlacementState::Quarantined) => Some(EventKind::Quarantined),
            (_, PlacementState::Interrupted) => Some(EventKind::Interrupted),
            (_, PlacementState::Asleep(_)) => Some(EventKind::Slept),
            (_, PlacementState::Refused { .. }) => Some(EventKind::Refused),
            (Some(before), _) if before.node != placement.node => Some(EventKind::Moved),
            (_, PlacementState::Assigned { .. }) => None,
            (None, PlacementState::Running(_)) => Some(EventKind::Started),
            (Some(before), PlacementState::Running(_)) => match before.state {
                PlacementState::Assigned { .. } if placement.restarts == 0 => {
                    Some(EventKind::Started)
                }
                _ => Some(EventKind::Restarted),
            },
        };
        out.extend(
            what.map(|what| event(id, what, Some(placement), Some(placement.cause.clone()))),
        );
        self.count_child(id);
    }

    pub(super) fn write_running(&mut self, id: &Arc<str>, out: &mut Vec<Output>) {
        let (me, version) = (self.me.clone(), self.version(id));
        let Some(local) = self.local_mut(id) else { return };
        let Stage::Running(process) = local.stage else { return };
        if version == Some(local.spec) {
            let (fence, restarts, cause) = (local.fence, local.restarts, local.cause.clone());
            let needs = local.needs.clone();
            self.write_placement(
                id,
                me,
                fence,
                restarts,
                PlacementState::Running(process),
                cause,
                out,
            );
            if needs.is_some() {
                self.set_extras(id, PlacementExtras { needs, ..PlacementExtras::default() });
            }
        }
    }

    pub(super) fn erase(&mut self, id: &Arc<str>, out: &mut Vec<Output>) {
        let Some(child) = self.children.get_mut(id) else { return };
        if child.placement.take().is_some() {
            out.push(Output::Erase(Arc::clone(id)));
        }
    }

    #[expect(clippy::too_many_arguments, reason = "one argument per field of a placement")]
    pub(super) fn write_placement(
        &mut self,
        id: &Arc<str>,
        node: NodeId,
        fence: FencingToken,
        restarts: u32,
        state: PlacementState,
        cause: Cause,
        out: &mut Vec<Output>,
    ) {
        let Some(spec) = self.version(id) else { return };
        let placement = Placement { spec, node, fence, restarts, state, cause };
        let child = self.children.get_or_default(id);
        (child.unwritten, child.extras) = (true, None);
        // Apply the placement now under the old version. `placement_written` supplies the new
        // version.
        let before =
            self.placement_version(id).unwrap_or_else(|| HlcTimestamp::from_bytes([0; 16]));
        self.set_placement(id, before, placement.clone(), out);
        out.push(Output::Write(Arc::clone(id), placement));
    }

    /// Sets the extra fields that are written with the placement that was just decided.
    pub(super) fn set_extras(&mut self, id: &Arc<str>, extras: PlacementExtras) {
        self.children.get_or_default(id).extras = Some(Box::new(extras));
    }

    pub(super) fn assign(
        &mut self,
        id: &Arc<str>,
        to: NodeId,
        restarts: u32,
        refused: Vec<NodeName>,
        cause: Cause,
        out: &mut Vec<Output>,
    ) {
        let fence = self.next_token(id);
        self.write_placement(
            id,
            to,
            fence,
            restarts,
            PlacementState::Assigned { refused },
            cause,
            out,
        );
    }

    /// Resolves a provisional spec that has not reached the replica in time. It was removed, or its
    /// writer died before replicating it, or its writer is unreachable.
    pub(super) fn check_spec(&mut self, id: &Arc<str>, requester: NodeId, out: &mut Vec<Output>) {
        let Some((version, spec)) = self.children.get(id).and_then(|child| child.spec.as_ref())
        else {
            return;
        };
        let has_ended = match self.members.get(&requester.name) {
            Some(member) if member.node.supersedes(&requester) => true,
            Some(member) => {
                matches!(member.standing, MemberStatus::Left { .. } | MemberStatus::Superseded)
            }
            None => requester != self.me,
        };
        out.push(if has_ended {
            Output::Adopt(Arc::clone(id), *version, Arc::clone(spec))
        } else {
            Output::AskAbout { id: Arc::clone(id), version: *version, asker: requester }
        });
    }
}
