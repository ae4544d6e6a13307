//! A supervisor restarts a failed process, on one node without a network.
//!
//! `cargo run -p examples --bin supervised_worker`
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::{error::Error, time::Duration};

use purlin::{
    prelude::*,
    process::{ChildSpec, Strategy, SupervisorSpec},
};

struct Stock {
    items: u32,
}

// Generates `StockHandle`, with an async method for each `#[call]` and `#[cast]`.
#[purlin::server]
impl Stock {
    #[init]
    fn new(items: u32) -> Self {
        Self { items }
    }

    /// Removes `count` items and returns the remainder. Panics if there are too few.
    #[call]
    fn take(&mut self, count: u32) -> u32 {
        assert!(count <= self.items, "out of stock");
        self.items -= count;
        self.items
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let node = LocalNode::builder().name("shop").start().await?;
    let child = ChildSpec::remote_server::<Stock>("stock", || 10);
    let child = child.options(SpawnOptions::named("stock"));
    let spec = SupervisorSpec::new(Strategy::OneForOne).child(child);
    let supervisor = node.processes().supervise(spec).await?;

    let find = || node.processes().whereis::<Stock>("stock").map(StockHandle::from);
    let stock = find().ok_or("the process is not running")?;
    println!("{} items left", stock.take(3).await?);

    if let Err(error) = stock.take(99).await {
        println!("the call failed with outcome {:?}", error.outcome());
    }

    // A handle refers to one process, so look up the name again after a restart.
    loop {
        if let Some(stock) = find()
            && let Ok(items) = stock.take(0).await
        {
            println!("restarted with {items} items");
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    supervisor.shutdown().await;
    node.shutdown(Duration::from_secs(5)).await;
    Ok(())
}
