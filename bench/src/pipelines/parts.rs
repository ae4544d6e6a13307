//! What the roles share: a node, a source that counts, and a sink that discards.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use purlin::pipelines::{
    Acks, Batch, Batching, BoxFuture, CHUNK_MESSAGES, Delivery, Description, Failure, Feed,
    Message, Numbering, PROGRESS_EVERY, PipelineHandle, Progress, Sink, Source, Verdict,
};
use purlin::{DevAuthority, Node};

use crate::failure::Fallible;
use crate::peers::brokers::Stopwatch;
use crate::worker::Worker;

pub(super) const GRACE: Duration = Duration::from_secs(10);

pub(super) async fn start(folder: &str) -> Fallible<Node> {
    let builder = Node::builder().name("n1").dev(&DevAuthority::in_dir(folder)?);
    Ok(builder.data_dir(format!("{folder}/n1.data")).start().await?)
}

/// Answers each request `LOAD MESSAGES` with two numbers. `run` also gets a new name.
pub(super) fn serve(
    worker: &Worker,
    mut run: impl FnMut(&str, &str, u64) -> Fallible<[f64; 2]>,
) -> Fallible<()> {
    worker.ready("n1");
    for (round, request) in std::iter::from_fn(|| worker.next_request()).enumerate() {
        let (load, messages) = request.split_once(' ').unwrap_or_default();
        worker.answer(&format!("{:?}", run(load, &format!("round{round}"), messages.parse()?)?));
    }
    Ok(())
}

/// Stops `pipeline`, and checks that its ledger has `messages`.
pub(super) async fn stop_and_audit(pipeline: &PipelineHandle, messages: u64) -> Fallible<()> {
    pipeline.stop(GRACE).await;
    let audit = pipeline.audit(None).await?;
    if audit.counts.done != messages || audit.verdict == Verdict::Holes {
        return Err(format!("the audit lacks some of {messages} messages: {audit:?}").into());
    }
    Ok(())
}

/// A log of `messages` with the same payload, and with each of `keys` in turn.
#[derive(Debug)]
pub(super) struct Counter {
    pub(super) messages: u64,
    pub(super) payload: Bytes,
    pub(super) keys: &'static [[u8; 1]],
}

impl Source for Counter {
    fn describe(&self) -> Description {
        Description::new("counter", "numbers", "nothing")
    }

    fn run(&self, feed: Feed, mut acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let partition = feed.assign("numbers", Numbering::Log).await?;
            partition.progress(Progress::new().floor(0));
            let mut keys = self.keys.iter().cycle();
            let mut delivery = |position| {
                let message = Message::new(self.payload.clone());
                let message = keys.next().iter().fold(message, |it, key| it.with_key(&key[..]));
                Delivery::new(message, position)
            };
            let deliver = async {
                for first in (0..self.messages).step_by(CHUNK_MESSAGES) {
                    let end = self.messages.min(first + CHUNK_MESSAGES as u64);
                    partition.deliver((first..end).map(&mut delivery).collect()).await;
                }
                while !partition.is_revoked() {
                    partition.progress(Progress::new());
                    tokio::time::sleep(PROGRESS_EVERY).await;
                }
            };
            tokio::select! {
                () = acks.closed() => {}
                () = deliver => {}
            }
            Ok(())
        })
    }
}

/// Counts what another sink has accepted.
#[derive(Debug)]
pub(super) struct Timed<S>(pub(super) S, pub(super) Arc<Stopwatch>);

impl<S: Sink> Sink for Timed<S> {
    fn describe(&self) -> Description {
        self.0.describe()
    }

    fn batching(&self) -> Batching {
        self.0.batching()
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let messages = batch.len();
            self.0.write(batch).await.map(|()| self.1.add(messages))
        })
    }
}

/// Discards each batch after this time.
#[derive(Debug, Default)]
pub(super) struct Discard(pub(super) Duration);

impl Sink for Discard {
    fn describe(&self) -> Description {
        Description::new("discard", "nothing", "nothing")
    }

    fn write(&self, _: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async {
            if !self.0.is_zero() {
                tokio::time::sleep(self.0).await;
            }
            Ok(())
        })
    }
}
