//! Copies the whole state of any machine into a backup, and loads it into another group. Format 1.
//!
//! A load is a series of entries, so all members load the same state. The group keeps its sessions.

use std::ops::Bound;

use minicbor::{Decode, Encode, bytes::ByteVec};
use purlin_rows::{KEY_BYTES_MAX, Rows, VALUE_BYTES_MAX};

use super::{HostState, Hosted, Response, Step, decode_whole, encoded, timers::Timers};
use crate::{erased::ErasedMachine, machine::Machine, snapshot::SnapshotReader};

/// Takes the place of a command's version, because [`Request`](super::Request) is exhaustive.
pub(crate) const LOAD: u32 = u32::MAX;
/// Follows the reply to each step.
pub(crate) const MARK: &[u8] = b"\xffload";
/// A step ends with the row that reaches this size.
const STEP_BYTES: usize = 512 << 10;
/// The rows that one [`Load::Begin`] deletes.
const DELETED_MAX: usize = 10_000;
/// Keeps the indexes from overflowing.
const BASE_MAX: u64 = 1 << 62;

/// One step of a load. It is stored in logs and backups.
#[derive(Debug, Encode, Decode)]
pub(crate) enum Load {
    /// The machine's name and version. It deletes rows, and is repeated until none remain.
    #[n(0)]
    Begin(#[n(0)] String, #[n(1)] u32),
    #[n(1)]
    Rows(#[n(0)] Vec<(ByteVec, ByteVec)>),
    /// The next bytes of the snapshot.
    #[n(2)]
    Snapshot(#[n(0)] ByteVec),
    /// Replaces the state with the snapshot, which has this version.
    #[n(3)]
    End(#[n(0)] u32),
}

/// Keeps the numbers that a loaded machine sees above those of its original, whose log was another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(super) struct Numbering {
    /// Is added to each index and term.
    #[n(0)]
    pub(super) base: u64,
    #[n(1)]
    pub(super) greatest: u64,
}

/// Whether the step is complete, or why it has failed.
pub(crate) type Loaded = Result<bool, String>;

/// Whether the encoded response `answer` may be that of a load. A wrong `true` is harmless.
#[inline]
pub(crate) fn is_reply(answer: &[u8]) -> bool {
    answer.ends_with(MARK)
}

/// What a copy reads next.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub(crate) enum Cursor {
    #[default]
    Start,
    /// The rows after this key.
    Rows(Option<Vec<u8>>),
    Snapshot(usize),
}

impl Cursor {
    /// Returns the step at this cursor and the next cursor. `snapshot` is that of `machine`.
    pub(crate) fn read(self, machine: &dyn ErasedMachine, snapshot: &[u8]) -> (Load, Option<Self>) {
        let version = machine.status().version;
        match self {
            Self::Start => {
                (Load::Begin(machine.kind().to_owned(), version), Some(Self::Rows(None)))
            }
            Self::Rows(after) => {
                let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let all = machine.disk_rows().map(|it| it.range(from, Bound::Unbounded));
                let (mut rows, mut bytes) = (Vec::<(ByteVec, ByteVec)>::new(), 0);
                for (key, value) in all.into_iter().flatten() {
                    bytes += key.len() + value.len() + 16;
                    rows.push((key.to_vec().into(), value.to_vec().into()));
                    if bytes >= STEP_BYTES {
                        break;
                    }
                }
                match rows.last().map(|(key, _)| key.to_vec()) {
                    None => Self::Snapshot(0).read(machine, snapshot),
                    last => (Load::Rows(rows), Some(Self::Rows(last))),
                }
            }
            Self::Snapshot(from) if from >= snapshot.len() => (Load::End(version), None),
            Self::Snapshot(from) => {
                let to = snapshot.len().min(from + STEP_BYTES);
                (Load::Snapshot(snapshot[from..to].to_vec().into()), Some(Self::Snapshot(to)))
            }
        }
    }
}

impl Load {
    /// Returns the version that the group has after the command `body`, if that ends a load.
    pub(super) fn version_after(body: &[u8]) -> Option<u32> {
        // The test of the size spares the other steps a second decoding.
        match decode_whole(Some(body).filter(|it| it.len() < 16)?) {
            Ok(Self::End(version)) => Some(version),
            _ => None,
        }
    }
}

impl<M: Machine> Hosted<M> {
    pub(super) fn load(&mut self, step: &mut Step, body: &[u8]) -> Response {
        let loaded: Loaded = decode_whole(body).and_then(|load| self.apply_load(step, load));
        Response::Done { reply: [&encoded(&loaded), MARK].concat() }
    }

    fn apply_load(&mut self, step: &mut Step, load: Load) -> Loaded {
        match (load, self.machine.disk_rows_mut()) {
            (Load::Begin(kind, _), _) if kind != M::NAME => {
                return Err(format!("it runs the machine {:?}, not {kind:?}", M::NAME));
            }
            (Load::Begin(..), rows) => {
                // The empty piece marks the rows as incomplete.
                self.state.loading = vec![ByteVec::from(Vec::new())];
                if let Some(rows) = rows {
                    // They would fire on incomplete rows.
                    self.state.timers = Timers::default();
                    return Ok(delete_some(rows));
                }
            }
            (Load::Rows(_), None) => return Err("its machine has no rows".to_owned()),
            (Load::Rows(saved), Some(rows)) => {
                for (key, value) in saved {
                    if key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
                        return Err("a row exceeds the size limit".to_owned());
                    }
                    rows.put(&key, &value);
                }
            }
            (Load::Snapshot(bytes), _) => self.state.loading.push(bytes),
            (Load::End(_), _) => self.end_load(step)?,
        }
        Ok(true)
    }

    fn end_load(&mut self, step: &mut Step) -> Result<(), String> {
        let pieces = std::mem::take(&mut self.state.loading);
        let bytes = Vec::from_iter(pieces.into_iter().flat_map(Vec::from));
        let mut source = &bytes[..];
        let mut from = SnapshotReader::new(&mut source);
        let read = Self::read(&mut from).and_then(|saved| from.finish().map(|()| saved));
        let Self { mut machine, state: saved } = read.map_err(|error| error.to_string())?;
        // The original has continued after the backup, and so may another restore of it. Neither is faster than the clock.
        let now_us = self.state.wall.max(saved.wall).as_millis().saturating_mul(1_000);
        let base = now_us.max(self.state.base()).max(saved.numbering.map_or(0, |it| it.greatest));
        if base > BASE_MAX {
            return Err(format!("its index {base} exceeds limit {BASE_MAX}"));
        }
        (self.state.numbering, step.base) = (Some(Numbering { base, greatest: base }), base);
        if let Some((new, loaded)) = machine.disk_rows_mut().zip(self.machine.disk_rows_mut()) {
            std::mem::swap(new, loaded);
        }
        self.machine = machine;
        let HostState { time, version, halted, timers, monitors, processes, outbox, .. } = saved;
        let state = &mut self.state;
        // The machine may have stored times of the original group.
        state.time = state.time.max(time);
        state.sessions.expire(state.time);
        (state.version, state.halted, state.timers) = (version, halted, timers);
        (state.monitors, state.processes) = (monitors, processes);
        state.outbox = super::Outbox::default();
        for (_, effect) in outbox.iter() {
            let key = step.key();
            step.effects.push(state.outbox.put(key, effect));
        }
        Ok(())
    }
}

/// Returns whether no row remains.
fn delete_some(rows: &mut Rows) -> bool {
    let all = rows.range(Bound::Unbounded, Bound::Unbounded);
    let keys = Vec::from_iter(all.take(DELETED_MAX).map(|(key, _)| key.to_vec()));
    keys.iter().for_each(|key| rows.delete(key));
    keys.len() < DELETED_MAX
}
