//! The handle to the Erlang cluster.

use std::{collections::BTreeMap, fmt, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use purlin_cluster::discovery::Discovery;
use purlin_core::{Incarnation, NodeId, NodeName, Outcome, SystemClock};
use purlin_names::Entry;
use purlin_process::{Address, CALL_WITHIN, Processes, RemoteServer};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep};

use crate::{
    BeamError, BeamProcess, BeamSection, Pid, Term,
    config::Credentials,
    dialler, groups,
    name::{self, Destination},
    node::{Arrival, Endpoint, Node, Work},
    process,
    signal::Target,
    tls::Tls,
};

/// How often a name in `:global` is compared with its process.
const GLOBAL_CHECK_EVERY: Duration = Duration::from_secs(1);

/// The Erlang cluster that this node is part of. Cheap to clone.
///
/// A name such as `MyApp.Stock` stands for Elixir's module of that name, and `stock` for the atom `:stock`.
#[derive(Clone)]
pub struct Beam {
    pub(crate) node: Option<Arc<Node>>,
    within: Duration,
}

/// A BEAM node that this node is connected to, or dials.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BeamNode {
    /// Its name, such as `app@10.0.0.5`.
    pub name: String,
    /// Whether there is a connection.
    pub is_connected: bool,
    /// Its release of OTP, such as `28`.
    pub release: Option<String>,
    /// Why the last attempt to connect has failed.
    pub error: Option<String>,
}

type Answer = Box<
    dyn Fn(SocketAddr, Term) -> BoxFuture<'static, Result<Term, (Outcome, String)>> + Send + Sync,
>;

struct Service(Answer);

impl Beam {
    /// Returns this node's name in the Erlang cluster, or `None` if `beam.name` is not set.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.node.as_ref().map(|it| &*it.identity.name)
    }

    /// Returns the address on which BEAM nodes connect.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.node.as_ref()?.address.get().copied()
    }

    /// Lists the BEAM nodes by name.
    #[must_use]
    pub fn nodes(&self) -> Vec<BeamNode> {
        let Some(node) = &self.node else { return Vec::new() };
        let row = |name: &str, is_connected, release, error| {
            (name.to_owned(), BeamNode { name: name.to_owned(), is_connected, release, error })
        };
        let mut all: BTreeMap<_, _> = node
            .known
            .lock()
            .iter()
            .map(|(name, it)| row(name, false, None, it.error.clone()))
            .collect();
        let release =
            |it: &crate::peer::Peer| it.release.get().filter(|it| !it.is_empty()).cloned();
        all.extend(node.peers().iter().map(|it| row(&it.name, true, release(it), None)));
        all.into_values().collect()
    }

    /// Returns whether this node carries the topics, and the BEAM members of groups, for its cluster.
    #[must_use]
    pub fn is_relay(&self) -> bool {
        self.node.as_ref().is_some_and(|it| *it.is_relay.borrow())
    }

    /// Returns a handle with another deadline for requests. The default is 5 s.
    #[must_use]
    pub fn within(&self, within: Duration) -> Self {
        Self { within, ..self.clone() }
    }

    /// Lets BEAM nodes reach a process of this node as `{name, node}`.
    ///
    /// `GenServer.call` and `cast` run the method that the request names: `:get`, or `{:add, 2}`. Any other
    /// message arrives as `Info::Message` with a [`Term`]. If the process has a local name, the export
    /// passes to its successor. All servers of this type in a mapped group then answer too.
    ///
    /// # Errors
    /// The name is taken, or the process runs on another node.
    pub fn export<S: RemoteServer>(
        &self,
        name: &str,
        process: &Address<S>,
    ) -> Result<(), BeamError> {
        let process = process.local().ok_or_else(|| {
            BeamError::Invalid(format!("{} runs on another node: export it there", process.pid()))
        })?;
        self.node()?.export::<S>(&name::atom(name), &process.untyped())
    }

    /// Lets BEAM nodes call the servers of type `S` that are members of a group in `beam.scopes`.
    ///
    /// # Errors
    /// [`BeamError::Disabled`].
    pub fn export_members<S: RemoteServer>(&self) -> Result<(), BeamError> {
        self.node().map(|it| it.export_type::<S>())
    }

    /// Also registers an export as `{:global, name}`, and again whenever that name becomes free.
    ///
    /// As in Erlang, both sides of a partition can have the name. Use a lock where one holder is required.
    ///
    /// # Errors
    /// [`BeamError::NameTaken`], or the error of the request to a BEAM node.
    pub async fn register_global(&self, name: &str) -> Result<(), BeamError> {
        let name = name::atom(name);
        self.claim_global(&name).await?;
        let beam = self.clone();
        self.node()?.spawn(async move {
            loop {
                sleep(GLOBAL_CHECK_EVERY).await;
                drop(beam.claim_global(&name).await);
            }
        });
        Ok(())
    }

    /// Returns the process that is registered as `name` on `node`. Sends nothing.
    ///
    /// # Errors
    /// The name of the node is invalid.
    pub fn process(&self, node: &str, name: &str) -> Result<BeamProcess, BeamError> {
        self.handle(
            Destination::parse(node).map_err(BeamError::Invalid)?,
            Target::Name(name::atom(name)),
        )
    }

    /// Returns the process with `pid`. Sends nothing.
    ///
    /// # Errors
    /// [`BeamError::Disabled`].
    pub fn process_of(&self, pid: Pid) -> Result<BeamProcess, BeamError> {
        self.handle(Destination { name: Arc::clone(&pid.node), port: None }, Target::Pid(pid))
    }

    /// Returns the BEAM process behind a member of a group, or `None` for any other member.
    #[must_use]
    pub fn member(&self, member: &Entry) -> Option<BeamProcess> {
        self.process_of(groups::pid_of_member(member)?).ok()
    }

    /// Connects to `node` if necessary, and returns the time of one round trip.
    ///
    /// # Errors
    /// The cause, such as a wrong cookie.
    #[purlin_macros::compiled_once]
    pub async fn ping(&self, node: &str) -> Result<Duration, BeamError> {
        let kernel = self.process(node, "net_kernel")?;
        process::ready(&kernel.node, &kernel.on, process::deadline(self.within)).await?;
        let (request, start) = (
            Term::tuple([Term::atom("is_auth"), Term::atom(&kernel.node.identity.name)]),
            Instant::now(),
        );
        kernel.call::<Term>(&request).await.map(|_| start.elapsed())
    }

    /// Runs a function on `node`, as `:erpc.call` does. `arguments` is a tuple, such as `&(1, "a")` or `&()`.
    ///
    /// The function is not stopped at the deadline. What it prints is discarded.
    ///
    /// # Errors
    /// [`BeamError::outcome`] states whether the function may have run.
    pub async fn rpc<R: DeserializeOwned>(
        &self,
        node: &str,
        module: &str,
        function: &str,
        arguments: &impl Serialize,
    ) -> Result<R, BeamError> {
        let arguments = match Term::from_value(arguments)? {
            Term::Tuple(all) => all,
            unit if unit.as_atom() == Some("ok") => Vec::new(),
            _ => {
                return Err(BeamError::Invalid(
                    "pass the arguments as a tuple, such as &(x,)".to_owned(),
                ));
            }
        };
        let (to, deadline) =
            (Destination::parse(node).map_err(BeamError::Invalid)?, process::deadline(self.within));
        let peer = process::ready(self.node()?, &to, deadline).await?;
        let (call, left) = ((&*name::atom(module), function, arguments), deadline - Instant::now());
        match process::apply(self.node()?, &peer, call, left).await {
            Err(BeamError::NoReply(_)) => Err(BeamError::NoReply(self.within)),
            result => result?.into_value().map_err(BeamError::ReplyUndecodable),
        }
    }

    /// Lists the presences of a Phoenix `topic` in a `Phoenix.Tracker` or `Phoenix.Presence`, each as its key
    /// and its metadata. Any BEAM node that runs the tracker answers.
    ///
    /// # Errors
    /// The error of the last node that was asked.
    pub async fn presences<K: DeserializeOwned, M: DeserializeOwned>(
        &self,
        tracker: &str,
        topic: &str,
    ) -> Result<Vec<(K, M)>, BeamError> {
        let arguments = (Term::Atom(name::atom(tracker)), topic);
        let mut result = Err(none_connected());
        for peer in self.node()?.peers() {
            result = self.rpc(&peer.name, "Phoenix.Tracker", "list", &arguments).await;
            if matches!(result, Ok(_) | Err(BeamError::ReplyUndecodable(_))) {
                break;
            }
        }
        result
    }

    /// Dials the node `name@ADDRESS` at each address that `source` finds, such as the pods of a service.
    /// The port of an address is used only if `beam.epmd` is false.
    ///
    /// # Errors
    /// The name is invalid.
    pub fn discover(&self, name: &str, source: Box<dyn Discovery>) -> Result<(), BeamError> {
        name::check(&format!("{name}@host")).map_err(BeamError::Invalid)?;
        let node = self.node()?;
        node.spawn(dialler::follow(Arc::clone(node), name.to_owned(), source));
        Ok(())
    }

    /// Answers the calls to `name` with a function of the caller's address and the request. For `purlin-server`.
    #[doc(hidden)]
    pub fn serve(&self, name: &str, answer: Answer) -> Result<impl FnOnce() + use<>, BeamError> {
        let (node, pid) = (Arc::clone(self.node()?), self.node()?.new_pid());
        node.register(name, Some(pid.clone()), None)?;
        node.attach(&pid, Arc::new(Service(answer)));
        Ok(move || node.exit(&pid, &Term::atom("shutdown")))
    }

    /// Records whether the API has accepted `beam.token_file`. For `purlin-server`.
    #[doc(hidden)]
    pub fn report_token(&self, is_accepted: bool) {
        self.node.iter().for_each(|it| {
            it.is_token_refused.store(!is_accepted, std::sync::atomic::Ordering::Relaxed)
        });
    }

    /// Starts a hidden node that only dials, with a name that suits `target`. For the `purlin` binary.
    #[doc(hidden)]
    pub fn dialling(
        target: &str,
        cookie: &str,
        epmd_port: u16,
        tls: Option<[&Path; 3]>,
    ) -> Result<Self, BeamError> {
        let tls = tls.map(Tls::load).transpose().map_err(BeamError::Invalid)?;
        let target = Destination::parse(target).map_err(BeamError::Invalid)?.name;
        // A BEAM node keeps each name as an atom for good, so there are few of them.
        let number = purlin_core::Rng::from_os().next_u64() % 10_000;
        let name = format!("purlin-command-{number}@{}", name::split(&target).1).into();
        let id =
            NodeId::new(NodeName::parse("command").expect("it is a valid name"), Incarnation(1));
        let processes = Processes::new(id, Arc::new(SystemClock::new()));
        let credentials = Credentials { cookie: cookie.into(), tls };
        Ok(Self::new(Some(Node::new(
            BeamSection::dialling(name, epmd_port),
            credentials,
            processes,
        ))))
    }

    /// Writes what is queued, and closes all connections.
    #[purlin_macros::compiled_once]
    #[doc(hidden)]
    pub async fn close(&self) {
        let Some(node) = &self.node else { return };
        join_all(node.peers().iter().map(|peer| peer.flush())).await;
        node.stop();
    }

    pub(crate) fn new(node: Option<Arc<Node>>) -> Self {
        Self { node, within: CALL_WITHIN }
    }

    async fn claim_global(&self, name: &Arc<str>) -> Result<(), BeamError> {
        let node = self.node()?;
        let exported = node.find(&Target::Name(Arc::clone(name))).map(|(pid, _)| Term::Pid(pid));
        let pid = exported.ok_or_else(|| BeamError::NoProcess(format!("is exported as {name}")))?;
        // A node that only visits, such as a remote shell, has a `:global` of its own.
        let is_member = |it: &Arc<crate::peer::Peer>| node.known.lock().contains_key(&it.name);
        let (peers, atom) = (node.peers(), Term::Atom(Arc::clone(name)));
        let peer = peers
            .iter()
            .find(|it| is_member(it))
            .or_else(|| peers.first())
            .ok_or_else(none_connected)?;
        let global = |function, arguments| {
            process::apply(node, peer, ("global", function, arguments), self.within)
        };
        let holder = global("whereis_name", vec![atom.clone()]).await?;
        let is_held = holder == pid
            || (holder.as_atom().is_some()
                && global("register_name", vec![atom, pid]).await?.as_atom() == Some("yes"));
        if is_held { Ok(()) } else { Err(BeamError::NameTaken(name.to_string())) }
    }

    fn handle(&self, on: Destination, target: Target) -> Result<BeamProcess, BeamError> {
        Ok(BeamProcess { node: Arc::clone(self.node()?), on, target, within: self.within })
    }

    fn node(&self) -> Result<&Arc<Node>, BeamError> {
        self.node.as_ref().ok_or(BeamError::Disabled)
    }
}

fn none_connected() -> BeamError {
    BeamError::Unreachable {
        node: "a BEAM node".to_owned(),
        why: "none is connected yet".to_owned(),
    }
}

impl Endpoint for Service {
    fn receive(&self, arrival: &Arrival<'_>, message: Term) -> Work {
        let Ok((caller, request)) = arrival.call(message) else { return Work::Done };
        let answer = self.0(arrival.peer.address, request);
        // In a task of its own, a request ends even if the connection closes, as over HTTP.
        let running = tokio::spawn(answer);
        Work::Beside(Box::pin(async move {
            match running.await.unwrap_or_else(|why| Err((Outcome::Unknown, why.to_string()))) {
                Ok(reply) => caller.reply(reply),
                Err((outcome, why)) => caller.refuse(outcome, &why),
            }
        }))
    }
}

impl fmt::Debug for Beam {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Beam").field(&self.name()).finish()
    }
}
