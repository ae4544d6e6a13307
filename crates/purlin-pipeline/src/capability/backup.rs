//! The ledgers' part of a backup. A page is a [`Piece`] in JSON: format 1.
//!
//! The tables' part has the ledgers too, but may read them later than the data of a sink. This part is read
//! before all others, and replaces those rows. A restored ledger is therefore never ahead of its sinks.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use purlin_host::{BackupError, BackupPart, BoxFuture, BoxStream, Host, Page};
use serde::{Deserialize, Serialize};

use super::PipelinesService;
use crate::{Ledger, PipelineError};

const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Piece {
    pipeline: String,
    /// A partition and its ledger. The first piece of a pipeline has none, and deletes its ledgers.
    ledger: Option<(String, Ledger)>,
}

impl PipelinesService {
    async fn pieces(&self) -> Result<Vec<Piece>, PipelineError> {
        let (node, mut pieces) = (self.node(), Vec::new());
        if node.data.is_some()
            && let Some(store) = node.storage.find().await?
        {
            for pipeline in store.names().await? {
                let ledgers = store.ledgers(&pipeline).await?.into_iter().map(Some);
                let piece = |ledger| Piece { pipeline: pipeline.clone(), ledger };
                pieces.extend(std::iter::once(None).chain(ledgers).map(piece));
            }
        }
        Ok(pieces)
    }

    async fn write(&self, Piece { pipeline, ledger }: Piece) -> Result<(), PipelineError> {
        let store = self.node().storage.find().await?;
        let store = store.ok_or_else(|| PipelineError::no_pipeline(&pipeline))?;
        let Some((partition, saved)) = ledger else { return store.remove_ledgers(&pipeline).await };
        let replace = |_, ledger: &mut Ledger, _| ledger.clone_from(&saved);
        store.update(&pipeline, &[partition.into()], &replace).await.map(drop)
    }
}

impl BackupPart for PipelinesService {
    fn is_read_first(&self) -> bool {
        true
    }

    fn export<'a>(&'a self, _: &'a Host) -> BoxStream<'a, Result<Page, BackupError>> {
        let page = |piece| Ok(Page::new(FORMAT, serde_json::to_vec(&piece).expect("it is JSON")));
        let pieces: BoxFuture<'_, _> = Box::pin(self.pieces());
        let pages = stream::once(pieces).map_ok(move |all| stream::iter(all).map(page));
        Box::pin(pages.map_err(convert).try_flatten())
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
