//! A process with the mailbox for its type of server.

use std::{
    any::Any,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU8},
    },
    time::Duration,
};

use purlin_core::Instant;

use crate::{
    AnyProcess, CallError, Callee, CastError, Envelope, Inbound, Info, MailboxLimits, MessageKind,
    MonitorId, Phase, Pid, ProcessId, Server, SpawnOptions, Swept, Undelivered,
    link::relations::Ties,
    mailbox::{Mailbox, Refused, Watch, limits::Fill, signal::Signal},
    process::{
        startup::Birth,
        untyped::{Control, Core},
    },
    system::System,
};

/// Decodes a remote message into an envelope. Only processes spawned for remote use have one.
pub(crate) type Decode<S> = fn(MessageKind, &[u8], Inbound) -> Result<Envelope<S>, Undelivered>;

pub(crate) struct Process<S: Server> {
    pub(crate) core: Core,
    pub(super) system: Arc<System>,
    pub(crate) mailbox: Mailbox<S>,
    decode: Option<Decode<S>>,
}

impl<S: Server> Process<S> {
    pub(super) fn new(
        system: &Arc<System>,
        process: ProcessId,
        options: &SpawnOptions,
        birth: &Birth,
        decode: Option<Decode<S>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            core: Core::new(system, process, S::KIND, options, birth),
            system: Arc::clone(system),
            mailbox: Mailbox::new(options.mailbox),
            decode,
        })
    }

    pub(crate) fn push(
        self: &Arc<Self>,
        envelope: Envelope<S>,
        within: Option<Duration>,
    ) -> Result<(), Refused<S>> {
        let deadlines = &self.system.deadlines;
        let watch = self.mailbox.push(envelope, within, deadlines)?;
        if watch.0 {
            deadlines.watch(Arc::clone(self) as Arc<dyn Swept>);
        }
        Ok(())
    }

    /// Enqueues a message, waiting up to `at_most` for capacity.
    pub(crate) async fn push_within(
        self: &Arc<Self>,
        mut envelope: Envelope<S>,
        at_most: Duration,
        within: Option<Duration>,
    ) -> Result<(), CastError> {
        let clock = &self.system.clock;
        let start = clock.now();
        loop {
            let waited = clock.now() - start;
            let left = within.map(|within| within.saturating_sub(waited));
            match self.push(envelope, left) {
                Ok(()) => {
                    self.mailbox.pass_on_room();
                    return Ok(());
                }
                Err(Refused::Closed(_)) => {
                    return Err(CastError::NoProcess(Callee::Id(self.core.pid.process)));
                }
                Err(Refused::Full(refused, fill)) => {
                    envelope = refused;
                    let patience = at_most.saturating_sub(waited);
                    let room = tokio::time::timeout(patience, self.mailbox.room(fill)).await;
                    if room.is_err() {
                        return Err(self.overloaded(fill));
                    }
                }
            }
        }
    }

    pub(crate) fn overloaded(&self, fill: Fill) -> CastError {
        let limits = &self.mailbox.limits;
        CastError::Overloaded {
            messages: fill.messages,
            bytes: fill.bytes,
            messages_max: limits.messages_max,
            bytes_max: limits.bytes_max,
        }
    }
}

impl<S: Server> Swept for Process<S> {
    fn sweep(&self, now: Instant) -> bool {
        self.mailbox.sweep(now)
    }
}

impl<S: Server> Control for Process<S> {
    fn core(&self) -> &Core {
        &self.core
    }

    fn age(&self) -> Duration {
        self.system.clock.now() - self.core.started_at
    }

    fn next_monitor(&self) -> MonitorId {
        self.system.next_monitor()
    }

    fn raise(&self, signal: Signal) -> bool {
        self.mailbox.raise(signal)
    }

    fn push_info(&self, info: Info) {
        self.mailbox.push_info(info);
    }

    fn send_info(self: Arc<Self>, value: Box<dyn Any + Send>) -> Result<(), CastError> {
        match self.push(Envelope::info(Info::Message(value)), None) {
            Ok(()) => Ok(()),
            Err(Refused::Full(_, fill)) => Err(self.overloaded(fill)),
            Err(Refused::Closed(_)) => Err(CastError::NoProcess(Callee::Id(self.core.pid.process))),
        }
    }

    fn receive(
        &self,
        kind: MessageKind,
        payload: &[u8],
        inbound: Inbound,
    ) -> Result<(), CallError> {
        let Some(decode) = self.decode else {
            let error = CallError::UnknownMessage { kind, server: S::KIND.to_owned() };
            return Err(inbound.refuse(error));
        };
        let mut envelope = match decode(kind, payload, inbound) {
            Ok(envelope) => envelope,
            Err(undelivered) => return Err(undelivered.refuse()),
        };
        envelope.bytes = envelope.bytes.max(payload.len());
        // No timeout is passed, so the mailbox need not be registered with the deadline sweeper.
        let (envelope, error) = match self.mailbox.push(envelope, None, &self.system.deadlines) {
            Ok(Watch(_)) => return Ok(()),
            Err(Refused::Full(envelope, fill)) => (envelope, self.overloaded(fill)),
            Err(Refused::Closed(envelope)) => {
                (envelope, CastError::NoProcess(Callee::Id(self.core.pid.process)))
            }
        };
        let error = CallError::from(error);
        envelope.fail(error.clone());
        Err(error)
    }

    fn is_open(&self) -> bool {
        self.mailbox.is_open()
    }

    fn fill(&self) -> Fill {
        self.mailbox.fill()
    }

    fn limits(&self) -> MailboxLimits {
        self.mailbox.limits
    }

    fn handled(&self) -> u64 {
        self.mailbox.handled()
    }

    fn dropped(&self) -> u64 {
        self.mailbox.dropped()
    }

    fn current_name(&self) -> &'static str {
        self.mailbox.current_name()
    }

    fn is_remote(&self) -> bool {
        self.decode.is_some()
    }

    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }
}

impl Core {
    fn new(
        system: &System,
        process: ProcessId,
        kind: &'static str,
        options: &SpawnOptions,
        birth: &Birth,
    ) -> Self {
        Self {
            pid: Pid { node: system.node.clone(), process },
            kind,
            name: options.name.as_deref().map(Arc::from),
            parent: birth.parent.as_ref().map(AnyProcess::id),
            restarts: birth.restarts,
            started_at: system.clock.now(),
            drain_within: options.drain_within,
            ties: Ties::new(),
            traps_exit: AtomicBool::new(options.trap_exit),
            phase: AtomicU8::new(Phase::Starting as u8),
            task: OnceLock::new(),
        }
    }
}
