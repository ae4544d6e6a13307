//! Tests the guarantees of processes, one per test.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    task::Poll,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use purlin_core::postcard;
use purlin_core::{Advice, Clock, Deadline, Incarnation, Outcome, TraceContext, WallTime};
use purlin_process::{
    AnyProcess, CallError, CastError, ConsumeRoute, Consumed, Context, Envelope, ExitReason,
    Handle, Inbound, Info, MailboxLimits, Message, MessageKind, Metadata, MonitorId, Overload,
    Phase, ProcessLimits, ProcessRef, Processes, RegisterError, RemoteServer, ReplyRoute, ReplyTo,
    Response, Server, SpawnError, SpawnOptions, SummaryError, Target, Undelivered,
};
use tokio::sync::{Notify, mpsc};

/// A server that executes test commands and reports the events that it receives.
struct Probe {
    report: mpsc::UnboundedSender<Event>,
    value: u32,
}

#[derive(Debug, PartialEq)]
enum Event {
    Exit(ExitReason),
    Down(MonitorId, ExitReason),
    Timer(&'static str),
    Message(&'static str),
    Added(u32),
    Terminated(ExitReason),
}

type Report = mpsc::UnboundedReceiver<Event>;

struct ProbeArgs {
    report: mpsc::UnboundedSender<Event>,
    init: Init,
}

enum Init {
    Succeeds,
    Fails,
    Panics,
    Hangs,
}

impl Server for Probe {
    const KIND: &'static str = "Probe";
    type Args = ProbeArgs;

    async fn init(args: ProbeArgs, _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        match args.init {
            Init::Succeeds => Ok(Self { report: args.report, value: 0 }),
            Init::Fails => Err(ExitReason::failed("init failed")),
            Init::Panics => panic!("init panicked"),
            Init::Hangs => std::future::pending().await,
        }
    }

    async fn info(&mut self, info: Info, _ctx: &mut Context<Self>) {
        let seen = match info {
            Info::Exit { reason, .. } => Event::Exit(reason),
            Info::Down { monitor, reason, .. } => Event::Down(monitor, reason),
            Info::Timer(key) => Event::Timer(key),
            Info::Message(message) => Event::Message(message.downcast_ref::<&str>().unwrap()),
            other => panic!("{other:?}"),
        };
        drop(self.report.send(seen));
    }

    async fn terminate(&mut self, reason: &ExitReason, _ctx: &mut Context<Self>) {
        drop(self.report.send(Event::Terminated(reason.clone())));
        if self.value == 666 {
            panic!("terminate panicked");
        }
        if self.value == 999 {
            std::future::pending::<()>().await;
        }
    }

    fn summary(&self) -> String {
        format!("at {}", self.value)
    }
}

struct Add(u32);
struct Wait(Arc<Notify>);
struct Panic;
/// A message that runs a closure on the context.
struct RunClosure(Box<ContextFn>);
type ContextFn = dyn FnOnce(&mut Context<Probe>) + Send;

impl Message for Add {
    type Reply = u32;
    const NAME: &'static str = "Probe.add";
}
impl Message for Wait {
    type Reply = ();
    const NAME: &'static str = "Probe.wait";
}
impl Message for Panic {
    type Reply = ();
    const NAME: &'static str = "Probe.panic";
}
impl Message for RunClosure {
    type Reply = ();
    const NAME: &'static str = "Probe.do";
}

impl Handle<Add> for Probe {
    async fn handle(&mut self, add: Add, _ctx: &mut Context<Self>) -> u32 {
        self.value += add.0;
        drop(self.report.send(Event::Added(add.0)));
        self.value
    }
}
impl Handle<Wait> for Probe {
    async fn handle(&mut self, wait: Wait, _ctx: &mut Context<Self>) {
        wait.0.notified().await;
    }
}
impl Handle<Panic> for Probe {
    async fn handle(&mut self, _: Panic, _ctx: &mut Context<Self>) {
        panic!("requested panic");
    }
}
impl Handle<RunClosure> for Probe {
    async fn handle(&mut self, what: RunClosure, ctx: &mut Context<Self>) {
        (what.0)(ctx);
    }
}

async fn probe(processes: &Processes, options: SpawnOptions) -> (ProcessRef<Probe>, Report) {
    let (report, seen) = mpsc::unbounded_channel();
    let args = ProbeArgs { report, init: Init::Succeeds };
    (processes.spawn(args, options).await.unwrap(), seen)
}

async fn default_probe(processes: &Processes) -> (ProcessRef<Probe>, Report) {
    probe(processes, SpawnOptions::default()).await
}

async fn with(probe: &ProcessRef<Probe>, what: impl FnOnce(&mut Context<Probe>) + Send + 'static) {
    probe.call(RunClosure(Box::new(what))).await.unwrap();
}

/// A process system on the paused runtime's clock. Time advances only while all tasks are idle, so
/// load on the test machine cannot expire a deadline.
pub(super) fn in_virtual_time() -> Processes {
    #[derive(Debug)]
    struct Virtual(tokio::time::Instant);
    impl Clock for Virtual {
        fn now(&self) -> purlin_core::Instant {
            purlin_core::Instant::from_start(self.0.elapsed())
        }

        fn wall(&self) -> WallTime {
            WallTime::from_millis(1_000_000_000_000)
        }
    }
    let node = Processes::for_tests().node().clone();
    Processes::new(node, Arc::new(Virtual(tokio::time::Instant::now())))
}

/// Waits for a condition. The generous timeout allows for a machine under load.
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

fn small(messages_max: usize, overload: Overload) -> SpawnOptions {
    SpawnOptions::default().mailbox(MailboxLimits {
        messages_max,
        overload,
        ..MailboxLimits::default()
    })
}

/// Blocks the process in a handler until it is released, so that later messages stay queued.
async fn stuck(probe: &ProcessRef<Probe>) -> Arc<Notify> {
    let release = Arc::new(Notify::new());
    probe.try_cast(Wait(Arc::clone(&release))).unwrap();
    let process = probe.untyped();
    until("the process waits", || process.info().handling == Some("Probe.wait")).await;
    release
}

// --- calls and casts

#[tokio::test]
async fn messages_of_one_sender_are_handled_in_order() {
    let processes = Processes::for_tests();
    let (probe, mut seen) = default_probe(&processes).await;
    for n in 0..1_000 {
        probe.cast(Add(n)).await.unwrap();
    }
    for n in 0..1_000 {
        assert_eq!(seen.recv().await, Some(Event::Added(n)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_callers_each_receive_their_own_reply() {
    let processes = Processes::for_tests();
    let (probe, _seen) = default_probe(&processes).await;
    let callers = (0..32).map(|_| {
        let probe = probe.clone();
        tokio::spawn(async move {
            let mut last = 0;
            for _ in 0..500 {
                let now = probe.call(Add(1)).await.unwrap();
                assert!(now > last, "{now} after {last}");
                last = now;
            }
        })
    });
    for caller in callers.collect::<Vec<_>>() {
        caller.await.unwrap();
    }
    assert_eq!(probe.call(Add(0)).await, Ok(16_000));
}

#[tokio::test(start_paused = true)]
async fn a_call_that_waits_behind_a_stuck_one_is_withdrawn_at_its_deadline() {
    let processes = in_virtual_time();
    let (probe, mut seen) = default_probe(&processes).await;
    let release = stuck(&probe).await;
    for within in [Duration::from_millis(20), Duration::from_millis(150)] {
        let start = tokio::time::Instant::now();
        let error = with_timeout(probe.call_within(Add(1), within)).await.unwrap_err();
        assert_eq!(error, CallError::Expired(within));
        assert_eq!((error.outcome(), error.advice()), (Outcome::NotDone, Advice::Retry));
        assert!(start.elapsed() >= within, "{:?} is early", start.elapsed());
    }
    release.notify_one();
    assert_eq!(probe.call(Add(5)).await, Ok(5));
    assert_eq!(seen.recv().await, Some(Event::Added(5)), "the withdrawn ones never ran");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_being_handled_at_its_deadline_is_unknown() {
    let processes = in_virtual_time();
    let (probe, _seen) = default_probe(&processes).await;
    for within in [Duration::from_millis(20), Duration::from_millis(150)] {
        let release = Arc::new(Notify::new());
        let error =
            with_timeout(probe.call_within(Wait(Arc::clone(&release)), within)).await.unwrap_err();
        assert_eq!(error, CallError::NoReply(within));
        assert_eq!(
            (error.outcome(), error.advice()),
            (Outcome::Unknown, Advice::SameRequestIdOnly)
        );
        release.notify_one();
        // The late reply is discarded, and the next call gets its own reply.
        assert_eq!(probe.call(Add(0)).await, Ok(0));
    }
}

#[tokio::test]
async fn dropping_a_call_withdraws_its_queued_message() {
    let processes = Processes::for_tests();
    let (probe, mut seen) = default_probe(&processes).await;
    let release = stuck(&probe).await;
    {
        let mut call = Box::pin(probe.call(Add(1)));
        let first = std::future::poll_fn(|cx| Poll::Ready(call.as_mut().poll(cx).is_pending()));
        assert!(first.await);
    }
    release.notify_one();
    probe.call(Add(2)).await.unwrap();
    assert_eq!(seen.recv().await, Some(Event::Added(2)));
}

#[tokio::test]
async fn a_process_that_calls_itself_gets_an_error_instead_of_a_deadlock() {
    struct SelfCaller;
    struct CallSelf;
    impl Message for CallSelf {
        type Reply = Result<(), CallError>;
        const NAME: &'static str = "SelfCaller.call_self";
    }
    impl Server for SelfCaller {
        const KIND: &'static str = "SelfCaller";
        type Args = ();
        async fn init((): (), _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
            Ok(Self)
        }
    }
    impl Handle<CallSelf> for SelfCaller {
        async fn handle(&mut self, _: CallSelf, ctx: &mut Context<Self>) -> Result<(), CallError> {
            let me = ctx.me();
            Box::pin(async move { me.call(CallSelf).await.map(drop) }).await
        }
    }
    let processes = Processes::for_tests();
    let caller = processes.spawn::<SelfCaller>((), SpawnOptions::default()).await.unwrap();
    assert_eq!(with_timeout(caller.call(CallSelf)).await, Ok(Err(CallError::CallsItself)));
}

#[tokio::test(start_paused = true)]
async fn mutual_calls_return_at_their_deadline() {
    struct Partner(Option<ProcessRef<Self>>);
    struct SetPartner(ProcessRef<Partner>);
    struct CallPartner;
    impl Message for SetPartner {
        type Reply = ();
        const NAME: &'static str = "Partner.set";
    }
    impl Message for CallPartner {
        type Reply = Result<(), CallError>;
        const NAME: &'static str = "Partner.call";
    }
    impl Server for Partner {
        const KIND: &'static str = "Partner";
        type Args = ();
        async fn init((): (), _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
            Ok(Self(None))
        }
    }
    impl Handle<SetPartner> for Partner {
        async fn handle(&mut self, meet: SetPartner, _ctx: &mut Context<Self>) {
            self.0 = Some(meet.0);
        }
    }
    impl Handle<CallPartner> for Partner {
        async fn handle(
            &mut self,
            _: CallPartner,
            _ctx: &mut Context<Self>,
        ) -> Result<(), CallError> {
            let other = self.0.clone().unwrap();
            let ask =
                async move { other.call_within(CallPartner, Duration::from_millis(120)).await };
            Box::pin(ask).await.map(drop)
        }
    }
    let processes = in_virtual_time();
    let a = processes.spawn::<Partner>((), SpawnOptions::default()).await.unwrap();
    let b = processes.spawn::<Partner>((), SpawnOptions::default()).await.unwrap();
    a.call(SetPartner(b.clone())).await.unwrap();
    b.call(SetPartner(a.clone())).await.unwrap();
    let answer = with_timeout(a.call(CallPartner)).await.unwrap();
    // Both calls return, whichever deadline expires first.
    assert!(matches!(answer, Ok(()) | Err(CallError::NoReply(_))), "{answer:?}");
}

// --- overload

#[tokio::test]
async fn a_full_mailbox_reports_its_size_in_the_error() {
    let processes = Processes::for_tests();
    let (probe, _seen) = probe(&processes, small(2, Overload::Reject)).await;
    let _release = stuck(&probe).await;
    probe.try_cast(Add(1)).unwrap();
    probe.try_cast(Add(1)).unwrap();
    let full = probe.try_cast(Add(1)).unwrap_err();
    assert!(matches!(full, CastError::Overloaded { messages: 2, messages_max: 2, .. }), "{full}");
    assert!(matches!(probe.cast(Add(1)).await, Err(CastError::Overloaded { .. })));
    let full = probe.call(Add(1)).await.unwrap_err();
    assert!(matches!(full, CallError::Overloaded { messages: 2, .. }), "{full}");
    assert_eq!(full.outcome(), Outcome::NotDone);
}

#[tokio::test]
async fn the_byte_limit_applies_unless_the_mailbox_is_empty() {
    struct Blob(usize);
    impl Message for Blob {
        type Reply = ();
        const NAME: &'static str = "Probe.blob";
        fn bytes(&self) -> usize {
            self.0
        }
    }
    impl Handle<Blob> for Probe {
        async fn handle(&mut self, blob: Blob, _ctx: &mut Context<Self>) {
            drop(self.report.send(Event::Added(u32::try_from(blob.0).unwrap())));
        }
    }
    let processes = Processes::for_tests();
    let limits =
        MailboxLimits { bytes_max: 1_000, overload: Overload::Reject, ..MailboxLimits::default() };
    let (probe, mut seen) = probe(&processes, SpawnOptions::default().mailbox(limits)).await;
    let release = stuck(&probe).await;
    probe.try_cast(Blob(5_000)).unwrap();
    let full = probe.try_cast(Blob(1)).unwrap_err();
    assert!(matches!(full, CastError::Overloaded { bytes: 5_000, bytes_max: 1_000, .. }), "{full}");
    release.notify_one();
    assert_eq!(seen.recv().await, Some(Event::Added(5_000)));
}

#[tokio::test]
async fn drop_oldest_fails_the_evicted_call() {
    let processes = Processes::for_tests();
    let (probe, mut seen) = probe(&processes, small(2, Overload::DropOldest)).await;
    let release = stuck(&probe).await;
    let oldest = tokio::spawn({
        let probe = probe.clone();
        async move { probe.call(Add(1)).await }
    });
    let process = probe.untyped();
    until("the call waits", || process.info().mailbox_messages == 1).await;
    probe.try_cast(Add(2)).unwrap();
    probe.try_cast(Add(3)).unwrap();
    assert!(matches!(oldest.await.unwrap(), Err(CallError::Overloaded { .. })));
    assert_eq!(process.info().dropped, 1);
    release.notify_one();
    assert_eq!(seen.recv().await, Some(Event::Added(2)));
    assert_eq!(seen.recv().await, Some(Event::Added(3)));
}

#[tokio::test]
async fn drop_oldest_also_finds_messages_already_taken_into_the_batch() {
    let processes = Processes::for_tests();
    let (probe, mut seen) = probe(&processes, small(3, Overload::DropOldest)).await;
    let release = Arc::new(Notify::new());
    // All in one batch: the process has not run in between on this single thread.
    probe.try_cast(Wait(Arc::clone(&release))).unwrap();
    probe.try_cast(Add(1)).unwrap();
    probe.try_cast(Add(2)).unwrap();
    let process = probe.untyped();
    until("the process waits", || process.info().handling == Some("Probe.wait")).await;
    for n in 3..=5 {
        probe.try_cast(Add(n)).unwrap();
    }
    release.notify_one();
    for n in 3..=5 {
        assert_eq!(seen.recv().await, Some(Event::Added(n)));
    }
    assert_eq!(process.info().dropped, 2);
}

#[tokio::test(start_paused = true)]
async fn a_sender_waits_for_capacity_until_the_policy_timeout() {
    let processes = in_virtual_time();
    let options = small(1, Overload::Wait(Duration::from_millis(100)));
    let (probe, mut seen) = probe(&processes, options).await;
    let release = stuck(&probe).await;
    probe.try_cast(Add(1)).unwrap();
    assert!(matches!(probe.try_cast(Add(9)), Err(CastError::Overloaded { .. })));
    let start = tokio::time::Instant::now();
    assert!(matches!(with_timeout(probe.cast(Add(9))).await, Err(CastError::Overloaded { .. })));
    assert!(start.elapsed() >= Duration::from_millis(100));
    // A call's own deadline is the shorter one here.
    let within = Duration::from_millis(30);
    let error = with_timeout(probe.call_within(Add(9), within)).await.unwrap_err();
    assert!(matches!(error, CallError::Overloaded { .. }), "{error}");
    let casting = tokio::spawn({
        let probe = probe.clone();
        async move {
            // This cast succeeds, because capacity is freed before the policy's timeout.
            probe.cast(Add(2)).await
        }
    });
    release.notify_one();
    with_timeout(casting).await.unwrap().unwrap();
    assert_eq!(seen.recv().await, Some(Event::Added(1)));
    assert_eq!(seen.recv().await, Some(Event::Added(2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn many_senders_at_a_small_mailbox_all_get_through() {
    let processes = Processes::for_tests();
    let options = small(4, Overload::Wait(Duration::from_secs(60)));
    let (probe, _seen) = probe(&processes, options).await;
    let senders: Vec<_> = (0..16)
        .map(|_| {
            let probe = probe.clone();
            tokio::spawn(async move {
                for _ in 0..200 {
                    probe.cast(Add(1)).await.unwrap();
                }
            })
        })
        .collect();
    for sender in senders {
        with_timeout(sender).await.unwrap();
    }
    assert_eq!(with_timeout(probe.call_within(Add(0), Duration::from_secs(60))).await, Ok(3_200));
}

// --- exits

#[tokio::test(start_paused = true)]
async fn an_init_that_fails_panics_or_hangs_leaves_nothing_behind() {
    let processes = in_virtual_time();
    let (report, _seen) = mpsc::unbounded_channel();
    let args = |init| ProbeArgs { report: report.clone(), init };
    let options =
        || SpawnOptions { start_within: Duration::from_millis(30), ..SpawnOptions::named("probe") };
    let failed = processes.spawn::<Probe>(args(Init::Fails), options()).await.unwrap_err();
    assert_eq!(failed, SpawnError::Init(ExitReason::failed("init failed")));
    let panicked = processes.spawn::<Probe>(args(Init::Panics), options()).await.unwrap_err();
    assert_eq!(panicked, SpawnError::Init(ExitReason::Panicked("init panicked".into())));
    let hung = processes.spawn::<Probe>(args(Init::Hangs), options()).await.unwrap_err();
    assert_eq!(hung, SpawnError::InitTooSlow(Duration::from_millis(30)));
    assert_eq!(processes.live(), 0);
    assert!(processes.registry().is_empty());
    let cancelled = tokio::time::timeout(
        Duration::from_millis(20),
        processes.spawn::<Probe>(args(Init::Hangs), SpawnOptions::default()),
    );
    assert!(cancelled.await.is_err());
    until("the process of a cancelled spawn is killed", || processes.live() == 0).await;
}

#[tokio::test]
async fn a_panic_is_reported_as_the_exit_reason() {
    let processes = Processes::for_tests();
    let (probe, mut seen) = default_probe(&processes).await;
    let release = stuck(&probe).await;
    let panicking = tokio::spawn({
        let probe = probe.clone();
        async move { probe.call(Panic).await }
    });
    let process = probe.untyped();
    until("the panicking call is queued", || process.info().mailbox_messages == 1).await;
    let behind = tokio::spawn({
        let probe = probe.clone();
        async move { probe.call(Add(1)).await }
    });
    until("a second call is queued", || process.info().mailbox_messages == 2).await;
    release.notify_one();
    let reason = ExitReason::Panicked("requested panic".into());
    let during = panicking.await.unwrap().unwrap_err();
    assert_eq!(during, CallError::ExitedDuring(reason.clone()));
    assert_eq!(during.outcome(), Outcome::Unknown);
    let before = behind.await.unwrap().unwrap_err();
    assert_eq!(before, CallError::ExitedBefore(reason.clone()));
    assert_eq!(before.outcome(), Outcome::NotDone);
    assert_eq!(seen.recv().await, Some(Event::Terminated(reason)));
    until("the process has exited", || processes.live() == 0).await;
    assert!(matches!(probe.call(Add(1)).await, Err(CallError::NoProcess(_))));
    assert!(matches!(probe.cast(Add(1)).await, Err(CastError::NoProcess(_))));
}

#[tokio::test(start_paused = true)]
async fn a_panic_or_a_hang_in_terminate_still_ends_the_process() {
    let processes = in_virtual_time();
    let (probe_a, _seen) = default_probe(&processes).await;
    probe_a.call(Add(666)).await.unwrap();
    probe_a.stop(ExitReason::Normal);
    let reason = with_timeout(probe_a.exited()).await;
    assert!(matches!(reason, ExitReason::Panicked(_) | ExitReason::NoProcess), "{reason}");

    let options =
        SpawnOptions { terminate_within: Duration::from_millis(20), ..SpawnOptions::default() };
    let (probe_b, _seen) = probe(&processes, options).await;
    probe_b.call(Add(999)).await.unwrap();
    let end = tokio::spawn({
        let probe = probe_b.clone();
        async move { probe.exited().await }
    });
    tokio::task::yield_now().await;
    probe_b.stop(ExitReason::Normal);
    assert_eq!(with_timeout(end).await.unwrap(), ExitReason::Killed);
    until("both processes have exited", || processes.live() == 0).await;
}

#[tokio::test]
async fn a_kill_ends_a_process_inside_a_message_without_terminate() {
    let processes = Processes::for_tests();
    let (probe, mut seen) = default_probe(&processes).await;
    let waiting = tokio::spawn({
        let probe = probe.clone();
        async move { probe.call(Wait(Arc::new(Notify::new()))).await }
    });
    let process = probe.untyped();
    until("it waits", || process.info().handling == Some("Probe.wait")).await;
    probe.kill();
    assert_eq!(waiting.await.unwrap(), Err(CallError::ExitedDuring(ExitReason::Killed)));
    assert_eq!(seen.recv().await, None, "terminate did not run, and the state is dropped");
    until("the process has exited", || processes.live() == 0).await;
}

#[tokio::test]
async fn a_stop_finishes_only_the_current_message() {
    let processes = Processes::for_tests();
    let (probe_a, mut seen) = default_probe(&processes).await;
    let release = stuck(&probe_a).await;
    probe_a.try_cast(Add(1)).unwrap();
    probe_a.stop(ExitReason::stopped("enough"));
    release.notify_one();
    assert_eq!(seen.recv().await, Some(Event::Terminated(ExitReason::stopped("enough"))));
}

#[tokio::test]
async fn a_drain_handles_all_queued_messages() {
    let processes = Processes::for_tests();
    let (probe_b, mut seen) = default_probe(&processes).await;
    let release = stuck(&probe_b).await;
    let accepted = tokio::spawn({
        let probe = probe_b.clone();
        async move { probe.call(Add(1)).await }
    });
    let process = probe_b.untyped();
    until("the call waits", || process.info().mailbox_messages == 1).await;
    probe_b.drain();
    assert!(matches!(probe_b.cast(Add(2)).await, Err(CastError::NoProcess(_))));
    release.notify_one();
    assert_eq!(accepted.await.unwrap(), Ok(1), "what was accepted before the drain is done");
    assert_eq!(seen.recv().await, Some(Event::Added(1)));
    assert_eq!(seen.recv().await, Some(Event::Terminated(ExitReason::Shutdown)));
}

#[tokio::test]
async fn a_server_that_stops_itself_replies_to_the_current_call() {
    let processes = Processes::for_tests();
    let (probe, mut seen) = default_probe(&processes).await;
    with(&probe, |ctx| ctx.stop(ExitReason::Normal)).await;
    assert_eq!(seen.recv().await, Some(Event::Terminated(ExitReason::Normal)));
}

// --- links and monitors

#[tokio::test]
async fn a_failure_stops_a_linked_process_unless_it_traps_exits() {
    let processes = Processes::for_tests();
    let (a, _seen_a) = default_probe(&processes).await;
    let (b, mut seen_b) = default_probe(&processes).await;
    let (c, mut seen_c) = probe(&processes, SpawnOptions::default().trap_exit()).await;
    let (d, _seen_d) = default_probe(&processes).await;
    for other in [&b, &c] {
        let other = other.clone();
        with(&a, move |ctx| ctx.link(&other)).await;
    }
    let a_too = a.clone();
    with(&d, move |ctx| {
        ctx.link(&a_too);
        ctx.unlink(&a_too);
    })
    .await;
    drop(a.call(Panic).await);
    let reason = ExitReason::Panicked("requested panic".into());
    assert_eq!(seen_b.recv().await, Some(Event::Terminated(reason.clone())));
    assert_eq!(seen_c.recv().await, Some(Event::Exit(reason)));
    assert_eq!(c.call(Add(1)).await, Ok(1));
    assert_eq!(d.call(Add(1)).await, Ok(1), "the link was undone");
}

#[tokio::test]
async fn a_normal_exit_does_not_stop_a_linked_process() {
    let processes = Processes::for_tests();
    let (e, _seen_e) = default_probe(&processes).await;
    let (f, _seen_f) = default_probe(&processes).await;
    let e_too = e.clone();
    with(&f, move |ctx| ctx.link(&e_too)).await;
    e.stop(ExitReason::Normal);
    e.exited().await;
    assert_eq!(f.call(Add(1)).await, Ok(1));
}

#[tokio::test]
async fn a_failing_link_interrupts_a_message_at_its_await_point() {
    let processes = Processes::for_tests();
    let (a, _seen_a) = default_probe(&processes).await;
    let (b, mut seen_b) = default_probe(&processes).await;
    let b_too = b.clone();
    with(&a, move |ctx| ctx.link(&b_too)).await;
    let _never = stuck(&b).await;
    drop(a.call(Panic).await);
    assert_eq!(
        with_timeout(seen_b.recv()).await,
        Some(Event::Terminated(ExitReason::Panicked("requested panic".into())))
    );
}

#[tokio::test]
async fn a_link_or_monitor_to_an_exited_process_fires_immediately() {
    let processes = Processes::for_tests();
    let (dead, _seen) = default_probe(&processes).await;
    dead.kill();
    dead.exited().await;
    assert_eq!(with_timeout(dead.exited()).await, ExitReason::NoProcess);
    let (a, mut seen) = probe(&processes, SpawnOptions::default().trap_exit()).await;
    let dead_too = dead.clone();
    with(&a, move |ctx| ctx.link(&dead_too)).await;
    assert_eq!(seen.recv().await, Some(Event::Exit(ExitReason::NoProcess)));
    with(&a, move |ctx| {
        ctx.monitor(&dead);
    })
    .await;
    let down = seen.recv().await;
    assert!(matches!(down, Some(Event::Down(_, ExitReason::NoProcess))), "{down:?}");
}

#[tokio::test]
async fn an_active_monitor_fires_once_after_the_last_message() {
    let processes = Processes::for_tests();
    let (watcher, mut seen) = default_probe(&processes).await;
    let (watched, _seen) = default_probe(&processes).await;
    let target = watched.clone();
    with(&watcher, move |ctx| {
        let cancelled = ctx.monitor(&target);
        ctx.monitor(&target);
        assert!(ctx.demonitor(cancelled));
        assert!(!ctx.demonitor(cancelled));
    })
    .await;
    let to = watcher.clone();
    with(&watched, move |_| to.try_cast(Add(7)).unwrap()).await;
    watched.stop(ExitReason::stopped("done"));
    assert_eq!(seen.recv().await, Some(Event::Added(7)), "the message precedes the exit");
    let down = seen.recv().await;
    let Some(Event::Down(_, reason)) = down else { panic!("{down:?}") };
    assert_eq!(reason, ExitReason::stopped("done"));
    watcher.call(Add(0)).await.unwrap();
    assert_eq!(seen.recv().await, Some(Event::Added(0)));
    assert!(seen.try_recv().is_err(), "nothing else came");
    assert_eq!(watcher.untyped().info().monitors, 0);
}

#[tokio::test]
async fn a_linked_child_exits_with_its_parent_even_if_it_traps_exits() {
    struct Parent;
    struct SpawnChild(mpsc::UnboundedSender<Event>);
    impl Message for SpawnChild {
        type Reply = ProcessRef<Probe>;
        const NAME: &'static str = "Parent.spawn_child";
    }
    impl Server for Parent {
        const KIND: &'static str = "Parent";
        type Args = ();
        async fn init((): (), _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
            Ok(Self)
        }
    }
    impl Handle<SpawnChild> for Parent {
        async fn handle(
            &mut self,
            spawn: SpawnChild,
            ctx: &mut Context<Self>,
        ) -> ProcessRef<Probe> {
            let args = ProbeArgs { report: spawn.0, init: Init::Succeeds };
            ctx.spawn_linked(args, SpawnOptions::default().trap_exit()).await.unwrap()
        }
    }
    let processes = Processes::for_tests();
    let parent = processes.spawn::<Parent>((), SpawnOptions::default()).await.unwrap();
    let (report, mut seen) = mpsc::unbounded_channel();
    let child = parent.call(SpawnChild(report)).await.unwrap();
    assert_eq!(child.untyped().info().parent, Some(parent.id()));
    parent.kill();
    assert_eq!(with_timeout(seen.recv()).await, Some(Event::Terminated(ExitReason::Killed)));
}

// --- timers and infos

#[tokio::test(start_paused = true)]
async fn timers_fire_until_they_are_cancelled() {
    let processes = in_virtual_time();
    let (probe, mut seen) = default_probe(&processes).await;
    with(&probe, |ctx| {
        ctx.timer_once("late", Duration::from_millis(20));
        ctx.timer_once("never", Duration::from_millis(10));
        ctx.timer_every("tick", Duration::from_millis(5));
        assert!(ctx.timer_cancel("never"));
        assert!(!ctx.timer_cancel("never"));
    })
    .await;
    let mut ticks = 0;
    loop {
        match with_timeout(seen.recv()).await {
            Some(Event::Timer("tick")) => ticks += 1,
            Some(Event::Timer("late")) => break,
            other => panic!("{other:?}"),
        }
    }
    assert!(ticks >= 1, "{ticks} ticks before 20 ms");
    with(&probe, |ctx| {
        ctx.timer_cancel("tick");
    })
    .await;
    probe.send_info("hello").unwrap();
    loop {
        match with_timeout(seen.recv()).await {
            Some(Event::Timer("tick")) => {}
            Some(Event::Message("hello")) => break,
            other => panic!("{other:?}"),
        }
    }
    assert!(seen.try_recv().is_err());
}

#[tokio::test]
async fn timers_fire_though_messages_never_stop_coming() {
    let processes = Processes::for_tests();
    let (probe, mut seen) = default_probe(&processes).await;
    with(&probe, |ctx| ctx.timer_once("now", Duration::from_millis(5))).await;
    let stop = Arc::new(AtomicBool::new(false));
    let flood = tokio::spawn({
        let (probe, stop) = (probe.clone(), Arc::clone(&stop));
        async move {
            while !stop.load(Ordering::Relaxed) {
                probe.cast(Add(0)).await.unwrap();
            }
        }
    });
    let fired = async { while seen.recv().await != Some(Event::Timer("now")) {} };
    with_timeout(fired).await;
    stop.store(true, Ordering::Relaxed);
    flood.await.unwrap();
}

#[tokio::test]
async fn a_hot_process_does_not_starve_the_others_of_its_thread() {
    struct Hot(Arc<AtomicU32>);
    struct Again;
    impl Message for Again {
        type Reply = ();
        const NAME: &'static str = "Hot.again";
    }
    impl Server for Hot {
        const KIND: &'static str = "Hot";
        type Args = Arc<AtomicU32>;
        async fn init(turns: Arc<AtomicU32>, _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
            Ok(Self(turns))
        }
    }
    impl Handle<Again> for Hot {
        async fn handle(&mut self, _: Again, ctx: &mut Context<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
            ctx.me().try_cast(Again).unwrap();
        }
    }
    let processes = Processes::for_tests();
    let turns = Arc::new(AtomicU32::new(0));
    let hot = processes.spawn::<Hot>(Arc::clone(&turns), SpawnOptions::default()).await.unwrap();
    hot.try_cast(Again).unwrap();
    // All tasks share one thread, so this task would starve if the process never yielded.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert!(turns.load(Ordering::Relaxed) > 0);
    hot.kill();
    with_timeout(hot.exited()).await;
}

// --- names

#[tokio::test]
async fn a_name_is_reserved_until_its_process_has_exited() {
    let processes = Processes::for_tests();
    let (first, _seen) = probe(&processes, SpawnOptions::named("king")).await;
    let (report, _seen2) = mpsc::unbounded_channel();
    let args = ProbeArgs { report: report.clone(), init: Init::Succeeds };
    let taken = processes.spawn::<Probe>(args, SpawnOptions::named("king")).await.unwrap_err();
    assert_eq!(taken, SpawnError::NameTaken { name: "king".into(), by: first.id() });
    assert_eq!(processes.live(), 1, "a refused spawn is not counted");
    assert_eq!(processes.whereis::<Probe>("king"), Some(first.clone()));
    first.kill();
    first.exited().await;
    assert!(processes.registry().whereis("king").is_none());
    let args = ProbeArgs { report, init: Init::Succeeds };
    processes.spawn::<Probe>(args, SpawnOptions::named("king")).await.unwrap();
}

#[tokio::test]
async fn a_lookup_never_returns_a_process_that_takes_no_messages() {
    let processes = Processes::for_tests();
    let (probe, _seen) = probe(&processes, SpawnOptions::named("busy")).await;
    processes.registry().join("workers", &probe, Metadata::default()).unwrap();
    let release = stuck(&probe).await;
    probe.drain();
    assert!(processes.registry().whereis("busy").is_none());
    assert!(processes.registry().members("workers").is_empty());
    assert!(processes.registry().select("").is_empty());
    let (report, _seen) = mpsc::unbounded_channel();
    let args = ProbeArgs { report, init: Init::Succeeds };
    let taken = processes.spawn::<Probe>(args, SpawnOptions::named("busy")).await;
    assert!(matches!(taken, Err(SpawnError::NameTaken { .. })), "its successor must wait");
    release.notify_one();
    until("the registrations are gone", || processes.registry().is_empty()).await;
}

#[tokio::test]
async fn registry_lookups_return_the_current_registrations() {
    let processes = Processes::for_tests();
    let registry = processes.registry();
    let (a, _seen_a) = default_probe(&processes).await;
    let (b, _seen_b) = default_probe(&processes).await;
    let zone = |zone: &str| Metadata::from_iter([("zone", zone)]);
    registry.join("room/1", &a, zone("x")).unwrap();
    registry.join("room/1", &b, zone("y")).unwrap();
    registry.join("room/1", &b, zone("z")).unwrap();
    registry.register("room/boss", &a, Metadata::default()).unwrap();
    registry.join("hall", &a, Metadata::default()).unwrap();
    let zones: Vec<_> = registry
        .members("room/1")
        .iter()
        .map(|member| member.metadata.get("zone").unwrap().to_owned())
        .collect();
    assert_eq!(zones, ["x", "z"]);
    let found: Vec<_> = registry
        .select("room/")
        .iter()
        .map(|found| (found.key.to_string(), found.unique, found.process.id()))
        .collect();
    assert_eq!(
        found,
        [
            ("room/1".to_owned(), false, a.id()),
            ("room/1".to_owned(), false, b.id()),
            ("room/boss".to_owned(), true, a.id())
        ]
    );
    assert!(registry.leave("room/1", &b));
    assert!(!registry.leave("room/1", &b));
    assert!(registry.unregister("room/boss"));
    a.kill();
    a.exited().await;
    assert!(registry.is_empty());
    assert_eq!(
        registry.register("late", &a, Metadata::default()),
        Err(RegisterError::NoProcess(a.id()))
    );
    assert_eq!(registry.register("", &b, Metadata::default()), Err(RegisterError::Length(0)));
}

// --- the process system

#[tokio::test(start_paused = true)]
async fn introspection_reports_the_current_state_of_a_process() {
    let processes = in_virtual_time();
    let (probe, _seen) = probe(&processes, SpawnOptions::named("busy")).await;
    probe.call(Add(1)).await.unwrap();
    let release = stuck(&probe).await;
    probe.try_cast(Add(1)).unwrap();
    let [row] = &processes.list()[..] else { panic!("{:?}", processes.list()) };
    assert_eq!((row.kind, row.name.as_deref()), ("Probe", Some("busy")));
    assert_eq!((row.phase, row.handling), (Phase::Running, Some("Probe.wait")));
    assert_eq!((row.mailbox_messages, row.handled, row.restarts), (1, 2, 0));
    assert!(row.mailbox_bytes >= size_of::<Add>());
    let process = probe.untyped();
    let busy = process.summary(Duration::from_millis(20)).await;
    assert!(matches!(busy, Err(SummaryError::Busy { .. })), "{busy:?}");
    release.notify_one();
    assert_eq!(with_timeout(process.summary(Duration::from_secs(30))).await, Ok("at 1".into()));
    probe.kill();
    probe.exited().await;
    let gone = process.summary(Duration::from_secs(1)).await;
    assert_eq!(gone, Err(SummaryError::NoProcess(probe.id())));
    assert!(processes.list().is_empty());
}

#[tokio::test]
async fn the_number_of_processes_is_bounded() {
    let limits = ProcessLimits { processes_max: 1 };
    let sample = Processes::for_tests();
    let processes =
        Processes::with_limits(sample.node().clone(), Arc::clone(sample.clock()), limits);
    let (only, _seen) = default_probe(&processes).await;
    let (report, _seen) = mpsc::unbounded_channel();
    let args = || ProbeArgs { report: report.clone(), init: Init::Succeeds };
    let refused = processes.spawn::<Probe>(args(), SpawnOptions::default()).await.unwrap_err();
    assert_eq!(refused, SpawnError::TooMany { live: 1, processes_max: 1 });
    only.kill();
    only.exited().await;
    processes.spawn::<Probe>(args(), SpawnOptions::default()).await.unwrap();
}

#[tokio::test]
async fn a_shutdown_completes_only_accepted_work() {
    let processes = Processes::for_tests();
    let (report, mut seen) = mpsc::unbounded_channel();
    let mut probes = Vec::new();
    for n in 0..3 {
        let args = ProbeArgs { report: report.clone(), init: Init::Succeeds };
        let probe = processes.spawn::<Probe>(args, SpawnOptions::default()).await.unwrap();
        probe.try_cast(Add(n)).unwrap();
        probes.push(probe);
    }
    let shutdown = with_timeout(processes.shutdown(Duration::from_secs(30))).await;
    assert_eq!((shutdown.drained, shutdown.killed, shutdown.stuck), (3, 0, 0));
    assert_eq!(processes.live(), 0);
    let mut added = Vec::new();
    while let Ok(seen) = seen.try_recv() {
        if let Event::Added(n) = seen {
            added.push(n);
        }
    }
    added.sort_unstable();
    assert_eq!(added, [0, 1, 2]);
    let args = ProbeArgs { report, init: Init::Succeeds };
    let refused = processes.spawn::<Probe>(args, SpawnOptions::default()).await.unwrap_err();
    assert_eq!(refused, SpawnError::ShuttingDown);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_kills_a_process_that_exceeds_its_drain_timeout() {
    let processes = in_virtual_time();
    let options =
        SpawnOptions { drain_within: Duration::from_millis(20), ..SpawnOptions::default() };
    let (probe, _seen) = probe(&processes, options).await;
    let _never = stuck(&probe).await;
    let shutdown = with_timeout(processes.shutdown(Duration::from_secs(30))).await;
    assert_eq!((shutdown.drained, shutdown.killed), (0, 1));
}

#[tokio::test]
async fn an_untyped_reference_downcasts_only_to_its_own_type() {
    let processes = Processes::for_tests();
    let (probe, _seen) = default_probe(&processes).await;
    let untyped: AnyProcess = (&probe).into();
    assert_eq!(untyped.kind(), "Probe");
    assert_eq!(untyped.downcast::<Probe>(), Some(probe));
    struct Other;
    impl Server for Other {
        const KIND: &'static str = "Other";
        type Args = ();
        async fn init((): (), _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
            Ok(Self)
        }
    }
    assert_eq!(untyped.downcast::<Other>(), None);
}

#[test]
fn dropping_a_runtime_removes_its_processes() {
    let processes = Processes::for_tests();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let (probe, _seen) = runtime.block_on(default_probe(&processes));
    assert_eq!(processes.live(), 1);
    drop(runtime);
    assert_eq!(processes.live(), 0);
    assert!(!probe.is_alive());
    // Another runtime can use the same system, and deadlines still expire.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let (probe, _seen) = default_probe(&processes).await;
        let _never = stuck(&probe).await;
        let within = Duration::from_millis(150);
        let expired = with_timeout(probe.call_within(Add(1), within)).await;
        assert_eq!(expired, Err(CallError::Expired(within)));
    });
}

// --- deadline and trace propagation

struct GetCallContext;

impl Message for GetCallContext {
    type Reply = (Option<TraceContext>, Option<Deadline>);
    const NAME: &'static str = "Probe.get_call_context";
}
impl Handle<GetCallContext> for Probe {
    async fn handle(
        &mut self,
        _: GetCallContext,
        ctx: &mut Context<Self>,
    ) -> (Option<TraceContext>, Option<Deadline>) {
        assert_eq!(purlin_process::current_trace(), ctx.trace().copied());
        (ctx.trace().copied(), ctx.deadline())
    }
}

#[tokio::test]
async fn a_handler_receives_the_context_of_its_caller() {
    let processes = Processes::for_tests();
    let (probe, _seen) = default_probe(&processes).await;
    let trace: TraceContext =
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".parse().unwrap();
    let before = processes.clock().now();
    let within = Duration::from_secs(3);
    let call = purlin_process::with_trace(trace, probe.call_within(GetCallContext, within));
    let (seen, deadline) = call.await.unwrap();
    assert_eq!(seen, Some(trace));
    assert!(deadline.unwrap().at >= before + within);
    assert_eq!(probe.call(GetCallContext).await.unwrap().0, None);
}

// --- messages from other nodes

#[derive(serde::Serialize, serde::Deserialize)]
struct Put(u32);

impl Message for Put {
    type Reply = u32;
    const NAME: &'static str = "Probe.put";
}
impl Handle<Put> for Probe {
    async fn handle(&mut self, put: Put, _ctx: &mut Context<Self>) -> u32 {
        self.value += put.0;
        self.value
    }
}
impl RemoteServer for Probe {
    fn receive(
        kind: MessageKind,
        payload: &[u8],
        inbound: Inbound,
    ) -> Result<Envelope<Self>, Undelivered> {
        match kind {
            Put::KIND => inbound.decode::<Self, Put>(payload),
            _ => Err(inbound.unknown::<Self>(kind)),
        }
    }
}

type CallResult = Result<Vec<u8>, CallError>;

/// Collects the replies and flow-control credit returned to the other node.
#[derive(Default)]
struct RecordingRoute {
    answers: Mutex<Vec<(u64, CallResult)>>,
    consumed: AtomicU64,
}

impl ReplyRoute for RecordingRoute {
    fn answer(&self, request: u64, answer: Response<'_>) {
        let answer = match answer {
            Response::Reply(value) => {
                let mut bytes = Vec::new();
                value.encode(&mut bytes).unwrap();
                Ok(bytes)
            }
            Response::Failed(error) => Err(error.clone()),
        };
        self.answers.lock().push((request, answer));
    }
}

impl ConsumeRoute for RecordingRoute {
    fn consumed(&self, amount: u64) {
        self.consumed.fetch_add(amount, Ordering::SeqCst);
    }
}

impl RecordingRoute {
    fn call(self: &Arc<Self>, request: u64) -> Inbound {
        let reply = ReplyTo::new(Arc::clone(self) as Arc<dyn ReplyRoute>, request);
        Inbound { reply: Some(reply), ..self.cast() }
    }

    fn cast(self: &Arc<Self>) -> Inbound {
        let route = Arc::clone(self) as Arc<dyn ConsumeRoute>;
        Inbound { consumed: Some(Consumed::new(route, 1)), ..Inbound::default() }
    }

    async fn answer(&self, request: u64) -> CallResult {
        let find = || {
            let answers = self.answers.lock();
            answers.iter().find(|(id, _)| *id == request).map(|(_, answer)| answer.clone())
        };
        until("the reply arrives", || find().is_some()).await;
        find().unwrap()
    }
}

#[tokio::test]
async fn every_remote_call_gets_exactly_one_response() {
    let processes = Processes::for_tests();
    let (report, _seen) = mpsc::unbounded_channel();
    let args = ProbeArgs { report, init: Init::Succeeds };
    let options = SpawnOptions::named("far")
        .mailbox(MailboxLimits { messages_max: 1, ..MailboxLimits::default() });
    let probe = processes.spawn_remote::<Probe>(args, options).await.unwrap();
    let me = processes.node().incarnation;
    let to = Target::Id(probe.id());
    let route = Arc::new(RecordingRoute::default());
    let two = postcard::to_vec(&Put(2)).unwrap();

    processes.deliver(me, to, Put::KIND, &two, route.call(1)).unwrap();
    assert_eq!(route.answer(1).await, Ok(vec![2]));
    processes.deliver(me, Target::Name("far"), Put::KIND, &two, route.cast()).unwrap();
    until("both were consumed", || route.consumed.load(Ordering::SeqCst) == 2).await;

    let stale = processes.deliver(Incarnation(0), to, Put::KIND, &two, route.call(2));
    assert!(matches!(stale, Err(CallError::Stale { .. })), "{stale:?}");
    let missing = Target::Id(purlin_process::ProcessId(99));
    let unknown = processes.deliver(me, missing, Put::KIND, &two, route.call(3));
    assert!(matches!(unknown, Err(CallError::NoProcess(_))), "{unknown:?}");
    let kind = MessageKind::of("Probe.unknown");
    let unknown_kind = processes.deliver(me, to, kind, &two, route.call(4));
    assert!(matches!(unknown_kind, Err(CallError::UnknownMessage { .. })), "{unknown_kind:?}");
    for garbage in [&[][..], &[2, 2], &[0xff; 9]] {
        let undecodable = processes.deliver(me, to, Put::KIND, garbage, route.call(5));
        assert!(matches!(undecodable, Err(CallError::Undecodable { .. })), "{undecodable:?}");
    }
    let release = stuck(&probe).await;
    let late = Inbound { deadline: Some(processes.clock().now()), ..route.call(6) };
    processes.deliver(me, to, Put::KIND, &two, late).unwrap();
    let full = processes.deliver(me, to, Put::KIND, &two, route.call(7));
    assert!(matches!(full, Err(CallError::Overloaded { .. })), "{full:?}");
    processes.refuse_inbound();
    let draining = processes.deliver(me, to, Put::KIND, &two, route.call(8));
    assert_eq!(draining, Err(CallError::Draining));
    for (request, error) in [(2, stale), (3, unknown), (4, unknown_kind), (7, full), (8, draining)]
    {
        assert_eq!(route.answer(request).await.map(drop), error);
    }
    let counts = processes.inbound_counts();
    assert_eq!((counts.delivered, counts.stale, counts.no_process), (3, 1, 1));
    assert_eq!((counts.unknown_message, counts.undecodable), (1, 3));
    assert_eq!((counts.overloaded, counts.draining), (1, 1));

    release.notify_one();
    assert!(matches!(route.answer(6).await, Err(CallError::Expired(_))), "it never ran");
    assert_eq!(probe.call(Add(0)).await, Ok(4));
    until("all credit is returned", || route.consumed.load(Ordering::SeqCst) == 11).await;
    // Each call got one response: one reply, six refusals and three decoding errors.
    assert_eq!(route.answers.lock().len(), 10);
}

#[tokio::test]
async fn a_remote_caller_is_notified_when_the_callee_exits() {
    let processes = Processes::for_tests();
    let (report, _seen) = mpsc::unbounded_channel();
    let args = ProbeArgs { report, init: Init::Succeeds };
    let probe = processes.spawn_remote::<Probe>(args, SpawnOptions::default()).await.unwrap();
    let route = Arc::new(RecordingRoute::default());
    let me = processes.node().incarnation;
    let payload = postcard::to_vec(&Put(1)).unwrap();
    let _release = stuck(&probe).await;
    let to = Target::Id(probe.id());
    processes.deliver(me, to, Put::KIND, &payload, route.call(1)).unwrap();
    probe.kill();
    let before = route.answer(1).await.unwrap_err();
    assert_eq!(before, CallError::ExitedBefore(ExitReason::Killed));
}

#[tokio::test]
async fn info_messages_cannot_overfill_a_mailbox_that_drops_the_oldest() {
    let processes = Processes::for_tests();
    let (probe, _seen) = probe(&processes, small(2, Overload::DropOldest)).await;
    let _release = stuck(&probe).await;
    for n in 0..10_u32 {
        probe.send_info(n).unwrap();
    }
    assert_eq!(probe.untyped().info().mailbox_messages, 2);
}
