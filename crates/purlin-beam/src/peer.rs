//! One connected BEAM node: the bytes that wait for it, and the monitors and links that end with it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::{
    BeamError, Pid, Reference, Term,
    signal::{self, Target},
};

/// Above this, an application's messages wait.
const FULL_BYTES: usize = 8 << 20;
/// Above this, the connection closes, because replies and exits must not be dropped.
const OUTPUT_BYTES_MAX: usize = 64 << 20;
/// A peer that stays full for this long no longer slows its senders down.
const STALLED_AFTER: Duration = Duration::from_secs(2);
/// The monitors and links that one peer may hold.
pub(crate) const RELATIONS_MAX: usize = 1 << 20;

pub(crate) struct Peer {
    pub(crate) name: Arc<str>,
    pub(crate) address: SocketAddr,
    /// The release of OTP, once it is known.
    pub(crate) release: OnceLock<String>,
    pub(crate) closing: CancellationToken,
    /// `None` after the connection has ended.
    pub(crate) relations: Mutex<Option<Relations>>,
    output: Mutex<Output>,
    has_output: Notify,
    has_written: Notify,
}

#[derive(Default)]
struct Output {
    bytes: Vec<u8>,
    is_writing: bool,
    is_stalled: bool,
}

#[derive(Default)]
pub(crate) struct Relations {
    /// The peer's monitors on processes of this node, each with its owner.
    pub(crate) monitors: BTreeMap<(Target, Option<Reference>), Pid>,
    /// Pairs of a pid of this node and one of the peer.
    pub(crate) links: BTreeSet<(Pid, Option<Pid>)>,
    /// This node's calls and monitors.
    pub(crate) waiters: BTreeMap<Reference, Waiter>,
}

pub(crate) type Waiter = Box<dyn FnOnce(Response) + Send>;

/// What ends a call or a monitor.
#[derive(Debug)]
pub(crate) enum Response {
    Reply(Term),
    Down(Term),
    NotSpawned,
    Disconnected,
}

/// A call or a monitor. Dropping it ends the wait.
pub(crate) struct Awaited {
    peer: Arc<Peer>,
    reference: Reference,
    demonitor: Option<Term>,
}

impl Peer {
    pub(crate) fn new(name: Arc<str>, address: SocketAddr, closing: CancellationToken) -> Self {
        Self {
            name,
            address,
            closing,
            release: OnceLock::new(),
            relations: Mutex::new(Some(Relations::default())),
            output: Mutex::default(),
            has_output: Notify::new(),
            has_written: Notify::new(),
        }
    }

    /// Queues a signal.
    pub(crate) fn send(&self, control: &Term, message: Option<&Term>) -> Result<(), BeamError> {
        let mut output = self.output.lock();
        if output.bytes.len() > OUTPUT_BYTES_MAX && !self.closing.is_cancelled() {
            tracing::warn!(node = %self.name, "closing the connection to a BEAM node that does not read");
            self.closing.cancel();
        }
        if self.closing.is_cancelled() {
            return Err(self.gone());
        }
        let was_empty = output.bytes.is_empty();
        signal::encode(control, message, &mut output.bytes)?;
        drop(output);
        if was_empty {
            self.has_output.notify_one();
        }
        Ok(())
    }

    /// Queues a signal of the protocol. If the connection is closed, the peer notices that instead.
    pub(crate) fn notify(&self, control: &Term, message: Option<&Term>) {
        if let Err(BeamError::Invalid(why)) = self.send(control, message) {
            tracing::warn!(node = %self.name, why, "cannot encode a signal to a BEAM node");
        }
    }

    /// Waits until an application's message may be queued.
    pub(crate) async fn ready(&self) -> Result<(), BeamError> {
        let is_ready = |it: &Output| it.bytes.len() < FULL_BYTES;
        if is_ready(&self.output.lock()) {
            return Ok(());
        }
        self.until(STALLED_AFTER, |it| is_ready(it) || it.is_stalled).await;
        let mut output = self.output.lock();
        output.is_stalled = !is_ready(&output);
        if output.is_stalled { Err(BeamError::Full(self.name.to_string())) } else { Ok(()) }
    }

    /// Waits a short time until all queued signals are written.
    pub(crate) async fn flush(&self) {
        self.until(STALLED_AFTER, |it| it.bytes.is_empty() && !it.is_writing).await;
    }

    /// Reports that `written` was written, and waits for the next bytes.
    pub(crate) async fn next_output(&self, written: &mut Vec<u8>) {
        written.clear();
        written.shrink_to(1 << 20);
        loop {
            {
                let mut output = self.output.lock();
                std::mem::swap(&mut output.bytes, written);
                (output.is_writing, output.is_stalled) = (!written.is_empty(), false);
            }
            self.has_written.notify_waiters();
            if !written.is_empty() {
                return;
            }
            self.has_output.notified().await;
        }
    }

    /// Queues an empty frame, unless other bytes wait.
    pub(crate) fn tick(&self) {
        let mut output = self.output.lock();
        if output.bytes.is_empty() {
            output.bytes.extend([0; 4]);
            self.has_output.notify_one();
        }
    }

    /// Calls `waiter` once with the response that carries `reference`, but never from this call.
    pub(crate) fn expect(
        self: &Arc<Self>,
        reference: &Reference,
        waiter: impl FnOnce(Response) + Send + 'static,
    ) -> Result<Awaited, BeamError> {
        let mut relations = self.relations.lock();
        relations
            .as_mut()
            .ok_or_else(|| self.gone())?
            .waiters
            .insert(reference.clone(), Box::new(waiter));
        Ok(Awaited { peer: Arc::clone(self), reference: reference.clone(), demonitor: None })
    }

    /// As [`Peer::expect`], and monitors `target` with the reference.
    pub(crate) fn monitor(
        self: &Arc<Self>,
        (from, target, reference): (&Pid, &Target, &Reference),
        waiter: impl FnOnce(Response) + Send + 'static,
    ) -> Result<Awaited, BeamError> {
        let mut awaited = self.expect(reference, waiter)?;
        let fields =
            [Term::Pid(from.clone()), target.to_term(), Term::Reference(reference.clone())];
        self.send(&signal::control(signal::MONITOR, fields.clone()), None)?;
        awaited.demonitor = Some(signal::control(signal::DEMONITOR, fields));
        Ok(awaited)
    }

    pub(crate) fn respond(&self, reference: &Reference, response: Response) {
        if let Some(waiter) = self.with(|it| it.waiters.remove(reference)).flatten() {
            waiter(response);
        }
    }

    /// Ends the peer's monitor with `reason`. Returns whether it existed.
    pub(crate) fn down(&self, target: Target, reference: Reference, reason: &Term) -> bool {
        let fields = (target.to_term(), Term::Reference(reference.clone()));
        let owner = self.with(|it| it.monitors.remove(&(target, Some(reference)))).flatten();
        let down = owner.map(|it| {
            signal::control(signal::DOWN, [fields.0, Term::Pid(it), fields.1, reason.clone()])
        });
        down.map(|it| self.notify(&it, None)).is_some()
    }

    /// Ends a link with `reason`, if it exists.
    pub(crate) fn exit(&self, from: &Pid, to: Pid, reason: &Term) {
        if self.with(|it| it.links.remove(&(from.clone(), Some(to.clone())))) == Some(true) {
            let fields = [Term::Pid(from.clone()), Term::Pid(to), reason.clone()];
            self.notify(&signal::control(signal::EXIT, fields), None);
        }
    }

    /// Notifies the peer's monitors and links that a process of this node has exited.
    pub(crate) fn exited(&self, target: &Target, reason: &Term) {
        // `None` sorts first, so it begins the range of a process.
        let related = self.with(|it| {
            let monitors =
                it.monitors.range((target.clone(), None)..).take_while(|(key, _)| key.0 == *target);
            let links = match target {
                Target::Pid(pid) => it
                    .links
                    .range((pid.clone(), None)..)
                    .take_while(|it| it.0 == *pid)
                    .cloned()
                    .collect(),
                Target::Name(_) => Vec::new(),
            };
            (Vec::from_iter(monitors.filter_map(|(key, _)| key.1.clone())), links)
        });
        let (monitors, links) = related.unwrap_or_default();
        for reference in monitors {
            self.down(target.clone(), reference, reason);
        }
        for (from, to) in links.into_iter().filter_map(|(from, to)| Some((from, to?))) {
            self.exit(&from, to, reason);
        }
    }

    pub(crate) fn with<T>(&self, act: impl FnOnce(&mut Relations) -> T) -> Option<T> {
        self.relations.lock().as_mut().map(act)
    }

    async fn until(&self, within: Duration, holds: impl Fn(&Output) -> bool) {
        let reached = async {
            loop {
                let written = self.has_written.notified();
                if holds(&self.output.lock()) {
                    return;
                }
                written.await;
            }
        };
        drop(tokio::time::timeout(within, self.closing.run_until_cancelled(reached)).await);
    }

    fn gone(&self) -> BeamError {
        BeamError::Unreachable {
            node: self.name.to_string(),
            why: "the connection has closed".to_owned(),
        }
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        drop(self.peer.with(|it| it.waiters.remove(&self.reference)));
        self.demonitor.iter().for_each(|it| self.peer.notify(it, None));
    }
}
