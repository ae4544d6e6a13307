//! Decides what each group has lost, from the intact records and the summaries of a damaged log.
//!
//! | the damaged segment | a group loses |
//! |---|---|
//! | has a summary, so the effect of each lost record is known | its entries from the first one that it still needs and cannot read |
//! | has none | its entries after the damage, unless it has since dropped all earlier ones |
//! | has lost the removal of an earlier group with its id | possibly all entries |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{FoundGroup, REPAIRED};
use crate::{
    record::Lsn,
    shared::{
        index::{Index, IndexChange, Indexes, Run},
        op::{GroupId, Op},
        summary::Summary,
    },
};

#[derive(Debug, Default)]
pub(super) struct Losses {
    /// The state that a start reads: it prefers a summary to its segment.
    indexes: Indexes,
    /// The state from the intact records alone. A repair leaves this one, so it must correct the difference.
    remaining: Indexes,
    untrusted: Untrusted,
    /// The segment that is being read.
    segment: Lsn,
    /// Has that segment if it has a summary, and the earlier ones with a summary and damage.
    summarized: BTreeMap<Lsn, Summarized>,
}

#[derive(Debug)]
struct Summarized {
    /// The LSN after its last record.
    next: Lsn,
    is_damaged: bool,
    /// For each of its groups, the intact records with entries, in the order of the file.
    records: BTreeMap<GroupId, Vec<Run>>,
}

impl Losses {
    pub(super) fn begin_segment(&mut self, segment: Lsn, summary: Option<&Summary>) {
        self.summarized.retain(|_, it| it.is_damaged);
        self.segment = segment;
        let Some(summary) = summary else { return };
        summary.changes.iter().for_each(|(group, change)| self.apply(*group, change));
        let records = summary.groups().into_iter().map(|group| (group, Vec::new())).collect();
        self.summarized
            .insert(segment, Summarized { next: summary.next, is_damaged: false, records });
    }

    pub(super) fn on_record(&mut self, group: GroupId, change: &IndexChange) {
        self.remaining.apply(self.segment, group, change);
        let Some(segment) = self.summarized.get_mut(&self.segment) else {
            return self.apply(group, change);
        };
        if let IndexChange::Entries(run, _) | IndexChange::Carried(run) = change {
            segment.records.entry(group).or_default().push(*run);
        }
    }

    /// Notes that records of `groups` (all if `None`) are lost, and that the log continues at `next`.
    pub(super) fn on_damage(&mut self, next: Lsn, groups: Option<&BTreeSet<GroupId>>) {
        if let Some(segment) = self.summarized.get_mut(&self.segment) {
            segment.is_damaged = true;
            if next <= segment.next {
                return;
            }
        }
        self.untrusted.begin(groups, &self.indexes);
    }

    fn apply(&mut self, group: GroupId, change: &IndexChange) {
        self.untrusted.update(group, change);
        self.indexes.apply(self.segment, group, change);
    }

    /// Lists the damaged segments whose summaries were used.
    pub(super) fn summarized(&self) -> impl Iterator<Item = Lsn> {
        self.summarized.iter().filter(|(_, it)| it.is_damaged).map(|(segment, _)| *segment)
    }

    pub(super) fn has_hole(&self) -> bool {
        self.indexes.0.values().any(|index| index.hole().is_some())
    }

    pub(super) fn groups(&self) -> Vec<FoundGroup> {
        self.indexes.0.iter().map(|(&id, index)| self.group(id, index)).collect()
    }

    fn group(&self, id: GroupId, index: &Index) -> FoundGroup {
        let (bounds, untrusted) = (index.first()..index.next(), self.untrusted.from.get(&id));
        let starts = [
            index.hole().map(|hole| hole.start),
            index.runs().find_map(|run| self.first_unreadable(id, run)),
            untrusted.and_then(|it| it.iter().min()).map(|from| bounds.start.max(*from)),
            self.has_removed_state(id, index).then_some(bounds.start),
        ];
        let lost = starts.into_iter().flatten().fold(bounds.end, u64::min)..bounds.end;
        FoundGroup { id, bounds, in_doubt: untrusted.is_some() || !lost.is_empty(), lost }
    }

    fn first_unreadable(&self, id: GroupId, run: &Run) -> Option<u64> {
        let records = self.summarized.get(&run.segment)?.records.get(&id)?;
        let later = &records[records.partition_point(|it| it.offset < run.offset)..];
        let mut next = run.first;
        for record in later.iter().take_while(|it| it.offset < run.offset + run.span) {
            if record.carried == run.carried && (record.first..record.next).contains(&next) {
                next = record.next;
            }
        }
        (next < run.next).then_some(next)
    }

    /// Whether a lost removal leaves state of an earlier group `id` that only another removal can clear.
    fn has_removed_state(&self, id: GroupId, index: &Index) -> bool {
        self.remaining.0.get(&id).is_some_and(|remaining| {
            let is_known = |key| index.metadata().any(|(known, _)| known == key);
            remaining.first() > index.first() || !remaining.metadata().all(|(key, _)| is_known(key))
        })
    }

    /// Returns the records that a repair appends.
    pub(super) fn corrections(&self) -> Vec<(GroupId, Op)> {
        let removed = self.remaining.0.keys().filter(|id| !self.indexes.0.contains_key(id));
        let mut ops = Vec::from_iter(removed.map(|id| (*id, Op::Removed)));
        for (&id, index) in &self.indexes.0 {
            ops.extend(self.corrections_of(id, index).into_iter().map(|op| (id, op)));
        }
        ops
    }

    fn corrections_of(&self, id: GroupId, index: &Index) -> Vec<Op> {
        let FoundGroup { bounds, lost, in_doubt, .. } = self.group(id, index);
        if !lost.is_empty() && lost.start < bounds.start {
            // A removal record was lost, so the data of a removed group is mixed with that of its successor.
            return vec![Op::Removed];
        }
        let mut ops = Vec::from_iter(self.has_removed_state(id, index).then_some(Op::Removed));
        // The repair deletes the summary of a damaged segment.
        let needs_state = self.summarized.values().any(|it| it.records.contains_key(&id));
        if needs_state {
            let metadata = index.metadata().map(|(key, value)| (key, value.clone())).collect();
            ops.push(Op::State { first: bounds.start, mark: index.mark().cloned(), metadata });
        }
        if needs_state || !lost.is_empty() {
            ops.push(Op::Truncated { from: lost.start });
        }
        ops.extend(in_doubt.then(|| Op::MetadataSet(vec![(REPAIRED, Bytes::from_static(&[1]))])));
        ops
    }
}

/// The groups that may have lost records whose effect is unknown.
#[derive(Debug, Default)]
struct Untrusted {
    /// For each damage, the first index that was written after it. A lost record may have replaced the
    /// entries below that index, so the later ones do not continue them.
    from: BTreeMap<GroupId, Vec<u64>>,
    /// Set if the damage may affect any group, except these, which were removed after it.
    all_except: Option<BTreeSet<GroupId>>,
}

impl Untrusted {
    fn begin(&mut self, groups: Option<&BTreeSet<GroupId>>, indexes: &Indexes) {
        let affected = groups.cloned().unwrap_or_else(|| {
            self.all_except = Some(BTreeSet::new());
            indexes.0.keys().copied().collect()
        });
        for group in affected {
            self.from.entry(group).or_default().push(indexes.0.get(&group).map_or(0, Index::next));
        }
    }

    fn update(&mut self, group: GroupId, change: &IndexChange) {
        if self.all_except.as_ref().is_some_and(|removed| !removed.contains(&group)) {
            self.from.entry(group).or_insert_with(|| vec![0]);
        }
        let Some(starts) = self.from.get_mut(&group) else { return };
        match change {
            IndexChange::Entries(Run { first: from, .. }, _) | IndexChange::Truncated { from } => {
                starts.iter_mut().for_each(|start| *start = (*from).min(*start));
            }
            // The group stays in doubt, because it may have lost a vote.
            IndexChange::Purged { first, .. } => starts.retain(|start| start > first),
            IndexChange::Removed => {
                self.from.remove(&group);
                if let Some(removed) = &mut self.all_except {
                    removed.insert(group);
                }
            }
            IndexChange::Carried(_) | IndexChange::MetadataSet(_) | IndexChange::Blank => {}
        }
    }
}
