//! Guards on the calls of simulated nodes, and the counters of the call path.

use std::time::Duration;

use purlin::{
    cluster::MemberCallError,
    guard::{Breaker, BreakerState, GuardSnapshot, Policy, Rate, Reason, Retry, ServedCalls},
    net::rpc::{self, Method, Rejection},
    prelude::*,
};
use purlin_sim::{World, condition::members, secs};
use tokio::time::sleep;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn cluster<const N: usize>(names: [&'static str; N]) -> World {
    let mut world = World::new(7);
    for name in names {
        world.start(name).unwrap();
    }
    world.until(members(names), secs(10)).unwrap();
    world
}

/// Returns the name of the node that serves the calls.
fn server() -> NodeName {
    NodeName::parse("a").unwrap()
}

fn snapshot(world: &World, node: &str, guard: &str) -> GuardSnapshot {
    world.at(node, |node| node.guards().get(guard).unwrap().snapshot()).unwrap()
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Uncloneable;

struct Sleeper;

#[purlin::server]
impl Sleeper {
    #[init]
    fn new() -> Self {
        Self
    }

    #[call(guard = Policy::new().bulkhead(2))]
    async fn write(&self, millis: u64) {
        sleep(ms(millis)).await;
    }

    #[call(idempotent)]
    async fn read(&self, millis: u64) {
        sleep(ms(millis)).await;
    }

    #[call(guard = Policy::new().deadline(ms(200)))]
    fn urgent(&self) {}

    #[call(guard = Policy::new().bulkhead(0))]
    fn refuse(&self, _text: String) {}

    #[call(guard = Policy::new().bulkhead(0))]
    fn refuse_uncloneable(&self, _value: Uncloneable) {}

    #[call(guard = Policy::new())]
    async fn kill(&self, ctx: &mut Context<Self>) {
        ctx.me().kill();
        sleep(ms(1)).await;
    }
}

/// Runs `test` against a new process on the node `a`: first from `a`, then from `b`.
fn locally_and_remotely<F: Future<Output = ()> + Send + 'static>(
    test: fn(Node, SleeperHandle) -> F,
) -> World {
    let mut world = cluster(["a", "b"]);
    for caller in ["a", "b"] {
        let spawn = |node: Node| async move { SleeperHandle::spawn(node.processes()).await };
        let pid = world.on("a", spawn).unwrap().unwrap().pid().clone();
        world.on(caller, |node| test(node.clone(), node.remote().address(&pid).into())).unwrap();
        world.run_for(secs(1)).unwrap();
    }
    world
}

#[test]
fn a_method_refuses_calls_above_its_bulkhead() {
    locally_and_remotely(|_, sleeper| async move {
        let results = tokio::join!(biased; sleeper.write(100), sleeper.write(0), sleeper.write(0));
        let (Ok(()), Ok(()), Err(CallError::Refused(refusal))) = results else {
            panic!("{results:?}")
        };
        assert_eq!(
            (&*refusal.guard, refusal.reason),
            ("Sleeper.write", Reason::BulkheadFull { limit: 2 })
        );
        sleeper.write(0).await.unwrap();
    });
}

#[test]
fn process_calls_that_outlive_their_deadline_count_as_late() {
    let world = locally_and_remotely(|_, sleeper| async move {
        sleeper.write(0).await.unwrap();
        let sleeper = sleeper.within(ms(200));
        let (running, queued) = tokio::join!(biased; sleeper.write(500), sleeper.write(0));
        assert!(running.is_err() && queued.is_err());
    });
    let GuardSnapshot { successes, late, in_flight, .. } = snapshot(&world, "a", "Sleeper.write");
    assert_eq!((successes, late, in_flight), (2, 4, 0));
    assert_eq!(
        world.at("a", |node| node.processes().served()),
        Some(ServedCalls { received: 3, in_time: 1, late: 2 })
    );
    let calls = world.at("b", |node| node.remote().peer_calls()).unwrap();
    assert_eq!((calls.len(), calls[0].successes, calls[0].timeouts), (1, 1, 2));
}

#[test]
fn a_call_that_waits_longer_than_its_methods_deadline_is_not_done() {
    locally_and_remotely(|_, sleeper| async move {
        let (_, urgent) = tokio::join!(biased; sleeper.read(500), sleeper.urgent());
        assert!(matches!(urgent, Err(CallError::Expired(_))), "{urgent:?}");
    });
}

#[test]
fn cancelled_calls_and_killed_processes_return_their_permits() {
    let world = locally_and_remotely(|_, sleeper| async move {
        let calls = async { tokio::join!(biased; sleeper.write(200), sleeper.write(0)) };
        tokio::time::timeout(ms(100), calls).await.unwrap_err();
        sleeper.read(0).await.unwrap();
        let (_, killed, queued) =
            tokio::join!(biased; sleeper.read(100), sleeper.kill(), sleeper.write(0));
        assert!(killed.is_err() && queued.is_err());
    });
    let guards = ["Sleeper.write", "Sleeper.kill"].map(|name| snapshot(&world, "a", name));
    assert_eq!(guards.map(|guard| (guard.attempts, guard.in_flight)), [(6, 0), (2, 0)]);
}

#[test]
fn a_guarded_handle_repeats_only_the_calls_that_are_safe_to_repeat() {
    locally_and_remotely(|node, sleeper| async move {
        let policy = Policy::new().retry(Retry::attempts(2)).attempt_timeout(ms(200));
        let guard = node.guards().register("sleeper", policy).unwrap();
        let sleeper = sleeper.with_guard(&guard);
        let check = |result: Result<(), CallError>| {
            (result.unwrap_err().outcome(), guard.snapshot().retries)
        };
        assert_eq!(check(sleeper.refuse_uncloneable(Uncloneable).await), (Outcome::NotDone, 0));
        assert_eq!(check(sleeper.write(300).await), (Outcome::Unknown, 0));
        assert_eq!(check(sleeper.refuse(String::new()).await), (Outcome::NotDone, 1));
        assert_eq!(check(sleeper.read(600).await), (Outcome::Unknown, 2));
    });
}

#[test]
fn the_fullest_mailboxes_are_listed_first() {
    let queued = cluster(["a"]).on("a", |node| async move {
        for messages in [2, 0, 5, 1] {
            let sleeper = SleeperHandle::spawn(node.processes()).await.unwrap();
            for _ in 0..=messages {
                sleeper.address().try_cast(SleeperRead { millis: 1_000 }).unwrap();
            }
        }
        sleep(ms(1)).await;
        node.processes().fullest_mailboxes(2)
    });
    assert_eq!(queued.unwrap().iter().map(|it| it.mailbox_messages).collect::<Vec<_>>(), [5, 2]);
}

/// Sleeps for the given milliseconds, or fails without them.
const SLEEP: Method<Option<u64>, ()> = Method::new("test.sleep");

fn serving(policy: Policy) -> World {
    let world = cluster(["a", "b"]);
    world.at("a", |node| {
        let guard = node.guards().register("sleep", policy).unwrap();
        let handler = async |_, millis: Option<u64>| {
            sleep(ms(millis.ok_or_else(|| Rejection::here("no database"))?)).await;
            Ok(())
        };
        node.rpc().serve_guarded(&guard, SLEEP, handler).unwrap();
    });
    world
}

fn call_sleep(world: &mut World, millis: u64) -> Result<(), MemberCallError> {
    world
        .on(
            "b",
            |node| async move { node.rpc().call(&server(), SLEEP, &Some(millis), secs(5)).await },
        )
        .unwrap()
}

#[test]
fn a_guarded_handler_refuses_calls_until_its_running_call_is_cancelled() {
    let mut world = serving(Policy::new().bulkhead(1));
    world.spawn("b", |node| async move {
        tokio::time::timeout(secs(1), node.rpc().call(&server(), SLEEP, &Some(9_000), secs(9)))
            .await
            .unwrap_err();
    });
    let refused = call_sleep(world.run_for(ms(300)).unwrap(), 0);
    assert!(matches!(refused, Err(MemberCallError::Call(rpc::CallError::Overloaded(_)))));
    let busiest = world.at("a", |node| node.rpc().rpc().handler_pool().methods.remove(0)).unwrap();
    assert_eq!((&*busiest.name, busiest.running, busiest.is_guarded), ("test.sleep", 1, true));
    assert_eq!(call_sleep(world.run_for(secs(1)).unwrap(), 0), Ok(()));
}

#[test]
fn a_handler_that_its_guard_stops_counts_as_late_on_both_nodes() {
    let mut world = serving(Policy::new().deadline(ms(200)));
    assert_eq!(call_sleep(&mut world, 100), Ok(()));
    assert_eq!(call_sleep(&mut world, 300), Err(rpc::CallError::Deadline.into()));
    assert_eq!(snapshot(&world, "a", "sleep").late, 1);
    assert_eq!(world.at("a", |node| node.rpc().rpc().served().late), Some(1));
    let calls = world.at("b", |node| node.rpc().rpc().peer_calls()).unwrap();
    let row = calls.iter().find(|row| row.method_name == Some(SLEEP.name())).unwrap();
    assert_eq!((row.calls, row.successes, row.timeouts, row.timed), (2, 1, 1, 1));
    assert!((ms(100)..ms(200)).contains(&row.latency), "{row:?}");
}

#[test]
fn an_open_breaker_is_visible_from_other_members() {
    let mut world = serving(Policy::new());
    let fail_twice = |node: Node| async move {
        let policy = Policy::new().retry(Retry::attempts(5)).breaker(Breaker::new(3, 3));
        let guard = node.guards().register("db", policy).unwrap();
        node.rpc().call_guarded(&guard, &server(), SLEEP, &None, secs(5)).await.unwrap_err();
        node.rpc().call_guarded(&guard, &server(), SLEEP, &None, secs(5)).await
    };
    let second = world.on("b", fail_twice).unwrap();
    assert!(matches!(second, Err(MemberCallError::Call(rpc::CallError::Refused(_)))));
    let all = world.on("a", |node| async move { node.guards_of_members(secs(1)).await }).unwrap();
    let guards = all.into_iter().flat_map(|(_, guards)| guards.unwrap());
    assert_eq!(
        guards.map(|it| (it.failures, it.breaker)).collect::<Vec<_>>(),
        [(3, None), (3, Some(BreakerState::Open))]
    );
}

const NODES: [&str; 3] = ["a", "b", "c"];

/// Starts three nodes that share 90 calls per second and offer `loads` calls per second.
fn rate_limited(loads: [u32; 3]) -> World {
    let mut world = cluster(NODES);
    for (name, load) in NODES.into_iter().zip(loads) {
        world.spawn(name, |node| async move {
            let policy = Policy::new().rate(Rate::per_second(90).cluster_wide());
            let guard = node.guards().register("mail", policy).unwrap();
            let mut arrivals = tokio::time::interval(secs(1) / load);
            loop {
                arrivals.tick().await;
                drop(guard.admit());
            }
        });
    }
    world
}

/// Lets the shares settle, and checks the calls that each node then admits per second.
#[track_caller]
fn assert_rates(world: &mut World, settle: Duration, expected: [u64; 3]) {
    let attempts = |world: &World| NODES.map(|node| snapshot(world, node, "mail").attempts);
    let before = attempts(world.run_for(settle).unwrap());
    let after = attempts(world.run_for(secs(2)).unwrap());
    let rates = [0, 1, 2].map(|at| (after[at] - before[at]) / 2);
    assert!(
        rates.iter().zip(expected).all(|(rate, expected)| rate.abs_diff(expected) <= 2),
        "{rates:?}"
    );
}

#[test]
fn a_cluster_wide_rate_follows_uneven_load() {
    assert_rates(&mut rate_limited([200, 10, 1]), secs(4), [76, 10, 1]);
}

#[test]
fn the_sides_of_a_partition_together_stay_within_a_cluster_wide_rate() {
    let mut world = rate_limited([200, 100, 1]);
    assert_rates(&mut world, secs(4), [44, 44, 1]);
    assert_rates(world.isolate("a"), secs(5), [30, 58, 1]);
    world.heal().until(members(NODES), secs(60)).unwrap();
    assert_rates(&mut world, secs(5), [44, 44, 1]);
}
