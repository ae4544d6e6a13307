//! Tests nodes in a custom environment, without real sockets, files, threads or time.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::Write as _,
    io::{self, ErrorKind, IoSlice},
    net::{Shutdown, SocketAddr},
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};

use purlin::{
    DevAuthority, Environment, Node,
    core::{Clock, Instant, NodeId, Rng, WallTime},
    net::{Accept, DatagramSocket, Listening, Network, Stream, StreamSocket, network::BoxFuture},
    store::{FaultyDisk, disk::CrashStyle},
};
use purlin_testkit::{TIMEOUT, in_own_process};
use tokio::sync::mpsc;

/// An in-memory network without loss or delay that logs all traffic.
#[derive(Debug, Clone)]
struct MemoryNetwork {
    ports: Arc<Mutex<BTreeMap<SocketAddr, Port>>>,
    traffic: Arc<Mutex<String>>,
    start: tokio::time::Instant,
}

#[derive(Debug)]
struct Port {
    streams: mpsc::UnboundedSender<(Stream, SocketAddr)>,
    datagrams: mpsc::UnboundedSender<(SocketAddr, Vec<u8>)>,
}

impl MemoryNetwork {
    fn new() -> Self {
        let start = tokio::time::Instant::now();
        Self { ports: Arc::default(), traffic: Arc::default(), start }
    }

    fn record(&self, from: SocketAddr, to: SocketAddr, what: &str, bytes: usize) {
        let at = self.start.elapsed().as_micros();
        writeln!(self.traffic.lock().unwrap(), "{at} {from} {to} {what} {bytes}").unwrap();
    }
}

/// One node's interface to the in-memory network.
#[derive(Debug)]
struct Interface {
    shared: MemoryNetwork,
    here: SocketAddr,
}

impl Network for Interface {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Listening>> {
        let (streams, accepted) = mpsc::unbounded_channel();
        let (datagrams, received) = mpsc::unbounded_channel();
        self.shared.ports.lock().unwrap().insert(addr, Port { streams, datagrams });
        let socket = MemoryDatagrams {
            shared: self.shared.clone(),
            here: addr,
            received: Mutex::new(received),
        };
        let (streams, datagrams) = (Box::new(Listener(accepted)), Box::new(socket));
        Box::pin(async move { Ok(Listening { addr, streams, datagrams }) })
    }

    fn connect(&self, there: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        let (to, from) = (Arc::<Mutex<Pipe>>::default(), Arc::<Mutex<Pipe>>::default());
        let end = |reads: &Arc<_>, writes: &Arc<_>, here, there| {
            let (reads, writes) = (Arc::clone(reads), Arc::clone(writes));
            Stream::Other(Box::new(StreamEnd {
                reads,
                writes,
                shared: self.shared.clone(),
                here,
                there,
            }))
        };
        let theirs = end(&to, &from, there, self.here);
        let ports = self.shared.ports.lock().unwrap();
        let received = ports.get(&there).and_then(|p| p.streams.send((theirs, self.here)).ok());
        let ours = end(&from, &to, self.here, there);
        let stream = received.map(|()| ours).ok_or_else(|| ErrorKind::ConnectionRefused.into());
        Box::pin(async move { stream })
    }
}

#[derive(Debug)]
struct Listener(mpsc::UnboundedReceiver<(Stream, SocketAddr)>);

impl Accept for Listener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        Box::pin(async move { self.0.recv().await.ok_or_else(|| ErrorKind::NotConnected.into()) })
    }
}

#[derive(Debug)]
struct MemoryDatagrams {
    shared: MemoryNetwork,
    here: SocketAddr,
    received: Mutex<mpsc::UnboundedReceiver<(SocketAddr, Vec<u8>)>>,
}

impl DatagramSocket for MemoryDatagrams {
    fn try_send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.shared.record(self.here, to, "datagram", datagram.len());
        if let Some(port) = self.shared.ports.lock().unwrap().get(&to) {
            drop(port.datagrams.send((self.here, datagram.to_vec())));
        }
        Ok(())
    }

    fn poll_recv_from(
        &self,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        self.received.lock().unwrap().poll_recv(cx).map(|received| {
            let (from, bytes) = received.ok_or(ErrorKind::NotConnected)?;
            into[..bytes.len()].copy_from_slice(&bytes);
            Ok((bytes.len(), from))
        })
    }
}

/// One direction of a stream.
#[derive(Debug, Default)]
struct Pipe {
    bytes: VecDeque<u8>,
    is_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

const PIPE_BYTES: usize = 16 << 10;

impl Pipe {
    fn close(&mut self) {
        self.is_closed = true;
        self.wake();
    }

    fn wake(&mut self) {
        for waker in [self.reader.take(), self.writer.take()].into_iter().flatten() {
            waker.wake();
        }
    }
}

#[derive(Debug)]
struct StreamEnd {
    reads: Arc<Mutex<Pipe>>,
    writes: Arc<Mutex<Pipe>>,
    shared: MemoryNetwork,
    here: SocketAddr,
    there: SocketAddr,
}

impl StreamSocket for StreamEnd {
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut pipe = self.reads.lock().unwrap();
        if !pipe.bytes.is_empty() || pipe.is_closed {
            return Poll::Ready(Ok(()));
        }
        pipe.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut pipe = self.writes.lock().unwrap();
        if pipe.bytes.len() < PIPE_BYTES || pipe.is_closed {
            return Poll::Ready(Ok(()));
        }
        pipe.writer = Some(cx.waker().clone());
        Poll::Pending
    }

    fn try_read(&self, into: &mut [u8]) -> io::Result<usize> {
        let mut pipe = self.reads.lock().unwrap();
        if pipe.bytes.is_empty() && !pipe.is_closed {
            return Err(ErrorKind::WouldBlock.into());
        }
        let count = into.len().min(pipe.bytes.len());
        for (to, byte) in into.iter_mut().zip(pipe.bytes.drain(..count)) {
            *to = byte;
        }
        pipe.wake();
        Ok(count)
    }

    fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        let mut pipe = self.writes.lock().unwrap();
        if pipe.is_closed {
            return Err(ErrorKind::BrokenPipe.into());
        }
        let count = bytes.len().min(PIPE_BYTES - pipe.bytes.len());
        if count == 0 {
            return Err(ErrorKind::WouldBlock.into());
        }
        pipe.bytes.extend(&bytes[..count]);
        pipe.wake();
        self.shared.record(self.here, self.there, "stream", count);
        Ok(count)
    }

    fn try_write_vectored(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        let pieces: Vec<&[u8]> = pieces.iter().map(|piece| &**piece).collect();
        self.try_write(&pieces.concat())
    }

    fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        if how != Shutdown::Read {
            self.writes.lock().unwrap().close();
        }
        if how != Shutdown::Write {
            self.reads.lock().unwrap().close();
        }
        Ok(())
    }
}

impl Drop for StreamEnd {
    fn drop(&mut self) {
        self.writes.lock().unwrap().close();
        self.reads.lock().unwrap().close();
    }
}

/// A clock that follows the runtime's paused time. Its wall time starts at a fixed date in 2001.
#[derive(Debug)]
struct VirtualClock(tokio::time::Instant);

impl Clock for VirtualClock {
    fn now(&self) -> Instant {
        Instant::from_start(self.0.elapsed())
    }

    fn wall(&self) -> WallTime {
        let elapsed = u64::try_from(self.0.elapsed().as_millis()).unwrap();
        WallTime::from_millis(1_000_000_000_000 + elapsed)
    }
}

/// Two machines that can be switched on and off together.
struct World {
    authority: DevAuthority,
    disks: [FaultyDisk; 2],
    rng: Rng,
}

const ADDRS: [&str; 2] = ["10.0.0.1:7400", "10.0.0.2:7400"];

impl World {
    fn new(seed: u64) -> Self {
        let disks = [FaultyDisk::new(seed), FaultyDisk::new(seed + 1)];
        disks.iter().for_each(|disk| disk.slow_down(Duration::from_millis(3)));
        Self { authority: DevAuthority::timeless().unwrap(), disks, rng: Rng::from_seed(seed) }
    }

    /// Starts both nodes, runs `workload` and simulates a power loss. Returns the result of `workload` and
    /// the traffic log.
    fn run<T>(&mut self, workload: impl AsyncFnOnce(&[Node; 2]) -> T) -> (T, String) {
        // The I/O driver is disabled, so opening a real socket panics.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .max_blocking_threads(1)
            .build()
            .unwrap();
        let (output, traffic) = runtime.block_on(async {
            let shared = MemoryNetwork::new();
            let nodes = [self.start(0, &shared).await, self.start(1, &shared).await];
            for node in &nodes {
                node.cluster().wait_for_members(2, TIMEOUT).await.unwrap();
            }
            let output = workload(&nodes).await;
            tokio::time::sleep(Duration::from_secs(20)).await;
            let traffic = shared.traffic.lock().unwrap().clone();
            (output, traffic)
        });
        self.disks.iter().for_each(|disk| disk.crash(CrashStyle::Lost));
        drop(runtime);
        (output, traffic)
    }

    async fn start(&mut self, at: usize, shared: &MemoryNetwork) -> Node {
        let here = ADDRS[at].parse().unwrap();
        let clock = Arc::new(VirtualClock(shared.start));
        let network = Arc::new(Interface { shared: shared.clone(), here });
        let environment = Environment::new(clock, self.rng.fork(), network, self.disks[at].mount());
        Node::builder()
            .name(format!("n{}", at + 1))
            .dev(&self.authority)
            .bind(here)
            .join(ADDRS)
            .data_dir("/nowhere/data")
            .environment(environment)
            .start()
            .await
            .unwrap()
    }
}

/// Returns the thread names of this process, to detect runtime and log writer threads.
fn threads() -> Vec<String> {
    let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let name = |task: std::fs::DirEntry| std::fs::read_to_string(task.path().join("comm")).ok();
    tasks.filter_map(name).map(|name| name.trim().to_owned()).collect()
}

async fn write_and_publish([n1, n2]: &[Node; 2]) -> NodeId {
    let mut subscriber = n2.pubsub().subscribe("news").unwrap();
    n1.crdt().put("key", "value", None).unwrap();
    n1.crdt().persisted().await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    n1.pubsub().publish("news", "hello").unwrap();
    let received = tokio::time::timeout(TIMEOUT, subscriber.recv()).await.unwrap();
    assert!(received.is_some());
    n1.id().clone()
}

#[test]
fn a_node_in_a_simulated_environment_starts_no_thread() {
    in_own_process("environment::a_node_in_a_simulated_environment_starts_no_thread", || {
        World::new(7).run(async |nodes| {
            write_and_publish(nodes).await;
            tokio::time::sleep(Duration::from_secs(20)).await;
            for name in threads() {
                assert!(!name.starts_with("tokio-") && !name.starts_with("purlin-log"), "{name}");
            }
        });
    });
}

#[test]
fn a_cluster_restarts_from_simulated_disks() {
    let mut world = World::new(7);
    let (first, _) = world.run(write_and_publish);
    let (second, _) = world.run(async |[n1, n2]| {
        for node in [n1, n2] {
            let cell = node.crdt().get(b"key").expect("it was acknowledged");
            assert_eq!(&cell.register().unwrap().value[..], b"value");
        }
        n1.id().clone()
    });
    assert!(second.incarnation > first.incarnation);
    assert!(!std::path::Path::new("/nowhere").exists());
}

#[test]
fn the_same_seed_sends_the_same_bytes_at_the_same_times() {
    let run = |seed| World::new(seed).run(write_and_publish).1;
    let (one, other) = (run(3), run(3));
    let at = one.lines().zip(other.lines()).position(|(one, other)| one != other);
    if let Some(at) = at {
        let around = |traffic: &str| -> Vec<String> {
            traffic.lines().skip(at.saturating_sub(5)).take(10).map(str::to_owned).collect()
        };
        panic!("line {at}: {:#?}\n{:#?}", around(&one), around(&other));
    }
    assert_eq!(one.len(), other.len());
    assert!(one.lines().count() > 100);
    assert_ne!(one, run(4));
}
