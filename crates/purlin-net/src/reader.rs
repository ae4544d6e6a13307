//! The reader: one task per connection that decodes frames and delivers them to services.
//!
//! One read may contain hundreds of frames. They are decrypted together and delivered inline, in
//! order. The connection is corked meanwhile, so that all replies to a batch go out in one write.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use arc_swap::ArcSwap;

use crate::{
    connection::{Connection, FLUSH_PING},
    environment::nanos,
    error::Cause,
    fault::{Direction, Lane},
    frame::{CloseReason, ErrorCode, ErrorReport, Frame, Kind, ServiceId},
    idle::{
        self,
        exchange::{Input, Signal},
    },
    network::ReadHalf,
    outbox::Role,
    peer::Peer,
    policy::Action,
    reassembly::Reassembly,
    return_path::ReturnPath,
    service::{Incoming, Services},
};

const READ_BYTES_MIN: usize = 16 << 10;
/// Enough for a socket buffer; larger reads gain nothing (measured).
const READ_BYTES_MAX: usize = 256 << 10;

/// With this much waiting to be written, pings and refused frames are not answered any more.
const CONTROL_BACKLOG_BYTES_MAX: u64 = 64 << 10;

pub(crate) struct Reader {
    pub(crate) connection: Arc<Connection>,
    pub(crate) peer: Peer,
    pub(crate) services: Arc<ArcSwap<Services>>,
    pub(crate) half: ReadHalf,
    /// Decrypted bytes that are not yet decoded.
    pub(crate) plain: Vec<u8>,
    pub(crate) frame_bytes_max: u32,
    pub(crate) payload_bytes_max: usize,
}

/// How a batch of frames ended.
enum Batch {
    /// This many frames were processed.
    Delivered(usize),
    /// The connection must be closed.
    Broken(Cause, Option<CloseReason>),
    /// This side has closed the connection.
    Closed,
}

/// State that lives as long as the connection.
struct ReaderState {
    path: ReturnPath,
    reassembly: Reassembly,
    /// A bit set of the services that received a message in this batch.
    touched: [u64; 4],
}

impl Reader {
    pub(crate) async fn run(mut self) {
        let mut state = ReaderState {
            path: ReturnPath(Arc::clone(&self.connection), Role::Reply),
            reassembly: Reassembly::new(self.payload_bytes_max),
            touched: [0; 4],
        };
        let mut records = vec![0; READ_BYTES_MIN];
        let mut at_end = false;
        loop {
            match self.deliver(&mut state) {
                Batch::Delivered(count) => self.finish_batch(&mut state, count).await,
                Batch::Broken(cause, reason) => {
                    self.end_batch(&mut state);
                    return self.connection.close(cause, reason);
                }
                Batch::Closed => {
                    self.end_batch(&mut state);
                    return self.discard(&mut records).await;
                }
            }
            if at_end {
                return self.connection.close(Cause::Reset, None);
            }
            let bytes = match self.half.read(&mut records).await {
                Ok(0) => return self.connection.close(Cause::Reset, None),
                Ok(bytes) => bytes,
                Err(error) => return self.connection.close(Cause::of_io(&error), None),
            };
            if !self.connection.env().faults.is_active() {
                self.connection.record_received();
            }
            match self.connection.decrypt(&records[..bytes], &mut self.plain) {
                Ok(end) => at_end = end,
                Err(cause) => return self.connection.close(cause, None),
            }
            if bytes == records.len() && bytes < READ_BYTES_MAX {
                records.resize(bytes * 2, 0);
            }
            if self.connection.env().faults.is_active() {
                self.apply_fault_delay().await;
            }
        }
    }

    /// Reads and discards the peer's remaining data. Closing with unread data would send a reset,
    /// which could make the peer lose our goodbye frame.
    async fn discard(&mut self, records: &mut [u8]) {
        while matches!(self.half.read(records).await, Ok(bytes) if bytes > 0) {}
    }

    async fn apply_fault_delay(&self) {
        let lane = Lane::Channel(self.connection.channel);
        let faults = &self.connection.env().faults;
        let effects = faults.effects(self.peer.name(), lane, Direction::Incoming);
        if !effects.delay.is_zero() {
            tokio::time::sleep(effects.delay).await;
        }
    }

    async fn finish_batch(&self, state: &mut ReaderState, count: usize) {
        if count == 0 {
            return;
        }
        self.end_batch(state);
        if count > 1 && !self.connection.has_pending() {
            // Tasks woken by this batch will probably send. Yield so that they share one write.
            tokio::task::yield_now().await;
        }
        self.connection.uncork(count);
    }

    /// Calls `on_batch_end` on each service that received a message in this batch.
    fn end_batch(&self, state: &mut ReaderState) {
        let services = self.services.load_full();
        for word in 0..state.touched.len() {
            let mut bits = std::mem::take(&mut state.touched[word]);
            while bits != 0 {
                let bit = bits.trailing_zeros();
                bits &= bits - 1;
                let id = word * 64 + usize::try_from(bit).expect("a bit index is below 64");
                if let Some(service) = &services[id] {
                    service.on_batch_end(&self.peer);
                }
            }
        }
    }

    /// Delivers all complete frames. Stops once this side closes the connection, because services
    /// have been notified of the close and a newer connection may have delivered later messages.
    fn deliver(&mut self, state: &mut ReaderState) -> Batch {
        let plain = std::mem::take(&mut self.plain);
        let (mut at, mut count, mut consumed) = (0, 0_usize, 0_u64);
        let mut received_bytes = 0_u64;
        let services = self.services.load_full();
        let outcome = loop {
            if self.connection.is_closed() {
                break Batch::Closed;
            }
            let (frame, used) = match Frame::decode(&plain[at..], self.frame_bytes_max) {
                Ok(Some(found)) => found,
                Ok(None) => break Batch::Delivered(count),
                Err(error) => {
                    self.connection.env().counters.frames_malformed(1);
                    tracing::warn!(peer = %self.peer.node(), %error, "malformed frame");
                    let cause = Cause::Malformed(error.to_string());
                    break Batch::Broken(cause, Some(CloseReason::Malformed));
                }
            };
            if count == 0 {
                self.connection.cork();
            }
            at += used;
            count += 1;
            if self.connection.env().faults.is_active() {
                if self.is_lost(&frame, &mut consumed) {
                    continue;
                }
                // With fault rules active, only frames that are not dropped reset the keepalive
                // timer.
                self.connection.record_received();
            }
            match self.on_frame(state, &services, frame) {
                Ok((received, returned)) => {
                    consumed += returned;
                    received_bytes += received;
                }
                Err((cause, reason)) => break Batch::Broken(cause, reason),
            }
        };
        if count > 0 {
            let c = &self.connection;
            c.received_frames.fetch_add(count as u64, std::sync::atomic::Ordering::Relaxed);
            c.received_bytes.fetch_add(received_bytes, std::sync::atomic::Ordering::Relaxed);
        }
        if consumed > 0 {
            self.connection.return_credit(consumed);
        }
        self.plain = plain;
        self.plain.drain(..at);
        if self.plain.is_empty() && self.plain.capacity() > 4 * READ_BYTES_MAX {
            self.plain = Vec::new();
        }
        outcome
    }

    /// Handles one frame. Returns the payload bytes received and how many of them are consumed.
    fn on_frame(
        &self,
        state: &mut ReaderState,
        services: &Services,
        frame: Frame<'_>,
    ) -> Result<(u64, u64), (Cause, Option<CloseReason>)> {
        let malformed = |text: String| {
            self.connection.env().counters.frames_malformed(1);
            tracing::warn!(peer = %self.peer.node(), error = text, "malformed frame");
            (Cause::Malformed(text), Some(CloseReason::Malformed))
        };
        let violation = |text: String| {
            self.connection.env().counters.violations(1);
            tracing::warn!(peer = %self.peer.node(), error = text, "protocol violation");
            (Cause::Malformed(text), Some(CloseReason::Violation))
        };
        let number = || frame.number().map_err(|error| malformed(error.to_string()));
        let mut traffic = (0, 0);
        if matches!(frame.header.kind, Kind::Data | Kind::Fragment) {
            self.connection.has_received.store(true, std::sync::atomic::Ordering::Relaxed);
        }
        match frame.header.kind {
            Kind::Data => {
                let bytes = frame.payload.len() as u64;
                if !self.connection.on_received(bytes, self.payload_bytes_max as u64) {
                    return Err(violation("credit exceeded".to_owned()));
                }
                let kept = self.deliver_to_service(
                    state,
                    services,
                    frame.header.service,
                    frame.payload,
                    None,
                );
                traffic = (bytes, if kept { 0 } else { bytes });
            }
            Kind::Fragment => {
                let whole = state.reassembly.push(frame.header, frame.payload);
                if let Some(whole) = whole.map_err(|error| violation(error.to_string()))? {
                    let bytes = whole.len() as u64;
                    if !self.connection.on_received(bytes, self.payload_bytes_max as u64) {
                        return Err(violation("credit exceeded".to_owned()));
                    }
                    let service = frame.header.service;
                    let kept =
                        self.deliver_to_service(state, services, service, &whole, Some(&whole));
                    traffic = (bytes, if kept { 0 } else { bytes });
                }
            }
            Kind::Credit => {
                if !self.connection.on_credit(number()?) {
                    return Err(violation("more credit returned than was used".to_owned()));
                }
                if let Some(signal) = Signal::from_flags(frame.header.flags) {
                    idle::check(
                        &self.peer,
                        &self.connection,
                        services,
                        Some(Input::Received(signal)),
                    );
                }
            }
            // Skip the pong, so that a peer that pings but never reads cannot grow the backlog
            // without bound.
            Kind::Ping if self.connection.backlog_and_credit().0 >= CONTROL_BACKLOG_BYTES_MAX => {}
            Kind::Ping => self.connection.send_control(Kind::Pong, ServiceId(0), frame.payload),
            Kind::Pong if number()? == FLUSH_PING => self.connection.on_flushed(),
            Kind::Pong => {
                let now = nanos(self.connection.env().clock.now());
                if let Some(nanos) = now.checked_sub(number()?) {
                    self.peer.on_round_trip(std::time::Duration::from_nanos(nanos));
                }
            }
            Kind::Error => {
                self.connection.env().counters.errors_received(1);
                let report = ErrorReport::decode(frame.payload)
                    .map_err(|error| malformed(error.to_string()))?;
                if let Some(service) = &services[usize::from(frame.header.service.0)] {
                    service.on_refused(&state.path, report);
                }
            }
            Kind::Goodbye => {
                let cause = match CloseReason::from_wire(frame.payload.first().copied()) {
                    CloseReason::Closing => Cause::Closed,
                    CloseReason::Replaced => Cause::Replaced,
                    CloseReason::Malformed => Cause::Malformed(
                        "the peer reported a malformed frame from this node".to_owned(),
                    ),
                    CloseReason::Violation => Cause::Malformed(
                        "the peer reported a protocol violation by this node".to_owned(),
                    ),
                };
                return Err((cause, None));
            }
        }
        Ok(traffic)
    }

    /// Delivers a message to its service. Returns whether the service took the message's credit.
    fn deliver_to_service(
        &self,
        state: &mut ReaderState,
        services: &Services,
        id: ServiceId,
        payload: &[u8],
        whole: Option<&bytes::Bytes>,
    ) -> bool {
        let env = self.connection.env();
        let Some(service) = &services[usize::from(id.0)] else {
            env.counters.unknown_service(1);
            self.refuse(id, ErrorCode::UnknownService, payload);
            return false;
        };
        if env.trust.authorizer.check(self.peer.name(), Action::Send(id)).is_err() {
            self.refuse(id, ErrorCode::Other, payload);
            return false;
        }
        state.touched[usize::from(id.0) / 64] |= 1 << (id.0 % 64);
        let mut credit_taken = false;
        let incoming = Incoming {
            peer: &self.peer,
            path: &state.path,
            payload,
            whole,
            credit_taken: &mut credit_taken,
        };
        let handled = catch_unwind(AssertUnwindSafe(|| service.on_frame(incoming)));
        if handled.is_err() {
            self.connection.env().counters.service_panics(1);
            tracing::error!(service = id.0, "a service panicked on a frame");
        }
        credit_taken
    }

    /// Notifies the sender that its message was not delivered.
    #[cold]
    fn refuse(&self, id: ServiceId, code: ErrorCode, payload: &[u8]) {
        // Bound the error frames queued for a peer that keeps sending.
        if self.connection.backlog_and_credit().0 < CONTROL_BACKLOG_BYTES_MAX {
            self.connection.send_control(Kind::Error, id, &ErrorReport::encode(code, payload));
        }
    }

    fn is_lost(&self, frame: &Frame<'_>, consumed: &mut u64) -> bool {
        let faults = &self.connection.env().faults;
        // Never drop credit frames: that would stall the connection instead of simulating loss.
        let can_be_lost = match frame.header.kind {
            Kind::Data | Kind::Ping | Kind::Pong => true,
            Kind::Fragment | Kind::Credit | Kind::Error | Kind::Goodbye => false,
        };
        let lane = Lane::Channel(self.connection.channel);
        if !can_be_lost || !faults.effects(self.peer.name(), lane, Direction::Incoming).lost {
            return false;
        }
        self.connection.env().counters.faults_lost(1);
        if frame.header.kind == Kind::Data {
            self.connection.has_gap.store(true, std::sync::atomic::Ordering::Relaxed);
            let bytes = frame.payload.len() as u64;
            let _fits = self.connection.on_received(bytes, self.payload_bytes_max as u64);
            *consumed += bytes;
        }
        true
    }
}
