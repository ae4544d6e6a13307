//! The ordered event log of a simulation, used to verify that runs are reproducible.
//!
//! A trace records every message, connection, fault, start and crash with its virtual time. It
//! omits TLS ciphertext and stream segment sizes. Keys and signatures use the operating system's
//! randomness and differ between runs, although no behaviour depends on them.

use std::{
    collections::{VecDeque, hash_map::DefaultHasher},
    fmt,
    hash::{Hash, Hasher},
    sync::Arc,
    time::Duration,
};

/// Number of recent events retained unless full recording is enabled.
pub(crate) const RETAINED_EVENTS: usize = 2_000;

/// The index of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct HostId(pub(crate) u32);

impl HostId {
    pub(crate) fn index(self) -> usize {
        self.0 as usize
    }
}

/// A network event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Traffic {
    DatagramSent(usize),
    DatagramLost(usize),
    DatagramDuplicated(usize),
    DatagramArrived(usize),
    /// The receive queue was full, or no socket was bound to the port.
    DatagramDropped(usize),
    Dialled(u64),
    Accepted(u64),
    Opened(u64),
    Refused(u64),
    /// A stream segment was lost and will be retransmitted.
    Stalled(u64),
    SegmentArrived(u64),
    Ended(u64),
    Reset(u64),
    /// The stream made no progress within the timeout.
    TimedOut(u64),
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DatagramSent(bytes) => write!(f, "datagram of {bytes} B sent"),
            Self::DatagramLost(bytes) => write!(f, "datagram of {bytes} B lost"),
            Self::DatagramDuplicated(bytes) => write!(f, "datagram of {bytes} B duplicated"),
            Self::DatagramArrived(bytes) => write!(f, "datagram of {bytes} B arrived"),
            Self::DatagramDropped(bytes) => write!(f, "datagram of {bytes} B dropped on arrival"),
            Self::Dialled(stream) => write!(f, "stream {stream} dialled"),
            Self::Accepted(stream) => write!(f, "stream {stream} accepted"),
            Self::Opened(stream) => write!(f, "stream {stream} open"),
            Self::Refused(stream) => write!(f, "stream {stream} refused"),
            Self::Stalled(stream) => write!(f, "stream {stream} stalled"),
            Self::SegmentArrived(stream) => write!(f, "stream {stream} delivered data"),
            Self::Ended(stream) => write!(f, "stream {stream} ended"),
            Self::Reset(stream) => write!(f, "stream {stream} reset"),
            Self::TimedOut(stream) => write!(f, "stream {stream} timed out"),
        }
    }
}

#[derive(Debug, Clone, Hash)]
enum EventKind {
    Traffic { from: HostId, to: HostId, what: Traffic },
    Note(Arc<str>),
}

#[derive(Debug, Clone, Hash)]
struct Event {
    at: Duration,
    what: EventKind,
}

/// The event log of a simulation.
///
/// The digest covers all events. Only the last 2,000 events are retained, unless the world was
/// built with [`record`](crate::Builder::record). Notes are always retained.
#[derive(Debug)]
pub struct Trace {
    names: Vec<String>,
    events: VecDeque<Event>,
    notes: Vec<(Duration, Arc<str>)>,
    keeps_all: bool,
    total: u64,
    hasher: DefaultHasher,
}

impl Trace {
    pub(crate) fn new(keeps_all: bool) -> Self {
        Self {
            names: Vec::new(),
            events: VecDeque::new(),
            notes: Vec::new(),
            keeps_all,
            total: 0,
            // This hasher has fixed keys, so the same events give the same digest in every process.
            hasher: DefaultHasher::new(),
        }
    }

    pub(crate) fn host(&mut self, name: &str) {
        self.names.push(name.to_owned());
    }

    pub(crate) fn traffic(&mut self, at: Duration, from: HostId, to: HostId, what: Traffic) {
        self.push(Event { at, what: EventKind::Traffic { from, to, what } });
    }

    pub(crate) fn note(&mut self, at: Duration, note: &str) {
        let note: Arc<str> = note.into();
        self.notes.push((at, Arc::clone(&note)));
        self.push(Event { at, what: EventKind::Note(note) });
    }

    fn push(&mut self, event: Event) {
        event.hash(&mut self.hasher);
        self.total += 1;
        if !self.keeps_all && self.events.len() == RETAINED_EVENTS {
            self.events.pop_front();
        }
        self.events.push_back(event);
    }

    /// Returns a hash of all events. Equal traces have equal digests, and collisions are very
    /// unlikely.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.hasher.finish()
    }

    /// Returns the total number of events.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.total
    }

    /// Returns the retained events, one line each.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.last_lines(self.events.len())
    }

    /// Returns the last `count` retained events, one line each.
    pub fn last_lines(&self, count: usize) -> impl Iterator<Item = String> {
        let skipped = self.events.len().saturating_sub(count);
        self.events.iter().skip(skipped).map(|event| match &event.what {
            EventKind::Note(note) => line(event.at, note),
            EventKind::Traffic { from, to, what } => {
                let (from, to) = (&self.names[from.index()], &self.names[to.index()]);
                line(event.at, &format!("{from} -> {to}: {what}"))
            }
        })
    }

    /// Returns all retained events as text.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::new();
        for line in self.lines() {
            text.push_str(&line);
            text.push('\n');
        }
        text
    }

    /// Returns the last `count` notes: scenario actions, host starts and crashes, and faults.
    pub fn last_notes(&self, count: usize) -> impl Iterator<Item = String> {
        let skipped = self.notes.len().saturating_sub(count);
        self.notes[skipped..].iter().map(|(at, note)| line(*at, note))
    }
}

fn line(at: Duration, what: &str) -> String {
    format!("{:>10.3} s  {what}", at.as_secs_f64())
}
