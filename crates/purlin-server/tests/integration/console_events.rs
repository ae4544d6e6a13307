//! Tests the pages of the event store in a headless browser, which is the only way to run their code.

use std::convert::Infallible;

use purlin::events::{
    Aggregate, Event, EventError, HandlerError, NewEvent, OnFailure, Projection, Scope,
    Subscription, Tx,
};
use purlin_browser::Page;
use serde::{Deserialize, Serialize};

use crate::{
    console::check_layout,
    console_keys::{Console, wait},
    console_review::MARKUP,
};

/// An aggregate that counts its events.
#[derive(Default, Serialize, Deserialize)]
struct Order {
    changes: u64,
}

impl Aggregate for Order {
    const NAME: &'static str = "order";
    const TYPES: &'static [&'static str] = &["Placed", "Paid"];

    fn apply(&mut self, _: &Event) -> Result<(), EventError> {
        self.changes += 1;
        Ok(())
    }
}

/// A projection that fails on every payment.
struct Sales;

impl Projection for Sales {
    const NAME: &'static str = "sales";
    const TYPES: &'static [&'static str] = &["Paid"];
    type Tx = Tx;

    fn options(subscription: Subscription) -> Subscription {
        subscription.lanes(2).on_failure(OnFailure::Retry)
    }

    async fn apply(&self, _: &mut Tx, _: &Event) -> Result<(), HandlerError> {
        Err(MARKUP.into())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_follows_a_failing_projection_to_its_event_and_the_event_to_its_cause() {
    Console::test(|Console { page, cluster, .. }| {
        page.click("#nav-eventstore");
        page.wait_for_text("#eventstore-empty:not([hidden])", "No events yet");
        check_layout(page, "events-empty");
        let scope = cluster.node(0).event_store().default_scope();
        wait(store_an_order(&scope));
        let _running = wait(scope.project(Sales)).unwrap();
        filter_events(page);
        park_the_failing_event(page);
        follow_the_dead_letter(page);
        page.click("#nav-subscriptions");
        page.wait_for_text("#subscriptions-table", "sales");
        page.click("#subscriptions-table a");
        confirm(page, "#dead-letters", "Discard");
        page.wait_for_text("#subscription-result", "Discarded 1 dead letter");
        confirm(page, "#subscription-actions", "Rebuild");
        page.wait_for_text("#subscriptions-table", "sales@2");
    })
    .await;
}

async fn store_an_order(scope: &Scope) {
    let place = |_: &Order| Ok::<_, Infallible>(NewEvent::new("Placed", r#"{"eur":1.10}"#).id("a"));
    scope.aggregate::<Order>(7).dispatch(place).causation("request-1").await.unwrap();
    let effect = |kind, data: &'static [u8], cause| NewEvent::new(kind, data).causation(cause);
    let events = [
        effect("Paid", br#"{"by":"card"}"#, "a").id("b").stream("order-7").tag(MARKUP),
        effect(MARKUP, MARKUP.as_bytes(), "b").stream(MARKUP),
        effect("Printed", b"\xff\0", "b"),
    ];
    scope.append(events).await.unwrap();
}

fn filter_events(page: &Page) {
    for text in [r#"{"eur":1.10}"#, MARKUP, "ff 00"] {
        page.wait_for_text("#eventstore-list", text);
    }
    page.wait_for_text("#event-streams", MARKUP);
    check_layout(page, "events");
    page.press("/");
    page.type_text("#search-text", "order-");
    page.wait_for_text("#search-results", "order-7");
    page.enter();
    page.wait_for_no_text("#eventstore-list", "Printed");
    page.wait_for_text("#aggregate-state", r#""changes": 2"#);
    assert_eq!(page.eval("location.hash"), "#eventstore?stream=order-7");
}

fn park_the_failing_event(page: &Page) {
    page.click("#nav-subscriptions");
    page.wait_for_text("#subscriptions-table", MARKUP);
    page.click("#subscriptions-table a");
    page.wait_for_text("#subscription-lanes", "failed alone");
    check_layout(page, "subscriptions-failing");
    confirm(page, "#subscription-actions", "Park");
    page.wait_for_text("#dead-letters", MARKUP);
    check_layout(page, "subscriptions");
}

fn follow_the_dead_letter(page: &Page) {
    page.click("#dead-letters a");
    page.wait_for_text("#event-data", "card");
    for text in ["request-1", "Placed", MARKUP, "Printed"] {
        page.wait_for_text("#event-graph", text);
    }
    page.wait_for_text("#aggregate-state", "version 2 of 2");
    check_layout(page, "event");
    page.click("#aggregate-earlier");
    page.wait_for_text("#aggregate-state", r#""changes": 1"#);
}

fn confirm(page: &Page, parent: &str, action: &str) {
    let button = format!("{parent} [data-action={action}]");
    page.until("the button is shown", &format!("document.querySelector('{button}')?.offsetParent"));
    page.click(&button);
    page.click("#action-submit");
    page.until("the dialog closes", "!document.querySelector('#action-dialog').open");
}
