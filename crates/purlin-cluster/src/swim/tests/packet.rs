//! `Input::Packet`: pings are answered, and updates are applied, refuted or gossiped.

use super::*;

#[test]
fn a_ping_is_acknowledged_on_its_own_path() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    for path in [Path::Datagram, Path::Control] {
        let out = fixture.receive_from(id("a"), path, Message::Ping { seq: 7 }, &[]);
        assert!(matches!(&out[..], [Output::Send { path: back, .. }] if *back == path), "{out:?}");
        assert_eq!(packet_to(&out, "a").message, Message::Ack { seq: 7 });
    }
}

#[test]
fn an_ack_to_a_suspect_carries_the_suspicion() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    fixture.receive("b", Message::Gossip, &[update("a", State::Suspect, 0, &["b"])]);
    let out = fixture.receive("a", Message::Ping { seq: 1 }, &[]);
    let ack = packet_to(&out, "a");
    assert_eq!(reported_status(&ack, "a"), Some(status(State::Suspect, 0)));
}

#[test]
fn a_suspicion_of_this_node_is_refuted_in_the_reply() {
    for state in [State::Suspect, State::Down] {
        let mut fixture = Fixture::with_members(&["a", "b"]);
        let out = fixture.receive("a", Message::Ping { seq: 1 }, &[update("me", state, 0, &["b"])]);
        let ack = packet_to(&out, "a");
        assert_eq!(reported_status(&ack, "me"), Some(status(State::Alive, 1)));
        assert_eq!(ack.header.refutation, Refutation(1));
        // The repeated accusation is stale, and the sender is corrected again.
        let out = fixture.receive("a", Message::Gossip, &[update("me", state, 0, &["b"])]);
        assert_eq!(reported_status(&packet_to(&out, "a"), "me"), Some(status(State::Alive, 1)));
        assert_eq!(fixture.swim.counters().refutations, 1);
    }
}

#[test]
fn only_a_higher_refutation_clears_a_suspicion() {
    let mut fixture = Fixture::with_members(&["a", "b", "c"]);
    fixture.receive("b", Message::Gossip, &[update("a", State::Suspect, 0, &["b"])]);
    assert_eq!(fixture.events(), [Event::Suspected { node: id("a"), by: Some(name("b")) }]);
    fixture.receive("c", Message::Gossip, &[update("a", State::Alive, 0, &[])]);
    assert_eq!(fixture.state("a"), Some(State::Suspect), "an equal refutation proves nothing");
    fixture.receive("c", Message::Gossip, &[update("a", State::Alive, 1, &[])]);
    assert_eq!(fixture.events(), [Event::Refuted { node: id("a"), was: State::Suspect }]);
}

#[test]
fn the_sender_of_a_refuted_update_is_corrected_immediately() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    fixture.receive("b", Message::Gossip, &[update("a", State::Alive, 3, &[])]);
    for state in [State::Suspect, State::Down] {
        let out = fixture.receive("b", Message::Gossip, &[update("a", state, 2, &["b"])]);
        assert_eq!(reported_status(&packet_to(&out, "b"), "a"), Some(status(State::Alive, 3)));
    }
    assert_eq!(fixture.state("a"), Some(State::Alive));
}

#[test]
fn a_down_update_about_a_recently_reachable_member_becomes_a_suspicion() {
    let mut fixture = Fixture::with_members(&["a", "b", "c"]);
    fixture.receive("a", Message::Gossip, &[]);
    fixture.receive("b", Message::Gossip, &[update("a", State::Down, 0, &["b"])]);
    assert_eq!(fixture.state("a"), Some(State::Suspect));
    assert_eq!(fixture.swim.counters().objections, 1);
}

#[test]
fn a_down_update_about_an_unresponsive_member_is_applied() {
    let mut fixture = Fixture::with_members(&["a", "b", "c"]);
    fixture.run_answered(Duration::from_millis(700), &["b", "c"]);
    fixture.out.clear();
    fixture.receive("b", Message::Gossip, &[update("a", State::Down, 0, &["b", "c"])]);
    let down = Event::Down { node: id("a"), why: DownReason::Silent };
    assert!(fixture.events().contains(&down));
    assert_eq!(fixture.state("a"), Some(State::Down));
}

#[test]
fn a_down_member_is_reconnected_after_it_refutes() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    fixture.step(Input::Refused { node: id("a") });
    fixture.out.clear();
    fixture.receive("b", Message::Gossip, &[update("a", State::Alive, 0, &[])]);
    assert_eq!(fixture.state("a"), Some(State::Down), "a stale update does not change the state");
    let out = fixture.receive("b", Message::Gossip, &[update("a", State::Alive, 1, &[])]);
    assert!(out.contains(&Output::Keep { node: id("a"), addr: addr("a") }));
    assert_eq!(fixture.events(), [Event::Refuted { node: id("a"), was: State::Down }]);
}

#[test]
fn left_is_final_for_an_incarnation() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    let out =
        fixture.receive("a", Message::Announce { seq: 4 }, &[update("a", State::Left, 0, &[])]);
    assert!(
        out.contains(&Output::Release { node: id("a") })
            && !out.contains(&Output::Forget { node: id("a") })
    );
    assert_eq!(packet_to(&out, "a").message, Message::AnnounceAck { seq: 4 });
    fixture.receive("b", Message::Gossip, &[update("a", State::Alive, 9, &[])]);
    fixture.receive("b", Message::Gossip, &[update("a", State::Down, 9, &["b"])]);
    assert_eq!(fixture.state("a"), Some(State::Left));
    assert_eq!(fixture.events(), [Event::Left { node: id("a") }]);
    // The leaving node may have missed the acknowledgement, so a repeat is acknowledged again.
    let out = fixture.receive("a", Message::Announce { seq: 4 }, &[]);
    assert_eq!(packet_to(&out, "a").message, Message::AnnounceAck { seq: 4 });
}

#[test]
fn a_later_incarnation_permanently_replaces_an_earlier_one() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    let out = fixture.receive("b", Message::Gossip, &[full("a", 6, 1, meta("a"))]);
    assert!(out.contains(&Output::Forget { node: id("a") }));
    let new = NodeId::new(name("a"), Incarnation(6));
    let expected = [
        Event::Down { node: id("a"), why: DownReason::Superseded },
        Event::Joined { node: new.clone() },
    ];
    assert_eq!(fixture.events(), expected);
    let out = fixture.receive("b", Message::Gossip, &[full("a", 5, 9, meta("a"))]);
    assert_eq!(fixture.swim.state_of(&name("a")), Some((Incarnation(6), State::Alive)));
    assert!(reported_status(&packet_to(&out, "b"), "a").is_some(), "b is corrected");
    // The old incarnation is notified at its source address that it is superseded.
    let out = fixture.receive("a", Message::Ping { seq: 1 }, &[]);
    let [Output::Send { to, addr: at, .. }] = &out[..] else { panic!("{out:?}") };
    assert_eq!((to, *at), (&id("a"), Some(addr("a"))));
    let Message::Gossip = packet_to(&out, "a").message else { panic!("no ack: {out:?}") };
}

#[test]
fn an_update_about_a_later_incarnation_supersedes_this_node() {
    let mut fixture = Fixture::with_members(&["a"]);
    let out = fixture.receive("a", Message::Gossip, &[full("me", 6, 1, meta("me"))]);
    assert!(out.contains(&Output::Superseded));
    assert_eq!(fixture.receive("a", Message::Ping { seq: 1 }, &[]), []);
    fixture.run_answered(Duration::from_secs(3), &[]);
    assert_eq!(all_sent(&fixture.step(Input::Woke)), []);
}

#[test]
fn an_unknown_sender_without_a_record_triggers_a_full_sync() {
    let mut fixture = Fixture::with_members(&["a"]);
    fixture.receive("x", Message::Gossip, &[]);
    let out = fixture.step(Input::Woke);
    assert!(matches!(packet_to(&out, "x").message, Message::SyncDigest { .. }));
    let mut fixture = Fixture::with_members(&["a"]);
    fixture.receive("x", Message::Gossip, &[full("x", 5, 1, meta("x"))]);
    assert_eq!(fixture.events(), [Event::Joined { node: id("x") }]);
    assert!(!all_sent(&fixture.step(Input::Woke)).iter().any(|(to, _)| *to == name("x")));
}

#[test]
fn full_state_is_exchanged_only_when_digests_differ() {
    let mut fixture = Fixture::with_members(&["a"]);
    let digest = fixture.swim.digest();
    assert_eq!(fixture.receive("a", Message::SyncDigest { digest }, &[]), []);
    let out = fixture.receive("a", Message::SyncDigest { digest: digest ^ 1 }, &[]);
    let packets = all_sent(&out);
    assert!(packets.iter().any(|(_, p)| p.message == Message::SyncState { answer: true }));
    assert!(packets.iter().any(|(_, p)| reported_status(p, "me").is_some()));
    let out =
        fixture.receive("a", Message::SyncState { answer: true }, &[full("b", 5, 1, meta("b"))]);
    assert_eq!(fixture.state("b"), Some(State::Alive));
    assert!(all_sent(&out).iter().all(|(_, p)| p.message == Message::SyncState { answer: false }));
}

#[test]
fn a_helper_forwards_the_ack_of_an_indirect_ping() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    let out = fixture.receive("a", Message::PingReq { seq: 40, target: id("b") }, &[]);
    let Message::Ping { seq } = packet_to(&out, "b").message else { panic!("{out:?}") };
    let out = fixture.receive("b", Message::Ack { seq }, &[]);
    let expected = Message::IndirectAck { seq: 40, refutation: Refutation(0) };
    assert_eq!(packet_to(&out, "a").message, expected);
    assert_eq!(fixture.receive("b", Message::Ack { seq }, &[]), [], "a duplicate input is ignored");
}

#[test]
fn a_helper_forwards_a_late_ack_after_its_nack() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    let out = fixture.receive("a", Message::PingReq { seq: 40, target: id("b") }, &[]);
    let Message::Ping { seq } = packet_to(&out, "b").message else { panic!("{out:?}") };
    fixture.out.clear();
    fixture.run_answered(Duration::from_millis(85), &["a"]);
    let nacks =
        all_sent(&fixture.out).into_iter().filter(|(_, p)| p.message == Message::Nack { seq: 40 });
    assert_eq!(nacks.count(), 1);
    let out = fixture.receive("b", Message::Ack { seq }, &[]);
    assert!(matches!(packet_to(&out, "a").message, Message::IndirectAck { .. }));
}

#[test]
fn a_helper_that_cannot_ping_the_target_nacks_immediately() {
    let mut fixture = Fixture::with_members(&["a"]);
    let out = fixture.receive("a", Message::PingReq { seq: 40, target: id("missing") }, &[]);
    assert_eq!(packet_to(&out, "a").message, Message::Nack { seq: 40 });
}

#[test]
fn a_malformed_packet_is_only_counted() {
    let mut fixture = Fixture::with_members(&["a"]);
    for bytes in [&[][..], &[9, 9, 9], &[WIRE_VERSION, 0, 0, 200]] {
        let (from, addr, path) = (id("a"), None, Path::Datagram);
        assert_eq!(fixture.step(Input::Packet { from, addr, path, bytes }), []);
    }
    assert_eq!(fixture.swim.counters().malformed, 3);
}

#[test]
fn a_member_that_exceeds_a_limit_is_refused() {
    let mut fixture = Fixture::with_members(&["a"]);
    let mut large = meta("x");
    large.zone = Some("z".repeat(500));
    fixture.receive("a", Message::Gossip, &[full("x", 5, 1, large)]);
    assert_eq!((fixture.state("x"), fixture.swim.counters().refused_members), (None, 1));
}
