use purlin::pipelines::{
    Connection, Pipeline, Stage,
    testing::{Fault, TestRun, TestSink, TestSource},
};
use serde_json::json;

use super::stages::{Billing, Invoice};

#[tokio::test]
async fn an_order_is_billed_although_the_sink_fails_once() {
    let node = purlin::LocalNode::builder().name("n1").start().await.unwrap();
    let (broker, scope) = (Connection::url_file("unused"), node.event_store().default_scope());
    let (orders, events) = (TestSource::default(), TestSink::default());
    let billing = Pipeline::from(Billing { broker, scope });
    let run =
        TestRun::start(billing.with_source(orders.clone()).with_sink("events", events.clone()));

    events.faults().next(1, Fault::Unavailable);
    for (packets, outcome) in [(2, Stage::Done), (0, Stage::Filtered), (u32::MAX, Stage::Dead)] {
        let order = orders.push_json(&json!({"id": 1, "customer": "ada", "packets": packets}));
        assert_eq!(run.outcome(&order).await, outcome);
    }
    assert_eq!(events.values::<Invoice>()[0].cents, 800);
}
