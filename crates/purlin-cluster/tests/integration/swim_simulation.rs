//! Tests the membership guarantees by running the pure core on a seeded, simulated network.

use std::time::Duration;

use purlin_cluster::swim::{Event, Input, Meta, Output, State, Swim};
use purlin_core::{Incarnation, Instant, NodeId, Rng};

use crate::world::{World, addr, lan, ms, name, secs, sweep};

/// Runs until all other nodes have marked `of` down, and returns the time that took.
fn detection(world: &mut World, of: usize, within: Duration) -> Duration {
    let observers: Vec<_> = world.up().into_iter().filter(|n| *n != of).collect();
    world.until("all others see it down", within, |w| w.all_see(&observers, of, State::Down))
}

fn assert_none_down(world: &World) {
    let down_events = world.down_events();
    assert!(
        down_events.is_empty(),
        "no node crashed, but members were marked down: {down_events:?}\n{}",
        world.describe()
    );
}

fn assert_only_down(world: &World, crashed: &[usize]) {
    let crashed: Vec<_> = crashed.iter().map(|n| name(*n)).collect();
    let down_events: Vec<_> = world
        .down_events()
        .into_iter()
        .filter(|(.., node)| !crashed.contains(&node.name))
        .collect();
    assert!(
        down_events.is_empty(),
        "running members were marked down: {down_events:?}\n{}",
        world.describe()
    );
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let trace = |seed| {
        let mut world = World::formed(seed, 5, lan());
        world.loss = 0.2;
        world.run_for(secs(10));
        world.crash(2);
        world.run_for(secs(10));
        (world.trace, world.steps)
    };
    assert_eq!(trace(7), trace(7));
    assert_ne!(trace(7), trace(8));
}

#[test]
fn an_unresponsive_node_of_three_is_down_within_two_seconds() {
    sweep(40, |seed| {
        let mut world = World::formed(seed, 3, lan());
        world.run_for(ms(seed * 13 % 1_000));
        world.crash(2);
        let took = detection(&mut world, 2, secs(5));
        assert!(took <= secs(2), "took {took:?}\n{}", world.describe());
        assert_only_down(&world, &[2]);
    });
}

#[test]
fn a_node_that_refuses_connections_is_down_immediately() {
    sweep(8, |seed| {
        let mut world = World::formed(seed, 3, lan());
        world.resets = true;
        world.crash(1);
        let took = detection(&mut world, 1, secs(1));
        assert!(took <= ms(10), "took {took:?}");
    });
}

/// The control channel connects shortly before the peer's first packet makes it a member.
#[test]
fn a_node_connected_before_joining_is_down_when_its_address_refuses() {
    let config = lan().build().unwrap();
    let now = Instant::from_start(secs(1));
    let swim = |n: usize| {
        let id = NodeId::new(name(n), Incarnation(1));
        let rng = Rng::from_seed(n as u64);
        Swim::new(config.clone(), id, Meta::new(addr(n)), now, rng).unwrap()
    };
    let (mut here, mut there) = (swim(0), swim(1));
    let (mut out, mut unused) = (Vec::new(), Vec::new());
    here.step(now, Input::Met { node: there.node().clone() }, &mut unused);
    there.step(now, Input::Met { node: here.node().clone() }, &mut out);
    for output in out {
        if let Output::Send { path, bytes, .. } = output {
            let from = there.node().clone();
            here.step(now, Input::Packet { from, addr: None, path, bytes: &bytes }, &mut unused);
        }
    }
    assert_eq!(here.state_of(&name(1)), Some((Incarnation(1), State::Alive)));
    here.step(now, Input::Refused { node: there.node().clone() }, &mut unused);
    assert_eq!(here.state_of(&name(1)), Some((Incarnation(1), State::Down)));
}

#[test]
fn views_follow_a_partition_within_seconds() {
    sweep(40, |seed| {
        let mut world = World::formed(seed, 3, lan());
        world.run_for(ms(seed * 17 % 1_000));
        world.partition(&[0, 1], &[2]);
        let took = world.until("both sides detect the partition", secs(10), |w| {
            w.all_see(&[0, 1], 2, State::Down)
                && w.state_seen_by(2, 0) == Some(State::Down)
                && w.state_seen_by(2, 1) == Some(State::Down)
        });
        assert!(took <= secs(3), "seen after {took:?}\n{}", world.describe());
        assert_eq!(world.state_seen_by(0, 1), Some(State::Alive));
        world.run_for(ms(5_000 + seed * 41 % 3_000));
        world.heal();
        let took = world.until("healed", secs(10), World::agrees);
        assert!(took <= secs(5), "healed after {took:?}\n{}", world.describe());
    });
}

#[test]
fn one_way_loss_marks_no_member_down() {
    sweep(12, |seed| {
        let mut world = World::formed(seed, 3, lan());
        world.cut(0, 1);
        world.run_for(secs(30));
        assert_none_down(&world);
        world.heal();
        world.run_for(secs(10));
        assert!(world.agrees(), "{}", world.describe());
        assert_none_down(&world);
    });
}

#[test]
fn one_broken_link_marks_no_member_down() {
    sweep(12, |seed| {
        let mut world = World::formed(seed, 3, lan());
        world.partition(&[0], &[1]);
        world.run_for(secs(30));
        assert_none_down(&world);
    });
}

#[test]
fn blocked_datagrams_mark_no_member_down_while_the_control_channel_works() {
    sweep(4, |seed| {
        let mut world = World::formed(seed, 3, lan());
        world.loss = 1.0;
        world.run_for(secs(30));
        assert_none_down(&world);
    });
}

#[test]
fn a_paused_node_returns_without_other_members_being_suspected() {
    sweep(24, |seed| {
        let nodes = [3, 5, 12][usize::try_from(seed % 3).unwrap()];
        let mut world = World::formed(seed, nodes, lan());
        world.run_for(ms(seed * 29 % 1_000));
        world.pause(1);
        let others = world.others(1);
        world.until("the others see it down", secs(4), |w| w.all_see(&others, 1, State::Down));
        world.run_for(secs(8));
        world.resume(1);
        world.until("all are back", secs(5), World::agrees);
        world.run_for(secs(10));
        assert!(world.agrees());
        for (n, node) in &world.nodes {
            for (_, event) in &node.events {
                let (Event::Suspected { node: about, .. } | Event::Down { node: about, .. }) =
                    event
                else {
                    continue;
                };
                assert_eq!(about.name, name(1), "n{n}: {event:?}\n{}", world.describe());
                assert_ne!(*n, 1, "the stopped node suspected another member: {event:?}");
            }
        }
    });
}

#[test]
fn short_stalls_mark_no_member_down() {
    sweep(8, |seed| {
        let mut world = World::formed(seed, 5, lan());
        let mut rng = Rng::from_seed(seed);
        for _ in 0..100 {
            let n = rng.below(5);
            world.pause(n);
            world.run_for(ms(50) + rng.jitter(ms(350)));
            world.resume(n);
            world.run_for(rng.jitter(ms(300)));
        }
        assert_none_down(&world);
    });
}

#[test]
fn a_member_that_left_stays_left_in_every_view() {
    sweep(12, |seed| {
        let mut world = World::formed(seed, 5, lan());
        world.loss = 0.2;
        let old = world.nodes[&4].swim.node().clone();
        world.input(4, Input::Leave);
        world.until("all have confirmed", secs(3), |w| w.nodes[&4].announced == 1);
        let others = world.others(4);
        assert!(world.all_see(&others, 4, State::Left), "{}", world.describe());
        world.crash(4);
        world.run_for(secs(60));
        assert!(world.all_see(&others, 4, State::Left));
        for n in others {
            assert!(!world.nodes[&n].kept.contains(&old), "n{n} still dials a member that left");
        }
        assert_none_down(&world);
    });
}

#[test]
fn a_node_that_was_cut_off_learns_that_a_down_member_has_left() {
    sweep(24, |seed| {
        let mut world = World::formed(seed, 3, lan());
        world.partition(&[0], &[1, 2]);
        world.run_for(ms(1_000));
        world.input(2, Input::Leave);
        world.run_for(ms(2_000 + seed * 200));
        world.crash(2);
        world.heal();
        world.until("n0 sees the leave", secs(45), |w| w.all_see(&[0], 2, State::Left));
    });
}

#[test]
fn a_restart_permanently_replaces_the_old_incarnation() {
    sweep(16, |seed| {
        let mut world = World::formed(seed, 5, lan());
        world.loss = 0.1;
        world.resets = seed % 2 == 0;
        let old = world.nodes[&3].swim.node().clone();
        world.crash(3);
        // Depending on the seed, restart before the node is suspect, while it is, or after it is
        // down.
        world.run_for(ms(seed * 97 % 3_000));
        world.restart(3, 0);
        let took = world.until("back", secs(5), World::agrees);
        assert!(took <= secs(2), "took {took:?}");
        world.clear_records();
        world.run_for(secs(30));
        assert!(world.agrees());
        for node in world.nodes.values() {
            for (_, event) in &node.events {
                assert!(
                    !matches!(event, Event::Joined { node } | Event::Refuted { node, .. } if *node == old),
                    "{event:?}"
                );
            }
        }
    });
}

#[test]
fn all_members_adopt_the_later_of_two_incarnations() {
    let mut world = World::formed(1, 3, lan());
    // Model a second process with the same name by replacing the old node without a crash.
    let old = world.nodes.remove(&2).unwrap();
    world.restart_as(2, &old);
    world.run_for(secs(3));
    assert!(world.agrees(), "{}", world.describe());
}

#[test]
fn the_cluster_forms_again_after_all_nodes_restart() {
    sweep(4, |seed| {
        let mut world = World::formed(seed, 9, lan());
        for n in 0..9 {
            world.crash(n);
        }
        world.run_for(secs(1));
        for n in 0..9 {
            let seed_node = if n == 0 { 8 } else { 0 };
            world.restart(n, seed_node);
            world.run_for(ms(100));
        }
        for n in 1..9 {
            world.meet(n, 0);
        }
        world.until("all are back", secs(10), World::agrees);
    });
}

#[test]
fn partitioned_halves_merge_after_the_heal() {
    sweep(3, |seed| {
        let mut world = World::formed(seed, 16, lan());
        let (a, b): (Vec<_>, Vec<_>) = (0..16).partition(|n| n % 2 == 0);
        world.partition(&a, &b);
        world.run_for(secs(20));
        for n in &a {
            assert!(
                b.iter().all(|m| world.state_seen_by(*n, *m) == Some(State::Down)),
                "{}",
                world.describe()
            );
            assert!(a.iter().all(|m| m == n || world.state_seen_by(*n, *m) == Some(State::Alive)));
        }
        world.heal();
        let took = world.until("healed", secs(20), World::agrees);
        assert!(took <= secs(5), "{took:?}");
    });
}

#[test]
fn views_converge_after_random_faults() {
    sweep(16, |seed| {
        let mut world = World::formed(seed, 7, lan());
        let mut rng = Rng::from_seed(seed ^ 0x5eed);
        for _ in 0..30 {
            let (a, b) = (rng.below(7), rng.below(7));
            match rng.below(8) {
                0 if a != b => world.cut(a, b),
                1 => world.heal(),
                2 if world.up().len() > 4 && world.is_up(a) => world.crash(a),
                3 if !world.is_up(a) => {
                    let up = world.up();
                    let to = up[rng.below(up.len())];
                    world.restart(a, to);
                }
                4 if world.is_up(a) => world.pause(a),
                5 => (0..7)
                    .filter(|n| world.nodes[n].paused)
                    .collect::<Vec<_>>()
                    .into_iter()
                    .for_each(|n| world.resume(n)),
                6 => world.loss = [0.0, 0.1, 0.3, 0.5][rng.below(4)],
                _ => world.duplicates = [0.0, 0.2, 0.5][rng.below(3)],
            }
            world.run_for(ms(200) + rng.jitter(secs(2)));
        }
        world.heal();
        world.loss = 0.0;
        for n in 0..7 {
            if world.nodes[&n].paused {
                world.resume(n);
            }
            if !world.is_up(n) {
                let up = world.up();
                let to = up[rng.below(up.len())];
                world.restart(n, to);
            }
        }
        // Model discovery: a restarted node retries its seeds until it finds a member.
        for n in 1..7 {
            world.meet(n, 0);
        }
        world.until("agreement after the storm", secs(15), World::agrees);
    });
}

#[test]
fn a_slow_node_is_not_marked_down() {
    sweep(4, |seed| {
        let mut world = World::formed(seed, 16, lan());
        world.slow.insert(3, ms(300));
        world.slow.insert(7, ms(250));
        world.run_for(secs(60));
        assert_none_down(&world);
    });
}

#[test]
fn metadata_reaches_all_members() {
    let mut world = World::formed(3, 32, lan());
    let mut meta = world.nodes[&5].swim.meta().as_ref().clone();
    meta.draining = true;
    meta.roles.insert("web".to_owned());
    world.input(5, Input::Meta(meta.clone()));
    let took = world.until("all members have the metadata", secs(5), |w| {
        w.up()
            .iter()
            .all(|n| w.snapshots(*n)[..].iter().any(|s| s.node.name == name(5) && *s.meta == meta))
    });
    assert!(took <= secs(1), "{took:?}");
}

/// Traffic and detection targets at 128 nodes. Slow in debug builds, so few seeds here;
/// `PURLIN_SIM_SEEDS` runs more.
mod at_128_nodes {
    use super::*;

    #[test]
    fn a_crash_is_detected_in_three_seconds_within_the_traffic_budget() {
        sweep(1, |seed| {
            let mut world = World::formed(seed, 128, lan());
            world.run_for(secs(5));
            world.clear_records();
            world.run_for(secs(20));
            let rate = world.bytes_per_node_second(secs(20));
            assert!(rate < 500.0, "{rate} B/s");
            assert_none_down(&world);
            world.run_for(ms(seed * 331 % 1_000));
            world.crash(64);
            let took = detection(&mut world, 64, secs(10));
            println!("seed {seed}: idle {rate:.0} B/s per node, last observer after {took:?}");
            assert!(took < secs(3), "took {took:?}");
            assert_only_down(&world, &[64]);
        });
    }

    #[test]
    fn only_a_crashed_node_is_down_at_25_percent_datagram_loss() {
        sweep(1, |seed| {
            let mut world = World::formed(seed, 128, lan());
            // Datagrams only: the control channel would hide most of the loss.
            world.control = false;
            world.loss = 0.25;
            world.clear_records();
            world.run_for(secs(15));
            let rate = world.bytes_per_node_second(secs(15));
            assert_none_down(&world);
            world.crash(64);
            let took = detection(&mut world, 64, secs(20));
            println!("seed {seed}: {rate:.0} B/s per node, last observer after {took:?}");
            assert_only_down(&world, &[64]);
        });
    }
}
