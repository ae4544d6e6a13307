//! The agent of one node: applies commands, and relays a driver's commands to the other agents.

mod context;
mod injection;
mod load;
mod probes;

use std::{
    fmt,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use purlin_core::NodeId;
use purlin_net::rpc::ServeError;
use tokio::{
    sync::{broadcast, mpsc},
    task::JoinSet,
    time::timeout,
};

use self::{context::Context, injection::ActivePhase};
use crate::{
    fault::{self, Fault},
    host::{Dependencies, ProcessFault},
    lease::{Change, Lease},
    protocol::{AGENT_LABEL, AgentStatus, Command, Packet, Request, Status, millis, shorten},
};

const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for replies before a command is sent again.
const RESEND_AFTER: Duration = Duration::from_millis(250);
const ATTEMPTS: usize = 3;
/// The most unread replies. The oldest is dropped, and its command is sent again.
const REPLIES_MAX: usize = 1024;
const DESCRIPTION_BYTES_MAX: usize = 200;

/// The chaos agent of a node. It stops when it is dropped.
pub struct Chaos {
    agent: Arc<Agent>,
    _task: JoinSet<()>,
}

struct Agent {
    context: Arc<Context>,
    state: Mutex<(Lease, Option<ActivePhase>)>,
    next_exchange: AtomicU64,
    replies: broadcast::Sender<(u64, NodeId, Box<AgentStatus>)>,
}

impl fmt::Debug for Chaos {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "chaos agent of {}", self.agent.context.name)
    }
}

impl Chaos {
    /// Starts the agent, and announces to the other members that this node allows experiments.
    ///
    /// # Errors
    /// [`ServeError`] if the node has an agent already.
    pub fn start(node: Dependencies) -> Result<Self, ServeError> {
        node.rpc.serve(probes::ECHO, async |_context, ()| Ok(()))?;
        let packets = node.transport.datagrams().fault_control();
        let packets = packets.expect("only the agent that serves the method takes the receiver");
        let agent = Arc::new(Agent {
            context: Arc::new(Context::new(node)),
            state: Mutex::default(),
            next_exchange: AtomicU64::new(0),
            replies: broadcast::Sender::new(REPLIES_MAX),
        });
        let mut task = JoinSet::new();
        task.spawn(Box::pin(Arc::clone(&agent).run(packets)) as BoxFuture<'static, ()>);
        Ok(Self { agent, _task: task })
    }

    /// Sets the function that pauses or ends this process. Without it, experiments that pause, kill
    /// or restart this node or fail its flushes are refused. Only the first call has an effect.
    pub fn on_process_fault(&self, handler: impl Fn(ProcessFault) + Send + Sync + 'static) {
        self.agent.context.process_control.get_or_init(|| Box::new(handler));
    }

    /// Describes the faults that an experiment is injecting, on this node or on others.
    #[must_use]
    pub fn active(&self) -> Option<String> {
        self.agent.state.lock().1.as_ref()?.summary.clone()
    }

    /// Sends `request` to the agents of all members, and collects their replies for up to 750 ms.
    /// Injected network faults do not affect this exchange.
    ///
    /// # Cancel safety
    /// If the future is dropped, only some agents may have received the request.
    pub fn relay(&self, request: Request) -> BoxFuture<'_, Status> {
        Box::pin(async move {
            let (invalid, danger) = self.agent.check(&request.check).await;
            Status { invalid, danger, ..self.agent.exchange(request.command).await }
        })
    }
}

impl Agent {
    async fn run(self: Arc<Self>, mut packets: mpsc::Receiver<(NodeId, SocketAddr, Bytes)>) {
        let announced = self.context.node.rpc.cluster().update_meta(|meta| {
            meta.labels.insert(AGENT_LABEL.to_owned(), "allow".to_owned());
        });
        if let Err(error) = announced.await {
            tracing::warn!(%error, "cannot announce `chaos.allow`; experiments will skip this node");
        }
        loop {
            match timeout(EXPIRY_CHECK_INTERVAL, packets.recv()).await {
                Ok(Some((from, addr, bytes))) => self.on_packet(from, addr, &bytes),
                Ok(None) => return,
                Err(_elapsed) => {}
            }
            self.apply(&Command::Status);
        }
    }

    fn on_packet(&self, from: NodeId, addr: SocketAddr, bytes: &[u8]) {
        match Packet::decode(bytes) {
            Some(Packet::Command(exchange, command)) => {
                self.apply(&command);
                self.send(&from, addr, &Packet::Reply(exchange, Box::new(self.status())).encode());
            }
            // Sending fails if no exchange is waiting any more.
            Some(Packet::Reply(exchange, status)) => {
                drop(self.replies.send((exchange, from, status)))
            }
            None => tracing::debug!(%from, "ignored an invalid chaos datagram"),
        }
    }

    fn send(&self, to: &NodeId, addr: SocketAddr, packet: &[u8]) {
        if let Err(error) = self.context.node.transport.datagrams().send(to, addr, packet) {
            tracing::debug!(%to, %error, "cannot send a chaos datagram");
        }
    }

    fn apply(&self, command: &Command) {
        let (lease, active) = &mut *self.state.lock();
        let Some(change) = lease.step(self.context.now(), command) else { return };
        if let Some(previous) = active.take() {
            previous.heal();
        }
        if let Some((phase, _)) = &lease.held {
            *active = Some(ActivePhase::start(&self.context, phase, change == Change::Inject));
        }
    }

    fn status(&self) -> AgentStatus {
        let node = &self.context.node;
        let mut status = AgentStatus {
            incarnation: node.transport.node().incarnation.0,
            controls_process: self.context.process_control.get().is_some(),
            has_raft: node.host.has_raft(),
            leader: node.host.leader(),
            ..AgentStatus::default()
        };
        if let (Lease { held: Some((phase, expiry)), .. }, Some(active)) = &*self.state.lock() {
            status.experiment = Some(phase.experiment.clone());
            status.faults = shorten(fault::describe(&phase.faults), DESCRIPTION_BYTES_MAX);
            status.lease_ms = millis(*expiry - self.context.now());
            status.phase = Some((phase.run, phase.number));
            active.report(&mut status);
        }
        status
    }

    /// Returns why `steps` cannot be injected, and why the cluster would not survive them.
    async fn check(&self, steps: &[Vec<Fault>]) -> (Option<String>, Option<String>) {
        let mut traffic = steps.iter().flatten().filter_map(|fault| fault.action.traffic());
        let invalid = traffic.find_map(|traffic| self.context.lane(traffic).err());
        let losses = steps.iter().map(|faults| fault::disabled(faults));
        let losses: Vec<_> = losses.filter(|nodes| !nodes.is_empty()).collect();
        if losses.is_empty() {
            return (invalid, None);
        }
        (invalid, self.context.node.host.survives(losses).await.err())
    }

    async fn exchange(&self, command: Command) -> Status {
        let cluster = self.context.node.rpc.cluster();
        let mut status = Status::of(cluster);
        self.apply(&command);
        store_reply(&mut status, cluster.node(), self.status());
        let exchange = self.next_exchange.fetch_add(1, Ordering::Relaxed);
        let packet = Packet::Command(exchange, command).encode();
        let mut replies = self.replies.subscribe();
        for _ in 0..ATTEMPTS {
            // Members that are down are included, because the experiment may have partitioned them.
            for member in &cluster.view().members {
                if awaited(&status).any(|name| name == member.name().as_str()) {
                    self.send(&member.id, member.addr(), &packet);
                }
            }
            let collect = async {
                while awaited(&status).next().is_some() {
                    if let Ok((number, from, reply)) = replies.recv().await
                        && number == exchange
                    {
                        store_reply(&mut status, &from, *reply);
                    }
                }
            };
            if timeout(RESEND_AFTER, collect).await.is_ok() {
                break;
            }
        }
        status
    }
}

fn awaited(status: &Status) -> impl Iterator<Item = &String> {
    status.members.iter().filter(|it| it.allows_chaos && it.agent.is_none()).map(|it| &it.name)
}

fn store_reply(status: &mut Status, from: &NodeId, reply: AgentStatus) {
    if let Some(member) = status.members.iter_mut().find(|it| it.name == from.name.as_str()) {
        member.agent = Some(reply);
    }
}
