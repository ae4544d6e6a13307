//! `Input::Contacted` and `Input::Met`: new nodes join and down members return.

use super::*;

#[test]
fn a_node_found_at_a_seed_is_asked_for_a_full_sync() {
    let mut fixture = Fixture::with_members(&[]);
    let out = fixture.step(Input::Contacted { node: id("a"), addr: addr("a") });
    assert_eq!(out, [Output::Keep { node: id("a"), addr: addr("a") }]);
    let out = fixture.step(Input::Met { node: id("a") });
    let hello = packet_to(&out, "a");
    assert!(matches!(hello.message, Message::SyncDigest { .. }));
    assert_eq!(reported_status(&hello, "me"), Some(status(State::Alive, 0)));
}

#[test]
fn a_connected_node_that_has_not_replied_is_asked_again_at_the_next_contact() {
    let mut fixture = Fixture::with_members(&[]);
    fixture.step(Input::Met { node: id("a") });
    let out = fixture.step(Input::Contacted { node: id("a"), addr: addr("a") });
    assert!(matches!(packet_to(&out, "a").message, Message::SyncDigest { .. }));
}

#[test]
fn an_incoming_connection_receives_only_the_local_record() {
    let mut fixture = Fixture::with_members(&["a"]);
    let out = fixture.step(Input::Met { node: id("x") });
    let hello = packet_to(&out, "x");
    assert_eq!(hello.message, Message::Gossip);
    assert!(reported_status(&hello, "me").is_some());
    assert_eq!(fixture.state("x"), None, "its record has not arrived yet");
}

#[test]
fn a_reconnected_down_member_receives_its_status() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    fixture.step(Input::Refused { node: id("a") });
    let out = fixture.step(Input::Met { node: id("a") });
    assert_eq!(reported_status(&packet_to(&out, "a"), "a"), Some(status(State::Down, 0)));
}

#[test]
fn a_member_that_left_is_dialled_only_as_a_later_incarnation() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    fixture.receive("a", Message::Gossip, &[update("a", State::Left, 0, &[])]);
    assert_eq!(fixture.step(Input::Contacted { node: id("a"), addr: addr("a") }), []);
    let later = NodeId::new(name("a"), Incarnation(6));
    let out = fixture.step(Input::Contacted { node: later.clone(), addr: addr("a") });
    assert_eq!(out, [Output::Keep { node: later, addr: addr("a") }]);
}

#[test]
fn a_node_does_not_connect_to_itself() {
    let mut fixture = Fixture::with_members(&[]);
    assert_eq!(fixture.step(Input::Contacted { node: id("me"), addr: addr("me") }), []);
    assert_eq!(fixture.step(Input::Met { node: id("me") }), []);
}
