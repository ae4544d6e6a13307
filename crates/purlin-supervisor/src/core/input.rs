//! The core's inputs, and the dispatch of each to its handler.

use std::sync::Arc;

use purlin_core::{HlcTimestamp, Instant, NodeId, NodeName};
use purlin_process::{ExitReason, ProcessId};

use super::{Core, CoreConfig, Gate, MemberInfo, Output, records::PlacementRecord};
use crate::{
    kind::{FencingToken, HandoffState, KindError},
    record::{Host, Placement, Spec},
};

/// An event that the shell reports to the core.
#[derive(Debug)]
pub(crate) enum Input<'a> {
    /// The timer from the last [`Core::wake_at`] fired. Early or repeated wake-ups are harmless.
    Woke,
    /// An event that concerns the child with this id.
    Child(&'a Arc<str>, ChildInput<'a>),
    /// The user replaced the configuration.
    Configured(CoreConfig),
    /// A node's host record changed, or was removed.
    HostChanged(&'a NodeId, Option<Host>),
    /// The member list changed.
    MembersChanged(Vec<MemberInfo>),
    /// The detectors report these members as slow.
    SlowChanged(Vec<NodeName>),
    /// The split policy made a decision for this side of a partition.
    GateChanged(Gate),
    /// Whether the records of all members have arrived.
    RecordsComplete(bool),
    /// Whether rebalancing is paused.
    Paused(bool),
    /// Whether this node is above its memory limit.
    ShortOfMemory(bool),
    /// An [`Output::RequestMove`] finished, with any result.
    MoveDone,
    /// This node began to drain.
    DrainBegan,
    /// The drain can move no more children.
    DrainEnded,
}

/// An event that concerns one child.
#[derive(Debug)]
pub(crate) enum ChildInput<'a> {
    /// The replica has this version of the spec, or none.
    SpecChanged(Option<(HlcTimestamp, Arc<Spec>)>),
    /// The reply to [`Output::AskAbout`], or `None` if there was no reply.
    SpecChecked { version: HlcTimestamp, is_known: Option<bool> },
    /// A caller removed the child, up to this version of its spec.
    Removed(HlcTimestamp),
    /// The replica has this version of the placement, or none.
    PlacementChanged(Option<(HlcTimestamp, PlacementRecord)>),
    /// An [`Output::Write`] was stored as this version.
    PlacementWritten(HlcTimestamp, Placement),
    /// The reply to a start request contained this placement.
    PlacementReplied(HlcTimestamp, Placement),
    /// An [`Output::Start`] succeeded.
    Started(FencingToken, ProcessId),
    /// An [`Output::Start`] failed. Only the child's own faults count towards quarantine.
    StartFailed { fence: FencingToken, error: &'a KindError, is_fault: bool },
    /// A process of the child exited.
    Ended(ProcessId, &'a ExitReason),
    /// The message counters that [`Output::Probe`] requested.
    Probed { handled: u64, waiting: usize },
    /// The process reported what it is waiting for, or that it is ready.
    WaitingFor(Option<Arc<str>>),
    /// An [`Output::HandOff`] finished. An error has the reason and whether the process is alive.
    HandoffFinished(FencingToken, Result<Option<HandoffState>, (Arc<str>, bool)>),
    /// An [`Output::Deliver`] finished with the successor's placement, or failed.
    Delivered(Result<(HlcTimestamp, Placement), Arc<str>>),
}

impl Core {
    /// Applies one input and pushes the resulting effects to `out`, in order.
    pub(crate) fn step(&mut self, now: Instant, input: Input<'_>, out: &mut Vec<Output>) {
        match input {
            Input::Woke => self.handle_timers(now, out),
            Input::Child(id, input) => self.step_child(now, id, input, out),
            Input::Configured(config) => self.configure(now, config),
            Input::HostChanged(node, host) => {
                self.host_changed(now, node, host);
                self.handle_timers(now, out);
            }
            Input::MembersChanged(members) => self.members_changed(now, members, out),
            Input::SlowChanged(names) => self.slow_changed(now, names),
            Input::GateChanged(gate) => self.gate_changed(now, gate, out),
            Input::RecordsComplete(complete) => self.records_complete(now, complete, out),
            Input::Paused(paused) => {
                self.set_paused(paused);
                self.handle_timers(now, out);
            }
            Input::ShortOfMemory(is_short) => self.set_short_of_memory(now, is_short),
            Input::MoveDone => self.move_done(now, out),
            Input::DrainBegan => self.drain(now, out),
            Input::DrainEnded => self.stop_stranded(out),
        }
        self.assert_counts();
    }

    fn step_child(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        input: ChildInput<'_>,
        out: &mut Vec<Output>,
    ) {
        match input {
            ChildInput::SpecChanged(spec) => self.spec_changed(now, id, spec, out),
            ChildInput::SpecChecked { version, is_known } => {
                self.spec_checked(now, id, version, is_known, out)
            }
            ChildInput::Removed(version) => _ = self.removed(now, id, version, out),
            ChildInput::PlacementChanged(record) => self.placement_read(now, id, record, out),
            ChildInput::PlacementWritten(version, placement) => {
                self.placement_written(now, id, version, placement, out)
            }
            ChildInput::PlacementReplied(version, placement) => {
                self.placement_replied(now, id, (version, placement), out)
            }
            ChildInput::Started(fence, process) => self.started(now, id, fence, process, out),
            ChildInput::StartFailed { fence, error, is_fault } => {
                self.not_started(now, id, fence, error, is_fault, out)
            }
            ChildInput::Ended(process, reason) => self.ended(now, id, process, reason, out),
            ChildInput::Probed { handled, waiting } => self.probed(now, id, handled, waiting, out),
            ChildInput::WaitingFor(reason) => self.set_waiting_for(now, id, reason, out),
            ChildInput::HandoffFinished(fence, state) => {
                self.handoff_finished(now, id, fence, state, out)
            }
            ChildInput::Delivered(outcome) => self.delivered(now, id, outcome, out),
        }
        if cfg!(debug_assertions) {
            self.assert_child(id);
        }
    }
}
