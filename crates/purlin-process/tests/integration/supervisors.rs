//! Tests supervision with real processes. The state machine is tested in `lifecycle/tests.rs`.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use purlin_process::{
    AnyProcess, Backoff, ChildError, ChildSpec, ChildState, Context, ExitReason, Handle, Info,
    Intensity, Message, Monitored, ProcessRef, Processes, Restart, Server, Shutdown, SpawnError,
    SpawnOptions, Strategy, SupervisorSpec,
};

/// The starts and exits of all workers in a test, in order.
type Log = Arc<Mutex<Vec<String>>>;

#[derive(Clone)]
struct WorkerArgs {
    name: String,
    log: Log,
    /// The number of upcoming starts that will fail.
    fails: Arc<AtomicU32>,
}

struct Worker(WorkerArgs);

impl Server for Worker {
    const KIND: &'static str = "Worker";
    type Args = WorkerArgs;

    async fn init(args: WorkerArgs, _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        let left = args.fails.try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1));
        if left.is_ok() {
            return Err(ExitReason::failed("not yet"));
        }
        args.log.lock().push(format!("+{}", args.name));
        Ok(Self(args))
    }

    async fn info(&mut self, info: Info, ctx: &mut Context<Self>) {
        if let Info::Message(_) = info {
            ctx.stop(ExitReason::failed("requested failure"));
        }
    }

    async fn terminate(&mut self, reason: &ExitReason, _ctx: &mut Context<Self>) {
        self.0.log.lock().push(format!("-{} {}", self.0.name, reason.as_str()));
    }
}

struct Crash;
impl Message for Crash {
    type Reply = ();
    const NAME: &'static str = "Worker.crash";
}
impl Handle<Crash> for Worker {
    async fn handle(&mut self, _: Crash, _ctx: &mut Context<Self>) {
        panic!("crash");
    }
}

struct Hang;
impl Message for Hang {
    type Reply = ();
    const NAME: &'static str = "Worker.hang";
}
impl Handle<Hang> for Worker {
    async fn handle(&mut self, _: Hang, _ctx: &mut Context<Self>) {
        std::future::pending().await
    }
}

struct Fixture {
    processes: Processes,
    log: Log,
    fails: Arc<AtomicU32>,
}

impl Fixture {
    fn new() -> Self {
        Self { processes: Processes::for_tests(), log: Log::default(), fails: Arc::default() }
    }

    fn worker(&self, name: &str) -> ChildSpec {
        let args = WorkerArgs {
            name: name.to_owned(),
            log: Arc::clone(&self.log),
            fails: Arc::clone(&self.fails),
        };
        ChildSpec::server::<Worker>(name, move || args.clone()).options(SpawnOptions::named(name))
    }

    fn spec(&self, strategy: Strategy, names: &[&str]) -> SupervisorSpec {
        names.iter().fold(SupervisorSpec::new(strategy), |spec, name| spec.child(self.worker(name)))
    }

    fn whereis(&self, name: &str) -> ProcessRef<Worker> {
        self.processes.whereis(name).unwrap_or_else(|| panic!("{name} is not registered"))
    }

    /// Crashes a worker and waits for its successor.
    async fn crash(&self, name: &str) {
        let before = self.whereis(name).id();
        drop(self.whereis(name).call(Crash).await);
        self.until_up_again(name, before).await;
    }

    async fn until_up_again(&self, name: &str, before: purlin_process::ProcessId) {
        until("a successor is up", || {
            self.processes.registry().whereis(name).is_some_and(|process| {
                process.id() != before && process.info().phase == purlin_process::Phase::Running
            })
        })
        .await;
    }

    fn taken_log(&self) -> Vec<String> {
        std::mem::take(&mut self.log.lock())
    }
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(60), "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

async fn with_timeout<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), what)
        .await
        .expect("the future completes before the timeout")
}

#[tokio::test]
async fn a_supervisor_stops_its_children_in_reverse_start_order() {
    let fixture = Fixture::new();
    let spec = fixture.spec(Strategy::OneForOne, &["a", "b", "c"]).named("top");
    let top = fixture.processes.supervise(spec).await.unwrap();
    assert_eq!(fixture.taken_log(), ["+a", "+b", "+c"]);
    let children = top.children().await.unwrap();
    assert_eq!(children.iter().map(|child| &*child.id).collect::<Vec<_>>(), ["a", "b", "c"]);
    assert!(children.iter().all(|child| child.state == ChildState::Running));
    let counts = top.count().await.unwrap();
    assert_eq!((counts.children, counts.running, counts.supervisors), (3, 3, 0));
    assert_eq!(with_timeout(top.shutdown()).await, ExitReason::Shutdown);
    assert_eq!(fixture.taken_log(), ["-c shutdown", "-b shutdown", "-a shutdown"]);
    assert_eq!(fixture.processes.live(), 0);
}

#[tokio::test]
async fn a_failed_supervisor_start_leaves_no_process_running() {
    let fixture = Fixture::new();
    let fails = Arc::new(AtomicU32::new(u32::MAX));
    let args = WorkerArgs { name: "b".into(), log: Arc::clone(&fixture.log), fails };
    let bad = ChildSpec::server::<Worker>("b", move || args.clone());
    let spec = fixture.spec(Strategy::OneForOne, &["a"]).child(bad).named("top");
    let error = with_timeout(fixture.processes.supervise(spec)).await.unwrap_err();
    let SpawnError::Init(ExitReason::Failed(why)) = &error else { panic!("{error}") };
    assert_eq!(&**why, "child \"b\" did not start: failed: not yet");
    assert_eq!(fixture.taken_log(), ["+a", "-a shutdown"]);
    assert_eq!(fixture.processes.live(), 0);
    assert!(fixture.processes.registry().is_empty());
}

#[tokio::test]
async fn a_crashed_child_restarts_under_the_same_name() {
    let fixture = Fixture::new();
    let top =
        fixture.processes.supervise(fixture.spec(Strategy::OneForOne, &["a", "b"])).await.unwrap();
    let b = fixture.whereis("b");
    fixture.crash("a").await;
    fixture.crash("a").await;
    assert_eq!(fixture.whereis("a").untyped().info().restarts, 2);
    assert_eq!(fixture.whereis("b"), b, "b was left alone");
    assert_eq!(top.children().await.unwrap()[0].restarts, 2);
    with_timeout(top.shutdown()).await;
}

#[tokio::test]
async fn each_strategy_restarts_the_expected_siblings_in_order() {
    for (strategy, expected) in [
        (Strategy::OneForOne, vec!["-b panicked", "+b"]),
        (Strategy::RestForOne, vec!["-b panicked", "-c shutdown", "+b", "+c"]),
        (Strategy::OneForAll, vec!["-b panicked", "-c shutdown", "-a shutdown", "+a", "+b", "+c"]),
    ] {
        let fixture = Fixture::new();
        let top =
            fixture.processes.supervise(fixture.spec(strategy, &["a", "b", "c"])).await.unwrap();
        fixture.taken_log();
        drop(fixture.whereis("b").call(Crash).await);
        until("all is done", || fixture.log.lock().len() == expected.len()).await;
        assert_eq!(fixture.taken_log(), expected, "{strategy:?}");
        with_timeout(top.shutdown()).await;
        assert_eq!(fixture.processes.live(), 0);
    }
}

#[tokio::test]
async fn a_supervisor_that_exceeds_its_intensity_is_restarted_by_its_parent() {
    let fixture = Fixture::new();
    let inner = fixture.spec(Strategy::OneForOne, &["a"]).named("inner");
    let top = SupervisorSpec::new(Strategy::OneForOne).child(ChildSpec::supervisor("inner", inner));
    let top = fixture.processes.supervise(top).await.unwrap();
    let before = fixture.processes.registry().whereis("inner").unwrap();
    let end = tokio::spawn({
        let before = before.clone();
        async move { before.exited().await }
    });
    tokio::task::yield_now().await;
    for _ in 0..3 {
        fixture.crash("a").await;
    }
    drop(fixture.whereis("a").call(Crash).await);
    let ExitReason::Failed(why) = with_timeout(end).await.unwrap() else { panic!("it failed") };
    assert_eq!(
        &*why,
        "more than 3 restarts in 5s; the last failure was child \"a\": panicked: crash"
    );
    fixture.until_up_again("inner", before.id()).await;
    until("the worker is up", || fixture.processes.whereis::<Worker>("a").is_some()).await;
    assert_eq!(top.count().await.unwrap().supervisors, 1);
    with_timeout(top.shutdown()).await;
    assert_eq!(fixture.processes.live(), 0);
}

#[tokio::test]
async fn a_supervisor_that_is_killed_takes_its_whole_tree_with_it() {
    let fixture = Fixture::new();
    let inner = fixture.spec(Strategy::OneForOne, &["a", "b"]).named("inner");
    let top = SupervisorSpec::new(Strategy::OneForOne).child(ChildSpec::supervisor("inner", inner));
    let top = fixture.processes.supervise(top).await.unwrap();
    assert_eq!(fixture.processes.live(), 4);
    top.process().kill();
    until("all processes have exited", || fixture.processes.live() == 0).await;
    let log = fixture.taken_log();
    assert!(
        log.contains(&"-a shutdown".to_owned()) && log.contains(&"-b shutdown".to_owned()),
        "{log:?}"
    );
}

#[tokio::test]
async fn children_can_be_managed_at_run_time() {
    let fixture = Fixture::new();
    let spec = SupervisorSpec::new(Strategy::Dynamic).children_max(2);
    let top = fixture.processes.supervise(spec).await.unwrap();
    let a = top.start::<Worker>(fixture.worker("a")).await.unwrap();
    let duplicate = top.start_child(fixture.worker("a")).await.unwrap_err();
    assert_eq!(duplicate.to_string(), "child \"a\" already exists");
    top.start_child(fixture.worker("b")).await.unwrap();
    let many = top.start_child(fixture.worker("c")).await.unwrap_err();
    assert_eq!(many.to_string(), "2 children exist; the limit is 2");
    top.stop_child("a").await.unwrap();
    assert!(!a.is_alive());
    assert_eq!(top.children().await.unwrap()[0].state, ChildState::Down);
    let again = top.restart_child("a").await.unwrap();
    assert_ne!(again.id(), a.id());
    let once_more = top.restart_child("a").await.unwrap();
    assert_ne!(once_more.id(), again.id(), "a running child is stopped first");
    top.remove_child("a").await.unwrap();
    let unknown = top.remove_child("a").await.unwrap_err();
    assert_eq!(unknown.to_string(), "no child \"a\"");
    fixture.fails.store(1, Ordering::SeqCst);
    let failed = top.start_child(fixture.worker("d")).await.unwrap_err();
    assert!(matches!(failed, ChildError::NotStarted(ExitReason::Failed(_))), "{failed}");
    let clash = top.start_child(
        ChildSpec::server::<Worker>("e", {
            let (log, fails) = (Arc::clone(&fixture.log), Arc::clone(&fixture.fails));
            move || WorkerArgs {
                name: "e".into(),
                log: Arc::clone(&log),
                fails: Arc::clone(&fails),
            }
        })
        .options(SpawnOptions::named("b")),
    );
    let clash = clash.await.unwrap_err();
    assert!(clash.to_string().contains("name \"b\" is taken"), "{clash}");
    assert_eq!(top.count().await.unwrap().children, 1);
    with_timeout(top.shutdown()).await;
    assert_eq!(fixture.processes.live(), 0);
    let ended = top.start_child(fixture.worker("f")).await.unwrap_err();
    assert!(matches!(ended, ChildError::Unreachable(_)), "{ended}");
}

#[tokio::test]
async fn a_panic_while_creating_arguments_fails_only_the_child() {
    let fixture = Fixture::new();
    let top = fixture.processes.supervise(SupervisorSpec::new(Strategy::Dynamic)).await.unwrap();
    let spec = ChildSpec::server::<Worker>("a", || panic!("no arguments today"));
    let failed = top.start_child(spec).await.unwrap_err();
    assert!(failed.to_string().contains("no arguments today"), "{failed}");
    assert!(top.process().is_alive());
    with_timeout(top.shutdown()).await;
}

#[tokio::test]
async fn children_follow_their_restart_policy() {
    let fixture = Fixture::new();
    let spec = SupervisorSpec::new(Strategy::OneForOne)
        .child(fixture.worker("transient").restart(Restart::Transient))
        .child(fixture.worker("temporary").restart(Restart::Temporary));
    let top = fixture.processes.supervise(spec).await.unwrap();
    fixture.crash("transient").await;
    let transient = fixture.whereis("transient");
    transient.stop(ExitReason::Normal);
    transient.exited().await;
    drop(fixture.whereis("temporary").call(Crash).await);
    let start = Instant::now();
    loop {
        let children = top.children().await.unwrap();
        if children.len() == 1 && children[0].state == ChildState::Down {
            break;
        }
        assert!(start.elapsed() < Duration::from_secs(60), "{children:?}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    with_timeout(top.shutdown()).await;
}

#[tokio::test]
async fn children_are_killed_as_their_shutdown_policy_requires() {
    let fixture = Fixture::new();
    let spec = SupervisorSpec::new(Strategy::OneForOne)
        .child(fixture.worker("a").shutdown(Shutdown::Within(Duration::from_millis(50))))
        .child(fixture.worker("b").shutdown(Shutdown::Kill));
    let top = fixture.processes.supervise(spec).await.unwrap();
    fixture.whereis("a").try_cast(Hang).unwrap();
    let a = fixture.whereis("a").untyped();
    until("a hangs", || a.info().handling.is_some()).await;
    assert_eq!(with_timeout(top.shutdown()).await, ExitReason::Shutdown);
    assert_eq!(fixture.taken_log(), ["+a", "+b"], "neither ran its terminate");
    assert_eq!(fixture.processes.live(), 0);
}

#[tokio::test(start_paused = true)]
async fn each_child_follows_its_own_backoff_or_quarantine_policy() {
    let fixture = Fixture { processes: crate::processes::in_virtual_time(), ..Fixture::new() };
    let first = Duration::from_millis(60);
    let limit = Intensity { restarts_max: 1, within: Duration::from_secs(60) };
    let spec = SupervisorSpec::new(Strategy::OneForOne)
        .child(fixture.worker("slow").backoff(Backoff { first, most: Duration::from_secs(1) }))
        .child(fixture.worker("poison").quarantine(limit));
    let top = fixture.processes.supervise(spec).await.unwrap();
    let start = tokio::time::Instant::now();
    fixture.crash("slow").await;
    assert!(start.elapsed() >= first, "{:?}", start.elapsed());
    fixture.crash("poison").await;
    drop(fixture.whereis("poison").call(Crash).await);
    let start = Instant::now();
    while top.count().await.unwrap().quarantined != 1 {
        assert!(start.elapsed() < Duration::from_secs(60));
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    top.restart_child("poison").await.unwrap();
    assert_eq!(top.count().await.unwrap().running, 2);
    with_timeout(top.shutdown()).await;
}

#[tokio::test]
async fn a_start_that_fails_on_restart_is_tried_again_within_the_intensity() {
    let fixture = Fixture::new();
    let top = fixture.processes.supervise(fixture.spec(Strategy::OneForOne, &["a"])).await.unwrap();
    fixture.fails.store(2, Ordering::SeqCst);
    fixture.crash("a").await;
    assert_eq!(fixture.whereis("a").untyped().info().restarts, 3);
    with_timeout(top.shutdown()).await;
}

#[tokio::test]
async fn the_whole_system_shuts_down_through_its_supervisors_in_order() {
    let fixture = Fixture::new();
    let inner = fixture.spec(Strategy::OneForOne, &["b", "c"]);
    let top = fixture
        .spec(Strategy::OneForOne, &["a"])
        .child(ChildSpec::supervisor("inner", inner))
        .child(fixture.worker("d"));
    let _top = fixture.processes.supervise(top).await.unwrap();
    fixture.taken_log();
    let report = with_timeout(fixture.processes.shutdown(Duration::from_secs(30))).await;
    assert_eq!((report.drained, report.killed), (1, 0));
    assert_eq!(fixture.taken_log(), ["-d shutdown", "-c shutdown", "-b shutdown", "-a shutdown"]);
    assert_eq!(fixture.processes.live(), 0);
}

// --- crash storm

/// Records the time of every worker crash.
struct CrashLog {
    /// The crash times of the children, by supervisor process id.
    crashes: Mutex<BTreeMap<u64, Vec<Instant>>>,
    total: AtomicUsize,
}

struct Crasher;

impl Server for Crasher {
    const KIND: &'static str = "Crasher";
    type Args = Arc<CrashLog>;

    async fn init(crash_log: Arc<CrashLog>, ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        let parent = ctx.me().untyped().info().parent.unwrap();
        // Count the crash here, because every start is followed by exactly one.
        crash_log.crashes.lock().entry(parent.0).or_default().push(Instant::now());
        crash_log.total.fetch_add(1, Ordering::SeqCst);
        ctx.timer_once("boom", Duration::ZERO);
        Ok(Self)
    }

    async fn info(&mut self, _: Info, _ctx: &mut Context<Self>) {
        panic!("boom");
    }
}

/// Runs ten thousand crashes under a supervision tree. Each inner supervisor restarts its crashing
/// child at most three times, then fails and is restarted by its parent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_storm_of_ten_thousand_crashes_respects_the_restart_intensity() {
    const CRASHES: usize = 10_000;
    // Silence the intentional panics, because printing their backtraces would dominate the run
    // time.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if panic.payload().downcast_ref::<&str>() != Some(&"boom") {
            hook(panic);
        }
    }));
    let processes = Processes::for_tests();
    let tasks_before = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let crash_log = Arc::new(CrashLog { crashes: Mutex::default(), total: AtomicUsize::new(0) });
    let endless = Intensity { restarts_max: u32::MAX, within: Duration::from_secs(1) };
    let mut top = SupervisorSpec::new(Strategy::OneForOne).intensity(endless);
    for subtree in 0..8 {
        let crasher = ChildSpec::server::<Crasher>("crasher", {
            let crash_log = Arc::clone(&crash_log);
            move || Arc::clone(&crash_log)
        });
        let subtree_spec = SupervisorSpec::new(Strategy::OneForOne).child(crasher);
        top = top.child(ChildSpec::supervisor(format!("subtree {subtree}"), subtree_spec));
    }
    let top = processes.supervise(top).await.unwrap();
    let start = Instant::now();
    while crash_log.total.load(Ordering::SeqCst) < CRASHES {
        assert!(
            start.elapsed() < Duration::from_secs(300),
            "{}",
            crash_log.total.load(Ordering::SeqCst)
        );
        assert!(processes.live() <= 1 + 8 + 8, "{} alive", processes.live());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(with_timeout(top.shutdown()).await, ExitReason::Shutdown);
    let crashes = std::mem::take(&mut *crash_log.crashes.lock());
    let Intensity { restarts_max, within } = Intensity::default();
    for (supervisor, starts) in &crashes {
        for (first, from) in starts.iter().enumerate() {
            // Every start after `first` is a restart. At most `restarts_max` may fall within the
            // window.
            let restarts = starts[first..].iter().skip(1).take_while(|at| **at - *from <= within);
            let restarts = restarts.count();
            assert!(
                restarts <= restarts_max as usize,
                "supervisor {supervisor}: {restarts} restarts in {within:?}"
            );
        }
    }
    assert!(crashes.len() >= CRASHES / 4, "each supervisor had at most four starts");
    assert_eq!(processes.live(), 0);
    assert!(processes.spawned() >= CRASHES as u64);
    // The deadline sweeper is the one task a process system keeps.
    let metrics = tokio::runtime::Handle::current().metrics();
    until("no task is left over", || metrics.num_alive_tasks() <= tasks_before + 1).await;
}

/// A supervised child can be monitored like any other process.
#[tokio::test]
async fn a_child_can_be_watched_like_any_process() {
    let fixture = Fixture::new();
    let top = fixture.processes.supervise(fixture.spec(Strategy::OneForOne, &["a"])).await.unwrap();
    let child: AnyProcess = fixture.whereis("a").untyped();
    struct Sink(Mutex<Option<tokio::sync::oneshot::Sender<ExitReason>>>);
    impl purlin_process::DownSink for Sink {
        fn down(&self, _: purlin_process::MonitorId, _: &purlin_process::Pid, reason: &ExitReason) {
            drop(self.0.lock().take().unwrap().send(reason.clone()));
        }
    }
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let monitor = fixture.processes.next_monitor();
    let watch = child.watch(monitor, Arc::new(Sink(Mutex::new(Some(sender)))));
    drop(fixture.whereis("a").call(Crash).await);
    assert_eq!(with_timeout(receiver).await.unwrap(), ExitReason::Panicked("crash".into()));
    drop(watch);
    with_timeout(top.shutdown()).await;
}
