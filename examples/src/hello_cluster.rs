//! Three nodes in one program form a cluster, call each other and leave.
//!
//! `cargo run -p examples --bin hello_cluster`

use std::{
    error::Error,
    io::{Write as _, stdout},
    time::Duration,
};

use purlin::{
    cluster::{Member, State},
    net::Method,
    prelude::*,
};

/// The method definition that caller and handler share: its name, request type and reply type.
const GREET: Method<String, String> = Method::new("example.greet");

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut out = stdout();

    // Certificates and keys for the nodes of this program; in production they come from files.
    let authority = DevAuthority::new()?;
    let n1 = Node::builder().name("n1").dev(&authority).start().await?;
    let n2 = Node::builder().name("n2").dev(&authority).join([n1.cluster_addr()]).start().await?;
    // One seed is enough: n3 discovers n1 through n2.
    let n3 = Node::builder().name("n3").dev(&authority).join([n2.cluster_addr()]).start().await?;

    let within = Duration::from_secs(60);
    for node in [&n1, &n2, &n3] {
        let view = node.cluster().wait_for_members(3, within).await?;
        let names: Vec<_> = view.alive().map(|member| member.name().as_str()).collect();
        writeln!(out, "{} sees {}", node.id().name, names.join(", "))?;
    }

    // RPC: n3 serves a method, and n1 calls it.
    n3.rpc().serve(GREET, |call, name: String| async move {
        Ok(format!("hello {name}, from n3 to {}", call.from.name))
    })?;
    writeln!(out, "{}", n1.rpc().call(&n3.id().name, GREET, &"world".to_owned(), within).await?)?;

    // Pub/sub: n2 subscribes to a topic pattern, and n1 publishes.
    let mut news = n2.pubsub().subscribe("news/**")?;
    if !news.propagated(within).await {
        return Err("the subscription did not reach every node".into());
    }
    n1.pubsub().publish("news/today", "three nodes make a cluster")?;
    let delivery = news.recv().await.ok_or("the subscription was closed")?;
    let text = String::from_utf8_lossy(delivery.payload());
    writeln!(out, "n2 received on {}: {text}", delivery.topic())?;

    // Other members see a drained node as left, not as down.
    n3.drain(None).await;
    let mut views = n1.cluster().watch();
    let stopped = async {
        let mut view = views.view();
        let has_stopped = |n3: &Member| matches!(n3.state, State::Left | State::Down);
        while !view.get(&n3.id().name).is_none_or(has_stopped) {
            view = views.changed().await;
        }
        view
    };
    let view = tokio::time::timeout(within, stopped).await?;
    let left = view.get(&n3.id().name).ok_or("n3 is missing from the member list")?;
    writeln!(out, "state of n3: {}", left.state)?;
    n2.shutdown().await;
    n1.shutdown().await;
    Ok(())
}
