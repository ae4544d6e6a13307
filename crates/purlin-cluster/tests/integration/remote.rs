//! Processes across nodes: two real transports, TLS included, in one test process.

use std::{future::Future, sync::Arc, time::Duration};

use purlin_cluster::{Remote, RemoteLimits, WhereisError};
use purlin_core::{Advice, NodeName, Outcome, TraceContext};
use purlin_fixtures::{TIMEOUT, until};
use purlin_net::{
    CallOptions, ChannelId, FaultRule, Method, PartitionKey, Peer, Rejection, Rpc, ServiceId,
    Transport, Urgency,
};
use purlin_process::{
    Address, CallError, CastError, Context, ExitReason, Handle, Info, MailboxLimits, Message,
    Monitored, Overload, Pid, ProcessId, Processes, RemoteRef, Server, SpawnOptions, server,
};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::span_log;

/// One node: its transport, its processes, and the `Remote` that connects them.
struct Node {
    transport: Transport,
    processes: Processes,
    remote: Remote,
}

fn name(text: &str) -> NodeName {
    NodeName::parse(text).unwrap()
}

async fn node(text: &str, incarnation: u64, limits: RemoteLimits) -> Node {
    let transport = purlin_fixtures::transport(text, incarnation).await;
    let processes = Processes::new(transport.node().clone(), Arc::clone(transport.clock()));
    let remote = Remote::with_limits(&transport, &processes, limits);
    Node { transport, processes, remote }
}

impl Node {
    async fn meet(&self, other: &Self) -> Peer {
        let (id, addr) = (other.transport.node().clone(), other.transport.local_addr());
        let peer = self.transport.add_peer(id, addr).unwrap();
        until("the peers are up", || {
            let met = other.transport.peer(self.transport.node());
            peer.is_up() && met.is_some_and(|met| met.is_up())
        })
        .await;
        peer
    }

    fn name(&self) -> &NodeName {
        &self.transport.node().name
    }
}

async fn pair() -> (Node, Node) {
    pair_with(RemoteLimits::default()).await
}

async fn pair_with(limits: RemoteLimits) -> (Node, Node) {
    let (one, two) = (node("n1", 1, limits).await, node("n2", 1, limits).await);
    one.meet(&two).await;
    (one, two)
}

async fn with_timeout<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, what).await.expect("the future completes in time")
}

// --- the server of these tests

struct Ledger {
    entries: Vec<u64>,
    stuck: Arc<tokio::sync::Notify>,
}

#[server(crate = "::purlin_process")]
impl Ledger {
    #[init]
    fn open(stuck: Arc<tokio::sync::Notify>) -> Self {
        Self { entries: Vec::new(), stuck }
    }

    #[call]
    fn add(&mut self, entry: u64) -> Vec<u64> {
        self.entries.push(entry);
        self.entries.clone()
    }

    #[cast]
    fn note(&mut self, entry: u64) {
        self.entries.push(entry);
    }

    #[call]
    fn in_order(&self) -> (usize, bool) {
        (self.entries.len(), self.entries.is_sorted())
    }

    #[call]
    async fn wait(&mut self) {
        self.stuck.notified().await;
    }

    #[cast]
    async fn pause(&mut self) {
        self.stuck.notified().await;
    }

    #[call]
    fn divide(&self, a: u64, b: u64) -> Result<u64, String> {
        a.checked_div(b).ok_or_else(|| "division by zero".to_owned())
    }

    #[call]
    fn fail(&mut self) {
        panic!("deliberate panic");
    }

    #[call]
    fn trace(&self, ctx: &mut Context<Self>) -> Option<TraceContext> {
        assert_eq!(purlin_process::current_trace(), ctx.trace().copied());
        ctx.trace().copied()
    }

    #[call]
    fn large(&self, bytes: usize) -> Vec<u8> {
        vec![7; bytes]
    }
}

/// Spawns a named ledger on a node. Also returns the `Notify` that unblocks its waiting handlers.
async fn ledger(on: &Node, name: &str) -> (LedgerHandle, Arc<tokio::sync::Notify>) {
    let stuck = Arc::new(tokio::sync::Notify::new());
    let options = SpawnOptions::named(name);
    let handle = LedgerHandle::spawn_with(&on.processes, options, Arc::clone(&stuck)).await;
    (handle.unwrap(), stuck)
}

async fn find(from: &Node, on: &Node, name: &str) -> LedgerHandle {
    let found =
        with_timeout(from.remote.whereis::<Ledger>(on.name(), name, TIMEOUT)).await.unwrap();
    found.expect("the name is registered").into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_remote_handle_behaves_like_a_local_one() {
    let (one, two) = pair().await;
    let (local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    assert!(matches!(remote.address(), Address::Remote(_)));
    assert_eq!(remote.pid(), local.pid());
    for handle in [&local, &remote] {
        assert_eq!(handle.divide(42, 2).await.unwrap(), Ok(21));
        assert_eq!(handle.divide(1, 0).await.unwrap(), Err("division by zero".to_owned()));
        handle.note(1).await.unwrap();
    }
    assert_eq!(remote.add(2).await.unwrap(), [1, 1, 2]);
    // A lookup on the process's own node returns a local address.
    let own = find(&two, &two, "ledger").await;
    assert!(matches!(own.address(), Address::Local(_)));
    assert_eq!(one.remote.stats().calls_pending, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lookup_returns_only_a_process_of_the_requested_kind() {
    struct Other;
    #[server(crate = "::purlin_process")]
    impl Other {
        #[init]
        fn new() -> Self {
            Self
        }

        #[call]
        fn hello(&self) {}
    }
    let (one, two) = pair().await;
    let (_ledger, _) = ledger(&two, "ledger").await;
    let missing = one.remote.whereis::<Ledger>(two.name(), "missing", TIMEOUT).await;
    assert!(matches!(missing, Ok(None)), "{missing:?}");
    let wrong = one.remote.whereis::<Other>(two.name(), "ledger", TIMEOUT).await.unwrap_err();
    let WhereisError::AnotherKind { found, wanted, .. } = &wrong else { panic!("{wrong}") };
    assert_eq!((found.as_str(), *wanted), ("Ledger", "Other"));
    let nowhere = one.remote.whereis::<Ledger>(&name("n9"), "ledger", TIMEOUT).await.unwrap_err();
    assert_eq!(nowhere, WhereisError::NoNode(name("n9")));
    OtherHandle::spawn(&one.processes).await.unwrap().hello().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_messages_of_one_sender_arrive_in_order() {
    let (one, two) = pair().await;
    let (_local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    const CASTS: u64 = 50_000;
    for n in 0..CASTS {
        remote.note(n).await.unwrap();
    }
    let (count, in_order) = remote.within(TIMEOUT).in_order().await.unwrap();
    assert_eq!((count as u64, in_order), (CASTS, true), "the call arrives after all casts");
    assert_eq!(two.processes.inbound_counts().overloaded, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_callers_each_get_their_own_answer() {
    let (one, two) = pair().await;
    let (_local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await.within(TIMEOUT);
    let callers: Vec<_> = (1..=64_u64)
        .map(|n| {
            let remote = remote.clone();
            tokio::spawn(async move {
                for m in 1..=50 {
                    assert_eq!(remote.divide(n * m, m).await.unwrap(), Ok(n));
                }
            })
        })
        .collect();
    for caller in callers {
        with_timeout(caller).await.unwrap();
    }
    let stats = one.remote.stats();
    assert_eq!((stats.calls, stats.calls_pending, stats.answers_late), (64 * 50, 0, 0));
}

// --- what can go wrong

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_incarnation_is_distinguished_from_an_unknown_process() {
    let (one, two) = pair().await;
    let (_ledger, _) = ledger(&two, "ledger").await;
    let old = find(&one, &two, "ledger").await;
    let old_id = two.transport.node().clone();
    let unknown: LedgerHandle =
        one.remote.address(&Pid { node: old_id.clone(), process: ProcessId(4_711) }).into();
    let error = with_timeout(unknown.add(1)).await.unwrap_err();
    assert!(matches!(error, CallError::NoProcess(_)), "{error}");
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotDone, Advice::Retry));
    assert_eq!(two.processes.inbound_counts().no_process, 1);

    two.transport.close();
    drop(two);
    let two = node("n2", 2, RemoteLimits::default()).await;
    one.meet(&two).await;
    let (_new_ledger, _) = ledger(&two, "ledger").await;
    let error = with_timeout(old.add(1)).await.unwrap_err();
    let CallError::Stale { process, asked, now } = &error else { panic!("{error}") };
    assert_eq!((process, asked, now), (&old.pid().process, &old_id, two.transport.node()));
    assert_eq!(error.outcome(), Outcome::NotDone);
    let error = with_timeout(old.note(1)).await.unwrap_err();
    assert!(matches!(error, CastError::Stale { .. }), "{error}");
    assert_eq!(find(&one, &two, "ledger").await.add(1).await.unwrap(), [1]);
}

/// The ledger as another release might define it: one unknown message, and one with a different
/// payload type.
struct NewerLedger;

#[derive(Debug, Serialize, Deserialize)]
struct UnknownRequest(u64);
#[derive(Debug, Serialize, Deserialize)]
struct MistypedRequest(String);

impl Message for UnknownRequest {
    type Reply = u64;
    const NAME: &'static str = "Ledger.unknown";
}
impl Message for MistypedRequest {
    type Reply = u64;
    const NAME: &'static str = "Ledger.divide";
}
impl Server for NewerLedger {
    const KIND: &'static str = "Ledger";
    type Args = ();
    async fn init((): (), _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        Ok(Self)
    }
}
impl Handle<UnknownRequest> for NewerLedger {
    async fn handle(&mut self, message: UnknownRequest, _ctx: &mut Context<Self>) -> u64 {
        message.0
    }
}
impl Handle<MistypedRequest> for NewerLedger {
    async fn handle(&mut self, _: MistypedRequest, _ctx: &mut Context<Self>) -> u64 {
        0
    }
}
impl purlin_process::RemoteServer for NewerLedger {
    fn receive(
        kind: purlin_process::MessageKind,
        payload: &[u8],
        inbound: purlin_process::Inbound,
    ) -> Result<purlin_process::Envelope<Self>, purlin_process::Undelivered> {
        match kind {
            UnknownRequest::KIND => inbound.decode::<Self, UnknownRequest>(payload),
            MistypedRequest::KIND => inbound.decode::<Self, MistypedRequest>(payload),
            _ => Err(inbound.unknown::<Self>(kind)),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_messages_are_refused_without_affecting_the_process() {
    let (one, two) = pair().await;
    let (local, _) = ledger(&two, "ledger").await;
    let Address::Remote(newer) = one.remote.address::<NewerLedger>(local.pid()) else { panic!() };
    let error = with_timeout(newer.call(UnknownRequest(1))).await.unwrap_err();
    let expected =
        CallError::UnknownMessage { kind: UnknownRequest::KIND, server: "Ledger".to_owned() };
    assert_eq!(error, expected);
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotDone, Advice::GiveUp));
    let error = with_timeout(newer.call(MistypedRequest("x".repeat(40)))).await.unwrap_err();
    assert!(matches!(error, CallError::Undecodable { kind: MistypedRequest::KIND, .. }), "{error}");
    assert_eq!(error.outcome(), Outcome::NotDone);
    newer.cast(UnknownRequest(1)).await.unwrap();
    newer.cast(MistypedRequest("x".repeat(40))).await.unwrap();
    until("the casts are counted", || two.remote.stats().casts_refused == 2).await;
    let counts = two.processes.inbound_counts();
    assert_eq!((counts.unknown_message, counts.undecodable, counts.delivered), (2, 2, 0));
    assert_eq!(local.add(1).await.unwrap(), [1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_that_was_not_started_for_remote_use_is_not_reachable() {
    let (one, two) = pair().await;
    let hidden =
        two.processes.spawn::<Ledger>(Arc::default(), SpawnOptions::named("hidden")).await.unwrap();
    let found = one.remote.whereis::<Ledger>(two.name(), "hidden", TIMEOUT).await;
    assert!(matches!(found, Ok(None)), "{found:?}");
    let guessed: LedgerHandle = one.remote.address(hidden.pid()).into();
    let error = with_timeout(guessed.add(1)).await.unwrap_err();
    assert!(matches!(error, CallError::UnknownMessage { .. }), "{error}");
    let down = with_timeout(monitored(&one, guessed.address())).await;
    assert_eq!(down, ExitReason::NoProcess);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_malformed_process_message_leaves_the_connection_open() {
    let (one, two) = pair().await;
    let (_local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    let peer = one.transport.peer(two.transport.node()).unwrap();
    for garbage in [&[][..], &[0], &[1, 0, 7], &[99; 40], &[6, 1, 2, 3, 4, 5, 6, 7, 8, 0xff]] {
        peer.send(ChannelId::RPC, ServiceId(4), PartitionKey::ZERO, Urgency::Now, |payload| {
            payload.put(garbage);
        })
        .unwrap();
    }
    until("all of it is counted", || two.remote.stats().malformed == 5).await;
    assert_eq!(with_timeout(remote.add(1)).await.unwrap(), [1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reply_after_the_deadline_reaches_no_caller() {
    let (one, two) = pair().await;
    let (local, stuck) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    // Long enough for the handler to start, even on a busy machine.
    let within = Duration::from_secs(2);
    let error = with_timeout(remote.within(within).wait()).await.unwrap_err();
    assert_eq!(error, CallError::NoReply(within));
    let process = local.address().local().unwrap().untyped();
    assert_eq!(process.info().handling, Some("Ledger.wait"), "it was not begun in {within:?}");
    let within = Duration::from_millis(60);
    assert_eq!((error.outcome(), error.advice()), (Outcome::Unknown, Advice::SameRequestIdOnly));
    // A second call whose deadline passes while it is in the mailbox never runs.
    let error = with_timeout(remote.within(within).add(1)).await.unwrap_err();
    assert_eq!(error, CallError::NoReply(within));
    // The callee counts the timeout from the arrival of the request.
    until("the second call arrives", || two.processes.inbound_counts().delivered == 2).await;
    let expiry = two.transport.clock().now() + within;
    until("it expires on the callee", || two.transport.clock().now() > expiry).await;
    stuck.notify_one();
    assert_eq!(with_timeout(remote.add(2)).await.unwrap(), [2]);
    until("the late answers are counted", || one.remote.stats().answers_late == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_call_frees_its_slot() {
    let (one, two) = pair().await;
    let (_local, stuck) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    assert!(tokio::time::timeout(Duration::from_millis(20), remote.wait()).await.is_err());
    assert_eq!(one.remote.stats().calls_pending, 0);
    stuck.notify_one();
    assert_eq!(with_timeout(remote.add(1)).await.unwrap(), [1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failure_after_the_handler_started_has_an_unknown_outcome() {
    let (one, two) = pair().await;
    let (local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    let big = with_timeout(remote.large(100_000)).await.unwrap();
    assert_eq!(big.len(), 100_000);
    let error = with_timeout(remote.large(5 << 20)).await.unwrap_err();
    assert!(matches!(error, CallError::ReplyUndecodable(_)), "{error}");
    assert_eq!(error.outcome(), Outcome::Unknown);
    let error = with_timeout(remote.fail()).await.unwrap_err();
    assert!(matches!(error, CallError::ExitedDuring(ExitReason::Panicked(_))), "{error}");
    assert_eq!(error.outcome(), Outcome::Unknown);
    until("the process has exited", || {
        local.address().local().is_some_and(|local| !local.is_alive())
    })
    .await;
    let error = with_timeout(remote.add(1)).await.unwrap_err();
    assert!(matches!(error, CallError::NoProcess(_)), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_mailbox_is_reported_to_remote_callers() {
    let (one, two) = pair().await;
    let stuck = Arc::new(tokio::sync::Notify::new());
    let mailbox =
        MailboxLimits { messages_max: 2, overload: Overload::Reject, ..MailboxLimits::default() };
    let options = SpawnOptions::named("small").mailbox(mailbox);
    let local =
        LedgerHandle::spawn_with(&two.processes, options, Arc::clone(&stuck)).await.unwrap();
    let remote = find(&one, &two, "small").await;
    local.pause().await.unwrap();
    let process = local.address().local().unwrap().untyped();
    until("it is stuck", || process.info().handling == Some("Ledger.pause")).await;
    remote.note(1).await.unwrap();
    remote.note(2).await.unwrap();
    let error = with_timeout(remote.add(3)).await.unwrap_err();
    assert!(matches!(error, CallError::Overloaded { messages: 2, messages_max: 2, .. }), "{error}");
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotDone, Advice::Retry));
    stuck.notify_one();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_window_blocks_only_its_own_target() {
    let limits = RemoteLimits { window: 128, ..RemoteLimits::default() };
    let (one, two) = pair_with(limits).await;
    let (slow, stuck) = ledger(&two, "slow").await;
    let (_quick, _) = ledger(&two, "quick").await;
    let (to_slow, to_quick) = (find(&one, &two, "slow").await, find(&one, &two, "quick").await);
    slow.pause().await.unwrap();
    let Address::Remote(target) = to_slow.address() else { panic!() };
    let mut sent = 0;
    let full = loop {
        match target.try_cast(&LedgerNote { entry: sent }) {
            Ok(()) => sent += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(full, CastError::Full(two.transport.node().clone()));
    assert_eq!(full.advice(), Advice::Retry);
    assert_eq!(sent, 128);
    assert_eq!(one.remote.stats().window_full, 1);
    // Casts to another process on the same channel are not blocked.
    for n in 0..1_000 {
        with_timeout(to_quick.note(n)).await.unwrap();
    }
    assert_eq!(with_timeout(to_quick.in_order()).await.unwrap(), (1_000, true));
    // A sender configured to wait blocks, and succeeds once the process resumes.
    let impatient = target.clone().overload(Overload::Wait(Duration::from_millis(30)));
    let refused = with_timeout(impatient.cast(LedgerNote { entry: 0 })).await.unwrap_err();
    assert!(matches!(refused, CastError::Full(_)), "{refused}");
    let waiting = tokio::spawn({
        let to_slow = to_slow.clone();
        async move { to_slow.note(sent).await }
    });
    stuck.notify_one();
    with_timeout(waiting).await.unwrap().unwrap();
    for n in sent + 1..5_000 {
        with_timeout(to_slow.note(n)).await.unwrap();
    }
    assert_eq!(with_timeout(to_slow.within(TIMEOUT).in_order()).await.unwrap(), (5_000, true));
}

/// On one thread, the receiver reads many casts at once, and consecutive ones share their lookups.
#[tokio::test]
async fn interleaved_casts_reach_their_own_processes() {
    let (one, two) = pair().await;
    let _running = (ledger(&two, "first").await, ledger(&two, "second").await);
    let ledgers = [find(&one, &two, "first").await, find(&one, &two, "second").await];
    let mut sent = [Vec::new(), Vec::new()];
    for entry in 0..200 {
        let to = usize::from(entry % 5 < 2);
        with_timeout(ledgers[to].note(entry)).await.unwrap();
        sent[to].push(entry);
    }
    for (ledger, mut expected) in ledgers.iter().zip(sent) {
        expected.push(200);
        assert_eq!(with_timeout(ledger.add(200)).await.unwrap(), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn casts_are_refused_once_the_process_is_reported_missing() {
    let limits = RemoteLimits { window: 128, ..RemoteLimits::default() };
    let (one, two) = pair_with(limits).await;
    let pid = Pid { node: two.transport.node().clone(), process: ProcessId(4_711) };
    let missing: LedgerHandle = one.remote.address(&pid).into();
    let refused = with_timeout(async {
        loop {
            if let Err(error) = missing.note(1).await {
                break error;
            }
            tokio::task::yield_now().await;
        }
    });
    let error = refused.await;
    assert!(matches!(error, CastError::NoProcess(_) | CastError::Full(_)), "{error}");
    until("the sender knows that the process does not exist", || {
        let Address::Remote(missing) = missing.address() else { return false };
        matches!(missing.try_cast(&LedgerNote { entry: 1 }), Err(CastError::NoProcess(_)))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_propagates_its_trace_context() {
    let (one, two) = pair().await;
    let (_local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    let trace: TraceContext =
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".parse().unwrap();
    let seen = purlin_process::with_trace(trace, remote.trace()).await.unwrap();
    assert_eq!(seen, Some(trace));
    assert_eq!(remote.trace().await.unwrap(), None);
}

// --- process exits and monitors

/// Monitors `target` from a process on `from` and waits for the exit reason.
async fn monitored(from: &Node, target: &Address<Ledger>) -> ExitReason {
    let (_watcher, mut seen) = watch(from, target).await;
    seen.recv().await.unwrap()
}

struct Watcher(mpsc::UnboundedSender<ExitReason>);

struct Watch(Address<Ledger>);

impl Message for Watch {
    type Reply = ();
    const NAME: &'static str = "Watcher.watch";
}
impl Server for Watcher {
    const KIND: &'static str = "Watcher";
    type Args = mpsc::UnboundedSender<ExitReason>;
    async fn init(sender: Self::Args, _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        Ok(Self(sender))
    }
    async fn info(&mut self, info: Info, _ctx: &mut Context<Self>) {
        if let Info::Down { reason, .. } = info {
            drop(self.0.send(reason));
        }
    }
}
impl Handle<Watch> for Watcher {
    async fn handle(&mut self, watch: Watch, ctx: &mut Context<Self>) {
        ctx.monitor(&watch.0);
    }
}

async fn watch(
    from: &Node,
    target: &Address<Ledger>,
) -> (purlin_process::ProcessRef<Watcher>, mpsc::UnboundedReceiver<ExitReason>) {
    let (sender, seen) = mpsc::unbounded_channel();
    let watcher = from.processes.spawn::<Watcher>(sender, SpawnOptions::default()).await.unwrap();
    watcher.call(Watch(target.clone())).await.unwrap();
    (watcher, seen)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_remote_monitor_receives_the_exit_reason() {
    let (one, two) = pair().await;
    let (local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    let process = local.address().local().unwrap().untyped();
    let (_watcher, mut seen) = watch(&one, remote.address()).await;
    until("the monitor is registered", || process.info().monitors == 1).await;
    drop(local.fail().await);
    assert_eq!(
        with_timeout(seen.recv()).await,
        Some(ExitReason::Panicked("deliberate panic".into()))
    );
    assert_eq!(with_timeout(monitored(&one, remote.address())).await, ExitReason::NoProcess);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_monitor_is_removed_when_its_owner_exits() {
    let (one, two) = pair().await;
    let (local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    let process = local.address().local().unwrap().untyped();
    let (watcher, _seen) = watch(&one, remote.address()).await;
    until("the monitor is registered", || process.info().monitors == 1).await;
    watcher.kill();
    until("the monitor is removed", || process.info().monitors == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn monitors_fire_when_the_monitored_node_goes_down() {
    let (one, two) = pair().await;
    let (_local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    let node = two.transport.node().clone();
    let (_watcher, mut seen) = watch(&one, remote.address()).await;
    let waiting = tokio::spawn({
        let remote = remote.clone();
        async move { remote.wait().await }
    });
    until("the call is there", || two.processes.inbound_counts().delivered == 1).await;
    two.transport.close();
    assert_eq!(with_timeout(seen.recv()).await, Some(ExitReason::NodeDown(node.clone())));
    let error = with_timeout(waiting).await.unwrap().unwrap_err();
    assert_eq!(error, CallError::Disconnected(node.clone()));
    assert_eq!(error.outcome(), Outcome::Unknown);
    let error = with_timeout(remote.add(1)).await.unwrap_err();
    assert!(matches!(error, CallError::Unreachable(_) | CallError::Disconnected(_)), "{error}");
    // A monitor created now fires immediately, or when the dial fails.
    assert_eq!(with_timeout(monitored(&one, remote.address())).await, ExitReason::NodeDown(node));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn monitors_are_removed_when_the_monitoring_node_goes_down() {
    let (one, two) = pair().await;
    let (local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    let process = local.address().local().unwrap().untyped();
    let (_watcher, _seen) = watch(&one, remote.address()).await;
    until("the monitor is registered", || process.info().monitors == 1).await;
    one.transport.close();
    until("the monitor is removed", || process.info().monitors == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_request_expires_at_its_deadline() {
    let (one, two) = pair().await;
    let (_local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    assert!(two.transport.faults().add(FaultRule::partition(name("n1"))).is_some());
    let within = Duration::from_millis(50);
    let error = with_timeout(remote.within(within).add(1)).await.unwrap_err();
    assert_eq!(error, CallError::NoReply(within));
    let error = one.remote.whereis::<Ledger>(two.name(), "ledger", within).await.unwrap_err();
    assert!(
        matches!(error, WhereisError::NoAnswer { error: CallError::NoReply(_), .. }),
        "{error}"
    );
}

#[tokio::test]
async fn the_address_of_an_exited_local_process_reports_no_process() {
    let (one, _two) = pair().await;
    let pid = Pid { node: one.transport.node().clone(), process: ProcessId(4_711) };
    let Address::Remote(missing) = one.remote.address::<Ledger>(&pid) else { panic!() };
    let missing: RemoteRef<Ledger> = missing;
    let error = missing.call(LedgerAdd { entry: 1 }).await.unwrap_err();
    assert!(matches!(error, CallError::NoProcess(_)), "{error}");
    let (sender, mut reasons) = mpsc::unbounded_channel();
    struct Sink(mpsc::UnboundedSender<ExitReason>);
    impl purlin_process::DownSink for Sink {
        fn down(&self, _: purlin_process::MonitorId, _: &Pid, reason: &ExitReason) {
            drop(self.0.send(reason.clone()));
        }
    }
    let monitor = one.processes.next_monitor();
    let _unwatch = missing.watch(monitor, Arc::new(Sink(sender)));
    assert!(reasons.recv().await.is_some());
}

#[tokio::test]
async fn a_call_to_a_node_without_remote_processes_is_not_done() {
    let one = node("n1", 1, RemoteLimits::default()).await;
    let bare = purlin_fixtures::transport("n2", 1).await;
    one.transport.add_peer(bare.node().clone(), bare.local_addr()).unwrap();
    let pid = Pid { node: bare.node().clone(), process: ProcessId(1) };
    let handle: LedgerHandle = one.remote.address(&pid).into();
    assert_eq!(handle.within(TIMEOUT).add(1).await, Err(CallError::Unreachable(pid.node)));
}

#[tokio::test]
async fn a_process_call_has_a_span_on_each_node() {
    let trace = span_log::start_trace(1);
    let (one, two) = pair().await;
    let (_local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await.within(TIMEOUT);
    purlin_process::with_trace(trace, remote.add(1)).await.unwrap();
    let [caller, callee] = span_log::closed(trace).await;
    assert!(caller.starts_with("call otel.kind=client peer=n2@1"), "{caller}");
    assert!(caller.ends_with("outcome=done"), "{caller}");
    assert!(callee.starts_with("handle_call otel.kind=server peer=n1@1"), "{callee}");
}

#[tokio::test]
async fn a_method_call_has_a_span_on_each_node() {
    const REFUSE: Method<(), ()> = Method::new("test.refuse");
    let trace = span_log::start_trace(2);
    let (one, two) = pair().await;
    let handler = async |_, ()| {
        tokio::task::yield_now().await;
        Err(Rejection::new(tracing::Span::current().metadata().unwrap().name()))
    };
    Rpc::new(&two.transport).serve(REFUSE, handler).unwrap();
    let options = CallOptions { trace: Some(trace), ..TIMEOUT.into() };
    let peer = one.transport.peer(two.transport.node()).unwrap();
    let error = Rpc::new(&one.transport).call(&peer, REFUSE, &(), options).await.unwrap_err();
    assert_eq!(error.to_string(), "rejected: handle_call", "the handler runs in its span");
    let fields = format!("method=test.refuse traceparent={trace}");
    assert_eq!(
        span_log::closed(trace).await,
        [
            format!("call otel.kind=client peer=n2@1 {fields} outcome=not_done"),
            format!("handle_call otel.kind=server peer=n1@1 {fields}")
        ]
    );
}

/// Starts two nodes whose connections close after a few milliseconds without a message.
async fn pair_on_demand() -> (Node, Node) {
    let limits = RemoteLimits::default();
    let (one, two) = (node("n1", 1, limits).await, node("n2", 1, limits).await);
    for (at, other) in [(&one.transport, &two.transport), (&two.transport, &one.transport)] {
        at.set_overlay(Some(Duration::from_millis(10)));
        at.add_peer_on_demand(other.node().clone(), other.local_addr()).unwrap();
    }
    (one, two)
}

fn open_channels(node: &Node) -> Vec<ChannelId> {
    node.transport.peers().iter().flat_map(Peer::stats).map(|it| it.channel).collect()
}

/// Opens `bulk` and waits until it closes, which shows that more than the idle time has passed.
async fn outlast_idle_time(node: &Node) {
    let peer = &node.transport.peers()[0];
    let path = peer.path(ChannelId::BULK, PartitionKey::ZERO).unwrap();
    until("bulk closes", || path.is_closed()).await;
}

#[tokio::test]
async fn a_monitor_survives_idle_closes_and_still_reports_a_failure() {
    let (one, two) = pair_on_demand().await;
    let (local, _) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    let process = local.address().local().unwrap().untyped();
    let (_watcher, mut seen) = watch(&one, remote.address()).await;
    until("the monitor is registered", || process.info().monitors == 1).await;
    outlast_idle_time(&one).await;
    until("only control is open", || open_channels(&one) == [ChannelId::CONTROL]).await;
    assert!(seen.try_recv().is_err());
    assert_eq!(remote.add(1).await.unwrap(), [1]);
    two.transport.close();
    let down = ExitReason::NodeDown(two.transport.node().clone());
    assert_eq!(with_timeout(seen.recv()).await, Some(down));
}

#[tokio::test]
async fn waiting_calls_and_casts_keep_their_connection() {
    let (one, two) = pair_on_demand().await;
    let (_local, stuck) = ledger(&two, "ledger").await;
    let remote = find(&one, &two, "ledger").await;
    let check = async |delivered| {
        until("all arrive", || two.processes.inbound_counts().delivered == delivered).await;
        outlast_idle_time(&one).await;
        assert_eq!(open_channels(&one), [ChannelId::RPC]);
        stuck.notify_one();
    };
    tokio::join!(remote.wait(), check(1)).0.unwrap();
    remote.pause().await.unwrap();
    remote.note(1).await.unwrap();
    check(3).await;
    until("the connection closes", || open_channels(&one).is_empty()).await;
    assert_eq!(remote.add(2).await.unwrap(), [1, 2]);
}

// --- two releases of one server

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Role {
    Owner,
    Guest,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum NewRole {
    Owner,
    Admin,
    Guest,
}

struct OldBank;

#[server(crate = "::purlin_process", kind = "Bank")]
impl OldBank {
    #[init]
    fn open() -> Self {
        Self
    }

    #[call]
    fn pay(&self, from: String, to: String, cents: u32) -> (Role, String) {
        (Role::Guest, format!("{from}{to}{cents}"))
    }

    #[cast]
    fn grant(&self, role: Role, level: u64) {
        assert!(role != Role::Owner || level > 0);
    }

    #[call]
    fn close(&self) -> u64 {
        0
    }

    #[call]
    fn log(&self) -> Vec<String> {
        Vec::new()
    }
}

struct NewBank(Vec<String>);

#[server(crate = "::purlin_process", kind = "Bank")]
impl NewBank {
    #[init]
    fn open() -> Self {
        Self(Vec::new())
    }

    #[call]
    fn pay(&self, cents: i64, to: String, from: String, memo: Option<String>) -> (NewRole, String) {
        (NewRole::Guest, format!("{from} pays {cents} to {to} for {memo:?}"))
    }

    #[cast]
    fn grant(&mut self, role: NewRole, level: u8) {
        self.0.push(format!("{role:?} {level}"));
    }

    #[call]
    fn close(&mut self) -> String {
        self.0.push("closed".to_owned());
        String::new()
    }

    #[call]
    fn log(&self) -> Vec<String> {
        self.0.clone()
    }
}

/// Returns the old release's handle of the new release's server. The nodes have not exchanged a byte yet.
async fn old_and_new() -> (Node, Node, OldBankHandle) {
    let limits = RemoteLimits::default();
    let (old, new) = (node("n1", 1, limits).await, node("n2", 1, limits).await);
    let bank =
        NewBankHandle::spawn_with(&new.processes, SpawnOptions::named("bank")).await.unwrap();
    old.transport
        .add_peer_on_demand(new.transport.node().clone(), new.transport.local_addr())
        .unwrap();
    let handle = OldBankHandle::from(old.remote.address::<OldBank>(bank.pid()));
    (old, new, handle)
}

#[tokio::test]
async fn a_call_and_its_reply_keep_their_meaning_between_two_releases() {
    let (old, new, bank) = old_and_new().await;
    // The first is sent before the handshake, and the later ones without a description.
    for _ in 0..3 {
        let paid = bank.pay("ada".into(), "bob".into(), 501).await;
        assert_eq!(paid, Ok((Role::Guest, "ada pays 501 to bob for None".to_owned())));
    }
    assert_eq!((old.remote.stats().unchecked, new.remote.stats().malformed), (0, 0));
}

#[tokio::test]
async fn a_call_whose_reply_the_caller_cannot_read_is_not_done() {
    let (_old, _new, bank) = old_and_new().await;
    let error = bank.close().await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotDone);
    assert!(error.to_string().contains("Bank.close: the caller cannot read the reply"), "{error}");
    assert_eq!(bank.log().await, Ok(Vec::new()));
}

#[tokio::test]
async fn a_cast_that_would_change_is_dropped_and_reported() {
    let (_old, new, bank) = old_and_new().await;
    for level in [1, 300, 2] {
        bank.grant(Role::Guest, level).await.unwrap();
    }
    assert_eq!(bank.log().await.unwrap(), ["Guest 1", "Guest 2"]);
    let report = new.remote.unreadable_cast().unwrap();
    assert!(report.contains("from n1") && report.contains(".level: invalid value"), "{report}");
}
