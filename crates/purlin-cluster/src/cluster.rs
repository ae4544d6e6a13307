//! The public API of the membership: start, inspect, wait, drain and leave.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use purlin_core::{Clock, Deadline, EventLog, Instant, NodeId, NodeName, Rng, watch};
use purlin_net::{Holds, Transport};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use crate::{
    discovery::Discovery,
    drain::{DrainHook, DrainProgress, Intake, Phase},
    drainer::Drainer,
    driver::{Command, Driver, FRAMES_MAX, FrameForwarder, SERVICE},
    flood::FloodLimit,
    overlay::{Overlay, OverlayConfig, RINGS_MAX, offer::Offer},
    piggyback::Piggyback,
    seed_errors::SeedErrors,
    seeding::Seeding,
    swim::{Config, Meta, MetaError, State, Swim},
    timeline::{Notice, Timeline, TimelineEvent},
    view::{Events, Member, View, ViewPublisher, Watch},
};

/// How long [`Cluster::leave`] waits for the members to acknowledge the leave message.
const LEAVE_WITHIN: Duration = Duration::from_secs(2);
/// The capacity of the membership loop's command queue. Callers wait while it is full.
const COMMANDS_MAX: usize = 64;
/// How many entries [`Cluster::elections`] retains.
const ELECTIONS_MAX: usize = 1_024;

/// The configuration of a node's membership.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ClusterConfig {
    /// This node's metadata. Its `cluster_addr` must be where others reach the transport,
    /// [`Transport::advertise`].
    pub meta: Meta,
    /// How failures are detected.
    pub swim: Config,
    /// The overlay's settings: the largest full mesh, the number of rings and the idle timeout.
    pub overlay: OverlayConfig,
}

impl ClusterConfig {
    /// Creates a configuration with `meta` and the failure detection preset for one data centre.
    #[must_use]
    pub fn new(meta: Meta) -> Self {
        let swim = Config::lan().build().expect("the preset is within its bounds: tested");
        Self { meta, swim, overlay: OverlayConfig::default() }
    }
}

/// Why the membership did not start. Nothing runs; correct the configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The node's metadata exceeds a limit.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// An overlay setting is out of range.
    #[error("the overlay needs 1 to {RINGS_MAX} rings and an idle time of at least 1 s: {0:?}")]
    Overlay(OverlayConfig),
}

/// The membership has stopped because [`Cluster::stop`] was called. Nothing was done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("membership has stopped")]
pub struct Stopped;

purlin_core::outcomes!(Stopped => NotDone, GiveUp);

/// Why [`Cluster::update_meta`] changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateMetaError {
    /// The changed metadata exceeds a limit.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// The membership has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Too few members were alive at the deadline. Lists the known members and the errors in reaching
/// others.
///
/// The node keeps trying to join. Wait again, or fix the errors in the message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TooFewMembers {
    /// The required number of members, including this node.
    pub wanted: usize,
    /// How long the call waited.
    pub waited: Duration,
    /// All known members and their states.
    pub seen: Vec<(NodeName, State)>,
    /// The latest error for each seed address and for discovery.
    pub troubles: Vec<String>,
}

impl fmt::Display for TooFewMembers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let alive = self.seen.iter().filter(|(_, state)| *state == State::Alive).count();
        write!(f, "{} members required within {:?}, {alive} alive:", self.wanted, self.waited)?;
        for (name, state) in &self.seen {
            write!(f, " {name}")?;
            if *state != State::Alive {
                write!(f, " ({state})")?;
            }
        }
        for error in &self.troubles {
            write!(f, "; {error}")?;
        }
        Ok(())
    }
}

impl std::error::Error for TooFewMembers {}

purlin_core::outcomes!(TooFewMembers => NotDone, Retry);

struct Shared {
    node: NodeId,
    publisher: Arc<ViewPublisher>,
    commands: mpsc::Sender<Command>,
    seed_errors: Arc<SeedErrors>,
    floods: Arc<parking_lot::Mutex<FloodLimit>>,
    superseded: watch::Receiver<bool>,
    drainer: Drainer,
    elections: EventLog<(String, NodeName)>,
    slow: watch::Sender<Vec<NodeName>>,
    clock: Arc<dyn Clock>,
}

/// This node's membership of its cluster. Cheap to clone.
///
/// It is neither a service directory nor a lock: during a partition, both sides keep running with
/// the members they can reach. Nothing is kept across a restart; a restarted node is a new member.
#[derive(Clone)]
pub struct Cluster(Arc<Shared>);

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let view = self.view();
        write!(f, "cluster of {} members seen by {}", view.members.len(), self.0.node)
    }
}

impl Cluster {
    /// Starts the membership: contacts the addresses from `discovery`, answers probes and probes
    /// the other members.
    ///
    /// Returns immediately; use [`wait_for_members`](Self::wait_for_members) to wait for other
    /// members. Runs until [`stop`](Self::stop) or until the last clone is dropped. `rng` spreads
    /// probes in time; in production it is [`Rng::from_os`].
    ///
    /// # Errors
    /// [`StartError`] when the configuration breaks a limit; nothing runs then.
    ///
    /// # Guarantees
    /// Healthy: a member that leaves is `Left` everywhere within milliseconds. A killed member is
    /// `Down` as soon as connections to it are refused, and an unresponsive member in 1 to 2 s
    /// (`lan`). Partitioned: each side sees the other as `Down`, and the views merge automatically
    /// within seconds after the partition heals. Restarted: the node rejoins under the same name as
    /// a new incarnation, and the old incarnation never returns.
    pub fn start(
        config: ClusterConfig,
        transport: Transport,
        discovery: Box<dyn Discovery>,
        mut rng: Rng,
    ) -> Result<Self, StartError> {
        let clock = Arc::clone(transport.clock());
        let node = transport.node().clone();
        let now = clock.now();
        if !config.overlay.is_valid() {
            return Err(StartError::Overlay(config.overlay));
        }
        let swim = Swim::new(config.swim, node.clone(), config.meta, now, rng.fork())?;
        let swim = swim.with_offer(Offer::of(&config.overlay));
        let publisher = Arc::new(ViewPublisher::new(node.clone(), swim.snapshots()));
        let seed_errors = Arc::new(SeedErrors::default());
        let (commands, commands_rx) = mpsc::channel(COMMANDS_MAX);
        let (frames_tx, frames) = mpsc::channel(FRAMES_MAX);
        let (superseded_tx, superseded) = watch::channel(false);
        // Subscribe before registering the service, so that no peer event is missed.
        let peer_events = transport.events();
        let floods = Arc::default();
        let forwarder = FrameForwarder {
            frames: frames_tx,
            floods: Arc::clone(&floods),
            clock: Arc::clone(&clock),
        };
        transport.register(SERVICE, Arc::new(forwarder));
        let driver = Driver {
            swim,
            seeding: Seeding::new(rng.fork()),
            publisher: Arc::clone(&publisher),
            transport: transport.clone(),
            clock: Arc::clone(&clock),
            discovery,
            seed_errors: Arc::clone(&seed_errors),
            superseded: superseded_tx,
            commands: commands_rx,
            frames,
            floods: Arc::clone(&floods),
            peer_events,
            contacts: JoinSet::new(),
            announced: None,
            piggyback: None,
            consecutive_packets: 0,
            refresh_at: now,
            idle_after: config.overlay.idle_after,
            neighbours: Holds::default(),
            contacted: BTreeMap::new(),
            unpublished: None,
            publish_at: now,
        };
        tokio::spawn(driver.run());
        let drainer = Drainer::new(commands.clone(), transport);
        Ok(Self(Arc::new(Shared {
            node,
            publisher,
            commands,
            seed_errors,
            floods,
            superseded,
            drainer,
            elections: EventLog::new(ELECTIONS_MAX),
            slow: watch::Sender::new(Vec::new()),
            clock,
        })))
    }

    /// This node's name and incarnation.
    #[must_use]
    pub fn node(&self) -> &NodeId {
        &self.0.node
    }

    /// Returns the current membership view. It only clones an `Arc`, so there is no need to cache
    /// it.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.0.publisher.view()
    }

    /// Returns the current view with this node's neighbours.
    #[must_use]
    pub fn overlay(&self) -> Arc<Overlay> {
        self.0.publisher.overlay()
    }

    /// Returns the nodes that sent this one more than 1,000 membership packets a second within the
    /// last minute. The excess was dropped.
    #[must_use]
    pub fn flooding(&self) -> Vec<NodeName> {
        self.0.floods.lock().flooding(self.0.clock.now())
    }

    /// The member called `name`, in any state.
    #[must_use]
    pub fn member(&self, name: &NodeName) -> Option<Member> {
        self.view().get(name).cloned()
    }

    /// Returns the discovered addresses whose last contact failed and that belong to no member. A
    /// member that is down still has its address, and one that has left does not.
    #[must_use]
    pub fn dead_seeds(&self) -> Vec<std::net::SocketAddr> {
        let view = self.view();
        let mut dead = self.0.seed_errors.failing();
        dead.retain(|addr| {
            !view.members.iter().any(|it| it.addr() == *addr && it.state != State::Left)
        });
        dead
    }

    /// Whether the view may still lack members because a first contact with a seed is under way.
    #[must_use]
    pub fn is_joining(&self) -> bool {
        let (view, seeds) = (self.view(), &self.0.seed_errors);
        let is_listed =
            |addr: &std::net::SocketAddr| view.members.iter().any(|it| it.addr() == *addr);
        !seeds.untried().iter().all(is_listed)
            || (seeds.has_reached_any() && view.members.len() == 1)
    }

    /// When this node last received a message from another node, on the local clock. Before the
    /// first message, this is the start of the clock.
    ///
    /// An isolated node may take long to mark the others down: no member confirms its suspicions,
    /// and its worsening local health lengthens its timeouts. This timestamp shows the isolation
    /// immediately.
    #[must_use]
    pub fn last_received_at(&self) -> Instant {
        self.0.publisher.last_received_at()
    }

    /// Returns a handle for awaiting changes of the view.
    #[must_use]
    pub fn watch(&self) -> Watch {
        self.0.publisher.watch()
    }

    /// Subscribes to future membership events.
    #[must_use]
    pub fn events(&self) -> Events {
        self.events_after(self.0.publisher.event_log().last())
    }

    /// Subscribes to the events after number `seq`, to resume where a reader stopped. Pass 0 for
    /// all retained events.
    #[must_use]
    pub fn events_after(&self, seq: u64) -> Events {
        self.0.publisher.event_log().follow(seq)
    }

    /// Subscribes to the timeline after entry number `seq`. Pass 0 for all retained entries.
    #[must_use]
    pub fn timeline_after(&self, seq: u64) -> Timeline {
        self.0.publisher.timeline.follow(seq)
    }

    /// Adds `notice` to this node's timeline. Other members do not receive it.
    pub fn add_notice(&self, notice: Notice) {
        self.0.publisher.add_to_timeline(self.0.clock.wall(), TimelineEvent::Notice(notice));
    }

    /// Follows the list of slow members. They are alive, but get new children and leaderships only
    /// if no other member is eligible.
    #[must_use]
    pub fn slow_members(&self) -> watch::Receiver<Vec<NodeName>> {
        self.0.slow.subscribe()
    }

    /// Replaces this node's list of slow members. The detectors call this while they are enabled.
    pub fn set_slow_members(&self, names: Vec<NodeName>) {
        self.0.slow.send_if_modified(|slow| std::mem::replace(slow, names) != *slow);
    }

    /// The latest elections in this node's Raft groups, as (group, new leader). Consensus writes
    /// the log and the detectors read it.
    #[must_use]
    pub fn elections(&self) -> &EventLog<(String, NodeName)> {
        &self.0.elections
    }

    /// Lets `piggyback` use the membership's datagrams until it is dropped or replaced.
    ///
    /// # Errors
    /// [`Stopped`] if the membership has stopped.
    pub async fn set_piggyback(&self, piggyback: Weak<dyn Piggyback>) -> Result<(), Stopped> {
        self.0.commands.send(Command::Piggyback(piggyback)).await.map_err(|_closed| Stopped)
    }

    /// Waits until at least `count` members are alive, this node included. Use it as a barrier at
    /// startup.
    ///
    /// # Errors
    /// [`TooFewMembers`] after `within`, listing the known members and why others may be missing.
    ///
    /// # Cancel safety
    /// Safe: it changes no state.
    pub async fn wait_for_members(
        &self,
        count: usize,
        within: Duration,
    ) -> Result<Arc<View>, TooFewMembers> {
        let mut watch = self.watch();
        let enough = async {
            let mut view = watch.view();
            while view.alive().count() < count {
                view = watch.changed().await;
            }
            view
        };
        if let Ok(view) = tokio::time::timeout(within, enough).await {
            return Ok(view);
        }
        Err(TooFewMembers {
            wanted: count,
            waited: within,
            seen: self.view().members.iter().map(|m| (m.name().clone(), m.state)).collect(),
            troubles: self.0.seed_errors.all(),
        })
    }

    /// Changes this node's metadata. The other members receive the change within about a second.
    ///
    /// # Errors
    /// [`UpdateMetaError`]; nothing was changed then.
    pub async fn update_meta(
        &self,
        change: impl FnOnce(&mut Meta) + Send + 'static,
    ) -> Result<(), UpdateMetaError> {
        let (done, answer) = oneshot::channel();
        let command = Command::Meta(Box::new(change), done);
        self.0.commands.send(command).await.map_err(|_closed| Stopped)?;
        Ok(answer.await.map_err(|_closed| Stopped)??)
    }

    /// Waits until a later incarnation with this node's name joins the cluster and supersedes this
    /// one. That happens if two processes were started under one name, or if this process was
    /// paused and replaced meanwhile.
    ///
    /// # Cancel safety
    /// Safe: it changes no state.
    pub async fn superseded(&self) {
        let mut superseded = self.0.superseded.clone();
        if superseded.wait_for(|superseded| *superseded).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Registers a hook to run when this node is drained. The hook does not run if a drain has
    /// already begun the hook's stage.
    pub fn on_drain(&self, hook: Arc<dyn DrainHook>) {
        self.0.drainer.add_hook(hook);
    }

    /// Registers a source of incoming requests. A drain closes it and waits for its requests to
    /// finish.
    pub fn add_intake(&self, intake: Arc<dyn Intake>) {
        self.0.drainer.add_intake(intake);
    }

    /// Leaves the cluster gracefully: announces the drain, hands off work, finishes accepted
    /// requests and sends the leave message. See [`crate::drain`].
    ///
    /// A second call joins the drain in progress, and shortens its deadline if `within` ends
    /// sooner. The transport keeps running afterwards; its owner must close it.
    ///
    /// # Guarantees
    /// A request accepted before the drain is answered unless the deadline comes first; a request
    /// that comes later is refused with a typed "draining" error (outcome: not done). Partitioned:
    /// members that cannot be reached are not waited for beyond 2 s.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the drain.
    pub async fn drain(&self, within: Duration) -> DrainProgress {
        self.0.drainer.drain(Deadline::after(self.0.clock.now(), within)).await
    }

    /// Returns a receiver for the drain's current progress and its updates.
    #[must_use]
    pub fn drain_progress(&self) -> watch::Receiver<DrainProgress> {
        self.0.drainer.progress()
    }

    /// Whether this node is being drained or has left: it is not ready for new work.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.0.drainer.progress().borrow().phase != Phase::Serving
    }

    /// Whether this node has left the cluster, with or without a drain. This incarnation cannot
    /// rejoin.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.view().get(&self.0.node.name).is_some_and(|me| me.state == State::Left)
    }

    /// Leaves the cluster without a drain, and waits up to 2 s until the members have acknowledged
    /// it. Final for this incarnation. Repeating it is harmless.
    ///
    /// # Errors
    /// [`Stopped`] if the membership has stopped.
    ///
    /// # Cancel safety
    /// Dropping the future does not undo the leave.
    pub async fn leave(&self) -> Result<(), Stopped> {
        let (done, answer) = oneshot::channel();
        self.0.commands.send(Command::Leave(done)).await.map_err(|_closed| Stopped)?;
        // Ignore a timeout: the leave message was sent, and the failure detector covers members
        // that missed it.
        tokio::time::timeout(LEAVE_WITHIN, answer).await.ok();
        Ok(())
    }

    /// Returns a handle to the membership loop that does not keep the loop running.
    pub(crate) fn commands(&self) -> mpsc::WeakSender<Command> {
        self.0.commands.downgrade()
    }

    /// Ends the membership without notifying the other members, which see a crash. For tests, and
    /// for the moment after [`leave`](Self::leave).
    pub async fn stop(&self) {
        // The send fails only if the membership has already stopped.
        self.0.commands.send(Command::Stop).await.ok();
        self.0.commands.closed().await;
    }
}
