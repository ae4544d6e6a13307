//! Tests of whole pipelines. Most run in tokio's paused time, so their durations are exact.

mod batches;
mod definition;
mod draining;
mod failures;
mod kit;
mod laws;
mod limits;
mod sessions;
mod simulation;
mod stalls;

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep};

use crate::{
    testing::{Fault, Pushed, TestRun, TestSink, TestSource, TestStore},
    *,
};

const MILLI: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// A source of numbers, and a sink for them.
#[derive(Default)]
struct Ends {
    source: TestSource,
    sink: TestSink,
}

impl Ends {
    fn queue() -> Self {
        Self { source: TestSource::new(Numbering::Queue), ..Self::default() }
    }

    fn flow(&self) -> Flow<u32> {
        Pipeline::read("numbers", self.source.clone())
    }

    fn route(&self) -> Route<u32> {
        Route::sink("out", self.sink.clone())
    }

    fn plain(&self) -> Pipeline {
        self.flow().routes([self.route()])
    }

    /// Returns a pipeline whose step `check` passes a number on, unless it fails.
    fn checked<F>(&self, check: impl Fn(u32) -> F + Send + Sync + 'static) -> Pipeline
    where
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let step = move |number| {
            let checked = check(number);
            async move { checked.await.map(|()| number) }
        };
        self.flow().each("check", step).routes([self.route()])
    }

    /// Pushes numbers without a key, and returns the last.
    fn push(&self, numbers: Range<u32>) -> Pushed {
        Vec::from_iter(numbers.map(|number| self.source.push_json(&number))).pop().unwrap()
    }

    /// Pushes numbers whose key is their remainder by `lanes`.
    fn push_lanes(&self, numbers: Range<u32>, lanes: u32) {
        for number in numbers {
            self.source
                .push(Message::new(number.to_string()).with_key((number % lanes).to_string()));
        }
    }

    fn reject_at_sink(&self, poison: u32) {
        self.sink.check(move |message| reject_if(u32::decode(message)? == poison));
    }

    fn written(&self) -> Vec<u32> {
        self.sink.values()
    }

    fn sizes(&self) -> Vec<usize> {
        self.sink.batches().iter().map(|batch| batch.len()).collect()
    }

    async fn settle(&self, run: &TestRun) -> Status {
        run.until(|_| self.source.unacknowledged() == 0).await
    }

    #[track_caller]
    fn assert_each_lane_has(&self, numbers: Range<u32>, lanes: u32) {
        let (mut written, mut expected) = (self.written(), Vec::from_iter(numbers));
        written.sort_by_key(|number| number % lanes);
        expected.sort_by_key(|number| number % lanes);
        assert!(written == expected, "{} of {} are written", written.len(), expected.len());
    }
}

/// A number that a test shares with its steps.
#[derive(Clone, Default)]
struct Counter(Arc<AtomicUsize>);

impl Counter {
    /// Returns the previous value.
    fn add(&self) -> usize {
        self.0.fetch_add(1, Ordering::SeqCst)
    }
}

fn reject_if(is_poison: bool) -> Result<(), Failure> {
    if is_poison { Err(Failure::rejected("poison")) } else { Ok(()) }
}

async fn pause(time: Duration) -> Result<(), Failure> {
    sleep(time).await;
    Ok(())
}

fn all(numbers: Range<u32>) -> Vec<u32> {
    numbers.collect()
}
