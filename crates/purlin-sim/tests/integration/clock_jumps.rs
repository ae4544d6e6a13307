//! What each service does when the wall clock of its node jumps by an hour.
//!
//! These tests need complete nodes, because a core receives both clocks from its caller.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::{
    Node, NodeBuilder,
    cache::CacheConfig,
    guard::{Breaker, Completion, Policy, Rate},
    net::rpc::{Method, Rejection},
    process::{Context, ExitReason, Info, Metadata, Server, SpawnOptions},
    work::workflow::{Flow, Workflow, WorkflowHandle},
};
use purlin_sim::{World, condition::members, ms, secs};
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep};

const HOUR: i64 = 3_600_000;

fn nodes(names: &'static [&'static str], setup: fn(NodeBuilder) -> NodeBuilder) -> World {
    let mut world = World::new(1);
    for name in names {
        world.start_with(name, setup).unwrap();
    }
    world.until(members(names), secs(10)).unwrap();
    world
}

/// Runs `act` on the node `a`, whose clock jumps by `millis` after half a second. Returns the whole
/// seconds that `act` takes, or `None` if it takes more than ten.
fn seconds_across_jump<F>(
    mut world: World,
    millis: i64,
    act: impl FnOnce(Node) -> F + Send + 'static,
) -> Option<u64>
where
    F: Future<Output = ()> + Send + 'static,
{
    let took = Arc::new(Mutex::new(None));
    let result = Arc::clone(&took);
    world.spawn("a", async move |node| {
        let started = Instant::now();
        act(node).await;
        *result.lock() = Some(started.elapsed().as_secs());
    });
    world.run_for(ms(500)).unwrap().jump_clock("a", millis);
    for _ in 0..10 {
        if took.lock().is_none() {
            world.run_for(secs(1)).unwrap();
        }
    }
    *took.lock()
}

/// Checks that `act` takes two seconds, whichever way the clock jumps meanwhile.
#[track_caller]
fn takes_two_seconds<F: Future<Output = ()> + Send + 'static>(
    names: &'static [&'static str],
    act: impl FnOnce(Node) -> F + Copy + Send + 'static,
) {
    let took = [HOUR, -HOUR].map(|jump| seconds_across_jump(nodes(names, |it| it), jump, act));
    assert_eq!(took, [Some(2); 2]);
}

async fn wait_while(mut holds: impl FnMut() -> bool) {
    while holds() {
        sleep(ms(50)).await;
    }
}

/// A process that stops when its timer fires.
pub(crate) struct Alarm;

impl Server for Alarm {
    const KIND: &'static str = "Alarm";
    type Args = Duration;

    async fn init(after: Duration, ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        ctx.timer_once("alarm", after);
        Ok(Self)
    }

    async fn info(&mut self, _: Info, ctx: &mut Context<Self>) {
        ctx.stop(ExitReason::Normal);
    }
}

struct Stuck;

#[purlin::server]
impl Stuck {
    #[init]
    fn new() -> Self {
        Self
    }

    #[call]
    async fn wait(&self) {
        std::future::pending::<()>().await;
    }
}

#[test]
fn process_timers_and_deadlines_ignore_a_clock_jump() {
    takes_two_seconds(&["a"], async |node: Node| {
        let stuck = StuckHandle::spawn(node.processes()).await.unwrap();
        stuck.within(secs(2)).wait().await.unwrap_err();
    });
    takes_two_seconds(&["a"], async |node: Node| {
        let alarm = node.processes().spawn::<Alarm>(secs(2), SpawnOptions::default()).await;
        alarm.unwrap().exited().await;
    });
}

#[test]
fn the_deadline_of_a_call_is_the_same_on_a_node_whose_clock_is_an_hour_off() {
    const SLEEP: Method<u64, ()> = Method::new("test.sleep");
    for jump in [HOUR, -HOUR] {
        let world = nodes(&["a", "b"], |it| it);
        let finished = Arc::new(Mutex::new(Vec::new()));
        let record = Arc::clone(&finished);
        let handler = move |_, millis: u64| {
            let record = Arc::clone(&record);
            async move {
                sleep(ms(millis)).await;
                record.lock().push(millis);
                Ok::<(), Rejection>(())
            }
        };
        world.at("b", |node| node.rpc().serve(SLEEP, handler).unwrap());
        let calls = async |node: Node| {
            let b = "b".parse().unwrap();
            let call = async |millis: u64| node.rpc().call(&b, SLEEP, &millis, secs(1)).await;
            call(900).await.unwrap();
            call(1_500).await.unwrap_err();
            sleep(secs(1)).await;
        };
        assert_eq!(seconds_across_jump(world, jump, calls), Some(2));
        assert_eq!(*finished.lock(), [900], "the late handler is cancelled");
    }
}

#[test]
fn guards_ignore_a_clock_jump() {
    takes_two_seconds(&["a"], async |node: Node| {
        let policy = Policy::new().breaker(Breaker::new(1, 1).open_for(secs(2)));
        let guard = node.guards().register("db", policy).unwrap();
        guard.admit().unwrap().finish(Completion::Failure);
        wait_while(|| guard.admit().is_err()).await;
    });
    takes_two_seconds(&["a"], async |node: Node| {
        let guard =
            node.guards().register("mail", Policy::new().rate(Rate::per_second(1))).unwrap();
        while guard.admit().is_ok() {}
        for _ in 0..2 {
            wait_while(|| guard.admit().is_err()).await;
        }
    });
}

#[test]
fn a_presence_lease_ignores_a_clock_jump() {
    takes_two_seconds(&["a"], async |node: Node| {
        node.presence().lease("room", "ada", "tab", Metadata::default(), secs(2)).unwrap();
        wait_while(|| node.presence().count("room") == 1).await;
    });
}

async fn cache_until_expiry(node: Node, mut config: CacheConfig) {
    config.ttl_jitter_percent = 0;
    let cache = node.cache::<u8>("short", config.ttl(secs(2))).unwrap();
    cache.put("key", &1).await.unwrap();
    while cache.get("key").await.unwrap().is_some() {
        sleep(ms(50)).await;
    }
}

#[test]
fn only_a_replicated_cache_expires_entries_by_the_wall_clock() {
    takes_two_seconds(&["a"], |node| cache_until_expiry(node, CacheConfig::local()));
    takes_two_seconds(&["a"], |node| cache_until_expiry(node, CacheConfig::near()));
    takes_two_seconds(&["a"], |node| cache_until_expiry(node, CacheConfig::partitioned()));
    let replicated = |node: Node| cache_until_expiry(node, CacheConfig::replicated());
    assert_eq!(seconds_across_jump(nodes(&["a"], |it| it), HOUR, replicated), Some(0));
}

#[test]
fn a_cache_lease_ignores_a_clock_jump() {
    let read_until_distrusted = async |node: Node| {
        let config = CacheConfig { lease: secs(2), ..CacheConfig::near() };
        let cache = node.cache::<u8>("prices", config).unwrap();
        cache.put("key", &1).await.unwrap();
        while cache.get("key").await.unwrap().is_some() {
            sleep(ms(50)).await;
        }
    };
    for jump in [HOUR, -HOUR] {
        let [connected, mut isolated] = [(); 2].map(|()| nodes(&["a", "b"], |it| it));
        isolated.isolate("a");
        assert_eq!(seconds_across_jump(isolated, jump, read_until_distrusted), Some(2));
        let renewed = seconds_across_jump(connected, jump, read_until_distrusted);
        assert_eq!(renewed, None, "polls renew the lease");
    }
}

#[test]
fn messages_arrive_in_order_across_clock_jumps() {
    let mut world = nodes(&["a", "b"], |it| it);
    let mut news = world.at("b", |node| node.pubsub().subscribe("news").unwrap()).unwrap();
    let jumps = [("a", HOUR), ("a", -HOUR), ("b", -2 * HOUR), ("b", HOUR)];
    for (number, (name, jump)) in jumps.into_iter().enumerate() {
        world.run_for(ms(500)).unwrap().jump_clock(name, jump);
        world.at("a", |node| node.pubsub().publish("news", number.to_string()).unwrap());
    }
    let receive = async move |_| {
        for number in ["0", "1", "2", "3"] {
            assert_eq!(news.recv().await.unwrap().payload(), number);
        }
    };
    world.on("b", receive).unwrap();
}

#[test]
fn a_leased_name_keeps_its_holder_across_clock_jumps() {
    const NAMES: &[&str] = &["a", "b", "c"];
    let mut world = nodes(NAMES, |it| it.raft_voters(NAMES).singleton_lease(secs(2)));
    world.run_for(secs(2)).unwrap();
    let names = |node: &Node| node.registry().linearizable(node.fencing().unwrap()).unwrap();
    let register = async move |node: Node| {
        let process = node.processes().spawn::<Alarm>(secs(600), SpawnOptions::default()).await;
        let (names, process) = (names(&node), process.unwrap());
        names.register("ledger", &process, Metadata::default()).await.unwrap();
        (names, process)
    };
    let (held, process) = world.on("a", register).unwrap();
    for jump in [HOUR, -HOUR] {
        // The holder's clock and the clocks of the other voters move in opposite directions.
        world.jump_clock("a", jump).jump_clock("b", -jump).jump_clock("c", -jump);
        world.run_for(secs(3)).unwrap();
        let held = held.clone();
        let holder = world.on("a", async move |_| held.holder("ledger").await).unwrap();
        assert_eq!(holder.unwrap().unwrap().name.as_str(), "a");
        assert!(process.is_alive());
    }
}

async fn sleep_in_a_workflow(node: Node, time: &'static str) {
    let run = move |flow: Flow, _: IgnoredAny| async move { flow.sleep(time).await };
    node.workflows().serve_workflow(Workflow::new("nap", run)).await.unwrap();
    let workflow = WorkflowHandle::start(node.jobs().job("nap", &())).await.unwrap();
    while workflow.status().await.unwrap().result.is_none() {
        sleep(ms(50)).await;
    }
}

#[test]
fn a_workflow_timer_follows_the_wall_clock() {
    let ends_soon = |time: &'static str, jump: i64| {
        let nap = move |node: Node| sleep_in_a_workflow(node, time);
        seconds_across_jump(nodes(&["a"], |it| it), jump, nap).is_some()
    };
    assert_eq!([ends_soon("30m", 0), ends_soon("30m", HOUR)], [false, true]);
    assert_eq!([ends_soon("4s", 0), ends_soon("4s", -HOUR)], [true, false]);
}
