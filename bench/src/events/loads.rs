//! The workloads that run inside the measured node: batches, reads, subscribers and aggregates.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use purlin::events::{
    Aggregate, Event, EventError, EventType, Expected, NewEvent, Query, Scope, Subscription,
    limits::EVENTS_MAX,
};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::appender::{DATA, DATA_BYTES, KIND};
use crate::failure::Fallible;
use crate::worker::Timings;

/// The events in one append.
pub(super) const BATCH: u64 = 100;
const BATCH_CLIENTS: u64 = 8;
const STREAMS: u64 = 100_000;
/// The events per millisecond of the loads that have a fixed rate.
const PER_MILLISECOND: u64 = 10;
const AGGREGATE_EVENTS: u64 = 1_000;
const AGGREGATE_LOADS: usize = 300;

/// Appends batches. Each has one stream and one tag.
#[derive(Clone)]
pub(super) struct Batches {
    scope: Scope,
    /// The number of batches that have begun.
    begun: Arc<AtomicU64>,
}

impl Batches {
    pub(super) fn new(scope: Scope) -> Self {
        Self { scope, begun: Arc::default() }
    }

    /// Appends `events` events, and returns the time that it took.
    pub(super) async fn append(&self, events: u64) -> Fallible<Duration> {
        let began = Instant::now();
        let client = |client| {
            let (batches, share) = (self.clone(), (events / BATCH + client) / BATCH_CLIENTS);
            async move {
                for _ in 0..share {
                    batches.append_one().await?;
                }
                Ok(())
            }
        };
        let clients: JoinSet<_> = (0..BATCH_CLIENTS).map(client).collect();
        clients.join_all().await.into_iter().collect::<Fallible<()>>()?;
        Ok(began.elapsed())
    }

    /// Appends at the fixed rate until an append fails.
    pub(super) async fn append_steadily(self) -> Fallible<()> {
        let mut ticks = tokio::time::interval(Duration::from_millis(BATCH / PER_MILLISECOND));
        loop {
            ticks.tick().await;
            self.append_one().await?;
        }
    }

    async fn append_one(&self) -> Result<(), EventError> {
        // The prime factor visits all streams, in no order.
        let number = self.begun.fetch_add(1, Ordering::Relaxed) * 32_452_843 % STREAMS;
        let (stream, tag) = (format!("account-{number}"), format!("owner:{number}"));
        let events: Vec<_> =
            (0..BATCH).map(|_| NewEvent::new(KIND, DATA.as_bytes()).tag(&tag)).collect();
        self.scope.append_to(&stream, Expected::Any, events).await.map(drop)
    }
}

/// Reads all events in the largest pages. They must number `events`. Returns the time that it took.
pub(super) async fn read(scope: &Scope, events: usize) -> Fallible<Duration> {
    let (began, mut next, mut bytes) = (Instant::now(), Some(0), 0);
    while let Some(after) = next {
        let page = scope.read(Query::all()).after(after).limit(EVENTS_MAX).await?;
        bytes += page.events.iter().map(|event| event.data().len()).sum::<usize>();
        next = page.next;
    }
    if bytes != events * DATA_BYTES {
        return Err(format!("read {} of {events} events", bytes / DATA_BYTES).into());
    }
    Ok(began.elapsed())
}

/// Returns the 99th percentile of the time until a follower has an event.
pub(super) async fn follow(scope: &Scope, milliseconds: u64) -> Fallible<Duration> {
    let mut follow = scope.follow(Query::all(), scope.info().await?.head);
    time_deliveries(scope, milliseconds, async |receive| {
        receive(&follow.next_page().await?);
        Ok(())
    })
    .await
}

/// As [`follow`], for the consumer of a persistent subscription that acknowledges each batch.
pub(super) async fn consume(scope: &Scope, milliseconds: u64) -> Fallible<Duration> {
    let subscription = Subscription::new("timed", Query::all()).only_new().batch(1_000);
    let consumer = scope.subscribe(subscription).await?;
    time_deliveries(scope, milliseconds, async |receive| {
        let batch = consumer.next().await?;
        receive(batch.events());
        Ok(batch.ack().await?)
    })
    .await
}

/// Appends single events at the fixed rate, and calls `deliver` until it has passed on all of them.
/// An event's time counts from when it was due, so a stall cannot hide by delaying the appends.
async fn time_deliveries(
    scope: &Scope,
    milliseconds: u64,
    mut deliver: impl AsyncFnMut(&mut dyn FnMut(&[Event])) -> Fallible<()>,
) -> Fallible<Duration> {
    let (began, scope, mut timings) = (Instant::now(), scope.clone(), Timings::default());
    // A thread keeps the schedule, because tokio's timers are up to a millisecond late.
    let appends = tokio::task::spawn_blocking(move || append_when_due(&scope, began, milliseconds));
    let received = async {
        while (timings.0.len() as u64) < milliseconds * PER_MILLISECOND {
            deliver(&mut |events| {
                let now = began.elapsed();
                timings.0.extend(events.iter().map(|event| now - due_time(event)));
            })
            .await?;
        }
        Fallible::Ok(())
    };
    tokio::try_join!(async { appends.await? }, received)?;
    Ok(timings.quantiles()[1])
}

fn append_when_due(scope: &Scope, began: Instant, milliseconds: u64) -> Fallible<()> {
    let mut appends = JoinSet::new();
    for due in 0..milliseconds {
        std::thread::sleep(Duration::from_millis(due).saturating_sub(began.elapsed()));
        let mut data = DATA.clone().into_bytes();
        data[..8].copy_from_slice(&due.to_le_bytes());
        for number in 0..PER_MILLISECOND {
            let stream = format!("account-{}", (due * PER_MILLISECOND + number) % STREAMS);
            let event = NewEvent::new(KIND, data.clone());
            appends.spawn(scope.append_to(&stream, Expected::Any, event).into_future());
        }
        while let Some(appended) = appends.try_join_next() {
            appended??;
        }
    }
    let rest = tokio::runtime::Handle::current().block_on(appends.join_all());
    Ok(rest.into_iter().try_for_each(|appended| appended.map(drop))?)
}

fn due_time(event: &Event) -> Duration {
    let bytes = event.data().first_chunk().expect("`append_when_due` wrote the event");
    Duration::from_millis(u64::from_le_bytes(*bytes))
}

/// The type of [`DATA`].
#[derive(Serialize, Deserialize)]
struct Counted {
    amount: u64,
    note: String,
}

impl EventType for Counted {
    const NAME: &'static str = KIND;
}

/// An aggregate that decodes and adds its events.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Total<const HAS_SNAPSHOTS: bool>(u64);

impl<const HAS_SNAPSHOTS: bool> Aggregate for Total<HAS_SNAPSHOTS> {
    const NAME: &'static str = if HAS_SNAPSHOTS { "restored" } else { "replayed" };
    const TYPES: &'static [&'static str] = &[KIND];
    // The last snapshot is at version 900, so a load still applies 100 events.
    const SNAPSHOT_EVERY: Option<u64> = if HAS_SNAPSHOTS { Some(300) } else { None };

    fn apply(&mut self, event: &Event) -> Result<(), EventError> {
        self.0 += event.decode::<Counted>()?.amount;
        Ok(())
    }
}

impl<const HAS_SNAPSHOTS: bool> Total<HAS_SNAPSHOTS> {
    /// Stores one aggregate, with a batch of another stream after each of its events. Returns the
    /// median time of a load, which uses no cached state.
    pub(super) async fn time_loads(others: &Batches) -> Fallible<Duration> {
        let handle = others.scope.aggregate::<Self>(1);
        for _ in 0..AGGREGATE_EVENTS {
            let count = |_: &Self| Ok::<_, Infallible>(NewEvent::new(KIND, DATA.as_bytes()));
            handle.dispatch(count).await?;
            others.append_one().await?;
        }
        let mut timings = Timings::default();
        for _ in 0..AGGREGATE_LOADS {
            let began = Instant::now();
            let Self(total) = handle.load().await?.state;
            timings.0.push(began.elapsed());
            if total != AGGREGATE_EVENTS {
                return Err(format!("loaded {total} of {AGGREGATE_EVENTS} events").into());
            }
        }
        Ok(timings.quantiles()[0])
    }
}
