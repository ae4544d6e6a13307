//! The tables of Commanded's EventStore. Stream 0, `$all`, gives the total order.

use std::collections::BTreeMap;

use purlin_api::eventstore::EventFilter;
use purlin_command::Failure;

use super::{
    checkpoints::Checkpoint,
    source::{Source, column, number},
};
use crate::commands::count;

/// The start of the tag of a linked event. The name of the stream follows.
pub(super) const LINK_PREFIX: &str = "link:";

pub(super) const SELECT_HEAD: &str =
    "SELECT stream_version AS position FROM streams WHERE stream_id = 0";

/// Whether the stream `s` is soft-deleted. Schemas before 1.1 lack the column.
const IS_DELETED: &str = "to_jsonb(s)->>'deleted_at' IS NOT NULL";

pub(super) async fn select_events(source: &mut Source) -> Result<String, Failure> {
    const SELECT_BYTEA: &str = "SELECT attname::text AS name FROM pg_attribute
        WHERE attrelid = 'events'::regclass AND atttypid = 'bytea'::regtype";
    source.require("stream_events", "Commanded").await?;
    let rows = source.rows(SELECT_BYTEA, &[]).await?;
    let binary = rows.iter().map(|row| column(row, "name")).collect::<Result<Vec<&str>, _>>()?;
    let [data, metadata] = ["data", "metadata"].map(|name| match binary.contains(&name) {
        true => format!("e.{name}"),
        false => format!("convert_to(e.{name}::text, 'UTF8')"),
    });
    Ok(format!(
        "SELECT a.stream_version AS position, e.event_id::text AS id, s.stream_uuid AS stream,
            a.original_stream_version AS version, e.event_type AS type,
            e.causation_id::text AS causation, e.correlation_id::text AS correlation,
            {data} AS data, {metadata} AS metadata,
            floor(extract(epoch FROM e.created_at) * 1000)::bigint AS at_ms,
            ARRAY(
                SELECT '{LINK_PREFIX}' || t.stream_uuid
                FROM stream_events l JOIN streams t ON t.stream_id = l.stream_id
                WHERE l.event_id = a.event_id AND l.stream_id NOT IN (0, a.original_stream_id)
                ORDER BY t.stream_id
            ) || ARRAY(SELECT 'soft-deleted'::text WHERE {IS_DELETED}) AS tags
        FROM (
            SELECT * FROM stream_events
            WHERE stream_id = 0 AND stream_version > $1 AND stream_version <= $2
            ORDER BY stream_version LIMIT $3
        ) a
        JOIN events e ON e.event_id = a.event_id
        JOIN streams s ON s.stream_id = a.original_stream_id"
    ))
}

pub(super) async fn checkpoints(source: &mut Source) -> Result<Vec<Checkpoint>, Failure> {
    // `last_seen` is a version in the subscription's stream. Links may be out of the total order, so
    // the position must also be below each event that the subscription has not seen.
    const SELECT: &str = "
        SELECT u.subscription_name AS name, u.stream_uuid AS stream,
            CASE WHEN s.stream_id = 0 THEN coalesce(u.last_seen, 0) ELSE (
                SELECT least(
                    coalesce(max(a.stream_version) FILTER (WHERE o.stream_version <= u.last_seen), 0),
                    min(a.stream_version) FILTER (WHERE o.stream_version > u.last_seen) - 1
                )
                FROM stream_events o
                JOIN stream_events a ON a.event_id = o.event_id AND a.stream_id = 0
                WHERE o.stream_id = s.stream_id AND o.stream_version >= u.last_seen
            ) END AS position
        FROM subscriptions u LEFT JOIN streams s ON s.stream_uuid = u.stream_uuid
        ORDER BY u.subscription_id";
    let mut checkpoints = Vec::new();
    for row in source.rows(SELECT, &[]).await? {
        let stream: String = column(&row, "stream")?;
        let query = match stream.as_str() {
            "$all" => Vec::new(),
            it => vec![EventFilter::stream(it), EventFilter::tag(format!("{LINK_PREFIX}{it}"))],
        };
        let (name, position) = (column(&row, "name")?, number(&row, "position")?);
        checkpoints.push(Checkpoint { name, stream, query, position });
    }
    Ok(checkpoints)
}

/// The state that an import cannot carry over.
#[derive(Default)]
pub(super) struct Omitted {
    pub(super) soft_deleted_streams: u64,
    /// The snapshots of aggregates.
    pub(super) snapshots: u64,
    /// The number of other snapshots by type. Commanded stores running process managers that way.
    pub(super) process_managers: BTreeMap<String, u64>,
}

pub(super) async fn omitted(source: &mut Source) -> Result<Omitted, Failure> {
    const SELECT_SNAPSHOTS: &str = "
        SELECT n.source_type AS type, count(s.stream_id) AS aggregates,
            count(*) - count(s.stream_id) AS others
        FROM snapshots n LEFT JOIN streams s ON s.stream_uuid = n.source_uuid GROUP BY 1";
    const HAS_COLUMN: &str = "SELECT 1 FROM pg_attribute WHERE attrelid = 'streams'::regclass AND attname = 'deleted_at'";
    let mut omitted = Omitted::default();
    if !source.rows(HAS_COLUMN, &[]).await?.is_empty() {
        for row in source.rows("SELECT count(deleted_at) FROM streams", &[]).await? {
            omitted.soft_deleted_streams = number(&row, "count")?;
        }
    }
    for row in source.rows(SELECT_SNAPSHOTS, &[]).await? {
        omitted.snapshots += number(&row, "aggregates")?;
        if let others @ 1.. = number(&row, "others")? {
            omitted.process_managers.insert(column(&row, "type")?, others);
        }
    }
    Ok(omitted)
}

impl Omitted {
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.soft_deleted_streams > 0 {
            lines.push(format!(
                "kept the events of {}, with the tag soft-deleted; such a stream accepts appends until \
                 `purlin eventstore delete` removes it",
                count(self.soft_deleted_streams, "soft-deleted stream")
            ));
        }
        if self.snapshots > 0 {
            lines.push(format!("skipped {}", count(self.snapshots, "aggregate snapshot")));
        }
        lines.extend(self.process_managers.iter().map(|(kind, number)| {
            format!(
                "skipped {} of type {kind} without a stream: unfinished process managers are \
                 stored that way, so let them finish before the switch",
                count(*number, "snapshot")
            )
        }));
        lines
    }
}
