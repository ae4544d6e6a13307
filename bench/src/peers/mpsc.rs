//! The lower bound for a local call: a bare tokio task that reads a bare tokio channel.
//!
//! Configuration: a bounded channel with the capacity of Purlin's default mailbox. Purlin's
//! mailboxes are all bounded, so an unbounded channel would not give the same guarantee. Caller and
//! callee are spawned tasks on the same multi-threaded runtime. A caller that blocked the main
//! thread would pay for a thread wake-up per call.

use tokio::sync::{mpsc, oneshot};

use crate::failure::Failure;
use crate::worker::{Arguments, Worker, runtime};

/// The capacity of Purlin's default mailbox.
const CAPACITY: usize = 16_384;

enum Message {
    /// Adds to the sum and replies with the new sum.
    Call(u64, oneshot::Sender<u64>),
    /// Adds to the sum without a reply.
    Cast(u64),
}

/// Spawns a task that sums the amounts it receives.
fn spawn_adder() -> mpsc::Sender<Message> {
    let (mailbox, mut messages) = mpsc::channel(CAPACITY);
    tokio::spawn(async move {
        let mut sum: u64 = 0;
        while let Some(message) = messages.recv().await {
            match message {
                Message::Call(amount, reply) => {
                    sum += amount;
                    reply.send(sum).expect("every caller waits for its sum");
                }
                Message::Cast(amount) => sum += amount,
            }
        }
    });
    mailbox
}

async fn ask(mailbox: &mpsc::Sender<Message>, amount: u64) -> u64 {
    let (reply, answer) = oneshot::channel();
    mailbox
        .send(Message::Call(amount, reply))
        .await
        .expect("the adder lives as long as its mailbox");
    answer.await.expect("the adder answers every call")
}

/// Makes sequential calls from one task.
pub(crate) fn call(worker: &mut Worker, _: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let mailbox = runtime.block_on(async { spawn_adder() });
    worker.ready("");
    while let Some(calls) = worker.next_round() {
        let mailbox = mailbox.clone();
        let round = runtime.spawn(async move {
            let before = ask(&mailbox, 0).await;
            for _ in 0..calls {
                ask(&mailbox, 1).await;
            }
            ask(&mailbox, 0).await - before
        });
        worker.done(runtime.block_on(round).map_err(Failure::role("calling"))?);
    }
    Ok(())
}

/// Sends casts from one task. A final call for the sum ensures that all casts were handled.
pub(crate) fn cast(worker: &mut Worker, _: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let mailbox = runtime.block_on(async { spawn_adder() });
    worker.ready("");
    while let Some(casts) = worker.next_round() {
        let mailbox = mailbox.clone();
        let round = runtime.spawn(async move {
            let before = ask(&mailbox, 0).await;
            for _ in 0..casts {
                mailbox
                    .send(Message::Cast(1))
                    .await
                    .expect("the adder lives as long as its mailbox");
            }
            ask(&mailbox, 0).await - before
        });
        worker.done(runtime.block_on(round).map_err(Failure::role("casting"))?);
    }
    Ok(())
}
