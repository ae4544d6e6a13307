//! The simulated network: packets in flight, their delivery and their loss.
//!
//! All network state is behind one lock, which is never contended because the simulation is
//! single-threaded. Sending adds an arrival to the receiver's queue, and the receiver removes it
//! when its clock reaches the arrival time. Nothing arrives before the next simulation step, so
//! hosts cannot observe the order in which they run.
//!
//! Datagrams may be lost, duplicated and reordered. Streams behave like TCP: data arrives complete
//! and in order, but may be late. A lost or blocked segment is retransmitted after 200 ms, 400 ms
//! and so on, and later segments wait for it. After [`GIVE_UP_AFTER`] the stream times out. The TCP
//! handshake is a single round trip. Congestion windows and packet sizes are not modelled.

mod sockets;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    task::Waker,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use purlin_core::Rng;

use crate::{
    link::Links,
    trace::{HostId, Trace, Traffic},
};

pub(crate) use sockets::{HostNetwork, node_addr};

/// How long a stream retransmits before it times out. This models Linux with `tcp_user_timeout` or
/// `tcp_retries2` tuned for a cluster; the Linux default is 15 minutes.
pub const GIVE_UP_AFTER: Duration = Duration::from_secs(15);

/// Initial retransmission timeout. It doubles with each retry.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// Initial retransmission timeout while connecting.
const REDIAL_AFTER: Duration = Duration::from_secs(1);
/// Send window: the maximum bytes written to a stream that the peer has not read.
const STREAM_BYTES_MAX: usize = 512 << 10;
/// Bytes that a reader consumes before it sends a window update.
const WINDOW_UPDATE_BYTES: usize = 64 << 10;
/// Maximum number of unread datagrams per socket.
const DATAGRAMS_MAX: usize = 1 << 10;

/// One end of a stream. Side 0 is the dialling end, and side 1 is the accepting end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EndId {
    stream: u64,
    side: usize,
}

impl EndId {
    fn other(self) -> Self {
        Self { side: 1 - self.side, ..self }
    }
}

/// A stream segment.
#[derive(Debug)]
enum Segment {
    Syn,
    SynAck,
    Bytes(Bytes),
    Fin,
}

#[derive(Debug)]
enum Arrival {
    Datagram {
        from: SocketAddr,
        to: SocketAddr,
        bytes: Bytes,
    },
    /// A segment addressed to the given end.
    Segment(EndId, Segment),
    Reset(EndId),
    Refused(EndId),
    WindowUpdate(EndId, usize),
}

/// Why a stream is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StreamError {
    Refused,
    Reset,
    TimedOut,
}

/// One direction of a stream, at its sender.
#[derive(Debug, Default)]
struct Pipe {
    /// Taken from the writer and not yet read by the other side.
    outstanding: usize,
    /// Segments that await retransmission, in order.
    stalled: VecDeque<Segment>,
    /// The time of the next retry, and the backoff after that retry.
    retry: Option<(Duration, Duration)>,
    /// When segments stopped being delivered or acknowledged.
    stuck_since: Option<Duration>,
    last_arrival: Duration,
    is_shut: bool,
}

#[derive(Debug)]
struct StreamEnd {
    host: HostId,
    /// The host incarnation that owns this end.
    incarnation: u64,
    addr: SocketAddr,
    is_open: bool,
    /// The owner has dropped this end. Incoming data is answered with a reset.
    is_closed: bool,
    received: VecDeque<Bytes>,
    at_end: bool,
    broken: Option<StreamError>,
    /// Bytes read since the last window update.
    consumed: usize,
    read: Option<Waker>,
    write: Option<Waker>,
    pipe: Pipe,
}

impl StreamEnd {
    fn new(host: HostId, incarnation: u64, addr: SocketAddr) -> Self {
        Self {
            host,
            incarnation,
            addr,
            is_open: false,
            is_closed: false,
            received: VecDeque::new(),
            at_end: false,
            broken: None,
            consumed: 0,
            read: None,
            write: None,
            pipe: Pipe::default(),
        }
    }

    fn break_with(&mut self, why: StreamError, wake: &mut Wakers) {
        self.broken.get_or_insert(why);
        self.pipe.stalled.clear();
        self.pipe.retry = None;
        self.pipe.stuck_since = None;
        wake.extend(self.read.take());
        wake.extend(self.write.take());
    }
}

/// Wakers to be called once the lock is released.
pub(crate) type Wakers = Vec<Waker>;

/// A bound port.
#[derive(Debug, Default)]
struct Port {
    incarnation: u64,
    /// Whether its listener is open.
    accepts: bool,
    /// Whether its socket for datagrams is open.
    receives: bool,
    dialled: VecDeque<EndId>,
    accept: Option<Waker>,
    datagrams: VecDeque<(Bytes, SocketAddr)>,
    recv: Option<Waker>,
}

/// A host's network stack. It keeps working without a process as long as the host has power.
#[derive(Debug)]
struct Kernel {
    ip: IpAddr,
    has_power: bool,
    /// The incarnation that may use sockets; 0 if no process runs.
    incarnation: u64,
    arrivals: BTreeMap<(Duration, u64), Arrival>,
    ports: BTreeMap<u16, Port>,
    next_port: u16,
}

/// The whole network.
#[derive(Debug)]
pub(crate) struct Net {
    pub(crate) links: Links,
    pub(crate) trace: Trace,
    rng: Rng,
    kernels: Vec<Kernel>,
    by_ip: BTreeMap<IpAddr, HostId>,
    streams: BTreeMap<u64, [StreamEnd; 2]>,
    retries: BTreeSet<(Duration, EndId)>,
    /// Ends with a pending window update that a blocked link prevented.
    pending_updates: BTreeSet<EndId>,
    /// Ends that sent a segment which was delivered but not acknowledged.
    unacknowledged: BTreeSet<EndId>,
    /// When to next check unacknowledged segments and pending window updates.
    next_check: Duration,
    next_stream: u64,
    next_arrival: u64,
}

pub(crate) type SharedNet = Arc<Mutex<Net>>;

/// The address of the host `id`: 10.0.0.1 is the first.
fn ip_of(id: HostId) -> IpAddr {
    let [_, high, middle, low] = (id.0 + 1).to_be_bytes();
    IpAddr::V4(Ipv4Addr::new(10, high, middle, low))
}

impl Net {
    pub(crate) fn new(links: Links, trace: Trace, rng: Rng) -> Self {
        Self {
            links,
            trace,
            rng,
            kernels: Vec::new(),
            by_ip: BTreeMap::new(),
            streams: BTreeMap::new(),
            retries: BTreeSet::new(),
            pending_updates: BTreeSet::new(),
            unacknowledged: BTreeSet::new(),
            next_check: Duration::ZERO,
            next_stream: 1,
            next_arrival: 0,
        }
    }

    /// Adds a host, initially powered off.
    pub(crate) fn add_host(&mut self, name: &str) -> HostId {
        let id = HostId(u32::try_from(self.kernels.len()).expect("fewer hosts than addresses"));
        let ip = ip_of(id);
        self.trace.host(name);
        self.by_ip.insert(ip, id);
        self.kernels.push(Kernel {
            ip,
            has_power: false,
            incarnation: 0,
            arrivals: BTreeMap::new(),
            ports: BTreeMap::new(),
            next_port: 40_000,
        });
        id
    }

    /// The address that the next added host will have.
    pub(crate) fn next_ip(&self) -> IpAddr {
        ip_of(HostId(u32::try_from(self.kernels.len()).expect("fewer hosts than addresses")))
    }

    pub(crate) fn ip(&self, host: HostId) -> IpAddr {
        self.kernels[host.index()].ip
    }

    /// Powers on `host` and lets the incarnation `incarnation` use sockets.
    pub(crate) fn start(&mut self, host: HostId, incarnation: u64) {
        let kernel = &mut self.kernels[host.index()];
        kernel.has_power = true;
        kernel.incarnation = incarnation;
    }

    /// Kills the process on `host`. The kernel closes its ports and streams.
    pub(crate) fn kill(&mut self, host: HostId, now: Duration) {
        let incarnation = std::mem::take(&mut self.kernels[host.index()].incarnation);
        self.kernels[host.index()].ports.clear();
        for end in self.ends_of(host, incarnation) {
            self.close(end, now);
        }
    }

    /// Powers off `host`. Peers are not notified, and packets in flight to it are lost.
    pub(crate) fn power_off(&mut self, host: HostId) {
        let kernel = &mut self.kernels[host.index()];
        kernel.has_power = false;
        let incarnation = std::mem::take(&mut kernel.incarnation);
        kernel.ports.clear();
        kernel.arrivals.clear();
        for end in self.ends_of(host, incarnation) {
            let this = self.end_mut(end).expect("ends_of returns existing ends");
            this.is_closed = true;
            this.pipe = Pipe::default();
            self.remove_if_finished(end);
        }
    }

    fn ends_of(&self, host: HostId, incarnation: u64) -> Vec<EndId> {
        let mut found = Vec::new();
        for (&stream, ends) in &self.streams {
            for (side, end) in ends.iter().enumerate() {
                if end.host == host && end.incarnation == incarnation && !end.is_closed {
                    found.push(EndId { stream, side });
                }
            }
        }
        found
    }

    fn end(&self, id: EndId) -> Option<&StreamEnd> {
        self.streams.get(&id.stream).map(|ends| &ends[id.side])
    }

    fn end_mut(&mut self, id: EndId) -> Option<&mut StreamEnd> {
        self.streams.get_mut(&id.stream).map(|ends| &mut ends[id.side])
    }

    /// Returns the host of `id` and the host of the other end.
    fn link(&self, id: EndId) -> Option<(HostId, HostId)> {
        let ends = self.streams.get(&id.stream)?;
        Some((ends[id.side].host, ends[1 - id.side].host))
    }

    fn note(&mut self, at: Duration, id: EndId, what: Traffic) {
        if let Some((from, to)) = self.link(id) {
            self.trace.traffic(at, from, to, what);
        }
    }

    fn arrive(&mut self, at: Duration, host: HostId, arrival: Arrival) {
        let number = self.next_arrival;
        self.next_arrival += 1;
        let kernel = &mut self.kernels[host.index()];
        if kernel.has_power {
            kernel.arrivals.insert((at, number), arrival);
        }
    }

    fn port(&mut self, host: HostId) -> u16 {
        let kernel = &mut self.kernels[host.index()];
        let port = kernel.next_port;
        kernel.next_port = if port == u16::MAX { 40_000 } else { port + 1 };
        port
    }

    // ---- datagrams ----

    fn send_datagram(
        &mut self,
        now: Duration,
        host: HostId,
        from: SocketAddr,
        to: SocketAddr,
        bytes: &[u8],
    ) {
        let Some(&receiver) = self.by_ip.get(&to.ip()) else { return };
        let size = bytes.len();
        let faults = self.links.faults(host, receiver);
        self.trace.traffic(now, host, receiver, Traffic::DatagramSent(size));
        if faults.datagrams_cut || self.rng.chance(faults.loss) {
            return self.trace.traffic(now, host, receiver, Traffic::DatagramLost(size));
        }
        let bytes = Bytes::copy_from_slice(bytes);
        if faults.duplicate > 0.0 && self.rng.chance(faults.duplicate) {
            self.trace.traffic(now, host, receiver, Traffic::DatagramDuplicated(size));
            let at = now + self.links.delay(&faults, &mut self.rng);
            self.arrive(at, receiver, Arrival::Datagram { from, to, bytes: bytes.clone() });
        }
        let at = now + self.links.delay(&faults, &mut self.rng);
        self.arrive(at, receiver, Arrival::Datagram { from, to, bytes });
    }

    // ---- streams: sending ----

    fn dial(
        &mut self,
        now: Duration,
        host: HostId,
        incarnation: u64,
        to: SocketAddr,
    ) -> Option<EndId> {
        let &receiver = self.by_ip.get(&to.ip())?;
        let stream = self.next_stream;
        self.next_stream += 1;
        let addr = SocketAddr::new(self.ip(host), self.port(host));
        // The accepting end has no owner (incarnation 0) until a listener receives the connection.
        self.streams.insert(
            stream,
            [StreamEnd::new(host, incarnation, addr), StreamEnd::new(receiver, 0, to)],
        );
        let id = EndId { stream, side: 0 };
        self.note(now, id, Traffic::Dialled(stream));
        self.push(now, id, Segment::Syn);
        Some(id)
    }

    /// Sends a segment, or queues it behind segments that await retransmission.
    fn push(&mut self, now: Duration, id: EndId, segment: Segment) {
        let Some(end) = self.end_mut(id) else { return };
        end.pipe.stalled.push_back(segment);
        if end.pipe.stalled.len() == 1 {
            self.transmit(now, id);
        }
    }

    /// Tries to send all queued segments.
    fn transmit(&mut self, now: Duration, id: EndId) {
        let Some((from, to)) = self.link(id) else { return };
        let faults = self.links.faults(from, to);
        let blocked = faults.streams_cut || !self.kernels[to.index()].has_power;
        let lost = blocked || (faults.loss > 0.0 && self.rng.chance(faults.loss));
        if lost {
            return self.stall(now, id);
        }
        let delay = self.links.delay(&faults, &mut self.rng);
        let end = self.end_mut(id).expect("the stream exists: checked by an earlier lookup");
        end.pipe.retry = None;
        end.pipe.stuck_since = None;
        let at = end.pipe.last_arrival.max(now + delay);
        end.pipe.last_arrival = at;
        for segment in std::mem::take(&mut end.pipe.stalled) {
            self.arrive(at, to, Arrival::Segment(id.other(), segment));
        }
        self.remove_if_finished(id);
    }

    fn stall(&mut self, now: Duration, id: EndId) {
        self.note(now, id, Traffic::Stalled(id.stream));
        let end = self.end_mut(id).expect("the stream exists: checked by an earlier lookup");
        let first = match end.pipe.stalled.front() {
            Some(Segment::Syn | Segment::SynAck) => REDIAL_AFTER,
            _ => RETRY_AFTER,
        };
        end.pipe.stuck_since.get_or_insert(now);
        let wait = end.pipe.retry.map_or(first, |(_, wait)| wait);
        let due = now + wait;
        end.pipe.retry = Some((due, wait * 2));
        self.retries.insert((due, id));
    }

    /// Runs the kernel timers: retransmissions, timeouts and pending window updates.
    pub(crate) fn run_timers(&mut self, now: Duration, wake: &mut Wakers) {
        while let Some(&(due, id)) = self.retries.first()
            && due <= now
        {
            self.retries.pop_first();
            let Some(end) = self.end(id) else { continue };
            if end.pipe.retry.is_none_or(|(at, _)| at != due) {
                continue;
            }
            if end.pipe.stuck_since.is_some_and(|since| now - since >= GIVE_UP_AFTER) {
                self.give_up(now, id, wake);
            } else {
                self.transmit(now, id);
            }
        }
        // Real TCP repeats acknowledgements constantly. A periodic check is a sufficient model.
        if now < self.next_check {
            return;
        }
        self.next_check = now + RETRY_AFTER;
        for id in std::mem::take(&mut self.unacknowledged) {
            let Some((from, to)) = self.link(id) else { continue };
            let end = self.end_mut(id).expect("the stream exists: checked by an earlier lookup");
            let Some(since) = end.pipe.stuck_since else { continue };
            if !end.pipe.stalled.is_empty() {
                continue;
            }
            if !self.links.faults(to, from).streams_cut {
                self.end_mut(id)
                    .expect("the stream exists: checked by an earlier lookup")
                    .pipe
                    .stuck_since = None;
            } else if now - since >= GIVE_UP_AFTER {
                self.give_up(now, id, wake);
            } else {
                self.unacknowledged.insert(id);
            }
        }
        for id in std::mem::take(&mut self.pending_updates) {
            self.send_window_update(now, id);
        }
    }

    fn give_up(&mut self, now: Duration, id: EndId, wake: &mut Wakers) {
        self.note(now, id, Traffic::TimedOut(id.stream));
        if let Some(end) = self.end_mut(id) {
            end.break_with(StreamError::TimedOut, wake);
        }
        self.remove_if_finished(id);
    }

    /// Sends a reset to the other end.
    fn reset(&mut self, now: Duration, id: EndId) {
        let Some((from, to)) = self.link(id) else { return };
        let faults = self.links.faults(from, to);
        // A reset is a single packet and is never retransmitted.
        if faults.streams_cut || self.rng.chance(faults.loss) {
            return;
        }
        let at = now + self.links.delay(&faults, &mut self.rng);
        self.arrive(at, to, Arrival::Reset(id.other()));
    }

    /// Closes an end that its owner has dropped.
    fn close(&mut self, id: EndId, now: Duration) {
        let Some(end) = self.end_mut(id) else { return };
        if end.is_closed {
            return;
        }
        end.is_closed = true;
        let is_orderly = end.received.is_empty() && end.is_open;
        let is_peer_notified = end.broken.is_some() || (end.pipe.is_shut && is_orderly);
        (end.read, end.write) = (None, None);
        if !is_peer_notified && is_orderly {
            end.pipe.is_shut = true;
            self.push(now, id, Segment::Fin);
        } else if !is_peer_notified {
            end.received.clear();
            end.pipe.stalled.clear();
            end.pipe.retry = None;
            self.reset(now, id);
        }
        self.remove_if_finished(id);
    }

    /// Removes a stream that both sides are done with.
    fn remove_if_finished(&mut self, id: EndId) {
        let is_finished = |end: &StreamEnd| end.is_closed && end.pipe.stalled.is_empty();
        // The accepting end has no owner until a listener receives the connection.
        let is_unowned = |end: &StreamEnd| end.incarnation == 0;
        let finished = self.streams.get(&id.stream).is_some_and(|ends| {
            ends.iter().all(|end| is_finished(end) || (is_unowned(end) && is_finished(&ends[0])))
        });
        if finished && let Some(ends) = self.streams.remove(&id.stream) {
            // Also remove the stream from the listener's accept queue.
            let host = ends[1].host;
            for port in self.kernels[host.index()].ports.values_mut() {
                port.dialled.retain(|end| end.stream != id.stream);
            }
        }
    }

    fn send_window_update(&mut self, now: Duration, id: EndId) {
        let Some((from, to)) = self.link(id) else { return };
        let faults = self.links.faults(from, to);
        if faults.streams_cut {
            self.pending_updates.insert(id);
            return;
        }
        let at = now + self.links.delay(&faults, &mut self.rng);
        let consumed = std::mem::take(
            &mut self
                .end_mut(id)
                .expect("the stream exists: checked by an earlier lookup")
                .consumed,
        );
        self.arrive(at, to, Arrival::WindowUpdate(id.other(), consumed));
    }

    // ---- arriving ----

    /// Delivers everything that has reached `host` by `now`. Returns the time of the next arrival.
    pub(crate) fn deliver(
        &mut self,
        host: HostId,
        now: Duration,
        wake: &mut Wakers,
    ) -> Option<Duration> {
        loop {
            let arrivals = &mut self.kernels[host.index()].arrivals;
            let (&(at, _), _) = arrivals.first_key_value()?;
            if at > now {
                return Some(at);
            }
            let (_, arrival) = arrivals.pop_first().expect("the queue is not empty: checked above");
            match arrival {
                Arrival::Datagram { from, to, bytes } => {
                    self.on_datagram(now, host, from, to, bytes, wake)
                }
                Arrival::Segment(id, segment) => self.on_segment(now, id, segment, wake),
                Arrival::Reset(id) => self.on_broken(now, id, StreamError::Reset, wake),
                Arrival::Refused(id) => self.on_broken(now, id, StreamError::Refused, wake),
                Arrival::WindowUpdate(id, bytes) => {
                    if let Some(end) = self.end_mut(id) {
                        end.pipe.outstanding = end.pipe.outstanding.saturating_sub(bytes);
                        wake.extend(end.write.take());
                    }
                }
            }
        }
    }

    fn on_datagram(
        &mut self,
        now: Duration,
        host: HostId,
        from: SocketAddr,
        to: SocketAddr,
        bytes: Bytes,
        wake: &mut Wakers,
    ) {
        let sender = self.by_ip[&from.ip()];
        let size = bytes.len();
        let port = self.kernels[host.index()].ports.get_mut(&to.port());
        let what = match port {
            Some(port) if port.receives && port.datagrams.len() < DATAGRAMS_MAX => {
                port.datagrams.push_back((bytes, from));
                wake.extend(port.recv.take());
                Traffic::DatagramArrived(size)
            }
            _ => Traffic::DatagramDropped(size),
        };
        self.trace.traffic(now, sender, host, what);
    }

    fn on_broken(&mut self, now: Duration, id: EndId, why: StreamError, wake: &mut Wakers) {
        let what = match why {
            StreamError::Refused => Traffic::Refused(id.stream),
            StreamError::Reset => Traffic::Reset(id.stream),
            StreamError::TimedOut => Traffic::TimedOut(id.stream),
        };
        self.note(now, id.other(), what);
        if let Some(end) = self.end_mut(id) {
            end.break_with(why, wake);
        }
        self.remove_if_finished(id);
    }

    fn on_segment(&mut self, now: Duration, id: EndId, segment: Segment, wake: &mut Wakers) {
        let Some((here, there)) = self.link(id) else { return };
        // The acknowledgement uses the reverse link, which may be blocked.
        if self.links.faults(here, there).streams_cut {
            let sender = self.end_mut(id.other()).expect("a stream has two ends");
            sender.pipe.stuck_since.get_or_insert(now);
            self.unacknowledged.insert(id.other());
        }
        match segment {
            Segment::Syn => return self.on_dial(now, id, wake),
            Segment::SynAck => self.note(now, id.other(), Traffic::Opened(id.stream)),
            Segment::Bytes(_) => self.note(now, id.other(), Traffic::SegmentArrived(id.stream)),
            Segment::Fin => self.note(now, id.other(), Traffic::Ended(id.stream)),
        }
        let end = self.end_mut(id).expect("the stream exists: checked by an earlier lookup");
        if end.is_closed {
            // A closed end answers every segment except a FIN with a reset.
            if !matches!(segment, Segment::Fin) {
                self.reset(now, id);
            }
            return;
        }
        match segment {
            Segment::Syn => unreachable!("handled above"),
            Segment::SynAck => {
                end.is_open = true;
                wake.extend(end.write.take());
            }
            Segment::Bytes(bytes) => end.received.push_back(bytes),
            Segment::Fin => end.at_end = true,
        }
        wake.extend(end.read.take());
    }

    fn on_dial(&mut self, now: Duration, id: EndId, wake: &mut Wakers) {
        let end = self.end(id).expect("the stream exists: checked by an earlier lookup");
        let (host, port) = (end.host, end.addr.port());
        let (here, there) = self.link(id).expect("the stream exists: checked by an earlier lookup");
        match self.kernels[host.index()].ports.get_mut(&port) {
            Some(port) if port.accepts => {
                port.dialled.push_back(id);
                wake.extend(port.accept.take());
                let incarnation = port.incarnation;
                let end =
                    self.end_mut(id).expect("the stream exists: checked by an earlier lookup");
                end.is_open = true;
                end.incarnation = incarnation;
                self.note(now, id.other(), Traffic::Accepted(id.stream));
                self.push(now, id, Segment::SynAck);
            }
            _ => {
                self.end_mut(id)
                    .expect("the stream exists: checked by an earlier lookup")
                    .is_closed = true;
                let faults = self.links.faults(here, there);
                if !faults.streams_cut && !self.rng.chance(faults.loss) {
                    let at = now + self.links.delay(&faults, &mut self.rng);
                    self.arrive(at, there, Arrival::Refused(id.other()));
                }
            }
        }
    }
}
