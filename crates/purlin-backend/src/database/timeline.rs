//! Tells a promoted standby, or a restored copy, from the server that a store has used before.

use sqlx::Row as _;

use super::Connection;

/// Records the time at which the present timeline was first seen, in the row `purlin_timeline`. Format 1 of its
/// id is `SYSTEM.NUMBER.DATABASE.TABLE TIME`. Two standbys can get the same number, but not the same time. The oids of the
/// database and of this table change when a dump is restored.
const RECORD: &str = "
    INSERT INTO purlin_formats AS known
    VALUES ('purlin_timeline', 1, ':name ' || CASE WHEN :number > 1 THEN :now ELSE 0 END)
    ON CONFLICT (name) DO UPDATE SET id = ':name ' || :now WHERE split_part(known.id, ' ', 1) <> ':name'";
const NOW: &str = "(extract(epoch FROM clock_timestamp()) * 1000000)::bigint";

/// One history of a database. A failover, a recovery to a point in time and the restore of a dump begin a new one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Timeline {
    /// The random number of the server, which its standbys share. 0 if the server does not tell.
    pub system: u64,
    /// 0 in the first history, and greater in each later one. It is about a Unix time in microseconds, unless no
    /// role has ever written the row `purlin_timeline`.
    pub began_at: u64,
    /// When the server started, in Unix microseconds. Without it, only the restore of a dump changes the timeline.
    pub started_at: u64,
}

impl Timeline {
    /// An SQL expression for [`Timeline::started_at`].
    pub const STARTED_AT: &str =
        "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint";
}

impl Connection {
    /// Reads the timeline, and records a new one. No transaction may be open.
    ///
    /// # Errors
    /// The connection has failed.
    #[purlin_macros::compiled_once]
    pub(super) async fn timeline(&mut self) -> sqlx::Result<Timeline> {
        let number =
            |row: &sqlx::postgres::PgRow, at: usize| row.try_get(at).map(i64::cast_unsigned);
        let started_at =
            number(&self.transact_row(&format!("SELECT {}", Timeline::STARTED_AT)).await?, 0)?;
        // The control file has a new timeline only after a checkpoint.
        let read = "SELECT system_identifier,
            ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint,
            (SELECT oid FROM pg_database WHERE datname = current_database())::bigint,
            coalesce(to_regclass('purlin_formats')::oid, 0)::bigint FROM pg_control_system()";
        let Some(row) = self.unless_refused(read).await? else {
            return Ok(Timeline { started_at, ..Timeline::default() });
        };
        let (system, timeline) = (number(&row, 0)?, number(&row, 1)?);
        let name = format!("{system}.{timeline}.{}.{}", number(&row, 2)?, number(&row, 3)?);
        let find = format!(
            "SELECT split_part(id, ' ', 2)::bigint FROM purlin_formats WHERE name = 'purlin_timeline' AND id LIKE '{name} %'"
        );
        let mut found = self.unless_refused(&find).await?;
        if found.is_none() {
            let record = RECORD.replace(":name", &name).replace(":number", &timeline.to_string());
            found =
                self.unless_refused(&format!("{}; {find}", record.replace(":now", NOW))).await?;
        }
        if found.is_none() {
            // The role cannot record the change. Each start of the server and each dump then begins a new history.
            let oid = number(&row, 3)?;
            let unrecorded = format!(
                "SELECT {started_at} + {oid} FROM purlin_formats WHERE name = 'purlin_timeline'"
            );
            found = self.unless_refused(&unrecorded).await?;
        }
        let began_at = found.map_or(Ok(timeline.saturating_sub(1) << 40), |row| number(&row, 0))?;
        Ok(Timeline { system, began_at, started_at })
    }

    /// Returns the last row of `script`. A standby, a hosted server or a role with few privileges may refuse it.
    pub(super) async fn unless_refused(
        &mut self,
        script: &str,
    ) -> sqlx::Result<Option<sqlx::postgres::PgRow>> {
        match self.transact(script).await {
            Err(sqlx::Error::Database(_)) => self.run("ROLLBACK").await.map(|()| None),
            rows => Ok(rows?.pop()),
        }
    }
}
