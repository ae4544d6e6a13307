//! The ledgers' part of a backup. A page is a [`Piece`] in JSON: format 1.
//!
//! The tables' part has the ledgers too, but may read them later than the data of a sink. This part is read
//! before all others, and replaces those rows. A restored ledger is therefore never ahead of its sinks. The
//! first page is read once more after the tables, so it also names the pipelines that have started meanwhile.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use purlin_host::{BackupError, BackupPart, BoxFuture, BoxStream, Host, Page};
use serde::{Deserialize, Serialize};

use super::PipelinesService;
use crate::{Ledger, PipelineError, TableSource, error::Result, store::Store};

const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Piece {
    /// Deletes the ledgers of these pipelines. It is the first page.
    Reset { pipelines: Vec<String> },
    /// A partition and its ledger. A piece without one deletes the ledgers of its pipeline.
    Ledger { pipeline: String, ledger: Option<Box<(String, Ledger)>> },
}

impl PipelinesService {
    /// Returns the first piece, and reads the others only when they are polled.
    async fn pieces(&self) -> Result<BoxStream<'_, Result<Piece>>> {
        let node = self.node();
        let store = if node.data.is_some() { node.storage.find().await? } else { None };
        let Some(store) = store else { return Ok(Box::pin(stream::empty())) };
        let pipelines = store.names().await?;
        let ledgers = stream::iter(pipelines.clone()).then(move |name| ledgers(store, name));
        let ledgers = ledgers.map_ok(|all| stream::iter(all).map(Ok)).try_flatten();
        let first = (!pipelines.is_empty()).then_some(Ok(Piece::Reset { pipelines }));
        Ok(Box::pin(stream::iter(first).chain(ledgers)))
    }

    async fn write(&self, piece: Piece) -> Result<()> {
        let store = self.node().storage.find().await?;
        let pipelines = match piece {
            Piece::Reset { pipelines } => pipelines,
            Piece::Ledger { pipeline, ledger: None } => vec![pipeline],
            Piece::Ledger { pipeline, ledger: Some(saved) } => {
                let store = store.ok_or_else(|| PipelineError::no_pipeline(&pipeline))?;
                let replace = |_, ledger: &mut Ledger, _| ledger.clone_from(&saved.1);
                let partition = saved.0.as_str().into();
                return store.update(&pipeline, &[partition], &replace).await.map(drop);
            }
        };
        let Some(store) = store else { return Ok(()) };
        for pipeline in &pipelines {
            store.remove_ledgers(pipeline).await?;
        }
        Ok(())
    }
}

async fn ledgers(store: &Store, pipeline: String) -> Result<Vec<Piece>> {
    let source = store.pipeline(&pipeline).await?.unwrap_or_default().source;
    let piece = |(partition, ledger)| {
        TableSource::back_up_unread(&store.tables, &source, &ledger);
        Piece::Ledger { pipeline: pipeline.clone(), ledger: Some(Box::new((partition, ledger))) }
    };
    Ok(store.ledgers(&pipeline).await?.into_iter().map(piece).collect())
}

impl BackupPart for PipelinesService {
    fn is_read_first(&self) -> bool {
        true
    }

    fn export<'a>(&'a self, _: &'a Host) -> BoxStream<'a, Result<Page, BackupError>> {
        let page = |piece| Page::new(FORMAT, serde_json::to_vec(&piece).expect("it is JSON"));
        let pieces: BoxFuture<'_, _> = Box::pin(self.pieces());
        Box::pin(stream::once(pieces).try_flatten().map_ok(page).map_err(convert))
    }

    fn restore<'a>(&'a self, _: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let piece = serde_json::from_slice(&page.bytes).ok().filter(|_| page.version == FORMAT);
            let piece = piece.ok_or_else(|| {
                let version = page.version;
                BackupError::Refused(format!(
                    "a page of format {version} is damaged or from a newer release"
                ))
            })?;
            self.write(piece).await.map_err(convert)
        })
    }
}

fn convert(error: PipelineError) -> BackupError {
    match error {
        PipelineError::NotFound(why) | PipelineError::Full(why) => BackupError::Refused(why),
        error => BackupError::Unavailable(error.to_string()),
    }
}
