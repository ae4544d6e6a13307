//! A bank on the event store: an aggregate, a projection and a process manager.
//!
//! ```sh
//! cargo run -p examples --bin bank
//! cargo run -p examples --bin bank --features postgres -- postgres://localhost/scratch
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its results")]

mod account;
mod balances;
mod transfer;

use std::{error::Error, time::Duration};

use purlin::{
    events::{NewEvent, Query},
    prelude::*,
};

use crate::{
    account::AccountHandle,
    balances::Balances,
    transfer::{Transfer, TransferRequested, TransferRuns},
};

const WITHIN: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (authority, data) = (DevAuthority::new()?, tempfile::tempdir()?);
    let mut builder = Node::builder().name("n1").dev(&authority).data_dir(data.path().join("n1"));
    if let Some(url) = std::env::args().nth(1) {
        let file = data.path().join("postgres-url");
        std::fs::write(&file, url)?;
        builder = builder.set("events.postgres_url_file", file.display().to_string());
    } else {
        builder = builder.raft_voters(["n1"]);
    }
    let node = builder.start().await?;
    tokio::time::timeout(WITHIN, Box::pin(run(&node))).await??;
    node.shutdown().await;
    Ok(())
}

async fn run(node: &Node) -> Result<(), Box<dyn Error>> {
    let scope = node.event_store().scope("bank")?;
    scope.project(Balances).await?;
    let transfers =
        TransferRuns::serve(node.workflows(), Transfer { scope: scope.clone() }).await?;
    transfer::manager(transfers.clone()).run(&scope, node.workflows()).await?;

    let (ada, bob) = (AccountHandle::of(&scope, "ada"), AccountHandle::of(&scope, "bob"));
    ada.open("Ada".into()).await?;
    bob.open("Bob".into()).await?;
    ada.deposit(1_000).await?;
    if let Err(why) = bob.withdraw(1).await {
        println!("Bob cannot withdraw: {why}");
    }

    for to in ["bob", "nobody"] {
        let request = TransferRequested { from: "ada".into(), to: to.into(), cents: 300 };
        let key = scope.append(NewEvent::of(&request)).await?.last.to_string();
        let state = loop {
            if let Ok(workflow) = transfers.find(&key).await
                && let state = workflow.status().await?.state
                && state.is_ended()
            {
                break state;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        println!("the transfer to {to} is {state}");
    }

    ada.withdraw(50).seen_by::<Balances>().seen_within(WITHIN).await?;
    for (account, cents) in scope.read_model::<Balances>().list::<i64>("", None, 100).await? {
        println!("{account} has {cents} cents");
    }
    let history = scope.read(Query::stream("account-ada")).await?.events;
    println!("Ada's history: {:?}", history.iter().map(|it| it.kind()).collect::<Vec<_>>());
    println!("at version 2 she had {} cents", ada.load_at(2).await?.state.cents);
    Ok(())
}
