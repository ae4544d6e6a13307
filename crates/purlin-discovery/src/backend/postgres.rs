//! PostgreSQL: a row for each node, which expires by the server's clock.

use std::time::Duration;

use sqlx::{
    ConnectOptions as _, Executor as _, PgConnection, Row as _, postgres::PgConnectOptions,
};
use tokio::time::sleep;

use super::{Backend, ENTRIES_MAX, Failure, Listing, Request};
use crate::source::{LocalNode, Source};

/// Runs in one transaction. The lock orders nodes that start together. `IF NOT EXISTS` would need
/// the CREATE privilege at every start.
const INSTALL: &str = "
    SET statement_timeout = '5s';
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
        let options = options.disable_statement_logging();
        Self::new(Box::new(Table { options, connection: None, has_read: false }))
    }
}

struct Table {
    options: PgConnectOptions,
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
        let mut connection = Box::new(Box::pin(self.options.connect()).await.map_err(failure)?);
        connection.execute(INSTALL).await.map_err(failure)?;
        Ok(connection)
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
            let mut connection = self.take_connection().await?;
            let (cluster, name) = (node.transport.cluster().as_str(), &node.transport.node().name);
            let register = sqlx::query(REGISTER).bind(cluster).bind(node.address.to_string());
            let register = register.bind(name.as_str()).bind(ttl.as_secs_f64());
            connection.execute(register).await.map_err(failure)?;
            connection.execute(sqlx::query(PRUNE).bind(cluster)).await.map_err(failure)?;
            self.connection = Some(connection);
            Ok(())
        })
    }

    fn read<'a>(&'a mut self, node: &'a LocalNode, wait: Duration) -> Request<'a, Listing> {
        Box::pin(async move {
            if self.has_read && self.connection.is_some() {
                sleep(wait).await;
            }
            let mut connection = self.take_connection().await?;
            let read = sqlx::query(READ).bind(node.transport.cluster().as_str());
            let read = read.bind(i64::try_from(ENTRIES_MAX)?);
            let mut listing = Listing::default();
            for row in connection.fetch_all(read).await.map_err(failure)? {
                listing.add(row.try_get(0)?);
            }
            (self.connection, self.has_read) = (Some(connection), true);
            Ok(listing)
        })
    }

    fn withdraw<'a>(&'a mut self, node: &'a LocalNode) -> Request<'a, ()> {
        Box::pin(async move {
            let withdraw = sqlx::query(WITHDRAW).bind(node.transport.cluster().as_str());
            let withdraw = withdraw.bind(node.address.to_string());
            self.take_connection().await?.execute(withdraw).await.map(drop).map_err(failure)
        })
    }
}
