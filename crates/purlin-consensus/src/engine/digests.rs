//! Hashes the state at one entry, so that members can compare their states.
//!
//! The leader appends a marker, which changes nothing and which every release applies. A member that is
//! armed hashes its state at that entry. Rows in a file are hashed afterwards, from a view, so that
//! commands do not wait.

use std::{io, ops::Bound, time::Duration};

use parking_lot::Mutex;
use purlin_core::Fnv1a;
use purlin_rows::Rows;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{Engine, machine::AppliedState};
use crate::hosted::{DigestWriter, Request, hash_row};

/// No session has this number, because a session's number is the index of an entry.
const MARKER: Request = Request::Close { session: u64::MAX };
/// The bytes of rows in one step. The pause after a step is four times as long as the step.
const STEP_BYTES: usize = 1 << 20;
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// The hash of one member's state. Nodes send it to each other, so its fields must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The index of the marker, and a hash of its entry. Another history has another entry at that index.
    pub marker: (u64, u64),
    /// The hash of the state.
    pub state: u64,
}

#[derive(Debug, Default)]
pub(super) struct DigestProgress(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Whether the next marker counts. A member that replays many markers hashes its state only once.
    is_armed: bool,
    /// A marker, the hash of the state in memory, and the rows that are not hashed yet.
    begun: Option<((u64, u64), Fnv1a, Option<Rows>)>,
    last: Option<Digest>,
}

impl DigestProgress {
    /// Returns the hash of `entry` if it is a marker at which this member must hash its state.
    #[inline]
    pub(super) fn take_marker(&self, entry: &[u8]) -> Option<u64> {
        // The first test spares ordinary commands an allocation.
        let is_marker = entry.ends_with(&[0xff; 8]) && entry.ends_with(&MARKER.encode());
        (is_marker && std::mem::take(&mut self.0.lock().is_armed)).then(|| Fnv1a::hash(entry))
    }

    /// Forgets the digests of a state that a snapshot has replaced.
    pub(super) fn clear(&self) {
        *self.0.lock() = State::default();
    }
}

impl AppliedState {
    /// Hashes the state in memory. The last applied entry is the marker with the hash `entry`.
    pub(super) fn begin_digest(&self, entry: u64) {
        let (state, mut hash) = (self.read(), DigestWriter(Fnv1a::new()));
        if let (Some((_, index)), Ok(())) = (state.position(), state.machine.snapshot(&mut hash)) {
            let rows = state.machine.disk_rows().map(Rows::view);
            self.digests.0.lock().begun = Some(((index, entry), hash.0, rows));
        }
    }
}

impl Engine {
    /// Appends a marker, if this member leads. Returns whether it is applied.
    pub(crate) async fn propose_digest(&self) -> bool {
        self.propose(&MARKER.encode()).await.is_ok()
    }

    pub(crate) fn last_digest(&self) -> Option<Digest> {
        self.0.applied.digests.0.lock().last
    }

    /// Completes the digest that a marker has begun, and arms this member for the next marker.
    pub(crate) async fn finish_digest(&self) {
        let digests = &self.0.applied.digests.0;
        let begun = digests.lock().begun.take();
        if let Some((marker, hash, rows)) = begun
            && let Ok(hash) = self.hash_rows(hash, rows).await
        {
            digests.lock().last = Some(Digest { marker, state: hash.finish() });
        }
        digests.lock().is_armed = true;
    }

    async fn hash_rows(&self, mut hash: Fnv1a, rows: Option<Rows>) -> io::Result<Fnv1a> {
        let mut rest = rows.map(|rows| (rows, Bound::Unbounded));
        while let Some((rows, from)) = rest {
            let began = Instant::now();
            (hash, rest) = self.0.snapshots.offload(move || hash_step(hash, rows, &from)).await??;
            sleep(PAUSE_MIN.max(began.elapsed() * 4)).await;
        }
        Ok(hash)
    }
}

/// The rows, and where their hash continues.
type Rest = Option<(Rows, Bound<Vec<u8>>)>;

fn hash_step(mut hash: Fnv1a, rows: Rows, from: &Bound<Vec<u8>>) -> io::Result<(Fnv1a, Rest)> {
    let mut bytes = 0;
    let last =
        rows.range(from.as_ref().map(Vec::as_slice), Bound::Unbounded).find(|(key, value)| {
            (hash, bytes) = (hash_row(hash, key, value), bytes + key.len() + value.len());
            bytes >= STEP_BYTES
        });
    let next = last.map(|(key, _)| Bound::Excluded(key.to_vec()));
    rows.check().map_err(io::Error::other)?;
    Ok((hash, next.map(|next| (rows, next))))
}
