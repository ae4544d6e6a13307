//! The statements with which the source reads its table.

use purlin_backend::database::Connection;
use purlin_core::text::hex;
use purlin_pipeline_engine::{CHUNK_BYTES, Delivery, Failure, MESSAGE_BYTES_MAX, Message};
use sqlx::{Row as _, postgres::PgRow};

use super::{quote, quote_table, unavailable};

/// Describes the column `$2` of the table `$1`. Its sequence is that of its identity or of its default.
const INSPECT: &str = "
    SELECT a.atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype) AND EXISTS (
            SELECT FROM pg_index WHERE indrelid = a.attrelid AND indnkeyatts = 1
                AND indkey[0] = a.attnum AND indisunique AND indisvalid AND indpred IS NULL),
        a.attrelid::bigint, s.seqrelid::bigint, s.seqrelid::regclass::text,
        s.seqcache = 1 AND s.seqincrement > 0 AND NOT s.seqcycle
    FROM pg_attribute a LEFT JOIN pg_sequence s ON s.seqrelid = coalesce(
        (SELECT refobjid FROM pg_attrdef d
            JOIN pg_depend ON classid = 'pg_attrdef'::regclass AND objid = d.oid
            JOIN pg_sequence ON refclassid = 'pg_class'::regclass AND seqrelid = refobjid
            WHERE adrelid = a.attrelid AND adnum = a.attnum LIMIT 1),
        pg_get_serial_sequence($1, $2)::regclass::oid)
    WHERE a.attrelid = $1::regclass AND a.attname::text = $2";

/// What is read of a row that is too large, in characters.
const EXCERPT: usize = 4 << 10;

/// The quoted names that select the rows.
pub(super) struct Selection {
    table: String,
    position: String,
    columns: String,
    key: String,
}

/// A connection to a table whose column of positions was checked.
pub(super) struct Table {
    connection: Connection,
    selection: Selection,
    oid: i64,
    /// Its oid and its quoted name.
    sequence: Option<(i64, String)>,
}

/// The state of the table at one moment.
pub(super) struct Bounds {
    /// The position after the greatest visible one.
    pub(super) end: u64,
    /// The position before which all are visible or passed by the sequence, if the column has one.
    pub(super) drawn_end: Option<u64>,
    /// Whether the sequence was restarted after all visible rows, and has drawn no position since.
    is_restarted_at_end: bool,
    /// Changes when the server restarts, or the table is replaced.
    pub(super) identity: String,
    /// The transactions that may write, if they were asked for.
    pub(super) writers: Vec<String>,
}

impl Bounds {
    /// Whether a row before `end` can be new, after the sequence has moved back.
    pub(super) fn may_hide_rows(&self) -> bool {
        self.end > 0 && !self.is_restarted_at_end
    }
}

impl Selection {
    pub(super) fn new(
        table: &str,
        position: &str,
        columns: Option<&[String]>,
        key: Option<&str>,
    ) -> Result<Self, String> {
        let column = |name: &str| quote(name).map(|name| format!("t.{name}"));
        let columns = match columns {
            None => vec!["t.*".to_owned()],
            Some([]) => return Err("columns needs a name".to_owned()),
            Some(names) => names.iter().map(|name| column(name)).collect::<Result<_, _>>()?,
        };
        Ok(Self {
            table: quote_table(table)?,
            position: column(position)?,
            columns: columns.join(", "),
            key: key.map_or_else(|| Ok("NULL".to_owned()), column)?,
        })
    }
}

impl Table {
    /// Refuses a `column` by which rows could be skipped.
    pub(super) async fn open(
        mut connection: Connection,
        selection: Selection,
        column: &str,
    ) -> Result<Self, Failure> {
        let inspected = async {
            connection.begin("READ COMMITTED").await?;
            let inspect = sqlx::query(INSPECT).bind(&selection.table).bind(column);
            let row = connection.rows(inspect).await?.pop();
            connection.run("COMMIT").await?;
            let read = |row: PgRow| -> sqlx::Result<(bool, _, _, Option<String>, Option<bool>)> {
                let (name, is_ordered) = (row.try_get(3)?, row.try_get(4)?);
                Ok((row.try_get(0)?, row.try_get(1)?, row.try_get(2)?, name, is_ordered))
            };
            row.map(read).transpose()
        };
        let problem = match inspected.await.map_err(unavailable)? {
            Some((true, _, _, Some(sequence), Some(false))) => format!(
                "the sequence {sequence} can draw its values out of order: give it CACHE 1, NO CYCLE \
                 and a positive increment"
            ),
            Some((true, oid, sequence, name, _)) => {
                let sequence = Option::zip(sequence, name);
                let mut table = Self { connection, selection, oid, sequence };
                // This shows a missing privilege or column also while the table is empty.
                return table.page(0, 0).await.map(|_| table);
            }
            _ => format!(
                "{} needs an integer column {column:?} with a unique index of its own: set position to \
                 such a column",
                selection.table
            ),
        };
        Err(Failure::unavailable(problem))
    }

    pub(super) async fn bounds(&mut self, with_writers: bool) -> Result<Bounds, Failure> {
        let Self { selection: Selection { table, position, .. }, oid, sequence, connection } = self;
        // `pg_sequence_last_value` would hide the value at which a sequence was restarted.
        let drawn = sequence.as_ref().map_or_else(
            || "SELECT NULL, true".to_owned(),
            |(_, name)| format!("SELECT last_value, is_called FROM {name}"),
        );
        // A statement takes its snapshot before it runs, so it reads the locks after the positions.
        // It locks the table before the sequence, as `TRUNCATE` does, or the two could deadlock.
        let statement = format!(
            "SELECT m.value::bigint, s.value::bigint,
                pg_postmaster_start_time()::text || ' {oid}', pg_is_in_recovery(),
                to_regclass(convert_from(decode('{name}', 'hex'), 'UTF8'))::oid = {oid}::oid,
                CASE WHEN {with_writers} THEN (
                    SELECT string_agg(DISTINCT virtualtransaction, ' ') FROM pg_locks
                    WHERE locktype = 'relation' AND mode = 'RowExclusiveLock'
                        AND pid IS DISTINCT FROM pg_backend_pid()
                        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                        AND (relation IN ({oid}::oid, {sequence}::oid)
                            OR relation IN (SELECT relid::oid FROM pg_partition_tree({oid}::oid::regclass)))
                ) END, s.is_drawn
            FROM (SELECT max({position}) FROM {table} t) m (value), ({drawn}) s (value, is_drawn)",
            name = hex(table.as_bytes()),
            sequence = sequence.as_ref().map_or(0, |it| it.0),
        );
        let row = connection.transact_row(&statement).await.map_err(unavailable)?;
        if row.try_get(3)? {
            let text = "PostgreSQL is a standby, which lacks the locks of writers: use the primary";
            return Err(Failure::unavailable(text));
        } else if !row.try_get::<bool, _>(4)? {
            return Err(Failure::unavailable(format!("{table} was replaced by another table")));
        }
        let after = |position: i64| u64::try_from(position).map_or(0, |it| it + 1);
        let end = row.try_get::<Option<i64>, _>(0)?.map_or(0, after);
        let writers: Option<&str> = row.try_get(5)?;
        let is_drawn: bool = row.try_get(6)?;
        let undrawn = |value| after(value).saturating_sub(u64::from(!is_drawn));
        let undrawn = row.try_get::<Option<i64>, _>(1)?.map(undrawn);
        Ok(Bounds {
            end,
            drawn_end: undrawn.map(|it| it.max(end)),
            is_restarted_at_end: !is_drawn && undrawn >= Some(end),
            identity: row.try_get(2)?,
            writers: writers.unwrap_or_default().split_whitespace().map(str::to_owned).collect(),
        })
    }

    /// Reads up to `limit` rows from the position `start`. The page ends with the row that fills a chunk.
    pub(super) async fn page(
        &mut self,
        start: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Delivery)>, Failure> {
        let Selection { table, position, columns, key } = &self.selection;
        let cut = |text| {
            format!(
                "CASE WHEN size > {MESSAGE_BYTES_MAX} THEN left({text}, {EXCERPT}) ELSE {text} END"
            )
        };
        let (payload_text, key_text) = (cut("payload"), cut("key"));
        // With fewer digits, a float would be rounded.
        let statement = format!(
            "SET LOCAL extra_float_digits = 3;
            SELECT n, size, {payload_text}, {key_text} FROM (
                SELECT *, sum(size) OVER (ORDER BY n) - size AS earlier FROM (
                    SELECT *, octet_length(payload)::bigint + coalesce(octet_length(key), 0) AS size FROM (
                        SELECT {position}::bigint AS n, {key}::text AS key,
                            (SELECT row_to_json(r.*)::text FROM (SELECT {columns}) r) AS payload
                        FROM {table} t WHERE {position} >= {start} ORDER BY {position} LIMIT {limit}
                    ) page) sized) summed
            WHERE earlier < {CHUNK_BYTES} ORDER BY n"
        );
        let rows = self.connection.transact(&statement).await.map_err(unavailable)?;
        rows.iter().map(delivery).collect()
    }
}

fn delivery(row: &PgRow) -> Result<(u64, Delivery), Failure> {
    let position = u64::try_from(row.try_get::<i64, _>(0)?)?;
    let size = usize::try_from(row.try_get::<i64, _>(1)?)?;
    let message = Message::new(row.try_get::<String, _>(2)?);
    let message = row.try_get::<Option<String>, _>(3)?.into_iter().fold(message, Message::with_key);
    let delivery = Delivery::new(message, position);
    Ok((position, if size > MESSAGE_BYTES_MAX { delivery.truncated_from(size) } else { delivery }))
}
