//! Connections to PostgreSQL, for the store and the outbox. No error or log line contains the URL.

use std::{fmt, io, time::Duration};

use futures_util::future::BoxFuture;
use sqlx::{
    ConnectOptions as _, Connection as _, Executor as _, PgConnection, Postgres, Row as _,
    postgres::{PgArguments, PgConnectOptions, PgListener, PgPoolOptions, PgRow},
};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::subscriber::{NoSubscriber, with_default};

use super::{StoreError, format};

/// The time limit for connecting and for each statement.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after a failure.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// How often a listener checks its connection and its table, in case a notification was lost.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The URL parameters that sqlx knows. It would log any other with its value, such as `Password`.
const PARAMETERS: &str = "application_name dbname host hostaddr options password port sslcert \
                          sslkey sslmode sslrootcert statement-cache-capacity user";

/// Overrides the defaults of the database on which correctness or speed depends.
const SESSION_SETTINGS: &str = "
    -- A statement after a lock must see the commit of the previous holder.
    SET default_transaction_isolation = 'read committed';
    SELECT set_config('synchronous_commit', 'on', false)
        WHERE current_setting('synchronous_commit') = 'off';
    -- A paused node must not keep a lock.
    SET idle_in_transaction_session_timeout = '30s';
    SET lock_timeout = '5s';
    -- A plan that was cached for an empty table must still use the index.
    SET enable_seqscan = off;
    SET jit = off";

const BEGIN_INSTALL: &str = "
    BEGIN;
    SELECT pg_advisory_xact_lock(hashtext('purlin_formats'));
    DO $$ BEGIN
        -- IF NOT EXISTS would need the CREATE privilege at every start.
        IF to_regclass('purlin_formats') IS NULL THEN
            CREATE TABLE purlin_formats (
                name text PRIMARY KEY,
                format int NOT NULL,
                id text NOT NULL DEFAULT gen_random_uuid()
            );
        END IF;
    END $$";

pub(crate) type Statement<'a> = sqlx::query::Query<'a, Postgres, PgArguments>;

/// Parses a database URL as the job store does. No error or log line contains the URL.
///
/// # Errors
/// [`StoreError::Unusable`] if the URL is invalid.
pub fn postgres_options(url: &str) -> Result<PgConnectOptions, StoreError> {
    Database::parse(url).map(|database| database.0)
}

/// The address and the credentials of a database.
pub(crate) struct Database(PgConnectOptions);

impl Database {
    pub(crate) fn parse(url: &str) -> Result<Self, StoreError> {
        let invalid =
            |remedy: &str| StoreError::Unusable(format!("invalid database URL: {remedy}"));
        let malformed = || {
            invalid(
                "write postgres://USER:PASSWORD@HOST:PORT/DATABASE?sslmode=verify-full, and \
                 percent-encode special characters",
            )
        };
        let url = url.trim_start_matches('\u{feff}').trim();
        let (scheme, rest) = url.split_once("://").ok_or_else(malformed)?;
        // An unescaped delimiter would turn parts of the password into the port and the database.
        let is_split = rest.split_once(['/', '?', '#']).is_some_and(|(_, end)| end.contains('@'));
        if is_split || !matches!(&*scheme.to_lowercase(), "postgres" | "postgresql") {
            return Err(malformed());
        }
        let pairs = rest.split_once('?').map_or("", |(_, pairs)| pairs).split_terminator('&');
        for (number, pair) in (1..).zip(pairs) {
            if !PARAMETERS.split(' ').any(|known| pair.split('=').next() == Some(known)) {
                return Err(invalid(&format!("parameter {number} is not one of: {PARAMETERS}")));
            }
        }
        // sqlx logs a malformed line of the password file.
        let parsed = with_default(NoSubscriber::new(), || url.parse::<PgConnectOptions>());
        let options = parsed.map_err(|_may_quote_the_url| malformed())?;
        let name = options.get_application_name().unwrap_or("purlin").to_owned();
        Ok(Self(options.application_name(&name).disable_statement_logging()))
    }

    pub(crate) async fn connect(&self) -> Result<Connection, StoreError> {
        let connected = in_time(Box::pin(self.0.connect())).await;
        let failed = |error| convert(&format!("cannot connect to {self:?}"), &error);
        let mut connection = Connection(Box::new(connected.map_err(failed)?));
        connection.run(SESSION_SETTINGS).await?;
        Ok(connection)
    }

    /// Calls `notify` with the number in each notification on `channel`, and with `None` whenever a
    /// notification may have been lost. Reconnects after failures, and never returns.
    pub(crate) async fn listen(&self, channel: &str, notify: &(dyn Fn(Option<i64>) + Sync)) {
        loop {
            if let Err(error) = self.listen_once(channel, notify).await {
                tracing::debug!(%error, channel, "cannot listen for notifications");
            }
            notify(None);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn listen_once(
        &self,
        channel: &str,
        notify: &(dyn Fn(Option<i64>) + Sync),
    ) -> sqlx::Result<()> {
        // The pool backs off for seconds, so it is used only once the server accepts connections.
        in_time(Box::pin(async { self.0.connect().await?.close().await })).await?;
        let pool = PgPoolOptions::new().max_lifetime(None).idle_timeout(None);
        let pool = pool.connect_lazy_with(self.0.clone());
        let mut listener = in_time(Box::pin(PgListener::connect_with(&pool))).await?;
        listener.eager_reconnect(false);
        in_time(Box::pin(listener.listen(channel))).await?;
        loop {
            notify(None);
            let check_at = Instant::now() + CHECK_INTERVAL;
            while let Ok(received) = timeout_at(check_at, Box::pin(listener.try_recv())).await {
                let Some(notification) = received? else { return Ok(()) };
                notify(notification.payload().parse().ok());
            }
            in_time(listener.fetch_all("SELECT 1")).await?;
        }
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.get_socket() {
            Some(socket) => write!(f, "PostgreSQL at {}", socket.display()),
            None => write!(f, "PostgreSQL at {}:{}", self.0.get_host(), self.0.get_port()),
        }
    }
}

/// A connection with a time limit on each statement. Drop it after any error, which also rolls back
/// its transaction.
pub(crate) struct Connection(Box<PgConnection>);

impl Connection {
    /// Runs statements without parameters.
    pub(crate) async fn run(&mut self, script: &'static str) -> sqlx::Result<()> {
        in_time(self.0.fetch_all(script)).await.map(drop)
    }

    /// Runs a statement. Outside a transaction it also waits for the commit.
    pub(crate) async fn rows(&mut self, statement: Statement<'_>) -> sqlx::Result<Vec<PgRow>> {
        in_time(self.0.fetch_all(statement)).await
    }

    pub(crate) async fn row(&mut self, statement: Statement<'_>) -> sqlx::Result<PgRow> {
        self.rows(statement).await?.pop().ok_or(sqlx::Error::RowNotFound)
    }

    /// Begins a transaction that holds the advisory lock of `table`. Returns `false` and begins
    /// nothing if another node holds it.
    pub(crate) async fn try_begin(&mut self, table: &str) -> sqlx::Result<bool> {
        const LOCK: &str =
            "SELECT pg_try_advisory_xact_lock(hashtext('purlin'), $1::regclass::oid::int)";
        self.run("BEGIN").await?;
        let is_locked: bool = self.row(sqlx::query(LOCK).bind(table)).await?.try_get(0)?;
        if !is_locked {
            self.run("ROLLBACK").await?;
        }
        Ok(is_locked)
    }

    /// Runs `schema` unless `table` is installed. Returns the random id of that installation.
    pub(crate) async fn install(
        &mut self,
        table: &str,
        schema: &'static str,
    ) -> Result<String, StoreError> {
        const FIND: &str = "SELECT format, id FROM purlin_formats WHERE name = $1";
        const ADD: &str = "INSERT INTO purlin_formats VALUES ($1, $2) RETURNING format, id";
        self.run(BEGIN_INSTALL).await?;
        let row = match self.rows(sqlx::query(FIND).bind(table)).await?.pop() {
            Some(row) => row,
            None => {
                self.run(schema).await?;
                self.row(sqlx::query(ADD).bind(table).bind(i32::from(format::FORMAT))).await?
            }
        };
        self.run("COMMIT").await?;
        let found: i32 = row.try_get(0)?;
        format::check_version("format", found.cast_unsigned(), format::FORMAT.into())
            .map_err(|why| StoreError::Unusable(format!("cannot use table {table}: {why}")))?;
        Ok(row.try_get(1)?)
    }
}

async fn in_time<T>(request: BoxFuture<'_, sqlx::Result<T>>) -> sqlx::Result<T> {
    timeout(TIMEOUT, request).await.map_err(io::Error::from)?
}

/// Separates the errors that need an operator from those that a retry may overcome.
fn convert(context: &str, error: &sqlx::Error) -> StoreError {
    let text = match error.as_database_error() {
        // sqlx would add a line number of the server's source code.
        Some(reported) => format!("{context}: {}", reported.message()),
        None => format!("{context}: {error}"),
    };
    let code = error.as_database_error().and_then(|error| error.code()).unwrap_or_default();
    // The SQLSTATE classes for a failed login and a missing database, schema, table or privilege.
    let is_permanent = matches!(code.get(..2), Some("28" | "3D" | "3F" | "42"))
        || matches!(error, sqlx::Error::Tls(_) | sqlx::Error::Configuration(_));
    if is_permanent { StoreError::Unusable(text) } else { StoreError::Unavailable(text) }
}

/// Converts the error of a statement that stored nothing.
impl From<sqlx::Error> for StoreError {
    fn from(error: sqlx::Error) -> Self {
        convert("PostgreSQL", &error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_url_is_refused_without_its_password() {
        for url in [
            "host=db password=secret",
            "mysql://app:secret@db/app",
            "postgres://app:secret/app",
            "postgres://app:12/secret@db/app",
            "postgres://app:12#secret@db/app",
            "postgres://db/app?Password=secret",
            "postgres://db/app?password=a&secret",
            "postgres://db/app?sslmode=require;password=secret",
        ] {
            let error = Database::parse(url).unwrap_err().to_string();
            assert!(
                error.starts_with("invalid database URL") && !error.contains("secret"),
                "{url}"
            );
        }
    }

    #[test]
    fn a_url_may_have_a_byte_order_mark_and_a_line_end() {
        let url = "\u{feff}postgresql://app:secret@db:6000/app?sslmode=require\r\n";
        assert_eq!(format!("{:?}", Database::parse(url).unwrap()), "PostgreSQL at db:6000");
    }
}
