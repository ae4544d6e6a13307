//! The ractor_cluster baseline for remote casts: a sender and a counting actor in two processes.
//!
//! Configuration: plain TCP without TLS, which is its default and its fastest mode (Purlin has TLS
//! on), and no span propagation. The sender finds the counter through a process group, as ractor's
//! documentation shows. The queues are unbounded, so the sender never waits. The round ends when
//! the counter has counted the last message.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use ractor_cluster::{NodeServer, NodeServerMessage, RactorClusterMessage, client_connect};
use tokio::runtime::Runtime;

use crate::{Failure, serve};

const COOKIE: &str = "purlin-bench";
const GROUP: &str = "counters";
const PAYLOAD: [u8; 16] = [7; 16];

#[derive(RactorClusterMessage)]
enum Message {
    /// A message to count.
    Count(Vec<u8>),
    /// Requests the number of messages counted.
    #[rpc]
    Total(RpcReplyPort<u64>),
}

struct Counter;

impl Actor for Counter {
    type Msg = Message;
    type State = u64;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<Message>,
        (): (),
    ) -> Result<u64, ActorProcessingErr> {
        ractor::pg::join(GROUP.to_owned(), vec![myself.get_cell()]);
        Ok(0)
    }

    async fn handle(
        &self,
        _: ActorRef<Message>,
        message: Message,
        count: &mut u64,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            Message::Count(payload) => *count += u64::from(payload.len() == PAYLOAD.len()),
            Message::Total(reply) => reply.send(*count)?,
        }
        Ok(())
    }
}

async fn node_server(port: u16, name: &str) -> Result<ActorRef<NodeServerMessage>, Failure> {
    let server = NodeServer::new(
        port,
        COOKIE.to_owned(),
        name.to_owned(),
        "127.0.0.1".to_owned(),
        None,
        None,
    )
    .with_listen_addr(IpAddr::V4(Ipv4Addr::LOCALHOST));
    Ok(Actor::spawn(None, server, ()).await?.0)
}

/// The receiving node.
pub(crate) fn counter(runtime: &Runtime, port: u16) -> Result<(), Failure> {
    let _server = runtime.block_on(node_server(port, "counter"))?;
    let _counter = runtime.block_on(Actor::spawn(None, Counter, ()))?;
    println!("ready ");
    std::io::stdin().lines().for_each(drop);
    Ok(())
}

/// The sending node.
pub(crate) fn caster(runtime: &Runtime, port: u16) -> Result<(), Failure> {
    let server = runtime.block_on(node_server(0, "caster"))?;
    runtime.block_on(client_connect(&server, ("127.0.0.1", port)))?;
    let counter = runtime.block_on(find_counter())?;
    serve(runtime, |casts| {
        let counter = counter.clone();
        async move {
            let before = total(&counter).await?;
            for _ in 0..casts {
                counter.cast(Message::Count(PAYLOAD.to_vec()))?;
            }
            Ok(total(&counter).await? - before)
        }
    })
}

/// Waits for the remote counter to appear in its process group, which happens some time after
/// connecting.
async fn find_counter() -> Result<ActorRef<Message>, Failure> {
    for _ in 0..1_000 {
        if let Some(cell) = ractor::pg::get_members(&GROUP.to_owned()).into_iter().next() {
            return Ok(cell.into());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Err("the remote actor did not appear in its group within 10 s".into())
}

async fn total(counter: &ActorRef<Message>) -> Result<u64, Failure> {
    counter.call(Message::Total, None).await?.success_or("the counter did not answer".into())
}
