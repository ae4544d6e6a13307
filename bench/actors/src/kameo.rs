//! The kameo baseline for local calls.
//!
//! Configuration: no default features (no tracing span per message), the bounded mailbox that
//! `spawn` gives, plain `ask` without timeouts.

use kameo::Actor;
use kameo::actor::{ActorRef, Spawn as _};
use kameo::message::{Context, Message};
use tokio::runtime::Runtime;

use crate::{Failure, serve};

struct Adder(u64);

impl Actor for Adder {
    type Args = Self;
    type Error = kameo::error::Infallible;

    async fn on_start(adder: Self, _: ActorRef<Self>) -> Result<Self, Self::Error> {
        Ok(adder)
    }
}

/// Adds to the sum and replies with the new sum.
struct Add(u64);

impl Message<Add> for Adder {
    type Reply = u64;

    async fn handle(&mut self, Add(amount): Add, _: &mut Context<Self, u64>) -> u64 {
        self.0 += amount;
        self.0
    }
}

async fn ask(adder: &ActorRef<Adder>, amount: u64) -> u64 {
    adder.ask(Add(amount)).await.expect("the adder answers every call")
}

/// Makes sequential calls from one task.
pub(crate) fn call(runtime: &Runtime) -> Result<(), Failure> {
    let adder = runtime.block_on(async { Adder::spawn(Adder(0)) });
    serve(runtime, |calls| {
        let adder = adder.clone();
        async move {
            let before = ask(&adder, 0).await;
            for _ in 0..calls {
                ask(&adder, 1).await;
            }
            Ok(ask(&adder, 0).await - before)
        }
    })
}
