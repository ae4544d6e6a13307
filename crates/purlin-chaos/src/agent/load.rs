//! The faults that generate work: poison messages and a thundering herd.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use purlin_process::{
    CallError, ChildSpec, ExitReason, Handle, Intensity, Message, Server, SpawnOptions, Strategy,
    SupervisorSpec,
};
use tokio::time::sleep;

use super::context::{Context, SharedTally};

/// The time between two waves of a herd, and between two deliveries of a poison message.
const REPEAT_EVERY: Duration = Duration::from_secs(1);
const CONSUMER: &str = "purlin.chaos.consumer";

/// Starts `clients` writes of one key at the same moment, again and again.
pub(super) async fn herd(
    context: Arc<Context>,
    clients: u64,
    within: Duration,
    tally: SharedTally,
) {
    loop {
        let next_wave = sleep(REPEAT_EVERY);
        join_all((0..clients).map(|_| context.measure(&tally, within, context.node.host.write())))
            .await;
        next_wave.await;
    }
}

/// Publishes `payload` to the application's subscribers, again and again.
pub(super) async fn publish(
    context: Arc<Context>,
    topic: String,
    payload: String,
    tally: SharedTally,
) {
    loop {
        let receivers = context.node.host.publish(&topic, &payload);
        tally.lock().done += u64::from(receivers > 0);
        sleep(REPEAT_EVERY).await;
    }
}

/// Alternates poison and valid messages to a supervised consumer. Counts crashes as failed and valid
/// messages as done. Stops the supervisor when the agent drops `tally`.
pub(super) async fn poison(context: Arc<Context>, tally: SharedTally) {
    let (processes, counts) = (context.node.processes.clone(), Arc::downgrade(&tally));
    drop((context, tally));
    let child =
        ChildSpec::server::<Consumer>("consumer", || ()).options(SpawnOptions::named(CONSUMER));
    let intensity = Intensity { restarts_max: 3, within: REPEAT_EVERY };
    let spec = SupervisorSpec::new(Strategy::OneForOne).intensity(intensity).child(child);
    let supervisor = match processes.supervise(spec).await {
        Ok(supervisor) => supervisor,
        Err(error) => return tracing::warn!(%error, "cannot start the consumer of poison messages"),
    };
    let mut is_poison = true;
    while let Some(tally) = counts.upgrade() {
        if let Some(consumer) = processes.whereis::<Consumer>(CONSUMER) {
            match consumer.call(Job { is_poison }).await {
                Ok(()) => tally.lock().done += 1,
                Err(CallError::ExitedDuring(_)) => tally.lock().failed += 1,
                Err(error) => tracing::debug!(%error, "the consumer did not receive a message"),
            }
        }
        is_poison = !is_poison;
        sleep(REPEAT_EVERY / 2).await;
    }
    supervisor.shutdown().await;
}

struct Consumer;

struct Job {
    is_poison: bool,
}

impl Message for Job {
    type Reply = ();
    const NAME: &'static str = "ChaosConsumer.job";
}

impl Server for Consumer {
    const KIND: &'static str = "ChaosConsumer";
    type Args = ();

    async fn init((): (), _: &mut purlin_process::Context<Self>) -> Result<Self, ExitReason> {
        Ok(Self)
    }
}

impl Handle<Job> for Consumer {
    async fn handle(&mut self, job: Job, _: &mut purlin_process::Context<Self>) {
        // With `panic = "abort"` a panic would end the whole node, so the fault has no effect there.
        if job.is_poison && cfg!(panic = "unwind") {
            // Unlike `panic!`, this skips the application's panic hook and its crash reports.
            std::panic::resume_unwind(Box::new("poison message from a chaos experiment"));
        }
    }
}
