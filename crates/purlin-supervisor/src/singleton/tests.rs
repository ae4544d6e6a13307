use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use purlin_core::{Instant, WallTime};
use purlin_fixtures::FlakyLeases;
use purlin_services::lease::{InMemoryLeases, Leases as _};
use tokio::sync::Notify;

use super::*;

/// The paused clock of the test's runtime, and for how many seconds the machine was suspended.
#[derive(Debug)]
struct Paused(tokio::time::Instant, AtomicU32);

impl Paused {
    fn begin() -> Arc<Self> {
        Arc::new(Self(tokio::time::Instant::now(), AtomicU32::new(0)))
    }
}

impl Clock for Paused {
    fn now(&self) -> Instant {
        Instant::from_start(self.0.elapsed())
    }

    fn continuous(&self) -> Instant {
        self.now() + Duration::from_secs(self.1.load(Ordering::Relaxed).into())
    }

    fn wall(&self) -> WallTime {
        WallTime::from_millis(1)
    }
}

fn leases() -> Arc<FlakyLeases> {
    FlakyLeases::new(&Arc::new(InMemoryLeases::new(Paused::begin())))
}

async fn holder(leases: &FlakyLeases) -> Option<NodeId> {
    leases.holder("singleton/job").await.unwrap()
}

/// Test work that takes one step at the start and one per notification.
#[derive(Default)]
struct Steps {
    go: Notify,
    taken: AtomicU32,
    tokens: Mutex<Vec<u64>>,
}

impl Steps {
    fn work(self: &Arc<Self>) -> Arc<Work> {
        let steps = Arc::clone(self);
        Arc::new(move |run_info| {
            let steps = Arc::clone(&steps);
            Box::pin(async move {
                steps.tokens.lock().push(run_info.token);
                loop {
                    steps.taken.fetch_add(1, Ordering::Relaxed);
                    steps.go.notified().await;
                }
            })
        })
    }

    fn taken(&self) -> u32 {
        self.taken.load(Ordering::Relaxed)
    }
}

fn me() -> NodeId {
    "n1@1".parse().unwrap()
}

fn run_info() -> SingletonRun {
    SingletonRun { name: "job".into(), token: 0 }
}

/// Yields so that all ready tasks run.
async fn settle() {
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
}

/// Spawns a fenced run of `steps`. Returns the task and its stop handle.
fn run(
    steps: &Arc<Steps>,
    leases: &Arc<FlakyLeases>,
    last: u64,
) -> (JoinHandle<Result<(), String>>, oneshot::Sender<()>) {
    run_by(Paused::begin(), steps, leases, last)
}

fn run_by(
    clock: Arc<dyn Clock>,
    steps: &Arc<Steps>,
    leases: &Arc<FlakyLeases>,
    mut last: u64,
) -> (JoinHandle<Result<(), String>>, oneshot::Sender<()>) {
    let (work, (stop, stopped)) = (steps.work(), oneshot::channel());
    let fencing = Fencing { leases: leases.clone(), ttl: Duration::from_secs(8) };
    let running = async move {
        run_fenced(&work, run_info(), &me(), &fencing, &clock, &mut last, stopped).await
    };
    (tokio::spawn(running), stop)
}

#[tokio::test(start_paused = true)]
async fn work_woken_after_its_lease_expired_takes_no_step() {
    let (leases, steps) = (leases(), Arc::new(Steps::default()));
    let (task, _stop) = run(&steps, &leases, 0);
    settle().await;
    steps.go.notify_one();
    settle().await;
    assert_eq!(steps.taken(), 2);
    // The process pauses beyond the usable lease time, and the work is woken before the timers
    // fire.
    steps.go.notify_one();
    tokio::time::advance(Duration::from_secs(7)).await;
    let result = task.await.unwrap();
    assert_eq!(result, Err("the lease could not be renewed in time".to_owned()));
    assert_eq!(steps.taken(), 2);
    assert_eq!(holder(&leases).await, None, "the lease was released");
}

#[tokio::test(start_paused = true)]
async fn work_takes_no_step_after_a_suspend_longer_than_its_lease() {
    let (leases, steps, clock) = (leases(), Arc::new(Steps::default()), Paused::begin());
    let (task, _stop) = run_by(clock.clone(), &steps, &leases, 0);
    settle().await;
    assert_eq!(steps.taken(), 1);
    // No timer fires when the system resumes.
    clock.1.store(3_600, Ordering::Relaxed);
    steps.go.notify_one();
    settle().await;
    assert_eq!(steps.taken(), 1);
    assert_eq!(task.await.unwrap(), Err("the lease could not be renewed in time".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn work_survives_a_short_outage_of_the_lease_service() {
    let (leases, steps) = (leases(), Arc::new(Steps::default()));
    let (task, stop) = run(&steps, &leases, 0);
    for _ in 0..30 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        steps.go.notify_one();
    }
    settle().await;
    assert_eq!(steps.taken(), 31);
    leases.set_unreachable(true);
    tokio::time::sleep(Duration::from_secs(3)).await;
    leases.set_unreachable(false);
    tokio::time::sleep(Duration::from_secs(20)).await;
    steps.go.notify_one();
    settle().await;
    assert_eq!(steps.taken(), 32);
    // Stopping releases the lease, so the next holder need not wait for it to expire.
    drop(stop);
    task.await.unwrap().unwrap_err();
    assert_eq!(holder(&leases).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_run_after_a_killed_local_run_gets_a_greater_token() {
    let (leases, steps) = (leases(), Arc::new(Steps::default()));
    let (killed, _stop) = run(&steps, &leases, 0);
    settle().await;
    killed.abort();
    killed.await.unwrap_err();
    assert_eq!(holder(&leases).await, Some(me()), "the lease was not released");
    let last = steps.tokens.lock()[0];
    let (_task, _stop) = run(&steps, &leases, last);
    settle().await;
    let tokens = steps.tokens.lock().clone();
    assert!(tokens.len() == 2 && tokens[1] > tokens[0], "{tokens:?}");
}

#[tokio::test(start_paused = true)]
async fn a_singleton_whose_holder_died_is_leased_to_another_within_five_seconds() {
    let (leases, clock) = (leases(), Paused::begin() as Arc<dyn Clock>);
    let fencing = Fencing::new(leases.clone());
    let dead = "n2@1".parse().unwrap();
    leases.acquire("singleton/job", &dead, fencing.ttl).await.unwrap();
    let began = tokio::time::Instant::now();
    let held = HeldLease::acquire(&fencing, &clock, "singleton/job", &me(), 0).await;
    assert!(held.is_held());
    let took = began.elapsed();
    assert!(took >= fencing.ttl && took < Duration::from_secs(5), "{took:?}");
}
