//! Matches the calls of `run` with journal entries, and delivers their results.

use std::task::{Poll, Waker};

use purlin_core::Fnv1a;
use purlin_work_engine::{
    EntryKind, EntryState, JournalEntry, Json,
    limits::{KEY_BYTES_MAX, NAME_BYTES_MAX},
};

use super::Execution;
use crate::{
    Kind,
    workflow::{
        FlowError, FlowErrorKind,
        definition::Accepts,
        journal::{EntryExt, Identity, label, new_entry},
    },
};

/// The position of a call in [`Execution::called`].
pub(in crate::workflow) type CallId = usize;

#[derive(Debug)]
pub(in crate::workflow) struct Request {
    pub name: String,
    pub key: Option<String>,
    pub is_in_loop: bool,
    pub operation: Operation,
}

#[derive(Debug, Clone)]
pub(in crate::workflow) enum Operation {
    Step {
        input: Json,
    },
    /// Ends after `delay_ms`, and not before `at`.
    Timer {
        delay_ms: u64,
        at: u64,
    },
    Signal {
        within_ms: Option<u64>,
        accepts: Accepts,
    },
    Child {
        input: Json,
        undo: Option<String>,
        options: Option<Kind>,
    },
    /// Computes JSON text from the time and from random numbers.
    Value(fn(u64, &dyn Fn() -> u64) -> String),
}

impl Operation {
    fn kind(&self) -> EntryKind {
        match self {
            Self::Step { .. } => EntryKind::Step,
            Self::Timer { .. } => EntryKind::Timer,
            Self::Signal { .. } => EntryKind::Signal,
            Self::Child { .. } => EntryKind::Child,
            Self::Value(_) => EntryKind::Value,
        }
    }
}

/// A call that `run` has polled and not dropped.
pub(super) struct OpenCall {
    id: CallId,
    pub(super) name: String,
    key: String,
    pub(super) operation: Operation,
    pub(super) entry: Option<usize>,
    is_delivered: bool,
    waker: Waker,
}

impl Request {
    /// Returns the entry of [`Execution::uses`] for `key`.
    fn identity(&self, key: &str) -> Identity {
        // Steps and children share their keys, because an undo entry has only a name and a key.
        let kind = Some(self.operation.kind()).filter(|kind| *kind != EntryKind::Child);
        (kind.unwrap_or(EntryKind::Step) as u8, self.name.clone(), key.to_owned())
    }
}

impl OpenCall {
    pub(super) fn new_entry(&self, now: u64) -> JournalEntry {
        new_entry(self.operation.kind(), &self.name, &self.key, now)
    }
}

impl Execution {
    pub(in crate::workflow) fn open_call(
        &mut self,
        request: &Request,
    ) -> Result<CallId, FlowError> {
        let (kind, name) = (request.operation.kind(), request.name.clone());
        let key = self.assign_key(request)?;
        let (id, entry) = (self.called.len(), self.journal.find(kind, &name, &key));
        self.called.push((label(kind, &name, &key), entry));
        if let Err(reason) = self.check_call(request, entry) {
            self.decline(reason);
        }
        let (operation, waker) = (request.operation.clone(), Waker::noop().clone());
        self.calls.push(OpenCall { id, name, key, operation, entry, is_delivered: false, waker });
        Ok(id)
    }

    pub(in crate::workflow) fn poll_call(
        &mut self,
        id: CallId,
        waker: &Waker,
    ) -> Poll<Result<Json, FlowError>> {
        let position = self.position(id);
        let call = &mut self.calls[position];
        let Some(index) = call.entry.filter(|_| call.is_delivered) else {
            call.waker.clone_from(waker);
            return Poll::Pending;
        };
        let entry = &self.journal[index];
        if entry.state == EntryState::Done {
            return Poll::Ready(Ok(entry.output.clone().unwrap_or_default()));
        }
        let (kind, verb) = match entry.kind {
            EntryKind::Signal => (FlowErrorKind::TimedOut, "timed out"),
            _ if entry.unknown => (FlowErrorKind::Unknown, "failed with an unknown outcome"),
            _ => (FlowErrorKind::Failed, "failed"),
        };
        let message = format!("{} {verb}: {}", entry.label(), entry.error.as_deref().unwrap_or(""));
        Poll::Ready(Err(FlowError { kind, message }))
    }

    pub(in crate::workflow) fn drop_call(&mut self, id: CallId) {
        self.calls.remove(self.position(id));
    }

    pub(in crate::workflow) fn decline_result(&mut self, id: CallId, error: &serde_json::Error) {
        self.decline(undecodable(&self.called[id].0, error));
    }

    pub(in crate::workflow) fn has_open_calls(&self) -> bool {
        self.calls.iter().any(|call| !call.is_delivered)
    }

    /// Returns the names of the signals for which `run` waits.
    pub(in crate::workflow) fn awaited_signals(&self) -> impl Iterator<Item = &String> {
        let waiting = self.calls.iter().filter(|call| !call.is_delivered);
        waiting.filter(|call| call.operation.kind() == EntryKind::Signal).map(|call| &call.name)
    }

    /// Releases one result to its call, and returns the call's waker. Results that an earlier claim
    /// delivered come first, in the same order.
    pub(in crate::workflow) fn deliver_next(&mut self) -> Option<Waker> {
        let waiting = self.calls.iter_mut().filter(|call| !call.is_delivered);
        let (index, call) = waiting
            .filter_map(|call| Some((call.entry?, call)))
            .filter(|(index, _)| self.journal[*index].is_ended())
            .min_by_key(|(index, _)| {
                let entry = &self.journal[*index];
                (entry.order == 0, entry.order, entry.ended_at)
            })?;
        if self.journal[index].order == 0 {
            self.delivered += 1;
            self.journal.edit(index).order = self.delivered;
        }
        call.is_delivered = true;
        Some(call.waker.clone())
    }

    fn position(&self, id: CallId) -> usize {
        let found = self.calls.binary_search_by_key(&id, |call| call.id);
        found.expect("a call is listed until it is dropped")
    }

    /// Returns the explicit key, or the occurrence.
    fn assign_key(&mut self, request: &Request) -> Result<String, FlowError> {
        let name = &request.name;
        let key = match &request.key {
            Some(key) => key.clone(),
            None => self.match_occurrence(request)?,
        };
        let problem = if name.is_empty() || name.len() > NAME_BYTES_MAX {
            format!("needs a name of 1 to {NAME_BYTES_MAX} bytes")
        } else if key.is_empty() || key.len() > KEY_BYTES_MAX {
            format!("needs a key of 1 to {KEY_BYTES_MAX} bytes, not {}", key.len())
        } else if self.uses.insert(request.identity(&key), 1).is_some() {
            format!("is called twice with the key {key:?}: give each call its own key")
        } else {
            return Ok(key);
        };
        Err(FlowError::new(format!("`{name}` {problem}")))
    }

    /// Returns the first unused occurrence, or the one that has the call's input. The order of calls
    /// can differ at each run, for example in a loop over a `HashMap`.
    fn match_occurrence(&mut self, request: &Request) -> Result<String, FlowError> {
        let (kind, name, key) =
            (request.operation.kind(), &request.name, self.first_unused(request));
        let (Operation::Step { input } | Operation::Child { input, .. }) = &request.operation
        else {
            return Ok(key);
        };
        let hash = Fnv1a::hash(input.as_bytes());
        let unmatched = || {
            FlowError::new(format!(
                "{} is called in another order or with other inputs than its journal has; sort \
                 the items of its loop, and give the calls of new workflows a key",
                label(kind, name, "#1")
            ))
        };
        if self.reassigned.contains(&(name.clone(), hash)) {
            return Err(unmatched());
        }
        let stored =
            self.journal.find(kind, name, &key).map(|index| self.journal[index].input_hash);
        let Some(stored) = stored.filter(|stored| *stored != hash) else { return Ok(key) };
        let is_occurrence = |entry: &&JournalEntry| {
            entry.kind == kind && entry.name == *name && entry.key.starts_with('#')
        };
        let occurrences = self.journal.iter().filter(is_occurrence);
        let is_match = |entry: &&JournalEntry| {
            entry.input_hash == hash && !self.uses.contains_key(&request.identity(&entry.key))
        };
        if let Some(entry) = occurrences.clone().find(is_match) {
            return Ok(entry.key.clone());
        }
        // This is a new item, which must run, or a stored item with a changed input, which must not.
        if request.is_in_loop || occurrences.count() > 1 {
            return Err(unmatched());
        }
        self.reassigned.insert((name.clone(), stored));
        Ok(key)
    }

    fn first_unused(&mut self, request: &Request) -> String {
        let mut number = self.uses.get(&request.identity("")).copied().unwrap_or(1);
        while self.uses.contains_key(&request.identity(&format!("#{number}"))) {
            number += 1;
        }
        self.uses.insert(request.identity(""), number);
        format!("#{number}")
    }

    /// Checks that the call's code exists, and compares its input with the stored hash.
    fn check_call(&mut self, request: &Request, entry: Option<usize>) -> Result<(), String> {
        let (input, is_strict) = match &request.operation {
            Operation::Step { input } => {
                (input, self.workflow.find_step(&request.name)?.options.strict)
            }
            Operation::Child { input, undo, .. } => {
                undo.as_ref().map(|undo| self.workflow.find_undo(undo)).transpose()?;
                (input, false)
            }
            _ => return Ok(()),
        };
        if let Some(entry) = entry.map(|index| &self.journal[index])
            && entry.input_hash != Fnv1a::hash(input.as_bytes())
        {
            if is_strict {
                return Err(format!("strict {} is called with a different input", entry.label()));
            }
            self.differences.push(format!("{} is called with a different input", entry.label()));
        }
        Ok(())
    }
}

pub(super) fn undecodable(label: &str, error: &serde_json::Error) -> String {
    format!("the stored result of {label} does not decode: {error}")
}
