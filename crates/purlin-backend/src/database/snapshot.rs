//! A PostgreSQL database at a cut: a transaction whose snapshot the connections of a backup import.

use std::sync::Arc;

use parking_lot::Mutex;
use purlin_host::{
    BoxFuture,
    cut::{Absent, Cut, Participant, Pinned, Round, Void},
};
use sqlx::Row as _;

use super::{Connection, Database};

/// The transaction holds no lock, and ends with its backup.
const EXPORT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;
    SET LOCAL idle_in_transaction_session_timeout = 0; SELECT pg_export_snapshot()";

/// An open transaction, and the name of its snapshot.
#[derive(Debug)]
pub struct Snapshot {
    pub(super) id: String,
    _holder: Mutex<Connection>,
}

impl Pinned for Snapshot {
    fn query(&self, _: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, String>> {
        Box::pin(async { Err("it is in PostgreSQL".to_owned()) })
    }
}

struct Reader {
    name: &'static str,
    database: Database,
    connection: Connection,
    id: Option<String>,
}

impl Database {
    /// Returns the participant that adds a [`Snapshot`] of this database to a cut as `name`.
    #[purlin_macros::compiled_once]
    pub async fn pin(&self, name: &'static str) -> Box<dyn Participant> {
        match self.connect().await {
            Ok(connection) => {
                Box::new(Reader { name, database: self.at(None), connection, id: None })
            }
            Err(error) => Box::new(Absent(name.to_owned(), error.to_string())),
        }
    }

    /// Returns the same database. With a `snapshot`, its transactions can only read that.
    #[must_use]
    pub fn at(&self, snapshot: Option<Arc<Snapshot>>) -> Self {
        let (url, name) = (self.url.lock().clone(), self.name.lock().clone());
        Self { url: Mutex::new(url), name: Mutex::new(name), snapshot }
    }

    #[must_use]
    pub fn is_pinned(&self) -> bool {
        self.snapshot.is_some()
    }
}

impl Participant for Reader {
    fn read(&mut self) -> Round<'_> {
        Box::pin(async {
            let exported = async {
                if self.id.take().is_some() {
                    self.connection.run("ROLLBACK").await?;
                }
                let rows =
                    super::in_time(sqlx::Executor::fetch_all(&mut *self.connection.0, EXPORT));
                rows.await?.last().ok_or(sqlx::Error::RowNotFound)?.try_get::<String, _>(0)
            };
            let id = exported
                .await
                .map_err(|error| Void::Lost(format!("{:?}: {error}", self.database)))?;
            // It is formatted into statements.
            self.id = Some(id.replace(|it: char| !it.is_ascii_hexdigit() && it != '-', ""));
            Ok(())
        })
    }

    fn finish(self: Box<Self>, cut: &mut Cut) -> Round<'_> {
        Box::pin(async move {
            let id = self.id.unwrap_or_default();
            let mut snapshot = Arc::new(Snapshot { id, _holder: Mutex::new(self.connection) });
            // Stores in one database share a snapshot. Another database refuses to import it.
            for other in
                Vec::from_iter(cut.names("").filter_map(|it| cut.store_as::<Snapshot>(it).ok()))
            {
                if let Ok(mut connection) =
                    self.database.at(Some(Arc::clone(&other))).connect().await
                    && connection.transact("SELECT 1").await.is_ok()
                {
                    snapshot = other;
                    break;
                }
            }
            cut.stores.insert(self.name.to_owned(), Ok(snapshot));
            Ok(())
        })
    }
}
