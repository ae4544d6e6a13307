//! Takes part in a `:pg` scope: sends what [`Membership`] decides, and monitors the other scope processes.

mod membership;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use self::membership::{Input, Output};
pub(crate) use self::membership::{Member, Membership};
use crate::{
    BeamError, Pid, Term,
    node::{Arrival, Endpoint, Node, Work},
    peer::{Awaited, Peer},
    signal::Target,
};

pub(crate) struct Scope {
    name: Target,
    pid: Pid,
    me: Weak<Self>,
    state: Mutex<State>,
    has_changes: Notify,
}

struct State {
    membership: Membership,
    /// By the pid of the scope's process on another node.
    peers: BTreeMap<Pid, (Arc<Peer>, Awaited)>,
    changed: BTreeSet<Member>,
}

impl Scope {
    pub(crate) fn start(node: &Node, name: Arc<str>) -> Result<Arc<Self>, BeamError> {
        let pid = node.new_pid();
        node.register(&name, Some(pid.clone()), None)?;
        let state = State {
            membership: Membership::new(pid.clone()),
            peers: BTreeMap::new(),
            changed: BTreeSet::new(),
        };
        let (name, state, has_changes) = (Target::Name(name), Mutex::new(state), Notify::new());
        let scope =
            Arc::new_cyclic(|me| Self { name, pid, me: Weak::clone(me), state, has_changes });
        node.attach(&scope.pid, Arc::clone(&scope) as _);
        node.scopes.lock().push(Arc::clone(&scope));
        Ok(scope)
    }

    /// Greets the scope's process on `peer`, unless it is known. It does not greet a hidden node itself.
    pub(crate) fn discover(&self, peer: &Peer) {
        if !self.state.lock().peers.keys().any(|it| it.node == peer.name) {
            peer.notify(&self.name.envelope(&self.pid), Some(&membership::discover(&self.pid)));
        }
    }

    /// Returns whether `target` is the scope's process on some node.
    pub(crate) fn is(&self, target: &Target) -> bool {
        match target {
            Target::Pid(pid) => self.state.lock().peers.contains_key(pid),
            name @ Target::Name(_) => *name == self.name,
        }
    }

    pub(crate) fn set_local(&self, group: &str, pids: BTreeSet<Pid>) {
        self.step(&mut self.state.lock(), Input::Local(group.to_owned(), pids));
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Membership) -> T) -> T {
        read(&self.state.lock().membership)
    }

    /// Waits for members of other nodes that have joined or left. There must be one reader.
    pub(crate) async fn changes(&self) -> BTreeSet<Member> {
        self.has_changes.notified().await;
        std::mem::take(&mut self.state.lock().changed)
    }

    fn step(&self, state: &mut State, input: Input) {
        let mut out = Vec::new();
        state.membership.step(input, &mut out);
        for output in out {
            match output {
                Output::Send(to, message) => {
                    let peer = state.peers.get(&to).map(|(peer, _)| peer);
                    let envelope = Target::Pid(to).envelope(&self.pid);
                    peer.into_iter().for_each(|it| it.notify(&envelope, Some(&message)));
                }
                Output::Changed(member) => {
                    state.changed.insert(member);
                    self.has_changes.notify_one();
                }
            }
        }
    }

    fn monitor(&self, arrival: &Arrival<'_>, pid: &Pid) -> Result<Awaited, BeamError> {
        let (me, down) = (Weak::clone(&self.me), pid.clone());
        let monitor = (&self.pid, &Target::Pid(pid.clone()), &arrival.node.new_reference());
        arrival.peer.monitor(monitor, move |_| {
            let Some(scope) = me.upgrade() else { return };
            let mut state = scope.state.lock();
            state.peers.remove(&down);
            scope.step(&mut state, Input::Down(down));
        })
    }
}

impl Endpoint for Scope {
    fn receive(&self, arrival: &Arrival<'_>, message: Term) -> Work {
        let Some(input) = Input::parse(&message) else { return Work::Done };
        if let Some(group) = membership::unnamed_group(&message) {
            arrival
                .node
                .dropped("group", &format!("the group {} has no name in Purlin", group.brief()));
        }
        let mut state = self.state.lock();
        if let Input::Discover(from) | Input::Sync(from, _) = &input
            && !state.peers.contains_key(from)
        {
            // A node has one process for a scope. Its successor is greeted after the monitor has fired.
            let is_first = from.node == arrival.peer.name
                && !state.peers.keys().any(|it| it.node == from.node);
            let Some(Ok(monitor)) = is_first.then(|| self.monitor(arrival, from)) else {
                return Work::Done;
            };
            state.peers.insert(from.clone(), (Arc::clone(arrival.peer), monitor));
        }
        self.step(&mut state, input);
        Work::Done
    }
}
