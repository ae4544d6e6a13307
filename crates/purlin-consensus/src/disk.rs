//! State machines whose state is on disk, and may be larger than memory.
//!
//! A [`Machine`] keeps its state in memory and writes all of it for each snapshot. A
//! [`DiskMachine`] keeps its state in [`Rows`]. Each member writes the changed rows to a file in
//! the background, and a restart replays only the log after that checkpoint.

use std::{
    fmt, io,
    marker::PhantomData,
    ops::Bound,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
};

use minicbor::bytes::ByteVec;
use purlin_core::invariants::Violations;
pub use purlin_rows::{Fault, KEY_BYTES_MAX, Range, Row, Rows, VALUE_BYTES_MAX};

use crate::{
    machine::{Effects, Machine, Meta, QueryReply, Refused, Stored},
    snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
};

/// A deterministic state machine whose whole state is in [`Rows`]. Run it as [`OnDisk<M>`].
///
/// The rules of [`Machine`] for determinism and versions apply.
///
/// # Panic handling
/// A panic halts the machine, as for a [`Machine`]. The command's writes are undone first.
///
/// # Disk errors
/// A disk error or a wrong checksum stops the group on that member only. The reply or answer that
/// was being computed is discarded, so the machine need not handle such errors.
///
/// # Example
/// ```
/// # mod purlin { pub use purlin_consensus as consensus; }
/// use purlin::consensus::{DiskMachine, Effects, Meta, OnDisk, Raft, Rows, machine::QueryReply};
///
/// /// Counts how often each word was seen.
/// struct Words;
///
/// fn count(rows: &Rows, word: &[u8]) -> u64 {
///     rows.get(word).and_then(|row| row[..].try_into().ok()).map_or(0, u64::from_be_bytes)
/// }
///
/// impl DiskMachine for Words {
///     const NAME: &'static str = "words";
///     const VERSION: u32 = 1;
///     type Command = String;
///     type Reply = u64;
///
///     fn apply(rows: &mut Rows, _: &Meta, word: String, _: &mut Effects) -> u64 {
///         // `put` panics for a key above 2 KiB.
///         let key = &word.as_bytes()[..word.len().min(100)];
///         let seen = count(rows, key) + 1;
///         rows.put(key, &seen.to_be_bytes());
///         seen
///     }
///
///     fn query(rows: &Rows, word: &[u8]) -> Option<QueryReply> {
///         Some(QueryReply { answer: count(rows, word).to_be_bytes().to_vec(), is_news: true })
///     }
/// }
///
/// # use std::{collections::BTreeSet, error::Error, time::Duration};
/// # async fn run(raft: Raft, voters: BTreeSet<purlin_core::NodeName>) -> Result<(), Box<dyn Error>> {
/// let words = raft.group::<OnDisk<Words>>("words", &voters).await?;
/// words.command(&"raft".to_owned(), Duration::from_secs(5)).await?;
/// let seen = words.read(b"raft", Duration::from_secs(5)).await?;
/// assert_eq!(seen.value, 1u64.to_be_bytes());
/// # Ok(()) }
/// ```
pub trait DiskMachine: Send + Sync + 'static {
    /// See [`Machine::NAME`].
    const NAME: &'static str;

    /// See [`Machine::VERSION`].
    const VERSION: u32;

    /// See [`Machine::COMPARES_STATE`]. The members compare all rows, so equal states need equal bytes.
    const COMPARES_STATE: bool = false;

    /// See [`Machine::STRICT_COMMANDS`].
    const STRICT_COMMANDS: bool = true;

    /// See [`Machine::Command`].
    type Command: Stored;

    /// See [`Machine::Reply`].
    type Reply: Stored;

    /// Applies one command.
    fn apply(
        rows: &mut Rows,
        meta: &Meta,
        command: Self::Command,
        effects: &mut Effects,
    ) -> Self::Reply;

    /// Answers a query of [`Group::read`](crate::Group::read), or returns `None` if it is
    /// unsupported. Commands wait meanwhile, so bound the number of rows that a query reads.
    fn query(rows: &Rows, query: &[u8]) -> Option<QueryReply>;

    /// Validates `command` on the leader before it is appended to the log.
    ///
    /// # Errors
    /// [`Refused`], naming field, value and bound.
    fn check(command: &Self::Command) -> Result<(), Refused> {
        let _ = command;
        Ok(())
    }

    /// See [`Machine::since`].
    #[must_use]
    fn since(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }

    /// See [`Machine::wants_upgrade`]. The leader calls it in a task, so read at most a few rows.
    #[must_use]
    fn wants_upgrade(rows: &Rows) -> bool {
        let _ = rows;
        true
    }

    /// See [`Machine::timeout`].
    fn timeout(rows: &mut Rows, meta: &Meta, timer: &str, effects: &mut Effects) {
        let _ = (rows, meta, timer, effects);
    }

    /// See [`Machine::upgraded`].
    fn upgraded(rows: &mut Rows, meta: &Meta, from: u32, to: u32, effects: &mut Effects) {
        let _ = (rows, meta, from, to, effects);
    }

    /// See [`Machine::find_violations`].
    #[doc(hidden)]
    fn find_violations(rows: &Rows, found: &mut Violations) {
        let _ = (rows, found);
    }
}

/// The [`Machine`] that runs the [`DiskMachine`] `M`.
///
/// In a group, its rows are in a file. The default keeps them in memory and in its snapshots, for
/// unit tests and [`replay`](crate::replay::replay).
pub struct OnDisk<M> {
    rows: Rows,
    machine: PhantomData<fn() -> M>,
}

impl<M> OnDisk<M> {
    /// Reads the rows, and blocks the thread on the disk meanwhile. In a task, prefer
    /// [`Group::read`](crate::Group::read).
    ///
    /// # Errors
    /// [`Fault`] if this member's file has failed or is closed. Retry, or read on another member.
    pub fn read<R>(&self, read: impl FnOnce(&Rows) -> R) -> Result<R, Fault> {
        read_checked(&self.rows, || read(&self.rows))
    }
}

/// Runs `read`, and discards its result or its panic if `rows` were incomplete.
pub(crate) fn read_checked<R>(rows: &Rows, read: impl FnOnce() -> R) -> Result<R, Fault> {
    rows.check()?;
    let result = catch_unwind(AssertUnwindSafe(read));
    rows.check()?;
    Ok(result.unwrap_or_else(|panic| resume_unwind(panic)))
}

impl<M> Default for OnDisk<M> {
    fn default() -> Self {
        Self { rows: Rows::default(), machine: PhantomData }
    }
}

impl<M> fmt::Debug for OnDisk<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OnDisk").field(&self.rows).finish()
    }
}

impl<M: DiskMachine> Machine for OnDisk<M> {
    const NAME: &'static str = M::NAME;
    const VERSION: u32 = M::VERSION;
    const COMPARES_STATE: bool = M::COMPARES_STATE;
    const STRICT_COMMANDS: bool = M::STRICT_COMMANDS;
    type Command = M::Command;
    type Reply = M::Reply;

    fn apply(&mut self, meta: &Meta, command: M::Command, effects: &mut Effects) -> M::Reply {
        self.rows.atomically(|rows| M::apply(rows, meta, command, effects))
    }

    fn check(&self, command: &M::Command) -> Result<(), Refused> {
        M::check(command)
    }

    fn since(command: &M::Command) -> u32 {
        M::since(command)
    }

    fn wants_upgrade(&self) -> bool {
        self.read(M::wants_upgrade).unwrap_or(false)
    }

    fn timeout(&mut self, meta: &Meta, timer: &str, effects: &mut Effects) {
        self.rows.atomically(|rows| M::timeout(rows, meta, timer, effects));
    }

    fn upgraded(&mut self, meta: &Meta, from: u32, to: u32, effects: &mut Effects) {
        self.rows.atomically(|rows| M::upgraded(rows, meta, from, to, effects));
    }

    fn query(&self, query: &[u8]) -> Option<QueryReply> {
        self.read(|rows| M::query(rows, query)).ok()?
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        let mut records = Vec::new();
        // A group stores and transfers the rows of a file separately.
        if !self.rows.has_file() {
            let record = |row: Row<'_>| ByteVec::from(row.to_vec());
            let rows = self.rows.range(Bound::Unbounded, Bound::Unbounded);
            records.extend(rows.map(|(key, value)| (record(key), record(value))));
        }
        into.many(records.into_iter())
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        let mut restored = Self::default();
        for _ in 0..from.record::<u64>()? {
            let (key, value): (ByteVec, ByteVec) = from.record()?;
            if key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
                return Err(from.unexpected("a row exceeds the size limit"));
            }
            restored.rows.put(&key, &value);
        }
        Ok(restored)
    }

    fn find_violations(&self, found: &mut Violations) {
        // After a disk fault the rows are incomplete, and the group stops on this member.
        let read = self.read(|rows| Violations::of(|found| M::find_violations(rows, found)));
        found.add_all(read.unwrap_or_default());
    }

    fn disk_rows(&self) -> Option<&Rows> {
        Some(&self.rows)
    }

    fn disk_rows_mut(&mut self) -> Option<&mut Rows> {
        Some(&mut self.rows)
    }
}
