//! A log with several parts and a sink, outside the hosts, and the pipeline between them.
//!
//! A payload that begins with `skip` is filtered. One that begins with `bad` is rejected.

use std::{convert::Infallible, sync::Arc};

use parking_lot::{Mutex, MutexGuard};
use purlin::pipelines::{
    Acks, BoxFuture, Delivery, Description, Failure, Feed, Message, Numbering, Partition, Pipeline,
    Placement, Progress, Route, Source,
};
use tokio::time::sleep;

use crate::ms;

pub(super) const NAME: &str = "orders";

/// The name of each part is its index.
#[derive(Clone)]
pub(super) struct Broker(Arc<Mutex<State>>);

#[derive(Default)]
pub(super) struct State {
    pub(super) parts: Vec<Part>,
    pub(super) numbering: Numbering,
    /// What the sink has accepted, in order.
    pub(super) written: Vec<Message>,
    /// Whether the step accepts the messages that begin with `bad`.
    pub(super) is_repaired: bool,
    pub(super) is_sink_down: bool,
    pub(super) is_source_down: bool,
    pub(super) is_silent: bool,
}

#[derive(Default, Clone)]
pub(super) struct Part {
    pub(super) messages: Vec<Message>,
    /// The messages before this position are deleted.
    pub(super) oldest: usize,
    /// The messages before this position are acknowledged.
    pub(super) acknowledged: usize,
}

pub(super) fn is_marked(message: &Message, mark: &str) -> bool {
    message.payload().starts_with(mark.as_bytes())
}

pub(super) fn index(position: u64) -> usize {
    usize::try_from(position).expect("a position is an index")
}

impl Broker {
    pub(super) fn new(parts: usize) -> Self {
        let (parts, numbering) = (vec![Part::default(); parts], Numbering::Log);
        Self(Arc::new(Mutex::new(State { parts, numbering, ..State::default() })))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(super) fn pipeline(&self) -> Pipeline {
        let (step, sink) = (self.clone(), self.clone());
        let check = move |message: Message| {
            std::future::ready(match is_marked(&message, "bad") && !step.state().is_repaired {
                true => Err(Failure::rejected("the order is bad")),
                false => Ok(message),
            })
        };
        let write = move |batch: Vec<Message>| {
            let sink = sink.clone();
            async move {
                sleep(ms(20)).await;
                let mut state = sink.state();
                if state.is_sink_down {
                    return Err(Failure::unavailable("the sink is down"));
                }
                state.written.extend(batch);
                Ok(())
            }
        };
        Pipeline::read::<Message>(NAME, self.clone())
            .filter("wanted", |message| !is_marked(message, "skip"))
            .each("check", check)
            .routes([Route::batch("store", write).size(4).within(ms(100))])
    }

    async fn deliver(&self, at: usize, partition: &Partition) -> Infallible {
        let is_log = self.state().numbering == Numbering::Log;
        let mut next = match is_log {
            true => partition.resume().map_or(0, index),
            false => self.state().parts[at].acknowledged,
        };
        partition.progress(Progress::new().floor(next as u64));
        loop {
            let mut deliveries = Vec::new();
            if let Some(Part { messages, oldest, .. }) = self.read(at) {
                if next < oldest {
                    partition.lost(next as u64..oldest as u64, "retention has deleted them");
                }
                let end = messages.len();
                for (position, message) in (0..).zip(messages).skip(next.max(oldest)) {
                    // Without numbering, all messages have the same position.
                    let delivery = Delivery::new(message, if is_log { position } else { 0 });
                    deliveries.push(delivery.receipt(position));
                }
                next = end;
                partition.progress(Progress::new().end(end as u64));
            }
            if !deliveries.is_empty() {
                partition.deliver(deliveries).await;
            }
            sleep(ms(200)).await;
        }
    }

    fn read(&self, at: usize) -> Option<Part> {
        let state = self.state();
        (!state.is_silent).then(|| state.parts[at].clone())
    }

    async fn acknowledge(&self, at: usize, mut acks: Acks) {
        while let Some(ack) = acks.next().await {
            let next = index(ack.receipts.last().map_or(ack.next, |last| last + 1));
            let part = &mut self.state().parts[at];
            part.acknowledged = part.acknowledged.max(next);
        }
    }
}

impl Source for Broker {
    fn describe(&self) -> Description {
        Description::new("simulated", "log", "the position is in the ledger")
    }

    fn placement(&self) -> Placement {
        Placement::Leased((0..self.state().parts.len()).map(|at| at.to_string()).collect())
    }

    fn run(&self, feed: Feed, acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            if self.state().is_source_down {
                return Err(Failure::unavailable("the broker is down"));
            }
            let (part, numbering) = (feed.part().ok_or("no part")?, self.state().numbering);
            let (at, partition) = (part.parse()?, feed.assign(part, numbering).await?);
            tokio::select! {
                biased;
                () = self.acknowledge(at, acks) => Ok(()),
                never = self.deliver(at, &partition) => match never {},
            }
        })
    }
}
