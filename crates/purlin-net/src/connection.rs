//! One connection: an outbox and, after the handshake, a socket and a TLS session.
//!
//! The outbox exists before the socket, so that the first message to a peer may open the connection
//! and wait in it. Sending encodes into the outbox under its lock; [`Outbox`] then decides which
//! task writes to the socket. At most one task writes at a time and the reader only needs the
//! session while it decrypts, so the two locks are held for microseconds and never across an await.

use std::{
    collections::VecDeque,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use purlin_core::{Deadline, Instant, NodeId};
use rustls::pki_types::CertificateDer;
use tokio::sync::Notify;

use crate::{
    channel::ChannelId,
    environment::{Environment, nanos},
    error::{Bound, Cause, SendError},
    fault::{Direction, FaultEffects, Lane},
    frame::{CloseReason, Kind, ServiceId},
    handshake::Window,
    idle::{IdleState, exchange::Signal},
    link::ConnectionNumber,
    network::WriteHalf,
    outbox::{AppendError, Bounds, Outbox, Role, SendCounts, Urgency, WriteAction},
    payload::PayloadBuf,
    tls::{Session, WriteStatus},
};

/// The keepalive intervals between two pings on a connection of the overlay that receives frames.
const ROUND_TRIP_INTERVALS: u32 = 5;

/// The payload of the ping that [`Connection::begin_flush`] sends. Every other ping carries its send time.
pub(crate) const FLUSH_PING: u64 = u64::MAX;

/// The owner of a connection, which is notified once when the connection closes.
pub(crate) trait CloseObserver: Send + Sync {
    fn on_closed(self: Arc<Self>, connection: &Arc<Connection>, cause: &Cause);
}

#[derive(Debug)]
pub(crate) struct TlsSocket {
    session: Mutex<Session>,
    socket: WriteHalf,
    number: ConnectionNumber,
}

pub(crate) struct Connection {
    me: Weak<Self>,
    /// The connection's ID, unique on this node.
    pub(crate) id: u64,
    pub(crate) node: NodeId,
    pub(crate) channel: ChannelId,
    pub(crate) index: u8,
    observer: Weak<dyn CloseObserver>,
    env: Arc<Environment>,
    outbox: Mutex<Outbox>,
    wire: OnceLock<TlsSocket>,
    turn_bytes: usize,
    /// Wakes the flusher.
    flush: Notify,
    /// Wakes senders that wait for backlog space or credit, and [`Self::flushed`].
    capacity: Notify,
    /// The number of senders waiting on `capacity`. The writer skips the notification when it is
    /// zero.
    waiting: AtomicU64,
    /// Payload bytes we allow the peer to have outstanding.
    credit_bytes: u64,
    /// Bytes consumed by local services and not yet returned to the peer as credit.
    consumed_bytes: AtomicU64,
    /// Bytes received and not yet returned as credit. Checked against the peer's credit limit.
    outstanding_bytes: AtomicU64,
    pub(crate) received_frames: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    /// When data was last received, in nanoseconds on the monotonic clock.
    last_received_at: AtomicU64,
    pinged_at: AtomicU64,
    delayed: Mutex<VecDeque<DelayedMessage>>,
    /// Set while the reader delivers frames. It does not read the socket then, so the keepalive
    /// must not time out.
    is_delivering: AtomicBool,
    /// Whether the outbox is closed; readable without taking its lock.
    is_closed: AtomicBool,
    /// Whether the peer has answered [`FLUSH_PING`].
    is_flushed: AtomicBool,
    /// Whether `delayed` holds messages. Later messages must not overtake them.
    has_delayed: AtomicBool,
    /// Whether a fault rule has dropped a message of this connection.
    pub(crate) has_gap: AtomicBool,
    pub(crate) idle: Mutex<IdleState>,
    /// Whether a message or a fragment has arrived since the last idle check.
    pub(crate) has_received: AtomicBool,
    /// The calls that arrived on this connection and have no reply yet.
    pub(crate) unanswered_calls: AtomicUsize,
    /// Whether the link no longer uses this connection, which only carries late replies.
    pub(crate) is_released: AtomicBool,
    /// Whether both sides have finished the idle exchange.
    pub(crate) is_finished: AtomicBool,
    pub(crate) is_relayed: AtomicBool,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "connection {} to {} on {:?}", self.id, self.node, self.channel)
    }
}

#[derive(Debug)]
struct DelayedMessage {
    due: Instant,
    service: ServiceId,
    payload: Vec<u8>,
}

/// The result of one call to `write_turn`.
enum WriteResult {
    /// All pending bytes were written.
    Idle,
    /// Bytes remain; the flusher task writes them.
    More,
    /// The socket is full.
    Blocked,
    /// The socket is broken.
    Failed(Cause),
}

impl Connection {
    #[expect(clippy::too_many_arguments, reason = "one constructor, called in one place")]
    pub(crate) fn new(
        id: u64,
        node: NodeId,
        channel: ChannelId,
        index: u8,
        observer: Weak<dyn CloseObserver>,
        env: Arc<Environment>,
        bounds: Bounds,
        turn_bytes: usize,
    ) -> Arc<Self> {
        let now = nanos(env.clock.now());
        Arc::new_cyclic(|me| Self {
            me: Weak::clone(me),
            id,
            node,
            channel,
            index,
            observer,
            env,
            outbox: Mutex::new(Outbox::new(bounds)),
            wire: OnceLock::new(),
            turn_bytes,
            flush: Notify::new(),
            capacity: Notify::new(),
            waiting: AtomicU64::new(0),
            credit_bytes: bounds.credit_bytes,
            consumed_bytes: AtomicU64::new(0),
            outstanding_bytes: AtomicU64::new(0),
            received_frames: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            last_received_at: AtomicU64::new(now),
            pinged_at: AtomicU64::new(now),
            delayed: Mutex::new(VecDeque::new()),
            is_delivering: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            is_flushed: AtomicBool::new(false),
            has_delayed: AtomicBool::new(false),
            has_gap: AtomicBool::new(false),
            idle: Mutex::default(),
            has_received: AtomicBool::new(false),
            unanswered_calls: AtomicUsize::new(0),
            is_released: AtomicBool::new(false),
            is_finished: AtomicBool::new(false),
            is_relayed: AtomicBool::new(false),
        })
    }

    /// Gives the connection its socket; the caller spawns flusher and reader.
    pub(crate) fn attach(
        &self,
        session: Session,
        socket: WriteHalf,
        number: ConnectionNumber,
        theirs: Window,
    ) {
        self.last_received_at.store(nanos(self.env.clock.now()), Ordering::Relaxed);
        let has_more = session.wants_write();
        let wire = TlsSocket { session: Mutex::new(session), socket, number };
        self.wire.set(wire).expect("a connection is attached to a socket only once");
        let step = self.outbox.lock().attach(theirs);
        if step != WriteAction::Done {
            self.flush.notify_one();
        } else if has_more {
            self.push_control(|outbox| outbox.wake_for_session());
        }
    }

    fn push_control(&self, append: impl FnOnce(&mut Outbox) -> WriteAction) {
        let step = append(&mut self.outbox.lock());
        self.perform(step);
    }

    pub(crate) fn number(&self) -> Option<ConnectionNumber> {
        self.wire.get().map(|wire| wire.number)
    }

    /// The certificates that the peer presented; none before the handshake.
    pub(crate) fn peer_chain(&self) -> Vec<CertificateDer<'static>> {
        self.wire.get().map(|wire| wire.session.lock().peer_chain().to_vec()).unwrap_or_default()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.wire.get().is_some() && !self.is_closed()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Appends a message to the outbox, then writes it or schedules the write.
    #[inline]
    pub(crate) fn send(
        &self,
        role: Role,
        service: ServiceId,
        urgency: Urgency,
        write: impl FnOnce(&mut PayloadBuf<'_>),
    ) -> Result<(), SendError> {
        if self.env.faults.is_active() || self.has_delayed.load(Ordering::Relaxed) {
            return self.send_through_faults(role, service, urgency, write);
        }
        self.send_now(role, service, urgency, write)
    }

    #[inline]
    fn send_now(
        &self,
        role: Role,
        service: ServiceId,
        urgency: Urgency,
        write: impl FnOnce(&mut PayloadBuf<'_>),
    ) -> Result<(), SendError> {
        let appended = {
            let mut outbox = self.outbox.lock();
            outbox.check_role(role).and_then(|()| outbox.append(service, urgency, write))
        };
        match appended {
            Ok(step) => {
                self.perform(step);
                Ok(())
            }
            Err(refused) => Err(self.send_error(refused)),
        }
    }

    fn send_error(&self, refused: AppendError) -> SendError {
        match refused {
            AppendError::Full { bound, bytes, max } => SendError::Full { bound, bytes, max },
            AppendError::TooLarge { bytes, max } => SendError::TooLarge { bytes, max },
            AppendError::Encode(text) => SendError::Encode(text),
            AppendError::Closed(cause) => {
                SendError::NotConnected { peer: self.node.clone(), cause }
            }
        }
    }

    /// Waits until `bound` is no longer full, at most until `deadline`.
    pub(crate) async fn wait_for_capacity(
        &self,
        bound: Bound,
        deadline: Deadline,
    ) -> Result<(), SendError> {
        let remaining =
            deadline.remaining(self.env.clock.now()).ok_or(SendError::Deadline { bound })?;
        let capacity = self.capacity.notified();
        tokio::pin!(capacity);
        capacity.as_mut().enable();
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _guard = WaiterGuard(&self.waiting);
        {
            let outbox = self.outbox.lock();
            let has_capacity = match bound {
                Bound::Credit => outbox.credit_left() > 0,
                Bound::Backlog => outbox.has_capacity(),
            };
            if has_capacity || outbox.closed().is_some() {
                return Ok(());
            }
        }
        tokio::time::timeout(remaining, capacity)
            .await
            .map_err(|_elapsed| SendError::Deadline { bound })
    }

    #[inline]
    fn perform(&self, step: WriteAction) {
        match step {
            WriteAction::Done => {}
            WriteAction::Wake => self.flush.notify_one(),
            WriteAction::Write => self.write_inline(),
        }
    }

    fn write_inline(&self) {
        match self.write_turn() {
            WriteResult::Idle => {}
            WriteResult::More | WriteResult::Blocked => self.flush.notify_one(),
            WriteResult::Failed(cause) => self.close(cause, None),
        }
    }

    /// Writes until nothing is pending, the socket is full, or `turn_bytes` have been written. The
    /// caller must be the active writer.
    fn write_turn(&self) -> WriteResult {
        let wire = self.wire.get().expect("there is no writer before the socket");
        let mut session = wire.session.lock();
        let mut socket = wire.socket.writer();
        let mut written = 0;
        loop {
            match session.write_to(&mut socket) {
                Ok(WriteStatus::All) => {}
                Ok(WriteStatus::Blocked) => {
                    self.outbox.lock().block(session.batch_left());
                    self.notify_capacity();
                    return WriteResult::Blocked;
                }
                Err(error) => return WriteResult::Failed(Cause::of_io(&error)),
            }
            let mut outbox = self.outbox.lock();
            if written >= self.turn_bytes && outbox.has_pending() {
                outbox.yield_turn(0);
                drop(outbox);
                self.notify_capacity();
                return WriteResult::More;
            }
            if !outbox.take(&mut session.batch) {
                drop(outbox);
                if written > 0 {
                    self.notify_capacity();
                }
                return WriteResult::Idle;
            }
            written += session.batch.len();
        }
    }

    #[inline]
    fn notify_capacity(&self) {
        if self.waiting.load(Ordering::Relaxed) > 0 {
            self.capacity.notify_waiters();
        }
    }

    /// The flusher task: writes the bytes that senders did not write from their own tasks. Ends
    /// when the connection closes.
    pub(crate) async fn flush_loop(self: Arc<Self>) {
        loop {
            self.flush.notified().await;
            // Let all runnable tasks append first, so that one write covers all their messages.
            tokio::task::yield_now().await;
            if self.is_closed() {
                return;
            }
            if !self.outbox.lock().begin_turn() {
                continue;
            }
            loop {
                match self.write_turn() {
                    WriteResult::Idle => break,
                    WriteResult::More => tokio::task::yield_now().await,
                    WriteResult::Blocked => {
                        let wire = self.wire.get().expect("there is no writer before the socket");
                        tokio::select! {
                            // Here a `flush` notification only means that the connection may have
                            // closed.
                            biased;
                            ready = wire.socket.writable() => if let Err(error) = ready {
                                return self.close(Cause::of_io(&error), None);
                            },
                            () = self.flush.notified() => {}
                        }
                    }
                    WriteResult::Failed(cause) => return self.close(cause, None),
                }
                if self.is_closed() {
                    return;
                }
                if !self.outbox.lock().begin_turn() {
                    break;
                }
            }
        }
    }

    /// Decrypts received records into `plain`. Returns `true` if the peer closed the TLS stream.
    pub(crate) fn decrypt(&self, records: &[u8], plain: &mut Vec<u8>) -> Result<bool, Cause> {
        let wire = self.wire.get().expect("there is no reader before the socket");
        let mut session = wire.session.lock();
        let end = session.receive(records, plain);
        let has_output = session.wants_control_write();
        drop(session);
        if has_output {
            // TLS has a key update or an alert to send; the writer sends it.
            self.push_control(Outbox::wake_for_session);
        }
        end.map_err(|error| Cause::Tls(error.to_string()))
    }

    pub(crate) fn cork(&self) {
        self.outbox.lock().cork();
        self.is_delivering.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.outbox.lock().has_pending()
    }

    pub(crate) fn uncork(&self, messages: usize) {
        if self.is_delivering.swap(false, Ordering::Relaxed) && !self.env.faults.is_active() {
            self.record_received();
        }
        let step = self.outbox.lock().uncork(messages);
        self.perform(step);
    }

    /// Records that data arrived now. The keepalive timeout counts from this time.
    pub(crate) fn record_received(&self) {
        self.last_received_at.store(nanos(self.env.clock.now()), Ordering::Relaxed);
    }

    /// Counts a received message against the peer's credit. Returns `false` if the peer exceeds its
    /// credit by more than the one message that is allowed.
    pub(crate) fn on_received(&self, bytes: u64, payload_bytes_max: u64) -> bool {
        let outstanding = self.outstanding_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        outstanding <= self.credit_bytes.saturating_add(payload_bytes_max)
    }

    /// Returns `bytes` of credit to the peer. Sends a credit frame only once half the credit window
    /// has accumulated.
    pub(crate) fn return_credit(&self, bytes: u64) {
        let portion = (self.credit_bytes / 2).max(1);
        let consumed = self.consumed_bytes.fetch_add(bytes, Ordering::AcqRel) + bytes;
        if consumed < portion {
            return;
        }
        let all = self.consumed_bytes.swap(0, Ordering::AcqRel);
        if all == 0 {
            return;
        }
        self.outstanding_bytes.fetch_sub(all, Ordering::Relaxed);
        self.push_control(|outbox| {
            outbox.append_control(Kind::Credit, ServiceId(0), &all.to_le_bytes(), Urgency::Batch)
        });
    }

    /// Applies `bytes` of credit returned by the peer. Returns `false` if that is more than was
    /// outstanding.
    pub(crate) fn on_credit(&self, bytes: u64) -> bool {
        let fits = self.outbox.lock().return_credit(bytes);
        self.notify_capacity();
        fits
    }

    pub(crate) fn send_control(&self, kind: Kind, service: ServiceId, payload: &[u8]) {
        if self.is_control_frame_dropped() {
            return;
        }
        self.push_control(|outbox| outbox.append_control(kind, service, payload, Urgency::Batch));
    }

    pub(crate) fn send_signal(&self, signal: Signal) {
        // A fault rule drops only proposals: the exchange repeats no other signal.
        if signal != Signal::Propose || !self.is_control_frame_dropped() {
            self.push_control(|outbox| outbox.append_signal(signal));
        }
    }

    /// Whether a service withholds credit, or a fault rule delays a message.
    pub(crate) fn has_unfinished_work(&self) -> bool {
        self.outstanding_bytes.load(Ordering::Relaxed) > self.consumed_bytes.load(Ordering::Relaxed)
            || self.has_delayed.load(Ordering::Relaxed)
    }

    /// Whether a fault rule drops an outgoing control frame, such as a ping.
    fn is_control_frame_dropped(&self) -> bool {
        let (faults, lane) = (&self.env.faults, Lane::Channel(self.channel));
        faults.is_active() && faults.effects(&self.node.name, lane, Direction::Outgoing).lost
    }

    /// Runs one keepalive check. Sends a ping every `interval`, and closes the connection if
    /// nothing was received for `silent_after`.
    pub(crate) fn keep_alive(&self, now: Instant, interval: Duration, silent_after: Duration) {
        if !self.is_open() {
            return;
        }
        let idle_for = since(now, &self.last_received_at);
        if idle_for >= silent_after && !self.is_delivering.load(Ordering::Relaxed) {
            self.env.counters.silent(1);
            self.close(Cause::Silent, None);
            return;
        }
        // On the overlay, a frame from the peer replaces a ping, except to measure the round trip.
        let is_active = idle_for < interval && self.env.idle_after().is_some();
        if since(now, &self.pinged_at)
            >= interval * if is_active { ROUND_TRIP_INTERVALS } else { 1 }
        {
            self.pinged_at.store(nanos(now), Ordering::Relaxed);
            if self.is_control_frame_dropped() {
                return;
            }
            self.push_control(|outbox| {
                let sent_at = nanos(now).to_le_bytes();
                outbox.append_control(Kind::Ping, ServiceId(0), &sent_at, Urgency::Now)
            });
        }
    }

    /// Sends a ping, which the peer answers after it has read all earlier messages.
    pub(crate) fn begin_flush(&self) {
        self.is_flushed.store(false, Ordering::SeqCst);
        self.send_control(Kind::Ping, ServiceId(0), &FLUSH_PING.to_le_bytes());
    }

    /// Waits until the peer has answered [`Self::begin_flush`], or the connection has closed.
    pub(crate) async fn flushed(&self) {
        loop {
            let changed = self.capacity.notified();
            if self.is_flushed.load(Ordering::SeqCst) || self.is_closed() {
                return;
            }
            changed.await;
        }
    }

    /// Handles the peer's answer to [`FLUSH_PING`].
    pub(crate) fn on_flushed(&self) {
        self.is_flushed.store(true, Ordering::SeqCst);
        self.capacity.notify_waiters();
    }

    /// Closes the connection and notifies the services and the `Peer`. Unwritten bytes are dropped
    /// and counted. Only the first cause is kept. A `reason` is sent to the peer as the reason.
    pub(crate) fn close(&self, cause: Cause, reason: Option<CloseReason>) {
        let cause = if self.is_finished.load(Ordering::Acquire) { Cause::Idle } else { cause };
        if let (Some(reason), Some(wire)) = (reason, self.wire.get()) {
            self.send_goodbye(wire, reason);
        }
        let (lost, first) = {
            let mut outbox = self.outbox.lock();
            self.is_closed.store(true, Ordering::Release);
            outbox.close(cause.clone())
        };
        if !first {
            return;
        }
        match cause {
            Cause::Idle => self.env.counters.idle_closes(1),
            _ => self.env.counters.bytes_lost(lost as u64),
        }
        self.flush.notify_one();
        self.capacity.notify_waiters();
        self.delayed.lock().clear();
        if let Some(wire) = self.wire.get() {
            let how = match reason {
                // The peer closes after reading the goodbye frame. A full shutdown here could reset
                // the connection before that.
                Some(_) => std::net::Shutdown::Write,
                None => std::net::Shutdown::Both,
            };
            // Ignore errors: the socket may already be closed.
            drop(wire.socket.shutdown(how));
            if reason.is_some() {
                self.linger();
            }
        }
        if let (Some(observer), Some(me)) = (self.observer.upgrade(), self.me.upgrade()) {
            observer.on_closed(&me, &cause);
        }
    }

    /// Shuts the socket down after one second, in case the peer ignores the goodbye frame.
    fn linger(&self) {
        let (Some(me), Ok(runtime)) = (self.me.upgrade(), tokio::runtime::Handle::try_current())
        else {
            return;
        };
        runtime.spawn(async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if let Some(wire) = me.wire.get() {
                drop(wire.socket.shutdown(std::net::Shutdown::Both));
            }
        });
    }

    fn send_goodbye(&self, wire: &TlsSocket, reason: CloseReason) {
        let mut frame = Vec::new();
        crate::frame::append(&mut frame, Kind::Goodbye, ServiceId(0), 0, &[reason as u8]);
        // Best effort, queued after the writer's current batch. A peer that does not receive the
        // frame sees a reset.
        let Some(mut session) = wire.session.try_lock_for(Duration::from_millis(5)) else {
            return;
        };
        session.push(&frame);
        let mut socket = wire.socket.writer();
        if matches!(session.write_to(&mut socket), Ok(WriteStatus::All)) {
            session.push_close_notify();
            drop(session.write_to(&mut socket));
        }
    }

    fn send_through_faults(
        &self,
        role: Role,
        service: ServiceId,
        urgency: Urgency,
        write: impl FnOnce(&mut PayloadBuf<'_>),
    ) -> Result<(), SendError> {
        self.outbox.lock().check_role(role).map_err(|refused| self.send_error(refused))?;
        let lane = Lane::Channel(self.channel);
        let effects = self.env.faults.effects(&self.node.name, lane, Direction::Outgoing);
        if effects.lost {
            self.has_gap.store(true, Ordering::Relaxed);
            self.env.counters.faults_lost(1);
            return Ok(());
        }
        let delayed = self.delayed.lock();
        if effects.delay.is_zero() && !effects.duplicated && delayed.is_empty() {
            drop(delayed);
            return self.send_now(role, service, urgency, write);
        }
        let mut payload = Vec::new();
        let mut buffer = PayloadBuf::new(&mut payload);
        write(&mut buffer);
        if let Some(text) = buffer.take_failure() {
            return Err(SendError::Encode(text));
        }
        self.delay(delayed, service, payload, effects)
    }

    /// Queues a message that a fault delays or duplicates. It is not generic, so that the crates
    /// that send do not each compile it and its task.
    fn delay(
        &self,
        mut delayed: MutexGuard<'_, VecDeque<DelayedMessage>>,
        service: ServiceId,
        payload: Vec<u8>,
        effects: FaultEffects,
    ) -> Result<(), SendError> {
        let held: usize = delayed.iter().map(|message| message.payload.len()).sum();
        let max = self.outbox.lock().backlog_bytes_max();
        if held + payload.len() > max {
            return Err(SendError::Full { bound: Bound::Backlog, bytes: held, max });
        }
        let now = self.env.clock.now();
        // Preserve order: a message is never due before an earlier delayed message.
        let due = delayed.back().map_or(now, |last| last.due.max(now)).max(now + effects.delay);
        let was_empty = delayed.is_empty();
        self.has_delayed.store(true, Ordering::Relaxed);
        if effects.duplicated {
            delayed.push_back(DelayedMessage { due, service, payload: payload.clone() });
        }
        delayed.push_back(DelayedMessage { due, service, payload });
        drop(delayed);
        if was_empty && let Some(me) = self.me.upgrade() {
            tokio::spawn(me.delay_loop());
        }
        Ok(())
    }

    /// Releases delayed messages when they are due; ends when none is left.
    pub(crate) async fn delay_loop(self: Arc<Self>) {
        loop {
            let now = self.env.clock.now();
            let wait = {
                let mut delayed = self.delayed.lock();
                while let Some(message) = delayed.front()
                    && message.due <= now
                {
                    let message =
                        delayed.pop_front().expect("the loop checked that the queue is not empty");
                    // Drop the message if the outbox is full, as a congested network would.
                    if self
                        .send_now(Role::Reply, message.service, Urgency::Batch, |p| {
                            p.put(&message.payload)
                        })
                        .is_err()
                    {
                        self.has_gap.store(true, Ordering::Relaxed);
                        self.env.counters.faults_lost(1);
                    }
                }
                self.has_delayed.store(!delayed.is_empty(), Ordering::Relaxed);
                delayed.front().map(|message| message.due - now)
            };
            match wait {
                Some(wait) => tokio::time::sleep(wait).await,
                None => return,
            }
        }
    }

    pub(crate) fn sent(&self) -> SendCounts {
        self.outbox.lock().sent()
    }

    pub(crate) fn backlog_and_credit(&self) -> (u64, u64) {
        let outbox = self.outbox.lock();
        (outbox.backlog_bytes() as u64, outbox.credit_left())
    }

    pub(crate) fn env(&self) -> &Arc<Environment> {
        &self.env
    }
}

struct WaiterGuard<'a>(&'a AtomicU64);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn since(now: Instant, then: &AtomicU64) -> Duration {
    Duration::from_nanos(nanos(now).saturating_sub(then.load(Ordering::Relaxed)))
}
