//! State as a sequence of records, written and read back.
//!
//! A snapshot is restored completely or not at all. Its header names the machine, and its trailer
//! holds the record count. Otherwise a snapshot truncated between two records would look like a
//! smaller, valid state. The storage layer is responsible for checksums.

use std::io::{self, Read, Write};

use crate::stored::Stored;

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::snapshot::Cut;

/// Maximum size of one record, in bytes. Write a map as one record per entry.
pub const RECORD_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The first byte of a record. The trailer starts with `MARK_END`.
const MARK_RECORD: u8 = 1;
const MARK_END: u8 = 2;

/// Why a snapshot cannot be read. Nothing of it was used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The snapshot is truncated, or reading it failed.
    #[error("snapshot ends after {records} records: {source}")]
    Short {
        /// The number of complete records read.
        records: u64,
        /// The I/O error.
        source: io::Error,
    },
    /// A record is invalid or has an unexpected type.
    #[error("record {record} of the snapshot is invalid: {why}")]
    Unexpected {
        /// The record's position, from 0.
        record: u64,
        /// The problem with the record.
        why: String,
    },
    /// The snapshot is from another kind of machine, or has an unsupported version or format.
    #[error("snapshot is of {found}, and this group runs {expected}")]
    Kind {
        /// The snapshot's machine, version and format.
        found: String,
        /// The machine, versions and format that this member supports.
        expected: String,
    },
}

/// Writes a snapshot as a sequence of records.
pub struct SnapshotWriter<'a> {
    to: &'a mut dyn Write,
    records: u64,
    buffer: Vec<u8>,
}

impl std::fmt::Debug for SnapshotWriter<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotWriter").field("records", &self.records).finish_non_exhaustive()
    }
}

impl<'a> SnapshotWriter<'a> {
    /// Creates a writer. It makes many small writes, so `to` should be buffered.
    pub fn new(to: &'a mut dyn Write) -> Self {
        Self { to, records: 0, buffer: Vec::new() }
    }

    /// Writes one record.
    ///
    /// # Errors
    /// Any error from the underlying writer, or [`io::ErrorKind::InvalidData`] for a record above
    /// [`RECORD_BYTES_MAX`].
    pub fn record<T: Stored>(&mut self, value: &T) -> io::Result<()> {
        self.buffer.clear();
        minicbor::encode(value, &mut self.buffer)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
        let len = self.buffer.len();
        if len > RECORD_BYTES_MAX {
            let why = format!("record of {len} bytes exceeds limit {RECORD_BYTES_MAX}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        let len = u32::try_from(len).expect("below 16 MiB: checked above");
        self.to.write_all(&[MARK_RECORD])?;
        self.to.write_all(&len.to_le_bytes())?;
        self.to.write_all(&self.buffer)?;
        self.records += 1;
        Ok(())
    }

    /// Writes a count followed by that many records. Read them with [`SnapshotReader::many`].
    ///
    /// # Errors
    /// As [`SnapshotWriter::record`].
    pub fn many<T: Stored>(&mut self, values: impl ExactSizeIterator<Item = T>) -> io::Result<()> {
        self.record(&(values.len() as u64))?;
        for value in values {
            self.record(&value)?;
        }
        Ok(())
    }

    /// Writes the trailer.
    ///
    /// # Errors
    /// Any error from the underlying writer.
    pub fn finish(self) -> io::Result<()> {
        self.to.write_all(&[MARK_END])?;
        self.to.write_all(&self.records.to_le_bytes())
    }
}

/// Reads a snapshot's records in the order in which they were written.
pub struct SnapshotReader<'a> {
    from: &'a mut dyn Read,
    records: u64,
    buffer: Vec<u8>,
}

impl std::fmt::Debug for SnapshotReader<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotReader").field("records", &self.records).finish_non_exhaustive()
    }
}

impl<'a> SnapshotReader<'a> {
    /// Creates a reader. It makes many small reads, so `from` should be buffered.
    pub fn new(from: &'a mut dyn Read) -> Self {
        Self { from, records: 0, buffer: Vec::new() }
    }

    /// Reads the next record.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn record<T: Stored>(&mut self) -> Result<T, SnapshotError> {
        let mut head = [0; 5];
        self.fill(&mut head)?;
        let [mark, len @ ..] = head;
        let len = usize::try_from(u32::from_le_bytes(len)).expect("usize has at least 32 bits");
        if mark != MARK_RECORD {
            return Err(self.unexpected("the records end here"));
        }
        if len > RECORD_BYTES_MAX {
            let why = format!("record of {len} bytes exceeds limit {RECORD_BYTES_MAX}");
            return Err(self.unexpected(&why));
        }
        // The length is untrusted, so grow the buffer only as bytes arrive.
        self.buffer.clear();
        let mut buffer = std::mem::take(&mut self.buffer);
        let read = Read::by_ref(&mut self.from).take(len as u64).read_to_end(&mut buffer);
        self.buffer = buffer;
        match read {
            Ok(read) if read == len => {}
            Ok(_) => return Err(self.short(io::ErrorKind::UnexpectedEof.into())),
            Err(error) => return Err(self.short(error)),
        }
        let mut decoder = minicbor::Decoder::new(&self.buffer);
        let value = match decoder.decode() {
            Ok(value) if decoder.position() == len => value,
            Ok(_) => return Err(self.unexpected("bytes are left over")),
            Err(error) => return Err(self.unexpected(&error.to_string())),
        };
        self.records += 1;
        Ok(value)
    }

    /// Reads the records that [`SnapshotWriter::many`] wrote, and passes each to `each`.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn many<T: Stored>(&mut self, mut each: impl FnMut(T)) -> Result<(), SnapshotError> {
        let many: u64 = self.record()?;
        for _ in 0..many {
            each(self.record()?);
        }
        Ok(())
    }

    /// Reads the trailer.
    ///
    /// # Errors
    /// [`SnapshotError`] when there are more records, or there were fewer than were written.
    pub fn finish(mut self) -> Result<(), SnapshotError> {
        let mut end = [0; 9];
        self.fill(&mut end)?;
        let [mark, count @ ..] = end;
        let count = u64::from_le_bytes(count);
        if mark != MARK_END {
            return Err(self.unexpected("more records follow"));
        }
        if count != self.records {
            return Err(self.unexpected(&format!("{count} records were written")));
        }
        Ok(())
    }

    pub(crate) fn unexpected(&self, why: &str) -> SnapshotError {
        SnapshotError::Unexpected { record: self.records, why: why.to_owned() }
    }

    fn short(&self, source: io::Error) -> SnapshotError {
        SnapshotError::Short { records: self.records, source }
    }

    fn fill(&mut self, into: &mut [u8]) -> Result<(), SnapshotError> {
        self.from.read_exact(into).map_err(|source| self.short(source))
    }
}
