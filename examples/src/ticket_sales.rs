//! Three voters sell a seat exactly once, and write a report under a fenced lock.
//!
//! `cargo run -p examples --bin ticket_sales`
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::{error::Error, time::Duration};

use purlin::{
    prelude::*,
    services::{kv::KvError, lock::LockOptions},
};

const VOTERS: [&str; 3] = ["n1", "n2", "n3"];
const NO_VOTERS: &str = "the node was started without voters";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (authority, data) = (DevAuthority::new()?, tempfile::tempdir()?);
    let mut nodes: Vec<Node> = Vec::new();
    for name in VOTERS {
        let seeds: Vec<_> = nodes.iter().map(Node::cluster_addr).collect();
        let builder = Node::builder().name(name).dev(&authority).join(seeds);
        nodes.push(builder.data_dir(data.path().join(name)).raft_voters(VOTERS).start().await?);
    }
    // An empty read waits for the first election.
    let group = nodes[0].coordination().ok_or(NO_VOTERS)?;
    group.linearizable(Duration::from_secs(60), |_| ()).await?;

    // Version 0 means that the key must not exist, so only one buyer succeeds.
    for (node, buyer) in nodes.iter().zip(["ada", "bob"]) {
        match node.kv().ok_or(NO_VOTERS)?.put_if("seats/14c", buyer, 0).await {
            Ok(_) => println!("{buyer} bought seat 14c"),
            Err(KvError::Conflict { .. }) => println!("{buyer} is too late"),
            Err(error) => return Err(error.into()),
        }
    }

    // The write is refused if the lock has passed to another holder in the meantime.
    let locks = nodes[2].locks().ok_or(NO_VOTERS)?;
    let guard = locks.lock("report", LockOptions::default()).await?;
    guard.fenced_write("report/sold", "1").await?;
    println!("wrote the report with fencing token {}", guard.token());
    drop(guard);

    for node in nodes {
        node.shutdown().await;
    }
    Ok(())
}
