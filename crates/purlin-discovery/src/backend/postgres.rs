//! PostgreSQL: a row for each node, which expires by the server's clock.
//!
//! Each request is one transaction and leaves nothing in its session, which a pooler may share.

use std::{sync::Arc, time::Duration};

use sqlx::{
    ConnectOptions as _, Executor as _, PgConnection, Row as _,
    postgres::{PgArguments, PgConnectOptions, PgRow},
};
use tokio::time::sleep;

use super::{Backend, ENTRIES_MAX, Failure, Listing, Reload, Request, reload};
use crate::source::{LocalNode, Source};

const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = '5s'";

/// The lock orders nodes that start together. `IF NOT EXISTS` would need the CREATE privilege at
/// every start.
const INSTALL: &str = "
    SELECT pg_advisory_xact_lock(hashtext('purlin_discovery_v1'));
    DO $$ BEGIN
        IF to_regclass('purlin_discovery_v1') IS NULL THEN
            CREATE TABLE purlin_discovery_v1 (
                cluster text,
                address text,
                node text NOT NULL,
                expires_at timestamptz NOT NULL,
                PRIMARY KEY (cluster, address)
            );
        END IF;
    END $$";

const REGISTER: &str = "
    INSERT INTO purlin_discovery_v1 (cluster, address, node, expires_at)
    VALUES ($1, $2, $3, now() + make_interval(secs => $4))
    ON CONFLICT (cluster, address) DO UPDATE
    SET node = excluded.node, expires_at = excluded.expires_at";

const PRUNE: &str = "DELETE FROM purlin_discovery_v1 WHERE cluster = $1 AND expires_at < now()";

const READ: &str = "
    SELECT left(address, 100) FROM purlin_discovery_v1
    WHERE cluster = $1 AND expires_at >= now() ORDER BY address LIMIT $2";

const WITHDRAW: &str = "DELETE FROM purlin_discovery_v1 WHERE cluster = $1 AND address = $2";

impl Source {
    /// Registers the node in the table `purlin_discovery_v1`, and polls that table. Creates the
    /// table if it is missing. Uses one connection.
    #[must_use]
    pub fn postgres(options: PgConnectOptions) -> Self {
        Self::new(Box::new(Table { options, reload: None, connection: None, has_read: false }))
    }

    /// Like [`Source::postgres`], but calls `reload` for each new connection, so that a password can
    /// be rotated. `reload` may block. If it returns `None`, the previous options stay.
    #[must_use]
    pub fn postgres_reloading(
        options: PgConnectOptions,
        reload: impl Fn() -> Option<PgConnectOptions> + Send + Sync + 'static,
    ) -> Self {
        let reload: Option<Reload<_>> = Some(Arc::new(reload));
        Self::new(Box::new(Table { options, reload, connection: None, has_read: false }))
    }
}

type Statement = sqlx::query::Query<'static, sqlx::Postgres, PgArguments>;

struct Table {
    options: PgConnectOptions,
    reload: Option<Reload<PgConnectOptions>>,
    /// Taken during a request, so that a failed or abandoned request closes it.
    connection: Option<Box<PgConnection>>,
    /// Whether the table was read on this connection.
    has_read: bool,
}

impl Table {
    async fn take_connection(&mut self) -> Result<Box<PgConnection>, Failure> {
        if let Some(connection) = self.connection.take() {
            return Ok(connection);
        }
        self.has_read = false;
        Box::pin(reload(self.reload.clone(), &mut self.options)).await;
        // Setting the mode makes sqlx read the certificate files again.
        let options = Box::new(self.options.clone().ssl_mode(self.options.get_ssl_mode()));
        // PgBouncer refuses `extra_float_digits`.
        let options = Box::new(options.extra_float_digits(None).disable_statement_logging());
        let mut connection = Box::new(Box::pin(options.connect()).await.map_err(failure)?);
        for script in [BEGIN, INSTALL, "COMMIT"] {
            connection.execute(script).await.map_err(failure)?;
        }
        Ok(connection)
    }

    /// Runs `statements` in one transaction, and returns the rows of the last.
    async fn transact(&mut self, statements: Vec<Statement>) -> Result<Vec<PgRow>, Failure> {
        let (mut connection, mut rows) = (self.take_connection().await?, Vec::new());
        connection.execute(BEGIN).await.map_err(failure)?;
        for statement in statements {
            rows = connection.fetch_all(statement.persistent(false)).await.map_err(failure)?;
        }
        connection.execute("COMMIT").await.map_err(failure)?;
        self.connection = Some(connection);
        Ok(rows)
    }
}

fn failure(error: sqlx::Error) -> Failure {
    // sqlx would add a line number of the server's source code.
    error.as_database_error().map_or_else(|| Failure::new(&error), |it| Failure::new(&it.message()))
}

impl Backend for Table {
    fn kind(&self) -> &'static str {
        "postgres"
    }

    fn describe(&self) -> String {
        format!("postgres {}:{}", self.options.get_host(), self.options.get_port())
    }

    fn register<'a>(&'a mut self, node: &'a LocalNode, ttl: Duration) -> Request<'a, ()> {
        Box::pin(async move {
            let (cluster, name) = (node.transport.cluster().as_str(), &node.transport.node().name);
            let register = sqlx::query(REGISTER).bind(cluster).bind(node.address.to_string());
            let register = register.bind(name.as_str()).bind(ttl.as_secs_f64());
            self.transact(vec![register, sqlx::query(PRUNE).bind(cluster)]).await.map(drop)
        })
    }

    fn read<'a>(&'a mut self, node: &'a LocalNode, wait: Duration) -> Request<'a, Listing> {
        Box::pin(async move {
            if self.has_read && self.connection.is_some() {
                sleep(wait).await;
            }
            let read = sqlx::query(READ).bind(node.transport.cluster().as_str());
            let read = read.bind(i64::try_from(ENTRIES_MAX)?);
            let mut listing = Listing::default();
            for row in self.transact(vec![read]).await? {
                listing.add(row.try_get(0)?);
            }
            self.has_read = true;
            Ok(listing)
        })
    }

    fn withdraw<'a>(&'a mut self, node: &'a LocalNode) -> Request<'a, ()> {
        Box::pin(async move {
            let withdraw = sqlx::query(WITHDRAW).bind(node.transport.cluster().as_str());
            let withdraw = withdraw.bind(node.address.to_string());
            let withdrawn = self.transact(vec![withdraw]).await;
            self.connection = None;
            withdrawn.map(drop)
        })
    }
}
