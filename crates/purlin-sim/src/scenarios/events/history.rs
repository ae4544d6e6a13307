//! What the clients and the followers observed, and what is stored at the end.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use purlin::events::{Appended, Conflict};

pub(super) type SharedHistory = Arc<Mutex<History>>;

#[derive(Debug, Clone, Default)]
pub(super) struct History {
    /// The appends, by number.
    pub(super) appends: Vec<Append>,
    /// The number of the host and the events of each follower. A restart adds a follower.
    pub(super) followers: Vec<(usize, Vec<StoredEvent>)>,
    /// Counts the running clients. A crash drops their references.
    pub(super) clients: Weak<()>,
}

/// An append of `count` events with the same stream and tag.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub(super) stream: usize,
    pub(super) tag: usize,
    pub(super) guard: Guard,
    pub(super) count: usize,
    /// Whether the events have ids. The client then repeats the append.
    pub(super) has_ids: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Guard {
    None,
    /// The stream has this version.
    Version(u64),
    /// No event after this position has the tag.
    NoTagAfter(u64),
}

#[derive(Debug, Clone)]
pub(super) struct Append {
    pub(super) request: Request,
    /// The greatest position that was acknowledged when the append began.
    pub(super) began_after: u64,
    /// The outcome of each try.
    pub(super) tries: Vec<AppendOutcome>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AppendOutcome {
    Done(Appended),
    Conflict(Conflict),
    NotDone,
    Unknown,
}

/// The fields of an event that the checks read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StoredEvent {
    pub(super) position: u64,
    pub(super) version: u64,
    /// The number of its append, and its index in that append.
    pub(super) append: usize,
    pub(super) part: usize,
}

/// The events and the read model at one moment.
#[derive(Debug, Clone, Default)]
pub(super) struct Stored {
    pub(super) events: Vec<StoredEvent>,
    pub(super) read_model: BTreeMap<String, u64>,
}

impl Append {
    pub(super) fn acknowledgements(&self) -> impl Iterator<Item = Appended> {
        self.tries.iter().filter_map(|it| match it {
            AppendOutcome::Done(appended) => Some(*appended),
            _ => None,
        })
    }
}

impl History {
    /// Returns the number of a new append.
    pub(super) fn add(&mut self, request: Request) -> usize {
        let began_after = self.newest(|_| true).last;
        self.appends.push(Append { request, began_after, tries: Vec::new() });
        self.appends.len() - 1
    }

    /// Returns the last acknowledgement among the requests that `selects` accepts.
    pub(super) fn newest(&self, selects: impl Fn(&Request) -> bool) -> Appended {
        let selected = self.appends.iter().filter(|it| selects(&it.request));
        selected.flat_map(Append::acknowledgements).max_by_key(|it| it.last).unwrap_or_default()
    }

    /// Returns a value that a client holds while it runs.
    pub(super) fn client(&mut self) -> Arc<()> {
        let client = self.clients.upgrade().unwrap_or_default();
        self.clients = Arc::downgrade(&client);
        client
    }

    pub(super) fn has_running_clients(&self) -> bool {
        self.clients.strong_count() > 0
    }

    /// Counts what the run covered.
    pub(super) fn tallies(&self, events: &[StoredEvent]) -> [(&'static str, usize); 5] {
        let count = |counts: fn(&AppendOutcome) -> bool| {
            self.appends.iter().flat_map(|it| &it.tries).filter(|it| counts(it)).count()
        };
        [
            ("events", events.len()),
            ("conflicts", count(|it| matches!(it, AppendOutcome::Conflict(_)))),
            ("repetitions", count(|it| matches!(it, AppendOutcome::Done(it) if it.stored == 0))),
            ("appends not done", count(|it| *it == AppendOutcome::NotDone)),
            ("unknown appends", count(|it| *it == AppendOutcome::Unknown)),
        ]
    }
}
