//! The keys of a tenant, or the global keys.

use bytes::Bytes;
use purlin_host::selection::Selection;

use super::Cells;
use crate::{
    CellError,
    capability::backup,
    config::check_tenant,
    state::keys::{Batch, Read, Record, Write},
    wire::{Place, Request},
};

/// The keys of [`Cells::global`], [`Cells::tenant`] or [`Cells::copy_of`]. Cheap to clone.
///
/// # Limits
/// A key has up to 1 KiB, a value up to 128 KiB, and a store up to 64 MiB.
#[derive(Debug, Clone)]
pub struct Store {
    cells: Cells,
    place: Place,
}

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The value.
    pub value: Bytes,
    /// Grows with each write, and is never repeated, even after a forced failover.
    pub version: u64,
}

impl Entry {
    fn of(record: Record) -> Self {
        Self {
            version: record.version(),
            key: record.key,
            value: record.value.unwrap_or_default().into(),
        }
    }
}

impl Store {
    pub(crate) fn new(cells: &Cells, place: Place) -> Self {
        Self { cells: cells.clone(), place }
    }

    /// Reads one key.
    ///
    /// # Errors
    /// [`CellError::NotFound`] for a tenant without a home, or [`CellError::Unavailable`].
    pub async fn get(&self, key: &str) -> Result<Option<Entry>, CellError> {
        Write { key: key.to_owned(), value: None, expected: None }.check()?;
        Ok(self.read(Read::Key(key.to_owned())).await?.records.pop().map(Entry::of))
    }

    /// Lists up to `limit` keys that begin with `prefix`, in order, after the key `after`. A page also ends
    /// at 256 KiB, so continue until a page is empty.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub async fn scan(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<Entry>, CellError> {
        let scan = Read::Scan(prefix.to_owned(), after.unwrap_or_default().to_owned(), limit);
        Ok(self.read(scan).await?.records.into_iter().map(Entry::of).collect())
    }

    /// Writes a value, and returns its version.
    ///
    /// # Errors
    /// As [`Store::get`], [`CellError::Invalid`] past a limit, or [`CellError::Unknown`].
    pub async fn put(&self, key: &str, value: impl Into<Vec<u8>>) -> Result<u64, CellError> {
        self.write(key, Some(value.into()), None).await
    }

    /// Writes a value if the key has `version`. With 0, the key must be absent.
    ///
    /// # Errors
    /// As [`Store::put`], or [`CellError::Conflict`].
    pub async fn put_if(
        &self,
        key: &str,
        value: impl Into<Vec<u8>>,
        version: u64,
    ) -> Result<u64, CellError> {
        self.write(key, Some(value.into()), Some(version)).await
    }

    /// Deletes a key, if it has `version` or that is `None`. Returns whether the key existed.
    ///
    /// # Errors
    /// As [`Store::put_if`].
    pub async fn delete(&self, key: &str, version: Option<u64>) -> Result<bool, CellError> {
        Ok(self.write(key, None, version).await? != 0)
    }

    #[purlin_macros::compiled_once]
    pub(crate) async fn read(&self, read: Read) -> Result<Batch, CellError> {
        self.cells.request(Request::Read(self.place()?, read)).await
    }

    #[purlin_macros::compiled_once]
    pub(crate) async fn write(
        &self,
        key: &str,
        value: Option<Vec<u8>>,
        expected: Option<u64>,
    ) -> Result<u64, CellError> {
        let write = Write { key: key.to_owned(), value, expected };
        write.check()?;
        self.cells.request(Request::Write(self.place()?, write)).await
    }

    fn place(&self) -> Result<Place, CellError> {
        if let Place::Home(tenant) | Place::Copy(tenant) = &self.place {
            check_tenant(tenant).map_err(CellError::Invalid)?;
        }
        let is_closed = |pending: &Selection| match &self.place {
            Place::Home(tenant) | Place::Copy(tenant) => pending.has(&backup::part_of(tenant)),
            Place::Global | Place::AnyVoter => pending.has(backup::GLOBAL),
        };
        match self.cells.inner()?.restoring.refusal(is_closed) {
            Some(why) => Err(CellError::Unavailable(why)),
            None => Ok(self.place.clone()),
        }
    }
}
