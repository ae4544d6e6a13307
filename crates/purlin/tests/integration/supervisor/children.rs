//! Fixtures for supervisor tests: child kinds, a cluster, and helpers that wait for conditions.

use std::{
    ops::{Deref, DerefMut},
    time::Duration,
};

use purlin::{
    Node,
    process::ExitReason,
    supervisor::{ChildOptions, Kind, KindError, StartContext, Supervisor},
};
use purlin_testkit::{TIMEOUT, TestCluster, until};

/// The start value that the counter kind refuses.
pub(super) const REFUSED: u64 = 1_000_001;
/// The start value that makes the counter kind panic.
pub(super) const PANICS: u64 = 1_000_002;

/// A counter that also records the arguments it started with.
pub(super) struct Counter {
    start: u64,
    count: u64,
    fence: u64,
    restarts: u32,
}

#[purlin::server]
impl Counter {
    #[init]
    pub(super) fn open(start: u64, count: u64, fence: u64, restarts: u32) -> Self {
        Self { start, count, fence, restarts }
    }

    /// Adds `by` and returns the new count.
    #[call]
    pub(super) fn add(&mut self, by: u64) -> u64 {
        self.count += by;
        self.count
    }

    /// Returns the start value, the fencing token and the restart count.
    #[call]
    pub(super) fn start_info(&self) -> (u64, u64, u32) {
        (self.start, self.fence, self.restarts)
    }

    /// Returns the length of `payload`.
    #[call]
    pub(super) fn payload_len(&self, payload: String) -> usize {
        payload.len()
    }

    /// Panics.
    #[cast]
    pub(super) fn fail(&mut self) {
        panic!("on purpose");
    }

    /// Sleeps for `millis` milliseconds, then returns the count.
    #[call]
    pub(super) async fn sleep(&mut self, millis: u64) -> u64 {
        tokio::time::sleep(Duration::from_millis(millis)).await;
        self.count
    }
}

/// A child kind of [`Counter`]s that keep their count across a handoff.
pub(super) struct Counters;

impl Kind for Counters {
    const NAME: &'static str = "counter";
    type Server = Counter;
    type Args = u64;
    type State = u64;

    fn args(
        &self,
        start: u64,
        context: StartContext<u64>,
    ) -> Result<(u64, u64, u64, u32), KindError> {
        if start == REFUSED {
            return Err(KindError::refused("not that number"));
        }
        assert_ne!(start, PANICS, "a constructor may panic");
        Ok((start, context.state.unwrap_or(start), context.fence.0, context.restarts))
    }

    fn hand_off(&self, counter: &mut Counter) -> Option<u64> {
        Some(counter.count)
    }
}

/// A counter kind without arguments, for virtual actors.
pub(super) struct Actors;

impl Kind for Actors {
    const NAME: &'static str = "actor";
    type Server = Counter;
    type Args = ();
    type State = u64;

    fn args(&self, (): (), context: StartContext<u64>) -> Result<(u64, u64, u64, u32), KindError> {
        Ok((0, context.state.unwrap_or(0), context.fence.0, context.restarts))
    }

    fn hand_off(&self, counter: &mut Counter) -> Option<u64> {
        Some(counter.count)
    }
}

impl Counter {
    /// Returns the current count.
    pub(super) fn count(&self) -> u64 {
        self.count
    }
}

/// A process that takes 50 ms to terminate.
pub(super) struct Slow;

#[purlin::server]
impl Slow {
    #[init]
    pub(super) fn open() -> Self {
        Self
    }

    #[terminate]
    async fn end(&mut self, _: &ExitReason) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// A child kind that terminates slowly. Its temporary children are started at most once.
pub(super) struct SlowKind;

impl Kind for SlowKind {
    const NAME: &'static str = "slow";
    type Server = Slow;
    type Args = ();
    type State = ();
    const RUNS_ONCE: bool = true;

    fn args(&self, (): (), _: StartContext<()>) -> Result<(), KindError> {
        Ok(())
    }
}

/// A process whose `init` always fails or hangs.
pub(super) struct FailingProcess;

#[purlin::server]
impl FailingProcess {
    #[init]
    pub(super) async fn open(hangs: bool) -> Result<Self, ExitReason> {
        if hangs {
            std::future::pending::<()>().await;
        }
        tokio::task::yield_now().await;
        Err(ExitReason::failed("poison"))
    }
}

/// A cluster whose nodes have registered the child kinds with the supervisor `test`.
pub(super) struct Cluster(TestCluster);

impl Deref for Cluster {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.0
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut TestCluster {
        &mut self.0
    }
}

impl Cluster {
    pub(super) async fn of(count: usize) -> Self {
        let mut cluster = Self(TestCluster::start(0).await);
        for n in 1..=count {
            cluster.join(n).await;
        }
        cluster
    }

    /// Starts node `n`, joins it to the cluster and registers the child kinds.
    pub(super) async fn join(&mut self, n: usize) {
        let node = self.start_node(n).await;
        let supervisor = node.supervisor("test").unwrap();
        supervisor.register_kind(Counters).unwrap();
        supervisor.register_kind(Actors).unwrap();
        self.settle().await;
    }

    /// Waits until every node sees all other nodes and their registered kinds.
    pub(super) async fn settle(&self) {
        self.until_converged().await;
        for node in self.nodes.values() {
            let supervisor = node.supervisor("test").unwrap();
            let ids: Vec<_> = self.nodes.values().map(|node| node.id().clone()).collect();
            let known = || {
                let hosts = supervisor.hosts("actor");
                ids.iter().all(|id| hosts.contains(id))
            };
            until("the kinds of all nodes are replicated", known).await;
        }
    }

    pub(super) fn at(&self, n: usize) -> Supervisor {
        self.nodes[&n].supervisor("test").unwrap()
    }

    /// Starts `count` children, sending the requests from the nodes in round-robin order.
    pub(super) async fn start(&self, count: usize) {
        let supervisors: Vec<_> = self.nodes.keys().map(|&n| self.at(n)).collect();
        for i in 0..count {
            let supervisor = &supervisors[i % supervisors.len()];
            let start = u64::try_from(i).unwrap();
            let options = ChildOptions::default();
            supervisor.start_child::<Counters>(&id(i), &start, options).await.unwrap();
        }
    }

    /// Checks that exactly `count` counters run, and that every node lists each child as running on
    /// a live node.
    pub(super) fn all_run(&self, count: usize) -> Result<(), String> {
        let mut running = 0;
        for node in self.nodes.values() {
            let counters = node.processes().list();
            running += counters.iter().filter(|it| it.kind == "Counter").count();
        }
        if running != count {
            return Err(format!("{running} processes run"));
        }
        for n in self.nodes.keys() {
            let children = self.at(*n).children("", None, usize::MAX);
            if children.len() != count {
                return Err(format!("n{n} knows {} children", children.len()));
            }
            for child in children {
                let pid = child.pid().ok_or_else(|| format!("{child:?} does not run"))?;
                let node = self.nodes.values().find(|node| *node.id() == pid.node);
                let node =
                    node.ok_or_else(|| format!("{child:?} is on a node that has stopped"))?;
                if node.processes().get(pid.process).is_none() {
                    return Err(format!("n{n}: {child:?} has no process"));
                }
            }
        }
        Ok(())
    }

    pub(super) async fn until_none_run(&self, kind: &str) {
        let runs = |node: &Node| node.processes().list().iter().any(|it| it.kind == kind);
        until("no process is left", || !self.nodes.values().any(runs)).await;
    }

    pub(super) async fn until_all_run(&self, count: usize) {
        let mut last = Ok(());
        let waited = tokio::time::timeout(TIMEOUT, async {
            loop {
                last = self.all_run(count);
                if last.is_ok() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        let finished = waited.await;
        assert!(finished.is_ok(), "{last:?}");
    }
}

pub(super) fn id(n: usize) -> String {
    format!("child-{n:04}")
}
