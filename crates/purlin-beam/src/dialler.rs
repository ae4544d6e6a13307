//! Keeps connections to the configured BEAM nodes, and to those that they are connected to.
//!
//! An Erlang cluster does not introduce its members to a foreign node, so this node asks for them.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use purlin_cluster::discovery::Discovery;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    BeamError, Term,
    config::Ports,
    connection::{self, SETUP_WITHIN, SetupError},
    handshake::HandshakeError,
    name::Destination,
    node::{Node, PEERS_MAX},
    peer::Peer,
    process,
};

const ROUND: Duration = Duration::from_millis(500);
const REDIAL_AFTER_MAX: Duration = Duration::from_secs(4);
/// A node that is not configured is dialled for this long after it was last listed or used.
const REMEMBER_FOR: Duration = Duration::from_secs(300);

/// A node that is dialled while it is not connected.
#[derive(Debug)]
pub(crate) struct Known {
    port: Option<u16>,
    /// The number of sources that list it. The configuration is one.
    pub(crate) sources: usize,
    seen_at: Instant,
    failures: u32,
    dialled_at: Option<Instant>,
    pub(crate) error: Option<String>,
    dialling: Arc<tokio::sync::Mutex<()>>,
}

impl Known {
    pub(crate) fn is_dialling(&self) -> bool {
        self.dialling.try_lock().is_err()
    }

    fn is_due(&self) -> bool {
        let pause = (ROUND * self.failures.min(100)).min(REDIAL_AFTER_MAX);
        !self.is_dialling() && self.dialled_at.is_none_or(|at| at.elapsed() >= pause)
    }
}

impl Node {
    /// Records a node, and changes the number of its sources by `sources`.
    pub(crate) fn know(&self, node: &Destination, sources: isize) {
        let mut all = self.known.lock();
        if node.name == self.identity.name
            || (all.len() >= PEERS_MAX && !all.contains_key(&node.name))
        {
            return;
        }
        let now = Instant::now();
        let known = all.entry(Arc::clone(&node.name)).or_insert_with(|| Known {
            port: None,
            sources: 0,
            seen_at: now,
            failures: 0,
            dialled_at: None,
            error: None,
            dialling: Arc::default(),
        });
        (known.port, known.seen_at) = (node.port.or(known.port), now);
        known.sources = known.sources.saturating_add_signed(sources);
    }

    /// Returns the connection to a node, and dials if there is none.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        to: &Destination,
    ) -> Result<Arc<Peer>, BeamError> {
        if self.stopping.is_cancelled() {
            return Err(BeamError::Disabled);
        }
        if let Some(peer) = self.peer(&to.name) {
            return Ok(peer);
        }
        self.know(to, 0);
        let dialled = Box::pin(self.dial(&to.name)).await;
        dialled.map_err(|why| BeamError::Unreachable { node: to.name.to_string(), why })
    }

    /// Makes one attempt. Concurrent callers share it.
    async fn dial(self: &Arc<Self>, name: &Arc<str>) -> Result<Arc<Peer>, String> {
        let known = self.known.lock().get(name).map(|it| (Arc::clone(&it.dialling), it.port));
        let (dialling, port) = known.ok_or_else(|| {
            if *name == self.identity.name {
                "it is this node".to_owned()
            } else {
                format!("{PEERS_MAX} nodes are known")
            }
        })?;
        let asked_at = Instant::now();
        let _only_dial = dialling.lock().await;
        if let Some(peer) = self.peer(name) {
            return Ok(peer);
        }
        let shared = |it: &Known| it.error.clone().filter(|_| it.dialled_at > Some(asked_at));
        if let Some(error) = self.known.lock().get(name).and_then(shared) {
            return Err(error);
        }
        let attempt =
            timeout(SETUP_WITHIN, self.attempt(Destination { name: Arc::clone(name), port })).await;
        let result = attempt.unwrap_or_else(|_| Err(format!("no answer within {SETUP_WITHIN:?}")));
        if let Some(known) = self.known.lock().get_mut(name) {
            let error = result.as_ref().err().cloned();
            if let Some(why) = error.as_ref().filter(|_| known.sources > 0 && error != known.error)
            {
                tracing::warn!(node = %name, why, "cannot connect to a BEAM node");
            }
            known.failures = if error.is_some() { known.failures.saturating_add(1) } else { 0 };
            (known.dialled_at, known.error) = (Some(Instant::now()), error);
        }
        result
    }

    async fn attempt(self: &Arc<Self>, to: Destination) -> Result<Arc<Peer>, String> {
        match connection::dial(self, &to).await {
            Ok(established) => {
                self.install(established).ok_or_else(|| "too many nodes are connected".to_owned())
            }
            // The peer's own dial is about to arrive.
            Err(SetupError::Handshake(HandshakeError::Simultaneous)) => loop {
                sleep(Duration::from_millis(10)).await;
                if let Some(peer) = self.peer(&to.name) {
                    break Ok(peer);
                }
            },
            Err(why) => self.peer(&to.name).ok_or_else(|| why.to_string()),
        }
    }
}

/// Dials the known nodes, and asks the connected ones for more. `purlin_nodes` are never dialled.
pub(crate) async fn maintain(node: Arc<Node>, purlin_nodes: impl Fn() -> BTreeSet<String>) {
    let mut asked: Vec<(Arc<Peer>, tokio::task::AbortHandle)> = Vec::new();
    for round in 0..usize::MAX {
        let (peers, own) = (node.peers(), purlin_nodes());
        let due: Vec<_> = {
            let mut known = node.known.lock();
            known.retain(|name, it| {
                !own.contains(&**name) && (it.sources > 0 || it.seen_at.elapsed() < REMEMBER_FOR)
            });
            known.iter().filter(|(_, it)| it.is_due()).map(|it| Arc::clone(it.0)).collect()
        };
        for name in due.into_iter().filter(|name| node.peer(name).is_none()) {
            let dialler = Arc::clone(&node);
            node.spawn(async move { drop(Box::pin(dialler.dial(&name)).await) });
        }
        asked.retain(|(_, task)| !task.is_finished());
        for (index, peer) in peers.iter().enumerate() {
            // One node in turn is asked again, every other round.
            let is_due = peer.release.get().is_none() || round % (2 * peers.len()) == 2 * index;
            if is_due && !asked.iter().any(|(it, _)| Arc::ptr_eq(it, peer)) {
                asked
                    .push((Arc::clone(peer), node.spawn(ask(Arc::clone(&node), Arc::clone(peer)))));
            }
            node.scopes.lock().iter().for_each(|scope| scope.discover(peer));
        }
        sleep(ROUND).await;
    }
}

async fn ask(node: Arc<Node>, peer: Arc<Peer>) {
    let apply = |function, arguments| {
        process::apply(&node, &peer, ("erlang", function, arguments), SETUP_WITHIN)
    };
    if peer.release.get().is_none() {
        let release = match apply("system_info", vec![Term::atom("otp_release")]).await {
            Err(BeamError::NoReply(_)) => return,
            release => release.ok().and_then(|it| it.into_value::<String>().ok()),
        };
        let is_number = |it: &String| it.len() < 8 && it.bytes().all(|it| it.is_ascii_digit());
        peer.release.get_or_init(|| release.filter(is_number).unwrap_or_default());
    }
    let Ok(Term::List(names)) = apply("nodes", Vec::new()).await else { return };
    for name in names.iter().filter_map(Term::as_atom) {
        Destination::parse(name).iter().for_each(|it| node.know(it, 0));
    }
}

/// Dials the node `alive` at each address that `source` finds.
pub(crate) async fn follow(node: Arc<Node>, alive: String, mut source: Box<dyn Discovery>) {
    let destination = |at: &SocketAddr| Destination {
        name: format!("{alive}@{}", at.ip()).into(),
        port: matches!(node.config.ports, Ports::Fixed(_)).then(|| at.port()),
    };
    let mut listed = BTreeSet::new();
    loop {
        match source.next().await {
            Ok(now) => {
                now.difference(&listed).for_each(|at| node.know(&destination(at), 1));
                listed.difference(&now).for_each(|at| node.know(&destination(at), -1));
                listed = now;
            }
            Err(why) => tracing::warn!(source = source.describe(), %why, "cannot list BEAM nodes"),
        }
    }
}
