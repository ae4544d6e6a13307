//! What `#[pipeline]` generates, and how a test replaces its ends.

use parking_lot::Mutex;
use purlin_guard::{Guard, Policy};
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Order {
    customer: String,
    sum: u32,
}

#[derive(Default)]
struct Billing {
    source: TestSource,
    large: TestSink,
    stored: Arc<Mutex<Vec<Vec<u32>>>>,
    tax: u32,
}

#[purlin_macros::pipeline(on_failure = "halt", in_flight = 100, rate = "50/s", crate = crate)]
impl Billing {
    #[source]
    fn orders(&self) -> impl Source {
        self.source.clone()
    }

    #[lane]
    fn customer(order: &Order) -> &str {
        &order.customer
    }

    #[filter]
    fn is_paid(order: &Order) -> bool {
        order.sum > 0
    }

    #[each(at_once = 4, tries = 2, timeout = "5s")]
    async fn price(&self, order: Order) -> Result<Order, Failure> {
        pause(MILLI).await?;
        Ok(Order { sum: order.sum + self.tax, ..order })
    }

    #[filter_map(name = "sum")]
    fn sum_of(order: Order) -> Result<Option<u32>, &'static str> {
        if order.sum > 999 { Err("too much") } else { Ok(Some(order.sum).filter(|it| *it != 13)) }
    }

    #[batch(size = 2, bytes = 1 << 10, within = "200ms", key = parity)]
    async fn store(&self, sums: Vec<u32>) -> Result<(), Failure> {
        pause(MILLI).await?;
        self.stored.lock().push(sums);
        Ok(())
    }

    #[sink(when = |sum| sum.pow(1) > 100, guard = Guard::new("large", Policy::new()))]
    fn large(&self) -> TestSink {
        self.large.clone()
    }

    fn parity(&self, sum: &u32) -> u32 {
        (sum - self.tax) % 2
    }
}

struct PlainCopy(Ends);

#[purlin_macros::pipeline(unordered, at_once = self.0.written().len() + 7, crate = crate)]
impl PlainCopy {
    #[source]
    fn source(&self) -> TestSource {
        self.0.source.clone()
    }

    #[sink]
    fn sink(&self) -> impl Sink {
        self.0.sink.clone()
    }
}

struct Unrouted;

#[purlin_macros::pipeline(name = "effects", crate = crate)]
impl Unrouted {
    #[source]
    fn source() -> TestSource {
        TestSource::default()
    }

    #[each]
    async fn effect(order: Received<Order>) -> Result<(), Failure> {
        pause(order.value.sum * MILLI).await
    }
}

fn push_orders(source: &TestSource, sums: &[u32]) {
    sums.iter().for_each(|&sum| drop(source.push_json(&Order { customer: "ada".into(), sum })));
}

#[tokio::test(start_paused = true)]
async fn the_marked_methods_run_in_their_order_with_their_options() {
    let billing = Billing { tax: 1, ..Billing::default() };
    let (stored, large) = (Arc::clone(&billing.stored), billing.large.clone());
    push_orders(&billing.source, &[0, 1, 2, 12, 3, 200, 999]);
    let run = TestRun::start(billing);
    let status = run.until(|it| it.state == State::Halted && it.counts.done == 4).await;
    assert_eq!(status.steps, ["is_paid", "price", "sum"]);
    assert_eq!((status.limits.at_once, status.limits.rate, status.failures), (4, Some(50), 2));
    assert_eq!(*stored.lock(), [[2, 4], [3, 201]]);
    assert_eq!((large.values::<u32>(), run.trace("ada").await.len()), (vec![201], 7));
}

#[test]
fn a_pipeline_needs_neither_steps_nor_sinks() {
    let (copy, effects) = (Pipeline::from(PlainCopy(Ends::default())), Pipeline::from(Unrouted));
    assert_eq!((copy.name(), copy.limits().at_once, effects.name()), ("plain_copy", 7, "effects"));
}

#[tokio::test(start_paused = true)]
async fn a_test_replaces_the_source_and_the_sinks_and_keeps_the_routes() {
    let (ends, billing) = (Ends::default(), Billing::default());
    let stored = Arc::clone(&billing.stored);
    push_orders(&ends.source, &[1, 200]);
    let pipeline = Pipeline::from(billing)
        .with_source(ends.source.clone())
        .with_sink("large", ends.sink.clone())
        .with_batch("store", |_: Vec<u32>| pause(MILLI));
    ends.settle(&TestRun::start(pipeline)).await;
    assert_eq!((ends.written(), stored.lock().len()), (vec![200], 0));
}

#[test]
#[should_panic(expected = "the route store takes other values")]
fn a_function_cannot_be_replaced_by_a_connector() {
    drop(Pipeline::from(Billing::default()).with_sink("store", TestSink::default()));
}
