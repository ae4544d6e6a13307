//! Runs the programs of the guide that have no binary of their own. Each asserts its results.

#![expect(clippy::print_stdout, reason = "the programs of the guide print their results")]

mod cache;
mod machine;
mod outbox;
mod presence;
mod shapes;

#[test]
fn a_cached_value_is_loaded_once_and_invalidated_on_other_nodes() {
    cache::main().unwrap();
}

#[test]
fn a_replicated_machine_gives_a_seat_to_one_buyer() {
    machine::main().unwrap();
}

#[test]
fn a_presence_is_visible_on_other_nodes_until_its_guard_is_dropped() {
    presence::main().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_order_has_one_event() {
    let cluster = purlin_testkit::TestCluster::builder().voters(1).start(1).await;
    let node = &cluster.nodes[&1];
    for id in [1, 1, 2] {
        outbox::place(node, id).await.unwrap();
    }
    let scope = node.event_store().default_scope();
    let two = async || scope.read(purlin::events::Query::all()).await.ok()?.events.get(1).cloned();
    assert_eq!(
        purlin_testkit::eventually("two events are stored", two).await.data(),
        br#"{"order":2}"#
    );
    cluster.stop().await;
}
