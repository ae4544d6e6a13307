//! `Input::Meta` and `Input::Announce`: metadata changes and announcements.

use super::*;

#[test]
fn a_metadata_change_is_gossiped_with_a_new_version() {
    let mut fixture = Fixture::with_members(&["a"]);
    let mut new = meta("me");
    new.zone = Some("b".into());
    fixture.step(Input::Meta(new.clone()));
    fixture.out.clear();
    fixture.run_answered(Duration::from_secs(1), &["a"]);
    let is_gossiped = all_sent(&fixture.out)
        .into_iter()
        .flat_map(|(_, p)| p.updates)
        .any(|update| matches!(update, Update::Full { meta_version: 2, meta, .. } if *meta == new));
    assert!(is_gossiped);
}

#[test]
fn unchanged_metadata_is_not_gossiped() {
    let mut fixture = Fixture::with_members(&["a"]);
    assert_eq!(fixture.step(Input::Meta(meta("me"))), []);
}

#[test]
fn only_newer_metadata_emits_a_draining_event() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    let mut draining = meta("a");
    draining.draining = true;
    fixture.receive("b", Message::Gossip, &[full("a", 5, 2, draining.clone())]);
    let expected = [Event::MetaChanged { node: id("a") }, Event::Draining { node: id("a") }];
    assert_eq!(fixture.events(), expected);
    fixture.receive("b", Message::Gossip, &[full("a", 5, 1, meta("a"))]);
    fixture.receive("b", Message::Gossip, &[full("a", 5, 2, meta("a"))]);
    assert_eq!(fixture.events(), []);
    assert!(fixture.swim.snapshots().iter().any(|s| s.node == id("a") && *s.meta == draining));
}

#[test]
fn an_announcement_repeats_until_all_reachable_members_acknowledge_it() {
    let mut fixture = Fixture::with_members(&["a", "b"]);
    let out = fixture.step(Input::Announce);
    let Message::Announce { seq } = packet_to(&out, "a").message else { panic!("{out:?}") };
    assert!(!fixture.receive("a", Message::AnnounceAck { seq }, &[]).contains(&Output::Announced));
    assert_eq!(fixture.swim.unannounced(), [name("b")]);
    fixture.out.clear();
    fixture.run_answered(Duration::from_millis(500), &["a", "b"]);
    let again: Vec<_> = all_sent(&fixture.out)
        .into_iter()
        .filter(|(_, p)| p.message == Message::Announce { seq })
        .map(|(to, _)| to)
        .collect();
    assert!(again.len() >= 2 && again.iter().all(|to| *to == name("b")), "{again:?}");
    assert!(fixture.receive("b", Message::AnnounceAck { seq }, &[]).contains(&Output::Announced));
}

#[test]
fn an_announcement_does_not_wait_for_a_down_member() {
    let mut fixture = Fixture::with_members(&["a"]);
    fixture.step(Input::Announce);
    fixture.step(Input::Refused { node: id("a") });
    fixture.out.clear();
    fixture.run_answered(Duration::from_secs(1), &[]);
    assert!(fixture.out.contains(&Output::Announced));
}
