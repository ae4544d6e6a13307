//! A Rust service in an Elixir cluster. It reads `purlin.toml`, which needs a section `[beam]`.
//!
//! `cargo run -p examples --bin elixir_service`

use std::{collections::BTreeMap, error::Error};

use purlin::{Config, prelude::*};

struct Stock {
    items: BTreeMap<String, u32>,
}

#[purlin::server]
impl Stock {
    #[init]
    fn new() -> Self {
        Self { items: BTreeMap::from([("tea".to_owned(), 10)]) }
    }

    /// `GenServer.call(stock, {:reserve, "tea", 2})` returns `{:ok, 8}`.
    #[call]
    fn reserve(&mut self, sku: String, count: u32) -> Result<u32, String> {
        let left = self.items.get_mut(&sku).ok_or("unknown item")?;
        *left = left.checked_sub(count).ok_or("out of stock")?;
        Ok(*left)
    }

    /// `GenServer.call(stock, :items)` returns `%{"tea" => 8}`.
    #[call]
    fn items(&self) -> BTreeMap<String, u32> {
        self.items.clone()
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let config = Config::load("purlin.toml")?;
    let node = Node::builder().config(&config).dev(&DevAuthority::new()?).start().await?;
    let stock = StockHandle::spawn(node.processes()).await?;
    node.beam().export("Shop.Stock", stock.address())?;
    tokio::signal::ctrl_c().await?;
    node.shutdown().await;
    Ok(())
}
