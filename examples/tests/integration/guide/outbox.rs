use purlin::{Node, tables::TableError};
use serde::{Deserialize, Serialize};

#[derive(purlin::Row, Serialize, Deserialize)]
#[row(table = "orders")]
struct Order {
    #[row(key)]
    id: u64,
}

#[purlin::event]
#[derive(Serialize, Deserialize)]
struct Ordered {
    order: u64,
}

/// Safe to repeat after an unknown outcome, because the order's id is chosen first.
pub(super) async fn place(node: &Node, id: u64) -> Result<(), TableError> {
    let (orders, scope) =
        (node.tables().open::<Order>().await?, node.event_store().default_scope());
    let place = async |tx: purlin::tables::Transaction| {
        if tx.get(&orders, &id).await?.is_none() {
            tx.put(&orders, &Order { id })?;
            tx.enqueue(node.jobs().job("send_receipt", &id))?;
            tx.append(scope.append(Ordered { order: id }))?;
        }
        Ok(())
    };
    node.tables().transact(place).await
}
