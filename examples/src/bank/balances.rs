//! A read model with the balance of each account.

use purlin::events::{Event, EventError, Tx};

use crate::account::{Deposited, Withdrawn};

pub(crate) struct Balances;

#[purlin::projection(lanes = 2, batch = 500)]
impl Balances {
    #[on]
    async fn deposited(&self, tx: &mut Tx, at: &Event, it: Deposited) -> Result<(), EventError> {
        add(tx, at, it.cents.into()).await
    }

    #[on]
    async fn withdrawn(&self, tx: &mut Tx, at: &Event, it: Withdrawn) -> Result<(), EventError> {
        add(tx, at, -i64::from(it.cents)).await
    }
}

async fn add(tx: &mut Tx, event: &Event, cents: i64) -> Result<(), EventError> {
    let account = event.stream().unwrap_or_default();
    let balance: i64 = tx.get(account).await?.unwrap_or(0);
    tx.put(account, &(balance + cents))
}
