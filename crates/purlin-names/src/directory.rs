//! A pure state machine that derives the visible rows, and the reason for each change, from rows
//! and membership.
//!
//! A registry that deletes the names of an unreachable node must resend them all after a false
//! alarm, and the two sides of a healing partition can delete each other's names. Here a node's
//! membership state changes only what is *visible*. The rows of a down node are hidden, and
//! reappear without network traffic when the same incarnation returns. They are deleted only when
//! their owner has left, has restarted, or has been dropped from the membership.
//!
//! # Conflicts
//! Two processes can hold one unique name if they register it concurrently on two nodes or on both
//! sides of a partition. The visible holder that registered last, by hybrid logical time, wins. The
//! row key breaks ties. All nodes that see the same rows pick the same winner, and only the owner
//! of a losing row acts on the result ([`Output::Lost`]). The latest row loses on no node, so a
//! conflict never removes all holders.
//!
//! The last registration wins because, when a name is taken over from an unreachable holder, the
//! new holder is the one in service.
//!
//! # Source
//! Row ownership and hiding: Phoenix.Tracker (Shapiro et al.'s ORSWOT per replica). Last
//! registration wins: syn and OTP's `global` (apart from `random_exit_name`), but ordered by HLC
//! instead of wall time.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use purlin_cluster::{Member, State};
use purlin_core::{HlcTimestamp, Instant, NodeId, NodeName};

use crate::row::{EndReason, Entry, RowKey, RowValue, Space};

/// Maximum number of departed nodes' rows removed per batch.
const SWEEP_ROWS: usize = 1_000;
/// Interval between sweep batches, which gives 20,000 rows per second.
const SWEEP_EVERY: Duration = Duration::from_millis(50);
/// Delay between a node's departure and the removal of its rows. It lets all nodes learn why the
/// node departed. A node that saw the removal first would report drained rows as unexplained.
const SWEEP_AFTER: Duration = Duration::from_secs(5);

/// A member's state, as far as it affects the member's rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberStatus {
    /// Alive or suspect.
    Present,
    /// Unreachable. The same incarnation may return.
    Down,
    /// Left gracefully, with or without a drain.
    Left {
        /// Whether the member announced a drain before it left.
        drained: bool,
    },
    /// A newer incarnation of the node has joined.
    Superseded,
}

impl From<&Member> for MemberStatus {
    fn from(member: &Member) -> Self {
        match member.state {
            State::Alive | State::Suspect => Self::Present,
            State::Down if member.why == Some(purlin_cluster::DownReason::Superseded) => {
                Self::Superseded
            }
            State::Down => Self::Down,
            State::Left => Self::Left { drained: member.meta.draining },
        }
    }
}

/// The reason why an entry appeared, changed or disappeared.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ChangeReason {
    /// The entry was registered, joined or tracked.
    Registered,
    /// The entry's metadata changed.
    Updated,
    /// The entry was removed by an explicit unregister, leave or untrack.
    Unregistered,
    /// The entry's lease was not renewed.
    Expired,
    /// The entry's process exited normally.
    Normal,
    /// The entry's process failed with this message.
    Crashed(Arc<str>),
    /// Two processes held the name, and the later registration won.
    Conflict,
    /// The owning node is down.
    NodeDown,
    /// The owning node returned after it was down or considered departed.
    NodeBack,
    /// The owning node left without a drain.
    NodeLeft,
    /// The owning node was drained and left.
    NodeDrained,
    /// The owning node restarted with a new incarnation.
    NodeRestarted,
    /// The owning node was absent for so long that the membership no longer lists it.
    NodeForgotten,
    /// The entry was removed, and this node did not receive the reason.
    Unexplained,
}

impl ChangeReason {
    /// Returns the keyword used in HTTP bodies, logs and metrics.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Registered => "registered",
            Self::Updated => "updated",
            Self::Unregistered => "unregistered",
            Self::Expired => "expired",
            Self::Normal => "normal",
            Self::Crashed(_) => "crashed",
            Self::Conflict => "conflict",
            Self::NodeDown => "node_down",
            Self::NodeBack => "node_back",
            Self::NodeLeft => "node_left",
            Self::NodeDrained => "node_drained",
            Self::NodeRestarted => "node_restarted",
            Self::NodeForgotten => "node_forgotten",
            Self::Unexplained => "unexplained",
        }
    }
}

impl From<EndReason> for ChangeReason {
    fn from(end: EndReason) -> Self {
        match end {
            EndReason::Asked => Self::Unregistered,
            EndReason::Normal => Self::Normal,
            EndReason::Crashed(text) => Self::Crashed(text),
            EndReason::Conflict => Self::Conflict,
            EndReason::Expired => Self::Expired,
        }
    }
}

/// A visible change: of the holder of a unique name, or of one entry in any other space.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The entry before the change.
    pub before: Option<Arc<Entry>>,
    /// The entry after the change.
    pub now: Option<Arc<Entry>>,
    /// The reason for the change.
    pub why: ChangeReason,
}

impl Change {
    /// Returns the new entry, or the old one after a removal. Both have the same key.
    #[must_use]
    pub fn entry(&self) -> &Arc<Entry> {
        let either = self.now.as_ref().or(self.before.as_ref());
        either.expect("a change has an old or a new entry")
    }
}

/// An input to the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// The replica's current value for this row, or `None` if the row is absent.
    Row(RowKey, Option<RowValue>),
    /// The complete member list. Including this node is optional.
    Members(Vec<(NodeId, MemberStatus)>),
    /// The timer fired. Early or repeated wake-ups are harmless.
    Woke,
}

/// An effect for the shell to perform, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Publish this change to readers and watchers.
    Changed(Change),
    /// A local row lost a name conflict: end the row and notify its process.
    Lost {
        /// This node's row.
        mine: Arc<Entry>,
        /// The row that now holds the name.
        winner: Arc<Entry>,
    },
    /// Remove this row from the replica: its owner will never be back.
    Sweep(RowKey),
    /// Rewrite this local row: another node wrongly considered this node departed and removed it.
    Restore(Arc<Entry>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum OwnerState {
    /// The owner has rows but is not in the member list. Its join may not have arrived yet.
    Unknown {
        since: Instant,
    },
    Present,
    Down,
    Departed(ChangeReason),
}

impl OwnerState {
    fn of(status: MemberStatus) -> Self {
        match status {
            MemberStatus::Present => Self::Present,
            MemberStatus::Down => Self::Down,
            MemberStatus::Left { drained: true } => Self::Departed(ChangeReason::NodeDrained),
            MemberStatus::Left { drained: false } => Self::Departed(ChangeReason::NodeLeft),
            MemberStatus::Superseded => Self::Departed(ChangeReason::NodeRestarted),
        }
    }
}

#[derive(Debug)]
struct Owner {
    state: OwnerState,
    /// When `state` became `Departed`.
    departed_since: Option<Instant>,
    rows: BTreeMap<u64, Arc<Entry>>,
    /// Number of rows in each space.
    counts: [usize; 4],
}

impl Owner {
    /// Returns the earliest time at which a departed owner's rows may be removed.
    fn sweep_from(&self) -> Instant {
        self.departed_since.map_or(Instant::ZERO, |since| since + SWEEP_AFTER)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    scope: Arc<str>,
    key: Arc<str>,
}

impl Name {
    fn of(entry: &Entry) -> Self {
        Self { scope: Arc::clone(&entry.scope), key: Arc::clone(&entry.key) }
    }
}

/// One node's view of the rows of all nodes. Owned by one shell.
#[derive(Debug)]
pub struct Directory {
    me: NodeId,
    unknown_for: Duration,
    owners: BTreeMap<NodeId, Owner>,
    /// The visible holders of each unique name, with the winner last.
    names: BTreeMap<Name, Vec<Arc<Entry>>>,
    members: BTreeMap<NodeName, (NodeId, MemberStatus)>,
    sweep_at: Instant,
}

impl Directory {
    /// Creates an empty directory for `me`. Rows whose owner is not in the member list are kept for
    /// `unknown_for` before they count as orphaned.
    #[must_use]
    pub fn new(me: NodeId, unknown_for: Duration) -> Self {
        Self {
            me,
            unknown_for,
            owners: BTreeMap::new(),
            names: BTreeMap::new(),
            members: BTreeMap::new(),
            sweep_at: Instant::ZERO,
        }
    }

    /// Applies one input. Never blocks, never fails; effects are pushed to `out`, in order.
    pub fn step(&mut self, now: Instant, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Row(at, Some(RowValue::Held(entry))) => self.handle_written(now, at, entry, out),
            Input::Row(at, Some(RowValue::Ended(end))) => self.handle_removed(&at, end.into(), out),
            Input::Row(at, None) if at.owner == self.me => {
                out.extend(self.row(&at).cloned().map(Output::Restore));
            }
            Input::Row(at, None) => self.handle_removed(&at, ChangeReason::Unexplained, out),
            Input::Members(members) => {
                let by_name =
                    |(node, status): (NodeId, MemberStatus)| (node.name.clone(), (node, status));
                self.members = members.into_iter().map(by_name).collect();
                self.refresh_owners(now, out);
            }
            Input::Woke => {
                self.refresh_owners(now, out);
                self.sweep(now, out);
            }
        }
    }

    /// When [`Input::Woke`] is due next, if ever.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        let mut wake = None;
        for owner in self.owners.values() {
            let due = match owner.state {
                OwnerState::Unknown { since } => since + self.unknown_for,
                OwnerState::Departed(_) if self.is_sweeper() => {
                    self.sweep_at.max(owner.sweep_from())
                }
                OwnerState::Departed(_) | OwnerState::Present | OwnerState::Down => continue,
            };
            wake = Some(wake.map_or(due, |wake: Instant| wake.min(due)));
        }
        wake
    }

    /// The row `at`, visible or not.
    #[must_use]
    pub fn row(&self, at: &RowKey) -> Option<&Arc<Entry>> {
        self.owners.get(&at.owner)?.rows.get(&at.number)
    }

    /// Returns all rows, visible or not.
    pub fn rows(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.owners.values().flat_map(|owner| owner.rows.values())
    }

    /// Returns the visible rows, ordered by owner and number. Includes every holder of a unique
    /// name while a conflict is unresolved.
    pub fn visible(&self) -> impl Iterator<Item = &Arc<Entry>> {
        let visible = self.owners.values().filter(|owner| owner.state == OwnerState::Present);
        visible.flat_map(|owner| owner.rows.values())
    }

    /// Returns the holder of the unique name `key` in `scope`.
    #[must_use]
    pub fn holder(&self, scope: &str, key: &str) -> Option<&Arc<Entry>> {
        self.names.get(&Name { scope: scope.into(), key: key.into() })?.last()
    }

    /// How many visible rows of `space` each node has.
    pub fn counts(&self, space: Space) -> impl Iterator<Item = (&NodeId, usize)> {
        let visible = self.owners.iter().filter(|(_, owner)| owner.state == OwnerState::Present);
        let counts = visible.map(move |(node, owner)| (node, owner.counts[slot(space)]));
        counts.filter(|(_, count)| *count > 0)
    }

    /// How many rows of `space` this node has.
    #[must_use]
    pub fn own(&self, space: Space) -> usize {
        self.owners.get(&self.me).map_or(0, |owner| owner.counts[slot(space)])
    }

    fn handle_written(
        &mut self,
        now: Instant,
        at: RowKey,
        entry: Arc<Entry>,
        out: &mut Vec<Output>,
    ) {
        let state = self.owner_state(now, &at.owner, None);
        let owner = self.owners.entry(at.owner.clone()).or_insert_with(|| Owner {
            departed_since: matches!(state, OwnerState::Departed(_)).then_some(now),
            state,
            rows: BTreeMap::new(),
            counts: [0; 4],
        });
        let before = owner.rows.get(&at.number);
        if before.is_some_and(|before| before.version >= entry.version) {
            return;
        }
        let before = owner.rows.insert(at.number, Arc::clone(&entry));
        if let Some(before) = &before {
            owner.counts[slot(before.space)] -= 1;
        }
        owner.counts[slot(entry.space)] += 1;
        if owner.state == OwnerState::Present {
            let why =
                if before.is_some() { ChangeReason::Updated } else { ChangeReason::Registered };
            self.emit_change(before, Some(entry), why, out);
        }
    }

    fn handle_removed(&mut self, at: &RowKey, why: ChangeReason, out: &mut Vec<Output>) {
        let Some(owner) = self.owners.get_mut(&at.owner) else { return };
        let Some(before) = owner.rows.remove(&at.number) else { return };
        owner.counts[slot(before.space)] -= 1;
        let was_visible = owner.state == OwnerState::Present;
        if owner.rows.is_empty() {
            self.owners.remove(&at.owner);
        }
        if was_visible {
            self.emit_change(Some(before), None, why, out);
        }
    }

    /// Derives the state of `owner` from the member list and its previous state.
    fn owner_state(&self, now: Instant, owner: &NodeId, before: Option<&OwnerState>) -> OwnerState {
        if *owner == self.me {
            return OwnerState::Present;
        }
        match (self.members.get(&owner.name), before) {
            (Some((member, status)), _) if member == owner => OwnerState::of(*status),
            (Some((member, _)), _) if member.supersedes(owner) => {
                OwnerState::Departed(ChangeReason::NodeRestarted)
            }
            (_, Some(OwnerState::Unknown { since })) if now - *since >= self.unknown_for => {
                OwnerState::Departed(ChangeReason::NodeForgotten)
            }
            (_, Some(before @ (OwnerState::Unknown { .. } | OwnerState::Departed(_)))) => {
                before.clone()
            }
            // The owner was dropped from the member list.
            (_, Some(OwnerState::Present | OwnerState::Down)) => {
                OwnerState::Departed(ChangeReason::NodeForgotten)
            }
            (_, None) => OwnerState::Unknown { since: now },
        }
    }

    fn refresh_owners(&mut self, now: Instant, out: &mut Vec<Output>) {
        let changed: Vec<(NodeId, OwnerState)> = self
            .owners
            .iter()
            .map(|(node, owner)| (node, owner, self.owner_state(now, node, Some(&owner.state))))
            .filter(|(_, owner, state)| owner.state != *state)
            .map(|(node, _, state)| (node.clone(), state))
            .collect();
        for (node, state) in changed {
            let owner =
                self.owners.get_mut(&node).expect("the node was taken from the owners above");
            let was = std::mem::replace(&mut owner.state, state.clone());
            owner.departed_since = match state {
                OwnerState::Departed(_) => owner.departed_since.or(Some(now)),
                OwnerState::Unknown { .. } | OwnerState::Present | OwnerState::Down => None,
            };
            let why = match (was, state) {
                (OwnerState::Present, OwnerState::Down) => ChangeReason::NodeDown,
                (OwnerState::Present, OwnerState::Departed(why)) => why,
                (OwnerState::Unknown { .. }, OwnerState::Present) => ChangeReason::Registered,
                (OwnerState::Down | OwnerState::Departed(_), OwnerState::Present) => {
                    ChangeReason::NodeBack
                }
                // The rows were hidden and stay hidden.
                _ => continue,
            };
            let is_present = owner.state == OwnerState::Present;
            let rows: Vec<Arc<Entry>> = owner.rows.values().cloned().collect();
            for row in rows {
                let (before, now) = if is_present { (None, Some(row)) } else { (Some(row), None) };
                self.emit_change(before, now, why.clone(), out);
            }
        }
    }

    /// Emits the outputs for a change to a visible row, resolving name conflicts.
    fn emit_change(
        &mut self,
        before: Option<Arc<Entry>>,
        now: Option<Arc<Entry>>,
        why: ChangeReason,
        out: &mut Vec<Output>,
    ) {
        let of = now.as_ref().or(before.as_ref()).expect("a change has an old or a new entry");
        if of.space != Space::Unique {
            out.push(Output::Changed(Change { before, now, why }));
            return;
        }
        let name = Name::of(of);
        let holders = self.names.entry(name.clone()).or_default();
        let old_holder = holders.last().cloned();
        holders.retain(|holder| before.as_ref().is_none_or(|before| holder.at != before.at));
        holders.extend(now);
        holders.sort_by(|a, b| a.precedence().cmp(&b.precedence()));
        let new_holder = holders.last().cloned();
        if old_holder != new_holder {
            let is_other =
                old_holder.as_ref().zip(new_holder.as_ref()).is_some_and(|(a, b)| a.at != b.at);
            // A new row that displaces the holder is a conflict. If the previous holder was
            // removed, keep the reason for its removal.
            let why = match why {
                ChangeReason::Registered | ChangeReason::NodeBack | ChangeReason::Updated
                    if is_other =>
                {
                    ChangeReason::Conflict
                }
                why => why,
            };
            out.push(Output::Changed(Change { before: old_holder, now: new_holder.clone(), why }));
        }
        match new_holder {
            None => drop(self.names.remove(&name)),
            Some(winner) => {
                let losers = self.names[&name].iter().filter(|it| it.at != winner.at);
                let mine = losers.filter(|it| it.at.owner == self.me).cloned();
                out.extend(mine.map(|mine| Output::Lost { mine, winner: Arc::clone(&winner) }));
            }
        }
    }

    /// Whether this node removes orphaned rows. During a partition each side has a sweeper. Both
    /// may remove the same rows, which is harmless.
    fn is_sweeper(&self) -> bool {
        let present = self.members.values().filter(|(_, status)| *status == MemberStatus::Present);
        present.map(|(node, _)| node).min().is_none_or(|first| *first >= self.me)
    }

    fn sweep(&mut self, now: Instant, out: &mut Vec<Output>) {
        if now < self.sweep_at || !self.is_sweeper() {
            return;
        }
        self.sweep_at = now + SWEEP_EVERY;
        let departed = self.owners.values().filter(|owner| owner.departed_since.is_some());
        let due = departed.filter(|owner| owner.sweep_from() <= now);
        let rows = due.flat_map(|owner| owner.rows.values()).take(SWEEP_ROWS);
        out.extend(rows.map(|row| Output::Sweep(row.at.clone())));
    }

    /// Returns the version of the row `at`, so that unchanged rows need not be decoded again.
    pub(crate) fn version(&self, at: &RowKey) -> Option<HlcTimestamp> {
        self.row(at).map(|row| row.version)
    }
}

fn slot(space: Space) -> usize {
    match space {
        Space::Unique => 0,
        Space::Shared => 1,
        Space::Group => 2,
        Space::Presence => 3,
    }
}

#[cfg(test)]
mod simulation;
#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::{Standing, Why};

#[cfg(test)]
mod tests;
