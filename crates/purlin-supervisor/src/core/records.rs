//! Applies replicated specs and placements to the core, and writes local placement decisions.

use std::sync::Arc;

use purlin_core::{HlcTimestamp, Instant, NodeId, NodeName};
use purlin_names::directory::Standing;

use super::{Core, Output, PROVISIONAL_FOR, REMOVED_FOR, Stage, What, event};
use crate::{
    kind::Fence,
    record::{Cause, Outlook, Place, PlaceState, Spec},
};

/// How many removed children are remembered.
const REMOVED_MAX: usize = 100_000;

/// The contents of a placement record: the placement and its extra fields.
type PlaceRecord = (Place, Option<Box<Outlook>>);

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
            if self.take_spec(id, version, &spec, out) {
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
    pub fn place_changed(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        place: Option<(HlcTimestamp, Place)>,
        out: &mut Vec<Output>,
    ) {
        let place = place.map(|(version, place)| (version, (place, None)));
        self.place_read(now, id, place, out);
    }

    /// Like [`Core::place_changed`], but includes the record's extra fields.
    pub(crate) fn place_read(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        place: Option<(HlcTimestamp, PlaceRecord)>,
        out: &mut Vec<Output>,
    ) {
        match place {
            Some((version, (place, outlook))) => {
                let child = self.children.of(id);
                let is_told = child.unwritten || child.answered.is_some_and(|until| now < until);
                match &child.place {
                    Some((known, _)) if *known == version => return,
                    // The known placement is newer and has yet to reach the replica. Without
                    // `is_told`, it was removed by a node that had not seen this older one, which
                    // then applies.
                    Some((known, _)) if *known > version && is_told => return,
                    _ => {}
                }
                child.outlook = outlook;
                // This node raised the child's fencing token, but a concurrent write by the child's
                // node overwrote it. Raise it again.
                let given = child.place.as_ref().map(|(_, known)| known).filter(|known| {
                    known.spec == place.spec
                        && known.fence > place.fence
                        && known.cause == Cause::Conflict(self.me.clone())
                });
                let given = given.map(|known| known.fence);
                self.place_written(now, id, version, place, out);
                if let Some(fence) = given {
                    self.outdo(id, fence, out);
                }
                return;
            }
            None => {
                let Some(child) = self.children.get_mut(id) else { return };
                // This removes an earlier placement, and the one from the RPC reply is still in
                // transit. If that one was removed too, so was the spec, which ends the child
                // anyway.
                if child.spec.is_some() && child.answered.is_some_and(|until| now < until) {
                    return;
                }
                (child.place, child.outlook) = (None, None);
                self.count_child(id);
            }
        }
        self.reconcile(now, id, out);
    }

    /// Records that a locally decided placement was written to the replica as `version`.
    pub fn place_written(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        version: HlcTimestamp,
        place: Place,
        out: &mut Vec<Output>,
    ) {
        let child = self.children.of(id);
        (child.unwritten, child.answered) = (false, None);
        self.meet(now, &place.node);
        self.set_place(id, version, place, out);
        self.reconcile(now, id, out);
    }

    /// Whether a failed write of `place` should be retried. It should not if a later decision
    /// replaced it, or if it was a failover from a node that has since returned. The replica's
    /// placement then applies.
    pub(crate) fn still_decides(&mut self, id: &str, place: &Place) -> bool {
        let is_back = match (&place.cause, &place.state) {
            (Cause::NodeLost(node), PlaceState::Assigned { .. }) => {
                let seen = self.members.get(&node.name).filter(|seen| seen.node == *node);
                seen.is_some_and(|seen| seen.standing == Standing::Present)
            }
            _ => false,
        };
        let Some(child) = self.children.get_mut(id) else { return false };
        if child.place.as_ref().is_none_or(|(_, known)| known != place) {
            return false;
        }
        if is_back {
            (child.unwritten, child.place) = (false, None);
            self.count_child(id);
        }
        !is_back
    }

    /// Notes that the replica has `version` of the placement. Returns whether that is the known
    /// version.
    pub(crate) fn place_held(&mut self, id: &str, version: HlcTimestamp) -> bool {
        let Some(child) = self.children.get_mut(id) else { return false };
        let is_held = child.place.as_ref().is_some_and(|(known, _)| *known == version);
        if is_held {
            child.answered = None;
        }
        is_held
    }

    /// Applies a placement from the reply to a start request. The replica may not have it yet.
    pub fn place_answered(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        place: (HlcTimestamp, Place),
        out: &mut Vec<Output>,
    ) {
        if self.place_version(id).is_some_and(|known| known >= place.0) {
            return;
        }
        self.place_changed(now, id, Some(place), out);
        self.children.of(id).answered = Some(now + PROVISIONAL_FOR);
        self.reschedule(now, id);
    }

    /// Handles the requester's reply on whether the child should still run. `None` means no reply.
    pub fn knows(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        version: HlcTimestamp,
        is_known: Option<bool>,
        out: &mut Vec<Output>,
    ) {
        let Some(child) = self.children.get(id) else { return };
        let is_asked = child.provisional.is_some();
        if is_known == Some(false) && is_asked && self.version(id) == Some(version) {
            // The spec was removed before it was replicated.
            self.drop_spec(now, id, None, out);
            self.reconcile(now, id, out);
        }
    }

    /// Applies a spec if it is newer than the known one. Returns whether `version` is now current.
    pub(super) fn take_spec(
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
        let child = self.children.of(id);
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
                if let Some((_, place)) = child.place.as_mut().filter(|(_, it)| it.spec == before) {
                    place.spec = version;
                    let place = place.clone();
                    let outlook = child.outlook.clone();
                    // Republish the placement for the new version, as the child's node or the
                    // planner.
                    if self.is_running(id) {
                        self.write_running(id, out);
                    } else if self.may_plan() {
                        let Place { node, fence, restarts, state, cause, .. } = place;
                        self.write_place(id, node, fence, restarts, state, cause, out);
                        self.children.of(id).outlook = outlook;
                    }
                }
                self.count_child(id);
                return true;
            }
            Some(_) => {
                out.push(event(id, What::Replaced, child.place.as_ref().map(|it| &it.1), None));
            }
            None => self.specs += 1,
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
        out.push(event(id, What::Removed, child.place.as_ref().map(|(_, place)| place), cause));
        self.specs -= 1;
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

    fn set_place(
        &mut self,
        id: &Arc<str>,
        version: HlcTimestamp,
        place: Place,
        out: &mut Vec<Output>,
    ) {
        let child = self.children.of(id);
        let before = child.place.replace((version, place));
        let (_, place) = child.place.as_ref().expect("set above");
        if place.state == PlaceState::Quarantined
            && before.as_ref().is_none_or(|(_, before)| before != place)
        {
            // Restart the quarantine timer.
            child.lacking = None;
        }
        let before = before.map(|(_, before)| before).filter(|it| it.spec == place.spec);
        let what = match (&before, &place.state) {
            (Some(before), _) if before == place => None,
            (_, PlaceState::Quarantined) => Some(What::Quarantined),
            (_, PlaceState::Interrupted) => Some(What::Interrupted),
            (_, PlaceState::Asleep(_)) => Some(What::Slept),
            (_, PlaceState::Refused { .. }) => Some(What::Refused),
            (Some(before), _) if before.node != place.node => Some(What::Moved),
            (_, PlaceState::Assigned { .. }) => None,
            (None, PlaceState::Running(_)) => Some(What::Started),
            (Some(before), PlaceState::Running(_)) => match before.state {
                PlaceState::Assigned { .. } if place.restarts == 0 => Some(What::Started),
                _ => Some(What::Restarted),
            },
        };
        out.extend(what.map(|what| event(id, what, Some(place), Some(place.cause.clone()))));
        self.count_child(id);
    }

    pub(super) fn write_running(&mut self, id: &Arc<str>, out: &mut Vec<Output>) {
        let (me, version) = (self.me.clone(), self.version(id));
        let Some(local) = self.local_of_any(id) else { return };
        let Stage::Running(process) = local.stage else { return };
        if version == Some(local.spec) {
            let (fence, restarts, cause) = (local.fence, local.restarts, local.cause.clone());
            let needs = local.needs.clone();
            self.write_place(id, me, fence, restarts, PlaceState::Running(process), cause, out);
            if needs.is_some() {
                self.set_outlook(id, Outlook { needs, ..Outlook::default() });
            }
        }
    }

    pub(super) fn erase(&mut self, id: &Arc<str>, out: &mut Vec<Output>) {
        let Some(child) = self.children.get_mut(id) else { return };
        if child.place.take().is_some() {
            out.push(Output::Erase(Arc::clone(id)));
        }
    }

    #[expect(clippy::too_many_arguments, reason = "one argument per field of a placement")]
    pub(super) fn write_place(
        &mut self,
        id: &Arc<str>,
        node: NodeId,
        fence: Fence,
        restarts: u32,
        state: PlaceState,
        cause: Cause,
        out: &mut Vec<Output>,
    ) {
        let Some(spec) = self.version(id) else { return };
        let place = Place { spec, node, fence, restarts, state, cause };
        let child = self.children.of(id);
        (child.unwritten, child.outlook) = (true, None);
        // Apply the placement now under the old version. `place_written` supplies the new version.
        let before = self.place_version(id).unwrap_or_else(|| HlcTimestamp::from_bytes([0; 16]));
        self.set_place(id, before, place.clone(), out);
        out.push(Output::Write(Arc::clone(id), place));
    }

    /// Sets the extra fields that are written with the placement that was just decided.
    pub(super) fn set_outlook(&mut self, id: &Arc<str>, outlook: Outlook) {
        self.children.of(id).outlook = Some(Box::new(outlook));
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
        let fence = self.next_fence(id);
        self.write_place(id, to, fence, restarts, PlaceState::Assigned { refused }, cause, out);
    }

    /// Resolves a provisional spec that has not reached the replica in time. It was removed, or its
    /// writer died before replicating it, or its writer is unreachable.
    pub(super) fn ask_about(&mut self, id: &Arc<str>, asker: NodeId, out: &mut Vec<Output>) {
        let Some((version, spec)) = self.children.get(id).and_then(|child| child.spec.as_ref())
        else {
            return;
        };
        let is_over = match self.members.get(&asker.name) {
            Some(seen) if seen.node.supersedes(&asker) => true,
            Some(seen) => matches!(seen.standing, Standing::Left { .. } | Standing::Superseded),
            None => asker != self.me,
        };
        out.push(if is_over {
            Output::Adopt(Arc::clone(id), *version, Arc::clone(spec))
        } else {
            Output::AskAbout { id: Arc::clone(id), version: *version, asker }
        });
    }
}
