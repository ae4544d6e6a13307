//! Requests to BEAM processes and functions.

use std::{fmt, sync::Arc, time::Duration};

use purlin_process::{AnyProcess, DownSink, MonitorId, Monitored, ProcessId, Unwatch};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout, timeout_at},
};

use crate::{
    BeamError, Term, TermError,
    export::exit_reason,
    name::Destination,
    node::Node,
    peer::{Peer, Response},
    signal::{self, Target},
};

/// A process on a BEAM node, by its pid or its registered name. Cheap to clone.
///
/// A Purlin process can monitor it with `Context::monitor`. The pid in `Info::Down` then has no meaning.
#[derive(Clone)]
pub struct BeamProcess {
    pub(crate) node: Arc<Node>,
    pub(crate) on: Destination,
    pub(crate) target: Target,
    pub(crate) within: Duration,
}

impl BeamProcess {
    /// Returns the same process with another deadline, which includes connecting.
    #[must_use]
    pub fn within(&self, within: Duration) -> Self {
        Self { within, ..self.clone() }
    }

    /// Sends `request` as `GenServer.call` does, and waits for the reply.
    ///
    /// # Errors
    /// [`BeamError::outcome`] states whether the process may have acted.
    pub async fn call<R: DeserializeOwned>(
        &self,
        request: &impl Serialize,
    ) -> Result<R, BeamError> {
        let (request, deadline) = (self.checked(request)?, deadline(self.within));
        let peer = ready(&self.node, &self.on, deadline).await?;
        let (root, reference, (waiter, response)) =
            (&self.node.root, self.node.new_reference(), waiter());
        let _monitor = peer.monitor((root, &self.target, &reference), waiter)?;
        let from = Term::tuple([Term::Pid(root.clone()), Term::Reference(reference)]);
        peer.send(
            &self.target.envelope(root),
            Some(&Term::tuple([Term::atom("$gen_call"), from, request])),
        )?;
        match timeout_at(deadline, response).await.or(Err(BeamError::NoReply(self.within)))? {
            Ok(Response::Reply(reply)) => reply.into_value().map_err(BeamError::ReplyUndecodable),
            Ok(Response::Down(reason)) if reason.as_atom() == Some("noproc") => {
                Err(BeamError::NoProcess(format!("{self:?}")))
            }
            Ok(Response::Down(reason)) => Err(exited(reason)),
            _ => Err(BeamError::Disconnected(peer.name.to_string())),
        }
    }

    /// Sends `request` as `GenServer.cast` does. It is lost if the process or the connection ends first.
    ///
    /// # Errors
    /// Nothing was sent.
    pub async fn cast(&self, request: &impl Serialize) -> Result<(), BeamError> {
        self.post(Term::tuple([Term::atom("$gen_cast"), self.checked(request)?])).await
    }

    /// Sends a plain message, which a GenServer receives in `handle_info`.
    ///
    /// # Errors
    /// Nothing was sent.
    pub async fn send(&self, message: &impl Serialize) -> Result<(), BeamError> {
        self.post(self.checked(message)?).await
    }

    /// Waits until the process exits, and returns the reason. As in Erlang, it is `:noproc` if there is no
    /// such process, and `:noconnection` if its node is unreachable. In that case the process may still run.
    pub async fn exited(&self) -> Term {
        let reason = async {
            let (peer, (waiter, response)) = (self.node.connect(&self.on).await.ok()?, waiter());
            let _monitor = peer
                .monitor((&self.node.root, &self.target, &self.node.new_reference()), waiter)
                .ok()?;
            if let Ok(Response::Down(reason)) = response.await { Some(reason) } else { None }
        };
        reason.await.unwrap_or_else(|| Term::atom("noconnection"))
    }

    /// Starts a local process that is linked to this one, and exits with it. Pass it to `Context::link`:
    /// the failure of either side then ends the other.
    ///
    /// # Errors
    /// There is no such process, or its node is unreachable. No link exists then.
    pub async fn link(&self) -> Result<AnyProcess, BeamError> {
        let peer = ready(&self.node, &self.on, deadline(self.within)).await?;
        let to = match &self.target {
            Target::Pid(pid) => pid.clone(),
            name @ Target::Name(_) => match apply(
                &self.node,
                &peer,
                ("erlang", "whereis", vec![name.to_term()]),
                self.within,
            )
            .await?
            {
                Term::Pid(pid) => pid,
                _ => return Err(BeamError::NoProcess(format!("{self:?}"))),
            },
        };
        let proxy = self.node.spawn_proxy(None).await?;
        let from = self.node.pid_of(&proxy);
        peer.with(|it| it.links.insert((from.clone(), Some(to.clone()))));
        let link = signal::control(signal::LINK, [Term::Pid(from), Term::Pid(to)]);
        peer.send(&link, None).inspect_err(|_| proxy.kill())?;
        Ok(proxy)
    }

    async fn post(&self, message: Term) -> Result<(), BeamError> {
        let peer = ready(&self.node, &self.on, deadline(self.within)).await?;
        peer.send(&self.target.envelope(&self.node.root), Some(&message))
    }

    fn checked(&self, message: &impl Serialize) -> Result<Term, BeamError> {
        let is_default_scope = matches!(&self.target, Target::Name(it) if ["pg", crate::phoenix::SCOPE].contains(&&**it));
        if is_default_scope || self.node.scopes.lock().iter().any(|scope| scope.is(&self.target)) {
            return Err(BeamError::Invalid(format!(
                "{self:?} is a :pg scope, which an unknown message would end"
            )));
        }
        Ok(Term::from_value(message)?)
    }
}

impl Monitored for BeamProcess {
    fn watch(&self, monitor: MonitorId, sink: Arc<dyn DownSink>) -> Unwatch {
        let process = self.clone();
        let task = self.node.spawn(async move {
            let pid = purlin_process::Pid {
                node: process.node.processes.node().clone(),
                process: ProcessId(0),
            };
            sink.down(monitor, &pid, &exit_reason(&process.exited().await));
        });
        Unwatch::new(move || task.abort())
    }
}

impl fmt::Debug for BeamProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}", self.target.to_term(), self.on.name)
    }
}

pub(crate) fn deadline(within: Duration) -> Instant {
    // `Duration::MAX` would overflow.
    Instant::now() + within.min(Duration::from_secs(365 * 24 * 3_600))
}

/// Returns a connection that accepts a message.
pub(crate) async fn ready(
    node: &Arc<Node>,
    to: &Destination,
    deadline: Instant,
) -> Result<Arc<Peer>, BeamError> {
    let late = || BeamError::Unreachable {
        node: to.name.to_string(),
        why: "no answer in time".to_owned(),
    };
    let peer = timeout_at(deadline, node.connect(to)).await.unwrap_or_else(|_| Err(late()))?;
    timeout_at(deadline, peer.ready())
        .await
        .unwrap_or_else(|_| Err(BeamError::Full(to.name.to_string())))?;
    Ok(peer)
}

/// Runs a function in a new process of the peer, as `:erpc.call` does.
pub(crate) async fn apply(
    node: &Node,
    peer: &Arc<Peer>,
    (module, function, arguments): (&str, &str, Vec<Term>),
    within: Duration,
) -> Result<Term, BeamError> {
    let (reference, (waiter, response), arity) = (node.new_reference(), waiter(), arguments.len());
    let _awaited = peer.expect(&reference, waiter)?;
    let (reference, root) = (Term::Reference(reference), Term::Pid(node.root.clone()));
    let entry = Term::tuple([Term::atom("erpc"), Term::atom("execute_call"), Term::Integer(4)]);
    let fields =
        [reference.clone(), root.clone(), root, entry, Term::List(vec![Term::atom("monitor")])];
    let called = [Term::atom(module), Term::atom(function)];
    let call = [reference].into_iter().chain(called.clone()).chain([Term::List(arguments)]);
    peer.send(&signal::control(signal::SPAWN, fields), Some(&Term::List(call.collect())))?;
    let mut result = match timeout(within, response).await.or(Err(BeamError::NoReply(within)))? {
        Ok(Response::Down(Term::Tuple(result)))
            if matches!(result.first(), Some(Term::Reference(_))) =>
        {
            result
        }
        Ok(Response::Down(reason)) => return Err(exited(reason)),
        Ok(Response::NotSpawned) => return Err(BeamError::Full(peer.name.to_string())),
        _ => return Err(BeamError::Disconnected(peer.name.to_string())),
    };
    match &result[1..] {
        [class, _] if class.as_atom() == Some("return") => Ok(result.swap_remove(2)),
        // A deeper frame would mean that the function has run, and has called a missing one.
        [_, reason, Term::List(trace)]
            if reason.as_atom() == Some("undef")
                && matches!(trace.first(), Some(Term::Tuple(it)) if it.starts_with(&called)) =>
        {
            Err(BeamError::NoFunction(format!("{}.{function}/{arity} on {}", called[0], peer.name)))
        }
        _ => Err(BeamError::Exited(Term::Tuple(result.into_iter().skip(1).take(2).collect()))),
    }
}

fn exited(reason: Term) -> BeamError {
    match reason.tagged() {
        Some(("purlin_unreadable", [why])) => {
            BeamError::ReplyUndecodable(TermError(why.as_text().unwrap_or_default().to_owned()))
        }
        _ => BeamError::Exited(reason),
    }
}

fn waiter() -> (impl FnOnce(Response) + Send, oneshot::Receiver<Response>) {
    let (sender, receiver) = oneshot::channel();
    (move |response| drop(sender.send(response)), receiver)
}
