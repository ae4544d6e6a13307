//! One cell's copy of one tenant.

use std::{collections::BTreeMap, io};

use minicbor::{Decode, Encode};
use purlin_consensus::snapshot::{SnapshotError, SnapshotReader, SnapshotWriter};
use purlin_core::invariants::Violations;

use super::{
    Epoch,
    directory::Assignment,
    keys::{Batch, Cursor, Keys, Record, page},
};

/// The oldest loss is discarded when a copy has more.
const LOSSES_MAX: usize = 16;

/// The epochs and the head of a copy. Always `owned <= epoch`, `whole <= epoch` and `whole <= closed`.
///
/// For the tenant's current epoch E, a copy is in one of these states:
///
/// | state | `epoch` | `owned` | `closed` | `whole` | it leaves the state by |
/// |---|---|---|---|---|---|
/// | behind | below E | below E | below E | below E | `Own` in the home, `Receive` in a standby |
/// | serving | E | E | below E | below E | `Close`, when a change begins |
/// | following | E | below E | below E | below E | receiving the home's closed copy, or `Close` in a failover |
/// | closed, whole | E | any | E | E | epoch E + 1, which loses nothing |
/// | closed, partial | any | below E | E | below E | epoch E + 1, which is forced if this cell is its home |
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Progress {
    /// The keys are a state that the home of this epoch had.
    #[n(0)]
    pub(crate) epoch: Epoch,
    /// The last epoch in which this cell was the home.
    #[n(1)]
    pub(crate) owned: Epoch,
    /// The copy no longer changes or serves in this epoch and earlier ones.
    #[n(2)]
    pub(crate) closed: Epoch,
    /// The latest epoch whose writes are all in this copy.
    #[n(3)]
    pub(crate) whole: Epoch,
    #[n(4)]
    pub(crate) head: u64,
}

impl Progress {
    pub(crate) fn is_open(self, epoch: Epoch) -> bool {
        self.owned == epoch && self.epoch == epoch && self.closed < epoch
    }

    pub(crate) fn has_owned(self, epoch: Epoch) -> bool {
        self.owned >= epoch
    }

    pub(crate) fn has_closed(self, epoch: Epoch) -> bool {
        self.closed >= epoch
    }

    /// Whether the copy has writes that a failover has left behind.
    pub(crate) fn has_diverged(self, home: &Assignment) -> bool {
        self.head > home.shared_with(self.epoch)
    }
}

/// A step that the directory demands of a copy. Each is harmless if it is repeated.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) enum Step {
    /// Begins to serve an epoch, which starts at this position.
    #[n(0)]
    Own(#[n(0)] Epoch, #[n(1)] u64),
    #[n(1)]
    Close(#[n(0)] Epoch),
    #[n(2)]
    Receive(#[n(0)] Shipment, #[n(1)] Base),
    /// Deletes the keys.
    #[n(3)]
    Drop(#[n(0)] Base),
}

/// A copy's epoch when a step was decided, and the position up to which that copy was valid.
#[derive(Debug, Clone, Copy, Encode, Decode)]
pub(crate) struct Base {
    #[n(0)]
    pub(crate) epoch: Epoch,
    #[n(1)]
    pub(crate) shared: u64,
}

impl Base {
    pub(crate) fn of(progress: Progress, home: &Assignment) -> Self {
        Self { epoch: progress.epoch, shared: home.shared_with(progress.epoch) }
    }
}

/// What a standby asks of the home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Want {
    #[n(0)]
    pub(crate) epoch: Epoch,
    #[n(1)]
    cursor: Cursor,
    /// Whether the standby needs no shipment unless there is a change.
    #[n(2)]
    is_current: bool,
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Shipment {
    #[n(0)]
    pub(crate) epoch: Epoch,
    #[n(1)]
    pub(crate) batch: Batch,
    /// Whether the home has closed the epoch.
    #[n(2)]
    is_closed: bool,
}

/// The shipments of an unfinished transfer. They replace the keys together, so that a copy is always a state
/// that the home had.
#[derive(Debug, Clone, Copy, Encode, Decode)]
struct Transfer {
    #[n(0)]
    epoch: Epoch,
    #[n(1)]
    is_whole: bool,
    #[n(2)]
    next: Cursor,
}

/// The writes of a copy that a failover has left behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct LostRange {
    #[n(0)]
    pub(crate) epoch: Epoch,
    /// The last position that survived.
    #[n(1)]
    pub(crate) after: u64,
    #[n(2)]
    pub(crate) through: u64,
    /// Whether all deletions are among the records.
    #[n(3)]
    pub(crate) is_complete: bool,
}

#[derive(Debug, Default)]
pub(crate) struct TenantCopy {
    pub(crate) progress: Progress,
    pub(crate) keys: Keys,
    transfer: Option<Transfer>,
    staged: BTreeMap<String, Record>,
    /// The size of `staged` and of the records in `losses`.
    extra_bytes: usize,
    /// Each with the last lost change of each key.
    pub(crate) losses: Vec<(LostRange, Vec<Record>)>,
}

impl TenantCopy {
    pub(super) fn bytes(&self) -> usize {
        self.keys.bytes + self.extra_bytes
    }

    pub(super) fn find_violations(&self, found: &mut Violations) {
        let progress @ Progress { epoch, owned, closed, whole, head } = self.progress;
        found.require(
            owned <= epoch && whole <= epoch && whole <= closed,
            format_args!("the epochs of {progress:?} are out of order"),
        );
        found.compare("the head of a copy", head, self.keys.head);
        let losses = self.losses.iter().flat_map(|(_, records)| records);
        let extra = losses.chain(self.staged.values()).map(Record::bytes).sum();
        found.compare("the size of staged and lost changes", self.extra_bytes, extra);
        found.require(
            self.staged.is_empty() || self.transfer.is_some(),
            format_args!("changes are staged without a transfer"),
        );
        self.keys.find_violations(found);
    }

    /// Whether the copy has anything besides losses.
    pub(crate) fn has_data(&self) -> bool {
        self.progress != Progress::default() || self.transfer.is_some()
    }

    /// Returns what this standby needs next, or `None` if it has closed the epoch.
    pub(crate) fn want(&self, home: &Assignment) -> Option<Want> {
        let (epoch, progress) = (home.epoch(), self.progress);
        let transfer = self.transfer.filter(|it| it.epoch == epoch);
        let position = if progress.has_diverged(home) { 0 } else { progress.head };
        let cursor = transfer.map_or(Cursor { position, floor: 0 }, |it| it.next);
        let is_current = transfer.is_none() && progress.epoch == epoch;
        let is_of_removed = home.is_of_removed(progress.epoch);
        (progress.closed < epoch && !is_of_removed).then_some(Want { epoch, cursor, is_current })
    }

    /// Whether the standby has writes of this home that it lacks, because it has started from an old disk.
    pub(crate) fn is_behind(&self, want: Want) -> bool {
        self.progress.is_open(want.epoch)
            && want.is_current
            && want.cursor.position > self.progress.head
    }

    /// Returns the home's next shipment for `want`, if there is one.
    pub(crate) fn ship(&self, want: Want, bytes_max: usize) -> Option<Shipment> {
        let Progress { epoch, owned, closed, head, .. } = self.progress;
        let (is_closed, position) = (closed >= epoch, want.cursor.position);
        let has_news = position < head || is_closed || !want.is_current;
        (epoch == want.epoch && owned == epoch && position <= head && has_news).then(|| Shipment {
            epoch,
            batch: self.keys.changes(want.cursor, bytes_max),
            is_closed,
        })
    }

    pub(super) fn step(&mut self, step: Step) {
        let progress = &mut self.progress;
        match step {
            Step::Own(epoch, position) => {
                if progress.epoch < epoch && progress.head == position {
                    (progress.epoch, progress.owned) = (epoch, epoch);
                    self.take_staged();
                }
            }
            Step::Close(epoch) => {
                progress.closed = progress.closed.max(epoch);
                progress.whole = if progress.owned == epoch { epoch } else { progress.whole };
            }
            Step::Receive(shipment, base) => {
                let epoch = shipment.epoch;
                if base.epoch == progress.epoch
                    && progress.epoch <= epoch
                    && progress.closed < epoch
                {
                    self.receive(shipment, base.shared);
                }
            }
            Step::Drop(base) if base.epoch == progress.epoch => {
                self.discard_keys(base.shared);
                self.take_staged();
                self.progress = Progress::default();
            }
            Step::Drop(_) => {}
        }
    }

    fn receive(&mut self, Shipment { epoch, batch, is_closed }: Shipment, shared: u64) {
        let head = self.progress.head;
        let continued =
            self.transfer.filter(|it| it.epoch == epoch && it.next.position == batch.after);
        let is_whole = match continued {
            Some(transfer) => transfer.is_whole,
            None if batch.after == 0 || (batch.after == head && head <= shared) => {
                self.take_staged();
                batch.after == 0
            }
            None => return,
        };
        for record in batch.records {
            self.extra_bytes += record.bytes();
            let replaced = self.staged.insert(record.key.clone(), record);
            self.extra_bytes -= replaced.map_or(0, |it| it.bytes());
        }
        self.transfer = Some(Transfer { epoch, is_whole, next: batch.next });
        if !batch.is_last {
            return;
        }
        let records = self.take_staged();
        // A delayed shipment must not take the copy back.
        if self.progress.epoch == epoch && batch.next.position < head {
            return;
        } else if is_whole {
            self.discard_keys(shared);
            self.keys.horizon = batch.horizon;
        }
        self.keys.extend(batch.next.position, records.into_values());
        (self.progress.epoch, self.progress.head) = (epoch, self.keys.head);
        if is_closed {
            (self.progress.closed, self.progress.whole) = (epoch, epoch);
        }
    }

    fn take_staged(&mut self) -> BTreeMap<String, Record> {
        self.transfer = None;
        self.extra_bytes -= self.staged.values().map(Record::bytes).sum::<usize>();
        std::mem::take(&mut self.staged)
    }

    /// Empties the keys, and keeps the changes after `shared` as a loss.
    fn discard_keys(&mut self, shared: u64) {
        let keys = std::mem::take(&mut self.keys);
        if keys.head > shared {
            let (epoch, is_complete) = (self.progress.epoch, keys.horizon <= shared);
            let range = LostRange { epoch, after: shared, through: keys.head, is_complete };
            self.losses.push((range, keys.since(shared).cloned().collect()));
            self.discard_losses(self.losses.len().saturating_sub(LOSSES_MAX));
        }
    }

    /// Discards the oldest `count` losses.
    pub(super) fn discard_losses(&mut self, count: usize) {
        self.losses.drain(..count.min(self.losses.len()));
        let records = self.losses.iter().flat_map(|(_, records)| records);
        self.extra_bytes = records.chain(self.staged.values()).map(Record::bytes).sum();
    }

    /// Returns the records of the loss `range`, without the first `skipped`.
    pub(crate) fn lost_records(&self, range: LostRange, skipped: usize) -> Batch {
        let records = self.losses.iter().filter(|(it, _)| *it == range).flat_map(|(_, it)| it);
        page(records.skip(skipped), usize::MAX, super::keys::PAGE_BYTES)
    }

    pub(super) fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        let ranges: Vec<_> = self.losses.iter().map(|(range, _)| *range).collect();
        into.record(&(self.progress, self.transfer, ranges))?;
        self.keys.snapshot(into)?;
        into.many(self.staged.values().cloned())?;
        self.losses.iter().try_for_each(|(_, records)| into.many(records.iter().cloned()))
    }

    pub(super) fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        let (progress, transfer, ranges): (_, _, Vec<_>) = from.record()?;
        let mut copy = Self { progress, transfer, keys: Keys::restore(from)?, ..Self::default() };
        from.many(|record: Record| drop(copy.staged.insert(record.key.clone(), record)))?;
        for range in ranges {
            let mut records = Vec::new();
            from.many(|record| records.push(record))?;
            copy.losses.push((range, records));
        }
        copy.discard_losses(0);
        Ok(copy)
    }
}
