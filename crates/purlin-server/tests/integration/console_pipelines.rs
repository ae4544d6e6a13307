//! Tests the pipelines page in a headless browser, which is the only way to run its code.

use purlin_pipeline::{
    Message, OnFailure,
    testing::{Fault, TestSource},
};

use crate::{
    console::check_layout, console_keys::Console, console_review::MARKUP, pipelines::start,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_finds_a_hole_skips_a_poison_message_and_replays_it() {
    Console::test(|Console { page, cluster, .. }| {
        page.click("#nav-pipelines");
        page.wait_for_text("#pipelines-empty:not([hidden])", "No pipelines yet");
        let source = TestSource::default();
        let push = |payload: &'static str| source.push(Message::new(payload).with_key(MARKUP));
        let sink = start(cluster.node(0), "orders", &source, OnFailure::Halt);
        drop(["1", "2", "", MARKUP].map(push));
        page.wait_for_text("#pipelines-list", "halted");
        page.click("#pipelines-list a");
        page.wait_for_text("#pipeline-graph", "not-empty");
        page.wait_for_text("#pipeline-nodes", "halted by test at 3");
        page.wait_for_text("#pipeline-nodes", &MARKUP[..10]);
        page.wait_for_text("#ledger-verdict", "No hole");

        page.click("#pipelines-list [data-action=Skip]");
        page.click("#action-submit");
        page.wait_for_text("#letters-list", MARKUP);

        // The pipeline must not receive the next messages before they are deleted.
        source.faults().always(Fault::Unavailable);
        source.disconnect();
        page.wait_for_text("#pipeline-nodes", "connecting");
        drop(["4", "5"].map(push));
        source.delete_all();
        source.faults().clear();
        page.wait_for_text("#ledger-partitions", "4 to 5");
        check_layout(page, "pipelines");

        sink.check(|_| Ok(()));
        page.click("#letters-list [data-action=Replay]");
        page.click("#action-submit");
        page.wait_for_text("#letters-empty:not([hidden])", "No dead letters");
        assert_eq!(sink.messages().last().unwrap().payload(), MARKUP);
    })
    .await;
}
