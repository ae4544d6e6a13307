//! Two running processes with one name.

use purlin_net::Transport;

use crate::{
    fixture::{node, pair_of, refusing_addr, start, until},
    history::{contact, with_history},
};

/// Returns the connected nodes n1 and n2, and a later process with the name n2.
async fn with_second_n2(keep_names: bool) -> [Transport; 3] {
    let (n1, n2, _) = pair_of(with_history("n1", 1, &[1]), with_history("n2", 1, &[1])).await;
    [&n1, &n2].into_iter().for_each(|it| it.set_keeps_name(keep_names));
    [n1, n2, start(with_history("n2", 9, &[1])).await]
}

#[tokio::test]
async fn a_later_process_is_refused_while_the_earlier_one_keeps_its_name() {
    let [n1, n2, later] = with_second_n2(true).await;
    contact(&later, &n1).await.unwrap_err();
    assert_eq!([n1, n2, later].map(|it| it.is_name_refused()), [false, false, true]);
}

#[tokio::test]
async fn a_later_process_takes_a_name_that_is_not_kept() {
    let [n1, _n2, later] = with_second_n2(false).await;
    contact(&later, &n1).await.unwrap();
}

#[tokio::test]
async fn a_later_process_takes_the_name_of_a_stopped_one() {
    let [n1, n2, later] = with_second_n2(true).await;
    drop(n2);
    contact(&later, &n1).await.unwrap();
}

#[tokio::test]
async fn a_dialled_process_learns_of_its_refusal_although_it_knows_a_later_incarnation_of_the_dialler()
 {
    let [n1, _n2, later] = with_second_n2(true).await;
    later.add_peer(node("n1", 9), refusing_addr()).unwrap();
    contact(&n1, &later).await.unwrap_err();
    until("the later process is refused", || later.is_name_refused()).await;
}

#[tokio::test]
async fn outdated_nodes_at_the_seed_addresses_refuse_no_node_that_keeps_its_name() {
    // n1 and n2 were frozen and replaced, and have resumed.
    let [n1, _n2, replacement] = with_second_n2(true).await;
    replacement.set_keeps_name(true);
    contact(&replacement, &n1).await.unwrap();
    n1.add_peer(node("n2", 20), refusing_addr()).unwrap();
    contact(&replacement, &n1).await.unwrap();
}

#[tokio::test]
async fn a_member_that_has_just_restarted_asks_the_stored_address_whichever_side_dials() {
    let [_n1, n2, later] = with_second_n2(true).await;
    let mut config = with_history("n3", 1, &[1]);
    config.stored_addresses.insert(n2.node().name.clone(), n2.local_addr());
    let restarted = start(config).await;
    contact(&later, &restarted).await.unwrap_err();
    contact(&restarted, &later).await.unwrap_err();
}
