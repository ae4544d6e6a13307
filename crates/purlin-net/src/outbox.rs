//! A connection's send buffer and the choice of the task that writes it. No I/O.
//!
//! A message is encoded directly into the pending buffer. Waking a task for every message costs
//! more than the message itself, and a system call per message costs even more. So only a sender of
//! an urgent message writes immediately, if no other task is writing. Other messages accumulate
//! until the buffer is large enough for a system call, the reader finishes its batch, or the
//! flusher task runs. [`Outbox`] makes these decisions and the connection performs the I/O.

use crate::{
    error::{Bound, Cause},
    frame::{self, FLAG_FIRST, FLAG_LAST, HEADER_BYTES, Header, Kind, ServiceId},
    handshake::{FRAME_BYTES_LEAST, Window},
    idle::exchange::Signal,
    payload::PayloadBuf,
};

/// With this many bytes pending, the sender writes immediately even if its message is not urgent.
/// Four full TLS records: about the size at which system call overhead is negligible (measured).
const WRITE_NOW_BYTES: usize = 64 << 10;

/// Buffers above this size are freed after a burst.
const KEEP_BYTES: usize = 1 << 20;

/// Whether a message is written immediately, because a caller is waiting, or batched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// Write at once if the connection is idle.
    Now,
    /// Batch with other messages; written within one round of the task scheduler.
    Batch,
}

/// Whether a message must use one specific connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The message could also use the peer's next connection.
    New,
    /// The message refers to an earlier message of this connection.
    Reply,
}

/// The write state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Writer {
    /// There is no socket yet.
    Detached,
    /// No task is writing or scheduled to write.
    Idle,
    /// The flusher was woken and will write.
    Scheduled,
    /// A task holds the session and is writing.
    Active,
    /// The socket is full; the flusher waits for it.
    Blocked,
}

/// What the sender has to do after an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteAction {
    /// Nothing: another task will write the message.
    Done,
    /// Wake the flusher.
    Wake,
    /// Write now; the sender has become the active writer.
    Write,
}

/// The outbox refused an append; nothing was added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AppendError {
    Full { bound: Bound, bytes: usize, max: usize },
    TooLarge { bytes: usize, max: usize },
    Encode(String),
    Closed(Cause),
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    pub(crate) backlog_bytes_max: usize,
    pub(crate) payload_bytes_max: usize,
    pub(crate) frame_bytes_max: usize,
    pub(crate) credit_bytes: u64,
}

/// Counts since the connection was made.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SendCounts {
    pub(crate) frames: u64,
    pub(crate) bytes: u64,
    pub(crate) full: u64,
}

#[derive(Debug)]
pub(crate) struct Outbox {
    pending: Vec<u8>,
    /// Bytes handed to the writer and not yet on the socket.
    writing_bytes: usize,
    /// The backlog when the latest message was refused for its size. A retry needs a smaller one.
    refused_at_bytes: Option<usize>,
    bounds: Bounds,
    /// Payload bytes sent for which the receiver has not yet returned credit.
    unconsumed_bytes: u64,
    writer: Writer,
    corked: bool,
    /// The last received batch held several messages. Several senders are probably active, so even
    /// urgent messages are batched.
    is_busy: bool,
    /// The last signal of the idle exchange that was appended.
    signal: Option<Signal>,
    closed: Option<Cause>,
    sent: SendCounts,
}

impl Outbox {
    pub(crate) fn new(bounds: Bounds) -> Self {
        Self {
            pending: Vec::new(),
            writing_bytes: 0,
            refused_at_bytes: None,
            bounds,
            unconsumed_bytes: 0,
            writer: Writer::Detached,
            corked: false,
            is_busy: false,
            signal: None,
            closed: None,
            sent: SendCounts::default(),
        }
    }

    /// Appends one message for a service.
    #[inline]
    pub(crate) fn append(
        &mut self,
        service: ServiceId,
        urgency: Urgency,
        write: impl FnOnce(&mut PayloadBuf<'_>),
    ) -> Result<WriteAction, AppendError> {
        self.check_capacity()?;
        let start = self.pending.len();
        // If `write` panics, it must not leave a partial message in the buffer.
        let mut rollback = Rollback { buffer: &mut self.pending, start, armed: true };
        rollback.buffer.extend_from_slice(&[0; HEADER_BYTES]);
        let mut payload = PayloadBuf::new(rollback.buffer);
        write(&mut payload);
        let (bytes, failure) = (payload.len(), payload.take_failure());
        rollback.armed = false;
        drop(rollback);
        if let Some(text) = failure {
            self.pending.truncate(start);
            return Err(AppendError::Encode(text));
        }
        if bytes > self.bounds.payload_bytes_max {
            self.pending.truncate(start);
            return Err(AppendError::TooLarge { bytes, max: self.bounds.payload_bytes_max });
        }
        if self.backlog_bytes() > self.bounds.backlog_bytes_max {
            self.pending.truncate(start);
            self.sent.full += 1;
            self.refused_at_bytes = Some(self.backlog_bytes());
            return Err(self.full(Bound::Backlog));
        }
        self.refused_at_bytes = None;
        self.finish(start, service, bytes);
        self.unconsumed_bytes += bytes as u64;
        self.sent.frames += 1;
        self.sent.bytes += bytes as u64;
        Ok(self.after_append(urgency))
    }

    #[inline]
    fn check_capacity(&mut self) -> Result<(), AppendError> {
        if let Some(cause) = &self.closed {
            return Err(AppendError::Closed(cause.clone()));
        }
        // One message may exceed the credit. Otherwise a message larger than the credit window
        // could never be sent.
        let bound = if self.unconsumed_bytes >= self.bounds.credit_bytes {
            Bound::Credit
        } else if self.backlog_bytes() >= self.bounds.backlog_bytes_max {
            Bound::Backlog
        } else {
            return Ok(());
        };
        self.sent.full += 1;
        Err(self.full(bound))
    }

    fn full(&self, bound: Bound) -> AppendError {
        let (bytes, max) = match bound {
            Bound::Backlog => (self.backlog_bytes(), self.bounds.backlog_bytes_max),
            Bound::Credit => (
                usize::try_from(self.unconsumed_bytes).unwrap_or(usize::MAX),
                usize::try_from(self.bounds.credit_bytes).unwrap_or(usize::MAX),
            ),
        };
        AppendError::Full { bound, bytes, max }
    }

    /// Fills in the header, or cuts a large message into fragments.
    fn finish(&mut self, start: usize, service: ServiceId, bytes: usize) {
        // Until the peer announces its limits, use the frame size that every peer must accept.
        let frame_bytes_max = match self.writer {
            Writer::Detached => FRAME_BYTES_LEAST as usize,
            Writer::Idle | Writer::Scheduled | Writer::Active | Writer::Blocked => {
                self.bounds.frame_bytes_max
            }
        };
        if bytes <= frame_bytes_max {
            let payload_bytes = u32::try_from(bytes).expect("at most frame_bytes_max, a u32");
            let header = Header { kind: Kind::Data, service, flags: 0, payload_bytes };
            self.pending[start..start + HEADER_BYTES].copy_from_slice(&header.to_bytes());
            return;
        }
        self.fragment(start, service, bytes, frame_bytes_max);
    }

    /// Cuts the last message into fragments. It moves them in place, last first, because a second buffer would
    /// cost more than the copy.
    fn fragment(&mut self, start: usize, service: ServiceId, bytes: usize, frame_bytes_max: usize) {
        // The payload of the first fragment begins with the total length.
        let total = u32::try_from(bytes).expect("at most payload_bytes_max, checked at bind");
        let (total, message) = (total.to_le_bytes(), start + HEADER_BYTES);
        let all_bytes = total.len() + bytes;
        let count = all_bytes.div_ceil(frame_bytes_max);
        self.pending.resize(start + count * HEADER_BYTES + all_bytes, 0);
        for index in (0..count).rev() {
            let part = index * frame_bytes_max..all_bytes.min((index + 1) * frame_bytes_max);
            let from = part.start.saturating_sub(total.len());
            let to = message + index * HEADER_BYTES + total.len() + from;
            self.pending.copy_within(message + from..message + part.end - total.len(), to);
            let flags = match index {
                0 => FLAG_FIRST,
                _ if index + 1 == count => FLAG_LAST,
                _ => 0,
            };
            let payload_bytes = u32::try_from(part.len()).expect("at most frame_bytes_max, a u32");
            let header = Header { kind: Kind::Fragment, service, flags, payload_bytes };
            let at = start + index * HEADER_BYTES + part.start;
            self.pending[at..at + HEADER_BYTES].copy_from_slice(&header.to_bytes());
        }
        self.pending[message..message + total.len()].copy_from_slice(&total);
    }

    /// Appends a control frame, such as a ping or returned credit. Not bounded by backlog or
    /// credit: there is at most one such frame per half credit window, keepalive interval or
    /// refused frame.
    pub(crate) fn append_control(
        &mut self,
        kind: Kind,
        service: ServiceId,
        payload: &[u8],
        urgency: Urgency,
    ) -> WriteAction {
        if self.closed.is_some() {
            return WriteAction::Done;
        }
        frame::append(&mut self.pending, kind, service, 0, payload);
        self.after_append(urgency)
    }

    /// Appends a signal of the idle exchange.
    pub(crate) fn append_signal(&mut self, signal: Signal) -> WriteAction {
        if self.closed.is_some() {
            return WriteAction::Done;
        }
        self.signal = Some(signal);
        frame::append(&mut self.pending, Kind::Credit, ServiceId(0), signal as u8, &[0; 8]);
        self.after_append(Urgency::Batch)
    }

    /// Refuses a message that must not follow the signals that were appended.
    #[inline]
    pub(crate) fn check_role(&self, role: Role) -> Result<(), AppendError> {
        match (self.signal, role) {
            (None | Some(Signal::Propose), _) | (Some(Signal::Retire), Role::Reply) => Ok(()),
            (Some(Signal::Retire), Role::New) | (Some(Signal::Finish), _) => {
                Err(AppendError::Closed(Cause::Idle))
            }
        }
    }

    #[inline]
    fn after_append(&mut self, urgency: Urgency) -> WriteAction {
        let is_large = self.pending.len() >= WRITE_NOW_BYTES;
        match self.writer {
            Writer::Detached | Writer::Active | Writer::Blocked => WriteAction::Done,
            Writer::Idle
                if is_large || (urgency == Urgency::Now && !self.corked && !self.is_busy) =>
            {
                self.writer = Writer::Active;
                WriteAction::Write
            }
            Writer::Scheduled if is_large => {
                self.writer = Writer::Active;
                WriteAction::Write
            }
            Writer::Idle if !self.corked => {
                self.writer = Writer::Scheduled;
                WriteAction::Wake
            }
            Writer::Idle | Writer::Scheduled => WriteAction::Done,
        }
    }

    /// Defers writes while the reader delivers a batch, so that all replies go out in one write.
    pub(crate) fn cork(&mut self) {
        self.corked = true;
    }

    /// Ends the reader's batch of `messages`. Returns `WriteAction::Write` if the reader must
    /// write.
    pub(crate) fn uncork(&mut self, messages: usize) -> WriteAction {
        self.corked = false;
        self.is_busy = messages > 1;
        if self.writer == Writer::Idle && !self.pending.is_empty() {
            self.writer = Writer::Active;
            return WriteAction::Write;
        }
        WriteAction::Done
    }

    /// Records that the connection has a socket, and applies the peer's receive limits.
    pub(crate) fn attach(&mut self, theirs: Window) -> WriteAction {
        assert_eq!(self.writer, Writer::Detached, "a connection is attached to a socket only once");
        let Window { frame_bytes_max, payload_bytes_max, credit_bytes } = theirs;
        self.bounds.credit_bytes = u64::from(credit_bytes);
        self.bounds.payload_bytes_max =
            self.bounds.payload_bytes_max.min(payload_bytes_max as usize);
        self.bounds.frame_bytes_max = self.bounds.frame_bytes_max.min(frame_bytes_max as usize);
        if self.pending.is_empty() {
            self.writer = Writer::Idle;
            return WriteAction::Done;
        }
        self.writer = Writer::Scheduled;
        WriteAction::Wake
    }

    /// Schedules a write for bytes that the TLS session produced, such as a key update.
    pub(crate) fn wake_for_session(&mut self) -> WriteAction {
        if self.writer != Writer::Idle {
            return WriteAction::Done;
        }
        self.writer = Writer::Scheduled;
        WriteAction::Wake
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.backlog_bytes() < self.refused_at_bytes.unwrap_or(self.bounds.backlog_bytes_max)
    }

    pub(crate) fn backlog_bytes_max(&self) -> usize {
        self.bounds.backlog_bytes_max
    }

    /// Makes the flusher the active writer. Returns `false` if it has nothing to do.
    pub(crate) fn begin_turn(&mut self) -> bool {
        let mine = matches!(self.writer, Writer::Scheduled | Writer::Blocked);
        if mine {
            self.writer = Writer::Active;
        }
        mine
    }

    /// Swaps the pending bytes into the writer's empty `batch`. If nothing is pending, marks the
    /// writer idle and returns `false`.
    pub(crate) fn take(&mut self, batch: &mut Vec<u8>) -> bool {
        assert_eq!(self.writer, Writer::Active, "only the active writer takes a batch");
        assert!(batch.is_empty(), "the last batch is written: {} bytes left", batch.len());
        if batch.capacity() > KEEP_BYTES && self.pending.len() < KEEP_BYTES / 4 {
            *batch = Vec::new();
        }
        self.writing_bytes = 0;
        if self.pending.is_empty() {
            self.writer = Writer::Idle;
            return false;
        }
        std::mem::swap(&mut self.pending, batch);
        self.writing_bytes = batch.len();
        true
    }

    /// Records that the writer yields with bytes left. The flusher writes them.
    pub(crate) fn yield_turn(&mut self, left_bytes: usize) {
        assert_eq!(self.writer, Writer::Active, "only the active writer yields");
        self.writing_bytes = left_bytes;
        self.writer = Writer::Scheduled;
    }

    /// Records that the socket is full. The flusher waits until it is writable.
    pub(crate) fn block(&mut self, left_bytes: usize) {
        assert_eq!(self.writer, Writer::Active, "only the writer blocks");
        self.writing_bytes = left_bytes;
        self.writer = Writer::Blocked;
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Applies `bytes` of credit returned by the peer. Returns `false` if that is more than was
    /// outstanding.
    pub(crate) fn return_credit(&mut self, bytes: u64) -> bool {
        let Some(left) = self.unconsumed_bytes.checked_sub(bytes) else {
            return false;
        };
        self.unconsumed_bytes = left;
        true
    }

    /// Closes the outbox. Returns the number of unwritten bytes dropped, and whether it was still
    /// open.
    pub(crate) fn close(&mut self, cause: Cause) -> (usize, bool) {
        if self.closed.is_some() {
            return (0, false);
        }
        let lost = self.backlog_bytes();
        self.closed = Some(cause);
        self.pending = Vec::new();
        self.writing_bytes = 0;
        (lost, true)
    }

    pub(crate) fn closed(&self) -> Option<&Cause> {
        self.closed.as_ref()
    }

    pub(crate) fn backlog_bytes(&self) -> usize {
        self.pending.len() + self.writing_bytes
    }

    pub(crate) fn credit_left(&self) -> u64 {
        self.bounds.credit_bytes.saturating_sub(self.unconsumed_bytes)
    }

    pub(crate) fn sent(&self) -> SendCounts {
        self.sent
    }
}

struct Rollback<'a> {
    buffer: &'a mut Vec<u8>,
    start: usize,
    armed: bool,
}

impl Drop for Rollback<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.armed {
            self.buffer.truncate(self.start);
        }
    }
}

#[cfg(test)]
mod tests;
