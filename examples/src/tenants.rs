//! Keeps the orders of many tenants in a sharded store, on three nodes in one process.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::time::Duration;

use purlin::{
    coordination::machine::{Operation, Txn},
    prelude::*,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (authority, data) = (DevAuthority::new()?, tempfile::tempdir()?);
    let (names, mut nodes) = (["n1", "n2", "n3"], Vec::<Node>::new());
    for name in names {
        let node = Node::builder().name(name).dev(&authority).raft_voters(names);
        let node = node.data_dir(data.path().join(name));
        nodes.push(node.join(nodes.first().map(Node::cluster_addr)).start().await?);
    }

    // Every node may call this at its start. Only the first call creates the store.
    let orders = nodes[0].shards().create("orders", 4).await?;
    let page = orders.scan("", None, 100).await?;
    let mut changes = orders.watch("", Some(&page.cursor)).await?;

    // Both keys have the tag {acme}, so they are in one shard and change together.
    let put = |key: &str, value: &'static str| Operation::Put {
        key: key.to_owned(),
        value: value.into(),
        ttl_ms: None,
        lease: None,
    };
    let then = vec![put("{acme}/order/7", "paid"), put("{acme}/last-order", "7")];
    orders.txn(Txn { then, ..Txn::default() }).await?;
    println!("changed: {}", changes.next().await?.key);

    let elsewhere = nodes[2].shards().open("orders").await?.within(Duration::from_secs(5));
    let entry = elsewhere.get("{acme}/order/7").await?.entry.ok_or("the order is missing")?;
    println!("n3 reads: {}", String::from_utf8_lossy(&entry.value));

    for node in nodes {
        node.shutdown().await;
    }
    Ok(())
}
