//! The overlay of real members on loopback.

use purlin_cluster::{OverlayConfig, State};
use purlin_fixtures::{TIMEOUT, TestMember, transport, until};
use purlin_net::{Method, Peer};

const ECHO: Method<u64, u64> = Method::new("test.echo");

async fn join(members: &mut Vec<TestMember>, overlay: OverlayConfig) {
    let seeds: Vec<_> = members.iter().take(1).map(|it| it.transport.advertise()).collect();
    let transport = transport(&format!("n{}", members.len() + 1), 1).await;
    members.push(TestMember::with_overlay(transport, &seeds, overlay));
}

async fn ring_of(count: usize) -> Vec<TestMember> {
    let mut members = Vec::new();
    for _ in 0..count {
        join(&mut members, OverlayConfig::forced()).await;
    }
    until_connected(&members, 2).await;
    members
}

/// Waits until each member sees all others, and is connected to exactly its `neighbours`.
async fn until_connected(members: &[TestMember], neighbours: usize) {
    let is_settled = |member: &TestMember| {
        let overlay = member.cluster.overlay();
        let peers = member.transport.peers();
        let connected: Vec<_> = peers.iter().filter(|peer| !peer.stats().is_empty()).collect();
        overlay.view.alive().count() == members.len()
            && overlay.neighbours.len() == neighbours
            && connected.iter().all(|peer| peer.is_up())
            && connected.into_iter().map(Peer::node).eq(&overlay.neighbours)
    };
    until("only neighbours are connected", || members.iter().all(is_settled)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_call_each_other_on_demand_and_close_the_ring_after_a_failure() {
    let mut members = ring_of(6).await;
    for member in &members[1..] {
        member.rpc.serve(ECHO, async |_, number| Ok(number)).unwrap();
        assert_eq!(members[0].rpc.call(&member.id().name, ECHO, &7, TIMEOUT).await, Ok(7));
    }
    assert!(members[0].cluster.view().members.iter().all(|it| it.meta.labels.is_empty()));
    members.pop().unwrap().kill().await;
    until_connected(&members, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_announces_no_overlay_keeps_the_mesh_until_it_leaves() {
    let mut members = ring_of(5).await;
    // Full metadata has no room for the announcement, which an older release lacks too.
    let seeds = [members[0].transport.advertise()];
    members.push(TestMember::on(transport("old", 1).await, &seeds, |meta| {
        meta.labels = (0..32).map(|n| (n.to_string(), String::new())).collect();
    }));
    until_connected(&members, 5).await;
    assert!(members.iter().all(|member| !member.cluster.overlay().is_on()));
    let old = members.pop().unwrap();
    old.cluster.leave().await.unwrap();
    old.transport.close();
    until_connected(&members, 2).await;
    let state = |at: &TestMember| at.cluster.member(&old.id().name).map(|it| it.state);
    assert!(members.iter().all(|member| state(member) == Some(State::Left)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_floods_datagrams_is_named() {
    let members = ring_of(3).await;
    let (sender, receiver) = (&members[0], &members[1]);
    let flood = || {
        for _ in 0..200 {
            let to = receiver.transport.advertise();
            drop(sender.transport.datagrams().send(receiver.id(), to, b"no packet"));
        }
        receiver.cluster.flooding() == [sender.id().name.clone()]
    };
    until("the sender is named", flood).await;
    assert_eq!(members[2].cluster.flooding(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_dialled_before_its_membership_started_joins() {
    let late = transport("n2", 1).await;
    let early = TestMember::on(transport("n1", 1).await, &[late.advertise()], |_| {});
    until("the seed is connected", || late.peers().iter().any(Peer::is_up)).await;
    until_connected(&[early, TestMember::on(late, &[], |_| {})], 1).await;
}
