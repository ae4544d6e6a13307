//! Appends, in a transaction of the store or of the caller.

use std::any::Any;

use sqlx::{Executor as _, PgConnection, Row as _};

use super::{Postgres, bigint, code, locks::Locks, pool::Session, sequences::behind};
use crate::{
    Append, Appended, Conflict, EventError, Expected, StoreError,
    append::{AppendCommand, Facts, Plan, Planned, beyond_head, of_lost_event},
    event::{
        assigned_id,
        body::{Body, Field},
    },
};

/// The end of the year 9999.
const AT_MS_MAX: u64 = 253_402_300_799_999;
const NO_ACTIVE_TRANSACTION: &str = "25P01";
/// Locks last until the commit, and by default all sessions of a server share 6,400 of them.
const TRANSACTION_LOCKS_MAX: i64 = 1_000;

const INSERT: &str = "
    WITH stored AS (
        INSERT INTO @purlin_events (scope, position, version, schema, at, id, data, data_bytes, type,
            stream, tags, metadata, causation, correlation, trace, subject)
        SELECT $1, position, nullif(version, 0), schema,
            to_timestamp(at_ms / 1000) + at_ms % 1000 * interval '1 millisecond', id, data, data_bytes,
            type, stream, coalesce(string_to_array(rtrim(tags, chr(10)), chr(10)), '{}'), metadata,
            causation, correlation, trace, subject
        FROM unnest($2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16) AS given (position,
            version, schema, at_ms, id, data, data_bytes, type, stream, tags, metadata, causation,
            correlation, trace, subject)
        RETURNING stream, version)
    INSERT INTO @purlin_event_streams AS known (scope, name, version, events)
    SELECT $1, stream, max(version), count(*) FROM stored WHERE stream IS NOT NULL GROUP BY stream
    ON CONFLICT (scope, name)
    DO UPDATE SET version = excluded.version, events = known.events + excluded.events";

/// The fields in the last parameters of [`INSERT`].
const TEXTS: [Field; 8] = [
    Field::Kind,
    Field::Stream,
    Field::Tags,
    Field::Metadata,
    Field::Causation,
    Field::Correlation,
    Field::Trace,
    Field::Subject,
];

impl Append {
    /// Stores the events in the caller's open transaction, so that they commit or roll back with its rows.
    ///
    /// # Limits
    /// Until the transaction ends, subscribers receive no later event of the scope, reads that span
    /// streams wait, and so do conflicting appends. Append last, and commit soon. The `lock_timeout` of
    /// the transaction limits how long this call waits for other appends.
    ///
    /// # Errors
    /// As [`Append`]. After an error nothing is stored, and the transaction can continue. It is
    /// [`EventError::Invalid`] if:
    /// - the scope is not in the database of `transaction`, or no transaction is open
    /// - the append has a condition or expects a version, and the isolation level is not `READ COMMITTED`
    /// - the transaction's appends need more than 1,000 locks, which is about 250 small appends
    ///
    /// After [`StoreError::Unavailable`], repeat the whole transaction, because its snapshot may be the cause.
    ///
    /// # Cancel safety
    /// If the future is dropped, the transaction has all of the events or none. Roll it back.
    pub async fn append_in(self, transaction: &mut PgConnection) -> Result<Appended, EventError> {
        let scope = self.scope.clone();
        let appended = Box::pin(async {
            let backend: &(dyn Any + Send + Sync) = scope.backend().await?;
            let Some(postgres) = backend.downcast_ref::<Postgres>() else {
                let text =
                    "`append_in` needs the PostgreSQL back end: set events.postgres_url_file";
                return Err(EventError::Invalid(text.to_owned()));
            };
            let command = self.prepare().await?;
            let appended = postgres.append_in(transaction, &command).await;
            if !postgres.repairs(&appended).await? {
                return appended;
            }
            postgres.append_in(transaction, &command).await
        });
        let appended = appended.await;
        scope.count_append(&appended);
        appended
    }
}

impl Postgres {
    pub(super) async fn append_and_commit(
        &self,
        command: &AppendCommand,
    ) -> Result<Appended, EventError> {
        let bodies = command.bodies()?;
        let latest = command.events.iter().filter_map(|draft| draft.at_ms).max().unwrap_or(0);
        if latest > AT_MS_MAX {
            let text = format!("the time {latest} ms of an event is after the year 9999");
            return Err(EventError::Invalid(text));
        }
        let mut tx = self.pool.begin_writer().await?;
        if let Some(subject) =
            self.find_lost_key(&mut tx.session(), &command.keys).await.map_err(not_stored)?
        {
            tx.rollback().await;
            let why = format!(
                "the database has just lost the key of subject {subject:?}, as in a failover"
            );
            return Err(StoreError::Unavailable(why).into());
        }
        match self.write(&mut tx.session(), command, &bodies).await.map_err(not_stored)? {
            Ok(appended) => {
                tx.commit().await?;
                self.appended.notify_waiters();
                Ok(appended)
            }
            Err(refusal) => {
                tx.rollback().await;
                Err(refusal)
            }
        }
    }

    async fn append_in(
        &self,
        tx: &mut PgConnection,
        command: &AppendCommand,
    ) -> Result<Appended, EventError> {
        const KEEP: &str = "RELEASE SAVEPOINT purlin_append";
        // This also releases the locks.
        const UNDO: &str = "ROLLBACK TO SAVEPOINT purlin_append; RELEASE SAVEPOINT purlin_append";
        let bodies = command.bodies()?;
        tx.execute("SAVEPOINT purlin_append").await.map_err(not_stored)?;
        let mut session = Session::Caller(tx);
        let written = async {
            self.check_caller(&mut session, command, &bodies).await?;
            self.write(&mut session, command, &bodies).await.map_err(not_stored)?
        };
        let written: Result<Appended, EventError> = written.await;
        let ended = tx.execute(if written.is_ok() { KEEP } else { UNDO }).await;
        written.and_then(|appended| ended.map(|_| appended).map_err(not_stored))
    }

    async fn check_caller(
        &self,
        session: &mut Session<'_>,
        command: &AppendCommand,
        bodies: &[Body<&[u8]>],
    ) -> Result<(), EventError> {
        // The setting counts the locks of all appends in this transaction.
        const CHECK: &str = "
            SELECT current_setting('transaction_isolation'), set_config('purlin.locks',
                (coalesce(nullif(current_setting('purlin.locks', true), ''), '0')::bigint + $3)::text,
                true)::bigint
            FROM @purlin_formats WHERE id = $2";
        // The advertisement is one more lock.
        let locks = bigint(Locks::of_append(command, bodies).count() + 1);
        let check = self.statement(CHECK).bind(self.installation.lock().clone()).bind(locks);
        let rows = match session.rows(check).await {
            Err(error) if matches!(code(&error).as_str(), "42P01" | "3F000") => Vec::new(),
            rows => rows.map_err(not_stored)?,
        };
        let Some(row) = rows.first() else {
            let text = format!("the transaction is not in the database of scope {}", self.scope);
            return Err(EventError::Invalid(text));
        };
        if row.try_get::<i64, _>(1).map_err(not_stored)? > TRANSACTION_LOCKS_MAX {
            return Err(EventError::Invalid(format!(
                "the appends of this transaction exceed limit {TRANSACTION_LOCKS_MAX} locks: pass \
                 all events to one append, or commit sooner"
            )));
        }
        let isolation: &str = row.try_get(0).map_err(not_stored)?;
        // An older snapshot would miss a conflict. Without a condition, the server detects a stale version.
        let expects = command.expected.iter().any(|(_, expected)| *expected != Expected::Any);
        if (expects || command.unless.is_some()) && !isolation.starts_with("read ") {
            return Err(EventError::Invalid(format!(
                "cannot check a condition at the isolation level {isolation}: use READ COMMITTED"
            )));
        }
        Ok(())
    }

    async fn write(
        &self,
        session: &mut Session<'_>,
        command: &AppendCommand,
        bodies: &[Body<&[u8]>],
    ) -> sqlx::Result<Result<Appended, EventError>> {
        // An import has no concurrent writer, so it can choose positions above all visible ones.
        let is_alone = command.is_import || command.floor > 0;
        let locks = if is_alone { Locks::of_scope() } else { Locks::of_append(command, bodies) };
        let now_ms = self.lock(session, locks).await?;
        let stored = self.stored(session, &command.ids(bodies)).await?;
        let streams = self.versions(session, command.streams(bodies)).await?;
        let mut head = if is_alone { self.visible(session).await? } else { 0 };
        // An import that brings no positions must skip too.
        if is_alone && command.events.first().is_some_and(|it| it.position.is_none()) {
            let Some(drawn) = self.draw(session, 1).await? else { return Ok(Err(behind().into())) };
            head = head.max(self.stored_skips(session).await?.floor.min(drawn[0]));
        }
        let mut planned = match command.plan(bodies, Facts { stored, streams, head, now_ms }) {
            Ok(Plan::Write(planned)) => planned,
            Ok(Plan::Repeated(appended)) if command.floor > 0 => {
                return self.raise(session, command.floor).await.map(|()| Ok(appended));
            }
            Ok(Plan::Repeated(appended)) => return Ok(Ok(appended)),
            Err(conflict) => return Ok(Err(conflict.into())),
        };
        if let Some((_, after @ 1..)) = command.unless {
            let head = self.visible(session).await?;
            if after > head {
                return Ok(Err(EventError::Invalid(beyond_head(after, head))));
            } else if self.is_lost(session, after, head).await? {
                return Ok(Err(EventError::Invalid(of_lost_event(after))));
            }
        }
        if let Some((query, after)) = &command.unless
            && let Some(position) = self.first_match(session, query, *after).await?
        {
            return Ok(Err(Conflict::Condition { position }.into()));
        }
        if is_alone {
            self.raise(session, command.floor.max(Appended::of(&planned).last)).await?;
        } else {
            let Some(positions) = self.draw(session, planned.len()).await? else {
                return Ok(Err(behind().into()));
            };
            planned.iter_mut().zip(positions).for_each(|(it, position)| it.position = position);
        }
        self.insert(session, &planned, bodies).await?;
        Ok(Ok(Appended::of(&planned)))
    }

    async fn insert(
        &self,
        session: &mut Session<'_>,
        planned: &[Planned],
        bodies: &[Body<&[u8]>],
    ) -> sqlx::Result<()> {
        let numbers = |of: &dyn Fn(&Planned) -> u64| -> Vec<i64> {
            planned.iter().map(|it| bigint(of(it))).collect()
        };
        let id = |it: &Planned| {
            let assigned = || assigned_id(it.stamp.nonce, it.position);
            bodies[it.at].text(Field::Id).map_or_else(assigned, str::to_owned)
        };
        let data = |it: &Planned| {
            let bytes = bodies[it.at].field(Field::Data);
            let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
            (text, text.is_none().then_some(bytes))
        };
        let (texts, bytes): (Vec<_>, Vec<_>) = planned.iter().map(data).unzip();
        let mut insert = self
            .statement(INSERT)
            .bind(numbers(&|it| it.position))
            .bind(numbers(&|it| it.stamp.version))
            .bind(numbers(&|it| bodies[it.at].schema.into()))
            .bind(numbers(&|it| it.stamp.at_ms))
            .bind(planned.iter().map(id).collect::<Vec<_>>())
            .bind(texts)
            .bind(bytes);
        for field in TEXTS {
            insert =
                insert.bind(planned.iter().map(|it| bodies[it.at].text(field)).collect::<Vec<_>>());
        }
        session.rows(insert).await.map(drop)
    }
}

/// Converts the error of a statement before the commit.
fn not_stored(error: sqlx::Error) -> EventError {
    match code(&error).as_str() {
        NO_ACTIVE_TRANSACTION => {
            EventError::Invalid("`append_in` needs an open transaction".to_owned())
        }
        // The server cannot represent a value, for example in its encoding.
        code if code.starts_with("22") => EventError::Invalid(StoreError::from(error).to_string()),
        // A duplicate key, a serialization failure or a deadlock. The same snapshot would fail again.
        "23505" | "40001" | "40P01" => {
            StoreError::Unavailable(format!("PostgreSQL: {error}: repeat the whole transaction"))
                .into()
        }
        _ => StoreError::from(error).into(),
    }
}
