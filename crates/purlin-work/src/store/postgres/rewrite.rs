//! Stores a batch that older releases cannot apply, although such releases may read the log.
//!
//! The batch is not written to the log. One transaction appends an empty row, writes the state
//! after the batch as the snapshot of that row, and deletes all earlier rows and snapshots. Every
//! node then finds that it lags behind the truncation, and loads the snapshot, as all releases do.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use purlin_work_engine::{Command, Engine, Reply};
use sqlx::{Row as _, query};

use super::{Inner, Position, Session, append_error, snapshot};
use crate::store::{
    StoreError, format,
    replica::{self, offload},
};

const APPEND: &str = "SELECT * FROM purlin_work_append(decode($1, 'base64'))";

const TRUNCATE: &str = "
    WITH previous AS (DELETE FROM purlin_work_snapshots WHERE number < $1)
    DELETE FROM purlin_work_log WHERE number < $1";

impl Session {
    /// The batches of all nodes wait until the snapshot is written.
    pub(super) async fn rewrite(
        &mut self,
        inner: &Inner,
        batch: Vec<u8>,
    ) -> Result<Vec<Reply>, StoreError> {
        let busy = |why: &str| StoreError::Unavailable(format!("cannot write a snapshot: {why}"));
        let mut connection = inner.database.connect().await?;
        if !connection.try_begin(snapshot::TABLE).await? {
            return Err(busy("another node is writing one"));
        }
        let empty = STANDARD.encode(format::encode(&Vec::<Command>::new())?);
        let row = connection.row(query(APPEND).bind(&*empty)).await?;
        let own = Position::of(&row)?;
        // The append has locked the log, and its row is not visible to the session's connection.
        self.refresh(inner).await?;
        let previous = (own.number - 1, row.try_get(3)?);
        if self.applied.map(|applied| (applied.number, applied.wall_us)) != Some(previous) {
            return Err(busy("the database has changed"));
        }
        let current = inner.replica.read().await?;
        let applied = offload(true, move || {
            // A copy, because no query may show the batch before it is durable.
            let mut engine = Box::new(Engine::clone(&current));
            drop(current);
            let replies =
                replica::apply(&mut engine, own.number.cast_unsigned(), own.now(), &batch)?;
            Ok((snapshot::encode(&engine)?, engine, replies))
        });
        let (records, engine, replies) = applied.await.map_err(StoreError::Unusable)?;
        snapshot::insert(&mut connection, own.number, records).await?;
        connection.rows(query(TRUNCATE).bind(own.number)).await?;
        connection.run("COMMIT").await.map_err(append_error)?;
        inner.replica.replace(*engine).await;
        (self.applied, self.unchecked_bytes) = (Some(own), 0);
        Ok(replies)
    }
}
