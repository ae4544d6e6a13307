//! The job store at a cut, and the query that reads it for a backup.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use purlin_host::cut::{Cut, Participant, Pinned, Round, Void};
use purlin_work_engine::{Engine, Query, QueryResult};

use super::{StoreError, replica::Replica};
use crate::capability::STORE;

/// A copy of the engine of an embedded or PostgreSQL store.
#[derive(Debug)]
pub(super) struct EngineAtCut(pub(super) Engine);

impl Pinned for EngineAtCut {
    fn query(&self, query: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, String>> {
        Box::pin(async move {
            let (_, _, query): (u64, bool, Query) =
                minicbor::decode(&query).map_err(|it| it.to_string())?;
            minicbor::to_vec(self.0.query(self.0.now(), &query)).map_err(|it| it.to_string())
        })
    }
}

/// Answers `query` as of `cut`.
pub(crate) async fn query(cut: &Cut, query: &Query) -> Result<QueryResult, StoreError> {
    let query = minicbor::to_vec((0_u64, false, query)).expect("encoding to memory cannot fail");
    let store = cut.store(STORE.group).map_err(StoreError::Unavailable)?;
    let answer = store.query(query).await.map_err(StoreError::Unavailable)?;
    minicbor::decode(&answer).map_err(|error| StoreError::Unusable(error.to_string()))
}

/// The embedded store as a participant.
pub(super) struct Embedded {
    pub(super) replica: Arc<Replica>,
    pub(super) position: u64,
    pub(super) copy: Result<Engine, String>,
}

impl Participant for Embedded {
    fn hold(&mut self, limit: Duration) -> Round<'_> {
        self.position = self.replica.hold.begin(limit);
        Box::pin(async { Ok(()) })
    }

    /// Its log cannot be read while it is written, so commands also wait for a copy of the engine.
    fn release(&mut self) -> Round<'_> {
        Box::pin(async {
            let engine = self.replica.read().await;
            if self.replica.hold.end() != self.position {
                return Err(Void::Changed);
            }
            // The other participants send their second round meanwhile.
            tokio::task::yield_now().await;
            self.copy = engine.map(|it| it.clone()).map_err(|error| error.to_string());
            Ok(())
        })
    }

    fn finish(self: Box<Self>, cut: &mut Cut) -> Round<'_> {
        let store = self.copy.map(|engine| Arc::new(EngineAtCut(engine)) as Arc<dyn Pinned>);
        cut.stores.insert(STORE.group.to_owned(), store);
        Box::pin(async { Ok(()) })
    }
}
