//! Turns presence changes into diffs of joins and leaves, debounced during a drain. Pure.
//!
//! The clients of a drained node reconnect to another node moments later, so other clients would
//! see each of them leave and rejoin. To avoid that, leaves caused by a graceful node exit are held
//! back. A key that rejoins in time is reported as an update.
//!
//! Changes are combined into one [`Diff`], in which each presence appears at most once. A presence
//! that disappears and returns unchanged is omitted. The entries of a diff can therefore be applied
//! in any order.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use purlin_core::Instant;

use crate::{
    directory::ChangeReason,
    history::Event,
    row::{Entry, RowKey},
};

/// Maximum number of held-back leaves. At the limit, the oldest is reported early. Bounds the
/// memory that each diff reader uses during a drain.
pub const HELD_MAX: usize = 10_000;

/// The changes to a topic since the previous diff.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Diff {
    /// Presences that joined.
    pub joins: Vec<Arc<Entry>>,
    /// Presences that changed.
    pub updates: Vec<Update>,
    /// Presences that left, each with the reason.
    pub leaves: Vec<(Arc<Entry>, ChangeReason)>,
    /// Whether changes were lost because the reader fell behind. If so, list the topic again.
    pub missed: bool,
}

impl Diff {
    /// Whether the diff has no changes and none were missed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0 && !self.missed
    }

    /// Returns the number of changes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.joins.len() + self.updates.len() + self.leaves.len()
    }

    /// Returns the keys that joined or changed, for passing to a
    /// [`Fetcher`](crate::fetch::Fetcher).
    pub fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        let updated = self.updates.iter().map(|update| &update.now);
        self.joins.iter().chain(updated).map(|entry| &entry.key)
    }
}

/// A presence before and after a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Update {
    /// The previous entry.
    pub before: Arc<Entry>,
    /// The current entry. It is the same row, unless the client reconnected elsewhere after a
    /// drain.
    pub now: Arc<Entry>,
}

impl Update {
    /// Returns the changed metadata fields, sorted by name. Empty if only the row changed.
    #[must_use]
    pub fn fields(&self) -> Vec<Field<'_>> {
        let (was, is) = (&self.before.metadata, &self.now.metadata);
        let mut names: Vec<&str> = was.iter().chain(is.iter()).map(|(name, _)| name).collect();
        names.sort_unstable();
        names.dedup();
        names
            .into_iter()
            .map(|name| Field { name, before: was.get(name), now: is.get(name) })
            .filter(|field| field.before != field.now)
            .collect()
    }
}

/// A metadata field whose value changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Field<'a> {
    /// The field's name.
    pub name: &'a str,
    /// The previous value, or `None` if the field was added.
    pub before: Option<&'a str>,
    /// The current value, or `None` if the field was removed.
    pub now: Option<&'a str>,
}

/// A leave that is held back.
#[derive(Debug)]
struct DelayedLeave {
    until: Instant,
    entry: Arc<Entry>,
    why: ChangeReason,
}

/// The net change to one row since the last diff.
#[derive(Debug)]
struct NetChange {
    before: Option<Arc<Entry>>,
    now: Option<Arc<Entry>>,
    why: ChangeReason,
}

/// Accumulates the changes of one topic into diffs.
#[derive(Debug)]
pub struct DiffBuilder {
    leave_delay: Duration,
    /// Held-back leaves, by event revision.
    held: BTreeMap<u64, DelayedLeave>,
    /// The revisions in `held` for each key, oldest first.
    held_by_key: BTreeMap<Arc<str>, VecDeque<u64>>,
    /// Net changes since the last diff, ordered by each row's first change.
    net_changes: Vec<NetChange>,
    /// The index of each changed row in `net_changes`.
    positions: BTreeMap<RowKey, usize>,
    missed: bool,
}

impl DiffBuilder {
    /// Holds leaves of drained nodes back for `leave_delay`.
    #[must_use]
    pub fn new(leave_delay: Duration) -> Self {
        Self {
            leave_delay,
            held: BTreeMap::new(),
            held_by_key: BTreeMap::new(),
            net_changes: Vec::new(),
            positions: BTreeMap::new(),
            missed: false,
        }
    }

    /// Applies one event.
    pub fn step(&mut self, now: Instant, event: &Event) {
        let change = &event.change;
        match (&change.before, &change.now) {
            (None, Some(joined)) => {
                let before = self.take_held(&joined.key);
                self.add(before, Some(Arc::clone(joined)), change.why.clone());
            }
            (Some(left), None) => {
                let is_graceful =
                    matches!(change.why, ChangeReason::NodeDrained | ChangeReason::NodeLeft);
                if !is_graceful || self.leave_delay.is_zero() {
                    self.add(Some(Arc::clone(left)), None, change.why.clone());
                    return;
                }
                if self.held.len() >= HELD_MAX {
                    self.release_oldest();
                }
                let (entry, why) = (Arc::clone(left), change.why.clone());
                self.held_by_key
                    .entry(Arc::clone(&left.key))
                    .or_default()
                    .push_back(event.revision);
                self.held.insert(
                    event.revision,
                    DelayedLeave { until: now + self.leave_delay, entry, why },
                );
            }
            (before, after) => self.add(before.clone(), after.clone(), change.why.clone()),
        }
    }

    /// Records that events were missed.
    pub fn missed(&mut self) {
        self.missed = true;
    }

    /// Releases the held-back leaves whose delay has expired.
    pub fn handle_timers(&mut self, now: Instant) {
        while self.held.first_key_value().is_some_and(|(_, held)| held.until <= now) {
            self.release_oldest();
        }
    }

    /// When [`DiffBuilder::handle_timers`] is due next, if ever.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        self.held.first_key_value().map(|(_, held)| held.until)
    }

    /// Returns an upper bound on the number of changes in the next diff.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.net_changes.len()
    }

    /// Takes the changes accumulated since the previous diff.
    pub fn take(&mut self) -> Diff {
        self.positions.clear();
        let mut diff = Diff { missed: std::mem::take(&mut self.missed), ..Diff::default() };
        for NetChange { before, now, why } in self.net_changes.drain(..) {
            match (before, now) {
                (Some(before), Some(now)) if before != now => {
                    diff.updates.push(Update { before, now });
                }
                (Some(_), Some(_)) | (None, None) => {}
                (None, Some(joined)) => diff.joins.push(joined),
                (Some(left), None) => diff.leaves.push((left, why)),
            }
        }
        diff
    }

    /// Returns the revision after which a new reader can resume without missing a change, given
    /// that all events up to `read` were applied. It precedes every held-back leave.
    #[must_use]
    pub fn resume_revision(&self, read: u64) -> u64 {
        self.held.first_key_value().map_or(read, |(revision, _)| revision - 1)
    }

    fn add(&mut self, before: Option<Arc<Entry>>, now: Option<Arc<Entry>>, why: ChangeReason) {
        let Some(at) = before.as_ref().or(now.as_ref()).map(|entry| entry.at.clone()) else {
            return;
        };
        let moved_to = now.as_ref().map(|now| now.at.clone()).filter(|to| *to != at);
        let position = match self.positions.get(&at) {
            Some(&position) => {
                self.net_changes[position] =
                    NetChange { before: self.net_changes[position].before.take(), now, why };
                position
            }
            None => {
                self.net_changes.push(NetChange { before, now, why });
                self.positions.insert(at, self.net_changes.len() - 1);
                self.net_changes.len() - 1
            }
        };
        if let Some(at) = moved_to {
            self.positions.insert(at, position);
        }
    }

    fn release_oldest(&mut self) {
        let Some((revision, DelayedLeave { entry, why, .. })) = self.held.pop_first() else {
            return;
        };
        if let Some(revisions) = self.held_by_key.get_mut(&entry.key) {
            revisions.retain(|it| *it != revision);
            if revisions.is_empty() {
                self.held_by_key.remove(&entry.key);
            }
        }
        self.add(Some(entry), None, why);
    }

    /// Takes the oldest held-back leave of `key`.
    fn take_held(&mut self, key: &str) -> Option<Arc<Entry>> {
        let revisions = self.held_by_key.get_mut(key)?;
        let revision = revisions.pop_front()?;
        if revisions.is_empty() {
            self.held_by_key.remove(key);
        }
        self.held.remove(&revision).map(|held| held.entry)
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::Diffs;

#[cfg(test)]
mod tests {
    use purlin_core::{Hlc, Incarnation, NodeId, NodeName, WallTime};
    use purlin_process::Metadata;

    use super::*;
    use crate::{directory::Change, row::Space};

    fn entry(node: &str, key: &str) -> Arc<Entry> {
        entry_with(node, key, 1, &[])
    }

    fn entry_with(node: &str, key: &str, millis: u64, metadata: &[(&str, &str)]) -> Arc<Entry> {
        let owner = NodeId::new(NodeName::parse(node).unwrap(), Incarnation(1));
        let version = Hlc::new(&owner).now(WallTime::from_millis(millis)).unwrap();
        // Derive the row number from the key, so that each key has its own row.
        let number = key
            .bytes()
            .fold(7, |sum: u64, byte| sum.wrapping_mul(1_000_003).wrapping_add(byte.into()));
        Arc::new(Entry {
            at: RowKey { owner, number },
            space: Space::Presence,
            scope: "room".into(),
            key: key.into(),
            process: None,
            kind: "".into(),
            metadata: metadata.iter().copied().collect::<Metadata>(),
            since: version,
            version,
            local: None,
        })
    }

    fn seconds(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    fn event(
        revision: u64,
        before: Option<&Arc<Entry>>,
        now: Option<&Arc<Entry>>,
        why: ChangeReason,
    ) -> Event {
        let change = Change { before: before.cloned(), now: now.cloned(), why };
        Event { revision, at: WallTime::from_millis(1), change }
    }

    #[test]
    fn a_key_that_rejoins_soon_after_a_drain_is_reported_as_an_update() {
        let mut diffs = DiffBuilder::new(Duration::from_secs(5));
        let (ada, bob) = (entry("n1", "ada"), entry("n1", "bob"));
        diffs.step(seconds(1), &event(7, Some(&ada), None, ChangeReason::NodeDrained));
        diffs.step(seconds(1), &event(8, Some(&bob), None, ChangeReason::NodeDrained));
        assert!(diffs.take().is_empty());
        assert_eq!((diffs.wake_at(), diffs.resume_revision(8)), (Some(seconds(6)), 6));
        let again = entry("n2", "ada");
        diffs.step(seconds(2), &event(9, None, Some(&again), ChangeReason::Registered));
        assert_eq!(diffs.take().updates, [Update { before: ada, now: again }]);
        assert_eq!(diffs.resume_revision(9), 7, "bob's leave is still delayed");
        diffs.handle_timers(seconds(6));
        let late = diffs.take();
        assert_eq!(late.leaves, [(bob, ChangeReason::NodeDrained)]);
        assert_eq!((late.len(), diffs.wake_at(), diffs.resume_revision(9)), (1, None, 9));
    }

    #[test]
    fn a_leave_without_a_drain_is_reported_immediately() {
        let mut diffs = DiffBuilder::new(Duration::from_secs(5));
        let ada = entry("n1", "ada");
        for why in [ChangeReason::NodeDown, ChangeReason::Normal, ChangeReason::Unregistered] {
            diffs.step(seconds(1), &event(1, Some(&ada), None, why.clone()));
            assert_eq!(diffs.take().leaves, [(Arc::clone(&ada), why)]);
        }
    }

    #[test]
    fn an_update_lists_only_the_changed_fields() {
        let before =
            entry_with("n1", "ada", 1, &[("device", "phone"), ("mood", "calm"), ("x", "1")]);
        let now = entry_with("n1", "ada", 2, &[("device", "desk"), ("mood", "calm"), ("y", "2")]);
        let mut diffs = DiffBuilder::new(Duration::ZERO);
        diffs.step(seconds(1), &event(1, Some(&before), Some(&now), ChangeReason::Updated));
        let diff = diffs.take();
        assert_eq!(
            diff.updates[0].fields(),
            [
                Field { name: "device", before: Some("phone"), now: Some("desk") },
                Field { name: "x", before: Some("1"), now: None },
                Field { name: "y", before: None, now: Some("2") },
            ]
        );
    }

    #[test]
    fn each_presence_appears_at_most_once_in_a_diff() {
        let mut diffs = DiffBuilder::new(Duration::ZERO);
        let lost = entry("n1", "lost and found");
        diffs.step(seconds(1), &event(1, Some(&lost), None, ChangeReason::NodeDown));
        diffs.step(seconds(1), &event(2, None, Some(&lost), ChangeReason::NodeBack));
        let brief = entry("n1", "brief");
        diffs.step(seconds(1), &event(3, None, Some(&brief), ChangeReason::Registered));
        diffs.step(seconds(1), &event(4, Some(&brief), None, ChangeReason::Unregistered));
        let (first, last) =
            (entry_with("n1", "new", 1, &[]), entry_with("n1", "new", 2, &[("a", "b")]));
        diffs.step(seconds(1), &event(5, None, Some(&first), ChangeReason::Registered));
        diffs.step(seconds(1), &event(6, Some(&first), Some(&last), ChangeReason::Updated));
        let diff = diffs.take();
        assert_eq!((diff.joins.as_slice(), diff.len()), (&[last][..], 1));
    }

    #[test]
    fn leaves_beyond_the_delay_limit_are_reported_early() {
        let mut diffs = DiffBuilder::new(Duration::from_secs(5));
        let count = HELD_MAX + 10;
        for n in 0..count {
            let left = entry("n1", &format!("{n:06}"));
            let revision = u64::try_from(n).unwrap() + 1;
            diffs.step(seconds(1), &event(revision, Some(&left), None, ChangeReason::NodeDrained));
        }
        assert_eq!(diffs.take().leaves.len(), 10);
        diffs.handle_timers(seconds(6));
        assert_eq!(diffs.take().leaves.len(), HELD_MAX);
        assert!(diffs.held_by_key.is_empty());
    }
}
