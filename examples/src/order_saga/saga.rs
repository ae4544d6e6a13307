//! The order saga.

use std::sync::Arc;

use purlin::work::{
    JobError,
    workflow::{FlowError, Step},
};

use crate::shop::{Shop, ShopError};

pub(crate) struct Checkout {
    pub(crate) shop: Arc<Shop>,
}

#[purlin::workflow(queue = "orders", at_once = 100)]
impl Checkout {
    #[run]
    pub(crate) async fn run(&self, flow: &CheckoutFlow, order: usize) -> Result<u64, FlowError> {
        flow.create(order).await?;
        flow.reserve(order).await?;
        flow.charge(order).await?; // An error here runs `release`, and then `void`.
        flow.ship(order).await
    }

    #[step(undo = void)]
    async fn create(&self, step: &Step, order: usize) -> Result<u64, JobError> {
        outcome(step, self.shop.add(step, "order", order).await)
    }

    async fn void(&self, step: &Step, record: u64) -> Result<(), JobError> {
        outcome(step, self.shop.remove(step, record).await)
    }

    #[step(undo = release)]
    async fn reserve(&self, step: &Step, order: usize) -> Result<u64, JobError> {
        outcome(step, self.shop.add(step, "reservation", order).await)
    }

    async fn release(&self, step: &Step, reservation: u64) -> Result<(), JobError> {
        outcome(step, self.shop.remove(step, reservation).await)
    }

    #[step(undo = refund, timeout = "5m", strict)]
    async fn charge(&self, step: &Step, order: usize) -> Result<u64, JobError> {
        outcome(step, self.shop.add(step, "payment", order).await)
    }

    #[undo(tries = 20)]
    async fn refund(&self, step: &Step, payment: u64) -> Result<(), JobError> {
        outcome(step, self.shop.remove(step, payment).await)
    }

    /// A parcel cannot be recalled, so this step commits the order.
    #[step(pivot)]
    async fn ship(&self, step: &Step, order: usize) -> Result<u64, JobError> {
        outcome(step, self.shop.add(step, "parcel", order).await)
    }
}

/// States what each error means for the step's effect.
fn outcome<T>(step: &Step, reply: Result<T, ShopError>) -> Result<T, JobError> {
    reply.map_err(|error| match error {
        ShopError::Refused => JobError::discard("the service refused the request"),
        ShopError::Unreachable => "cannot connect".into(),
        ShopError::NoReply => step.unknown("the reply did not arrive"),
    })
}
