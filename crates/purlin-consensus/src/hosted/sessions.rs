//! Client sessions, which deduplicate retried commands.
//!
//! A caller that gets no reply cannot know whether its command was applied. It retries with the
//! same session and sequence number, and the replicated state recognizes a duplicate.
//!
//! # Source
//! Ongaro 2014 §6.3; Lee et al. 2015 (RIFL) for acknowledgements that let answers be forgotten.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use minicbor::{Decode, Encode};

use purlin_core::invariants::Violations;

use super::{Response, Slot};
use crate::machine::LogTime;

/// Maximum number of sessions in a group. Opening another is refused.
pub const SESSIONS_MAX: usize = 10_000;
/// Maximum number of unacknowledged commands in a session.
pub const WINDOW: u64 = 1_024;
/// Maximum bytes of replies kept per session. Beyond it the oldest become [`Response::Forgotten`],
/// but their commands are still deduplicated.
pub const ANSWER_BYTES_MAX: usize = 256 * 1024;
/// The minimum and maximum idle timeout of a session.
pub const TTL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(24 * 3600));

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct Session {
    #[n(0)]
    ttl_ms: u64,
    #[n(1)]
    until: LogTime,
    #[n(2)]
    acked: u64,
    /// Applied but unacknowledged sequence numbers, each with its reply unless that was evicted.
    #[n(3)]
    answers: BTreeMap<u64, Option<Response>>,
    #[n(4)]
    answer_bytes: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Sessions {
    open: BTreeMap<u64, Session>,
    ends: BTreeSet<(LogTime, u64)>,
}

impl Sessions {
    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn next_expiry(&self) -> Option<LogTime> {
        self.ends.first().map(|(at, _)| *at)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (u64, Session)> {
        self.open.iter().map(|(id, session)| (*id, session.clone()))
    }

    pub(super) fn find_violations(&self, now: LogTime, found: &mut Violations) {
        let ends = self.open.iter().map(|(id, session)| (session.until, *id)).collect();
        found.compare("the order of the sessions", &self.ends, &ends);
        for (id, Session { until, acked, answers, answer_bytes, .. }) in &self.open {
            found.require(*until > now, format_args!("session {id} has outlived its timeout"));
            let window = acked + 1..=acked.saturating_add(WINDOW);
            found.require(
                answers.keys().all(|seq| window.contains(seq)),
                format_args!("session {id} has a reply outside {window:?}"),
            );
            let bytes = answers.values().flatten().map(bytes_of).sum();
            found.compare("the size of a session's replies", *answer_bytes, bytes);
        }
    }

    pub(super) fn insert(&mut self, id: u64, session: Session) {
        self.ends.insert((session.until, id));
        self.open.insert(id, session);
    }

    pub(super) fn open(&mut self, id: u64, now: LogTime, ttl_ms: u64) -> Response {
        if self.open.len() >= SESSIONS_MAX {
            return Response::SessionsFull { limit: SESSIONS_MAX as u64 };
        }
        let (least, most) = TTL;
        let ttl = Duration::from_millis(ttl_ms).clamp(least, most);
        let ttl_ms = u64::try_from(ttl.as_millis()).expect("at most a day: clamped");
        let until = now.after(ttl);
        let answers = BTreeMap::new();
        self.insert(id, Session { ttl_ms, until, acked: 0, answers, answer_bytes: 0 });
        Response::Opened { session: id }
    }

    pub(super) fn close(&mut self, id: u64) {
        if let Some(session) = self.open.remove(&id) {
            self.ends.remove(&(session.until, id));
        }
    }

    /// Closes the sessions whose idle timeout has elapsed.
    pub(super) fn expire(&mut self, now: LogTime) {
        while let Some((until, id)) = self.ends.first().copied()
            && until <= now
        {
            self.close(id);
        }
    }

    /// Restarts a session's idle timeout. Returns whether the session exists.
    pub(super) fn keep(&mut self, id: u64, now: LogTime) -> bool {
        let Some(session) = self.open.get_mut(&id) else {
            return false;
        };
        let until = now.after(Duration::from_millis(session.ttl_ms));
        if session.until != until {
            self.ends.remove(&(session.until, id));
            self.ends.insert((until, id));
            session.until = until;
        }
        true
    }

    /// Returns the reply to a duplicate or invalid slot, or `None` if the command must be applied.
    pub(super) fn known(&mut self, slot: &Slot, now: LogTime) -> Option<Response> {
        if !self.keep(slot.session, now) {
            return Some(Response::NoSession);
        }
        let session = self.open.get_mut(&slot.session).expect("the session exists: checked above");
        session.acknowledge(slot.acked.min(slot.seq.saturating_sub(1)));
        if slot.seq <= session.acked {
            return Some(Response::Acknowledged);
        }
        if let Some(answer) = session.answers.get(&slot.seq) {
            return Some(answer.clone().unwrap_or(Response::Forgotten));
        }
        let last = session.acked.saturating_add(WINDOW);
        (slot.seq > last).then_some(Response::OutsideWindow { last })
    }

    /// Stores a command's reply for retries.
    pub(super) fn remember(&mut self, slot: &Slot, answer: &Response) {
        if let Some(session) = self.open.get_mut(&slot.session) {
            session.remember(slot.seq, answer);
        }
    }
}

impl Session {
    fn acknowledge(&mut self, through: u64) {
        if through <= self.acked {
            return;
        }
        self.acked = through;
        while let Some(first) = self.answers.first_entry()
            && *first.key() <= through
        {
            self.answer_bytes -= first.remove().as_ref().map_or(0, bytes_of);
        }
    }

    fn remember(&mut self, seq: u64, answer: &Response) {
        self.answer_bytes += bytes_of(answer);
        self.answers.insert(seq, Some(answer.clone()));
        if self.answer_bytes <= ANSWER_BYTES_MAX {
            return;
        }
        for kept in self.answers.values_mut() {
            if let Some(answer) = kept.take() {
                self.answer_bytes -= bytes_of(&answer);
            }
            if self.answer_bytes <= ANSWER_BYTES_MAX {
                break;
            }
        }
    }
}

fn bytes_of(answer: &Response) -> usize {
    match answer {
        Response::Done { reply } => reply.len(),
        Response::Halted { why, .. }
        | Response::Poisoned { why, .. }
        | Response::Undecodable { why } => why.len(),
        Response::Noted
        | Response::Opened { .. }
        | Response::NoSession
        | Response::Forgotten
        | Response::Acknowledged
        | Response::OutsideWindow { .. }
        | Response::TooNew { .. }
        | Response::SessionsFull { .. } => 0,
    }
}

/// The client side of a session. Numbers commands and tracks their replies, without I/O.
#[derive(Debug, Clone)]
pub struct ClientSession {
    session: u64,
    next: u64,
    acked: u64,
    /// Sequence numbers that completed while an earlier command is still pending.
    beyond: BTreeSet<u64>,
}

impl ClientSession {
    /// Creates the client state for the session that [`Response::Opened`] returned.
    #[must_use]
    pub fn new(session: u64) -> Self {
        Self { session, next: 1, acked: 0, beyond: BTreeSet::new() }
    }

    /// Returns the session ID.
    #[must_use]
    pub fn session(&self) -> u64 {
        self.session
    }

    /// The slot of the next command; `None` when [`WINDOW`] commands are unanswered: wait for one.
    pub fn take(&mut self) -> Option<Slot> {
        if self.next > self.acked + WINDOW {
            return None;
        }
        let seq = self.next;
        self.next += 1;
        Some(Slot { session: self.session, seq, acked: self.acked })
    }

    /// Marks command `seq` as answered or abandoned. It must not be sent again.
    pub fn answered(&mut self, seq: u64) {
        if seq > self.acked && seq < self.next {
            self.beyond.insert(seq);
        }
        while self.beyond.remove(&(self.acked + 1)) {
            self.acked += 1;
        }
    }

    /// How many commands are unanswered.
    #[must_use]
    pub fn outstanding(&self) -> u64 {
        self.next - 1 - self.acked - self.beyond.len() as u64
    }
}
