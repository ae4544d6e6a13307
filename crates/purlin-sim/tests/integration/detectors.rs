//! Tests each detector, and the treatment of a slow node, on complete nodes.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::{
    Node,
    health::Reach,
    supervisor::{ChildOptions, Kind, KindError, StartContext, Supervisor},
};
use purlin_net::{Direction, FaultRule, Method, Rejection};
use purlin_sim::{Failure, World, condition::members, ms, secs};

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

struct Worker;

#[purlin::server(kind = "test.Worker")]
impl Worker {
    #[init]
    fn open() -> Self {
        Self
    }

    #[call]
    async fn work(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }
}

/// Each start of a child, as (id, node).
type Starts = Arc<Mutex<Vec<(String, String)>>>;

struct Workers(String, Starts);

impl Kind for Workers {
    const NAME: &'static str = "worker";
    type Server = Worker;
    type Args = ();
    type State = ();

    fn args(&self, (): (), context: StartContext<()>) -> Result<(), KindError> {
        if context.id.starts_with("only-c") && self.0 != "c" {
            return Err(KindError::Refused("only c may run this child".to_owned()));
        }
        self.1.lock().push((context.id.to_string(), self.0.clone()));
        Ok(())
    }
}

fn workers(node: &Node) -> Supervisor {
    node.supervisor("workers").unwrap()
}

/// Starts nodes that host workers, each in its own zone. With `votes`, they form the group `main`.
fn cluster(nodes: usize, votes: bool) -> Result<(World, Starts), Failure> {
    let (mut world, starts) = (World::builder(1).latency(ms(4), ms(5)).build(), Starts::default());
    let names = &NAMES[..nodes];
    for &name in names {
        world.start_with(name, move |node| match votes {
            true => node.raft_voters(names),
            false => node.zone(name),
        })?;
        let kind = Workers(name.to_owned(), Arc::clone(&starts));
        world.at(name, |node| workers(node).register_kind(kind).unwrap());
    }
    world.until(members(names), secs(10))?.run_for(secs(2))?;
    Ok((world, starts))
}

/// Checks that every running node has exactly the `expected` verdicts.
fn all_name(world: &World, expected: &str) -> Result<(), String> {
    for name in world.running() {
        let verdicts = world.at(&name, |node| node.health().verdicts()).unwrap_or_default();
        let named = verdicts.iter().map(|it| format!("{} {}", it.id.id(), it.nodes.join(" ")));
        if named.collect::<Vec<_>>().join(", ") != expected {
            return Err(format!("{name} has {verdicts:?}"));
        }
    }
    Ok(())
}

fn raised(world: &mut World, expected: &'static str) -> Result<(), Failure> {
    world.until((expected, move |world: &World| all_name(world, expected)), secs(10)).map(drop)
}

fn cleared(world: &mut World) -> Result<(), Failure> {
    world.until(("no verdict", |world: &World| all_name(world, "")), secs(65)).map(drop)
}

fn slow_down_c(world: &mut World) -> Result<(), Failure> {
    for other in world.names() {
        world.delay_between("c", &other, ms(150), ms(10));
    }
    raised(world, "SLOW-001 c")
}

#[test]
fn a_slow_node_is_detected_with_full_disks() -> Result<(), Failure> {
    let (mut world, _) = cluster(4, false)?;
    slow_down_c(crate::full_disks::stay_full(&mut world))
}

fn start_children(
    world: &mut World,
    prefix: &'static str,
    options: ChildOptions,
) -> Result<(), Failure> {
    world.on("a", async move |node| {
        for id in (0..9).map(|n| format!("{prefix}-{n}")) {
            workers(&node).start_child::<Workers>(&id, &(), options.clone()).await.unwrap();
        }
    })
}

/// Returns the number of starts since the last call: in total, and on `c`.
fn take_counts(starts: &Starts) -> (usize, usize) {
    let starts = std::mem::take(&mut *starts.lock());
    (starts.len(), starts.iter().filter(|(_, node)| node == "c").count())
}

fn leader(world: &World) -> Option<String> {
    world.at("a", |node| Some(node.raft()?.statuses().pop()?.leader?.to_string())).flatten()
}

fn make_leader(world: &mut World, name: &'static str) -> Result<(), Failure> {
    world.on("a", async move |node| {
        node.raft().unwrap().transfer("main", &name.parse().unwrap(), secs(5)).await.unwrap();
    })?;
    assert_eq!(leader(world.run_for(secs(1))?).as_deref(), Some(name));
    Ok(())
}

/// Sends `count` calls from `a` to a worker on `c`, one every 20 ms. Each needs 50 ms.
fn overload_c(world: &mut World, count: u32, within: Duration) -> Result<(), Failure> {
    start_children(world, "only-c", ChildOptions::default())?;
    world.spawn("a", async move |node| {
        let worker =
            WorkerHandle::from(workers(&node).child::<Worker>("only-c-0").address()).within(within);
        for worker in std::iter::repeat_n(worker, count as usize) {
            tokio::spawn(async move { worker.work(ms(50)).await });
            tokio::time::sleep(ms(20)).await;
        }
    });
    Ok(())
}

#[test]
fn a_slow_node_gets_no_new_children_until_it_recovers() -> Result<(), Failure> {
    let (mut world, starts) = cluster(3, false)?;
    world.at("a", |node| workers(node).pause().unwrap());
    start_children(&mut world, "before", ChildOptions::default())?;
    assert!(take_counts(&starts).1 > 0);
    slow_down_c(&mut world)?;
    start_children(&mut world, "during", ChildOptions::default())?;
    assert_eq!(take_counts(&starts), (9, 0));
    let plan = world.at("a", |node| workers(node).plan(100)).unwrap();
    assert!(plan.iter().all(|it| it.from.name.as_str() != "c" && it.to.name.as_str() != "c"));
    cleared(world.heal())?;
    start_children(world.run_for(secs(5))?, "after", ChildOptions::default())?;
    assert!(take_counts(&starts).1 > 0);
    Ok(())
}

#[test]
fn a_slow_node_gets_the_children_that_no_other_node_can_run() -> Result<(), Failure> {
    let (mut world, starts) = cluster(3, false)?;
    slow_down_c(&mut world)?;
    let mut pinned = ChildOptions::default();
    pinned.wish.zone = Some("c".to_owned());
    start_children(&mut world, "pinned", pinned)?;
    start_children(&mut world, "only-c", ChildOptions::default())?;
    assert_eq!(take_counts(&starts), (18, 18));
    Ok(())
}

#[test]
fn nodes_that_disagree_about_a_slow_node_start_an_actor_on_the_same_node() -> Result<(), Failure> {
    let (mut world, starts) = cluster(3, false)?;
    world.start_with("d", |node| node.set("detectors.enabled", "false"))?;
    world.until(members(&NAMES[..4]), secs(10))?;
    for other in ["a", "b", "d"] {
        world.delay_between("c", other, ms(150), ms(10));
    }
    world.run_for(secs(7))?;
    let verdicts = |name| world.at(name, |node| node.health().verdicts().len());
    assert_eq!((verdicts("a"), verdicts("d")), (Some(1), Some(0)));
    for (key, caller) in (0..12).flat_map(|key| [(key, "a"), (key, "d")]) {
        world.spawn(caller, async move |node| {
            let actor =
                WorkerHandle::from(workers(&node).actor::<Workers>(&key.to_string()).address());
            actor.work(ms(0)).await.unwrap();
        });
    }
    world.run_for(secs(3))?;
    assert_eq!(take_counts(&starts), (12, 0));
    Ok(())
}

#[test]
fn a_slow_leader_transfers_leadership() -> Result<(), Failure> {
    let (mut world, _) = cluster(3, true)?;
    make_leader(&mut world, "c")?;
    // Raise the delay in steps, so that no follower misses its election timeout.
    for delay in [40, 80, 120] {
        world.delay_between("c", "a", ms(delay), ms(0)).delay_between("c", "b", ms(delay), ms(0));
        assert_eq!(leader(world.run_for(secs(1))?).as_deref(), Some("c"));
    }
    raised(&mut world, "SLOW-001 c")?;
    assert!(leader(world.run_for(secs(2))?).is_some_and(|leader| leader != "c"));
    Ok(())
}

#[test]
fn every_node_names_a_one_way_partition_until_it_heals() -> Result<(), Failure> {
    let (mut world, _) = cluster(5, false)?;
    raised(world.cut_one_way("b", "c"), "NET-001 b c")?;
    let matrix = world.on("a", async |node| node.health().report().await.matrix)?;
    let reach = [(0, 0), (1, 1), (2, 1)].map(|(row, link)| matrix[row].links[link].reach);
    assert_eq!(reach, [Reach::Both, Reach::InboundOnly, Reach::None]);
    cleared(world.heal())?;
    let rule = FaultRule::one_way_partition("e".parse().unwrap(), Direction::Incoming);
    world.at("d", |node| node.transport().faults().add(rule));
    raised(&mut world, "NET-001 e d")
}

#[test]
fn every_node_names_a_wrong_clock_until_it_is_corrected() -> Result<(), Failure> {
    let (mut world, _) = cluster(3, false)?;
    raised(world.jump_clock("b", -2_000), "CLOCK-001 b")?;
    let ahead_ms = world.at("a", |node| node.health().verdicts()[0].numbers[0].value).unwrap();
    assert!(ahead_ms.abs_diff(-2_000) < 5, "{ahead_ms}");
    cleared(world.jump_clock("b", 0))
}

#[test]
fn one_failing_method_is_a_gray_failure_despite_healthy_traffic() -> Result<(), Failure> {
    const PAY: Method<bool, ()> = Method::new("test.pay");
    const LIST: Method<bool, ()> = Method::new("test.list");
    let (mut world, _) = cluster(3, false)?;
    for method in [PAY, LIST] {
        let handler =
            async |_, fails| if fails { Err(Rejection::here("no database")) } else { Ok(()) };
        world.at("c", |node| node.rpc().serve(method, handler).unwrap());
    }
    world.spawn("a", async |node| {
        for n in 0..u32::MAX {
            let (method, fails) = if n % 10 == 0 { (PAY, n < 160) } else { (LIST, false) };
            node.rpc().call(&"c".parse().unwrap(), method, &fails, secs(1)).await.ok();
            tokio::time::sleep(ms(40)).await;
        }
    });
    raised(&mut world, "GRAY-001 c")?;
    cleared(&mut world)
}

#[test]
fn repeated_elections_are_named_for_a_minute() -> Result<(), Failure> {
    let (mut world, _) = cluster(3, true)?;
    for name in ["a", "b", "c", "a", "b"] {
        make_leader(&mut world, name)?;
    }
    raised(&mut world, "ELECT-001 b")?;
    cleared(&mut world)
}

#[test]
fn a_mailbox_is_named_while_it_grows() -> Result<(), Failure> {
    let (mut world, _) = cluster(3, false)?;
    overload_c(&mut world, 450, secs(60))?;
    raised(&mut world, "QUEUE-001 c")?;
    cleared(&mut world)
}

#[test]
fn a_node_is_named_while_it_works_on_calls_that_expire() -> Result<(), Failure> {
    let (mut world, _) = cluster(3, false)?;
    overload_c(&mut world, 450, ms(200))?;
    raised(&mut world, "LOAD-001 c")?;
    cleared(&mut world)
}

#[test]
fn pauses_partitions_restarts_and_drains_raise_no_verdict() -> Result<(), Failure> {
    let (mut world, _) = cluster(3, true)?;
    world.always("no verdict", |world| all_name(world, ""));
    world.pause("a", secs(6)).run_for(secs(9))?;
    world.isolate("b").run_for(secs(8))?.heal().run_for(secs(5))?;
    world.power_off("c").run_for(secs(6))?.restart("c")?.run_for(secs(5))?;
    world.on("a", async |node| node.drain(None).await)?;
    world.run_for(secs(5)).map(drop)
}
