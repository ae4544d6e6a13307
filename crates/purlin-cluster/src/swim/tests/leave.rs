//! `Input::Leave`: leaving the cluster.

use super::*;

#[test]
fn a_leave_completes_when_all_members_acknowledge_it() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    let out = fixture.step(Input::Leave);
    for to in ["a", "b"] {
        let goodbye = packet_to(&out, to);
        assert_eq!(reported_status(&goodbye, "me").map(|s| s.state), Some(State::Left));
        assert!(out.contains(&Output::Release { node: id(to) }));
        let Message::Announce { seq } = goodbye.message else { panic!("{goodbye:?}") };
        fixture.receive(to, Message::AnnounceAck { seq }, &[]);
    }
    assert!(fixture.out.contains(&Output::Announced));
}

#[test]
fn a_node_that_left_only_reports_its_departure() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    fixture.step(Input::Leave);
    fixture.out.clear();
    fixture.run_answered(Duration::from_secs(5), &[]);
    assert!(!all_sent(&fixture.out).iter().any(|(_, p)| matches!(p.message, Message::Ping { .. })));
    let out = fixture.receive("a", Message::Ping { seq: 1 }, &[]);
    assert_eq!(reported_status(&packet_to(&out, "a"), "me").map(|s| s.state), Some(State::Left));
    // After leaving, no update makes the node rejoin or refute.
    let out = fixture.receive("a", Message::Gossip, &[update("me", State::Down, 3, &["a"])]);
    assert_eq!(all_sent(&out), []);
}

#[test]
fn a_single_node_leaves_immediately() {
    let mut fixture = Fixture::with_members(&[]);
    assert!(fixture.step(Input::Leave).contains(&Output::Announced));
    assert_eq!(fixture.step(Input::Leave), []);
}
