//! This node as BEAM nodes see it: its pids and names, and its connections.

mod receive;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use purlin_core::Rng;
use purlin_process::{ExitReason, Processes};
use tokio::{runtime::Handle, task::AbortHandle, time::Instant};
use tokio_util::sync::CancellationToken;

pub(crate) use self::receive::{Arrival, Caller};
use crate::{
    BeamError, BeamSection, Pid, Reference, Term,
    config::Credentials,
    connection::{self, Established},
    dialler::Known,
    epmd,
    export::Exports,
    handshake::{Existing, Identity},
    peer::{Peer, Response},
    pg::Scope,
    signal::Target,
};

pub(crate) const PEERS_MAX: usize = 1_000;
const WARN_EVERY: Duration = Duration::from_secs(10);

/// What is left to do for a received signal.
pub(crate) enum Work {
    Done,
    /// Must end before the next signal is read. This slows the sender down.
    Before(BoxFuture<'static, ()>),
    Beside(BoxFuture<'static, ()>),
}

/// What stands behind a pid of this node.
pub(crate) trait Endpoint: Send + Sync {
    fn receive(&self, arrival: &Arrival<'_>, message: Term) -> Work;

    /// Reports that a linked BEAM process has exited.
    fn linked_exit(&self, _node: &Node, _reason: ExitReason) {}
}

/// Returns the current pid of a name.
pub(crate) type Resolve = Arc<dyn Fn(&Arc<Node>) -> Option<Pid> + Send + Sync>;

pub(crate) struct Node {
    pub(crate) identity: Identity,
    pub(crate) config: BeamSection,
    pub(crate) credentials: Credentials,
    pub(crate) processes: Processes,
    /// The sender of this node's calls, and the group leader of the functions that it runs elsewhere.
    pub(crate) root: Pid,
    pub(crate) rng: Mutex<Rng>,
    pub(crate) exports: Mutex<Exports>,
    pub(crate) scopes: Mutex<Vec<Arc<Scope>>>,
    pub(crate) known: Mutex<BTreeMap<Arc<str>, Known>>,
    pub(crate) is_relay: tokio::sync::watch::Sender<bool>,
    pub(crate) is_token_refused: AtomicBool,
    pub(crate) address: OnceLock<std::net::SocketAddr>,
    pub(crate) stopping: CancellationToken,
    peers: Mutex<BTreeMap<Arc<str>, Arc<Peer>>>,
    table: Mutex<Table>,
    warned_at: Mutex<BTreeMap<&'static str, Instant>>,
    last_number: AtomicU64,
    runtime: Handle,
}

#[derive(Default)]
struct Table {
    endpoints: BTreeMap<u64, Arc<dyn Endpoint>>,
    /// Each name with the pid that it had last.
    names: BTreeMap<Arc<str>, (Option<Pid>, Option<Resolve>)>,
}

impl Node {
    pub(crate) fn new(
        config: BeamSection,
        credentials: Credentials,
        processes: Processes,
    ) -> Arc<Self> {
        let mut rng = Rng::from_os();
        let (name, creation) = (Arc::clone(&config.name), epmd::creation(&mut rng));
        let node = Arc::new(Self {
            root: Pid { node: Arc::clone(&name), number: 0, creation },
            identity: Identity { name, creation, is_visible: config.is_visible },
            rng: Mutex::new(rng),
            exports: Mutex::default(),
            scopes: Mutex::default(),
            known: Mutex::default(),
            is_relay: tokio::sync::watch::Sender::new(false),
            is_token_refused: AtomicBool::new(false),
            address: OnceLock::new(),
            stopping: CancellationToken::new(),
            peers: Mutex::default(),
            table: Mutex::default(),
            warned_at: Mutex::default(),
            last_number: AtomicU64::new(1),
            runtime: Handle::current(),
            config,
            credentials,
            processes,
        });
        node.attach(&node.root, Arc::new(receive::Root));
        node.register("net_kernel", Some(node.root.clone()), None).expect("no name is taken yet");
        node
    }

    /// Runs `task` until the node stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.runtime.spawn(self.stopping.clone().run_until_cancelled_owned(task)).abort_handle()
    }

    /// Closes all connections, and drops everything that refers to the node.
    pub(crate) fn stop(&self) {
        self.stopping.cancel();
        self.peers().iter().for_each(|peer| self.disconnect(peer));
        let scopes = std::mem::take(&mut *self.scopes.lock());
        let table = std::mem::take(&mut *self.table.lock());
        drop((scopes, table));
    }

    pub(crate) fn new_pid(&self) -> Pid {
        Pid { number: self.last_number.fetch_add(1, Ordering::Relaxed), ..self.root.clone() }
    }

    pub(crate) fn new_reference(&self) -> Reference {
        let number = self.last_number.fetch_add(1, Ordering::Relaxed);
        // A BEAM node keeps only 18 bits of the first word.
        let words = [number & 0x3_FFFF, number >> 18 & 0xFFFF_FFFF, number >> 50];
        let words = words.map(|it| u32::try_from(it).expect("each has at most 32 bits")).into();
        Reference { words, creation: self.root.creation, node: Arc::clone(&self.root.node) }
    }

    pub(crate) fn attach(&self, pid: &Pid, endpoint: Arc<dyn Endpoint>) {
        if !self.stopping.is_cancelled() {
            self.table.lock().endpoints.insert(pid.number, endpoint);
        }
    }

    /// Gives `name` to a pid. After its exit, `resolve` finds its successor.
    pub(crate) fn register(
        &self,
        name: &str,
        pid: Option<Pid>,
        resolve: Option<Resolve>,
    ) -> Result<(), BeamError> {
        let mut table = self.table.lock();
        let holder = table.names.get(name).and_then(|(pid, _)| pid.as_ref());
        if holder
            .is_some_and(|it| Some(it) != pid.as_ref() && table.endpoints.contains_key(&it.number))
        {
            return Err(BeamError::NameTaken(name.to_owned()));
        }
        table.names.insert(name.into(), (pid, resolve));
        Ok(())
    }

    /// Finds a process that has not exited.
    pub(crate) fn find(self: &Arc<Self>, target: &Target) -> Option<(Pid, Arc<dyn Endpoint>)> {
        let name = match target {
            Target::Pid(pid) => return self.find_pid(pid.clone()),
            Target::Name(name) => name,
        };
        let (pid, resolve) = self.table.lock().names.get(name)?.clone();
        if let Some(found) = pid.and_then(|pid| self.find_pid(pid)) {
            return Some(found);
        }
        let pid = resolve?(self)?;
        self.table.lock().names.get_mut(name)?.0 = Some(pid.clone());
        self.find_pid(pid)
    }

    /// Removes a pid, and notifies its monitors and links.
    pub(crate) fn exit(&self, pid: &Pid, reason: &Term) {
        let mut table = self.table.lock();
        let endpoint = table.endpoints.remove(&pid.number);
        let names = table.names.iter().filter(|(_, (holder, _))| holder.as_ref() == Some(pid));
        let mut targets: Vec<_> = names.map(|(name, _)| Target::Name(Arc::clone(name))).collect();
        drop(table);
        drop(endpoint);
        targets.push(Target::Pid(pid.clone()));
        for peer in self.peers() {
            targets.iter().for_each(|target| peer.exited(target, reason));
        }
    }

    pub(crate) fn peer(&self, name: &str) -> Option<Arc<Peer>> {
        self.peers.lock().get(name).cloned()
    }

    pub(crate) fn peers(&self) -> Vec<Arc<Peer>> {
        self.peers.lock().values().cloned().collect()
    }

    pub(crate) fn existing(&self, name: &str) -> Existing {
        if self.peer(name).is_some() {
            return Existing::Connected;
        }
        let is_dialling = self.known.lock().get(name).is_some_and(Known::is_dialling);
        if is_dialling { Existing::Dialling } else { Existing::None }
    }

    /// Runs a connection. It replaces an earlier one to the same node.
    pub(crate) fn install(
        self: &Arc<Self>,
        (identity, address, socket): Established,
    ) -> Option<Arc<Peer>> {
        self.peer(&identity.name).iter().for_each(|earlier| self.disconnect(earlier));
        if self.peers.lock().len() >= PEERS_MAX {
            self.dropped(
                "handshake",
                &format!("refused {}: {PEERS_MAX} nodes are connected", identity.name),
            );
            return None;
        }
        let peer = Arc::new(Peer::new(identity.name, address, self.stopping.child_token()));
        let rival = self.peers.lock().insert(Arc::clone(&peer.name), Arc::clone(&peer));
        rival.iter().for_each(|it| self.disconnect(it));
        tracing::info!(node = %peer.name, "connected to a BEAM node");
        self.scopes.lock().iter().for_each(|scope| scope.discover(&peer));
        let (node, running) = (Arc::clone(self), Arc::clone(&peer));
        self.spawn(async move {
            let why = connection::run(&node, &running, socket).await;
            tracing::info!(node = %running.name, why, "disconnected from a BEAM node");
            node.disconnect(&running);
        });
        Some(peer)
    }

    /// Counts something that was refused or lost, and logs it unless the same `reason` was just logged.
    pub(crate) fn dropped(&self, reason: &'static str, what: &dyn std::fmt::Display) {
        metrics::counter!("purlin_beam_dropped_total", "reason" => reason).increment(1);
        let (mut warned_at, now) = (self.warned_at.lock(), Instant::now());
        if warned_at.get(reason).is_none_or(|at| *at + WARN_EVERY <= now) {
            warned_at.insert(reason, now);
            tracing::warn!(reason, "BEAM: {what}");
        }
    }

    fn disconnect(&self, peer: &Arc<Peer>) {
        peer.closing.cancel();
        self.peers.lock().retain(|_, it| !Arc::ptr_eq(it, peer));
        let Some(relations) = peer.relations.lock().take() else { return };
        relations.waiters.into_values().for_each(|waiter| waiter(Response::Disconnected));
        for endpoint in relations.links.iter().filter_map(|(pid, _)| self.endpoint(pid)) {
            endpoint.linked_exit(self, crate::export::exit_reason(&Term::atom("noconnection")));
        }
    }

    fn find_pid(&self, pid: Pid) -> Option<(Pid, Arc<dyn Endpoint>)> {
        self.endpoint(&pid).map(|it| (pid, it))
    }

    fn endpoint(&self, pid: &Pid) -> Option<Arc<dyn Endpoint>> {
        let is_own = pid.creation == self.root.creation && pid.node == self.root.node;
        is_own.then(|| self.table.lock().endpoints.get(&pid.number).cloned())?
    }
}
