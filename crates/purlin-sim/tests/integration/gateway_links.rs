//! Cells whose gateways have failed links: relays, takeovers, and the stops that these forbid.

use purlin::{
    Node,
    coordination::catalogue::Mark,
    net::{Direction, Effect, FaultRule, Lane},
};
use purlin_sim::{World, ms, secs};

use crate::{
    catalogue::catalogue,
    cells::{HOSTS, VOTERS, alarms, configure, federation, on},
};

/// Drops all traffic between the gateway `host` and `others`, also through relays, and waits until that is noticed.
fn block(world: &mut World, host: &str, others: &[&str]) {
    for other in others {
        let (peer, effect) =
            (format!("{}--{other}", &other[..1]).parse().ok(), Effect::Drop { probability: 1.0 });
        let rule = FaultRule { peer, lane: Lane::Everything, direction: Direction::Both, effect };
        world.at(host, |node| node.host().wan().get().unwrap().faults().add(rule).unwrap());
    }
    world.run_for(secs(15)).unwrap();
}

/// Returns why the gateway `host` may not stop.
fn need(world: &mut World, host: &str) -> Option<String> {
    let need = async |node: Node| catalogue(&node).global().unwrap().need(&node.id().name).await;
    world.on(host, need).unwrap()
}

fn hold(world: &mut World, host: &str) {
    let hold =
        async |node: Node| catalogue(&node).mark(&node.id().name, Mark::Stop, secs(600)).await;
    world.on(host, hold).unwrap().unwrap();
}

/// Gives each of the three cells a tenant, which has the name of its first host.
fn create_tenants(world: &mut World) {
    for host in HOSTS {
        on(world, host, async move |node| node.cells().set_home(host, &host[..1]).await);
    }
}

fn write_all_tenants_in_all_cells(world: &mut World) {
    for (host, tenant) in HOSTS.into_iter().flat_map(|host| HOSTS.map(|tenant| (host, tenant))) {
        on(world, host, async move |node| node.cells().tenant(tenant).put("k", "1").await);
    }
}

#[test]
fn a_third_region_relays_a_failed_link_until_that_is_repaired() {
    let mut world = federation(&["a1"]);
    create_tenants(&mut world);
    for (one, other, relay) in [("a1", "b1", "c1"), ("a1", "c1", "b1"), ("b1", "c1", "a1")] {
        world.partition([one], [other]).run_for(secs(8)).unwrap();
        write_all_tenants_in_all_cells(&mut world);
        for end in [one, other] {
            assert!(alarms(&mut world, end).contains("only through a relay"));
            assert_eq!(need(&mut world, end), None);
        }
        assert!(need(&mut world, relay).is_some_and(|why| why.contains("can relay between")));
        world.heal().run_for(secs(10)).unwrap();
        assert!(!alarms(&mut world, one).contains("relay"));
        assert_eq!(need(&mut world, relay), None);
    }
}

#[test]
fn a_relay_may_stop_only_while_another_has_no_hold() {
    let mut world = federation(&["a1", "a2", "a3"]);
    create_tenants(&mut world);
    world.partition(["b1"], ["c1"]).run_for(secs(8)).unwrap();
    hold(&mut world, "a2");
    assert_eq!(need(&mut world, "a3"), None);
    hold(&mut world, "a1");
    assert!(need(&mut world, "a3").is_some());
    world.crash("a1").crash("b1").restart("b1").unwrap().run_for(secs(15)).unwrap();
    on(&mut world, "b1", async |node| node.cells().tenant("c1").put("k", "1").await);
}

#[test]
fn the_global_group_works_through_a_relay_that_doubles_the_longest_round_trip() {
    let mut world = World::builder(1).latency(ms(90), ms(95)).build();
    let cells: [(&str, &[&str]); 4] =
        [("a", &["a1"]), ("b", &["b1"]), ("c", &["c1"]), ("d", &["d1"])];
    world.start_cells(&cells, |node| configure(node).set("cells.lease", "10s")).unwrap();
    create_tenants(&mut world);
    world.partition(["a1"], ["b1", "c1"]).partition(["b1"], ["c1"]).run_for(secs(25)).unwrap();
    write_all_tenants_in_all_cells(&mut world);
}

#[test]
fn another_gateway_takes_over_if_the_active_one_reaches_no_other_cell() {
    let mut world = federation(&["a1", "a2", "a3"]);
    on(&mut world, "a1", async |node| node.cells().set_home("t", "a").await);
    let active = on(&mut world, "a1", async |node| node.cells().status().await).gateway;
    block(world.run_for(secs(5)).unwrap(), &active, &["b1", "c1"]);
    on(&mut world, &active, async |node| node.cells().tenant("t").put("k", "1").await);
    assert!(alarms(&mut world, &active).contains("does not reach the global group, although"));
}

#[test]
fn a_gateway_in_a_preferred_zone_stays_passive_while_it_reaches_no_other_cell() {
    thread_local! {
        static ZONE: std::cell::Cell<&'static str> = const { std::cell::Cell::new("near") };
    }
    let mut world = World::builder(1).latency(ms(5), ms(10)).build();
    let cells: [(&str, &[&str]); 3] = [("a", &["a1", "a2", "a3"]), ("b", &["b1"]), ("c", &["c1"])];
    // Only a1, which starts first, is in the preferred zone.
    let setup = |node| configure(node).set("raft.leader_zones", "near").zone(ZONE.replace("far"));
    world.start_cells(&cells, setup).unwrap().run_for(secs(15)).unwrap();
    block(&mut world, "a1", &["b1", "c1"]);
    let term = |node: &Node| node.raft().unwrap().status_of("purlin.cells").unwrap().term;
    let before = world.at("a2", term);
    assert_eq!(world.run_for(secs(40)).unwrap().at("a2", term), before);
}

#[test]
fn a_write_is_not_done_while_its_node_has_no_link_to_the_only_gateway_that_works() {
    let mut world = federation(&["a1", "a2", "a3", "a4"]);
    on(&mut world, "a1", async |node| node.cells().set_home("t", "a").await);
    ["a2", "a3"].into_iter().for_each(|host| block(&mut world, host, &["b1", "c1"]));
    on(&mut world, "a4", async |node| node.cells().tenant("t").put("k", "1").await);
    let put = async |node: Node| node.cells().tenant("t").put("k", "2").await;
    let error = world.partition(["a1"], ["a4"]).run_for(secs(7)).unwrap().on("a4", put).unwrap();
    assert_eq!(error.unwrap_err().outcome(), purlin::core::Outcome::NotDone);
}

#[test]
fn a_node_has_an_error_only_if_its_failed_link_leads_to_the_active_gateway() {
    let mut world = federation(&["a1", "a2", "a3", "a4"]);
    ["a2", "a3"].into_iter().for_each(|host| block(&mut world, host, &["b1", "c1"]));
    world.run_for(secs(10)).unwrap().partition(["a2"], ["a4"]).run_for(secs(10)).unwrap();
    assert_eq!(alarms(&mut world, "a4"), "[]");
    world.heal().run_for(secs(10)).unwrap().partition(["a1"], ["a4"]).run_for(secs(10)).unwrap();
    assert!(alarms(&mut world, "a4").contains("a4 has no link to a1"));
}

#[test]
fn another_gateway_takes_over_if_the_active_one_misses_a_cell_without_a_global_vote() {
    let mut world = federation(&["a1", "a2", "a3"]);
    world.start_cell("d", &["d1"], VOTERS, configure).unwrap().run_for(secs(15)).unwrap();
    on(&mut world, "a1", async |node| node.cells().set_home("t", "d").await);
    let active = on(&mut world, "a1", async |node| node.cells().status().await).gateway;
    block(&mut world, &active, &["d1"]);
    on(&mut world, &active, async |node| node.cells().tenant("t").put("k", "1").await);
}

#[test]
fn a_removal_gives_the_global_vote_to_a_gateway_that_the_other_voters_reach() {
    let mut world = federation(&["a1", "a2", "a3"]);
    block(world.run_for(secs(5)).unwrap().crash("a1"), "a2", &["b1", "c1"]);
    let retire =
        async |node: Node| catalogue(&node).global().unwrap().retire(&"a1".parse().unwrap()).await;
    assert!(world.on("a3", retire).unwrap().unwrap());
}

#[test]
fn the_only_gateway_that_reaches_other_cells_may_not_stop() {
    let mut world = federation(&["a1", "a2", "a3"]);
    let is_needed = async |node: Node| {
        let need = catalogue(&node).global().unwrap().need(&node.id().name).await;
        (need.is_some(), node.host().objections().await.iter().any(|it| it.code == "needs_gateway"))
    };
    block(&mut world, "a1", &["b1", "c1"]);
    assert_eq!(world.on("a3", is_needed).unwrap(), (false, false));
    block(&mut world, "a2", &["b1", "c1"]);
    assert_eq!(world.on("a3", is_needed).unwrap(), (true, true));
}

/// Returns the refusal to give the global vote of a1 to a2.
fn refused_vote_for_a2(world: &mut World) -> String {
    let set = async |node: Node| {
        node.cells().set_voters(&["a--a2", "b--b1", "c--c1"].map(String::from)).await
    };
    world.run_for(secs(5)).unwrap().on("a1", set).unwrap().unwrap_err().to_string()
}

#[test]
fn a_change_of_the_global_voters_is_refused_if_the_reserved_stops_would_end_its_majority() {
    let mut world = federation(&["a1", "a2", "a3"]);
    ["a2", "b1"].into_iter().for_each(|host| hold(&mut world, host));
    let why = refused_vote_for_a2(&mut world);
    assert!(why.contains("no majority") && why.contains("a--a2, b--b1"), "{why}");
}

#[test]
fn a_gateway_that_does_not_reach_another_voter_gets_no_global_vote() {
    let mut world = federation(&["a1", "a2", "a3"]);
    block(world.run_for(secs(5)).unwrap(), "a2", &["c1"]);
    let why = refused_vote_for_a2(&mut world);
    assert!(why.contains("does not reach c--c1"), "{why}");
}

#[test]
fn the_global_leadership_moves_to_a_voter_that_reaches_all_cells() {
    let mut world = federation(&["a1"]);
    create_tenants(&mut world);
    let leader =
        on(&mut world, "a1", async |node| node.cells().status().await).global_leader.unwrap();
    let (leader, other) = (&leader[3..], if leader == "a--a1" { "b1" } else { "a1" });
    block(&mut world, leader, &[other]);
    on(&mut world, other, async move |node| node.cells().tenant(other).put("k", "1").await);
    assert!(alarms(&mut world, other).contains("no gateway of the cell"));
}

#[test]
fn the_only_global_voter_that_a_cell_reaches_may_neither_stop_nor_lose_its_vote() {
    let mut world = federation(&["a1"]);
    world.start_cell("d", &["d1"], VOTERS, configure).unwrap().run_for(secs(15)).unwrap();
    block(&mut world, "d1", &["a1", "c1"]);
    assert_eq!(need(&mut world, "a1"), None);
    let set =
        async |node: Node| node.cells().set_voters(&["a--a1", "c--c1"].map(String::from)).await;
    for why in
        [need(&mut world, "b1").unwrap(), world.on("a1", set).unwrap().unwrap_err().to_string()]
    {
        assert!(why.contains("the cell d would reach no voter"), "{why}");
    }
}

#[test]
fn a_global_voter_is_needed_while_it_opens_its_log() {
    let mut world = federation(&["a1"]);
    world.crash("c1").crash("b1").slow_disk("b1", ms(200)).restart("b1").unwrap();
    assert!(world.at("b1", |node| node.host().wan().get().is_none()).unwrap());
    let why = need(&mut world, "b1").unwrap();
    assert!(why.contains("has not opened its log"), "{why}");
}
