//! Keeps a cluster from using an empty database in place of the one that had its store.
//!
//! Writes to the empty database would conflict with the restore of the lost one. So once a member has seen the tables, none
//! creates them again until the operator has decided. Marks in the record of restores tell all members.

use std::time::Duration;

use purlin_host::{Host, WeakHost};
use sqlx::Row as _;

use super::{Connection, PREPARE_INSTALL, timeline::WAL_TIMELINE};
use crate::StoreError;

/// Makes the next reader of the timeline begin a new one, so that no position or id of the lost database repeats.
const OUTDATE_TIMELINE: &str = "
    INSERT INTO purlin_formats AS known VALUES ('purlin_timeline', 1, 'lost 0')
    ON CONFLICT (name) DO UPDATE SET id = 'lost 0' WHERE known.id LIKE '% 0'";
/// How long after their creation the tables may be missing on a promoted standby.
const REPLICATED_WITHIN: Duration = Duration::from_mins(10);

/// The tables of one store in PostgreSQL, and the names that an error about their loss needs.
#[derive(Debug, Clone, Copy)]
pub struct StoreTables {
    /// The store's name in a backup.
    pub part: &'static str,
    /// The setting with its URL.
    pub key: &'static str,
    /// The names of its tables. Each must have an index, because the indexes show that the load of a dump has ended.
    pub tables: &'static [&'static str],
}

#[derive(Debug)]
pub(super) struct LossCheck {
    pub(super) store: StoreTables,
    pub(super) host: WeakHost,
}

/// The name of the mark that identifies a server, and the number of its timeline.
type Server = (String, u64);

impl LossCheck {
    /// Fails if the database lacks the tables and may not get new ones. No transaction may be open.
    pub(super) async fn run(&self, connection: &mut Connection) -> Result<(), StoreError> {
        let StoreTables { part, key, tables } = self.store;
        let (used, server) = (format!("{part}/used"), identify(connection, part).await?);
        // Read before the tables, which another connection may create and mark in between.
        let restoring = self.host.upgrade().ok_or(StoreError::Closed)?.restoring().clone();
        let (used_at, accepted) = (restoring.mark(&used), restoring.accepted_loss(part));
        let count = format!(
            "SELECT count(to_regclass(name)), count(*) FILTER (WHERE EXISTS (SELECT FROM pg_index WHERE indrelid = to_regclass(name)))
            FROM unnest('{{{}}}'::text[]) AS name",
            tables.join(",")
        );
        let row = connection.transact_row(&count).await?;
        let (found, indexed): (i64, i64) = (row.try_get(0)?, row.try_get(1)?);
        let host = self.host.upgrade().ok_or(StoreError::Closed)?;
        let now_us = host.clock().wall().as_millis() * 1_000;
        if usize::try_from(indexed) == Ok(tables.len()) {
            restoring.clear_loss(part);
            host.raise_marks(
                server.into_iter().chain(accepted).chain([(used, used_at.unwrap_or(now_us))]),
            )
            .await;
            return Ok(());
        } else if found > indexed {
            // A dump creates the indexes after it has loaded all rows.
            let why = format!(
                "the tables of {part} lack their indexes: wait until the restore of the database has ended"
            );
            return Err(StoreError::Unavailable(why));
        }
        let Some(used_at) = used_at else { return Ok(()) };
        let is_new = Duration::from_micros(now_us.saturating_sub(used_at)) < REPLICATED_WITHIN;
        if is_new && is_promoted(&host, server) && restoring.lost().is_empty() {
            return Ok(());
        }
        if accepted.is_none() {
            restoring.report_loss(part);
            return Err(StoreError::Unavailable(format!(
                "the database lacks the {part} that this cluster has used: correct {key}, \
                 or run `purlin restore FILE --only {part} --paused`, or `purlin restore --abandon` to continue without them"
            )));
        }
        drop(host);
        Ok(connection
            .transact(&format!("{PREPARE_INSTALL}; {OUTDATE_TIMELINE}"))
            .await
            .map(drop)?)
    }
}

async fn identify(connection: &mut Connection, part: &str) -> sqlx::Result<Option<Server>> {
    let read = format!("SELECT system_identifier, {WAL_TIMELINE} FROM pg_control_system()");
    let Some(row) = connection.unless_refused(&read).await? else { return Ok(None) };
    let (system, timeline): (i64, i64) = (row.try_get(0)?, row.try_get(1)?);
    Ok(Some((format!("{part}/{system}"), timeline.cast_unsigned())))
}

/// Whether the tables were last seen in an earlier timeline of `server`.
fn is_promoted(host: &Host, server: Option<Server>) -> bool {
    server.is_some_and(|(name, now)| host.restoring().mark(&name).is_some_and(|seen| seen < now))
}
