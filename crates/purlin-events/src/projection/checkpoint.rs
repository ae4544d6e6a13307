//! The checkpoint that commits with a read model outside the scope.
//!
//! The subscription is acknowledged after that commit, so a batch may come again, and is then skipped.

use serde::{Deserialize, Serialize};

use super::{Projection, control::Control};
use crate::{Batch, Event, EventError, HandlerError, Scope};

/// What the read model has of one lane.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) position: u64,
    /// The last dead letter that was applied out of order.
    pub(super) replayed: u64,
    /// The position and id of the newest event in it.
    pub(super) last: (u64, Option<String>),
}

/// How a read model differs from its subscription, after a restore or a failover of either.
pub(super) enum Mismatch {
    /// It has lost commits, and is at this position.
    Behind(u64),
    /// It has events that the store lacks.
    OtherHistory,
}

impl Checkpoint {
    pub(super) async fn compare(
        &self,
        scope: &Scope,
        batch: &Batch,
    ) -> Result<Option<Mismatch>, EventError> {
        Ok(match &self.last {
            _ if self.position < batch.handled => Some(Mismatch::Behind(self.position)),
            (position, Some(id)) if self.position > batch.handled => {
                let is_stored =
                    scope.event_at(*position).await?.is_some_and(|event| event.id() == **id);
                (!is_stored).then_some(Mismatch::OtherHistory)
            }
            _ => None,
        })
    }

    /// Lists the events of `batch` that must be applied.
    pub(super) fn missing<'a>(&self, batch: &'a Batch) -> Vec<&'a Event> {
        let is_new = |at: u64| at != self.replayed && (batch.claim.is_replay || at > self.position);
        batch.events().iter().filter(|it| is_new(it.position()) && !it.is_forgotten()).collect()
    }

    pub(super) fn after(&self, batch: &Batch) -> Self {
        let newest = batch.events().last().filter(|it| it.position() > self.last.0);
        let last =
            newest.map_or_else(|| self.last.clone(), |it| (it.position(), Some(it.id().into())));
        match batch.claim.is_replay {
            true => Self { position: self.position, replayed: batch.claim.through, last },
            false => Self {
                position: self.position.max(batch.claim.through),
                replayed: self.replayed,
                last,
            },
        }
    }
}

impl Mismatch {
    /// Moves the lane back, or starts a rebuild.
    pub(super) async fn repair<P: Projection>(
        self,
        scope: &Scope,
        generation: u64,
        batch: &Batch,
    ) -> Result<(), HandlerError> {
        if let Self::Behind(position) = self {
            let text = "the read model has lost commits";
            tracing::warn!(scope = scope.name(), projection = P::NAME, position, "{text}");
            return Ok(batch.rewind(position).await?);
        }
        let replace = |control: &mut Control| control.replace(generation, P::VERSION);
        scope.change_control(P::NAME, replace).await?;
        Err(HandlerError::temporary(
            "the read model has events that the store lacks, so it is being rebuilt",
        ))
    }
}
