//! A step, a sink and a store that are slow and fail, until the world is healed.

use std::sync::Arc;

use tokio::time::sleep;

use super::{
    checks,
    world::{Fate, World},
};
use crate::{
    Batch, BoxFuture, DeadLetter, Description, Failure, Input as _, Ledger, Sink,
    runner::{Change, Store},
};

/// Sometimes waits, and then sometimes fails.
async fn stumble(world: &World) -> Result<(), Failure> {
    if world.is_faulty(0.3) {
        sleep(world.jitter(if world.chance(0.1) { 400 } else { 10 })).await;
    }
    if world.is_faulty(0.05) {
        return Err(if world.chance(0.5) { "failed".into() } else { Failure::unavailable("down") });
    }
    Ok(())
}

/// Returns how many of `count` parts of a write take effect, and its result.
fn partly(world: &World, count: usize) -> (usize, Result<(), Failure>) {
    if world.is_faulty(0.05) {
        return (world.below(count + 1), Err(Failure::unavailable("cut")));
    }
    (count, Ok(()))
}

fn fate(world: &World, id: usize) -> Fate {
    world.fate(id, world.read().is_healed)
}

pub(super) async fn step(world: Arc<World>, id: usize) -> Result<Option<usize>, Failure> {
    stumble(&world).await?;
    match fate(&world, id) {
        Fate::Filtered => {
            world.note(|state| state.sent[id].is_filtered = true);
            Ok(None)
        }
        Fate::RejectedByStep => Err(Failure::rejected("poison")),
        Fate::Done | Fate::RejectedBySink => Ok(Some(id)),
    }
}

/// The index of a sink, and the size of its batches.
pub(super) struct FaultySink(pub(super) Arc<World>, pub(super) usize, pub(super) usize);

impl Sink for FaultySink {
    fn describe(&self) -> Description {
        Description::default()
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        let (world, sink, size) = (&*self.0, self.1, self.2);
        Box::pin(async move {
            stumble(world).await?;
            world.note(|state| state.half_full_batches += u64::from(batch.len() < size));
            let (count, result) = partly(world, batch.len());
            for message in &batch[..count] {
                let id = usize::decode(message)?;
                if sink == 0 && fate(world, id) == Fate::RejectedBySink {
                    return Err(Failure::rejected("poison"));
                }
                checks::in_order(world, sink, id);
                world.note(|state| state.sent[id].is_written[sink] = true);
            }
            result?;
            stumble(world).await
        })
    }
}

#[derive(Debug)]
pub(super) struct FaultyStore(pub(super) Arc<World>);

impl Store for FaultyStore {
    fn update<'a>(
        &'a self,
        partitions: &'a [Arc<str>],
        change: Change<'a>,
    ) -> BoxFuture<'a, Result<Vec<Ledger>, Failure>> {
        Box::pin(async move {
            stumble(&self.0).await?;
            let (count, result) = partly(&self.0, partitions.len());
            let ledgers = self.0.store.update(&partitions[..count], change).await?;
            result?;
            stumble(&self.0).await.map(|()| ledgers)
        })
    }

    fn ledgers(&self) -> BoxFuture<'_, Result<Vec<(String, Ledger)>, Failure>> {
        self.0.store.ledgers()
    }

    fn bury<'a>(&'a self, letters: &'a [DeadLetter]) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            stumble(&self.0).await?;
            let (count, result) = partly(&self.0, letters.len());
            for letter in &letters[..count] {
                let id = usize::decode(&letter.message)?;
                self.0.note(|state| state.sent[id].is_dead = true);
            }
            result
        })
    }

    fn lease<'a>(&'a self, part: &'a str) -> BoxFuture<'a, BoxFuture<'static, ()>> {
        self.0.store.lease(part)
    }
}
