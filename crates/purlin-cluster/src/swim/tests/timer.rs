//! `Input::Woke`: the timers of probes and suspicions. Early and late wake-ups are harmless.

use super::*;

/// Counts the pings sent to `to` and clears the recorded outputs.
fn pings(fixture: &mut Fixture, to: &str) -> usize {
    let out = std::mem::take(&mut fixture.out);
    let to = name(to);
    all_sent(&out)
        .iter()
        .filter(|(node, p)| *node == to && matches!(p.message, Message::Ping { .. }))
        .count()
}

#[test]
fn every_member_is_probed_repeatedly() {
    let mut fixture = Fixture::with_members(&["a", "b", "c"]);
    fixture.run_answered(Duration::from_secs(3), &["a", "b", "c"]);
    let out = std::mem::take(&mut fixture.out);
    for to in ["a", "b", "c"] {
        fixture.out.clone_from(&out);
        assert!(pings(&mut fixture, to) >= 2, "{to}");
    }
}

#[test]
fn an_early_or_repeated_wake_up_does_nothing() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    fixture.step(Input::Woke);
    for _ in 0..10 {
        assert_eq!(fixture.step(Input::Woke), []);
    }
}

#[test]
fn an_unresponsive_member_is_down_after_all_probe_attempts_fail() {
    let mut fixture = Fixture::with_members(&["a", "b", "c"]);
    fixture.run_answered(Duration::from_secs(5), &["b", "c"]);
    let out = std::mem::take(&mut fixture.out);
    let requests = all_sent(&out)
        .into_iter()
        .filter(
            |(_, p)| matches!(&p.message, Message::PingReq { target, .. } if *target == id("a")),
        )
        .count();
    assert!(requests >= 2, "{requests} requests");
    let over_control = out
        .iter()
        .any(|o| matches!(o, Output::Send { to, path: Path::Control, .. } if *to == id("a")));
    assert!(over_control, "the last attempt uses both paths");
    fixture.out = out;
    let me = Some(name("me"));
    let expected = [
        Event::Suspected { node: id("a"), by: me },
        Event::Down { node: id("a"), why: DownReason::Silent },
    ];
    assert_eq!(fixture.events(), expected);
}

#[test]
fn a_suspect_that_answers_in_time_is_never_down() {
    let mut fixture = Fixture::with_members(&["a", "b", "c"]);
    fixture.receive("b", Message::Gossip, &[update("a", State::Suspect, 0, &["b", "c"])]);
    fixture.run_answered(Duration::from_secs(5), &["a", "b", "c"]);
    assert_eq!(fixture.state("a"), Some(State::Suspect), "no refutation has arrived yet");
    fixture.receive("a", Message::Gossip, &[update("a", State::Alive, 1, &[])]);
    assert_eq!(fixture.state("a"), Some(State::Alive));
}

#[test]
fn only_down_members_are_recontacted() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    fixture.step(Input::Refused { node: id("a") });
    fixture.receive("b", Message::Gossip, &[update("b", State::Left, 0, &[])]);
    fixture.out.clear();
    fixture.run_answered(Duration::from_secs(20), &[]);
    let contacts: Vec<_> =
        fixture.out.iter().filter(|o| matches!(o, Output::Recontact { .. })).cloned().collect();
    assert!((9..=16).contains(&contacts.len()), "{} contacts in 20 s", contacts.len());
    assert!(contacts.iter().all(|k| *k == Output::Recontact { node: id("a"), addr: addr("a") }));
}

#[test]
fn a_recontact_carries_the_down_status() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    fixture.step(Input::Refused { node: id("a") });
    fixture.out.clear();
    fixture.run_answered(Duration::from_millis(700), &["b"]);
    let out = std::mem::take(&mut fixture.out);
    let contact =
        all_sent(&out).into_iter().find(|(to, _)| *to == name("a")).expect("a contact attempt").1;
    assert_eq!(reported_status(&contact, "a"), Some(status(State::Down, 0)));
}

#[test]
fn a_local_stall_causes_no_suspicion() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    fixture.step(Input::Woke);
    // The node stalls for ten seconds while it is probing both members.
    fixture.run_answered(Duration::from_millis(300), &[]);
    fixture.out.clear();
    fixture.now = fixture.now + Duration::from_secs(10);
    fixture.step(Input::Woke);
    assert_eq!(fixture.swim.counters().stalls, 1);
    fixture.run_answered(Duration::from_secs(2), &["a", "b"]);
    assert_eq!(fixture.events(), []);
}

#[test]
fn a_stale_update_cannot_restore_a_removed_member() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    fixture.receive("b", Message::Gossip, &[update("a", State::Left, 0, &[])]);
    fixture.run_answered(Duration::from_secs(601), &["b"]);
    assert_eq!(fixture.state("a"), None);
    fixture.out.clear();
    let out = fixture.receive("b", Message::Gossip, &[full("a", 5, 1, meta("a"))]);
    assert_eq!(fixture.state("a"), None);
    assert_eq!(reported_status(&packet_to(&out, "b"), "a").map(|s| s.state), Some(State::Left));
    fixture.receive("b", Message::Gossip, &[full("a", 6, 1, meta("a"))]);
    assert_eq!(fixture.state("a"), Some(State::Alive), "a later incarnation may join");
}
