//! The PostgreSQL store as a participant of a cut.

use std::sync::Arc;

use purlin_host::cut::{Cut, Participant, Pinned, Round};
use purlin_work_engine::Engine;
use sqlx::Row as _;

use super::{PAGE_ROWS, Position, read_log, snapshot};
use crate::{
    capability::STORE,
    store::{StoreError, database::Database, pinned::EngineAtCut, replica},
};

/// The name of the database's snapshot in a cut. No Raft group has this name.
pub(crate) const SNAPSHOT: &str = "purlin.work (PostgreSQL)";

/// Builds the engine from the snapshot that an earlier participant has added.
pub(super) struct Replay(pub(super) Database);

impl Participant for Replay {
    fn finish(self: Box<Self>, cut: &mut Cut) -> Round<'_> {
        Box::pin(async move {
            let engine = match cut.store_as(SNAPSHOT) {
                Ok(snapshot) => load(self.0.at(Some(snapshot))).await.map_err(|it| it.to_string()),
                Err(why) => Err(why),
            };
            let store = engine.map(|engine| Arc::new(EngineAtCut(engine)) as Arc<dyn Pinned>);
            cut.stores.insert(STORE.group.to_owned(), store);
            Ok(())
        })
    }
}

async fn load(database: Database) -> Result<Engine, StoreError> {
    let mut connection = database.connect().await?;
    let (mut applied, mut engine) = Box::pin(snapshot::load(&mut connection)).await?;
    loop {
        let rows = connection.transact(&read_log(applied.number)).await?;
        for row in rows.iter().skip(1) {
            applied = Position::of(row)?;
            let (number, batch) = (applied.number.cast_unsigned(), row.try_get::<Vec<u8>, _>(4)?);
            replica::apply(&mut engine, number, applied.now(), &batch)
                .map_err(StoreError::Unusable)?;
        }
        if rows.len() < PAGE_ROWS.into() {
            return Ok(engine);
        }
    }
}
