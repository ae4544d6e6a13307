//! The pipeline that books each order in the accounts, exactly once by its idempotency key.

use purlin::{
    events::{Query, Scope},
    pipelines::{Batch, BoxFuture, Description, EventSource, Failure, Message, Pipeline, Sink},
};

use super::{
    events::{ORDER, Placed},
    outside::{Effect, Outside},
};

pub(super) fn pipeline(scope: &Scope, outside: &Outside) -> Pipeline {
    let orders = EventSource::new(scope).query(Query::tag(ORDER));
    Pipeline::read::<Message>("accounts", orders).to(Accounts(outside.clone()))
}

struct Accounts(Outside);

impl Sink for Accounts {
    fn describe(&self) -> Description {
        Description::new("accounts", "orders", "the entry is booked")
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            for message in batch.iter() {
                // A gift has all fields of an order.
                let Placed { order, .. } =
                    serde_json::from_slice(message.payload()).map_err(Failure::rejected)?;
                let key = batch.idempotency_key(message);
                let key = key.ok_or_else(|| Failure::rejected("the message has no identity"))?;
                self.0.send(&Effect::Booked { key, order }).map_err(Failure::unavailable)?;
            }
            Ok(())
        })
    }
}
