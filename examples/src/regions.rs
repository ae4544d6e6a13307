//! Moves a tenant between three cells of one node each, in one process.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::{net::TcpListener, time::Duration};

use purlin::{
    cells::{CellsCapability, Export, Route},
    net::Method,
    prelude::*,
};

const GREET: Method<(), String> = Method::new("tenant.greet");

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (federation, data) = (DevAuthority::new()?, tempfile::tempdir()?);
    let (mut nodes, mut seeds) = (Vec::new(), Vec::new());
    for cell in ["eu", "us", "ap"] {
        let bind = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        seeds.push(bind.clone());
        let (tls, gossip) = federation.identity(&format!("{cell}--n1").parse()?)?;
        let node = Node::builder().name("n1").dev(&DevAuthority::new()?).raft_voters(["n1"]);
        let node = node.data_dir(data.path().join(cell)).set("cells.name", cell);
        let node = node.set("cells.gateways", "n1").set("cells.voters", "eu--n1,us--n1,ap--n1");
        let node = node.set("cells.bind", bind).set("cells.seeds", seeds.join(","));
        let node = node.capability(CellsCapability::with_identity(tls, gossip)).start().await?;
        node.cells().serve(GREET, move |caller, ()| async move {
            Ok(format!("served by {cell} for {}", caller.cell))
        })?;
        node.cells().export(Export::method(GREET.name())).await?;
        nodes.push(node);
    }
    let eu = nodes[0].cells().within(Duration::from_secs(30));
    while eu.status().await?.cells.len() < 3 {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    eu.set_home("acme", "eu").await?;
    eu.tenant("acme").put("plan", "gold").await?;

    eu.set_home("acme", "us").await?;
    let home = eu.settled("acme").await?;
    println!("acme is in {}, epoch {}", home.cell, home.epoch);
    if let Some(entry) = eu.tenant("acme").get("plan").await? {
        println!("eu reads: {}", String::from_utf8_lossy(&entry.value));
    }
    println!("{}", eu.call(Route::Home("acme".into()), GREET, &()).await?);
    Ok(())
}
