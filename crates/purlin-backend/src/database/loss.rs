//! Keeps a node from using an empty database in place of the one that had its store.
//!
//! Writes to the empty database would conflict with the restore of the lost one. So a node that has seen the tables
//! does not create them again until the operator has decided. The file `SECTION_postgres` records that it has seen them.
//! Format 1 is one line: `1 SYSTEM.TIMELINE`, which identifies the server.

use std::sync::{Arc, Weak};

use purlin_host::{DataDir, Host, restoring::Restoring};
use purlin_store::disk;
use sqlx::Row as _;
use tokio::sync::Mutex;

use super::{Connection, PREPARE_INSTALL, timeline::WAL_TIMELINE};
use crate::{StoreError, StoreSpec};

const FORMAT: &str = "1 ";
/// Makes the next reader of the timeline begin a new one, so that no position or id of the lost database repeats.
const OUTDATE_TIMELINE: &str = "
    INSERT INTO purlin_formats AS known VALUES ('purlin_timeline', 1, 'lost 0')
    ON CONFLICT (name) DO UPDATE SET id = 'lost 0' WHERE known.id LIKE '% 0'";

#[derive(Debug)]
pub(super) struct LossCheck {
    section: &'static str,
    /// The name of the store in a backup.
    part: &'static str,
    table: &'static str,
    data: Weak<DataDir>,
    restoring: Restoring,
    /// The server on which this node has last seen the table. Empty if that server does not identify itself.
    seen_on: Mutex<Option<String>>,
}

impl LossCheck {
    pub(super) fn new(
        host: &Host,
        spec: &StoreSpec,
        part: &'static str,
        table: &'static str,
    ) -> Self {
        let (data, section) = (host.data_dir().ok(), spec.section);
        // A damaged file still shows that the node has seen the table.
        let read = |name: String| {
            let data = data?;
            disk::read(&**data.disk(), &data.path().join(name)).unwrap_or_else(|_| Some(Vec::new()))
        };
        // An operator deletes the record of the store to continue without its data.
        let seen_on = read(spec.record_file()).and_then(|_| read(file(section)));
        let server = |bytes: Vec<u8>| {
            String::from_utf8_lossy(&bytes).strip_prefix(FORMAT).unwrap_or("").trim().to_owned()
        };
        Self {
            section,
            part,
            table,
            data: data.map(Arc::downgrade).unwrap_or_default(),
            restoring: host.restoring().clone(),
            seen_on: Mutex::new(seen_on.map(server)),
        }
    }

    /// Fails if the database lacks the table and may not get a new one. No transaction may be open.
    pub(super) async fn run(&self, connection: &mut Connection) -> Result<(), StoreError> {
        let Self { section, part, table, .. } = *self;
        let identify =
            format!("SELECT system_identifier || '.' || {WAL_TIMELINE} FROM pg_control_system()");
        let server = connection.unless_refused(&identify).await?;
        let server = server.map(|row| row.try_get::<String, _>(0)).transpose()?;
        // Read before the table, which another connection may create and record in between.
        let seen_on = self.seen_on.lock().await.clone();
        if connection.is_true(&format!("SELECT to_regclass('{table}') IS NOT NULL")).await? {
            self.restoring.clear_loss(part);
            self.record(server.or(seen_on).unwrap_or_default()).await;
            return Ok(());
        }
        // A promoted standby may never have received the tables. It has a new timeline already.
        if seen_on.is_none_or(|seen_on| server.is_some_and(|it| is_failover(&seen_on, &it))) {
            return Ok(());
        }
        if !self.restoring.report_loss(part) {
            return Err(StoreError::Unavailable(format!(
                "the database lacks the {part} that this node has used: correct {section}.postgres_url_file, \
                 or run `purlin restore FILE --only {part}`, or `purlin restore --abandon` to continue without them"
            )));
        }
        Ok(connection
            .transact(&format!("{PREPARE_INSTALL}; {OUTDATE_TIMELINE}"))
            .await
            .map(drop)?)
    }

    /// After a failure, as on a full disk, the next start writes the file.
    async fn record(&self, server: String) {
        let (line, name) = (format!("{FORMAT}{server}\n"), file(self.section));
        let mut seen_on = self.seen_on.lock().await;
        if seen_on.replace(server) != *seen_on
            && let Some(data) = self.data.upgrade()
            && let Some(Err(error)) =
                data.without_blocking(move |it| it.replace(&it.path().join(name), &line)).await
        {
            tracing::warn!(%error, "cannot record that the database has the {}", self.part);
        }
    }
}

fn file(section: &str) -> String {
    format!("{section}_postgres")
}

fn is_failover(before: &str, now: &str) -> bool {
    before != now && before.split('.').next() == now.split('.').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_timeline_of_the_same_system_is_a_failover() {
        let results = ["7.2", "7.1", "8.1"].map(|now| is_failover("7.1", now));
        assert_eq!((results, is_failover("", "7.1")), ([true, false, false], false));
    }
}
