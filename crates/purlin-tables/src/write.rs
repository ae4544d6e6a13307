//! Puts and deletions of single rows.

use std::{marker::PhantomData, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::{
    Codec, Json, Table, TableError, Transaction,
    column_types::check_row,
    limits::{ROW_BYTES_MAX, TTL_MAX, check_size},
    machine::{Put, Ttl},
    transaction::{self, KeepUnknown, keep_unknown},
    value::Object,
};

/// A put or a deletion. Await it, or pass it to [`Transaction::write`].
///
/// A put returns the row's new revision, and a deletion whether the row existed.
#[derive(Debug)]
#[must_use = "a write does nothing until it is awaited"]
pub struct Write<T> {
    pub(crate) table: Table<Json>,
    pub(crate) change: Result<RowChange, TableError>,
    /// The revision that the row must have, or 0 if it must not exist.
    pub(crate) expected: Option<u64>,
    output: PhantomData<fn() -> T>,
}

#[derive(Debug, Clone)]
pub(crate) struct RowChange {
    pub(crate) key: Vec<u8>,
    /// `Err` deletes the row, and has its key as JSON.
    pub(crate) put: Result<Put<Bytes>, Json>,
    /// `None` unless a Rust type has written the row.
    pub(crate) keep_unknown: Option<KeepUnknown>,
}

impl<R: Codec> Table<R> {
    /// Inserts `row`, or replaces the row with its key. A replaced row's expiry is kept.
    ///
    /// With [`Write::if_revision`], the row also keeps the stored fields that its Rust type does not know.
    pub fn put(&self, row: &R) -> Write<u64> {
        let invalid =
            |why| TableError::Invalid(format!("cannot write a row of {}: {why}", self.name()));
        let change = row.encode_row().map_err(invalid).and_then(|json| {
            check_size("the size of a row in bytes", json.len(), ROW_BYTES_MAX)?;
            let object = Object::parse(&json).map_err(TableError::Invalid)?;
            let key = self.schema.key_of(&object)?;
            self.types.iter().try_for_each(|it| check_row(it, &object)).map_err(invalid)?;
            let is_version_assumed = R::row_version().is_none();
            let version = R::row_version().unwrap_or(self.schema.version);
            Ok(RowChange {
                key,
                put: Ok(Put { json: json.into(), version, is_version_assumed, ttl: Ttl::Keep }),
                keep_unknown: (!is_version_assumed).then_some(keep_unknown::<R>),
            })
        });
        Write { table: self.with_type(), change, expected: None, output: PhantomData }
    }

    /// Deletes the row with `key`, if it exists.
    pub fn delete(&self, key: &R::Lookup) -> Write<bool> {
        let change = Json::from_value(key).and_then(|it| {
            Ok(RowChange { key: self.row_key(&it)?, put: Err(it), keep_unknown: None })
        });
        Write { table: self.with_type(), change, expected: None, output: PhantomData }
    }
}

impl<T> Write<T> {
    /// Fails with [`TableError::Mismatch`] unless the row has this revision. A missing row has revision 0.
    pub fn if_revision(self, revision: u64) -> Self {
        Self { expected: Some(revision), ..self }
    }

    /// Returns the group's revision afterwards, and the number of rows that have changed.
    async fn commit(self) -> Result<(u64, u32), TableError> {
        let write = async |tx: Transaction| tx.apply(&self).await;
        transaction::run_counted(Transaction::WITHIN, write).await.map(|((), written)| written)
    }
}

impl Write<u64> {
    /// Fails with [`TableError::Mismatch`] if the row exists.
    pub fn if_absent(self) -> Self {
        self.if_revision(0)
    }

    /// Deletes the row after this time, on the group's clock. The row never expires early. It expires late
    /// by the time during which the group had no leader.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        match u64::try_from(ttl.as_micros().div_ceil(1_000)) {
            Ok(ms @ 1..) if ttl <= TTL_MAX => return self.change(|put| put.ttl = Ttl::Millis(ms)),
            _ => {
                self.change = Err(TableError::Invalid(format!(
                    "a time to live must be 1 ms to 100 years, not {ttl:?}"
                )))
            }
        }
        self
    }

    /// Removes the expiry of the row that is replaced.
    pub fn permanent(self) -> Self {
        self.change(|put| put.ttl = Ttl::Never)
    }

    /// States the version of a JSON row, so that Rust code upgrades it when it reads the row. A table
    /// with several versions refuses a JSON row without it.
    pub fn version(self, version: u32) -> Self {
        self.change(|put| (put.version, put.is_version_assumed) = (version, false))
    }

    fn change(mut self, change: impl FnOnce(&mut Put<Bytes>)) -> Self {
        if let Ok(RowChange { put: Ok(put), .. }) = &mut self.change {
            change(put);
        }
        self
    }
}

impl IntoFuture for Write<u64> {
    type Output = Result<u64, TableError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { Ok(self.commit().await?.0) })
    }
}

impl IntoFuture for Write<bool> {
    type Output = Result<bool, TableError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { Ok(self.commit().await?.1 > 0) })
    }
}

impl RowChange {
    /// Returns the key as JSON.
    pub(crate) fn key_text(&self, fields: &[String]) -> String {
        match &self.put {
            Ok(put) => Object::parse(&put.json).map(|row| row.values(fields)).unwrap_or_default(),
            Err(key) => key.to_string(),
        }
    }
}
