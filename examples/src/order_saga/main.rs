//! Runs an order saga with a failure at every step and every undo, and checks its effects.
//!
//! ```sh
//! cargo run -p examples --bin order_saga -- embedded
//! cargo run -p examples --bin order_saga -- replicated
//! cargo run -p examples --bin order_saga --features postgres -- postgres://localhost/scratch
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its results")]

mod saga;
mod shop;

use std::{error::Error, sync::Arc, time::Duration};

use purlin::{prelude::*, work::JobState};

use crate::{
    saga::{Checkout, CheckoutRuns},
    shop::{Order, Shop},
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const VOTERS: [&str; 3] = ["n1", "n2", "n3"];
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[tokio::main]
async fn main() -> Result<()> {
    let cluster = Cluster {
        store: std::env::args().nth(1).unwrap_or_else(|| "embedded".to_owned()),
        authority: DevAuthority::new()?,
        data: tempfile::tempdir()?,
    };
    tokio::time::timeout(Duration::from_secs(180), Box::pin(place_orders(&cluster))).await?
}

async fn place_orders(cluster: &Cluster) -> Result<()> {
    let shop = Arc::new(Shop::new());
    let mut others = Vec::new();
    if cluster.store == "replicated" {
        for name in &VOTERS[1..] {
            others.push(cluster.start(name, &others).await?);
        }
    }
    let node = cluster.start("n1", &others).await?;
    let checkout = serve(&node, &shop).await?;
    // A database keeps the workflows of earlier runs of this program.
    let (run, count) = (node.workflows().random(), shop.orders.lock().await.len());
    let starts = (0..count).map(|order| checkout.start(format!("{run:x}-{order}"), order));
    futures_util::future::try_join_all(starts).await?;

    let is_ready = |order: &Order| order.is_injected || !order.awaits_crash();
    while !shop.orders.lock().await.iter().all(is_ready) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // As in a crash, the running steps are dropped and the lease is left to expire.
    node.workflows().stop();
    node.shutdown().await;
    drop((checkout, node));
    println!("n1 stopped in the middle of its steps, and starts again");
    let node = cluster.start("n1", &others).await?;
    let checkout = serve(&node, &shop).await?;

    for order in 0..count {
        finish(&checkout, &shop, &format!("{run:x}-{order}"), order).await?;
    }
    println!("{count} orders: each was completed or undone in reverse, with no effect repeated");
    futures_util::future::join_all(others.iter().chain([&node]).map(Node::shutdown)).await;
    Ok(())
}

/// Serves the saga as soon as the store is available.
async fn serve(node: &Node, shop: &Arc<Shop>) -> Result<CheckoutRuns> {
    loop {
        match CheckoutRuns::serve(node.workflows(), Checkout { shop: Arc::clone(shop) }).await {
            Err(error) if error.advice() != Advice::GiveUp => {
                println!("waiting for the store: {error}");
            }
            served => return Ok(served?),
        }
    }
}

/// Waits for one order, acts as the operator if it is parked, and checks its effects.
async fn finish(checkout: &CheckoutRuns, shop: &Shop, key: &str, order: usize) -> Result<()> {
    let workflow = checkout.find(key).await?;
    let state = loop {
        match workflow.status().await?.state {
            state if state.is_ended() => break state,
            JobState::Parked => {
                shop.orders.lock().await[order].is_repaired = true;
                workflow.retry().await?;
            }
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    let order = shop.orders.lock().await[order].clone();
    let (point, fault, effects) =
        (order.point, format!("{:?}", order.fault), order.effects.join(" "));
    let parked = if order.is_repaired { " (parked, then retried)" } else { "" };
    println!("{point:8} {fault:18} {state:10} {effects}{parked}");
    let is_shipped = effects.ends_with("+parcel");
    if !order.is_injected
        || order.effects != order.expected()
        || is_shipped != (state == JobState::Completed)
    {
        return Err(format!("expected the fault, and the effects {:?}", order.expected()).into());
    }
    Ok(())
}

struct Cluster {
    store: String,
    authority: DevAuthority,
    data: tempfile::TempDir,
}

impl Cluster {
    async fn start(&self, name: &str, others: &[Node]) -> Result<Node> {
        let seeds: Vec<_> = others.iter().map(Node::cluster_addr).collect();
        let builder = Node::builder().name(name).dev(&self.authority).join(seeds);
        let builder = builder.data_dir(self.data.path().join(name)).set("work.lease", "3s");
        let builder = match self.store.as_str() {
            "embedded" => builder,
            "replicated" => builder.raft_voters(VOTERS),
            url if url.contains("://") => {
                let file = self.data.path().join("postgres-url");
                std::fs::write(&file, url)?;
                let file = file.display().to_string();
                builder.set("work.store", "postgres").set("work.postgres_url_file", &file)
            }
            _ => return Err("pass embedded, replicated or a postgres:// URL".into()),
        };
        Ok(builder.start().await?)
    }
}
