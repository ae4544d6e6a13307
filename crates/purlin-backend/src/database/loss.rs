//! Keeps a cluster from using an empty database in place of the one that had its store.
//!
//! Writes to the empty database would conflict with the restore of the lost one. So once a member has seen the tables, none
//! creates them again until the operator has decided. The members share what they know as [`Mark`]s.

use purlin_host::{
    Host, WeakHost,
    restoring::{Mark, Restoring},
};
use sqlx::Row as _;
use tokio::sync::OnceCell;

use super::{Connection, PREPARE_INSTALL, Timeline};
use crate::StoreError;

/// Makes the next reader of the timeline begin a new one, so that no position or id of the lost database repeats.
const OUTDATE_TIMELINE: &str = "
    INSERT INTO purlin_formats AS known VALUES ('purlin_timeline', 1, 'lost 0')
    ON CONFLICT (name) DO UPDATE SET id = 'lost 0' WHERE known.id LIKE '% 0'";

/// The tables of one store in PostgreSQL, and the names that an error about their loss needs.
#[derive(Debug, Clone, Copy)]
pub struct StoreTables {
    /// The store's name in a backup.
    pub part: &'static str,
    /// The setting with its URL.
    pub key: &'static str,
    /// The names of its tables. Each must have an index, because the indexes show that the load of a dump has ended.
    pub tables: &'static [&'static str],
    /// Further tables, which need an index if they exist.
    pub optional: &'static [&'static str],
}

#[derive(Debug)]
pub(super) struct LossCheck {
    store: StoreTables,
    host: WeakHost,
    restoring: Restoring,
    /// Set once this node has asked the other members for their marks.
    has_asked: OnceCell<()>,
}

impl LossCheck {
    pub(super) fn new(host: &Host, store: StoreTables) -> Self {
        let restoring = host.restoring().clone();
        Self { store, host: host.downgrade(), restoring, has_asked: OnceCell::new() }
    }

    /// Fails if the database lacks the tables and may not get new ones. No transaction may be open.
    pub(super) async fn run(&self, connection: &mut Connection) -> Result<(), StoreError> {
        let (StoreTables { part, key, .. }, restoring) = (self.store, &self.restoring);
        let accepted = loop {
            // Read before the tables, which another connection may create and mark in between.
            let (is_used, accepted) =
                (restoring.mark(part, Mark::Used).is_some(), restoring.accepted_loss(part));
            if self.has_tables(connection).await? {
                return self.mark_used(accepted).await;
            } else if is_used {
                break accepted;
            } else if self.has_asked.initialized() {
                return Ok(());
            }
            let host = self.host()?;
            self.has_asked.get_or_init(|| host.fetch_marks()).await;
        };
        if accepted.is_none() && restoring.mark(part, Mark::Restorable).is_some() {
            restoring.report_loss(part);
            return Err(StoreError::Unavailable(format!(
                "the database lacks the {part} that this cluster has used: correct {key}, \
                 or run `purlin restore FILE --only {part} --paused`, or `purlin restore --abandon` to continue without them"
            )));
        }
        connection.transact(&format!("{PREPARE_INSTALL}; {OUTDATE_TIMELINE}")).await?;
        Ok(())
    }

    /// Records `timeline`, and the present time if a member has used an earlier one.
    pub(super) async fn mark_timeline(&self, timeline: Timeline) -> Result<(), StoreError> {
        let (part, host) = (self.store.part, self.host()?);
        let has_changed =
            self.restoring.mark(part, Mark::Timeline).is_some_and(|it| it < timeline.began_at);
        let changed =
            has_changed.then(|| (Mark::Failover, host.clock().wall().as_millis() * 1_000));
        let marks = changed.into_iter().chain([(Mark::Timeline, timeline.began_at)]);
        host.raise_marks(part, marks.collect()).await;
        Ok(())
    }

    /// Fails while a dump is being loaded, which creates the indexes of a table after its rows.
    async fn has_tables(&self, connection: &mut Connection) -> Result<bool, StoreError> {
        let StoreTables { part, tables, optional, .. } = self.store;
        let (required, all) =
            (tables.join(","), [tables, optional, &["purlin_formats"]].concat().join(","));
        let read = format!(
            "SELECT (SELECT bool_and(to_regclass(name) IS NOT NULL) FROM unnest('{{{required}}}'::text[]) AS name),
                EXISTS (SELECT FROM unnest('{{{all}}}'::text[]) AS name WHERE to_regclass(name) IS NOT NULL
                    AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = to_regclass(name)))"
        );
        let row = connection.transact_row(&read).await?;
        if row.try_get(1)? {
            return Err(StoreError::Unavailable(format!(
                "the tables of {part} lack their indexes: wait until the restore of the database has ended"
            )));
        }
        Ok(row.try_get(0)?)
    }

    async fn mark_used(&self, accepted_loss: Option<u64>) -> Result<(), StoreError> {
        let (part, host) = (self.store.part, self.host()?);
        self.restoring.clear_loss(part);
        let mut marks = vec![(Mark::Used, 1)];
        marks.extend(host.http_url().map(|_| (Mark::Restorable, 1)));
        marks.extend(accepted_loss.map(|at_us| (Mark::Replaced, at_us)));
        host.raise_marks(part, marks).await;
        Ok(())
    }

    fn host(&self) -> Result<Host, StoreError> {
        self.host.upgrade().ok_or(StoreError::Closed)
    }
}
