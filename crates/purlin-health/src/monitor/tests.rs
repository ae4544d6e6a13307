use std::{sync::Arc, time::Duration};

use purlin_core::Rng;

use super::{world::World, *};
use crate::{Detector, wire::Record};

const SECOND: Duration = Duration::from_secs(1);

fn settled(nodes: usize) -> World {
    let mut world = World::new(nodes);
    stays_healthy(&mut world, 10);
    world
}

fn slow_if(is_slow: bool) -> Option<u64> {
    Some(if is_slow { 200 } else { 1 })
}

fn named(monitor: &Monitor) -> Vec<String> {
    monitor.verdicts().iter().map(|it| format!("{} {}", it.id.id(), it.nodes.join(" "))).collect()
}

/// Runs for `seconds` and checks that every node then has exactly these verdicts.
#[track_caller]
fn after(world: &mut World, seconds: u32, expected: &[&str]) {
    world.run(SECOND * seconds);
    for monitor in &world.monitors {
        assert_eq!(named(monitor), expected, "{} at {:?}", monitor.me, world.now);
    }
}

#[track_caller]
fn stays_healthy(world: &mut World, seconds: u32) {
    for _ in 0..seconds {
        after(world, 1, &[]);
    }
}

#[test]
fn a_healthy_cluster_sends_no_extra_datagrams() {
    let mut world = settled(5);
    world.extra_datagrams = 0;
    stays_healthy(&mut world, 30);
    assert_eq!(world.extra_datagrams, 0);
}

#[test]
fn two_slow_nodes_are_named_in_small_and_large_clusters() {
    for nodes in [5, 64] {
        let mut world = settled(nodes);
        world.delay_ms = |from, _| slow_if(from < 2);
        after(&mut world, 8, &["SLOW-001 n000", "SLOW-001 n001"]);
    }
}

#[test]
fn a_slow_node_recovers_only_after_twice_the_stated_time() {
    let mut world = settled(3);
    world.delay_ms = |from, _| slow_if(from == 0);
    after(&mut world, 6, &["SLOW-001 n000"]);
    world.delay_ms = |_, _| Some(1);
    after(&mut world, 6, &["SLOW-001 n000"]);
    after(&mut world, 4, &[]);
}

#[test]
fn a_slow_node_stays_slow_when_the_median_rises_a_little() {
    let mut world = settled(5);
    world.delay_ms = |from, _| slow_if(from == 0);
    after(&mut world, 8, &["SLOW-001 n000"]);
    world.delay_ms = |from, _| Some(if from == 0 { 200 } else { 13 });
    after(&mut world, 20, &["SLOW-001 n000"]);
}

#[test]
fn latency_that_is_not_one_nodes_fault_raises_nothing() {
    let patterns: [fn(usize, usize) -> Option<u64>; 5] = [
        |_, _| slow_if(true),
        |from, _| slow_if(from % 5 < 3),
        |from, to| slow_if(from + to == 1),
        |from, to| slow_if((from < 2) != (to < 2)),
        // Far above the median, but below the floor.
        |from, _| Some(if from == 0 { 90 } else { 1 }),
    ];
    for pattern in patterns {
        let mut world = settled(5);
        world.delay_ms = pattern;
        stays_healthy(&mut world, 20);
    }
}

#[test]
fn a_node_in_a_remote_zone_is_slow_only_when_it_gets_slower() {
    let mut world = World::new(5);
    Arc::make_mut(&mut world.view.members[0].meta).zone = Some("far".to_owned());
    world.delay_ms = |from, _| slow_if(from == 0);
    stays_healthy(&mut world, 20);
    world.delay_ms = |from, _| Some(if from == 0 { 400 } else { 1 });
    after(&mut world, 9, &["SLOW-001 n000"]);
    world.delay_ms = |from, _| slow_if(from == 0);
    after(&mut world, 10, &[]);
}

#[test]
fn at_most_a_minority_is_slow() {
    let mut world = settled(4);
    for member in &world.view.members[1..] {
        let findings = vec![Finding::new(Detector::SlowNode, world.now, [0; 3])];
        let record = Record { origin: member.id.clone(), written_ms: 1, age_ms: 0, findings };
        world.monitors[0].gossip.merge(world.now, record);
    }
    world.run(SECOND);
    assert_eq!(named(&world.monitors[0]), ["SLOW-001 n001"]);
}

#[test]
fn a_pause_raises_nothing() {
    let mut world = settled(5);
    for seconds in [1, 4, 20] {
        world.paused = (0, world.now + SECOND * seconds);
        stays_healthy(&mut world, seconds + 3);
    }
}

#[test]
fn a_node_that_is_paused_most_of_the_time_is_slow() {
    let mut world = settled(5);
    for _ in 0..20 {
        world.paused = (0, world.now + Duration::from_millis(380));
        world.run(Duration::from_millis(400));
    }
    after(&mut world, 0, &["SLOW-001 n000"]);
}

#[test]
fn random_loss_raises_nothing() {
    let mut world = settled(5);
    world.loss = 0.3;
    stays_healthy(&mut world, 300);
}

#[test]
fn a_link_that_never_worked_in_one_direction_is_named() {
    let mut world = World::new(5);
    world.delay_ms = |from, to| ((from, to) != (1, 3)).then_some(1);
    after(&mut world, 12, &["NET-001 n001 n003"]);
}

#[test]
fn only_the_wrong_clocks_are_named() {
    for nodes in [5, 64] {
        let mut world = settled(nodes);
        world.clock_ahead_ms = |node| [900, -3_600_000, 100].get(node).copied().unwrap_or(0);
        after(&mut world, 9, &["CLOCK-001 n000", "CLOCK-001 n001"]);
    }
}

#[test]
fn asymmetric_delay_is_no_clock_offset() {
    let mut world = settled(5);
    world.delay_ms = |from, _| Some(if from == 0 { 1_500 } else { 1 });
    after(&mut world, 15, &["SLOW-001 n000"]);
}

#[test]
fn the_start_of_a_fault_is_given_on_the_readers_clock() {
    let mut world = settled(5);
    let start_ms = world.wall(4).as_millis();
    world.clock_ahead_ms = |node| if node == 0 { 3_600_000 } else { 0 };
    world.run(SECOND * 20);
    assert!(world.monitors[4].verdicts()[0].since_ms.abs_diff(start_ms) < 2_000);
}

#[test]
fn a_verdict_expires_when_its_origin_stops_sending() {
    let mut world = settled(5);
    world.delay_ms = |from, _| slow_if(from == 0);
    after(&mut world, 8, &["SLOW-001 n000"]);
    world.delay_ms = |from, to| (from != 0 && to != 0).then_some(1);
    after(&mut world, 32, &[]);
}

#[test]
fn an_older_release_gets_a_few_offers_and_no_attachment() {
    let mut world = World::new(2);
    let (old, wall) = (world.view.members[1].id.clone(), world.wall(0));
    let (monitor, mut sent) = (&mut world.monitors[0], Vec::new());
    for now in (0..40).map(|n| world.now + TICK * n) {
        monitor.incoming(now, wall, &old, &Attachment::None);
        sent.push(monitor.outgoing(now, wall, &old, 1_000));
        assert_eq!(monitor.tick(now, wall, &world.view), []);
    }
    sent.retain(|attachment| *attachment != Attachment::None);
    assert_eq!(sent, vec![Attachment::Offer; 3]);
}

#[test]
fn a_member_whose_datagrams_stop_before_its_first_offer_gets_frequent_offers() {
    let mut world = World::new(2);
    let (member, wall) = (world.view.members[1].id.clone(), world.wall(0));
    let monitor = &mut world.monitors[0];
    monitor.incoming(world.now, wall, &member, &Attachment::None);
    for now in (0..10).map(|n| world.now + SECOND * n) {
        assert_eq!(monitor.outgoing(now, wall, &member, 1_000), Attachment::Offer);
    }
}

#[test]
fn damaged_attachments_cause_no_panic() {
    let (mut world, mut rng) = (settled(3), Rng::from_seed(2));
    let (from, wall) = (world.view.members[1].id.clone(), world.wall(0));
    let echo = Some(wire::Echo { sent: wire::timestamp(world.now), wall_ms: u64::MAX });
    let stamp = Stamp { sent: 0, unanswered: 255, median_us: u32::MAX, wants_reply: true, echo };
    for written_ms in 0..500 {
        let extreme = |id: &Detector| Finding::new(*id, world.now, [i64::MIN; 3]).about("x");
        let findings = Detector::ALL.iter().map(extreme).collect();
        let record = Record { origin: from.clone(), written_ms, age_ms: 0, findings };
        let mut bytes = [stamp.encode(), record.encode()].concat();
        let at = rng.below(bytes.len());
        bytes[at] = rng.next_u64().to_le_bytes()[0];
        world.monitors[0].incoming(world.now, wall, &from, &Attachment::Bytes(bytes));
        world.monitors[0].tick(world.now, wall, &world.view);
    }
}
