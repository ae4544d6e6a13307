//! Nodes of different foundings of one cluster.

use purlin_core::Deadline;
use purlin_net::{Cause, History, RefusalCode, Transport, TransportConfig};

use crate::fixture::{PATIENCE, config, pair, pair_of, start, until};

fn history(numbers: &[u64]) -> History {
    History::new(numbers.iter().copied()).unwrap()
}

pub(crate) fn with_history(name: &str, incarnation: u64, numbers: &[u64]) -> TransportConfig {
    let mut config = config(name, incarnation);
    config.history = History::new(numbers.iter().copied());
    config
}

pub(crate) async fn contact(from: &Transport, to: &Transport) -> Result<(), Cause> {
    let deadline = Deadline::after(from.clock().now(), PATIENCE);
    from.contact(to.local_addr(), deadline).await.map(drop).map_err(|error| error.cause)
}

fn foreign(transport: &Transport) -> Vec<String> {
    transport.foreign_nodes().iter().map(|it| it.node.name.to_string()).collect()
}

#[tokio::test]
async fn a_node_of_another_history_is_refused_and_both_sides_name_the_other() {
    let n1 = start(with_history("n1", 1, &[1, 2])).await;
    let n2 = start(with_history("n2", 1, &[3, 4])).await;
    let Err(Cause::Handshake(refusal)) = contact(&n2, &n1).await else { panic!("not refused") };
    assert_eq!(refusal.code, RefusalCode::Cluster);
    assert_eq!((foreign(&n1), foreign(&n2)), (vec!["n2".to_owned()], vec!["n1".to_owned()]));
}

#[tokio::test]
async fn a_wiped_node_adopts_the_history_and_is_no_longer_reported() {
    let n1 = start(with_history("n1", 1, &[1])).await;
    contact(&start(with_history("n2", 1, &[2])).await, &n1).await.unwrap_err();
    let wiped = start(config("n2", 2)).await;
    contact(&wiped, &n1).await.unwrap();
    assert_eq!(*wiped.history().borrow(), Some(history(&[1])));
    assert!(foreign(&n1).is_empty());
}

#[tokio::test]
async fn histories_that_share_a_number_connect() {
    pair_of(with_history("n1", 1, &[1, 2]), with_history("n2", 1, &[2, 3])).await;
}

#[tokio::test]
async fn a_new_node_cannot_connect_two_histories() {
    let n1 = start(with_history("n1", 1, &[1])).await;
    let n2 = start(with_history("n2", 1, &[2])).await;
    let n3 = start(config("n3", 1)).await;
    contact(&n1, &n3).await.unwrap();
    contact(&n2, &n3).await.unwrap_err();
    contact(&n3, &n2).await.unwrap_err();
}

#[tokio::test]
async fn a_history_that_is_founded_later_reaches_connected_peers() {
    let (n1, n2, peer) = pair().await;
    n1.found_history(&history(&[7]));
    until("n2 has the history", || *n2.history().borrow() == Some(history(&[7]))).await;
    assert!(peer.is_up());
}

#[tokio::test]
async fn connected_peers_that_get_different_histories_disconnect() {
    let (n1, n2, peer) = pair().await;
    n1.found_history(&history(&[1]));
    n2.found_history(&history(&[2]));
    until("n2 is refused", || !peer.is_up() && foreign(&n1) == ["n2"]).await;
}

fn with_earlier_data(name: &str) -> TransportConfig {
    let mut config = config(name, 1);
    config.has_earlier_data = true;
    config
}

#[tokio::test]
async fn earlier_data_that_missed_a_restore_is_refused_whichever_side_dials() {
    let n1 = start(config("n1", 1)).await;
    n1.mark_restored();
    let (n2, n3) = (start(with_earlier_data("n2")).await, start(with_earlier_data("n3")).await);
    contact(&n2, &n1).await.unwrap_err();
    contact(&n1, &n3).await.unwrap_err();
    assert_eq!([foreign(&n2), foreign(&n3)], [["n1"], ["n1"]]);
    contact(&start(config("n4", 1)).await, &n1).await.unwrap();
}

#[tokio::test]
async fn a_member_with_earlier_data_takes_part_in_a_restore() {
    let (n1, n2, peer) = pair_of(with_earlier_data("n1"), with_earlier_data("n2")).await;
    n1.mark_restored();
    let is_restored = || n2.history().borrow().as_ref().is_some_and(History::is_restored);
    until("n2 has the restored history", is_restored).await;
    assert!(peer.is_up());
}
