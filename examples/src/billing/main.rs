//! Two pipelines: from RabbitMQ to events, and from these events to a table.
//!
//! ```sh
//! cargo run -p examples --bin billing --features rabbitmq
//! ```
//!
//! It starts a temporary broker, so it needs the package `rabbitmq-server`.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

mod stages;

use std::{error::Error, time::Duration};

use purlin::{
    pipelines::{
        Audit, Batch, Connection, Message, PipelineHandle, RabbitMqQueue, RabbitMqSink, Sink as _,
    },
    prelude::*,
};
use purlin_testkit::TestServer;

use crate::stages::{Billing, Invoice, Invoices};

const ORDERS: [&str; 5] = [
    r#"{"id": 1, "customer": "ada", "packets": 2}"#,
    r#"{"id": 2, "customer": "bob", "packets": 0}"#,
    r#"{"id": 3, "customer": "bob", "packets": 4000000000}"#,
    r#"{"id": 4, "customer": "bob", "packets": 1}"#,
    r#"{"id": 5, "customer": "ada", "packets": 3}"#,
];

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (server, data) = (TestServer::rabbitmq("").await, tempfile::tempdir()?);
    std::fs::write(data.path().join("url"), server.url("amqp"))?;
    let broker = Connection::url_file(data.path().join("url"));
    let builder = Node::builder().name("n1").dev(&DevAuthority::new()?);
    let node = builder.data_dir(data.path().join("n1")).raft_voters(["n1"]).start().await?;
    tokio::time::timeout(Duration::from_secs(120), Box::pin(run(&node, broker))).await??;
    node.shutdown().await;
    Ok(())
}

async fn run(node: &Node, broker: Connection) -> Result<(), Box<dyn Error>> {
    let producer = RabbitMqSink::new("orders", broker.clone()).declare(RabbitMqQueue::Quorum);
    let numbered = |(number, order): (u32, &'static str)| {
        Message::new(order).with_header("sequence", number.to_string())
    };
    let orders = Batch::new("shop/orders", (1..).zip(ORDERS).map(numbered).collect());
    producer.write(orders).await.map_err(|why| why.to_string())?;

    let (scope, tables) = (node.event_store().scope("billing")?, node.tables().clone());
    let table = tables.open::<Invoice>().await?;
    let billing = node.pipelines().start(Billing { broker, scope: scope.clone() })?;
    let invoices = node.pipelines().start(Invoices { scope, tables })?;

    for (pipeline, count) in [(&billing, 5), (&invoices, 3)] {
        let Audit { name, verdict, counts, .. } = audit_of(pipeline, count).await;
        let (done, filtered, dead) = (counts.done, counts.filtered, counts.dead);
        println!("{name}: {done} done, {filtered} filtered, {dead} dead: {verdict:?}");
    }
    for letter in billing.dead_letters(None, 10).await?.letters {
        println!("dead letter of {}: {}", letter.step, letter.error);
    }
    for Invoice { order, customer, cents } in table.query().all().await? {
        println!("order {order}: {customer} pays {cents} cents");
    }
    Ok(())
}

/// Waits until the ledger has `count` settled messages.
async fn audit_of(pipeline: &PipelineHandle, count: u64) -> Audit {
    loop {
        match pipeline.audit(None).await {
            Ok(it) if it.counts.done + it.counts.filtered + it.counts.dead == count => return it,
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}
