//! Read-only statements on the source's database. No message contains its URL.

use std::{path::Path, time::Instant};

use purlin_backend::{
    DatabaseUrl, StoreError,
    database::{Connection, Database, RETRY_PAUSE},
};
use purlin_command::{CommandResult, Failure, files, retry::OUTAGE_MAX};
use sqlx::{AssertSqlSafe, Decode, Postgres, Row as _, Type, postgres::PgRow};

pub(super) struct Source {
    database: Database,
    /// `None` while a statement runs, so that a failed or cancelled one drops its connection.
    connection: Option<Connection>,
    schema: String,
}

impl Source {
    pub(super) async fn open(url_file: &Path, schema: &str) -> Result<Self, Failure> {
        // An error about the file would repeat a URL that was given in place of its name.
        let name = url_file.to_string_lossy();
        if !url_file.exists() && name.contains([':', '@', '=']) {
            let text =
                "give the name of a file that holds the URL, so that no process list shows it";
            return Err(Failure::Usage(text.to_owned()));
        }
        let url = files::read_token(url_file).map_err(Failure::NotDone)?;
        let database = Database::new(DatabaseUrl::new(url.reveal()).reread_from(url_file));
        let database = database.map_err(unreadable)?;
        let connection = Some(database.connect().await.map_err(unreadable)?);
        Ok(Self { database, connection, schema: schema.to_owned() })
    }

    /// Fails unless the schema has `table`, which identifies `store`.
    pub(super) async fn require(&mut self, table: &'static str, store: &str) -> CommandResult {
        let select = format!("SELECT 1 WHERE to_regclass('{table}') IS NOT NULL");
        if self.rows(&select, &[]).await?.is_empty() {
            return Err(Failure::NotDone(format!(
                "cannot find the table {table} of {store} in schema {:?}: check --schema, the \
                 database and the user's privileges",
                self.schema
            )));
        }
        Ok(())
    }

    /// Runs `select` with the parameters `numbers`. Reconnects during an outage.
    pub(super) async fn rows(
        &mut self,
        select: &str,
        numbers: &[u64],
    ) -> Result<Vec<PgRow>, Failure> {
        let started = Instant::now();
        loop {
            match Box::pin(self.try_rows(select, numbers)).await {
                Err(StoreError::Unavailable(_)) if started.elapsed() < OUTAGE_MAX => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                rows => return rows.map_err(unreadable),
            }
        }
    }

    async fn try_rows(&mut self, select: &str, numbers: &[u64]) -> Result<Vec<PgRow>, StoreError> {
        const USE_SCHEMA: &str = "SELECT set_config('search_path', quote_ident($1), true)";
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.database.connect().await?,
        };
        connection.begin("READ COMMITTED READ ONLY").await?;
        connection.rows(sqlx::query(USE_SCHEMA).bind(&self.schema)).await?;
        let statement = sqlx::query(AssertSqlSafe(select.to_owned()));
        let statement = numbers.iter().fold(statement, |it, number| it.bind(number.cast_signed()));
        let rows = connection.rows(statement).await?;
        connection.run("COMMIT").await?;
        self.connection = Some(connection);
        Ok(rows)
    }
}

pub(super) fn column<'r, T: Decode<'r, Postgres> + Type<Postgres>>(
    row: &'r PgRow,
    name: &str,
) -> Result<T, Failure> {
    row.try_get(name).map_err(|error| unreadable(error.into()))
}

pub(super) fn number(row: &PgRow, name: &str) -> Result<u64, Failure> {
    let number: i64 = column(row, name)?;
    let negative = |_| Failure::NotDone(format!("the source has a negative {name}: {number}"));
    number.try_into().map_err(negative)
}

fn unreadable(error: StoreError) -> Failure {
    let text = match error {
        StoreError::Unusable(text) | StoreError::Unavailable(text) => text,
        error => error.to_string(),
    };
    // The advice of a job store does not apply to an import.
    let text = match text.split_once(": grant the privileges") {
        Some((cause, _)) => format!("{cause}: grant SELECT on the tables of the schema"),
        None => text,
    };
    Failure::NotDone(format!("cannot read the source: {text}"))
}
