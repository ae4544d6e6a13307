//! The table of Message DB. A sequence assigns its positions, so they become visible out of order.

use std::{collections::BTreeMap, fmt};

use purlin_api::eventstore::EventFilter;
use purlin_command::Failure;

use super::{
    checkpoints::Checkpoint,
    source::{Source, column, number},
};

pub(super) const SELECT_HEAD: &str =
    "SELECT coalesce(max(global_position), 0) AS position FROM messages";

/// The number of positions that one statement searches for checkpoints. It bounds its duration.
const SEARCH_POSITIONS: u64 = 200_000;

pub(super) async fn select_events(source: &mut Source) -> Result<String, Failure> {
    // A message names its cause by position and stream. The cause may be in another database.
    const SELECT: &str = "
        SELECT m.global_position AS position, m.id::text AS id, m.stream_name::text AS stream,
            m.position + 1 AS version, m.type::text AS type,
            (
                SELECT c.id::text FROM messages c
                WHERE c.global_position =
                        substring(m.metadata->>'causationMessageGlobalPosition' FROM '^[0-9]{1,18}$')::bigint
                    AND c.stream_name = coalesce(m.metadata->>'causationMessageStreamName', c.stream_name)
            ) AS causation,
            nullif(m.metadata->>'correlationStreamName', '') AS correlation,
            convert_to(coalesce(m.data::text, 'null'), 'UTF8') AS data,
            convert_to(m.metadata::text, 'UTF8') AS metadata,
            floor(extract(epoch FROM m.time) * 1000)::bigint AS at_ms, ARRAY[]::text[] AS tags
        FROM messages m WHERE m.global_position > $1 AND m.global_position <= $2
        ORDER BY m.global_position LIMIT $3";
    source.require("messages", "Message DB").await?;
    Ok(SELECT.to_owned())
}

/// An open transaction that may have drawn a position.
#[derive(PartialEq, Eq)]
pub(super) struct Writer {
    transaction: String,
    process: Option<i32>,
}

impl Writer {
    /// Preparing a transaction can change its id, so it cannot be compared with an earlier writer.
    pub(super) fn is_prepared(&self) -> bool {
        self.process.is_none()
    }
}

impl fmt::Display for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.process {
            Some(process) => write!(f, "the transaction of PostgreSQL's process {process}"),
            None => f.write_str("a prepared transaction"),
        }
    }
}

/// Lists the writers. An insert locks the table before it draws its position, and keeps the lock until
/// its commit is visible. A snapshot would miss a writer that has no transaction id yet.
pub(super) async fn writers(source: &mut Source) -> Result<Vec<Writer>, Failure> {
    const SELECT: &str = "
        SELECT DISTINCT virtualtransaction, pid FROM pg_locks
        WHERE mode = 'RowExclusiveLock' AND granted
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
            AND relation IN (
                'messages'::regclass, pg_get_serial_sequence('messages', 'global_position')::regclass
            )";
    if !source.rows("SELECT 1 WHERE pg_is_in_recovery()", &[]).await?.is_empty() {
        return Err(Failure::not_done(
            "the positions have a gap, and a standby cannot show whether a transaction will fill it: \
             import from the primary",
        ));
    }
    let writer = |row| {
        Ok(Writer { transaction: column(row, "virtualtransaction")?, process: column(row, "pid")? })
    };
    let rows = source.rows(SELECT, &[]).await?;
    rows.iter().map(writer).collect()
}

/// Finds the last position that each consumer has recorded, up to `head`.
pub(super) async fn checkpoints(
    source: &mut Source,
    head: u64,
) -> Result<Vec<Checkpoint>, Failure> {
    const SELECT: &str = "
        SELECT DISTINCT ON (stream_name) stream_name::text AS name, (data->>'position')::bigint AS seen
        FROM messages
        WHERE global_position > $1 AND global_position <= $2 AND type = 'Recorded'
            AND stream_name LIKE '%position%' AND data->>'position' ~ '^[0-9]{1,18}$'
        ORDER BY stream_name, global_position DESC";
    let (mut latest, mut after) = (BTreeMap::<String, u64>::new(), 0);
    while after < head {
        for row in source.rows(SELECT, &[after, after + SEARCH_POSITIONS]).await? {
            latest.insert(column(&row, "name")?, number(&row, "seen")?);
        }
        after += SEARCH_POSITIONS;
    }
    let checkpoint = |(name, position): (String, u64)| {
        let (stream, mut entities) = (category_of(&name)?, EventFilter::default());
        entities.prefix = Some(format!("{stream}-"));
        let query = vec![entities, EventFilter::stream(&stream)];
        Some(Checkpoint { name, stream, query, position })
    };
    Ok(latest.into_iter().filter_map(checkpoint).collect())
}

/// Returns the category whose consumer records its position in `stream`. Such a stream has the form
/// `ENTITY:TYPE+position-CONSUMER`, where the types and the consumer are optional.
fn category_of(stream: &str) -> Option<String> {
    let category = stream.split('-').next()?;
    let without = |suffix| category.strip_suffix(suffix).map(str::to_owned);
    without(":position").or_else(|| without("+position"))
}
