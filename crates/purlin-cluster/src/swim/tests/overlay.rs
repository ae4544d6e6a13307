//! What changes in a large cluster: partial syncs, and few packets on control channels.

use super::*;
use crate::overlay::{OverlayConfig, Topology, offer::Offer};

fn offer() -> Offer {
    Offer::of(&OverlayConfig::default())
}

fn record(n: usize, meta_version: u32) -> Update {
    let of = format!("n{n}");
    full(&of, 5, meta_version, Meta::clone(&offer().attach(&meta(&of)).unwrap()))
}

/// Creates the node `n{me}` of a cluster of `count` members.
fn member_of(me: usize, count: usize) -> Fixture {
    let (now, config) = (Instant::ZERO, Config::lan().build().unwrap());
    let me = format!("n{me}");
    let swim = Swim::new(config, id(&me), meta(&me), now, Rng::from_seed(1)).unwrap();
    let mut fixture = Fixture { swim: swim.with_offer(offer()), now, out: Vec::new() };
    let state: Vec<_> = (0..count).map(|n| record(n, 1)).collect();
    fixture.receive_from(id("n2"), Path::Control, Message::SyncState { answer: false }, &state);
    fixture
}

fn paths(out: &[Output]) -> Vec<(&str, Path)> {
    let sends = out.iter().filter_map(|output| match output {
        Output::Send { to, path, .. } => Some((to.name.as_str(), *path)),
        _ => None,
    });
    sends.collect()
}

#[test]
fn a_sync_in_a_large_cluster_sends_only_the_buckets_that_differ() {
    let mut nodes = [member_of(0, 640), member_of(1, 640)];
    for (node, changed) in nodes.iter_mut().zip([7, 8]) {
        node.receive("n2", Message::Gossip, &[record(changed, 2)]);
        node.swim.gossip_queue.forget(&name(&format!("n{changed}")));
    }
    let digest = Message::SyncDigest { digest: nodes[0].swim.digest() };
    let mut out = nodes[1].receive_from(id("n0"), Path::Control, digest, &[]);
    let mut records = 0;
    for at in [0, 1, 0] {
        for (_, packet) in all_sent(&std::mem::take(&mut out)) {
            records += packet.updates.len();
            let from = nodes[1 - at].swim.node().clone();
            out.extend(nodes[at].receive_from(
                from,
                Path::Control,
                packet.message,
                &packet.updates,
            ));
        }
    }
    assert_eq!(nodes[0].swim.digest(), nodes[1].swim.digest());
    assert!(records < 100, "{records} records were sent");
}

#[test]
fn an_older_release_receives_the_whole_table_and_keeps_the_mesh() {
    let mut node = member_of(0, 100);
    assert_eq!(node.swim.topology(), Topology::Rings(4));
    let (digest, hello) = (Message::SyncDigest { digest: 0 }, [full("old", 5, 1, meta("old"))]);
    let out = node.receive_from(id("old"), Path::Control, digest, &hello);
    let (_, state) = &all_sent(&out)[0];
    assert_eq!(state.message, Message::SyncState { answer: false });
    assert!((0..100).all(|n| state.updates.contains(&record(n, 1))));
    assert_eq!(node.swim.topology(), Topology::Mesh);
}

#[test]
fn buckets_of_the_wrong_number_count_as_different() {
    let out = member_of(0, 100).receive("n1", Message::SyncBuckets { digests: vec![1] }, &[]);
    assert_eq!(all_sent(&out)[0].1.updates.len(), 100);
}

#[test]
fn a_new_node_gossips_no_part_of_a_first_sync_of_several_packets() {
    let mut node = Fixture::with_members(&[]);
    let mut seed = member_of(0, 1);
    for records in (1..3_000).map(|n| record(n, 1)).collect::<Vec<_>>().chunks(500) {
        seed.receive("n1", Message::Gossip, records);
    }
    let wanted = Message::SyncWant { buckets: u64::MAX };
    let packets = all_sent(&seed.receive_from(id("me"), Path::Control, wanted, &[]));
    assert!(packets.len() > 1);
    for (_, packet) in packets {
        node.receive_from(id("n0"), Path::Control, packet.message, &packet.updates);
    }
    assert_eq!(node.swim.snapshots().len(), 3_001);
    assert!(node.swim.gossip_queue.is_empty());
}

#[test]
fn announcements_and_periodic_syncs_use_only_the_control_channels_of_neighbours() {
    let mut node = Fixture::with_members(&["a", "b", "c"]);
    node.swim.set_neighbours(Some([name("b")].into()));
    let announced = node.step(Input::Announce);
    let expected = [("a", Path::Datagram), ("b", Path::Control), ("c", Path::Datagram)];
    assert_eq!(paths(&announced), expected);
    node.swim.announcement = None;
    node.out.clear();
    node.run_answered(Duration::from_secs(300), &["a", "b", "c"]);
    let mut on_control = paths(&node.out);
    on_control.retain(|(_, path)| *path == Path::Control);
    assert!(!on_control.is_empty() && on_control.iter().all(|(to, _)| *to == "b"));
}

#[test]
fn an_unknown_sender_is_asked_for_its_state_by_datagram() {
    let mut node = Fixture::with_members(&["a"]);
    node.swim.set_neighbours(Some([name("a")].into()));
    node.receive("new", Message::Ping { seq: 1 }, &[]);
    let out = node.step(Input::Woke);
    assert!(paths(&out).contains(&("new", Path::Datagram)));
    assert!(matches!(packet_to(&out, "new").message, Message::SyncDigest { .. }));
}

#[test]
fn a_member_of_a_large_cluster_rarely_dials_a_down_member() {
    let mut fixture = member_of(0, 200);
    fixture.swim.set_neighbours(Some([name("n1")].into()));
    fixture.receive("n2", Message::Gossip, &[update("n7", State::Down, 0, &[])]);
    assert_eq!(fixture.state("n7"), Some(State::Down));
    fixture.out.clear();
    let answering: Vec<_> = (1..200).filter(|n| *n != 7).map(|n| format!("n{n}")).collect();
    let answering: Vec<_> = answering.iter().map(String::as_str).collect();
    fixture.run_answered(Duration::from_secs(20), &answering);
    let contacts = fixture.out.iter().filter(|it| matches!(it, Output::Recontact { .. }));
    assert!(contacts.count() < 4);
}
