//! Regression tests for bugs that lost or duplicated supervised children.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use purlin::{
    Node,
    coordination::client::Kv,
    process::{CallError, Pid},
    supervisor::{
        ChildOptions, Kind, KindError, StartContext, Supervisor, singleton::SingletonRun,
    },
};
use purlin_sim::{Failure, World, condition::members, ms, secs};

struct Worker;

#[purlin::server(kind = "test.Worker")]
impl Worker {
    #[init]
    fn open() -> Self {
        Self
    }

    #[call]
    fn ping(&self) {}
}

/// How often a child of each id was started.
type Starts = Arc<Mutex<BTreeMap<String, u32>>>;

struct WorkerKind(Starts);

impl Kind for WorkerKind {
    const NAME: &'static str = "room";
    type Server = Worker;
    type Args = ();
    type State = ();

    fn args(&self, (): (), context: StartContext<()>) -> Result<(), KindError> {
        *self.0.lock().entry(context.id.to_string()).or_default() += 1;
        Ok(())
    }
}

fn supervisor_of(node: &Node) -> Supervisor {
    node.supervisor("rooms").expect("the supervisor name is valid")
}

/// Starts three nodes that register the child kind at every start. `a` is the planner.
fn three_nodes(seed: u64, starts: &Starts) -> Result<World, Failure> {
    let mut world = World::builder(seed).record().build();
    for name in ["a", "b", "c"] {
        let starts = Arc::clone(starts);
        world.start_running(name, move |node| {
            let starts = Arc::clone(&starts);
            async move { supervisor_of(&node).register_kind(WorkerKind(starts)).expect("a new kind") }
        })?;
    }
    world.until(members(["a", "b", "c"]), secs(10))?;
    // Pause rebalancing, so that a child moves only when its node fails or leaves.
    world.at("a", |node| supervisor_of(node).pause().expect("the disk accepts writes"));
    world.run_for(secs(1))?;
    Ok(world)
}

fn start(world: &mut World, id: &'static str) -> Result<(), Failure> {
    world.on("a", async move |node| {
        let started =
            supervisor_of(&node).start_child::<WorkerKind>(id, &(), ChildOptions::default()).await;
        started.map(drop).expect("no fault is injected yet");
    })
}

/// Returns the pid of the child `id` according to `host`.
fn at(world: &World, host: &str, id: &str) -> Option<Pid> {
    world.at(host, |node| supervisor_of(node).which(id)?.pid()).flatten()
}

/// Ids of children that run on `host`, as `a` sees it.
fn on(world: &World, host: &str) -> Vec<String> {
    let children =
        world.at("a", |node| supervisor_of(node).children("", None, 100)).expect("a runs");
    let of = children.into_iter().filter(|child| {
        child.node().is_some_and(|node| node.name.as_str() == host) && child.pid().is_some()
    });
    of.map(|child| child.id.to_string()).collect()
}

const IDS: [&str; 6] = ["r1", "r2", "r3", "r4", "r5", "r6"];

/// Returns a check that both `a` and `b` see every child in `ids` running on `a` or `b`.
fn run_on_the_others(ids: Vec<String>) -> impl Fn(&World) -> Result<(), String> {
    move |world| {
        for host in ["a", "b"] {
            for id in &ids {
                let at = at(world, host, id).ok_or_else(|| format!("{host} sees {id} nowhere"))?;
                if at.node.name.as_str() == "c" {
                    return Err(format!("{host} sees {id} on {at}"));
                }
            }
        }
        Ok(())
    }
}

#[test]
fn a_restarted_node_starts_no_child_from_stale_records() -> Result<(), Failure> {
    for seed in 1..=5 {
        let starts = Starts::default();
        let mut world = three_nodes(seed, &starts)?;
        for id in IDS {
            start(&mut world, id)?;
        }
        let moved = on(&world, "c");
        assert!(!moved.is_empty(), "none of six is on c");
        world.run_for(secs(1))?.crash("c");
        let elsewhere = run_on_the_others(moved.clone());
        world.until(("its children to run on the others", elsewhere), secs(10))?;
        // The stored records of `c` place the children on its previous incarnation, and `c` sees no
        // other members until it has joined.
        world.restart("c")?.until(members(["a", "b", "c"]), secs(20))?.run_for(secs(10))?;
        for id in &moved {
            assert_eq!(starts.lock()[id], 2, "seed {seed}: {id} was started again");
        }
    }
    Ok(())
}

#[test]
fn a_refused_placement_is_written_when_disk_space_is_freed() -> Result<(), Failure> {
    let starts = Starts::default();
    let mut world = three_nodes(3, &starts)?;
    for id in IDS {
        start(&mut world, id)?;
    }
    let moved = on(&world, "c");
    assert!(!moved.is_empty(), "none of six is on c");
    // `a` is the planner. With a full disk, it cannot write once its clock reaches the high-water
    // mark.
    world.fill_disk("a").run_for(secs(20))?;
    let is_refused = world.at("a", |node| supervisor_of(node).pause().is_err());
    assert_eq!(is_refused, Some(true), "the disk still accepts writes");
    world.crash("c").run_for(secs(5))?.heal();
    let elsewhere = run_on_the_others(moved);
    world.until(("its children to run on the others", elsewhere), secs(10))?;
    world.run_for(ms(500))?;
    Ok(())
}

const VOTERS: [&str; 3] = ["a", "b", "c"];

/// A process whose `init` reads a key from the Raft group.
struct Order;

#[purlin::server(kind = "test.Order")]
impl Order {
    #[init]
    async fn open(kv: Kv, panics: bool) -> Result<Self, String> {
        match kv.get("order").await {
            Ok(_) => Ok(Self),
            Err(error) if panics => panic!("{error}"),
            Err(error) => Err(error.to_string()),
        }
    }

    #[call]
    fn ping(&self) {}
}

struct Orders(Kv);

impl Kind for Orders {
    const NAME: &'static str = "order";
    type Server = Order;
    type Args = ();
    type State = ();

    fn args(&self, (): (), context: StartContext<()>) -> Result<(Kv, bool), KindError> {
        Ok((self.0.clone(), context.id.starts_with("panics")))
    }
}

fn register_orders(world: &mut World, name: &str) {
    world.spawn_on_every_start(name, async |node| {
        let orders = Orders(node.kv().expect("there are voters"));
        supervisor_of(&node).register_kind(orders).expect("a new kind");
    });
}

fn ping_order(world: &mut World, id: &'static str) -> Result<Result<(), CallError>, Failure> {
    world.on("a", async move |node| {
        OrderHandle::from(supervisor_of(&node).actor::<Orders>(id).address()).ping().await
    })
}

#[test]
fn actors_whose_init_needs_a_majority_restart_when_it_returns() -> Result<(), Failure> {
    let mut world = World::builder(1).tolerate_panics().build();
    for name in VOTERS {
        world.start_with(name, |builder| builder.raft_voters(VOTERS))?;
        register_orders(&mut world, name);
    }
    world.until(members(VOTERS), secs(10))?;
    let all = ["fails1", "fails2", "fails3", "fails4", "panics1", "panics2", "panics3", "panics4"];
    for id in all {
        ping_order(&mut world, id)?.expect("the actor starts");
    }
    let is_lost = |id: &&str| at(&world, "a", id).is_some_and(|pid| pid.node.name.as_str() != "a");
    let lost: Vec<&str> = all.into_iter().filter(is_lost).collect();
    for kind in ["fails", "panics"] {
        assert!(lost.iter().any(|id| id.starts_with(kind)), "{lost:?}");
    }
    world.crash("b").crash("c").run_for(secs(40))?;
    for &id in &lost {
        let error = ping_order(&mut world, id)?.expect_err("there is no majority").to_string();
        let state = if id.starts_with("panics") { "quarantined: " } else { "start failed: " };
        let names_it = error.contains("is not running") && error.contains(state);
        assert!(names_it && error.contains("group main"), "{id}: {error}");
    }
    for name in ["b", "c"] {
        world.restart(name)?;
    }
    let run = move |world: &World| {
        let waits = lost.iter().find(|id| at(world, "a", id).is_none());
        waits.map_or(Ok(()), |id| Err(format!("{id} does not run")))
    };
    world.until(("all of them to run", run), secs(90))?;
    for id in all {
        ping_order(&mut world, id)?.expect("the majority is back");
    }
    Ok(())
}

/// A guard that counts running instances.
struct Running(Arc<Mutex<i32>>);

impl Running {
    fn new(count: &Arc<Mutex<i32>>) -> Self {
        *count.lock() += 1;
        Self(Arc::clone(count))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        *self.0.lock() -= 1;
    }
}

#[test]
fn a_singleton_that_is_stopped_right_after_it_was_run_ends_on_all_nodes() -> Result<(), Failure> {
    let running = Arc::new(Mutex::new(0));
    for seed in 1..=7 {
        let mut world = three_nodes(seed, &Starts::default())?;
        for host in VOTERS {
            let running = Arc::clone(&running);
            world.on(host, async move |node| {
                let work = move |_: SingletonRun| {
                    let running = Running::new(&running);
                    async move {
                        let _running = running;
                        std::future::pending::<Result<(), String>>().await
                    }
                };
                node.singleton("job")
                    .expect("the name is valid")
                    .run(work)
                    .await
                    .expect("the singleton starts");
            })?;
        }
        world.run_for(ms(seed % 7))?;
        let stopped = world.on("c", async |node| node.singleton("job").unwrap().stop().await)?;
        assert!(stopped.is_ok(), "seed {seed}: {stopped:?}");
        assert_eq!(*running.lock(), 0, "seed {seed}: it runs although it has ended");
        world.run_for(secs(5))?;
        assert_eq!(*running.lock(), 0, "seed {seed}: it runs again");
        for host in VOTERS {
            let known = world.at(host, |node| node.singleton("job").unwrap().which());
            assert_eq!(known, Some(None), "seed {seed}: {host} still lists the singleton");
        }
    }
    Ok(())
}

#[test]
fn calls_through_a_draining_node_do_not_hang() -> Result<(), Failure> {
    for seed in 1..=5 {
        let mut world = three_nodes(seed, &Starts::default())?;
        for id in IDS {
            start(&mut world, id)?;
        }
        world.spawn("a", async |node| drop(node.drain(None).await));
        let began = world.now();
        let mut refused = 0;
        for n in 0.. {
            let (id, asked_at) = (IDS[n % IDS.len()], world.now());
            let reply = world.on("a", async move |node| {
                WorkerHandle::from(supervisor_of(&node).child::<Worker>(id).address()).ping().await
            })?;
            let took = world.now() - asked_at;
            assert!(took < secs(1), "seed {seed}: {id} answers {reply:?} after {took:?}");
            refused += u32::from(reply == Err(CallError::Draining));
            if refused > 10 || world.now() > began + secs(10) {
                break;
            }
            world.run_for(ms(10))?;
        }
        assert!(refused > 10, "seed {seed}: a node that has left takes calls");
    }
    Ok(())
}
