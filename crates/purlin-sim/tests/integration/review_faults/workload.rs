//! Faults of the application.

use std::{future::pending, io};

use purlin::{
    Node,
    guard::{Breaker, Policy, Retry},
    net::Method,
    process::{ChildSpec, MailboxLimits, SpawnOptions, Strategy, SupervisorSpec},
    pubsub::SubscribeOptions,
    supervisor::{ChildOptions, Kind, KindError, StartContext},
};
use purlin_sim::{World, ms, secs};
use tokio::time::sleep;

use super::{cluster, cluster_with, fault, on_n1};

struct Worker;

#[purlin::server(kind = "review.Worker")]
impl Worker {
    #[init]
    fn new() -> Self {
        Self
    }

    #[call]
    fn divide(&self, divisor: u32) -> u32 {
        100 / divisor
    }

    #[cast]
    async fn block(&self) {
        pending::<()>().await;
    }
}

impl Kind for Worker {
    const NAME: &'static str = "worker";
    type Server = Self;
    type Args = ();
    type State = ();

    fn args(&self, (): (), _: StartContext<()>) -> Result<(), KindError> {
        Ok(())
    }
}

async fn spawn(node: &Node, options: SpawnOptions) -> WorkerHandle {
    node.processes().spawn::<Worker>((), options).await.unwrap().into()
}

/// Like [`fault`], for application code on n1. Its result is kept until the fault is reported.
fn mistake<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    world: &mut World,
    id: &str,
    evidence: &str,
    act: impl FnOnce(Node) -> F,
) {
    let mut kept = None;
    fault(world, id, evidence, |world| kept = Some(on_n1(world, act)));
    world.at("n1", |_| drop(kept));
}

#[test]
fn each_overloaded_process_or_queue_is_named() {
    let world = &mut cluster_with(2, |node| node.set("limits.processes_max", "100"));
    mistake(world, "BLAST-003", "n1: cache handled", async |node| {
        let cache = spawn(&node, SpawnOptions::named("cache")).await;
        for _ in 0..10_000 {
            cache.divide(1).await.unwrap();
        }
        cache
    });
    mistake(world, "QUEUE-002", "n1: the mailbox of mailer", async |node| {
        let limits = MailboxLimits { messages_max: 10, ..MailboxLimits::default() };
        let mailer = spawn(&node, SpawnOptions::named("mailer").mailbox(limits)).await;
        for _ in 0..10 {
            mailer.block().await.unwrap();
        }
        mailer
    });
    mistake(world, "QUEUE-004", "a subscriber of news", async |node| {
        let options = SubscribeOptions::default().messages_max(4);
        let unread = node.pubsub().subscribe_with("news", options).unwrap();
        (0..10).for_each(|_| _ = node.pubsub().publish("news", "text").unwrap());
        unread
    });
    mistake(world, "LIMIT-001", "n1: limits.processes_max", async |node| {
        let mut leaked = Vec::new();
        for _ in 0..85 {
            leaked.push(spawn(&node, SpawnOptions::default()).await);
        }
        leaked
    });
}

#[test]
fn each_fault_of_supervision_is_named() {
    let world = &mut cluster(2, 0);
    mistake(world, "FENCE-001", "singleton billing", async |node| {
        node.singleton("billing").unwrap().run(|_| pending::<io::Result<()>>()).await.unwrap();
    });
    mistake(world, "FENCE-002", "policy for rooms", async |node| {
        let rooms = node.supervisor("rooms").unwrap();
        rooms.register_kind(Worker).unwrap();
        rooms.start_child::<Worker>("lobby", &(), ChildOptions::default()).await.unwrap();
    });
    mistake(world, "CHILD-001", "rooms/lobby", async |node| {
        let lobby = node.supervisor("rooms").unwrap().child::<Worker>("lobby");
        for _ in 0..6 {
            WorkerHandle::from(lobby.address()).divide(0).await.unwrap_err();
            sleep(secs(1)).await;
        }
    });
    mistake(world, "CHILD-002", "parser has restarted 3 times", async |node| {
        let child = ChildSpec::remote_server::<Worker>("parser", || ());
        let child = child.options(SpawnOptions::named("parser"));
        let spec = SupervisorSpec::new(Strategy::OneForOne).child(child);
        let supervisor = node.processes().supervise(spec).await.unwrap();
        for _ in 0..3 {
            let parser = node.processes().whereis::<Worker>("parser").unwrap();
            WorkerHandle::from(parser).divide(0).await.unwrap_err();
            sleep(secs(1)).await;
        }
        supervisor
    });
}

#[test]
fn each_fault_of_calls_is_named() {
    const SEARCH: Method<(), ()> = Method::new("search");
    let world = &mut cluster(2, 0);
    let unbounded = Policy::new().retry(Retry::attempts(4).backoff(ms(1), ms(1))).without_budget();
    for (id, name, policy) in [
        ("RETRY-001", "prices", unbounded),
        ("RETRY-002", "payments", Policy::new().breaker(Breaker::default())),
    ] {
        mistake(world, id, name, async move |node| {
            let guard = node.processes().guards().register(name, policy).unwrap().idempotent();
            for _ in 0..30 {
                guard.call(|| async { Err::<(), _>(io::Error::other("down")) }).await.unwrap_err();
            }
            guard
        });
    }
    world.at("n2", |node| node.rpc().serve(SEARCH, |_, ()| pending()).unwrap());
    mistake(world, "TIMEOUT-005", "n1: 60 of", async |node| {
        for _ in 0..60 {
            node.rpc().call(&"n2".parse().unwrap(), SEARCH, &(), ms(10)).await.unwrap_err();
        }
    });
}
