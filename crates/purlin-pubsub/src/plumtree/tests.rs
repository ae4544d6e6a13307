//! Simulations of the core. `PURLIN_SIM_SEEDS` sets the number of seeds, and `PURLIN_SIM_SEED`
//! replays one. The world checks at each delivery that nothing is repeated, skipped or reordered.

use purlin_fixtures::simulation::{replay_seed, seed_count};

use super::{
    world::{Conduct, World},
    *,
};

const CONFIG: Config = Config {
    keep_for: Some(Duration::from_secs(30)),
    origin_bytes_max: 1 << 20,
    bytes_max: 4 << 20,
    send_rate: Rate { per_second: 1 << 20, burst: Duration::from_millis(500) },
    accept_rate: Rate { per_second: 2 << 20, burst: Duration::from_secs(2) },
};

const SECOND: Duration = Duration::from_secs(1);

fn for_seeds(default: u64, scenario: impl Fn(u64)) {
    for seed in replay_seed().map_or_else(|| 0..seed_count(default), |seed| seed..seed + 1) {
        println!("PURLIN_SIM_SEED={seed}");
        scenario(seed);
    }
}

fn message(label: &str, bytes: usize) -> Body {
    Body::Message { label: label.into(), payload: vec![0; bytes].into() }
}

/// Each of `origins` broadcasts `rounds` messages, one every `interval`.
fn chat(world: &mut World, origins: &[usize], rounds: usize, interval: Duration) {
    for _ in 0..rounds {
        for &origin in origins {
            world.broadcast(origin, message("t", 10));
        }
        world.run(interval);
    }
}

/// Asserts that every other running node has exactly `count` messages of `origin`, and no loss.
fn assert_complete(world: &World, origin: usize, count: usize) {
    for node in world.running().into_iter().filter(|node| *node != origin) {
        let all = world.delivered(node, origin);
        let messages = all.iter().filter(|it| matches!(it.entry.body, Body::Message { .. }));
        assert_eq!((messages.count(), all.len()), (count, count), "node {node}, origin {origin}");
    }
}

/// One test for both bars, because computing the rings of 1,000 nodes takes most of its time.
#[test]
fn a_broadcast_reaches_a_thousand_nodes_cheaply_and_survives_the_crash_of_half() {
    for_seeds(1, |seed| {
        let mut world = World::formed(seed, 1_000, CONFIG);
        for round in ["first", "second"] {
            let (start, before) = (world.now, world.payloads);
            let seq = world.broadcast(0, message("t", 10));
            world.run(SECOND * 2 / 5);
            let receipts = world.receipts(0, seq);
            let hops = receipts.iter().map(|it| it.hops).max().unwrap();
            let took = receipts.iter().map(|it| it.at - start).max().unwrap();
            let payloads = world.payloads - before;
            println!("{round} broadcast: {hops} hops, {payloads} payloads, {took:?}");
            assert_eq!(receipts.len(), 999);
            assert!(hops <= 6 && payloads <= 1_200);
        }

        let mut others: Vec<usize> = (1..1_000).collect();
        world.rng.shuffle(&mut others);
        others[..500].iter().for_each(|&node| world.nodes[node].conduct = Conduct::Crashed);
        let start = world.now;
        let seq = world.broadcast(0, message("t", 10));
        world.run(SECOND * 2);
        let mut times: Vec<_> = world.receipts(0, seq).iter().map(|it| it.at - start).collect();
        times.sort();
        println!("with the old view: {} of 499, the last after {:?}", times.len(), times.last());
        assert_eq!(times.len(), world.connected_to(0));
        // Other seeds can cut more nodes off, even the origin.
        assert!(seed > 0 || times.len() * 100 >= 499 * 99);

        world.update_views();
        world.run(SECOND);
        assert_complete(&world, 0, 3);
        let took = world.receipts(0, seq).iter().map(|it| it.at - start).max().unwrap();
        println!("with the new view: all after {took:?}");
    });
}

#[test]
fn many_origins_at_once_do_not_disturb_each_others_trees() {
    for_seeds(1, |seed| {
        let mut world = World::formed(seed, 40, CONFIG);
        let origins = world.running();
        chat(&mut world, &origins, 10, SECOND / 25);
        world.run(SECOND / 2);
        origins.iter().for_each(|&origin| assert_complete(&world, origin, 10));
        println!("{} payloads for {} deliveries", world.payloads, 40 * 39 * 10);
        assert_eq!(world.total(|counts| counts.repairs), 0);
        assert!(world.payloads * 100 <= 40 * 39 * 10 * 105);
    });
}

#[test]
fn a_slow_and_uneven_network_causes_few_repeats() {
    for_seeds(1, |seed| {
        let mut world = World::formed(seed, 40, CONFIG);
        world.delay_max = SECOND / 5;
        chat(&mut world, &[0, 1], 40, SECOND / 4);
        world.run(SECOND * 3);
        [0, 1].into_iter().for_each(|origin| assert_complete(&world, origin, 40));
        println!("{} payloads for {} deliveries", world.payloads, 2 * 39 * 40);
        assert!(world.payloads * 10 <= 2 * 39 * 40 * 12);
    });
}

#[test]
fn relays_that_drop_are_bypassed_and_then_avoided() {
    for_seeds(2, |seed| {
        let mut world = World::formed(seed, 60, CONFIG);
        chat(&mut world, &[0], 1, SECOND / 2);
        let relays = world.nodes[1..].iter_mut().filter(|node| node.core.counts().sent > 0);
        relays.step_by(3).for_each(|node| node.conduct = Conduct::Drops);
        chat(&mut world, &[0], 10, SECOND / 2);
        let repairs = world.total(|counts| counts.repairs);
        chat(&mut world, &[0], 10, SECOND / 2);
        assert_complete(&world, 0, 21);
        assert!(repairs > 0);
        assert!(world.total(|counts| counts.repairs) <= repairs + 2, "the tree has settled");
    });
}

#[test]
fn repeats_stop_at_the_first_hop() {
    let mut world = World::formed(0, 30, CONFIG);
    world.nodes[0].conduct = Conduct::Repeats(5);
    chat(&mut world, &[0], 10, SECOND / 5);
    assert_complete(&world, 0, 10);
    let repeats = world.total(|counts| counts.duplicates);
    assert_eq!(repeats, 4 * world.nodes[0].core.counts().sent);
}

#[test]
fn a_link_that_floods_is_ignored_and_named() {
    let mut world = World::formed(0, 2, CONFIG);
    let flooder = world.ids[0].clone();
    let prune = Frame::Prune { origin: flooder.clone() };
    world.step(1, 0, |core, now, out| {
        (0..101_000).for_each(|_| core.on_frame(now, &flooder, prune.clone(), out));
    });
    assert_eq!(Vec::from_iter(world.nodes[1].core.flooding()), [&flooder]);
    assert!(world.nodes[1].core.counts().throttled >= 999);
    chat(&mut world, &[0], 1, SECOND * 62);
    assert_complete(&world, 0, 1);
    assert_eq!(world.nodes[1].core.flooding().count(), 0);
}

#[test]
fn an_origin_that_floods_is_throttled_by_its_neighbours_and_harms_no_other() {
    let mut world = World::formed(0, 30, CONFIG);
    for _ in 0..500 {
        // Ten times the rate that relays accept.
        world.broadcast(0, message("flood", 200_000));
        world.run(SECOND / 100);
        if world.rng.chance(0.05) {
            world.broadcast(1, message("t", 10));
        }
    }
    world.run(SECOND * 5);
    let sent = world.nodes[1].core.next_seq() - 1;
    assert_complete(&world, 1, usize::try_from(sent).unwrap());
    for node in 1..30 {
        let entries = world.delivered(node, 0);
        let bytes: usize = entries.iter().map(|it| it.entry.bytes()).sum();
        assert!(bytes <= 12 * (2 << 20), "node {node} took {bytes} of 100 MB");
        assert_eq!(entries.last().unwrap().entry.last, 500, "the rest arrives as losses");
        assert!(world.nodes[node].core.bytes() <= CONFIG.bytes_max);
    }
    let named: BTreeSet<_> = world.nodes.iter().flat_map(|node| node.core.flooding()).collect();
    assert_eq!(Vec::from_iter(named), [&world.ids[0]]);
}

#[test]
fn everything_arrives_over_links_that_lose_and_refuse_frames() {
    for_seeds(5, |seed| {
        let mut world = World::formed(seed, 20, CONFIG);
        world.loss = 0.15;
        chat(&mut world, &[0, 1, 2], 15, SECOND / 10);
        world.loss = 0.0;
        world.run(SECOND * 5);
        (0..3).for_each(|origin| assert_complete(&world, origin, 15));
    });
}

#[test]
fn entries_that_have_left_every_buffer_arrive_as_losses_with_their_labels() {
    let mut world = World::formed(0, 5, CONFIG);
    chat(&mut world, &[0], 1, SECOND * 2);
    world.nodes[4].side = 1;
    for label in ["a", "b", "a"] {
        world.broadcast(0, message(label, 10));
    }
    world.run(SECOND * 32);
    world.broadcast(0, message("a", 10));
    world.nodes[4].side = 0;
    world.run(SECOND * 4);
    let bodies: Vec<_> = world.delivered(4, 0).iter().map(|it| it.entry.body.clone()).collect();
    let labelled = BTreeMap::from([("a".into(), 2), ("b".into(), 1)]);
    let lost = Body::Lost(Losses { labelled, unlabelled: 0 });
    assert_eq!(bodies, [message("t", 10), lost, message("a", 10)]);
    assert!(world.delivered(4, 0)[1].entry.age >= SECOND * 32);
}

#[test]
fn a_loss_of_too_many_labels_counts_the_rest_without_one() {
    let mut world = World::formed(0, 2, CONFIG);
    for n in 0..200 {
        world.step(0, 0, |core, now, _| core.skip(now, &n.to_string().into()));
    }
    world.run(SECOND);
    let [only] = world.delivered(1, 0) else { panic!("one entry covers all") };
    let Body::Lost(losses) = &only.entry.body else { panic!("it is a loss") };
    assert_eq!((only.entry.last, losses.labelled.len(), losses.unlabelled), (200, 128, 72));
}

#[test]
fn the_buffer_evicts_from_the_origin_that_has_the_most() {
    let mut world = World::formed(0, 3, Config { bytes_max: 100_000, ..CONFIG });
    chat(&mut world, &[1], 1, SECOND);
    for _ in 0..30 {
        world.broadcast(0, message("large", 10_000));
        world.run(SECOND / 10);
    }
    assert!(world.nodes.iter().all(|node| node.core.bytes() <= 100_000));
    assert_eq!(world.nodes[1].core.own_bytes(), 267);
}

#[test]
fn a_new_node_gets_each_stream_from_its_last_checkpoint() {
    let mut world = World::new(0, 20, Config { keep_for: None, ..CONFIG });
    let (old, all) = (Vec::from_iter(0..19), Vec::from_iter(0..20));
    world.set_views(&old, &old, false);
    let checkpoint = Body::Checkpoint("state".into());
    for body in [message("", 1), checkpoint.clone(), message("", 2)] {
        world.broadcast(0, body);
    }
    world.run(SECOND * 40);
    // The new node's view is incomplete at first, and the others learn of it later.
    world.set_views(&[19], &[18, 19], false);
    world.run(SECOND / 2);
    world.set_views(&[19], &all, false);
    world.run(SECOND / 2);
    let bodies: Vec<_> = world.delivered(19, 0).iter().map(|it| it.entry.body.clone()).collect();
    assert_eq!(bodies[1..], [checkpoint, message("", 2)]);
}

#[test]
fn an_origin_that_was_forgotten_and_returns_is_not_delivered_twice() {
    let mut world = World::formed(0, 10, CONFIG);
    chat(&mut world, &[0], 2, SECOND / 2);
    let others = Vec::from_iter(1..10);
    world.set_views(&others, &others, false);
    chat(&mut world, &[0], 2, SECOND / 2);
    assert_complete(&world, 0, 2);
    world.update_views();
    world.run(SECOND * 2);
    assert_complete(&world, 0, 4);
}

#[test]
fn a_probe_is_confirmed_only_when_every_reachable_member_has_it() {
    let mut world = World::formed(0, 50, CONFIG);
    world.broadcast(0, Body::Probe);
    assert!(!world.nodes[0].core.is_confirmed());
    world.run(SECOND);
    assert!(world.nodes[0].core.is_confirmed());

    world.nodes[7].conduct = Conduct::Crashed;
    world.broadcast(0, Body::Probe);
    world.run(SECOND * 2);
    assert!(!world.nodes[0].core.is_confirmed());
    world.update_views();
    assert!(world.nodes[0].core.is_confirmed());
}

#[test]
fn an_invalid_entry_is_ignored() {
    let mut world = World::formed(0, 2, CONFIG);
    chat(&mut world, &[0], 1, SECOND);
    let origin = world.ids[0].clone();
    let lost = || Body::Lost(Losses::default());
    for (first, last, body) in [(0, 5, lost()), (2, u64::MAX, lost()), (2, 3, message("t", 1))] {
        let entry = Entry { first, last, age: Duration::MAX, body };
        let frame = Frame::Entry { origin: origin.clone(), hops: u8::MAX, entry };
        world.step(1, 0, |core, now, out| core.on_frame(now, &origin, frame, out));
    }
    chat(&mut world, &[0], 1, SECOND);
    assert_complete(&world, 0, 2);
}
