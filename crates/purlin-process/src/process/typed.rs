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
    link::relations::Relations,
    mailbox::{Mailbox, NeedsSweep, PushError, envelope::Body, limits::Usage, signal::Signal},
    process::{
        startup::Startup,
        untyped::{Control, Core},
    },
    system::System,
};

/// Decodes a remote message into an envelope. Only processes spawned for remote use have one.
pub(crate) type Decode<S> = fn(MessageKind, &[u8], Inbound) -> Result<Envelope<S>, Undelivered>;

pub(crate) struct Process<S: Server> {
    pub(crate) core: Core,
    pub(crate) system: Arc<System>,
    pub(crate) mailbox: Mailbox<S>,
    decode: Option<Decode<S>>,
}

impl<S: Server> Process<S> {
    pub(super) fn new(
        system: &Arc<System>,
        process: ProcessId,
        options: &SpawnOptions,
        startup: &Startup,
        decode: Option<Decode<S>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            core: Core::new(system, process, S::KIND, options, startup),
            system: Arc::clone(system),
            mailbox: Mailbox::new(options.mailbox),
            decode,
        })
    }

    pub(crate) fn push(
        self: &Arc<Self>,
        envelope: Envelope<S>,
        within: Option<Duration>,
    ) -> Result<(), PushError<S>> {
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
                    self.mailbox.wake_next_sender();
                    return Ok(());
                }
                Err(PushError::Closed(_)) => {
                    return Err(CastError::NoProcess(Callee::Id(self.core.pid.process)));
                }
                Err(PushError::Full(refused, usage)) => {
                    envelope = refused;
                    let timeout = at_most.saturating_sub(waited);
                    let capacity_freed =
                        tokio::time::timeout(timeout, self.mailbox.capacity_freed(usage)).await;
                    if capacity_freed.is_err() {
                        return Err(self.overloaded(usage));
                    }
                }
            }
        }
    }

    pub(crate) fn overloaded(&self, usage: Usage) -> CastError {
        let limits = &self.mailbox.limits;
        CastError::Overloaded {
            messages: usage.messages,
            bytes: usage.bytes,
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
            Err(PushError::Full(_, usage)) => Err(self.overloaded(usage)),
            Err(PushError::Closed(_)) => {
                Err(CastError::NoProcess(Callee::Id(self.core.pid.process)))
            }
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
        let is_call = inbound.reply.is_some();
        let mut envelope = match decode(kind, payload, inbound) {
            Ok(envelope) => envelope,
            Err(undelivered) => return Err(undelivered.refuse()),
        };
        if is_call
            && let Body::Cast(call) = &mut envelope.body
            && let Err(refusal) = call.admit(&self.system, &mut envelope.deadline)
        {
            envelope.fail(refusal.clone().into());
            return Err(refusal.into());
        }
        envelope.bytes = envelope.bytes.max(payload.len());
        // No timeout is passed, so the mailbox need not be registered with the deadline sweeper.
        let (envelope, error) = match self.mailbox.push(envelope, None, &self.system.deadlines) {
            Ok(NeedsSweep(_)) => return Ok(()),
            Err(PushError::Full(envelope, usage)) => (envelope, self.overloaded(usage)),
            Err(PushError::Closed(envelope)) => {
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

    fn usage(&self) -> Usage {
        self.mailbox.usage()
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
        startup: &Startup,
    ) -> Self {
        Self {
            pid: Pid { node: system.node.clone(), process },
            kind,
            name: options.name.as_deref().map(Arc::from),
            parent: startup.parent.as_ref().map(AnyProcess::id),
            restarts: startup.restarts,
            started_at: system.clock.now(),
            drain_within: options.drain_within,
            relations: Relations::new(),
            traps_exit: AtomicBool::new(options.trap_exit),
            phase: AtomicU8::new(Phase::Starting as u8),
            task: OnceLock::new(),
        }
    }
}
