//! Cells on whole nodes, and the deliberate bugs that the scenario `cells` must detect.
//!
//! These tests run in the simulator because they need several clusters, and wait for leases and alarms.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::{
    Node, NodeBuilder,
    cells::{CellError, Direction, Export, Route},
    coordination::catalogue::Autopilot,
    core::Outcome,
    events::{NewEvent, Query},
    net::Method,
    pubsub::Publication,
    replica::{Flag, Reason},
};
use purlin_sim::{World, ms, secs};

use crate::{catalogue::catalogue, damaged_copies::change_log, events::assert_detected};

pub(crate) const VOTERS: &str = "a--a1,b--b1,c--c1";
pub(crate) const HOSTS: [&str; 3] = ["a1", "b1", "c1"];
const WHERE: Method<u32, (String, String)> = Method::new("test.where");

pub(crate) fn configure(node: NodeBuilder) -> NodeBuilder {
    node.services([]).set("detectors.enabled", "false").set("cells.lease", "3s")
}

/// The cell `a` has `hosts`, and `b` and `c` one host each.
pub(crate) fn federation(hosts: &[&str]) -> World {
    let mut world = World::builder(1).latency(ms(5), ms(10)).build();
    world.start_cells(&[("a", hosts), ("b", &["b1"]), ("c", &["c1"])], configure).unwrap();
    world
}

pub(crate) fn on<T: Send + 'static, F>(
    world: &mut World,
    host: &str,
    act: impl FnOnce(Node) -> F,
) -> T
where
    F: Future<Output = Result<T, CellError>> + Send + 'static,
{
    world.on(host, act).unwrap().unwrap()
}

pub(crate) fn export(world: &mut World, hosts: &[&str], export: &Export) {
    for host in hosts {
        let export = export.clone();
        on(world, host, async move |node| node.cells().export(export).await);
    }
}

pub(crate) fn wait(world: &mut World, time: Duration) {
    world.run_for(time).unwrap();
}

pub(crate) fn alarms(world: &mut World, host: &str) -> String {
    world.on(host, async |node| format!("{:?}", node.host().alarms().await)).unwrap()
}

pub(crate) fn count(world: &World, host: &str, name: &str) -> Option<i128> {
    world.at(host, |node| node.cells().crdt().unwrap().read(name).map(|it| it.count())).unwrap()
}

pub(crate) fn add(world: &World, host: &str, name: &str, by: i64) {
    world.at(host, |node| node.cells().crdt().unwrap().add(name.to_owned(), by).unwrap()).unwrap();
}

/// Collects the payloads of `pattern`, each with the value of the header `purlin-gap`.
pub(crate) fn collect(
    world: &mut World,
    host: &str,
    pattern: &'static str,
) -> Arc<Mutex<Vec<String>>> {
    let received = Arc::<Mutex<Vec<String>>>::default();
    let filled = Arc::clone(&received);
    world.spawn(host, async move |node| {
        let mut subscription = node.pubsub().subscribe(pattern).unwrap();
        while let Some(message) = subscription.recv().await {
            let gap = message
                .headers()
                .get("purlin-gap")
                .map(|it| format!(" after {it}"))
                .unwrap_or_default();
            filled.lock().push(format!("{:.8}{gap}", String::from_utf8_lossy(message.payload())));
        }
    });
    wait(world, ms(200));
    received
}

pub(crate) fn publish(world: &World, host: &str, topic: &str, payload: String) {
    world.at(host, |node| node.pubsub().publish(topic, payload).unwrap()).unwrap();
}

#[test]
fn a_topic_crosses_once_and_only_between_cells_that_declare_it() {
    let mut world = federation(&["a1", "a2", "a3", "a4"]);
    export(&mut world, &["a4", "b1"], &Export::topics("x/open/**"));
    let received = ["a4", "b1", "c1"].map(|host| collect(&mut world, host, "x/**"));
    publish(&world, "a4", "x/open/1", "from a".into());
    publish(&world, "a4", "x/closed", "private".into());
    wait(&mut world, secs(3));
    publish(&world, "b1", "x/open/2", "from b".into());
    wait(&mut world, secs(3));
    assert_eq!(
        received.map(|it| it.lock().join(",")),
        ["from a,private,from b", "from a,from b", ""]
    );
}

#[test]
fn a_paused_topic_catches_up_from_its_buffer_and_reports_the_gap() {
    let mut world = federation(&["a1"]);
    export(&mut world, &["a1", "b1"], &Export::topics("x"));
    let received = collect(&mut world, "b1", "x");
    wait(&mut world, secs(2));
    on(&mut world, "a1", async |node| node.cells().pause(None, true).await);
    for number in 0..20 {
        publish(&world, "a1", "x", format!("{number:<8}{}", "0".repeat(1_000_000)));
        wait(&mut world, ms(10));
    }
    wait(&mut world, secs(20));
    assert!(received.lock().is_empty());
    assert!(alarms(&mut world, "b1").contains("topics:x is paused in a"));
    on(&mut world, "a1", async |node| node.cells().pause(None, false).await);
    wait(&mut world, secs(5));
    let received = received.lock();
    assert_eq!((received[0].as_str(), received.len()), ("4        after 4", 16));
}

#[test]
fn a_subscriber_on_any_node_gets_a_gap_for_a_topic_that_an_export_has_dropped() {
    let mut world = federation(&["a1", "a2", "a3"]);
    export(&mut world, &["a1", "a2", "a3", "b1"], &Export::topics("x/*"));
    let subscribe =
        |host| world.at(host, |node| node.pubsub().subscribe("x/rare").unwrap()).unwrap();
    let subscriptions = ["a1", "a2", "a3"].map(subscribe);
    wait(&mut world, secs(5));
    on(&mut world, "b1", async |node| node.cells().pause(None, true).await);
    for topic in ["x/rare"].into_iter().chain(["x/busy"; 17]) {
        publish(&world, "b1", topic, "0".repeat(1_000_000));
        wait(&mut world, ms(10));
    }
    on(&mut world, "b1", async |node| node.cells().pause(None, false).await);
    wait(&mut world, secs(8));
    for mut subscription in subscriptions {
        let next = world.on("a1", async move |_| subscription.recv_or_gap().await).unwrap();
        assert!(matches!(next, Err(1..)), "{next:?}");
    }
}

#[test]
fn a_subscriber_gets_a_gap_when_its_own_cell_changes_its_active_gateway() {
    let mut world = federation(&["a1", "a2", "a3", "a4"]);
    export(&mut world, &["a1", "b1"], &Export::topics("x"));
    let subscription = world.at("a4", |node| node.pubsub().subscribe("x").unwrap()).unwrap();
    wait(&mut world, secs(5));
    assert_eq!(subscription.lagged(), 0);
    let groups = world.at("a1", |node| node.raft().unwrap().statuses()).unwrap();
    let active = groups.into_iter().find(|it| it.name.contains("cell")).unwrap().leader.unwrap();
    publish(world.crash(active.as_str()), "b1", "x", "lost".into());
    wait(&mut world, secs(20));
    assert!(subscription.lagged() > 0);
}

#[test]
fn a_delayed_message_of_a_former_gateway_never_follows_those_of_its_successor() {
    let mut world = federation(&["a1", "a2", "a3", "a4"]);
    let activate = |world: &mut World, host| {
        let transfer = async |node: Node| {
            node.raft().unwrap().transfer("purlin.cells", &node.id().name, secs(5)).await
        };
        world.on(host, transfer).unwrap().unwrap();
    };
    export(&mut world, &["a1", "b1"], &Export::topics("x"));
    activate(&mut world, "a1");
    let received = collect(&mut world, "a4", "x");
    wait(&mut world, secs(5));
    publish(world.delay_between("a1", "a4", secs(3), ms(0)), "b1", "x", "first".into());
    wait(&mut world, ms(200));
    activate(&mut world, "a2");
    wait(&mut world, secs(1));
    publish(&world, "b1", "x", "second".into());
    wait(&mut world, secs(10));
    assert_eq!(*received.lock(), ["second after unknown"]);
}

#[test]
fn the_global_vote_of_a_gateway_counts_although_its_own_cell_cannot_reach_it() {
    let mut world = federation(&["a1", "a2", "a3", "a4"]);
    let is_needed = async |node: Node| {
        let catalogue = catalogue(&node);
        catalogue.global_need(&"a1".parse().unwrap(), &catalogue.survey().await).await.is_some()
    };
    world.run_for(secs(5)).unwrap().crash("a1").run_for(secs(20)).unwrap();
    assert_eq!(["a2", "a4"].map(|host| world.on(host, is_needed).unwrap()), [false; 2]);
    world.restart("a1").unwrap().run_for(secs(10)).unwrap();
    world.partition(["a1"], ["a2", "a3", "a4"]).crash("c1").run_for(secs(20)).unwrap();
    assert_eq!(["a2", "a4"].map(|host| world.on(host, is_needed).unwrap()), [true; 2]);
}

#[test]
fn an_export_sends_no_more_than_its_budget() {
    let mut world = federation(&["a1"]);
    export(&mut world, &["a1", "b1"], &Export::topics("x").budget(10_000).compressed(false));
    let received = collect(&mut world, "b1", "x");
    (0..200).for_each(|_| publish(&world, "a1", "x", "0".repeat(1_000)));
    wait(&mut world, secs(8));
    let count = received.lock().len();
    assert!((60..=105).contains(&count), "{count}");
    wait(&mut world, secs(15));
    assert_eq!(received.lock().len(), 200);
}

#[test]
fn a_program_that_publishes_imported_messages_again_causes_an_alarm_and_no_loop() {
    let mut world = federation(&["a1"]);
    export(&mut world, &HOSTS, &Export::topics("x/**"));
    world.spawn("b1", async |node| {
        let mut subscription = node.pubsub().subscribe("x/in").unwrap();
        while let Some(message) = subscription.recv().await {
            let headers = message.headers().iter();
            let copy = headers
                .fold(Publication::new("copy"), |copy, (name, value)| copy.header(name, value));
            node.pubsub().publish("x/out", copy).unwrap();
        }
    });
    let received = collect(&mut world, "a1", "x/out");
    (0..20).for_each(|_| publish(&world, "a1", "x/in", "original".into()));
    wait(&mut world, secs(3));
    assert!(received.lock().is_empty());
    assert!(alarms(&mut world, "b1").contains("export_loop"));
}

#[test]
fn exported_crdts_merge_after_days_apart_and_a_later_export_removes_nothing() {
    let mut world = federation(&["a1", "a2"]);
    export(&mut world, &HOSTS, &Export::crdt("cells/a/"));
    for name in ["cells/a/sum", "cells/later", "cells/a/removed"] {
        add(&world, "a2", name, 1);
    }
    wait(&mut world, secs(3));
    assert_eq!(
        (count(&world, "c1", "cells/a/sum"), count(&world, "c1", "cells/later")),
        (Some(1), None)
    );
    world.isolate("c1");
    add(&world, "c1", "cells/a/sum", 10);
    add(&world, "a2", "cells/a/sum", 100);
    world.at("a2", |node| node.cells().crdt().unwrap().remove("cells/a/removed").unwrap());
    wait(&mut world, secs(30));
    world.advance_wall_clocks(secs(3 * 24 * 3_600)).crash("c1").restart("c1").unwrap().heal();
    export(&mut world, &HOSTS, &Export::crdt("cells/later"));
    wait(&mut world, secs(30));
    for host in ["a1", "a2", "b1", "c1"] {
        let counts =
            ["cells/a/sum", "cells/later", "cells/a/removed"].map(|name| count(&world, host, name));
        assert_eq!(counts, [Some(111), Some(1), None], "{host}");
    }
}

#[test]
fn writes_that_do_not_cross_leave_no_growing_gaps_in_the_context_of_another_cell() {
    let mut world = federation(&["a1"]);
    export(&mut world, &["a1", "b1"], &Export::crdt("cells/open"));
    for _ in 0..100 {
        ["cells/open", "cells/closed"].into_iter().for_each(|name| add(&world, "a1", name, 1));
        wait(&mut world, ms(50));
    }
    wait(&mut world, secs(15));
    assert_eq!(count(&world, "b1", "cells/open"), Some(100));
    assert!(
        world.at("b1", |node| node.cells().crdt().unwrap().status().context.gaps).unwrap() <= 1
    );
}

#[test]
fn flags_cross_only_in_the_declared_direction() {
    let mut world = federation(&["a1"]);
    export(&mut world, &["a1"], &Export::flags("").direction(Direction::Send));
    export(&mut world, &["b1"], &Export::flags(""));
    for host in ["a1", "b1"] {
        let reason = Reason { who: "test".into(), why: String::new() };
        world.at(host, |node| node.flags().define(host, Flag::default(), &reason).unwrap());
    }
    wait(&mut world, secs(3));
    assert_eq!(
        HOSTS.map(|host| world.at(host, |node| node.flags().list("", None, 9).len()).unwrap()),
        [1, 2, 0]
    );
}

#[test]
fn an_event_scope_is_copied_exactly_once_through_a_restart() {
    let mut world = federation(&["a1"]);
    export(&mut world, &["a1", "b1"], &Export::events("orders"));
    let append = async |node: Node| {
        let events = (0..300)
            .map(|n| NewEvent::new("paid", format!("{n}")).stream("s").tag("t").subject("ada"));
        node.event_store()
            .scope("orders")
            .unwrap()
            .append(events.collect::<Vec<_>>())
            .await
            .map(drop)
            .unwrap();
    };
    world.on("a1", append).unwrap();
    wait(&mut world, secs(5));
    world.power_off("b1").on("a1", append).unwrap();
    world.restart("b1").unwrap().run_for(secs(15)).unwrap();
    let [source, copy] = [("a1", "orders"), ("b1", "orders.from-a")].map(|(host, scope)| {
        let read = async move |node: Node| {
            node.event_store().scope(scope).unwrap().read(Query::all()).limit(1_000).await
        };
        let events = world.on(host, read).unwrap().unwrap().events;
        events
            .iter()
            .map(|it| {
                (it.position(), it.id().into_owned(), it.version(), it.at(), it.data().to_vec())
            })
            .collect::<Vec<_>>()
    });
    assert_eq!((copy.len(), copy), (600, source));
}

#[test]
fn a_copy_of_events_refuses_appends_and_begins_again_under_a_new_name() {
    let mut world = federation(&["a1"]);
    export(&mut world, &["a1", "b1"], &Export::events("orders"));
    let mut append = |host, scope| {
        let append = async move |node: Node| {
            node.event_store().scope(scope).unwrap().append(vec![NewEvent::new("paid", "1")]).await
        };
        world.on(host, append).unwrap().map(drop).map_err(|error| error.to_string())
    };
    append("a1", "orders").unwrap();
    assert!(append("b1", "orders.from-a").unwrap_err().contains("copy of another cell"));
    export(&mut world, &["b1"], &Export::events("orders").copied_as("again"));
    wait(&mut world, secs(10));
    let info = async |node: Node| node.event_store().scope("again.from-a").unwrap().info().await;
    assert_eq!(world.on("b1", info).unwrap().unwrap().head, 1);
}

#[test]
fn a_home_begins_a_new_epoch_only_after_all_its_gateways_have_restarted() {
    let hosts = ["a1", "a2", "a3"];
    let mut world = federation(&hosts);
    on(&mut world, "a1", async |node| node.cells().set_home("t", "a").await);
    on(&mut world, "a1", async |node| node.cells().tenant("t").put("x", "1").await);
    let epoch = |world: &mut World| {
        wait(world, secs(15));
        on(world, "b1", async |node| {
            assert!(node.cells().tenant("t").get("x").await?.is_some());
            Ok(node.cells().home("t").await?.epoch)
        })
    };
    for host in hosts {
        assert_eq!(epoch(&mut world), 1);
        world.crash(host).run_for(secs(5)).unwrap().restart(host).unwrap();
    }
    hosts.into_iter().for_each(|host| _ = world.crash(host));
    hosts.into_iter().for_each(|host| _ = world.restart(host).unwrap());
    assert_eq!(epoch(&mut world), 2);
}

#[test]
fn a_home_begins_a_new_epoch_after_the_group_of_its_gateways_was_recovered() {
    let mut world = federation(&["a1", "a2", "a3"]);
    on(&mut world, "a1", async |node| node.cells().set_home("t", "a").await);
    let put = async |node: Node| node.cells().tenant("t").put("x", "1").await;
    on(&mut world, "a1", put);
    world.run_for(secs(5)).unwrap().crash("a2").crash("a3").run_for(secs(10)).unwrap();
    let recover = async |node: Node| node.raft().unwrap().recover("purlin.cells", true).await;
    world.on("a1", recover).unwrap().unwrap();
    wait(&mut world, secs(15));
    on(&mut world, "a1", put);
    assert_eq!(on(&mut world, "b1", async |node| node.cells().home("t").await).epoch, 2);
}

#[test]
fn a_gateway_with_an_empty_disk_is_ready_only_when_it_has_its_global_vote_again() {
    let mut world = federation(&["a1", "a2", "a3"]);
    let reason = async |node: Node| catalogue(&node).unready_reason().await;
    world.run_for(secs(5)).unwrap().partition(["a1", "a2", "a3"], ["b1", "c1"]);
    world.crash("a1").restart("a1").unwrap().run_for(secs(15)).unwrap();
    assert_eq!(world.on("a1", reason).unwrap(), None, "an intact log needs no other cell");
    world.crash("a1").lose_disk("a1").restart("a1").unwrap().run_for(secs(20)).unwrap();
    let unready = world.on("a1", reason).unwrap();
    assert!(unready.as_ref().is_some_and(|it| it.contains("global group")), "{unready:?}");
    world.heal().run_for(secs(60)).unwrap();
    assert_eq!(world.on("a1", reason).unwrap(), None);
}

#[test]
fn a_voter_whose_global_state_differs_raises_an_alarm() {
    /// The polynomial of CRC-32C. The checksum of a record misses this change.
    const UNDETECTED: [u8; 5] = [0xf1, 0x76, 0xec, 0x05, 0x01];
    let mut world = World::new(1);
    let setup = |node| configure(node).set("raft.scrub_every", "5s");
    world.start_cells(&[("a", &["a1"]), ("b", &["b1"]), ("c", &["c1"])], setup).unwrap();
    on(&mut world, "a1", async |node| node.cells().global().put("k", "needle").await);
    change_log(world.run_for(secs(2)).unwrap().crash("c1"), "c1", "/data/global/log", &UNDETECTED);
    wait(world.restart("c1").unwrap(), secs(20));
    let mut has_diverged = [false; 3];
    for _ in 0..4 {
        wait(&mut world, secs(1));
        for (host, seen) in HOSTS.into_iter().zip(&mut has_diverged) {
            *seen |= alarms(&mut world, host).contains("state of group global differs");
        }
    }
    assert_eq!(has_diverged, [false, false, true]);
}

/// Writes a global key, and then replaces the disks of all global voters.
fn lose_global_logs(world: &mut World) {
    on(world, "a1", async |node| node.cells().global().put("owner", "alice").await);
    HOSTS.into_iter().for_each(|host| _ = world.crash(host).lose_disk(host));
    HOSTS.into_iter().for_each(|host| _ = world.restart(host).unwrap());
}

#[test]
fn the_global_group_does_not_start_empty_while_a_cell_belongs_to_it() {
    let mut world = federation(&["a1", "a2", "a3"]);
    lose_global_logs(&mut world);
    wait(&mut world, secs(60));
    let put = async |node: Node| node.cells().global().put("owner", "bob").await;
    assert_eq!(world.on("b1", put).unwrap().unwrap_err().outcome(), Outcome::NotDone);
    assert!(alarms(&mut world, "a1").contains("does not start empty"));
    let state = async |node: Node| {
        let catalogue = catalogue(&node);
        (catalogue.unready_reason().await, catalogue.global().unwrap().tolerance().await)
    };
    assert_eq!(world.on("a1", state).unwrap(), (None, (false, None)));
}

#[test]
fn a_cell_refuses_the_keys_of_a_global_group_that_was_founded_again() {
    let mut world = federation(&["a1"]);
    world
        .start_cell("d", &["d1"], VOTERS, configure)
        .unwrap()
        .run_for(secs(15))
        .unwrap()
        .crash("d1");
    lose_global_logs(&mut world);
    world.run_for(secs(30)).unwrap().restart("d1").unwrap().run_for(secs(30)).unwrap();
    let put = async |node: Node| node.cells().global().put("owner", "bob").await;
    assert_eq!(world.on("d1", put).unwrap().unwrap_err().outcome(), Outcome::NotDone);
    assert!(alarms(&mut world, "d1").contains("was founded again"));
}

#[test]
fn the_removal_of_a_gateway_gives_its_global_vote_to_another_of_its_cell() {
    let mut world = federation(&["a1", "a2", "a3"]);
    world.run_for(secs(5)).unwrap().crash("a1").run_for(secs(20)).unwrap();
    let retire =
        async |node: Node| catalogue(&node).global().unwrap().retire(&"a1".parse().unwrap()).await;
    world.on("a2", retire).unwrap().unwrap();
    world.crash("c1").run_for(secs(20)).unwrap();
    on(&mut world, "b1", async |node| node.cells().set_home("t", "b").await);
}

#[test]
fn a_removal_finds_the_global_vote_that_the_previous_removal_has_just_moved() {
    let mut world = federation(&["a1", "a2", "a3"]);
    let retire_both = async |node: Node| {
        let global = catalogue(&node).global().unwrap();
        global.retire(&"a1".parse().unwrap()).await.unwrap();
        global.retire(&"a2".parse().unwrap()).await.unwrap()
    };
    assert!(world.run_for(secs(5)).unwrap().on("a3", retire_both).unwrap());
}

#[test]
fn a_global_voter_whose_disk_is_almost_full_does_not_count_for_a_stop() {
    let mut world = federation(&["a1"]);
    let need = async |node: Node| catalogue(&node).global().unwrap().need(&node.id().name).await;
    assert_eq!(world.run_for(secs(5)).unwrap().on("a1", need).unwrap(), None);
    world.disk("c1").limit(world.disk("c1").bytes() + (1 << 20));
    assert!(world.on("a1", need).unwrap().is_some());
}

#[test]
fn a_later_global_voter_with_an_empty_disk_regains_its_vote() {
    let mut world = federation(&["a1", "a2", "a3"]);
    let retire =
        async |node: Node| catalogue(&node).global().unwrap().retire(&"a1".parse().unwrap()).await;
    world.run_for(secs(5)).unwrap().on("a2", retire).unwrap().unwrap();
    for host in ["a2", "a3"] {
        world.run_for(secs(5)).unwrap().crash(host).lose_disk(host).restart(host).unwrap();
        wait(&mut world, secs(25));
    }
    world.crash("c1").run_for(secs(20)).unwrap();
    on(&mut world, "b1", async |node| node.cells().set_home("t", "b").await);
}

#[test]
fn the_autopilot_gives_the_global_vote_of_a_dead_gateway_to_another_of_its_cell() {
    let mut world = federation(&["a1", "a2", "a3"]);
    let switch_on = async |node: Node| {
        let autopilot = Autopilot { dead_after: secs(2), groups: [].into() };
        catalogue(&node).set_autopilot(Some(&autopilot)).await.unwrap();
    };
    world.run_for(secs(5)).unwrap().on("a2", switch_on).unwrap();
    world.crash("a1").run_for(secs(30)).unwrap().restart("a1").unwrap().run_for(secs(15)).unwrap();
    let tolerance = async |node: Node| catalogue(&node).global().unwrap().tolerance().await;
    assert_eq!(world.on("a1", tolerance).unwrap(), (true, None), "its old log has no vote");
    world.crash("a1").crash("c1").run_for(secs(20)).unwrap();
    on(&mut world, "b1", async |node| node.cells().set_home("t", "b").await);
}

#[test]
fn a_call_goes_to_the_home_or_the_nearest_cell_that_exports_its_method() {
    let mut world = federation(&["a1", "a2"]);
    for host in ["a2", "c1"] {
        let serve = |node: &Node| {
            node.cells()
                .serve(WHERE, move |caller, _| async move { Ok((caller.cell, host.to_owned())) })
        };
        world.at(host, serve).unwrap().unwrap();
    }
    let call = |world: &mut World, host: &str, route: Route| {
        let reply =
            world.on(host, async move |node| node.cells().call(route, WHERE, &7).await).unwrap();
        reply.map(|(from, host)| format!("{from} to {host}"))
    };
    on(&mut world, "b1", async |node| node.cells().set_home("t", "c").await);
    assert!(matches!(call(&mut world, "b1", Route::Home("t".into())), Err(CellError::NotFound(_))));
    export(&mut world, &HOSTS, &Export::method(WHERE.name()));
    world.delay_between("b1", "c1", ms(50), ms(0)).run_for(secs(20)).unwrap();
    assert_eq!(call(&mut world, "b1", Route::Home("t".into())).unwrap(), "b to c1");
    assert_eq!(call(&mut world, "b1", Route::Nearest).unwrap(), "b to a2");
    assert_eq!(call(&mut world, "c1", Route::Nearest).unwrap(), "c to c1");
}

#[test]
fn a_call_between_releases_keeps_its_meaning_or_is_refused() {
    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Old {
        payer: u32,
        cents: u32,
    }
    #[derive(serde::Serialize, serde::Deserialize)]
    struct New {
        cents: i16,
        payer: u32,
    }
    let mut world = federation(&["a1"]);
    let double = async |_, New { cents, payer }| Ok(New { cents: 2 * cents, payer });
    world.at("a1", move |node| node.cells().serve(Method::new("pay"), double)).unwrap().unwrap();
    export(&mut world, &HOSTS, &Export::method("pay"));
    wait(&mut world, secs(20));
    let mut pay = |cents| {
        let call = async move |node: Node| {
            node.cells().call(Route::Nearest, Method::new("pay"), &Old { payer: 7, cents }).await
        };
        world.on("b1", call).unwrap()
    };
    assert_eq!(pay(501).ok(), Some(Old { payer: 7, cents: 1_002 }));
    let refusal = pay(70_000).unwrap_err();
    assert!(
        refusal.outcome() == Outcome::NotDone && refusal.to_string().contains("New.cents"),
        "{refusal}"
    );
}

#[test]
fn a_region_that_returns_after_a_forced_failover_is_fenced_and_reports_its_loss() {
    let mut world = federation(&["a1"]);
    on(&mut world, "a1", async |node| node.cells().set_home("t", "a").await);
    on(&mut world, "a1", async |node| node.cells().tenant("t").put("kept", "1").await);
    world.run_for(secs(2)).unwrap().isolate("a1");
    on(&mut world, "a1", async |node| node.cells().tenant("t").put("lost", "2").await);
    let home = on(&mut world, "b1", async |node| {
        let cells = node.cells().within(secs(15));
        cells.fail_over(&cells.rehearse("t", None).await?).await?;
        let home = cells.settled("t").await?;
        assert_eq!(cells.lost("t").await?.pending, ["a"]);
        Ok(home)
    });
    assert_eq!((home.cell.as_str(), home.forced_at), ("b", Some(1)));
    let refused =
        world.on("a1", async |node| node.cells().tenant("t").put("late", "3").await).unwrap();
    assert_eq!(refused.unwrap_err().outcome(), Outcome::NotDone);
    world.heal().run_for(secs(15)).unwrap();
    assert!(alarms(&mut world, "a1").contains("lost 1 write of t"));
    let lost = on(&mut world, "c1", async |node| node.cells().lost("t").await).losses;
    assert_eq!((lost.len(), lost[0].writes, lost[0].changes[0].key.as_str()), (1, 1, "lost"));
    assert_eq!(
        on(&mut world, "a1", async |node| node.cells().copy_of("t").scan("", None, 9).await).len(),
        1
    );
    on(&mut world, "c1", async |node| node.cells().discard_lost("t").await);
    assert_eq!(alarms(&mut world, "a1"), "[]");
}

#[test]
fn a_second_cluster_with_the_name_of_a_cell_is_refused_and_named_by_an_alarm() {
    let mut world = federation(&["a1"]);
    on(&mut world, "a1", async |node| node.cells().set_home("t", "c").await);
    let other_name = |node| configure(node).set("cluster.name", "twin");
    world.start_cell("c", &["twin"], VOTERS, other_name).unwrap().run_for(secs(15)).unwrap();
    for host in ["twin", "a1"] {
        assert!(alarms(&mut world, host).contains("another cluster is the cell c"), "{host}");
    }
    assert!(
        world
            .on("twin", async |node| node.cells().tenant("t").put("x", "1").await)
            .unwrap()
            .is_err()
    );
    on(&mut world, "a1", async |node| node.cells().tenant("t").put("x", "2").await);
}

#[test]
fn a_listed_gateway_that_runs_none_is_named_by_an_alarm() {
    let mut world = federation(&["a1"]);
    world
        .start_cell("d", &["d1"], VOTERS, |node| configure(node).set("cells.gateways", "d1,old"))
        .unwrap();
    let first = world.addr("d1");
    world.start_with("old", move |node| node.join([first]).set("cluster.name", "d")).unwrap();
    wait(&mut world, secs(12));
    assert!(alarms(&mut world, "d1").contains("old runs no gateway, because its release is older"));
    on(&mut world, "b1", async |node| node.cells().global().put("x", "1").await);
}

#[test]
fn a_cell_joins_later_and_replaces_a_lost_one_as_a_voter() {
    let mut world = federation(&["a1"]);
    on(&mut world, "a1", async |node| node.cells().global().put("x", "1").await);
    world
        .crash("c1")
        .start_cell("d", &["d1"], VOTERS, configure)
        .unwrap()
        .run_for(secs(15))
        .unwrap();
    on(&mut world, "d1", async |node| {
        node.cells().forget("c").await?;
        node.cells()
            .within(secs(20))
            .set_voters(&["a--a1", "b--b1", "d--d1"].map(String::from))
            .await
    });
    world.crash("a1").run_for(secs(10)).unwrap();
    assert!(
        alarms(&mut world, "d1").contains("a--a1, a voter of the global group, is unreachable")
    );
    let cells = on(&mut world, "d1", async |node| {
        assert_eq!(node.cells().global().get("x").await?.unwrap().value, "1");
        node.cells().status().await
    });
    assert_eq!(cells.global_voters, ["a--a1", "b--b1", "d--d1"]);
}

#[test]
fn a_failover_that_does_not_wait_for_the_lease_is_detected() {
    assert_detected("cells", "failover-without-waiting", "one home writes at a time", 1);
}

#[test]
fn a_handover_that_does_not_wait_for_the_last_writes_is_detected() {
    assert_detected("cells", "handover-without-draining", "the history is linearizable", 1);
}

#[test]
fn a_tenant_that_is_created_again_in_a_stopped_cell_is_empty() {
    let mut world = federation(&["a1"]);
    on(&mut world, "a1", async |node| node.cells().set_home("t", "a").await);
    on(&mut world, "a1", async |node| node.cells().tenant("t").put("old", "1").await);
    world.run_for(secs(3)).unwrap().crash("b1");
    on(&mut world, "a1", async |node| node.cells().remove("t").await);
    wait(&mut world, secs(10));
    on(&mut world, "a1", async |node| node.cells().set_home("t", "b").await);
    world.run_for(secs(3)).unwrap().restart("b1").unwrap().run_for(secs(20)).unwrap();
    assert!(on(&mut world, "b1", async |node| node.cells().tenant("t").get("old").await).is_none());
}
