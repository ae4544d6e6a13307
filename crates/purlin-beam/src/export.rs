//! Processes of this node that BEAM nodes can reach, and proxies for BEAM processes.

use std::{
    any::TypeId,
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt as _;
use purlin_core::Outcome;
use purlin_process::{
    __private::MessageVisitor, AnyProcess, Context, DownSink, ExitReason, Handle, MonitorId,
    Monitored as _, ProcessId, ProcessRef, RemoteMessage, RemoteServer, Server, SpawnOptions,
};

use crate::{
    BeamError, Pid, Term,
    node::{Arrival, Caller, Endpoint, Node, Work},
};

/// A caller's own timeout is not sent, so this bounds a call that never ends.
const CALL_WITHIN: Duration = Duration::from_secs(600);

/// Passes a request to a process, if it is of the function's type.
type Dispatch = for<'a> fn(Request<'a>, &AnyProcess) -> Result<Work, Request<'a>>;

#[derive(Default)]
pub(crate) struct Exports {
    pids: BTreeMap<ProcessId, Pid>,
    types: Arc<BTreeMap<TypeId, Dispatch>>,
}

/// A process that has a pid, because it is exported or in a mapped group.
struct Exported {
    process: AnyProcess,
    /// Set when a cast has waited in vain, so that one stuck process does not stall the connection.
    is_stuck: Arc<AtomicBool>,
}

struct Request<'a> {
    node: &'a Arc<Node>,
    is_stuck: &'a Arc<AtomicBool>,
    caller: Option<Caller>,
    term: Term,
}

/// A request with its arguments split off, for the process that handles it.
struct Selected<'a, S: Server>(Request<'a>, ProcessRef<S>);

struct OnExit(Weak<Node>, Pid);

/// Stands for a BEAM process in a group or a link. It exits when that process exits.
pub(crate) struct Proxy;

impl Node {
    /// Lets BEAM nodes call the processes of type `S` that have a pid.
    pub(crate) fn export_type<S: RemoteServer>(&self) {
        Arc::make_mut(&mut self.exports.lock().types).insert(TypeId::of::<S>(), dispatch::<S>);
    }

    pub(crate) fn export<S: RemoteServer>(
        self: &Arc<Self>,
        name: &str,
        process: &AnyProcess,
    ) -> Result<(), BeamError> {
        let local_name = process.name().map(str::to_owned);
        // A supervisor starts the successor under the same local name.
        let successor = move |node: &Arc<Self>| {
            let process = node.processes.whereis::<S>(local_name.as_deref()?)?;
            Some(node.pid_of(&process.untyped()))
        };
        self.register(name, Some(self.pid_of(process)), Some(Arc::new(successor)))?;
        self.export_type::<S>();
        Ok(())
    }

    /// Returns the pid of a process. The first call creates it.
    pub(crate) fn pid_of(self: &Arc<Self>, process: &AnyProcess) -> Pid {
        let mut exports = self.exports.lock();
        if let Some(pid) = exports.pids.get(&process.id()) {
            return pid.clone();
        }
        let pid = self.new_pid();
        self.attach(
            &pid,
            Arc::new(Exported { process: process.clone(), is_stuck: Arc::default() }),
        );
        exports.pids.insert(process.id(), pid.clone());
        drop(exports);
        let on_exit = Arc::new(OnExit(Arc::downgrade(self), pid.clone()));
        process.watch(self.processes.next_monitor(), on_exit).forever();
        pid
    }

    pub(crate) async fn spawn_proxy(
        &self,
        linked: Option<AnyProcess>,
    ) -> Result<AnyProcess, BeamError> {
        let spawned = self.processes.spawn::<Proxy>(linked, SpawnOptions::default()).await;
        spawned.map(|it| it.untyped()).map_err(|why| BeamError::Invalid(why.to_string()))
    }
}

impl Endpoint for Exported {
    fn receive(&self, arrival: &Arrival<'_>, message: Term) -> Work {
        let (caller, term) = match arrival.call(message) {
            Ok((caller, term)) => (Some(caller), term),
            Err(Term::Tuple(mut cast)) if matches!(&cast[..], [tag, _] if tag.as_atom() == Some("$gen_cast")) => {
                (None, cast.swap_remove(1))
            }
            Err(other) => {
                if let Some(("system", [from, _])) = other.tagged()
                    && let Some(caller) = arrival.caller(from)
                {
                    caller.refuse(Outcome::NotDone, "an export takes no system messages");
                    return Work::Done;
                }
                if let Err(why) = self.process.send_info(other) {
                    arrival.node.dropped("undelivered", &format!("dropped a message: {why}"));
                }
                return Work::Done;
            }
        };
        let mut request = Request { node: arrival.node, is_stuck: &self.is_stuck, caller, term };
        let types = Arc::clone(&arrival.node.exports.lock().types);
        for dispatch in types.values() {
            match dispatch(request, &self.process) {
                Ok(work) => return work,
                Err(of_another_type) => request = of_another_type,
            }
        }
        request.refuse(&format!("servers of the kind {} are not exported", self.process.kind()))
    }

    fn linked_exit(&self, node: &Node, reason: ExitReason) {
        if self.process.kind() == Proxy::KIND {
            return self.process.stop(reason);
        }
        // The exit of a linked proxy has the same effects as that of any linked process.
        let (processes, linked) = (node.processes.clone(), Some(self.process.clone()));
        node.spawn(async move {
            if let Ok(proxy) = processes.spawn::<Proxy>(linked, SpawnOptions::default()).await {
                proxy.stop(reason);
            }
        });
    }
}

#[allow(clippy::result_large_err, reason = "the error returns the argument")]
fn dispatch<'a, S: RemoteServer>(
    mut request: Request<'a>,
    process: &AnyProcess,
) -> Result<Work, Request<'a>> {
    let Some(process) = process.downcast::<S>() else { return Err(request) };
    let method = match &mut request.term {
        Term::Atom(_) => std::mem::replace(&mut request.term, Term::Tuple(Vec::new())),
        Term::Tuple(elements) if matches!(elements.first(), Some(Term::Atom(_))) => {
            elements.remove(0)
        }
        other => other.clone(),
    };
    let selected = S::select(method.as_atom().unwrap_or_default(), Selected(request, process));
    Ok(selected.unwrap_or_else(|Selected(request, _)| {
        let methods = Vec::from_iter(S::METHODS.iter().map(|it| format!(":{it}"))).join(", ");
        request.refuse(&format!(
            "{} has no method {}: send :name or {{:name, arguments...}} with one of {methods}",
            S::KIND,
            method.brief()
        ))
    }))
}

impl<S: Server> MessageVisitor<S> for Selected<'_, S> {
    type Output = Work;

    fn visit<M: RemoteMessage>(self) -> Work
    where
        S: Handle<M>,
    {
        let Self(mut request, process) = self;
        let message = match std::mem::replace(&mut request.term, Term::Integer(0)).into_value::<M>()
        {
            Ok(message) => message,
            Err(why) => return request.refuse(&format!("invalid arguments of {}: {why}", M::NAME)),
        };
        let Some(caller) = request.caller.take() else { return request.cast(process, message) };
        Work::Beside(Box::pin(async move {
            match process.call_within(message, CALL_WITHIN).await.map(|it| Term::from_value(&it)) {
                Ok(Ok(reply)) => caller.reply(reply),
                Ok(Err(why)) => {
                    caller.refuse(Outcome::Unknown, &format!("the reply cannot be sent: {why}"))
                }
                Err(why) => caller.refuse(why.outcome(), &why.to_string()),
            }
        }))
    }
}

impl Request<'_> {
    fn cast<S: Handle<M>, M: RemoteMessage>(self, process: ProcessRef<S>, message: M) -> Work {
        let (node, is_stuck) = (Arc::clone(self.node), Arc::clone(self.is_stuck));
        Work::Before(
            async move {
                let sent = if is_stuck.load(Ordering::Relaxed) {
                    process.try_cast(message)
                } else {
                    process.cast(message).await
                };
                is_stuck.store(sent.is_err(), Ordering::Relaxed);
                if let Err(why) = sent {
                    node.dropped("undelivered", &format!("dropped a cast of {}: {why}", M::NAME));
                }
            }
            .boxed(),
        )
    }

    fn refuse(self, why: &str) -> Work {
        match self.caller {
            Some(caller) => caller.refuse(Outcome::NotDone, why),
            None => self.node.dropped("undelivered", &format!("dropped a cast: {why}")),
        }
        Work::Done
    }
}

impl DownSink for OnExit {
    fn down(&self, _: MonitorId, process: &purlin_process::Pid, reason: &ExitReason) {
        let Some(node) = self.0.upgrade() else { return };
        node.exports.lock().pids.remove(&process.process);
        let tagged = |tag, text| Term::tuple([Term::atom(tag), Term::text(text)]);
        let reason = match reason {
            ExitReason::Stopped(why) => tagged("shutdown", why),
            ExitReason::Panicked(why) | ExitReason::Failed(why) => tagged(reason.as_str(), why),
            ExitReason::NoProcess => Term::atom("noproc"),
            other => Term::atom(other.as_str()),
        };
        node.exit(&self.1, &reason);
    }
}

pub(crate) fn exit_reason(reason: &Term) -> ExitReason {
    match (reason.as_atom(), reason.tagged()) {
        (Some("normal"), _) => ExitReason::Normal,
        (Some("shutdown"), _) => ExitReason::Shutdown,
        (Some("killed"), _) => ExitReason::Killed,
        (Some("noproc"), _) => ExitReason::NoProcess,
        (_, Some(("shutdown", [why]))) => ExitReason::stopped(why.brief()),
        _ => ExitReason::failed(reason.brief()),
    }
}

impl Server for Proxy {
    const KIND: &str = "beam.process";
    type Args = Option<AnyProcess>;

    async fn init(linked: Self::Args, context: &mut Context<Self>) -> Result<Self, ExitReason> {
        linked.into_iter().for_each(|process| context.link(process));
        Ok(Self)
    }
}
