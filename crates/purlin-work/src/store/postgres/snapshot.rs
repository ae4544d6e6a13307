//! Reads and writes the snapshot table, and truncates the log.

use purlin_work_engine::{Engine, Restore};
use sqlx::{Row as _, query};

use super::{Inner, Position, ROW_BYTES, damaged};
use crate::store::{
    StoreError,
    database::Connection,
    replica::{offload, snapshot_threshold},
};

/// The table. A node holds its advisory lock while it writes a snapshot.
pub(super) const TABLE: &str = "purlin_work_snapshots";

/// Reads the log row of the snapshot. Row 0 stands for the empty state.
const FIND: &str = "
    SELECT number, wall_us, log_us FROM purlin_work_log
    WHERE number = (SELECT coalesce(max(number), 0) FROM purlin_work_snapshots)";

const READ_PART: &str = "SELECT record FROM purlin_work_snapshots WHERE number = $1 AND part = $2";

/// Measures a snapshot and the log after it.
const MEASURE: &str = "SELECT
    (SELECT coalesce(sum(length(record)), 0) FROM purlin_work_snapshots WHERE number = $1),
    (SELECT coalesce(sum(length(batch) + $2), 0) FROM purlin_work_log WHERE number > $1)";

const HAS_ROW: &str = "SELECT FROM purlin_work_log WHERE number = $1 AND wall_us = $2";

const ADD_PART: &str = "INSERT INTO purlin_work_snapshots VALUES ($1, $2, $3)";

/// Removes the previous snapshot. The log after it stays, for nodes that lag.
const TRUNCATE: &str = "
    WITH previous AS (DELETE FROM purlin_work_snapshots WHERE number = $1)
    DELETE FROM purlin_work_log WHERE number < $1";

pub(super) async fn load(connection: &mut Connection) -> Result<(Position, Engine), StoreError> {
    // Another node may replace the snapshot meanwhile.
    connection.begin("REPEATABLE READ").await?;
    let position = find(connection).await?;
    let mut engine = Engine::default();
    if position.number > 0 {
        let invalid = |error| StoreError::Unusable(format!("cannot read the snapshot: {error}"));
        let (mut restore, mut part) = (Restore::default(), 0_i64);
        while !restore.is_complete() {
            let rows = connection.rows(query(READ_PART).bind(position.number).bind(part)).await?;
            let row = rows.first().ok_or_else(|| damaged(&format!("snapshot part {part}")))?;
            restore.push(row.try_get(0)?).map_err(invalid)?;
            part += 1;
        }
        engine = restore.finish().map_err(invalid)?;
    }
    connection.run("COMMIT").await?;
    Ok((position, engine))
}

/// Writes snapshots when they are due. Never returns.
pub(super) async fn maintain(inner: &Inner) {
    loop {
        inner.check_snapshot.notified().await;
        if let Err(error) = save_if_due(inner).await {
            tracing::warn!(%error, "cannot write a job snapshot: the log grows");
        }
    }
}

async fn find(connection: &mut Connection) -> Result<Position, StoreError> {
    let rows = connection.rows(query(FIND)).await?;
    Ok(Position::of(rows.first().ok_or_else(|| damaged("the snapshot or its last batch"))?)?)
}

async fn save_if_due(inner: &Inner) -> Result<(), StoreError> {
    let mut connection = inner.database.connect().await?;
    if !connection.try_begin(TABLE).await? {
        return Ok(());
    }
    let previous = find(&mut connection).await?.number;
    let sizes = connection.row(query(MEASURE).bind(previous).bind(i32::from(ROW_BYTES))).await?;
    let bytes = |column: usize| sizes.try_get(column).map(i64::cast_unsigned);
    if bytes(1)? >= snapshot_threshold(inner.snapshot_every_bytes, bytes(0)?) {
        save(inner, &mut connection, previous).await?;
    }
    Ok(connection.run("COMMIT").await?)
}

async fn save(inner: &Inner, connection: &mut Connection, previous: i64) -> Result<(), StoreError> {
    let session = inner.lock().await?;
    let Some(at) = session.applied.filter(|at| at.number > previous) else { return Ok(()) };
    let engine = inner.replica.read().await?;
    drop(session);
    let encoded = offload(true, move || encode(&engine));
    let records = encoded.await.map_err(StoreError::Unusable)?;
    if connection.rows(query(HAS_ROW).bind(at.number).bind(at.wall_us)).await?.is_empty() {
        // This state includes commits that the database has lost.
        return Ok(());
    }
    insert(connection, at.number, records).await?;
    connection.rows(query(TRUNCATE).bind(previous)).await?;
    Ok(())
}

pub(super) fn encode(engine: &Engine) -> Result<Vec<Vec<u8>>, String> {
    let mut records = Vec::new();
    let written = engine.snapshot(&mut |record| {
        records.push(record.to_vec());
        Ok(())
    });
    written.map(|()| records).map_err(|error| error.to_string())
}

/// Inserts `records` as the snapshot of batch `number`.
pub(super) async fn insert(
    connection: &mut Connection,
    number: i64,
    records: Vec<Vec<u8>>,
) -> sqlx::Result<()> {
    for (part, record) in (0_i64..).zip(records) {
        connection.rows(query(ADD_PART).bind(number).bind(part).bind(&*record)).await?;
    }
    Ok(())
}
