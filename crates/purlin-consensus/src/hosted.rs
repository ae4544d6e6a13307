//! The wrapper that every group puts around the user's state machine.
//!
//! A bare state machine has five problems: a retry is applied twice, a timer is lost with its
//! leader, so is a message, two releases apply a command differently, and a command panics on every
//! member at every start. [`Hosted`] solves them in the replicated state, which survives snapshots
//! and leader changes. It is pure: it takes entries and returns replies and effects.
//!
//! - `envelope`: [`Stamp`], [`Request`] and [`Response`], the formats of entries and replies
//! - `clock`: [`LogClock`], the group's clock, which never runs ahead of real time
//! - `sessions`: a retry is applied once; [`ClientSession`] is the caller's side
//! - `timers`, `outbox`: the machine's pending timers and effects
//! - `load`: replaces the state with that of a backup; `strict`: no member applies a part of a command
//!
//! The leader timestamps each request. Applying an entry first advances the group's clock, which
//! expires sessions and fires timers, and then runs the request.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    io::{self, Read, Write},
    ops::Bound,
    panic::{AssertUnwindSafe, catch_unwind},
};

use minicbor::{Decode, Encode, bytes::ByteVec};
use purlin_core::{Fnv1a, NodeName, WallTime};
use purlin_rows::Rows;

use crate::{
    erased::{Applied, CannotApply, ErasedMachine, IssuedEffect, Position, Status},
    machine::{
        EffectCapacity, EffectKey, EffectRequest, Effects, LogTime, Machine, Meta, NodeStatus,
        Process, ProcessExit, QueryReply, Refused,
    },
    snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
};

pub(crate) mod cbor_node_name;
mod clock;
mod envelope;
pub(crate) mod load;
mod outbox;
mod sessions;
pub(crate) mod strict;
#[cfg(test)]
pub(crate) mod tests;
mod timers;

pub use clock::{LogClock, tick_delay};
pub use envelope::{REQUEST_BYTES_MAX, Request, Response, Slot, Stamp};
#[doc(hidden)]
pub use envelope::{decode_whole, encoded};
pub use outbox::{OUTBOX_BYTES_MAX, OUTBOX_COUNT_MAX};
pub use sessions::{ANSWER_BYTES_MAX, ClientSession, SESSIONS_MAX, TTL, WINDOW};
pub use timers::TIMERS_MAX;

use load::Numbering;
use outbox::{Outbox, StoredEffect};
use sessions::{Session, Sessions};
use timers::Timers;

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::hosted::{Answer, say_after};

/// Maximum number of nodes and processes that a machine may monitor.
pub const MONITORS_MAX: usize = 1_000;
/// Maximum number of timers that one entry fires. The next entry, due immediately, fires more.
pub const TIMERS_FIRED_MAX: usize = 1_000;

/// Maximum stored size of a panic message or exit reason, in bytes.
const REASON_BYTES_MAX: usize = 1_024;
/// The version of the snapshot format.
const SNAPSHOT_FORMAT: u32 = 1;

/// A user's machine together with its sessions, timers, monitors, outbox and version.
#[derive(Debug)]
pub struct Hosted<M> {
    machine: M,
    state: HostState,
}

/// The wrapper's own replicated state.
#[derive(Debug, Clone, PartialEq, Eq)]
struct HostState {
    time: LogTime,
    wall: WallTime,
    version: u32,
    halted: Option<(u64, String)>,
    sessions: Sessions,
    timers: Timers,
    monitors: BTreeMap<NodeName, Option<NodeStatus>>,
    processes: BTreeSet<Process>,
    outbox: Outbox,
    /// The pieces of a snapshot that is being loaded.
    loading: Vec<ByteVec>,
    numbering: Option<Numbering>,
}

/// The first record of a snapshot.
#[derive(Debug, Encode, Decode)]
struct Header {
    #[n(0)]
    format: u32,
    #[n(1)]
    kind: String,
    #[n(2)]
    version: u32,
    #[n(3)]
    time: LogTime,
    #[n(4)]
    wall_ms: u64,
    #[n(5)]
    halted: Option<(u64, String)>,
    /// The monitored processes. `None` in snapshots that predate process monitors.
    #[n(6)]
    processes: Option<BTreeSet<Process>>,
    /// The number of records of a load that follow. Set only during a load, which needs release 0.1.3.
    #[n(7)]
    loading: Option<usize>,
    /// Set only after a load.
    #[n(8)]
    numbering: Option<Numbering>,
}

#[derive(Debug, Encode, Decode)]
struct Monitored {
    #[cbor(n(0), with = "crate::hosted::cbor_node_name")]
    node: NodeName,
    #[n(1)]
    reported: Option<NodeStatus>,
}

impl<M: Machine> Default for Hosted<M> {
    fn default() -> Self {
        Self::new()
    }
}

/// The entry being applied: its position and the effects it has issued so far.
struct Step {
    at: Position,
    /// See [`Numbering`].
    base: u64,
    effects: Vec<IssuedEffect>,
    next: u32,
}

impl Step {
    fn key(&mut self) -> EffectKey {
        let key = EffectKey { index: self.base + self.at.index, n: self.next };
        self.next += 1;
        key
    }
}

impl<M: Machine> Hosted<M> {
    /// A machine before its first command. Its version is 1 until every member is known to support
    /// a higher one.
    #[must_use]
    pub fn new() -> Self {
        let state = HostState {
            time: LogTime::ZERO,
            wall: WallTime::default(),
            version: 1,
            halted: None,
            sessions: Sessions::default(),
            timers: Timers::default(),
            monitors: BTreeMap::new(),
            processes: BTreeSet::new(),
            outbox: Outbox::default(),
            loading: Vec::new(),
            numbering: None,
        };
        Self { machine: M::default(), state }
    }

    /// Returns the user's machine for reading.
    #[must_use]
    pub fn machine(&self) -> &M {
        &self.machine
    }

    pub(crate) fn into_machine(self) -> M {
        self.machine
    }

    /// Wraps `command` in a request.
    ///
    /// # Panics
    /// If the command's `Encode` fails, which derived ones do not.
    #[must_use]
    pub fn request(command: &M::Command, slot: Option<Slot>) -> Request {
        let since = M::since(command);
        let body = encoded(command);
        Request::Command { slot, since, body }
    }

    fn meta(&self, at: Position) -> Meta {
        Meta {
            group: at.group,
            index: self.state.base() + at.index,
            term: self.state.base() + at.term,
            time: self.state.time,
            wall: self.state.wall,
            version: self.state.version,
        }
    }

    /// Calls into the user's machine. A panic halts the machine, identically on every member.
    fn run<T>(
        &mut self,
        step: &mut Step,
        what: impl FnOnce(&mut M, &Meta, &mut Effects) -> T,
    ) -> Result<T, Response> {
        let meta = self.meta(step.at);
        let mut effects = Effects { requests: Vec::new(), capacity: self.state.capacity() };
        let machine = &mut self.machine;
        let ran = catch_unwind(AssertUnwindSafe(|| what(machine, &meta, &mut effects)));
        match ran {
            Ok(result) => {
                self.state.take(effects.requests, step);
                Ok(result)
            }
            Err(panic) => {
                let why = panic_message(panic.as_ref());
                self.state.halted = Some((step.at.index, why.clone()));
                Err(Response::Poisoned { index: step.at.index, why })
            }
        }
    }

    fn fire_timers(&mut self, step: &mut Step) {
        for _ in 0..TIMERS_FIRED_MAX {
            if self.state.halted.is_some() {
                return;
            }
            let Some(name) = self.state.timers.take_due(self.state.time) else {
                return;
            };
            // A panic is recorded in `halted`. A timer has no caller to reply to.
            self.run(step, |machine, meta, effects| machine.timeout(meta, &name, effects))
                .unwrap_or_default();
        }
    }

    fn execute(&mut self, step: &mut Step, request: Result<Request, Refused>) -> Response {
        let request = match request {
            Ok(request) => request,
            Err(refused) => return Response::Undecodable { why: refused.to_string() },
        };
        match request {
            Request::Command { slot: None, since, body } => self.command(step, since, &body),
            Request::Command { slot: Some(slot), since, body } => {
                self.command_once(step, &slot, since, &body)
            }
            Request::Open { ttl_ms } => {
                self.state.sessions.open(step.at.index, self.state.time, ttl_ms)
            }
            Request::Keep { session } => {
                let kept = self.state.sessions.keep(session, self.state.time);
                if kept { Response::Noted } else { Response::NoSession }
            }
            Request::Close { session } => {
                self.state.sessions.close(session);
                Response::Noted
            }
            Request::Tick | Request::End => Response::Noted,
            Request::NodeSeen { node, seen } => self.node_seen(step, &node, seen),
            Request::Upgrade { to } => self.upgrade(step, to),
            Request::Ran { through } => {
                self.state.outbox.ran(through);
                Response::Noted
            }
            Request::Appended { key } => self.appended(step, key),
            Request::Resume => self.resume(step),
            Request::ProcessEnded { process, how } => self.process_ended(step, &process, &how),
        }
    }

    fn command(&mut self, step: &mut Step, since: u32, body: &[u8]) -> Response {
        if since == load::LOAD {
            return self.load(step, body);
        }
        if let Some(halted) = self.state.halted_response() {
            return halted;
        }
        // Check before decoding, because only some members might be able to decode the command.
        if since > self.state.version {
            return Response::TooNew { since, version: self.state.version };
        }
        let command: M::Command = match decode_whole(body) {
            Ok(command) => command,
            Err(why) => return Response::Undecodable { why },
        };
        let applied = self.run(step, |machine, meta, effects| {
            let reply = machine.apply(meta, command, effects);
            encoded(&reply)
        });
        applied.map_or_else(|poisoned| poisoned, |reply| Response::Done { reply })
    }

    fn command_once(&mut self, step: &mut Step, slot: &Slot, since: u32, body: &[u8]) -> Response {
        if let Some(known) = self.state.sessions.known(slot, self.state.time) {
            return known;
        }
        let answer = self.command(step, since, body);
        // A command that was not applied is not recorded, so that a retry can still apply it.
        if matches!(answer, Response::Done { .. } | Response::Poisoned { .. }) {
            self.state.sessions.remember(slot, &answer);
        }
        answer
    }

    fn appended(&mut self, step: &mut Step, key: EffectKey) -> Response {
        if let Some(halted) = self.state.halted_response() {
            return halted;
        }
        match self.state.outbox.take_command(&key) {
            Some(command) => self.command(step, 0, &command),
            None => Response::Noted,
        }
    }

    fn node_seen(&mut self, step: &mut Step, node: &NodeName, seen: NodeStatus) -> Response {
        if let Some(halted) = self.state.halted_response() {
            return halted;
        }
        match self.state.monitors.get_mut(node) {
            Some(reported) if *reported != Some(seen) => *reported = Some(seen),
            _ => return Response::Noted,
        }
        let reported = |machine: &mut M, meta: &Meta, effects: &mut Effects| {
            machine.node_changed(meta, node, seen, effects);
        };
        self.run(step, reported).map_or_else(|poisoned| poisoned, |()| Response::Noted)
    }

    fn process_ended(&mut self, step: &mut Step, process: &Process, how: &ProcessExit) -> Response {
        if let Some(halted) = self.state.halted_response() {
            return halted;
        }
        if !self.state.processes.remove(process) {
            return Response::Noted;
        }
        self.run(step, |machine, meta, effects| machine.process_ended(meta, process, how, effects))
            .map_or_else(|poisoned| poisoned, |()| Response::Noted)
    }

    fn upgrade(&mut self, step: &mut Step, to: u32) -> Response {
        if let Some(halted) = self.state.halted_response() {
            return halted;
        }
        let from = self.state.version;
        if to <= from {
            return Response::Noted;
        }
        self.state.version = to;
        self.run(step, |machine, meta, effects| machine.upgraded(meta, from, to, effects))
            .map_or_else(|poisoned| poisoned, |()| Response::Noted)
    }

    fn resume(&mut self, step: &mut Step) -> Response {
        if self.state.halted.take().is_none() {
            return Response::Noted;
        }
        // Node changes were not reported while the machine was halted, so report them all again.
        self.state.monitors.values_mut().for_each(|reported| *reported = None);
        self.run(step, |machine, meta, effects| machine.resumed(meta, effects))
            .map_or_else(|poisoned| poisoned, |()| Response::Noted)
    }

    fn write(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        let state = &self.state;
        into.record(&Header {
            format: SNAPSHOT_FORMAT,
            kind: M::NAME.to_owned(),
            version: state.version,
            time: state.time,
            wall_ms: state.wall.as_millis(),
            halted: state.halted.clone(),
            processes: Some(state.processes.clone()),
            loading: Some(state.loading.len()).filter(|count| *count > 0),
            numbering: state.numbering,
        })?;
        state.loading.iter().try_for_each(|piece| into.record(piece))?;
        into.many(state.sessions.iter())?;
        into.many(state.timers.iter())?;
        let monitors = state.monitors.iter();
        into.many(
            monitors.map(|(node, reported)| Monitored { node: node.clone(), reported: *reported }),
        )?;
        into.many(state.outbox.iter())?;
        self.machine.snapshot(into)
    }

    fn read(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        let head = read_header(from, M::NAME, M::VERSION)?;
        let loading = (0..head.loading.unwrap_or(0)).map(|_| from.record());
        let loading = loading.collect::<Result<_, _>>()?;
        let mut sessions = Sessions::default();
        from.many(|(id, session): (u64, Session)| sessions.insert(id, session))?;
        let mut timers = Timers::default();
        from.many(|(name, at): (String, LogTime)| timers.set(name, at))?;
        let mut monitors = BTreeMap::new();
        from.many(|Monitored { node, reported }| {
            monitors.insert(node, reported);
        })?;
        let mut outbox = Outbox::default();
        from.many(|(key, waiting): (EffectKey, StoredEffect)| {
            outbox.put(key, waiting);
        })?;
        let state = HostState {
            time: head.time,
            wall: WallTime::from_millis(head.wall_ms),
            version: head.version,
            halted: head.halted,
            sessions,
            timers,
            monitors,
            processes: head.processes.unwrap_or_default(),
            outbox,
            loading,
            numbering: head.numbering,
        };
        Ok(Self { machine: M::restore(from)?, state })
    }
}

/// Reads a snapshot's header and checks its format, machine name and version.
fn read_header(
    from: &mut SnapshotReader<'_>,
    name: &str,
    supported: u32,
) -> Result<Header, SnapshotError> {
    let head: Header = from.record()?;
    if head.format != SNAPSHOT_FORMAT || head.kind != name || head.version > supported {
        let Header { format, kind, version, .. } = head;
        let found = format!("machine {kind:?}, version {version}, in format {format}");
        let expected =
            format!("machine {name:?} up to version {supported} in format {SNAPSHOT_FORMAT}");
        return Err(SnapshotError::Kind { found, expected });
    }
    Ok(head)
}

/// Returns an error if the first bytes of a snapshot show that this machine cannot restore it.
pub(crate) fn unknown_snapshot(begin: &[u8], name: &str, supported: u32) -> Option<SnapshotError> {
    match read_header(&mut SnapshotReader::new(&mut &*begin), name, supported) {
        Err(unknown @ SnapshotError::Kind { .. }) => Some(unknown),
        Ok(_) | Err(SnapshotError::Short { .. } | SnapshotError::Unexpected { .. }) => None,
    }
}

impl HostState {
    fn base(&self) -> u64 {
        self.numbering.map_or(0, |it| it.base)
    }

    fn capacity(&self) -> EffectCapacity {
        EffectCapacity {
            outbox_count: self.outbox.len(),
            outbox_bytes: self.outbox.bytes(),
            outbox_count_max: OUTBOX_COUNT_MAX,
            outbox_bytes_max: OUTBOX_BYTES_MAX,
            timers: TIMERS_MAX.saturating_sub(self.timers.len()),
            timers_max: TIMERS_MAX,
            monitors: MONITORS_MAX.saturating_sub(self.monitors.len() + self.processes.len()),
            monitors_max: MONITORS_MAX,
        }
    }

    fn take(&mut self, requests: Vec<EffectRequest>, step: &mut Step) {
        for one in requests {
            match one {
                EffectRequest::Send(to, body) => {
                    let key = step.key();
                    step.effects.push(self.outbox.put(key, StoredEffect::send(to, body)));
                }
                EffectRequest::Append(command) => {
                    let key = step.key();
                    step.effects.push(self.outbox.put(key, StoredEffect::Append { command }));
                }
                EffectRequest::Timer(name, after) => self.timers.set(name, self.time.after(after)),
                EffectRequest::Cancel(name) => self.timers.cancel(&name),
                EffectRequest::Monitor(node) => {
                    self.monitors.entry(node).or_default();
                }
                EffectRequest::Demonitor(node) => {
                    self.monitors.remove(&node);
                }
                EffectRequest::MonitorProcess(process) => {
                    self.processes.insert(process);
                }
                EffectRequest::DemonitorProcess(process) => {
                    self.processes.remove(&process);
                }
            }
        }
    }

    fn halted_response(&self) -> Option<Response> {
        let (index, why) = self.halted.clone()?;
        Some(Response::Halted { index, why })
    }

    fn timer(&self) -> Option<LogTime> {
        if self.halted.is_some() { None } else { self.timers.next() }
    }

    /// Returns when the next timer fires or session expires.
    fn due(&self) -> Option<LogTime> {
        [self.timer(), self.sessions.next_expiry()].into_iter().flatten().min()
    }
}

impl<M: Machine> ErasedMachine for Hosted<M> {
    fn kind(&self) -> &'static str {
        M::NAME
    }

    fn apply(&mut self, at: Position, entry: &[u8]) -> Result<Applied, CannotApply> {
        let (stamp, request) = Stamp::split(entry)
            .map_err(|unknown| CannotApply::Format { index: at.index, format: unknown.0 })?;
        let (is_marked, request) =
            (M::STRICT_COMMANDS && strict::is_marked(request), Request::decode(request));
        if let Ok(Request::Command { since, body, .. }) = &request
            && is_marked
            && *since <= self.state.version
            && let Err(why) = strict::decode::<M::Command>(body)
        {
            return Err(CannotApply::Command { index: at.index, why });
        }
        let version = match &request {
            Ok(Request::Upgrade { to }) => Some(*to),
            Ok(Request::Command { since: load::LOAD, body, .. }) => load::Load::version_after(body),
            _ => None,
        };
        if let Some(to) = version.filter(|to| *to > M::VERSION) {
            return Err(CannotApply::TooOld { kind: M::NAME, version: to, known: M::VERSION });
        }
        if stamp.term == at.term {
            self.state.time = self.state.time.max(stamp.time);
            self.state.wall = self.state.wall.max(stamp.wall);
        }
        self.state.sessions.expire(self.state.time);
        let mut step = Step { at, base: self.state.base(), effects: Vec::new(), next: 0 };
        self.fire_timers(&mut step);
        let is_last = matches!(request, Ok(Request::End));
        let answer = self.execute(&mut step, request).encode();
        if let Some(numbering) = &mut self.state.numbering {
            numbering.greatest = numbering.base + at.index.max(at.term);
        }
        purlin_core::invariants::check(M::NAME, &|found| {
            self.state.sessions.find_violations(self.state.time, found);
            self.state.timers.find_violations(found);
            // A command that panicked may have left the machine half changed.
            if self.state.halted.is_none() && self.state.loading.is_empty() {
                self.machine.find_violations(found);
            }
        });
        Ok(Applied { answer, effects: step.effects, is_last })
    }

    fn check(&self, request: &[u8]) -> Result<(), Refused> {
        if request.len() > REQUEST_BYTES_MAX {
            return Err(Refused::AboveLimit {
                field: "bytes of a command".to_owned(),
                value: request.len() as u64,
                limit: REQUEST_BYTES_MAX as u64,
            });
        }
        let Request::Command { since, body, .. } = Request::decode(request)? else {
            return Ok(());
        };
        // An empty instance checks the commands of a machine on disk, without the group's version.
        let version = if self.disk_rows().is_some() { M::VERSION } else { self.state.version };
        // The group may be upgraded before the command is applied.
        if since > if M::STRICT_COMMANDS { M::VERSION } else { version } {
            return Ok(());
        }
        let checked = catch_unwind(AssertUnwindSafe(|| {
            let malformed = |value: String, why: String| Refused::Malformed {
                field: "command".to_owned(),
                value,
                why,
            };
            let command =
                if M::STRICT_COMMANDS { strict::decode(&body) } else { decode_whole(&body) };
            let command =
                command.map_err(|why| malformed(format!("of {} bytes", body.len()), why))?;
            if since > version { Ok(()) } else { self.machine.check(&command) }
        }));
        checked.unwrap_or_else(|panic| {
            Err(Refused::Malformed {
                field: "command".to_owned(),
                value: format!("of {} bytes", body.len()),
                why: format!("makes the machine's check panic: {}", panic_message(panic.as_ref())),
            })
        })
    }

    fn is_strict(&self) -> bool {
        M::STRICT_COMMANDS
    }

    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
        let mut into = SnapshotWriter::new(to);
        self.write(&mut into)?;
        into.finish()
    }

    fn restore(&mut self, from: &mut dyn Read) -> Result<(), SnapshotError> {
        let mut from = SnapshotReader::new(from);
        let restored = Self::read(&mut from)?;
        from.finish()?;
        *self = restored;
        Ok(())
    }

    fn wants_upgrade(&self) -> bool {
        self.machine.wants_upgrade()
    }

    fn wanted_version(&self) -> u32 {
        self.machine.wanted_version()
    }

    fn status(&self) -> Status {
        Status {
            time: self.state.time,
            wall: self.state.wall,
            version: self.state.version,
            supported: M::VERSION,
            due: self.state.due(),
            timer: self.state.timer(),
            sessions: self.state.sessions.len(),
            outbox: self.state.outbox.len(),
            halted: self.state.halted.clone(),
        }
    }

    fn outbox(&self, after: Option<EffectKey>, most: usize) -> Vec<IssuedEffect> {
        // The last command may have computed its effects from incomplete rows.
        if self.disk_rows().is_some_and(|rows| rows.check().is_err()) {
            return Vec::new();
        }
        self.state.outbox.after(after, most)
    }

    fn monitors(&self) -> Vec<(NodeName, Option<NodeStatus>)> {
        let monitors = self.state.monitors.iter().filter(|_| self.state.halted.is_none());
        monitors.map(|(node, reported)| (node.clone(), *reported)).collect()
    }

    fn processes(&self) -> BTreeSet<Process> {
        if self.state.halted.is_some() { BTreeSet::new() } else { self.state.processes.clone() }
    }

    fn digest(&self) -> u64 {
        let mut digest = DigestWriter(Fnv1a::new());
        self.snapshot(&mut digest)
            .expect("hashing cannot fail, and records are within their limit");
        let stored = self.disk_rows().filter(|rows| rows.has_file());
        let rows =
            stored.into_iter().flat_map(|rows| rows.range(Bound::Unbounded, Bound::Unbounded));
        rows.fold(digest.0, |hash, (key, value)| hash_row(hash, &key, &value)).finish()
    }

    fn tell(&self, query: &[u8]) -> Option<QueryReply> {
        self.machine.query(query)
    }

    fn machine(&self) -> &dyn Any {
        &self.machine
    }

    fn is_blank(&self) -> bool {
        let hash = |machine: &M| {
            let mut digest = DigestWriter(Fnv1a::new());
            machine.snapshot(&mut SnapshotWriter::new(&mut digest)).ok()?;
            Some(digest.0.finish())
        };
        let rows = self.disk_rows().map(|it| it.range(Bound::Unbounded, Bound::Unbounded));
        self.state.timers.len() == 0
            && rows.into_iter().flatten().next().is_none()
            && hash(&self.machine).is_some_and(|own| hash(&M::default()) == Some(own))
    }

    fn disk_rows(&self) -> Option<&Rows> {
        self.machine.disk_rows()
    }

    fn disk_rows_mut(&mut self) -> Option<&mut Rows> {
        self.machine.disk_rows_mut()
    }
}

/// Returns a panic's message, truncated to `REASON_BYTES_MAX`.
fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = purlin_core::error::panic_message(panic).unwrap_or("a panic without words");
    truncate_reason(text).to_owned()
}

/// Truncates `text` to `REASON_BYTES_MAX` at a character boundary.
pub(crate) fn truncate_reason(text: &str) -> &str {
    let end = (0..=text.len().min(REASON_BYTES_MAX)).rev().find(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}

/// Adds a row to a digest.
pub(crate) fn hash_row(hash: Fnv1a, key: &[u8], value: &[u8]) -> Fnv1a {
    let add =
        |hash: Fnv1a, bytes: &[u8]| hash.update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
    add(add(hash, key), value)
}

/// 64-bit FNV-1a. Detects accidental divergence, but is not collision resistant.
pub(crate) struct DigestWriter(pub(crate) Fnv1a);

impl Write for DigestWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
