//! Run-once children ([`Kind::RUNS_ONCE`](crate::Kind::RUNS_ONCE)). A drain waits for
//! such a child to finish. If its node is lost first, the child is marked as interrupted instead of
//! being restarted.

use std::{sync::Arc, time::Duration};

use purlin_process::{ExitReason, Restart};

use super::{Core, Stage};
use crate::{
    core::Output,
    record::{Cause, PlaceState, Spec},
};

/// How long a run-once child may be unplaced before it counts as interrupted. Longer than a start
/// can take, including attempts on other nodes.
pub(super) const UNPLACED_FOR: Duration = Duration::from_secs(60);

impl Core {
    /// Marks the temporary children of `kind` as run-once.
    pub fn set_runs_once(&mut self, kind: &Arc<str>) {
        self.once.insert(Arc::clone(kind));
    }

    /// Returns the ids of the local run-once children that a drain waits for.
    pub fn finishing(&self) -> impl Iterator<Item = &Arc<str>> {
        let here = self.children.iter().filter(|(_, child)| {
            let stage = child.local.as_ref().map(|local| &local.stage);
            matches!(stage, Some(Stage::Starting | Stage::Running(_)))
        });
        here.map(|(id, _)| id).filter(move |id| self.runs_once(id))
    }

    /// Whether a child started from `spec` is run-once.
    pub(super) fn is_once(&self, spec: &Spec) -> bool {
        spec.options.restart == Restart::Temporary && self.once.contains(&spec.kind)
    }

    pub(super) fn runs_once(&self, id: &str) -> bool {
        self.child(id).is_some_and(|(spec, _)| self.is_once(spec))
    }

    /// Whether an exit with `reason` means that a run-once child was interrupted.
    pub(super) fn is_interruption(&self, id: &str, reason: &ExitReason) -> bool {
        // A process that fails during a drain may have received the same signal as its node.
        let in_drain = self.draining && !reason.is_normal();
        (in_drain || *reason == ExitReason::Killed) && self.runs_once(id)
    }

    /// Marks the child as interrupted, with the reason. It stays so until it is released or
    /// removed.
    pub(super) fn interrupt(&mut self, id: &Arc<str>, why: &str, out: &mut Vec<Output>) {
        let Some((_, place)) = self.child(id) else { return };
        let (node, fence, restarts) = match place {
            Some(place) => (place.node.clone(), place.fence, place.restarts),
            None => (self.me.clone(), self.next_fence(id), 0),
        };
        let cause = Cause::Interrupted(Cause::words(&why));
        self.write_place(id, node, fence, restarts, PlaceState::Interrupted, cause, out);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use purlin_core::{Hlc, HlcTimestamp, Instant, NodeId, WallTime};
    use purlin_names::directory::Standing;
    use purlin_process::ProcessId;

    use super::*;
    use crate::{
        core::{CoreConfig, Gate, Seen, StopWhy},
        kind::Fence,
        placement::Candidate,
        record::{ChildOptions, Host, Place},
    };

    fn node(name: &str) -> NodeId {
        format!("{name}@1").parse().unwrap()
    }

    /// The core of n1 in a cluster of two hosts, with one run-once job.
    struct Scene {
        core: Core,
        id: Arc<str>,
        hlc: Hlc,
        place: Place,
        out: Vec<Output>,
    }

    const NOW: Instant = Instant::ZERO;

    impl Scene {
        fn new(on: &str) -> Self {
            let hlc = Hlc::new(&node("n1"));
            let spec = hlc.now(WallTime::from_millis(1)).unwrap();
            let place = Place {
                spec,
                node: node(on),
                fence: Fence(1),
                restarts: 0,
                state: PlaceState::Assigned { refused: Vec::new() },
                cause: Cause::Asked,
            };
            let (core, out) = (Core::new(node("n1"), CoreConfig::default()), Vec::new());
            let mut scene = Self { core, id: "job".into(), hlc, place, out };
            scene.core.set_runs_once(&"exec".into());
            scene.members([("n1", Standing::Present), ("n2", Standing::Present)]);
            for (name, since) in [("n1", spec), ("n2", scene.stamp())] {
                let host = Host { since, kinds: ["exec".into()].into(), cost: None };
                scene.core.host_changed(NOW, &node(name), Some(host));
            }
            let options = ChildOptions { restart: Restart::Temporary, ..ChildOptions::default() };
            let job = Spec { kind: "exec".into(), args: Bytes::new(), options: Arc::new(options) };
            scene.core.spec_changed(NOW, &scene.id, Some((spec, Arc::new(job))), &mut scene.out);
            scene.place_is(scene.place.clone());
            if on == "n1" {
                scene.core.started(NOW, &scene.id, Fence(1), ProcessId(7), &mut scene.out);
            }
            let running = PlaceState::Running(ProcessId(7));
            scene.place_is(Place { state: running, ..scene.place.clone() });
            scene.out.clear();
            scene
        }

        fn stamp(&self) -> HlcTimestamp {
            self.hlc.now(WallTime::from_millis(2)).unwrap()
        }

        fn place_is(&mut self, place: Place) {
            let at = self.stamp();
            self.core.place_changed(NOW, &self.id, Some((at, place)), &mut self.out);
        }

        fn members<const N: usize>(&mut self, members: [(&str, Standing); N]) {
            let seen = members.map(|(name, standing)| {
                let candidate = (standing == Standing::Present).then(|| Candidate::new(node(name)));
                Seen { node: node(name), standing, candidate }
            });
            self.core.members_changed(NOW, seen.to_vec(), &mut self.out);
        }

        fn is_interrupted(&self, why: &str) -> bool {
            let (_, place) = self.core.child("job").expect("the child exists");
            let place = place.expect("the child has a placement");
            place.state == PlaceState::Interrupted
                && place.cause == Cause::Interrupted(why.into())
                && !self.is_started()
        }

        fn is_started(&self) -> bool {
            self.out.iter().any(|it| matches!(it, Output::Start { .. } | Output::HandOff { .. }))
        }
    }

    #[test]
    fn a_drain_lets_a_run_once_child_finish() {
        let mut scene = Scene::new("n1");
        scene.core.drain(NOW, &mut scene.out);
        assert_eq!(scene.out, [], "the child is not stopped");
        assert!(scene.core.is_emptying());
        assert!(scene.core.finishing().eq([&scene.id]));
        scene.core.ended(NOW, &scene.id, ProcessId(7), &ExitReason::Normal, &mut scene.out);
        assert_eq!(scene.core.child("job"), None);
        assert!(!scene.is_started() && scene.core.here() == 0);
    }

    #[test]
    fn a_failure_during_a_drain_counts_as_an_interruption() {
        let mut scene = Scene::new("n1");
        scene.core.drain(NOW, &mut scene.out);
        let reason = ExitReason::failed("killed by SIGTERM");
        scene.core.ended(NOW, &scene.id, ProcessId(7), &reason, &mut scene.out);
        assert!(scene.is_interrupted("failed: killed by SIGTERM"), "{:?}", scene.core.child("job"));
    }

    #[test]
    fn a_kill_counts_as_an_interruption_unlike_a_failure() {
        let ended = |reason| {
            let mut scene = Scene::new("n1");
            scene.core.ended(NOW, &scene.id, ProcessId(7), &reason, &mut scene.out);
            scene
        };
        assert!(ended(ExitReason::Killed).is_interrupted("killed"));
        assert_eq!(ended(ExitReason::failed("exit status 3")).core.child("job"), None);
    }

    #[test]
    fn a_run_once_child_of_a_lost_node_restarts_only_when_released() {
        for (standing, why) in
            [(Standing::Down, "n2 is down"), (Standing::Left { drained: true }, "n2 has left")]
        {
            let mut scene = Scene::new("n2");
            scene.members([("n1", Standing::Present), ("n2", standing)]);
            let hours = |hours: u64| NOW + Duration::from_secs(hours * 3_600);
            scene.core.woke(hours(1), &mut scene.out);
            scene.core.woke(hours(5), &mut scene.out);
            assert!(scene.is_interrupted(why), "{:?}", scene.core.child("job"));
            assert!(scene.core.release(hours(5), &scene.id, &mut scene.out));
            let place = scene.core.child("job").unwrap().1.unwrap();
            assert!(matches!(place.state, PlaceState::Assigned { .. }), "{place:?}");
        }
    }

    #[test]
    fn a_run_once_child_stopped_by_a_partition_does_not_restart_after_the_heal() {
        let mut scene = Scene::new("n1");
        scene.core.gate_changed(NOW, Gate::Shut("1 of 3".into()), &mut scene.out);
        let stopped = |it: &Output| matches!(it, Output::Stop(_, _, StopWhy::Split(_)));
        assert!(scene.out.iter().any(stopped), "{:?}", scene.out);
        scene.core.ended(NOW, &scene.id, ProcessId(7), &ExitReason::Shutdown, &mut scene.out);
        scene.core.gate_changed(NOW, Gate::Open, &mut scene.out);
        assert!(scene.is_interrupted("stopped by a partition"), "{:?}", scene.core.child("job"));
    }

    #[test]
    fn a_run_once_child_stopped_by_a_partition_does_not_move_in_a_drain() {
        let mut scene = Scene::new("n1");
        scene.core.gate_changed(NOW, Gate::Shut("1 of 3".into()), &mut scene.out);
        scene.core.drain(NOW, &mut scene.out);
        scene.core.ended(NOW, &scene.id, ProcessId(7), &ExitReason::Shutdown, &mut scene.out);
        assert!(scene.is_interrupted("stopped by a partition"), "{:?}", scene.core.child("job"));
    }

    #[test]
    fn a_run_once_child_wrongly_considered_lost_keeps_running() {
        let mut scene = Scene::new("n1");
        let cause = Cause::Interrupted("n1 is down".into());
        scene.place_is(Place { state: PlaceState::Interrupted, cause, ..scene.place.clone() });
        let (_, place) = scene.core.child("job").unwrap();
        assert_eq!(place.unwrap().state, PlaceState::Running(ProcessId(7)));
        assert!(!scene.is_started());
    }

    #[test]
    fn a_child_that_misses_the_drain_deadline_is_interrupted_with_that_cause() {
        let mut scene = Scene::new("n1");
        scene.core.drain(NOW, &mut scene.out);
        scene.core.stop_stranded(&mut scene.out);
        scene.core.ended(NOW, &scene.id, ProcessId(7), &ExitReason::Shutdown, &mut scene.out);
        assert!(scene.is_interrupted("the drain deadline of n1 passed"));
    }
}
