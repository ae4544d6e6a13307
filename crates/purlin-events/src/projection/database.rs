//! Read models in the user's PostgreSQL: one schema for each generation.
//!
//! The checkpoint of each lane commits with the read model. A batch holds the projection's advisory lock
//! in shared mode, and a change of its schemas holds it exclusively.

mod schema;

use purlin_backend::database::Statement;
use sqlx::{
    AssertSqlSafe, Connection as _, Executor as _, PgConnection, PgPool, Row as _, postgres::PgRow,
};

use self::schema::quote;
use super::{Projection, Sink, checkpoint::Checkpoint, runner};
use crate::{
    Batch, EventError, EventStore, HandlerError, Running, Scope, StoreError,
    backend::{Commit, Freshness},
    postgres::{bigint, number},
};

type Transaction<'a> = sqlx::Transaction<'a, sqlx::Postgres>;

/// Leaves room for `@GENERATION` in PostgreSQL's 63 bytes.
const SCHEMA_BYTES_MAX: usize = 56;

const BEGIN: &str = "
    BEGIN ISOLATION LEVEL READ COMMITTED;
    SET LOCAL idle_in_transaction_session_timeout = '30s'; SET LOCAL lock_timeout = '5s';
    SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'";

const INSTALL: &str = "
    DO $$ BEGIN
        IF to_regclass('purlin_projections') IS NOT NULL THEN RETURN; END IF;
        PERFORM pg_advisory_xact_lock(hashtext('purlin_projections'));
        CREATE TABLE IF NOT EXISTS purlin_projections (
            scope text, name text, generation bigint, schema text NOT NULL UNIQUE,
            PRIMARY KEY (scope, name, generation));
        CREATE TABLE IF NOT EXISTS purlin_projection_lanes (
            scope text, name text, generation bigint, lane bigint,
            position bigint NOT NULL DEFAULT 0, replayed bigint NOT NULL DEFAULT 0,
            last_position bigint NOT NULL DEFAULT 0, last_id text,
            PRIMARY KEY (scope, name, generation, lane),
            FOREIGN KEY (scope, name, generation) REFERENCES purlin_projections ON DELETE CASCADE);
    END $$";

impl Scope {
    /// Runs `projection` on this node, with its read model in the database of `pool`. The events may be
    /// in either back end.
    ///
    /// The tables are in the schema `NAME`, or `SCOPE_NAME` outside the default scope. A rebuild replaces
    /// that schema, so [`Projection::setup`] and the handlers must name their tables without it.
    ///
    /// # Errors
    /// The schema exists and Purlin did not create it, the setup failed, or a database did not answer. It
    /// is safe to repeat.
    pub async fn project_into<P: Projection<Tx = PgConnection>>(
        &self,
        pool: PgPool,
        projection: P,
    ) -> Result<Running, EventError> {
        let schema = match self.name() {
            EventStore::DEFAULT => P::NAME.to_owned(),
            scope => format!("{scope}_{}", P::NAME),
        };
        crate::limits::check_size("the size of the schema's name", schema.len(), SCHEMA_BYTES_MAX)?;
        runner::start::<P>(self, DatabaseSink { scope: self.clone(), pool, schema, projection })
            .await
    }
}

struct DatabaseSink<P> {
    scope: Scope,
    pool: PgPool,
    /// The schema of the live generation. Like every checked name, it contains no quote.
    schema: String,
    projection: P,
}

impl<P: Projection<Tx = PgConnection>> Sink for DatabaseSink<P> {
    async fn prepare(&self, generation: u64, _: bool) -> Result<Commit, HandlerError> {
        Box::pin(self.arrange(generation, false)).await.map(|()| Commit::default())
    }

    async fn handle(&self, generation: u64, batch: &Batch) -> Result<(), HandlerError> {
        let mut connection = self.pool.acquire().await.map_err(outage)?;
        let mut handled = Box::pin(self.handle_on(&mut connection, generation, batch)).await;
        if handled.as_ref().is_err_and(|error| !error.is_temporary) {
            // The connection may have cached the statements and types of another generation.
            connection.clear_cached_statements().await.map_err(outage)?;
            handled = Box::pin(self.handle_on(&mut connection, generation, batch)).await;
        }
        drop(connection);
        if handled? {
            return Ok(());
        }
        // The schema was dropped, or the database was restored from an older backup.
        let created = Box::pin(self.arrange(generation, false)).await;
        let text =
            created.map_or_else(|error| error.text, |()| "the schema was missing".to_owned());
        Err(HandlerError::temporary(text))
    }

    async fn swap(&self, generation: u64) -> Result<(), HandlerError> {
        Box::pin(self.arrange(generation, true)).await
    }
}

impl<P: Projection<Tx = PgConnection>> DatabaseSink<P> {
    /// Returns `false` if the schema is missing.
    async fn handle_on(
        &self,
        connection: &mut PgConnection,
        generation: u64,
        batch: &Batch,
    ) -> Result<bool, HandlerError> {
        let mut tx = connection.begin_with(BEGIN).await.map_err(outage)?;
        let Some(checkpoint) = self.enter(&mut tx, generation, batch).await.map_err(outage)? else {
            return tx.rollback().await.map(|()| false).map_err(outage);
        };
        if let Some(mismatch) = Box::pin(checkpoint.compare(&self.scope, batch)).await? {
            tx.rollback().await.map_err(outage)?;
            return Box::pin(mismatch.repair::<P>(&self.scope, generation, batch))
                .await
                .map(|()| true);
        }
        if let Err(error) = self.apply(&mut tx, generation, batch, &checkpoint).await {
            return Err(abort(tx, error).await);
        }
        tx.commit().await.map_err(classify)?;
        Ok(batch.commit(&Commit::default()).await.map(|_| true)?)
    }

    /// Locks the lane of a batch. Returns `None` if the schema is missing.
    async fn enter(
        &self,
        tx: &mut PgConnection,
        generation: u64,
        batch: &Batch,
    ) -> sqlx::Result<Option<Checkpoint>> {
        const LOCK: &str = "
            SELECT to_regclass('purlin_projections') IS NOT NULL,
                pg_advisory_xact_lock_shared(hashtext('purlin_projections'), hashtext($1 || '/' || $2))";
        const LOCK_LANE: &str = "
            WITH found AS (
                SELECT schema FROM purlin_projections JOIN pg_namespace ON nspname = schema
                WHERE (scope, name, generation) = ($1, $2, $3))
            INSERT INTO purlin_projection_lanes AS known SELECT $1, $2, $3, $4 FROM found
            ON CONFLICT (scope, name, generation, lane) DO UPDATE SET position = known.position
            RETURNING position, replayed, (SELECT schema FROM found), last_position, last_id";
        if !rows(tx, self.statement(LOCK)).await?.iter().any(|row| row.get(0)) {
            return Ok(None);
        }
        let lock = self.statement(LOCK_LANE).bind(bigint(generation)).bind(bigint(batch.lane));
        let Some(row) = rows(tx, lock).await?.pop() else { return Ok(None) };
        schema::set_path(tx, &format!("{}, %s", quote(row.try_get(2)?))).await?;
        let last = (number(&row, 3)?, row.try_get(4)?);
        Ok(Some(Checkpoint { position: number(&row, 0)?, replayed: number(&row, 1)?, last }))
    }

    async fn apply(
        &self,
        tx: &mut PgConnection,
        generation: u64,
        batch: &Batch,
        checkpoint: &Checkpoint,
    ) -> Result<(), HandlerError> {
        const ADVANCE: &str = "
            UPDATE purlin_projection_lanes SET position = $5, replayed = $6, last_position = $7, last_id = $8
            WHERE (scope, name, generation, lane) = ($1, $2, $3, $4)";
        for event in checkpoint.missing(batch) {
            self.projection.apply(tx, event).await?;
        }
        let Checkpoint { position, replayed, last } = checkpoint.after(batch);
        // This comes last. It fails if a handler has ignored an error, and `COMMIT` would not.
        let advance = self.statement(ADVANCE).bind(bigint(generation)).bind(bigint(batch.lane));
        let advance = advance.bind(bigint(position)).bind(bigint(replayed));
        rows(tx, advance.bind(bigint(last.0)).bind(last.1)).await.map(drop).map_err(classify)
    }

    /// Drops abandoned generations, and creates `generation` if it is missing. Gives it the live schema
    /// if it is live or `swaps`.
    async fn arrange(&self, generation: u64, swaps: bool) -> Result<(), HandlerError> {
        const LOCK: &str = "SELECT pg_advisory_xact_lock(hashtext('purlin_projections'), hashtext($1 || '/' || $2))";
        let mut tx = self.pool.begin_with(BEGIN).await.map_err(classify)?;
        schema::refuse_default(&mut tx, &self.schema).await?;
        tx.execute(INSTALL).await.map_err(classify)?;
        rows(&mut tx, self.statement(LOCK)).await.map_err(classify)?;
        // The caller may have waited for the lock while another node replaced its generation.
        let (control, _) = self.scope.control(P::NAME, Freshness::Latest).await?;
        let live = control.live.filter(|_| !control.is_frozen).map(|it| it.number);
        let current = [live, control.building.map(|it| it.number)];
        if !current.contains(&Some(generation)) {
            return Err(HandlerError::temporary(format!("generation {generation} was replaced")));
        }
        let becomes_live = swaps || live == Some(generation);
        let mut own = None;
        for (number, schema) in self.generations(&mut tx).await? {
            let is_obsolete =
                if schema == self.schema { becomes_live } else { !current.contains(&Some(number)) };
            if number == generation {
                own = Some(schema);
            } else if is_obsolete {
                self.drop_generation(&mut tx, number, &schema).await.map_err(classify)?;
            }
        }
        let schema = match own {
            Some(schema) => schema,
            None if swaps => {
                return Err(format!("the schema of generation {generation} is missing").into());
            }
            None => match self.create(&mut tx, generation).await {
                Ok(schema) => schema,
                Err(error) => return Err(abort(tx, error).await),
            },
        };
        if becomes_live && schema != self.schema {
            self.promote(&mut tx, generation, &schema).await.map_err(classify)?;
        }
        tx.commit().await.map_err(classify)
    }

    /// Lists the generations with their schemas. Fails if the live schema has another owner.
    async fn generations(&self, tx: &mut PgConnection) -> Result<Vec<(u64, String)>, HandlerError> {
        const FORGET_DROPPED: &str = "
            DELETE FROM purlin_projections
            WHERE (scope, name) = ($1, $2) AND NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = schema)";
        const LIST: &str = "
            SELECT generation, nspname::text FROM pg_namespace
            LEFT JOIN purlin_projections ON (scope, name) = ($1, $2) AND schema = nspname
            WHERE generation IS NOT NULL OR nspname = $3";
        rows(tx, self.statement(FORGET_DROPPED)).await.map_err(classify)?;
        let mut generations = Vec::new();
        for row in rows(tx, self.statement(LIST).bind(&self.schema)).await.map_err(classify)? {
            let (generation, schema): (Option<i64>, String) = (row.try_get(0)?, row.try_get(1)?);
            let foreign = || {
                format!(
                    "the schema {schema:?} exists, and Purlin did not create it for this projection: \
                     rename the schema or the projection"
                )
            };
            generations.push((generation.ok_or_else(foreign)?.cast_unsigned(), schema));
        }
        Ok(generations)
    }

    async fn create(&self, tx: &mut PgConnection, generation: u64) -> Result<String, HandlerError> {
        const ADD: &str = "INSERT INTO purlin_projections VALUES ($1, $2, $3, $4)";
        let schema = format!("{}@{generation}", self.schema);
        tx.execute(AssertSqlSafe(format!("CREATE SCHEMA \"{schema}\""))).await.map_err(classify)?;
        // With the usual path, `DROP TABLE IF EXISTS` in the setup would find the user's tables.
        let path = schema::set_path(tx, &quote(&schema)).await.map_err(classify)?;
        self.projection.setup(tx).await?;
        schema::set_path(tx, &path).await.map_err(classify)?;
        schema::refuse_extensions(tx, &schema).await?;
        rows(tx, self.statement(ADD).bind(bigint(generation)).bind(&schema))
            .await
            .map_err(classify)?;
        Ok(schema)
    }

    async fn promote(
        &self,
        tx: &mut PgConnection,
        generation: u64,
        schema: &str,
    ) -> sqlx::Result<()> {
        const RENAME: &str = "UPDATE purlin_projections SET schema = $4 WHERE (scope, name, generation) = ($1, $2, $3)";
        let rename = format!("ALTER SCHEMA {} RENAME TO {}", quote(schema), quote(&self.schema));
        tx.execute(AssertSqlSafe(rename)).await?;
        rows(tx, self.statement(RENAME).bind(bigint(generation)).bind(&self.schema)).await.map(drop)
    }

    async fn drop_generation(
        &self,
        tx: &mut PgConnection,
        generation: u64,
        schema: &str,
    ) -> sqlx::Result<()> {
        const DELETE: &str =
            "DELETE FROM purlin_projections WHERE (scope, name, generation) = ($1, $2, $3)";
        schema::remove(tx, schema).await?;
        rows(tx, self.statement(DELETE).bind(bigint(generation))).await.map(drop)
    }

    /// Prepares a statement in which `$1` is the scope and `$2` the projection.
    fn statement(&self, sql: &'static str) -> Statement<'static> {
        sqlx::query(sql).bind(self.scope.name()).bind(P::NAME)
    }
}

/// Runs a statement without a name, which works behind a pooler.
async fn rows(tx: &mut PgConnection, statement: Statement<'_>) -> sqlx::Result<Vec<PgRow>> {
    tx.fetch_all(statement.persistent(false)).await
}

/// Rolls back after `error` of the user's code. If that fails too, the cause was the connection.
async fn abort(tx: Transaction<'_>, error: HandlerError) -> HandlerError {
    let is_temporary = tx.rollback().await.is_err() || error.is_temporary;
    HandlerError { is_temporary, ..error }
}

fn outage(error: sqlx::Error) -> HandlerError {
    HandlerError::temporary(StoreError::from(error))
}

fn classify(error: sqlx::Error) -> HandlerError {
    let code = error.as_database_error().and_then(|error| error.code()).map(String::from);
    // The SQLSTATE classes for connections, deadlocks, resources, lock timeouts, shutdowns and I/O, and
    // the codes for a read-only server and an idle transaction.
    let passing = ["08", "40", "53", "55", "57", "58", "25006", "25P03"];
    let is_temporary = code.is_none_or(|code| passing.iter().any(|start| code.starts_with(start)));
    HandlerError { is_temporary, ..outage(error) }
}
