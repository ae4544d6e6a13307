//! Runs a drill in the simulator. The real clients and commands reach the nodes over its network.

use std::{
    collections::BTreeMap,
    io,
    net::{Shutdown, SocketAddr},
    path::Path,
    pin::{Pin, pin},
    rc::Rc,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker, ready},
};

use parking_lot::Mutex;
use purlin::{
    DevAuthority, Node, NodeBuilder,
    cells::CellsCapability,
    net::{Listening, Network, Stream, StreamSocket},
};
use purlin_client::sockets;
use purlin_sim::{Failure, World, ms, secs};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    runtime::Handle,
};

use super::{Change, FAR, GATEWAY_PORT, LOSS_PERCENT, Name, Plan, Site, hosts};
use crate::shop::{
    self, MACHINES,
    outside::{self, Outside},
};

/// The host of the clients and the operator.
const CLIENTS: &str = "clients";
const HTTP_PORT: u16 = 4900;

/// The time that a slow disk takes for a flush.
const SLOW_FLUSH_MS: u64 = 400;

/// The address of each machine, and what it runs or starts next. That is `None` after its shop has ended.
type Plans = Arc<Mutex<BTreeMap<Name, (SocketAddr, Option<Plan>)>>>;

/// Runs `script` to its end. Fails if a task of a node panics, as for a violated invariant of a machine.
pub(crate) fn run<T>(
    seed: u64,
    folder: &Path,
    script: impl AsyncFnOnce(Site) -> T,
) -> Result<T, String> {
    // A high latency makes a seed cheap: steps are longer, and batches fewer.
    let mut world = World::builder(seed).latency(ms(8), ms(12)).check_machines().build();
    let outside = Outside::open(&outside::file(folder)).map_err(|error| error.to_string())?;
    let plans = Plans::default();
    hosts().for_each(|name| add_machine(&mut world, name, &plans, &outside));
    let addresses = hosts().map(|name| with_port(world.addr(name), HTTP_PORT).to_string());
    let (site, mut orders) = Site::new(folder.to_owned(), None, addresses);
    let access = world
        .start_bare(CLIENTS)
        .on_bare(CLIENTS, async |environment| (Handle::current(), environment.network));
    let (runtime, network) = access.map_err(|failure| failure.what().to_owned())?;
    let _sockets = ReplacedSockets::with(network);

    // The script is not `Send`, so it cannot be a task of its host. It runs between the steps instead.
    let woken = Arc::new(Woken(AtomicBool::new(true)));
    let (waker, mut script) = (Waker::from(Arc::clone(&woken)), pin!(Some(script(site))));
    let result = loop {
        if woken.0.swap(false, Ordering::Relaxed) {
            let _inside = runtime.enter();
            let script = script.as_mut().as_pin_mut().expect("it is dropped after the loop");
            if let Poll::Ready(done) = script.poll(&mut Context::from_waker(&waker)) {
                break Ok(done);
            }
        }
        let advanced = match orders.try_recv() {
            Ok((name, change, reply)) => apply(&mut world, &plans, name, change).map(|it| {
                // The operator may have been interrupted.
                drop(reply.send(it));
            }),
            Err(_) => world.run_for(ms(1)).map(drop),
        };
        if let Err(failure) = advanced {
            break Err(failure.what().to_owned());
        }
    };
    let _inside = runtime.enter();
    script.set(None);
    result
}

fn with_port(address: SocketAddr, port: u16) -> SocketAddr {
    SocketAddr::new(address.ip(), port)
}

fn configure(node: NodeBuilder, name: Name, plans: &Plans) -> NodeBuilder {
    static FEDERATION: LazyLock<DevAuthority> =
        LazyLock::new(|| DevAuthority::timeless().expect("the system's random source works"));
    let plans = plans.lock();
    let (address, plan) = (plans[name].0, plans[name].1.as_ref().expect("each start has a plan"));
    let seeds = MACHINES.into_iter().filter(|it| name != FAR && *it != name).map(|it| plans[it].0);
    let node = node.join(seeds).http_addr(with_port(address, HTTP_PORT));
    let settings = plan.settings(name, |name| with_port(plans[name].0, GATEWAY_PORT).to_string());
    let node = settings.into_iter().fold(node, |node, (key, value)| node.set(key, value));
    let Some(gateway) = plan.gateway(name) else { return node };
    let gateway = gateway.parse().expect("the name is valid");
    let (tls, gossip) = FEDERATION.identity(&gateway).expect("the authority issues any name");
    node.capability(CellsCapability::with_identity(tls, gossip))
}

fn add_machine(world: &mut World, name: Name, plans: &Plans, outside: &Outside) {
    let (for_setup, for_program, outside) = (plans.clone(), plans.clone(), outside.clone());
    world.add_stopped(name, move |node| configure(node, name, &for_setup));
    plans.lock().insert(name, (world.addr(name), None));
    world.spawn_on_every_start(name, move |node: Node| {
        let ((address, plan), outside) = (for_program.lock()[name].clone(), outside.clone());
        let (address, release) =
            (with_port(address, HTTP_PORT), plan.expect("each start has a plan").release);
        let plans = for_program.clone();
        async move {
            let listening = node.transport().config().network.listen(address).await;
            let listener = Listener(listening.expect("only this task uses the port"));
            shop::serve(node, release, outside, listener).await.expect("the shop starts");
            plans.lock().entry(name).and_modify(|it| it.1 = None);
        }
    });
}

fn apply(
    world: &mut World,
    plans: &Plans,
    name: Name,
    change: Change,
) -> Result<Result<(), String>, Failure> {
    if world.is_running(name) && plans.lock()[name].1.is_none() {
        world.crash(name);
    }
    let (is_running, others) = (world.is_running(name), hosts().filter(|it| *it != name));
    match change {
        Change::Start(plan) if !is_running => {
            plans.lock().entry(name).and_modify(|it| it.1 = Some(plan));
            match world.restart(name) {
                Err(failure) if failure.what().contains("refuses to start") => {
                    return Ok(Err(failure.what().to_owned()));
                }
                started => started?,
            }
        }
        Change::Kill if is_running => world.crash(name),
        Change::PowerOff if is_running => world.power_off(name),
        Change::Start(_) | Change::Kill | Change::PowerOff => world,
        // The machine keeps its power, so its kernel refuses connections as on a real site.
        Change::Wipe => world.crash(name).lose_disk(name),
        Change::Pause => world.pause(name, secs(3_600)),
        Change::Isolate => world.partition([name], others),
        Change::Deafen => others.fold(world, |world, other| world.cut_one_way(other, name)),
        Change::LosePackets => {
            let share = f64::from(LOSS_PERCENT) / 100.0;
            others.fold(world, |world, other| world.loss_between(other, name, share))
        }
        Change::FillDisk => world.fill_disk(name),
        Change::SlowDisk => world.slow_disk(name, ms(SLOW_FLUSH_MS)),
        Change::FailFlush => world.fail_flushes(name, 1),
        Change::JumpClock(millis) => world.jump_clock(name, millis),
        Change::Heal => world.heal().jump_clock(name, 0),
    };
    Ok(Ok(()))
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// While it exists, the HTTP clients of this thread connect through a simulated network.
struct ReplacedSockets;

impl ReplacedSockets {
    fn with(network: Arc<dyn Network>) -> Self {
        sockets::replace(Some(Rc::new(move |address| {
            let (network, address) = (Arc::clone(&network), address.parse::<SocketAddr>());
            Box::pin(async move {
                let stream = network.connect(address.map_err(io::Error::other)?).await?;
                Ok(Box::new(Socket::of(stream)) as Box<dyn sockets::Socket>)
            })
        })));
        Self
    }
}

impl Drop for ReplacedSockets {
    fn drop(&mut self) {
        sockets::replace(None);
    }
}

struct Listener(Listening);

impl axum::serve::Listener for Listener {
    type Io = Socket;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Socket, SocketAddr) {
        let (stream, from) = self.0.streams.accept().await.expect("it fails only after a crash");
        (Socket::of(stream), from)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.0.addr)
    }
}

/// A simulated stream with tokio's traits.
struct Socket(Box<dyn StreamSocket>);

impl Socket {
    fn of(stream: Stream) -> Self {
        match stream {
            Stream::Other(socket) => Self(socket),
            Stream::Tcp(_) => unreachable!("a simulated network has no real sockets"),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.0.poll_readable(context))?;
        let read = self.0.try_read(into.initialize_unfilled())?;
        into.advance(read);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.0.poll_writable(context))?;
        Poll::Ready(self.0.try_write(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.0.shutdown(Shutdown::Write))
    }
}
