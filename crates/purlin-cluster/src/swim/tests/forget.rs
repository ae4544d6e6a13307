//! `Swim::forget`: removing a down member on request.

use super::*;

fn with_forgotten_member() -> Fixture {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    fixture.step(Input::Refused { node: id("a") });
    assert!(fixture.swim.forget(&id("a"), &mut Vec::new()));
    fixture
}

#[test]
fn an_alive_member_is_not_forgotten() {
    let mut fixture = Fixture::with_members(&["a"]);
    assert!(!fixture.swim.forget(&id("a"), &mut Vec::new()));
    assert_eq!(fixture.state("a"), Some(State::Alive));
}

#[test]
fn stale_gossip_does_not_restore_a_forgotten_member() {
    let mut fixture = with_forgotten_member();
    fixture.receive("b", Message::Gossip, &[full("a", 5, 1, meta("a"))]);
    assert_eq!(fixture.state("a"), None);
}

#[test]
fn a_forgotten_name_can_join_as_a_later_incarnation() {
    let mut fixture = with_forgotten_member();
    fixture.receive("b", Message::Gossip, &[full("a", 6, 1, meta("a"))]);
    assert_eq!(fixture.state("a"), Some(State::Alive));
}

#[test]
fn an_update_equal_to_the_tombstone_gets_no_reply() {
    let mut fixture = with_forgotten_member();
    assert_eq!(fixture.receive("b", Message::Gossip, &[update("a", State::Down, 0, &[])]), []);
}
