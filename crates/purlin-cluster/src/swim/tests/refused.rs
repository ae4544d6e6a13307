//! `Input::Refused` and `Input::Silent`: what connections prove about members.

use super::*;

#[test]
fn a_previously_connected_member_is_down_when_its_address_refuses() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    // A recent packet does not matter: a refused connection proves that nothing listens.
    fixture.receive("a", Message::Gossip, &[]);
    let out = fixture.step(Input::Refused { node: id("a") });
    assert!(out.contains(&Output::Forget { node: id("a") }));
    assert_eq!(fixture.events(), [Event::Down { node: id("a"), why: DownReason::Refused }]);
}

#[test]
fn a_never_connected_member_is_only_probed_when_its_address_refuses() {
    let mut fixture = Fixture::with_members(&["b"]);
    fixture.receive("b", Message::Gossip, &[full("a", 5, 1, meta("a"))]);
    let out = fixture.step(Input::Refused { node: id("a") });
    assert!(matches!(packet_to(&out, "a").message, Message::Ping { .. }));
    assert_eq!(fixture.state("a"), Some(State::Alive));
}

#[test]
fn a_refusal_for_another_incarnation_is_ignored() {
    let mut fixture = Fixture::with_members(&["a"]);
    let earlier = NodeId::new(name("a"), Incarnation(4));
    assert_eq!(fixture.step(Input::Refused { node: earlier }), []);
    assert_eq!(fixture.step(Input::Refused { node: id("stranger") }), []);
    assert_eq!(fixture.state("a"), Some(State::Alive));
}

#[test]
fn a_closed_control_channel_only_starts_a_probe() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    let out = fixture.step(Input::Silent { node: id("a") });
    assert!(matches!(packet_to(&out, "a").message, Message::Ping { .. }));
    assert_eq!(fixture.step(Input::Silent { node: id("a") }), [], "one probe at a time");
    fixture.run_answered(Duration::from_secs(5), &["a", "b"]);
    assert_eq!(fixture.state("a"), Some(State::Alive));
}
