//! Gives a gap for an incarnation of a member that this node has never reached.
//!
//! Such an incarnation started and ended during a partition, or ended before this node had met it. No farewell is
//! expected from it. So its successor reports it, with the time since it last ran: to each member in a full mesh, and
//! in each snapshot of its interest with the overlay. If it has left, the membership reports it too.

use std::{collections::BTreeMap, time::Duration};

use purlin_core::{Incarnation, NodeId, NodeName, WallTime};

use crate::hub::{
    Hub, Tables,
    unsent::{LATE_AFTER, Missed},
};

/// In a report of unsent messages, this precedes the incarnation. No pattern has a control character.
const PREFIX: char = '\0';
/// A former member may return with its disk. Above this number, all are dropped, and a return causes a needless gap.
const FORMER_MEMBERS_MAX: usize = 4_096;

/// What this node knows about earlier incarnations.
#[derive(Debug, Default)]
pub(super) struct Predecessors {
    /// The predecessor of this node, and when it last ran.
    own: Option<(Incarnation, WallTime)>,
    /// The last two incarnations of each member that this node has reached, or for which it has given a gap.
    known: BTreeMap<NodeName, [Incarnation; 2]>,
}

impl Hub {
    /// Sets the incarnation that has used this node's data directory before.
    pub(crate) fn set_predecessor(&self, incarnation: Incarnation, ran_until: WallTime) {
        self.tables.write().predecessors.own =
            Some((incarnation, ran_until.min(self.clock.wall())));
    }

    /// Returns this node's predecessor, and the milliseconds since it last ran.
    pub(super) fn predecessor(&self) -> Option<(u64, u64)> {
        let (incarnation, ran_until) = self.tables.read().predecessors.own?;
        Some((incarnation.0, self.clock.wall().as_millis().saturating_sub(ran_until.as_millis())))
    }

    /// Notes the reachable members. In a full mesh, queues a report for each new one. Call it when the view has
    /// changed.
    pub(super) fn note_incarnations(&self) {
        let Tables { members, predecessors, reports, .. } = &mut *self.tables.write();
        let Predecessors { own, known } = predecessors;
        if known.len() > members.all().count() + FORMER_MEMBERS_MAX {
            let mut before = std::mem::take(known);
            known.extend(members.all().filter_map(|node| before.remove_entry(&node.name)));
        }
        for node in members.reachable().filter(|node| **node != self.node) {
            let last = known.entry(node.name.clone()).or_insert([Incarnation(0); 2]);
            if last[1] == node.incarnation {
                continue;
            }
            *last = [last[1], node.incarnation];
            if let Some((incarnation, ran_until)) = own.filter(|_| !self.relay.is_on()) {
                let text = format!("{PREFIX}{}", incarnation.0).into();
                let missed = Missed::until(ran_until.as_millis());
                reports.entry(node.clone()).or_default().queued.insert(text, missed);
            }
        }
    }

    /// Handles an incarnation of which this node has learned only after it had left.
    pub(crate) fn on_missed_member(&self) {
        self.inboxes().iter().for_each(|inbox| self.report_unsent(inbox, LATE_AFTER));
    }

    /// Handles the predecessor of `from`, which last ran `age` ago.
    pub(super) fn on_predecessor(&self, from: &NodeId, predecessor: Incarnation, age: Duration) {
        {
            let known = &mut self.tables.write().predecessors.known;
            let last = known.entry(from.name.clone()).or_insert([Incarnation(0); 2]);
            if last.contains(&predecessor) {
                return;
            }
            // The report can arrive before the view that has `from`.
            last[usize::from(last[1] != from.incarnation)] = predecessor;
        }
        self.inboxes().iter().for_each(|inbox| self.report_unsent(inbox, age.max(LATE_AFTER)));
    }
}

/// Returns the predecessor that `text`, from a report of unsent messages, names.
pub(super) fn parse(text: &str) -> Option<Incarnation> {
    text.strip_prefix(PREFIX)?.parse().ok().map(Incarnation)
}
