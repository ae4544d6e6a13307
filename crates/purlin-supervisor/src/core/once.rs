//! Run-once children ([`Kind::RUNS_ONCE`](crate::Kind::RUNS_ONCE)). A drain waits for
//! such a child to finish. If its node is lost first, the child is marked as interrupted instead of
//! being restarted.

use std::{sync::Arc, time::Duration};

use purlin_process::{ExitReason, Restart};

use super::{Core, Stage};
use crate::{
    core::Output,
    record::{Cause, PlacementState, Spec},
};

/// How long a run-once child may be unplaced before it counts as interrupted. Longer than a start
/// can take, including attempts on other nodes.
pub(super) const UNPLACED_FOR: Duration = Duration::from_secs(60);

impl Core {
    /// Marks the temporary children of `kind` as run-once.
    pub fn set_runs_once(&mut self, kind: &Arc<str>) {
        self.run_once_kinds.insert(Arc::clone(kind));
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
        spec.options.restart == Restart::Temporary && self.run_once_kinds.contains(&spec.kind)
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
        let Some((_, placement)) = self.child(id) else { return };
        let (node, fence, restarts) = match placement {
            Some(placement) => (placement.node.clone(), placement.fence, placement.restarts),
            None => (self.me.clone(), self.next_token(id), 0),
        };
        let cause = Cause::Interrupted(Cause::truncated(&why));
        self.write_placement(id, node, fence, restarts, PlacementState::Interrupted, cause, out);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use purlin_core::{Hlc, HlcTimestamp, Instant, NodeId, WallTime};
    use purlin_names::directory::MemberStatus;
    use purlin_process::ProcessId;

    use super::*;
    use crate::{
        core::{CoreConfig, Gate, MemberInfo, StopReason},
        kind::FencingToken,
        placement::Candidate,
        record::{ChildOptions, Host, Placement},
    };

    fn node(name: &str) -> NodeId {
        format!("{name}@1").parse().unwrap()
    }

    /// The core of n1 in a cluster of two hosts, with one run-once job.
    struct Fixture {
        core: Core,
        id: Arc<str>,
        hlc: Hlc,
        placement: Placement,
        out: Vec<Output>,
    }

    const NOW: Instant = Instant::ZERO;

    impl Fixture {
        fn new(on: &str) -> Self {
            let hlc = Hlc::new(&node("n1"));
            let spec = hlc.now(WallTime::from_millis(1)).unwrap();
            let placement = Placement {
                spec,
                node: node(on),
                fence: FencingToken(1),
                restarts: 0,
                state: PlacementState::Assigned { refused: Vec::new() },
                cause: Cause::Asked,
            };
            let (core, out) = (Core::new(node("n1"), CoreConfig::default()), Vec::new());
            let mut fixture = Self { core, id: "job".into(), hlc, placement, out };
            fixture.core.set_runs_once(&"exec".into());
            fixture.members([("n1", MemberStatus::Present), ("n2", MemberStatus::Present)]);
            for (name, since) in [("n1", spec), ("n2", fixture.stamp())] {
                let host = Host { since, kinds: ["exec".into()].into(), cost: None };
                fixture.core.host_changed(NOW, &node(name), Some(host));
            }
            let options = ChildOptions { restart: Restart::Temporary, ..ChildOptions::default() };
            let job = Spec { kind: "exec".into(), args: Bytes::new(), options: Arc::new(options) };
            fixture.core.spec_changed(
                NOW,
                &fixture.id,
                Some((spec, Arc::new(job))),
                &mut fixture.out,
            );
            fixture.set_placement(fixture.placement.clone());
            if on == "n1" {
                fixture.core.started(
                    NOW,
                    &fixture.id,
                    FencingToken(1),
                    ProcessId(7),
                    &mut fixture.out,
                );
            }
            let running = PlacementState::Running(ProcessId(7));
            fixture.set_placement(Placement { state: running, ..fixture.placement.clone() });
            fixture.out.clear();
            fixture
        }

        fn stamp(&self) -> HlcTimestamp {
            self.hlc.now(WallTime::from_millis(2)).unwrap()
        }

        fn set_placement(&mut self, placement: Placement) {
            let at = self.stamp();
            self.core.placement_changed(NOW, &self.id, Some((at, placement)), &mut self.out);
        }

        fn members<const N: usize>(&mut self, members: [(&str, MemberStatus); N]) {
            let member = members.map(|(name, standing)| {
                let candidate =
                    (standing == MemberStatus::Present).then(|| Candidate::new(node(name)));
                MemberInfo { node: node(name), standing, candidate }
            });
            self.core.members_changed(NOW, member.to_vec(), &mut self.out);
        }

        fn is_interrupted(&self, why: &str) -> bool {
            let (_, placement) = self.core.child("job").expect("the child exists");
            let placement = placement.expect("the child has a placement");
            placement.state == PlacementState::Interrupted
                && placement.cause == Cause::Interrupted(why.into())
                && !self.is_started()
        }

        fn is_started(&self) -> bool {
            self.out.iter().any(|it| matches!(it, Output::Start { .. } | Output::HandOff { .. }))
        }
    }

    #[test]
    fn a_drain_lets_a_run_once_child_finish() {
        let mut fixture = Fixture::new("n1");
        fixture.core.drain(NOW, &mut fixture.out);
        assert_eq!(fixture.out, [], "the child is not stopped");
        assert!(fixture.core.can_drain_progress());
        assert!(fixture.core.finishing().eq([&fixture.id]));
        fixture.core.ended(NOW, &fixture.id, ProcessId(7), &ExitReason::Normal, &mut fixture.out);
        assert_eq!(fixture.core.child("job"), None);
        assert!(!fixture.is_started() && fixture.core.local_count() == 0);
    }

    #[test]
    fn a_failure_during_a_drain_counts_as_an_interruption() {
        let mut fixture = Fixture::new("n1");
        fixture.core.drain(NOW, &mut fixture.out);
        let reason = ExitReason::failed("killed by SIGTERM");
        fixture.core.ended(NOW, &fixture.id, ProcessId(7), &reason, &mut fixture.out);
        assert!(
            fixture.is_interrupted("failed: killed by SIGTERM"),
            "{:?}",
            fixture.core.child("job")
        );
    }

    #[test]
    fn a_kill_counts_as_an_interruption_unlike_a_failure() {
        let ended = |reason| {
            let mut fixture = Fixture::new("n1");
            fixture.core.ended(NOW, &fixture.id, ProcessId(7), &reason, &mut fixture.out);
            fixture
        };
        assert!(ended(ExitReason::Killed).is_interrupted("killed"));
        assert_eq!(ended(ExitReason::failed("exit status 3")).core.child("job"), None);
    }

    #[test]
    fn a_run_once_child_of_a_lost_node_restarts_only_when_released() {
        for (standing, why) in [
            (MemberStatus::Down, "n2 is down"),
            (MemberStatus::Left { drained: true }, "n2 has left"),
        ] {
            let mut fixture = Fixture::new("n2");
            fixture.members([("n1", MemberStatus::Present), ("n2", standing)]);
            let hours = |hours: u64| NOW + Duration::from_secs(hours * 3_600);
            fixture.core.handle_timers(hours(1), &mut fixture.out);
            fixture.core.handle_timers(hours(5), &mut fixture.out);
            assert!(fixture.is_interrupted(why), "{:?}", fixture.core.child("job"));
            assert!(fixture.core.release(hours(5), &fixture.id, &mut fixture.out));
            let placement = fixture.core.child("job").unwrap().1.unwrap();
            assert!(matches!(placement.state, PlacementState::Assigned { .. }), "{placement:?}");
        }
    }

    #[test]
    fn a_run_once_child_stopped_by_a_partition_does_not_restart_after_the_heal() {
        let mut fixture = Fixture::new("n1");
        fixture.core.gate_changed(NOW, Gate::Shut("1 of 3".into()), &mut fixture.out);
        let stopped = |it: &Output| matches!(it, Output::Stop(_, _, StopReason::Split(_)));
        assert!(fixture.out.iter().any(stopped), "{:?}", fixture.out);
        fixture.core.ended(NOW, &fixture.id, ProcessId(7), &ExitReason::Shutdown, &mut fixture.out);
        fixture.core.gate_changed(NOW, Gate::Open, &mut fixture.out);
        assert!(
            fixture.is_interrupted("stopped by a partition"),
            "{:?}",
            fixture.core.child("job")
        );
    }

    #[test]
    fn a_run_once_child_stopped_by_a_partition_does_not_move_in_a_drain() {
        let mut fixture = Fixture::new("n1");
        fixture.core.gate_changed(NOW, Gate::Shut("1 of 3".into()), &mut fixture.out);
        fixture.core.drain(NOW, &mut fixture.out);
        fixture.core.ended(NOW, &fixture.id, ProcessId(7), &ExitReason::Shutdown, &mut fixture.out);
        assert!(
            fixture.is_interrupted("stopped by a partition"),
            "{:?}",
            fixture.core.child("job")
        );
    }

    #[test]
    fn a_run_once_child_wrongly_considered_lost_keeps_running() {
        let mut fixture = Fixture::new("n1");
        let cause = Cause::Interrupted("n1 is down".into());
        fixture.set_placement(Placement {
            state: PlacementState::Interrupted,
            cause,
            ..fixture.placement.clone()
        });
        let (_, placement) = fixture.core.child("job").unwrap();
        assert_eq!(placement.unwrap().state, PlacementState::Running(ProcessId(7)));
        assert!(!fixture.is_started());
    }

    #[test]
    fn a_child_that_misses_the_drain_deadline_is_interrupted_with_that_cause() {
        let mut fixture = Fixture::new("n1");
        fixture.core.drain(NOW, &mut fixture.out);
        fixture.core.stop_stranded(&mut fixture.out);
        fixture.core.ended(NOW, &fixture.id, ProcessId(7), &ExitReason::Shutdown, &mut fixture.out);
        assert!(fixture.is_interrupted("the drain deadline of n1 passed"));
    }
}
