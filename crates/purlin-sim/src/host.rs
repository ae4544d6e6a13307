//! A simulated host: a disk, a wall clock, an address and at most one running process.

use std::{fmt, future::Future, net::SocketAddr, pin::Pin, sync::Arc, time::Duration};

use purlin::{Environment, Node, NodeBuilder};
use purlin_core::Rng;
use purlin_net::fault::FaultRule;
use purlin_store::FaultyDisk;
use tokio::{
    runtime::{Builder as RuntimeBuilder, Runtime},
    task::JoinHandle,
};

use crate::{
    net::{HostNetwork, SharedNet, Wakers},
    time::{HostClock, HostTime, Running, Skew},
    trace::HostId,
};

/// Rounds `time` up to a whole millisecond.
fn up_to_millis(time: Duration) -> Duration {
    let beyond = time.subsec_nanos() % 1_000_000;
    if beyond == 0 { time } else { time + Duration::from_nanos(u64::from(1_000_000 - beyond)) }
}

/// How a host's node is configured, at every start.
pub(crate) type Setup = Arc<dyn Fn(NodeBuilder) -> NodeBuilder + Send + Sync>;
/// Application code that starts on a host each time its node starts.
pub(crate) type Program =
    Arc<dyn Fn(Node) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// How fast a host's code runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    Steady,
    /// Suspended as by `SIGSTOP`, until `until` or until the world heals. The kernel still handles
    /// packets.
    Paused {
        until: Option<Duration>,
    },
    /// Runs one simulation step per interval `every`, like a CPU-starved machine.
    Slow {
        every: Duration,
        next: Duration,
    },
}

pub(crate) struct Host {
    pub(crate) id: HostId,
    pub(crate) name: String,
    pub(crate) addr: SocketAddr,
    pub(crate) disk: FaultyDisk,
    pub(crate) skew: Arc<Skew>,
    /// `None` for a host without a node.
    pub(crate) setup: Option<Setup>,
    pub(crate) programs: Vec<Program>,
    pub(crate) pace: Pace,
    pub(crate) process: Option<HostProcess>,
    pub(crate) has_booted: bool,
    /// Rules that block single channels. They are reapplied after a restart.
    pub(crate) channel_cuts: Vec<FaultRule>,
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, addr, pace, process, .. } = self;
        let process = process.as_ref().map(|process| process.number);
        write!(f, "host {name} at {addr}, {pace:?}, incarnation {process:?}")
    }
}

/// One incarnation of the process on a host.
pub(crate) struct HostProcess {
    pub(crate) number: u64,
    net: SharedNet,
    host: HostId,
    time: Arc<HostTime>,
    runtime: Runtime,
    pub(crate) node: Option<Node>,
    pub(crate) clock: Arc<HostClock>,
    pub(crate) network: Arc<HostNetwork>,
    pub(crate) disk: Arc<dyn purlin_store::Disk>,
}

impl HostProcess {
    pub(crate) fn begin(number: u64, host: &Host, net: &SharedNet, now: Duration) -> Self {
        let runtime = RuntimeBuilder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime without an I/O driver needs no system resources");
        let time = Arc::new(HostTime::new(number, now));
        {
            let _inside = runtime.enter();
            time.begin();
        }
        net.lock().start(host.id, number);
        let network = HostNetwork::new(Arc::clone(net), host.id, number, Arc::clone(&time));
        Self {
            number,
            net: Arc::clone(net),
            host: host.id,
            clock: Arc::new(HostClock { time: Arc::clone(&time), skew: Arc::clone(&host.skew) }),
            time,
            runtime,
            node: None,
            network: Arc::new(network),
            disk: host.disk.mount(),
        }
    }

    /// Returns the simulated environment of this incarnation.
    pub(crate) fn environment(&self, rng: Rng) -> Environment {
        let (clock, network) = (Arc::clone(&self.clock) as _, Arc::clone(&self.network) as _);
        Environment::new(clock, rng, network, Arc::clone(&self.disk))
    }

    /// Runs `act` in this host's runtime context without advancing time.
    pub(crate) fn inside<T>(&self, act: impl FnOnce() -> T) -> T {
        let _running = Running::enter(self.number);
        let _inside = self.runtime.enter();
        act()
    }

    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.inside(|| tokio::spawn(future))
    }

    /// The result of a task that has ended; `None` when it panicked or was aborted.
    pub(crate) fn result<T>(&self, ended: JoinHandle<T>) -> Option<T> {
        let _running = Running::enter(self.number);
        self.runtime.block_on(ended).ok()
    }

    /// Runs the host's tasks until virtual time `end`. If the host last ran before `from`, its
    /// clock first jumps to `from`, as for a resumed process.
    pub(crate) fn step(&self, from: Duration, end: Duration, wake: &mut Wakers) {
        let _running = Running::enter(self.number);
        self.runtime.block_on(async {
            let missed = from.saturating_sub(self.time.last_ran());
            if !missed.is_zero() {
                tokio::time::advance(missed).await;
            }
            // Track the time instead of reading the clock, which stays where the last sleep ended.
            let mut now = from;
            loop {
                let next = self.net.lock().deliver(self.host, now, wake);
                for waker in wake.drain(..) {
                    waker.wake();
                }
                if now >= end {
                    break;
                }
                // Round up to the timer resolution of one millisecond.
                now = next.map_or(end, |next| up_to_millis(next).min(end));
                tokio::time::sleep_until(self.time.reading(now)).await;
            }
            debug_assert_eq!(self.time.now(), end, "the paused clock stops at the end of the step");
        });
        self.time.set_last_ran(end);
    }

    /// Drops the process and all its tasks without a graceful shutdown.
    pub(crate) fn end(mut self) {
        let node = self.node.take();
        let processes = node.as_ref().map(|node| node.processes().clone());
        self.inside(|| drop(node));
        drop(self.runtime);
        if let Some(processes) = processes {
            processes.forget_calls();
        }
    }
}
