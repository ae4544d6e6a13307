//! Applies the signals of a BEAM node.

use std::sync::Arc;

use purlin_core::Outcome;

use super::{Endpoint, Node, Work};
use crate::{
    Pid, Reference, Term, TermError,
    export::exit_reason,
    peer::{Peer, RELATIONS_MAX, Response},
    signal::{self, Signal, Target, control},
};

/// The unanswered calls of one peer.
const CALLS_MAX: usize = 16_384;
/// In the reply to a spawn: the monitor was set up.
const MONITORED: i64 = 2;

/// Where a message came from, and how it was addressed.
pub(crate) struct Arrival<'a> {
    pub(crate) node: &'a Arc<Node>,
    pub(crate) peer: &'a Arc<Peer>,
    to: Target,
    pid: Pid,
}

/// A process that waits in `GenServer.call`.
pub(crate) struct Caller {
    peer: Arc<Peer>,
    from: Pid,
    tag: Term,
    to: Target,
    callee: Pid,
}

/// Receives the replies to this node's calls, pings, and the output of remote functions.
pub(super) struct Root;

impl Node {
    /// `calls` is the number of the peer's calls that are not answered yet.
    pub(crate) fn receive(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        signal: Signal,
        calls: usize,
    ) -> Work {
        let no_process = || Term::atom("noproc");
        match signal {
            Signal::Message { to, message } => return self.deliver(peer, to, message, calls),
            Signal::Unreadable { to, start, why } => self.refuse(peer, to, &start, &why),
            // The relation is stored before the lookup, so that a concurrent exit cannot miss it.
            Signal::Monitor { from, to, reference } => {
                peer.with(|it| it.monitors.insert((to.clone(), Some(reference.clone())), from));
                if self.find(&to).is_none() {
                    peer.down(to, reference, &no_process());
                }
                self.bound_relations(peer);
            }
            Signal::Link { from, to } => {
                peer.with(|it| it.links.insert((to.clone(), Some(from.clone()))));
                if self.endpoint(&to).is_none() {
                    peer.exit(&to, from, &no_process());
                }
                self.bound_relations(peer);
            }
            Signal::Demonitor { to, reference } => {
                peer.with(|it| it.monitors.remove(&(to, Some(reference))));
            }
            Signal::Unlink { id, from, to } => {
                peer.with(|it| it.links.remove(&(to.clone(), Some(from.clone()))));
                peer.notify(&control(signal::UNLINKED, [id, Term::Pid(to), Term::Pid(from)]), None);
            }
            Signal::Exit { from, to, reason } => {
                let was_linked = peer.with(|it| it.links.remove(&(to.clone(), Some(from))));
                if let Some(endpoint) = self.endpoint(&to).filter(|_| was_linked == Some(true)) {
                    endpoint.linked_exit(self, exit_reason(&reason));
                }
            }
            Signal::Down { reference, reason } => peer.respond(&reference, Response::Down(reason)),
            Signal::NotSpawned { request } => peer.respond(&request, Response::NotSpawned),
            Signal::Spawn { request, from, function, options, arguments } => {
                let undefined = undefined(&function, &options, arguments);
                self.refuse_spawn(peer, (Term::Reference(request), Term::Pid(from)), undefined);
            }
            Signal::Other => {}
        }
        Work::Done
    }

    fn deliver(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        to: Target,
        message: Term,
        calls: usize,
    ) -> Work {
        let Some((pid, endpoint)) = self.find(&to) else {
            self.answer_global(peer, to, &message);
            return Work::Done;
        };
        let arrival = Arrival { node: self, peer, to, pid };
        if calls >= CALLS_MAX
            && let Some(("$gen_call", [from, _])) = message.tagged()
            && let Some(caller) = arrival.caller(from)
        {
            caller.refuse(Outcome::NotDone, &format!("{CALLS_MAX} calls of this node are running"));
            return Work::Done;
        }
        endpoint.receive(&arrival, message)
    }

    /// Tells `:global` not to wait for a visible node that takes no part in it.
    fn answer_global(&self, peer: &Peer, to: Target, message: &Term) {
        if let Some(("$gen_cast", [request])) = message.tagged()
            && let Some(("init_connect", _)) = request.tagged()
            && matches!(&to, Target::Name(name) if &**name == "global_name_server")
        {
            let me = Term::Atom(Arc::clone(&self.identity.name));
            let in_sync = Term::tuple([Term::atom("in_sync"), me, Term::atom("true")]);
            peer.notify(
                &to.envelope(&self.root),
                Some(&Term::tuple([Term::atom("$gen_cast"), in_sync])),
            );
        }
    }

    fn refuse(self: &Arc<Self>, peer: &Arc<Peer>, to: Target, start: &[Term], why: &TermError) {
        self.dropped("unreadable", &format!("dropped a message from {}: {why}", peer.name));
        let Some((pid, _)) = self.find(&to) else { return };
        match start {
            [Term::Reference(it), ..] => peer.respond(it, Response::Down(signal::unreadable(why))),
            [tag, from, ..] if tag.as_atom() == Some("$gen_call") => {
                if let Some(caller) = (Arrival { node: self, peer, to, pid }).caller(from) {
                    caller.refuse(Outcome::NotDone, &why.0);
                }
            }
            _ => {}
        }
    }

    /// Runs nothing. `:erpc` gets the error of a missing function, as from a node without the module.
    fn refuse_spawn(&self, peer: &Peer, (request, from): (Term, Term), undefined: Option<Term>) {
        let Some(reason) = undefined else {
            let fields = [request, from, Term::Integer(0), Term::atom("notsup")];
            return peer.notify(&control(signal::SPAWNED, fields), None);
        };
        let pid = Term::Pid(self.new_pid());
        let fields = [request.clone(), from.clone(), Term::Integer(MONITORED), pid.clone()];
        peer.notify(&control(signal::SPAWNED, fields), None);
        peer.notify(&control(signal::DOWN, [pid, from, request, reason]), None);
    }

    fn bound_relations(&self, peer: &Peer) {
        if peer.with(|it| it.monitors.len() + it.links.len()) > Some(RELATIONS_MAX) {
            self.dropped(
                "relations",
                &format!("{} has over {RELATIONS_MAX} monitors and links", peer.name),
            );
            peer.closing.cancel();
        }
    }
}

/// Returns the exit reason that makes an `:erpc` call raise `undef`, or `None` for another spawn.
fn undefined(function: &Term, options: &Term, arguments: Term) -> Option<Term> {
    let (("erpc", [name, _]), Term::List(options), Term::List(arguments)) =
        (function.tagged()?, options, arguments)
    else {
        return None;
    };
    let is_call =
        name.as_atom() == Some("execute_call") && options.contains(&Term::atom("monitor"));
    let [reference, module, function, arguments] = <[Term; 4]>::try_from(arguments).ok()?;
    let trace =
        Term::List(vec![Term::tuple([module, function, arguments, Term::List(Vec::new())])]);
    is_call.then(|| Term::tuple([reference, Term::atom("error"), Term::atom("undef"), trace]))
}

impl Arrival<'_> {
    /// Reads the `{pid, tag}` of a call.
    pub(crate) fn caller(&self, from: &Term) -> Option<Caller> {
        let Term::Tuple(from) = from else { return None };
        let [Term::Pid(from), tag] = &from[..] else { return None };
        // A proxy on the peer may pass on the call of a third node.
        let peer = if from.node == self.peer.name {
            Arc::clone(self.peer)
        } else {
            self.node.peer(&from.node)?
        };
        Some(Caller {
            peer,
            from: from.clone(),
            tag: tag.clone(),
            to: self.to.clone(),
            callee: self.pid.clone(),
        })
    }

    /// Splits a call into its caller and its request. Returns any other message as the error.
    pub(crate) fn call(&self, mut message: Term) -> Result<(Caller, Term), Term> {
        let caller = match message.tagged() {
            Some(("$gen_call", [from, _])) => self.caller(from),
            _ => None,
        };
        match (caller, &mut message) {
            (Some(caller), Term::Tuple(elements)) => Ok((caller, elements.swap_remove(2))),
            _ => Err(message),
        }
    }
}

impl Caller {
    pub(crate) fn reply(self, value: Term) {
        let envelope = match (&self.tag, self.reference()) {
            (Term::Improper(..), Some(alias)) => control(
                signal::SEND_TO_ALIAS,
                [Term::Pid(self.callee.clone()), Term::Reference(alias)],
            ),
            _ => Target::Pid(self.from.clone()).envelope(&self.callee),
        };
        if let Err(why) = self.peer.send(&envelope, Some(&Term::tuple([self.tag.clone(), value]))) {
            self.refuse(Outcome::Unknown, &format!("the reply cannot be sent: {why}"));
        }
    }

    /// Makes the call exit with `{:purlin, outcome, text}`, through the monitor that it holds.
    pub(crate) fn refuse(self, outcome: Outcome, text: &str) {
        let outcome = if outcome == Outcome::NotDone { "not_done" } else { "unknown" };
        let reason = Term::tuple([Term::atom("purlin"), Term::atom(outcome), Term::text(text)]);
        let Some(reference) = self.reference() else { return };
        if !self.peer.down(self.to, reference.clone(), &reason) {
            self.peer.down(Target::Pid(self.callee), reference, &reason);
        }
    }

    /// The tag is a reference, `[:alias | reference]`, or a list that begins with the latter.
    fn reference(&self) -> Option<Reference> {
        let mut tag = &self.tag;
        loop {
            tag = match tag {
                Term::Reference(reference) => return Some(reference.clone()),
                Term::Improper(head, tail) if head.first()?.as_atom() == Some("alias") => tail,
                Term::Improper(head, _) => head.first()?,
                _ => return None,
            };
        }
    }
}

impl Endpoint for Root {
    fn receive(&self, arrival: &Arrival<'_>, message: Term) -> Work {
        let mut elements = match arrival.call(message) {
            Err(Term::Tuple(elements)) => elements,
            Err(_) => return Work::Done,
            Ok((caller, request)) => {
                match request.tagged() {
                    Some(("is_auth", _)) => caller.reply(Term::atom("yes")),
                    _ => {
                        caller.refuse(Outcome::NotDone, "this is a Purlin node, which runs no code")
                    }
                }
                return Work::Done;
            }
        };
        match &mut elements[..] {
            [Term::Reference(reference), value] => {
                arrival.peer.respond(
                    reference,
                    Response::Reply(std::mem::replace(value, Term::Integer(0))),
                );
            }
            // A function that prints waits for this answer.
            [tag, Term::Pid(from), id, request] if tag.as_atom() == Some("io_request") => {
                let result = match request.tagged() {
                    Some(("put_chars", _)) => Term::atom("ok"),
                    _ => Term::tuple([Term::atom("error"), Term::atom("enotsup")]),
                };
                let reply = Term::tuple([Term::atom("io_reply"), id.clone(), result]);
                arrival
                    .peer
                    .notify(&Target::Pid(from.clone()).envelope(&arrival.pid), Some(&reply));
            }
            _ => {}
        }
        Work::Done
    }
}
