use bytes::Bytes;
use purlin_core::{Hlc, Incarnation, WallTime};
use purlin_process::{ExitReason, Restart};

use super::*;
use crate::{
    kind::KindError,
    placement::Constraints,
    record::{self, ChildOptions, PlacementState},
};

fn node(name: &str) -> NodeId {
    NodeId::new(NodeName::parse(name).unwrap(), Incarnation(1))
}

/// Returns a core on n1 that has one spec, and an unapplied placement of that child on n2.
fn started() -> (Core, Arc<str>, HlcTimestamp, (HlcTimestamp, Placement)) {
    let hlc = Hlc::new(&node("n1"));
    let stamp = |at| hlc.now(WallTime::from_millis(at)).unwrap();
    let (of, version) = (stamp(1), stamp(2));
    let mut core = Core::new(node("n1"), CoreConfig::default());
    let id: Arc<str> = "job".into();
    let spec = Spec {
        kind: "exec".into(),
        args: Bytes::new(),
        options: Arc::new(ChildOptions::default()),
    };
    core.spec_changed(Instant::ZERO, &id, Some((of, Arc::new(spec))), &mut Vec::new());
    let placement = Placement {
        spec: of,
        node: node("n2"),
        fence: FencingToken(1),
        restarts: 0,
        state: PlacementState::Running(ProcessId(7)),
        cause: Cause::Asked,
    };
    (core, id, of, (version, placement))
}

#[test]
fn a_placement_from_a_reply_survives_a_stale_removal() {
    let (mut core, id, _, placement) = started();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    core.placement_replied(now, &id, placement.clone(), &mut out);
    // The removal of an earlier placement of the same id arrives late.
    core.placement_changed(now, &id, None, &mut out);
    assert_eq!(core.child("job").unwrap().1, Some(&placement.1));
    // After the provisional period, the replica is authoritative again.
    core.placement_changed(now + PROVISIONAL_FOR, &id, None, &mut out);
    assert_eq!(core.child("job").unwrap().1, None);
}

#[test]
fn a_child_whose_token_was_raised_during_its_start_restarts_above_that_token() {
    let (mut core, id, hlc, placement) = runs_here();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    core.ended(now, &id, ProcessId(7), &ExitReason::Panicked("boom".into()), &mut out);
    core.handle_timers(now + Duration::from_secs(60), &mut out);
    let starts = |out: &[Output]| {
        let fence = out.iter().find_map(|it| match it {
            Output::Start { fence, .. } => Some(*fence),
            _ => None,
        });
        fence.expect("the child restarts")
    };
    let first = starts(&out);
    // A losing copy on another node had a greater fencing token.
    let raised = Placement {
        fence: FencingToken(first.0 + 5),
        state: PlacementState::Assigned { refused: Vec::new() },
        ..placement
    };
    let at = hlc.now(WallTime::from_millis(9)).unwrap();
    core.placement_changed(now, &id, Some((at, raised)), &mut out);
    out.clear();
    core.started(now, &id, first, ProcessId(8), &mut out);
    assert!(!out.iter().any(|it| matches!(it, Output::Write(..))), "{out:?}");
    core.handoff_finished(now, &id, first, Ok(None), &mut out);
    assert!(starts(&out) > FencingToken(first.0 + 5));
}

#[test]
fn removing_a_placement_exposes_the_earlier_concurrent_one() {
    let (mut core, id, version, (at, placement)) = started();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let later = Placement { node: node("n3"), fence: FencingToken(2), ..placement.clone() };
    // Two concurrent writes: the replica shows the later placement until only that one is removed.
    core.placement_changed(now, &id, Some((at, later)), &mut out);
    core.placement_changed(now, &id, Some((version, placement.clone())), &mut out);
    assert_eq!(core.child("job").unwrap().1, Some(&placement));
}

#[test]
fn a_placement_from_a_reply_overrides_the_replica_for_a_bounded_time() {
    let (mut core, id, version, (at, placement)) = started();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let earlier = (version, Placement { node: node("n3"), ..placement.clone() });
    core.placement_replied(now, &id, (at, placement.clone()), &mut out);
    core.placement_changed(now, &id, Some(earlier.clone()), &mut out);
    assert_eq!(core.child("job").unwrap().1, Some(&placement));
    // The writer may have died before replicating the placement, so the core rereads the replica.
    out.clear();
    let until = now + PROVISIONAL_FOR;
    core.handle_timers(until, &mut out);
    assert!(out.iter().any(|it| matches!(it, Output::Look(_))), "{out:?}");
    core.placement_changed(until, &id, Some(earlier.clone()), &mut out);
    assert_eq!(core.child("job").unwrap().1, Some(&earlier.1));
}

#[test]
fn a_slow_node_does_not_decline_a_child_that_runs_elsewhere() {
    let (mut core, id, version, placement) = started();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let members = ["n1", "n2"].map(|name| {
        let candidate = Some(Candidate::new(node(name)));
        MemberInfo { node: node(name), standing: MemberStatus::Present, candidate }
    });
    core.members_changed(now, members.to_vec(), &mut out);
    let host = Host { since: version, kinds: ["exec".into()].into(), cost: None };
    core.host_changed(now, &node("n2"), Some(host));
    core.slow_changed(now, vec![node("n1").name]);
    let (spec, fence) = (Arc::clone(core.child(&id).unwrap().0), FencingToken(1));
    let request =
        StartRequest { version, spec, fence, restarts: 0, state: None, cause: Cause::Woken };
    assert!(core.declines(now, &id, &request));
    core.placement_changed(now, &id, Some(placement), &mut out);
    assert!(!core.declines(now, &id, &request));
}

/// Like [`started`], but the child runs on n1 as process 7 with token 1, and n2 and n3 are members.
fn runs_here() -> (Core, Arc<str>, Hlc, Placement) {
    let (mut core, id, _, (at, mut placement)) = started();
    placement.node = node("n1");
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let members = ["n1", "n2", "n3"].map(|name| {
        let candidate = Some(Candidate::new(node(name)));
        MemberInfo { node: node(name), standing: MemberStatus::Present, candidate }
    });
    core.members_changed(now, members.to_vec(), &mut out);
    let assigned =
        Placement { state: PlacementState::Assigned { refused: Vec::new() }, ..placement.clone() };
    core.placement_changed(now, &id, Some((at, assigned)), &mut out);
    core.started(now, &id, FencingToken(1), ProcessId(7), &mut out);
    let hlc = Hlc::new(&node("n2"));
    let at = hlc.observe(at, WallTime::from_millis(3)).unwrap();
    core.placement_changed(now, &id, Some((at, placement.clone())), &mut out);
    assert_eq!(core.child("job").unwrap().1, Some(&placement));
    (core, id, hlc, placement)
}

fn handoff() -> Option<HandoffState> {
    Some(HandoffState { version: 1, bytes: Bytes::from_static(b"child state") })
}

/// The state that the next process is started from.
fn start_of(out: &[Output]) -> Option<&HandoffState> {
    out.iter().find_map(|output| match output {
        Output::Start { state, .. } => state.as_ref(),
        _ => None,
    })
}

fn loses(out: &[Output]) -> bool {
    out.iter().any(|it| matches!(it, Output::Lose { process: ProcessId(8), .. }))
}

#[test]
fn state_handed_off_by_a_losing_copy_is_merged_into_the_winner() {
    let (mut core, id, hlc, placement) = runs_here();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    assert!(core.move_here(now, &id, &node("n2"), &mut out));
    // A placement from the other side of a partition arrives during the handoff.
    let other =
        Placement { node: node("n3"), state: PlacementState::Running(ProcessId(9)), ..placement };
    let at = hlc.now(WallTime::from_millis(4)).unwrap();
    core.placement_changed(now, &id, Some((at, other.clone())), &mut out);
    out.clear();
    core.handoff_finished(now, &id, FencingToken(1), Ok(handoff()), &mut out);
    assert_eq!(start_of(&out), handoff().as_ref());
    out.clear();
    core.started(now, &id, FencingToken(1), ProcessId(8), &mut out);
    assert!(loses(&out), "{out:?}");
    assert_eq!(
        core.child("job").unwrap().1.unwrap().node,
        node("n3"),
        "the winner keeps the placement"
    );
}

#[test]
fn state_that_the_destination_did_not_use_is_merged_into_its_copy() {
    let (mut core, id, hlc, placement) = runs_here();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    assert!(core.move_here(now, &id, &node("n2"), &mut out));
    core.handoff_finished(now, &id, FencingToken(1), Ok(handoff()), &mut out);
    let deliver = out.iter().find(|it| matches!(it, Output::Deliver { .. }));
    let Some(Output::Deliver { ask: request, .. }) = deliver else { panic!("{out:?}") };
    let (fence, cause) = (request.fence, request.cause.clone());
    let at = |millis| hlc.now(WallTime::from_millis(millis)).unwrap();
    let process = PlacementState::Running(ProcessId(9));
    let there = Placement { node: node("n2"), fence, cause, state: process, ..placement.clone() };
    // The destination already runs a copy that was started during a partition.
    let own = Placement { cause: Cause::NodeLost(node("n1")), ..there.clone() };
    out.clear();
    core.delivered(now, &id, Ok((at(4), own)), &mut out);
    assert_eq!(start_of(&out), handoff().as_ref());
    out.clear();
    core.started(now, &id, fence, ProcessId(8), &mut out);
    assert!(loses(&out), "{out:?}");

    // If the destination started from the handed-off state, nothing remains on this node.
    let (mut core, id, ..) = runs_here();
    core.move_here(now, &id, &node("n2"), &mut out);
    core.handoff_finished(now, &id, FencingToken(1), Ok(handoff()), &mut out);
    out.clear();
    core.delivered(now, &id, Ok((at(5), there)), &mut out);
    assert_eq!((start_of(&out), core.local_count()), (None, 0));
}

#[test]
fn a_stopped_side_restarts_nothing_until_all_records_have_arrived() {
    let (mut core, id, hlc, placement) = runs_here();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    core.gate_changed(now, Gate::Shut("1 of 3 voters".into()), &mut out);
    core.ended(now, &id, ProcessId(7), &ExitReason::Normal, &mut out);
    assert_eq!(core.local_count(), 0);
    // The partition heals: the other members are alive, but their records have not arrived.
    core.records_complete(now, false, &mut out);
    out.clear();
    core.gate_changed(now, Gate::Open, &mut out);
    core.handle_timers(now, &mut out);
    let is_start = |it: &Output| matches!(it, Output::Start { .. });
    assert!(!out.iter().any(is_start), "{out:?}");
    // The first core's child was taken over and must not start. The second core's child restarts.
    let other =
        Placement { node: node("n3"), state: PlacementState::Running(ProcessId(9)), ..placement };
    let at = hlc.now(WallTime::from_millis(4)).unwrap();
    let mut both = [core, runs_here().0];
    both[1].gate_changed(now, Gate::Shut("1 of 3 voters".into()), &mut out);
    both[1].ended(now, &id, ProcessId(7), &ExitReason::Normal, &mut out);
    both[1].records_complete(now, false, &mut out);
    both[1].gate_changed(now, Gate::Open, &mut out);
    both[0].placement_changed(now, &id, Some((at, other)), &mut out);
    let starts = both.map(|mut core| {
        let mut out = Vec::new();
        core.records_complete(now, true, &mut out);
        out.iter().filter(|it| is_start(it)).count()
    });
    assert_eq!(starts, [0, 1]);
}

fn members(core: &mut Core, standings: [(&str, MemberStatus); 2]) -> Vec<Output> {
    let members = standings.map(|(name, standing)| {
        let fits = standing == MemberStatus::Present;
        let candidate = fits.then(|| Candidate::new(node(name)));
        MemberInfo { node: node(name), standing, candidate }
    });
    let mut out = Vec::new();
    core.members_changed(Instant::ZERO, members.to_vec(), &mut out);
    out
}

fn hands_off(out: &[Output]) -> bool {
    out.iter().any(|it| matches!(it, Output::HandOff { process: ProcessId(7), .. }))
}

fn ends(out: &[Output]) -> bool {
    out.iter().any(|it| matches!(it, Output::Lose { .. } | Output::Stop(..)))
}

#[test]
fn a_running_copy_does_not_lose_to_a_copy_on_a_lost_node() {
    let (mut core, id, hlc, placement) = runs_here();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    members(&mut core, [("n2", MemberStatus::Present), ("n3", MemberStatus::Down)]);
    let state = PlacementState::Running(ProcessId(9));
    let there = Placement { node: node("n3"), fence: FencingToken(5), state, ..placement };
    let at = hlc.now(WallTime::from_millis(4)).unwrap();
    core.placement_changed(now, &id, Some((at, there)), &mut out);
    assert!(!ends(&out), "{out:?}");
    // The local copy keeps its state and gets a fencing token above the other copy's.
    let mine = core.child("job").unwrap().1.unwrap().clone();
    assert!(mine.node == node("n1") && mine.fence > FencingToken(5), "{mine:?}");
    let at = hlc.now(WallTime::from_millis(5)).unwrap();
    core.placement_changed(now, &id, Some((at, mine)), &mut out);
    assert!(hands_off(&out), "{out:?}");
}

#[test]
fn a_losing_copy_survives_if_the_winners_node_is_lost() {
    let (mut core, id, hlc, placement) = runs_here();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let state = PlacementState::Running(ProcessId(9));
    let there = Placement { node: node("n3"), state, ..placement };
    let at = hlc.now(WallTime::from_millis(4)).unwrap();
    core.placement_changed(now, &id, Some((at, there)), &mut out);
    assert!(core.is_losing("job", ProcessId(7)), "{out:?}");
    let mut out = members(&mut core, [("n2", MemberStatus::Present), ("n3", MemberStatus::Down)]);
    let mine = core.child("job").unwrap().1.unwrap().clone();
    assert_eq!(mine.node, node("n1"));
    let at = hlc.now(WallTime::from_millis(9)).unwrap();
    core.placement_changed(now, &id, Some((at, mine)), &mut out);
    assert!(hands_off(&out) && !core.is_losing("job", ProcessId(7)), "{out:?}");
    out.clear();
    core.handoff_finished(now, &id, FencingToken(1), Ok(handoff()), &mut out);
    assert_eq!(start_of(&out), handoff().as_ref());
}

#[test]
fn both_copies_run_while_the_state_of_the_other_node_is_unknown() {
    let (mut core, id, hlc, placement) = runs_here();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let state = PlacementState::Running(ProcessId(9));
    // n9 is not in the member list, and n3 is down while the split policy is undecided.
    for (who, gate) in [("n9", Gate::Open), ("n3", Gate::Waiting)] {
        members(&mut core, [("n2", MemberStatus::Present), ("n3", MemberStatus::Down)]);
        core.gate_changed(now, gate, &mut out);
        let there = Placement { node: node(who), state: state.clone(), ..placement.clone() };
        let at = hlc.now(WallTime::from_millis(4)).unwrap();
        out.clear();
        core.placement_changed(now, &id, Some((at, there)), &mut out);
        assert!(!ends(&out) && !hands_off(&out), "{out:?}");
    }
    // n3 returns, so the local copy loses.
    let out = members(&mut core, [("n2", MemberStatus::Present), ("n3", MemberStatus::Present)]);
    assert!(out.iter().any(|it| matches!(it, Output::Lose { .. })), "{out:?}");
}

#[test]
fn a_running_copy_does_not_lose_to_a_quarantined_copy() {
    let (mut core, id, hlc, placement) = runs_here();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let there =
        Placement { node: node("n2"), state: PlacementState::Quarantined, ..placement.clone() };
    let at = hlc.now(WallTime::from_millis(4)).unwrap();
    core.placement_changed(now, &id, Some((at, there)), &mut out);
    assert!(!ends(&out), "{out:?}");
    let mine = core.child("job").unwrap().1.unwrap();
    assert_eq!(mine.node, placement.node);
}

/// Returns n1's response to a handoff by n2, while its replica shows a quarantine with token 5.
fn hand_off_to_a_quarantine(fence: FencingToken) -> StartResponse {
    let (mut core, id, version, (at, placement)) = started();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    members(&mut core, [("n1", MemberStatus::Present), ("n2", MemberStatus::Present)]);
    let placement =
        Placement { fence: FencingToken(5), state: PlacementState::Quarantined, ..placement };
    core.placement_changed(now, &id, Some((at, placement)), &mut out);
    let (spec, cause) = (Arc::clone(core.child("job").unwrap().0), Cause::Rebalanced(node("n2")));
    let request = StartRequest { version, spec, fence, restarts: 0, state: None, cause };
    core.start_here(now, &id, request, Some(&node("n2")), &mut out)
}

#[test]
fn a_released_child_moves_to_a_node_that_still_sees_its_quarantine() {
    let response = hand_off_to_a_quarantine(FencingToken(7));
    assert!(matches!(response, StartResponse::Starting), "{response:?}");
}

#[test]
fn a_handoff_from_before_a_quarantine_does_not_start_the_child() {
    let response = hand_off_to_a_quarantine(FencingToken(5));
    assert!(matches!(response, StartResponse::At(_)), "{response:?}");
}

#[test]
fn a_child_does_not_start_before_its_placement_is_written() {
    let (mut core, id, _, placement) = started();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let hlc = Hlc::new(&node("n2"));
    hlc.observe(placement.0, WallTime::from_millis(3)).unwrap();
    let since = hlc.now(WallTime::from_millis(4)).unwrap();
    members(&mut core, [("n1", MemberStatus::Present), ("n2", MemberStatus::Present)]);
    let host = Host { since, kinds: ["exec".into()].into(), cost: None };
    core.host_changed(now, &node("n1"), Some(host));
    core.placement_changed(now, &id, Some(placement), &mut out);
    // The child's node is lost, and n1 is the planner.
    let mut out = members(&mut core, [("n1", MemberStatus::Present), ("n2", MemberStatus::Down)]);
    let handoff = out.iter().find_map(|it| match it {
        Output::Write(_, placement) => Some(placement.clone()),
        _ => None,
    });
    let handoff = handoff.expect("the child is reassigned");
    assert_eq!(handoff.node, node("n1"));
    let is_start = |it: &Output| matches!(it, Output::Start { .. });
    // The placement write could still fail, so the child must not start yet.
    assert!(!out.iter().any(is_start), "{out:?}");
    let at = hlc.now(WallTime::from_millis(5)).unwrap();
    core.placement_changed(now, &id, Some((at, handoff)), &mut out);
    assert!(out.iter().any(is_start), "{out:?}");
}

/// Starts a child at n2's request without replicating its spec, then advances to the end of the
/// provisional period.
fn unreplicated_child(n2: MemberStatus) -> (Core, Arc<str>, HlcTimestamp, Vec<Output>) {
    let hlc = Hlc::new(&node("n2"));
    let version = hlc.now(WallTime::from_millis(1)).unwrap();
    let mut core = Core::new(node("n1"), CoreConfig::default());
    let (id, now, mut out): (Arc<str>, _, _) = ("job".into(), Instant::ZERO, Vec::new());
    members(&mut core, [("n1", MemberStatus::Present), ("n2", n2)]);
    let options = Arc::new(ChildOptions::default());
    let spec = Arc::new(Spec { kind: "exec".into(), args: Bytes::new(), options });
    let (fence, restarts, state, cause) = (FencingToken(1), 0, None, Cause::Asked);
    let request = StartRequest { version, spec, fence, restarts, state, cause };
    core.start_here(now, &id, request, Some(&node("n2")), &mut out);
    core.started(now, &id, FencingToken(1), ProcessId(7), &mut out);
    out.clear();
    core.handle_timers(now + PROVISIONAL_FOR, &mut out);
    assert_eq!(core.count(), 1);
    (core, id, version, out)
}

#[test]
fn an_unreplicated_child_is_removed_if_its_requester_removed_it() {
    for (result, left) in [(Some(true), 1), (None, 1), (Some(false), 0)] {
        let (mut core, id, version, mut out) = unreplicated_child(MemberStatus::Present);
        let asks = out.iter().any(|it| matches!(it, Output::AskAbout { .. }));
        assert!(asks, "{out:?}");
        core.spec_checked(Instant::ZERO + PROVISIONAL_FOR, &id, version, result, &mut out);
        assert_eq!(core.count(), left, "{result:?}");
    }
}

#[test]
fn an_unreplicated_child_outlives_its_requester() {
    for (standing, is_adopted) in [
        (MemberStatus::Superseded, true),
        (MemberStatus::Left { drained: true }, true),
        // A down node may return.
        (MemberStatus::Down, false),
    ] {
        let (_, _, _, out) = unreplicated_child(standing);
        let adopts = out.iter().any(|it| matches!(it, Output::Adopt(..)));
        assert_eq!(adopts, is_adopted, "{standing:?} {out:?}");
    }
}

#[test]
fn removing_the_spec_overrides_a_placement_from_a_reply() {
    let (mut core, id, _, placement) = started();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    core.placement_replied(now, &id, placement, &mut out);
    core.spec_changed(now, &id, None, &mut out);
    core.placement_changed(now, &id, None, &mut out);
    assert!(core.child("job").is_none());
    assert_eq!(core.count(), 0);
}

/// Replaces the options of the child from [`runs_here`].
fn set_options(core: &mut Core, options: ChildOptions) {
    let (_, spec) = core.children.get_mut("job").unwrap().spec.as_mut().unwrap();
    *spec = Arc::new(Spec { options: Arc::new(options), ..Spec::clone(spec) });
}

#[test]
fn a_process_whose_handoff_for_a_greater_token_fails_keeps_running() {
    let (mut core, id, hlc, placement) = runs_here();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let state = PlacementState::Assigned { refused: Vec::new() };
    let raised = Placement { fence: FencingToken(6), state, ..placement };
    let at = hlc.now(WallTime::from_millis(4)).unwrap();
    core.placement_changed(now, &id, Some((at, raised)), &mut out);
    let mut attempts = 0;
    while hands_off(&out) {
        attempts += 1;
        assert!(attempts <= HANDOFFS_MAX, "too many handoff attempts");
        out.clear();
        let kept = Err(("state cannot be encoded".into(), true));
        core.handoff_finished(now, &id, FencingToken(1), kept, &mut out);
    }
    assert_eq!(attempts, HANDOFFS_MAX);
    let mine = core.child("job").unwrap().1.unwrap();
    assert_eq!(
        (&mine.state, mine.fence),
        (&PlacementState::Running(ProcessId(7)), FencingToken(6))
    );
}

#[test]
fn a_failed_handoff_before_sleep_is_retried_after_another_idle_period() {
    let (mut core, id, ..) = runs_here();
    let idle_for = Duration::from_secs(10);
    set_options(&mut core, ChildOptions { idle_for: Some(idle_for), ..ChildOptions::default() });
    let is_requested = |core: &mut Core, after| {
        let mut out = Vec::new();
        core.probed(Instant::ZERO + after, &id, 0, 0, &mut out);
        hands_off(&out)
    };
    assert!(is_requested(&mut core, idle_for));
    let kept = Err(("state of 9 bytes exceeds limit 8".into(), true));
    core.handoff_finished(Instant::ZERO + idle_for, &id, FencingToken(1), kept, &mut Vec::new());
    assert!(!is_requested(&mut core, idle_for + idle_for / 2));
    assert!(is_requested(&mut core, idle_for * 2));
}

#[test]
fn children_sleep_sooner_under_memory_pressure() {
    let (mut core, id, ..) = runs_here();
    let idle_for = Duration::from_secs(160);
    set_options(&mut core, ChildOptions { idle_for: Some(idle_for), ..ChildOptions::default() });
    let probes = |out: &[Output]| out.iter().filter(|it| matches!(it, Output::Probe(..))).count();
    let at = |secs| Instant::ZERO + Duration::from_secs(secs);
    let mut out = Vec::new();
    core.handle_timers(at(9), &mut out);
    assert_eq!(probes(&out), 0);
    core.set_short_of_memory(at(9), true);
    assert!(core.wake_at() <= Some(at(9)));
    core.handle_timers(at(9), &mut out);
    assert_eq!(probes(&out), 1);
    core.probed(at(9), &id, 0, 0, &mut out);
    assert!(!hands_off(&out), "it was idle for 9 s of 10");
    core.handle_timers(at(10), &mut out);
    assert_eq!(probes(&out), 2, "the child is probed again after a second");
    core.set_short_of_memory(at(10), false);
    core.probed(at(10), &id, 0, 0, &mut out);
    assert!(!hands_off(&out), "the memory pressure has ended");
    core.set_short_of_memory(at(10), true);
    core.probed(at(10), &id, 0, 0, &mut out);
    assert!(hands_off(&out));
}

#[test]
fn a_host_that_joined_during_a_pause_gets_its_share_afterwards() {
    let (mut core, _, of, (at, placement)) = started();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let spec = Arc::clone(core.child("job").unwrap().0);
    members(&mut core, [("n1", MemberStatus::Present), ("n2", MemberStatus::Present)]);
    let host = Host { since: of, kinds: ["exec".into()].into(), cost: None };
    core.host_changed(now, &node("n1"), Some(host.clone()));
    for id in ["a", "b", "c", "d"] {
        let (id, placement) = (id.into(), Placement { node: node("n1"), ..placement.clone() });
        core.spec_changed(now, &id, Some((of, Arc::clone(&spec))), &mut out);
        core.placement_changed(now, &id, Some((at, placement)), &mut out);
    }
    core.handle_timers(now + Duration::from_secs(60), &mut out);
    let paused_at = now + Duration::from_secs(100);
    core.set_paused(true);
    core.host_changed(paused_at, &node("n2"), Some(Host { since: at, ..host }));
    let later = paused_at + Duration::from_secs(60);
    out.clear();
    core.handle_timers(later, &mut out);
    assert!(core.wake_at() > Some(later), "a paused rebalance must set no timer");
    let moves = |out: &[Output]| out.iter().any(|it| matches!(it, Output::RequestMove(_)));
    assert!(!moves(&out), "{out:?}");
    core.set_paused(false);
    assert!(core.wake_at() <= Some(later));
    core.handle_timers(later, &mut out);
    assert!(moves(&out), "{out:?}");
}

#[test]
fn a_stop_event_carries_the_reason_for_the_stop() {
    let why = |out: &[Output], what: &str| {
        let mut events = out.iter().filter_map(|it| match it {
            Output::Event(event) if event.what.as_str() == what => Some(event.why()),
            _ => None,
        });
        events.next().expect("the event is emitted")
    };
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let (mut core, id, ..) = runs_here();
    set_options(&mut core, ChildOptions { restart: Restart::Temporary, ..ChildOptions::default() });
    core.ended(now, &id, ProcessId(7), &ExitReason::failed("no luck"), &mut out);
    assert_eq!(why(&out, "removed").unwrap(), "its process ended: failed: no luck");
    // A removal must not report the placement's cause as its reason.
    let (mut core, id, ..) = runs_here();
    out.clear();
    core.spec_changed(now, &id, None, &mut out);
    assert_eq!(why(&out, "removed"), None);
    let (mut core, ..) = runs_here();
    core.gate_changed(now, Gate::Shut("1 of 3 voters".into()), &mut out);
    assert_eq!(why(&out, "split_stopped").unwrap(), "1 of 3 voters");
}

#[test]
fn least_loaded_placement_uses_the_reported_costs() {
    let (mut core, _, since, _) = started();
    let now = Instant::ZERO;
    let config = CoreConfig { strategy: Strategy::LeastLoaded, ..CoreConfig::default() };
    core.configure(now, config);
    members(&mut core, [("n1", MemberStatus::Present), ("n2", MemberStatus::Present)]);
    for costs in [[5, 900], [900, 5]] {
        for (name, cost) in ["n1", "n2"].into_iter().zip(costs) {
            let host = Host { since, kinds: ["exec".into()].into(), cost: Some(cost) };
            core.host_changed(now, &node(name), Some(host));
        }
        let least = if costs[0] < costs[1] { "n1" } else { "n2" };
        for id in ["a", "b", "c", "d"] {
            assert_eq!(
                core.choose(id, "exec", &Constraints::default()),
                Ok(node(least)),
                "{costs:?}"
            );
        }
    }
}

#[test]
fn a_draining_node_does_not_hand_off_to_itself() {
    let (mut core, id, ..) = runs_here();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let since = core.version(&id).unwrap();
    let host = Host { since, kinds: ["exec".into()].into(), cost: None };
    core.host_changed(now, &node("n1"), Some(host));
    core.drain(now, &mut out);
    assert!(!out.iter().any(|it| matches!(it, Output::HandOff { .. })), "{out:?}");
}

/// Returns the child's status text at `secs`.
fn status(core: &Core, secs: u64) -> String {
    let now = Instant::ZERO + Duration::from_secs(secs);
    core.status(now, WallTime::from_millis(secs * 1_000), "job")
        .expect("the child exists")
        .to_string()
}

#[test]
fn a_child_runs_only_as_long_as_its_node_is_a_member() {
    let (mut core, id, _, placement) = started();
    core.placement_changed(Instant::ZERO, &id, Some(placement.clone()), &mut Vec::new());
    let since = placement.0;
    let host = Host { since, kinds: ["exec".into()].into(), cost: None };
    core.host_changed(Instant::ZERO, &node("n1"), Some(host));
    members(&mut core, [("n3", MemberStatus::Present), ("n2", MemberStatus::Present)]);
    assert_eq!(status(&core, 0), "running on n2");
    for (standing, text) in [
        (MemberStatus::Down, "n2 is down, starts on another node now"),
        (MemberStatus::Left { drained: true }, "n2 has left, starts on another node in 2 s"),
    ] {
        // Prevent this node from planning a failover.
        core.records_complete(Instant::ZERO, false, &mut Vec::new());
        members(&mut core, [("n1", MemberStatus::Present), ("n2", standing)]);
        assert_eq!(status(&core, 0), text);
    }
    let constraints = Constraints { zone: Some("zone-2".into()), ..Constraints::default() };
    set_options(&mut core, ChildOptions { wish: constraints, ..ChildOptions::default() });
    assert_eq!(status(&core, 3), "no node in zone-2");
    core.gate_changed(Instant::ZERO, Gate::Shut("1 of 3 voters".into()), &mut Vec::new());
    assert_eq!(status(&core, 0), "not allowed on this side of a partition: 1 of 3 voters");
}

#[test]
fn a_restarting_child_reports_its_delay_with_the_reason() {
    let (mut core, id, ..) = runs_here();
    assert_eq!(status(&core, 0), "running on n1");
    let options = ChildOptions {
        backoff: purlin_process::Backoff {
            first: Duration::from_secs(3),
            most: Duration::from_secs(30),
        },
        ..ChildOptions::default()
    };
    set_options(&mut core, options);
    let reason = ExitReason::failed("exit status 1");
    core.ended(Instant::ZERO, &id, ProcessId(7), &reason, &mut Vec::new());
    assert_eq!(status(&core, 1), "starts again in 2 s: failed: exit status 1");
}

/// Completes the placement writes in `out`, as the shell does, and returns the other outputs.
fn written(core: &mut Core, hlc: &Hlc, now: Instant, out: Vec<Output>) -> Vec<Output> {
    let (mut todo, mut rest) = (VecDeque::from(out), Vec::new());
    while let Some(output) = todo.pop_front() {
        if let Output::Write(id, placement) = output {
            let at = hlc.now(WallTime::from_millis(10)).unwrap();
            let mut more = Vec::new();
            core.placement_written(now, &id, at, placement, &mut more);
            todo.extend(more);
        } else {
            rest.push(output);
        }
    }
    rest
}

/// Advances to the next start, which must occur within `most`. Returns its fencing token and time.
fn next_start(core: &mut Core, hlc: &Hlc, now: Instant, most: Duration) -> (FencingToken, Instant) {
    let mut at = now;
    while at <= now + most {
        let mut out = Vec::new();
        core.handle_timers(at, &mut out);
        for output in written(core, hlc, at, out) {
            if let Output::Start { fence, .. } = output {
                return (fence, at);
            }
        }
        at = at + Duration::from_millis(500);
    }
    panic!("it is not started within {most:?}: {}", status(core, 0));
}

/// As [`runs_here`], on the only node that takes such children.
fn runs_on_the_only_host() -> (Core, Arc<str>, Hlc) {
    let (mut core, id, hlc, placement) = runs_here();
    let host = Host { since: placement.spec, kinds: ["exec".into()].into(), cost: None };
    core.host_changed(Instant::ZERO, &node("n1"), Some(host));
    (core, id, hlc)
}

#[test]
fn a_child_is_retried_until_its_dependency_is_available() {
    let (mut core, id, hlc) = runs_on_the_only_host();
    let (mut now, mut out) = (Instant::ZERO, Vec::new());
    core.ended(now, &id, ProcessId(7), &ExitReason::failed("connection lost"), &mut out);
    written(&mut core, &hlc, now, out);
    let most = ChildOptions::default().backoff.most;
    for _ in 0..50 {
        let (fence, at) = next_start(&mut core, &hlc, now, most);
        now = at;
        let mut out = Vec::new();
        core.start_unavailable(now, &id, fence, &KindError::unavailable("no majority"), &mut out);
        written(&mut core, &hlc, now, out);
        let placement = core.child("job").unwrap().1.unwrap();
        assert!(matches!(placement.state, PlacementState::Assigned { .. }), "{placement:?}");
    }
    let (fence, now) = next_start(&mut core, &hlc, now, most);
    core.started(now, &id, fence, ProcessId(8), &mut Vec::new());
    assert_eq!(status(&core, 0), "running on n1");
}

#[test]
fn each_consecutive_quarantine_lasts_longer() {
    let (mut core, id, hlc) = runs_on_the_only_host();
    let quarantine = purlin_process::Intensity { restarts_max: 0, within: Duration::from_secs(60) };
    set_options(&mut core, ChildOptions { quarantine, ..ChildOptions::default() });
    let reason = ExitReason::Panicked("boom".into());
    let (mut now, mut process, mut out) = (Instant::ZERO, ProcessId(7), Vec::new());
    core.ended(now, &id, process, &reason, &mut out);
    written(&mut core, &hlc, now, out);
    for pause in [30, 60, 120, 240, 480, 960, 1_920, 3_600, 3_600] {
        assert_eq!(core.child("job").unwrap().1.unwrap().state, PlacementState::Quarantined);
        let (fence, at) = next_start(&mut core, &hlc, now, Duration::from_secs(3_700));
        assert_eq!(at.saturating_since(now), Duration::from_secs(pause));
        (now, process) = (at, ProcessId(process.0 + 1));
        let mut out = Vec::new();
        core.started(now, &id, fence, process, &mut out);
        let mut out = written(&mut core, &hlc, now, out);
        core.ended(now, &id, process, &reason, &mut out);
        written(&mut core, &hlc, now, out);
    }
    // The child recovers and runs for longer than the failure window.
    let (fence, at) = next_start(&mut core, &hlc, now, Duration::from_secs(3_700));
    let mut out = Vec::new();
    core.started(at, &id, fence, ProcessId(100), &mut out);
    let mut out = written(&mut core, &hlc, at, out);
    now = at + Duration::from_secs(61);
    core.ended(now, &id, ProcessId(100), &reason, &mut out);
    written(&mut core, &hlc, now, out);
    let (_, at) = next_start(&mut core, &hlc, now, Duration::from_secs(3_700));
    assert_eq!(
        at.saturating_since(now),
        Duration::from_secs(30),
        "the quarantine duration is reset"
    );
}

#[test]
fn a_quarantine_of_an_earlier_release_or_of_a_node_that_was_restarted_ends() {
    for (before, within) in [("n2@1", 30), ("n1@0", 0)] {
        let (mut core, id, hlc) = runs_on_the_only_host();
        core.forget_local(&id);
        let placement = core.child("job").unwrap().1.unwrap().clone();
        let cause = Cause::Ended("init ended: failed: no majority".into());
        let node = before.parse().unwrap();
        let placement = Placement { node, state: PlacementState::Quarantined, cause, ..placement };
        // Encode it as an earlier release does, without the extra fields.
        let read = record::decode_placement(&record::encode(&placement)).unwrap();
        let at = hlc.now(WallTime::from_millis(20)).unwrap();
        core.placement_read(Instant::ZERO, &id, Some((at, read)), &mut Vec::new());
        if within > 0 {
            let text = "quarantined: init ended: failed: no majority, tried again in 30 s";
            assert_eq!(status(&core, 0), text);
        }
        let (_, at) = next_start(&mut core, &hlc, Instant::ZERO, Duration::from_secs(60));
        assert_eq!(at, Instant::ZERO + Duration::from_secs(within), "{before}");
    }
}

#[test]
fn a_child_that_every_node_refused_is_retried_when_a_host_joins() {
    let (mut core, id, hlc) = runs_on_the_only_host();
    core.forget_local(&id);
    let placement = core.child("job").unwrap().1.unwrap().clone();
    let cause = Cause::Refused("no user \"web\" here".into());
    let placement = Placement { state: PlacementState::Quarantined, cause, ..placement };
    let at = hlc.now(WallTime::from_millis(20)).unwrap();
    core.placement_changed(Instant::ZERO, &id, Some((at, placement.clone())), &mut Vec::new());
    let host = Host { since: at, kinds: ["exec".into()].into(), cost: None };
    let mut out = Vec::new();
    core.host_changed(Instant::ZERO, &node("n2"), Some(host));
    core.handle_timers(Instant::ZERO, &mut out);
    written(&mut core, &hlc, Instant::ZERO, out);
    let placement = core.child("job").unwrap().1.unwrap();
    assert!(matches!(placement.state, PlacementState::Assigned { .. }), "{placement:?}");
}

#[test]
fn the_state_of_a_sleeping_child_survives_a_slow_failed_start() {
    let (mut core, id, hlc, placement) = runs_here();
    core.forget_local(&id);
    let asleep = PlacementState::Asleep(handoff().map(Box::new));
    let at = hlc.now(WallTime::from_millis(20)).unwrap();
    let placement = Placement { state: asleep.clone(), ..placement };
    let (now, mut out) = (Instant::ZERO, Vec::new());
    core.placement_changed(now, &id, Some((at, placement.clone())), &mut out);
    let spec = Arc::clone(core.child("job").unwrap().0);
    let fence = core.next_token(&id);
    let request = StartRequest {
        version: placement.spec,
        spec,
        fence,
        restarts: 0,
        state: handoff(),
        cause: Cause::Woken,
    };
    core.start_here(now, &id, request, None, &mut out);
    let now = now + SLOW_START;
    core.handle_timers(now, &mut out);
    written(&mut core, &hlc, now, out);
    let mut out = Vec::new();
    core.start_unavailable(now, &id, fence, &KindError::unavailable("no majority"), &mut out);
    assert_eq!(core.child("job").unwrap().1.unwrap().state, asleep, "{out:?}");
}

#[test]
fn the_reason_for_waiting_is_visible_on_other_nodes() {
    let (mut core, id, hlc, _) = runs_here();
    let (now, mut out) = (Instant::ZERO, Vec::new());
    let needs = Some("a lease: held by n2".into());
    core.set_waiting_for(now, &id, needs, &mut out);
    let text = "waiting for a lease: held by n2";
    assert_eq!(status(&core, 0), text);
    let Some(Output::Write(_, placement)) = out.first() else { panic!("{out:?}") };
    let bytes = record::encode_placement(placement, core.extras("job"));
    let (mut other, ..) = started();
    let at = hlc.now(WallTime::from_millis(20)).unwrap();
    let read = record::decode_placement(&bytes).unwrap();
    other.me = node("n3");
    members(&mut other, [("n1", MemberStatus::Present), ("n2", MemberStatus::Present)]);
    other.placement_read(now, &id, Some((at, read)), &mut out);
    assert_eq!(status(&other, 0), text);
    core.set_waiting_for(now, &id, None, &mut out);
    assert_eq!(status(&core, 0), "running on n1");
}

#[test]
fn a_failure_does_not_lower_a_raised_fencing_token() {
    for restarts_max in [5, 0] {
        let (mut core, id, hlc, placement) = runs_here();
        let quarantine =
            purlin_process::Intensity { restarts_max, within: Duration::from_secs(60) };
        set_options(&mut core, ChildOptions { quarantine, ..ChildOptions::default() });
        let (now, mut out) = (Instant::ZERO, Vec::new());
        let state = PlacementState::Assigned { refused: Vec::new() };
        let raised = Placement { fence: FencingToken(6), state, ..placement };
        let at = hlc.now(WallTime::from_millis(4)).unwrap();
        core.placement_changed(now, &id, Some((at, raised)), &mut out);
        core.handoff_finished(
            now,
            &id,
            FencingToken(1),
            Err(("its process has ended".into(), false)),
            &mut out,
        );
        let placement = core.child("job").unwrap().1.unwrap();
        assert!(placement.fence >= FencingToken(6), "{placement:?}");
    }
}
