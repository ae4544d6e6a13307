//! Tables of JSON rows: reads, conditional writes, queries, transactions and watches.
//!
//! A key is any value that serializes to JSON, or a tuple if it has several fields. A row is read as
//! [`RawJson`], which keeps its text. For other options, pass an endpoint of
//! [`api::tables`](purlin_api::tables) to [`Client::call`].
//!
//! ```no_run
//! use purlin_client::tables::{RowCondition, TableDefinition};
//! use serde_json::json;
//!
//! # async fn run(client: purlin_client::Client) -> Result<(), purlin_client::Error> {
//! let users = client.table("users");
//! users.create(&TableDefinition::new(&["id"]).index(&["age"])).await?;
//! let revision = users.insert(&json!({"id": 7, "age": 36})).await?;
//! users.replace(&json!({"id": 7, "age": 37}), revision).await?;
//! let adults = users.query(&[RowCondition::new("age", ">=", "18")], None).await?;
//! println!("{}", adults.rows[0].as_str());
//! # Ok(())
//! # }
//! ```

use purlin_api::tables as api;
pub use purlin_api::tables::{
    RawJson, RowChange, RowCondition, RowOperation, RowPage, TableCommit, TableDefinition,
    TableReport, TableRow, TableTransaction,
};
use serde::Serialize;

use crate::{
    Client, Error, Request,
    request::not_json,
    stream::{ResumeScope, Watch},
};

/// One table. If it does not exist, all methods but `create` fail with the code `no_such_table`.
#[derive(Debug, Clone)]
pub struct Table {
    client: Client,
    name: String,
}

impl Client {
    /// Returns the table `NAME` or `GROUP.NAME`. It sends no request.
    #[must_use]
    pub fn table(&self, name: &str) -> Table {
        Table { client: self.clone(), name: name.to_owned() }
    }

    /// Applies all operations of `transaction` or none.
    ///
    /// # Errors
    /// A conflict has the [code](Error::code) `version_mismatch`, `duplicate`, `newer_version` or
    /// `fenced`.
    pub async fn transact_tables(
        &self,
        transaction: &TableTransaction,
    ) -> Result<TableCommit, Error> {
        self.call(api::Transact::new(), transaction).await
    }
}

impl Table {
    /// Creates the table, or adds the indexes that it lacks. It does not wait for a long build.
    pub async fn create(&self, definition: &TableDefinition) -> Result<TableReport, Error> {
        self.client.call(api::Create::new(&self.name), definition).await
    }

    /// Returns the table's key, size and indexes.
    pub async fn info(&self) -> Result<TableReport, Error> {
        self.client.call(api::Info::new(&self.name), ()).await
    }

    /// Reads a row with its revision. Returns `None` if it is absent.
    pub async fn get(&self, key: &(impl Serialize + ?Sized)) -> Result<Option<TableRow>, Error> {
        match self.client.call(api::Get::new(&self.name).key_json(encode(key)?), ()).await {
            Err(error) if error.code() == Some("absent") => Ok(None),
            found => found.map(Some),
        }
    }

    /// Stores a row in place of any with the same key. Returns its revision.
    pub async fn put(&self, row: &impl Serialize) -> Result<u64, Error> {
        self.write(api::Put::new(&self.name), encode(row)?).await
    }

    /// Stores a row if no row has its key. Otherwise the code is `version_mismatch`.
    pub async fn insert(&self, row: &impl Serialize) -> Result<u64, Error> {
        self.write(api::Put::new(&self.name).if_absent(true), encode(row)?).await
    }

    /// Stores a row if the stored one has `revision`. Otherwise the code is `version_mismatch`.
    pub async fn replace(&self, row: &impl Serialize, revision: u64) -> Result<u64, Error> {
        self.write(api::Put::new(&self.name).if_revision(revision), encode(row)?).await
    }

    /// Deletes a row. Returns whether it existed.
    pub async fn delete(&self, key: &(impl Serialize + ?Sized)) -> Result<bool, Error> {
        let delete = api::Delete::new(&self.name).key_json(encode(key)?);
        Ok(self.client.call(delete, ()).await?.removed)
    }

    /// Reads one page of the rows that meet all `conditions`. Pass a page's `next` as `after`.
    ///
    /// # Errors
    /// The code is `needs_scan` if no index narrows the conditions.
    pub async fn query(
        &self,
        conditions: &[RowCondition],
        after: Option<&str>,
    ) -> Result<RowPage, Error> {
        let query = api::Query::new(&self.name).conditions(encode(conditions)?).after(after);
        self.client.call(query, ()).await
    }

    /// Streams the changes after the revision `after`, or from now on. It resumes on any node.
    pub async fn watch(&self, after: Option<u64>) -> Result<Watch<RowChange>, Error> {
        let watch = api::Watch::new(&self.name).after(after);
        self.client.watch(Request::to(watch, ()), ResumeScope::AnyNode).await
    }

    async fn write(&self, put: api::Put, row: String) -> Result<u64, Error> {
        Ok(self.client.call(put, &RawJson::from(row)).await?.revision)
    }
}

fn encode(value: &(impl Serialize + ?Sized)) -> Result<String, Error> {
    serde_json::to_string(value).map_err(not_json)
}
