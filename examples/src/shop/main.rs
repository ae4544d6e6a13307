//! A shop on tables: queries, transactions, fencing, a time to live, a watch and a projection.
//!
//! ```sh
//! cargo run -p examples --bin shop
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its results")]

mod rows;
mod views;

use std::{error::Error, time::Duration};

use purlin::{events::NewEvent, prelude::*, services::lock::LockOptions, tables::TableError};

use crate::{
    rows::{Item, Order},
    views::{CountViews, Viewed, Views},
};

const WITHIN: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (authority, data) = (DevAuthority::new()?, tempfile::tempdir()?);
    let builder = Node::builder().name("n1").dev(&authority).data_dir(data.path().join("n1"));
    let node = builder.raft_voters(["n1"]).start().await?;
    tokio::time::timeout(WITHIN, Box::pin(run(&node))).await??;
    node.shutdown().await;
    Ok(())
}

async fn run(node: &Node) -> Result<(), Box<dyn Error>> {
    let tables = node.tables();
    let (items, orders) = (tables.open::<Item>().await?, tables.open::<Order>().await?);
    let tea = |name: &str, cents| Item { name: name.into(), kind: "tea".into(), cents, stock: 1 };
    for item in [tea("assam", 700), tea("sencha", 900), tea("mint", 400)] {
        items.put(&item).await?;
    }
    for item in items.query().eq("kind", "tea").lt("cents", &800).all().await? {
        println!("{} costs {} cents", item.name, item.cents);
    }

    // The stock and the order change together, so no two nodes sell the last packet.
    for id in [1, 2] {
        let sale = tables.transact(async |tx| {
            let item = tx.get(&items, "mint").await?;
            let Some(item) = item.filter(|item| item.stock > 0) else { return Ok(false) };
            tx.put(&orders, &Order { id, item: item.name.clone(), voucher: None })?;
            tx.put(&items, &Item { stock: item.stock - 1, ..item })?;
            Ok::<_, TableError>(true)
        });
        println!("order {id} is {}", if sale.await? { "accepted" } else { "refused" });
    }

    // The commit is refused if a later holder of the lock has written.
    let locks = node.locks().ok_or("locks need raft.voters")?;
    let guard = locks.lock("restock", LockOptions::default()).await?;
    let restock = tables.transact(async |tx| {
        tx.fence(&items, "restock", guard.token()).await?;
        tx.put(&items, &Item { stock: 20, ..tea("mint", 400) })
    });
    restock.await?;
    drop(guard);

    let mut watch = items.watch(items.query().page().await?.revision);
    items.put(&tea("sample", 0)).ttl(Duration::from_millis(100)).await?;
    for _ in 0..2 {
        let change = watch.next().await?;
        println!("{:?} {}", change.kind, change.key);
    }

    let (scope, views) = (node.event_store().scope("shop")?, tables.open::<Views>().await?);
    scope.project_tables(tables, &["views"], CountViews(views.clone())).await?;
    let viewed = scope.append(NewEvent::of(&Viewed { item: "mint".into() })).await?;
    scope.seen_by::<CountViews>(viewed.last, WITHIN).await;
    println!("{:?}", views.get("mint").await?);
    Ok(())
}
