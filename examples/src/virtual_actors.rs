//! A thousand virtual actors (meters) that stay available during a rolling restart.
//!
//! ```text
//! cargo run -p examples --bin virtual_actors
//! ```
//! starts five nodes and a reader that calls the meters 500 times a second, then drains and
//! restarts one node after the other. A meter is activated by its first call, moves with its
//! count when its node drains, and in the end every meter has counted every call.

use std::{
    collections::BTreeMap,
    env,
    error::Error,
    io::{BufRead as _, BufReader, Write as _, stdin, stdout},
    path::Path,
    process::{Child, ChildStdin, Command, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use purlin::{
    prelude::*,
    supervisor::{Kind, KindError, StartContext, SupervisorConfig},
};
use tokio::time::{Instant, interval};

const NODES: usize = 5;
const METERS: usize = 1_000;
const CALLS_PER_S: u64 = 500;
/// Deadline of one call, including any handoffs of its meter.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of retries for a call whose outcome is not done.
const RETRIES: u32 = 1;
const TIMEOUT: Duration = Duration::from_secs(60);

/// An actor that sums the amounts it receives.
struct Meter(u64);

#[purlin::server]
impl Meter {
    #[init]
    fn open(count: u64) -> Self {
        Self(count)
    }

    /// Adds `amount` and returns the sum.
    #[call]
    fn add(&mut self, amount: u64) -> u64 {
        self.0 += amount;
        self.0
    }
}

/// The child kind for meters: how to start a meter, and which state to hand off when it moves.
struct Meters;

impl Kind for Meters {
    const NAME: &'static str = "meter";
    type Server = Meter;
    type Args = ();
    type State = u64;

    fn args(&self, (): (), birth: StartContext<u64>) -> Result<u64, KindError> {
        Ok(birth.state.unwrap_or(0))
    }

    fn hand_off(&self, meter: &mut Meter) -> Option<u64> {
        Some(meter.0)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        [] => run_demo(),
        ["host", keys, name, seeds @ ..] => host(Path::new(keys), name, seeds).await,
        ["read", keys, seeds @ ..] => read(Path::new(keys), seeds).await,
        _ => Err("usage: virtual_actors [host KEYS NAME [SEED ...] | read KEYS SEED ...]".into()),
    }
}

/// A child process of this example, with its output lines.
struct Process {
    child: Child,
    stdin: ChildStdin,
    lines: mpsc::Receiver<String>,
}

impl Process {
    fn start(args: &[String]) -> Result<Self, Box<dyn Error>> {
        let mut child = Command::new(env::current_exe()?)
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdin = child.stdin.take().ok_or("stdin is not piped")?;
        let out = BufReader::new(child.stdout.take().ok_or("stdout is not piped")?);
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            out.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Ok(Self { child, stdin, lines })
    }

    /// Returns the next output line, or an error on timeout.
    fn next_line(&self) -> Result<String, Box<dyn Error>> {
        Ok(self.lines.recv_timeout(TIMEOUT * 2)?)
    }

    /// Closes the standard input of the process, which makes it drain, and waits for it to exit.
    fn finish(mut self) -> Result<(), Box<dyn Error>> {
        drop(self.stdin);
        let status = self.child.wait()?;
        if status.success() { Ok(()) } else { Err(format!("a process ended with {status}").into()) }
    }
}

/// Starts the nodes and the reader, restarts the nodes one by one, and prints the reader's report.
fn run_demo() -> Result<(), Box<dyn Error>> {
    let mut out = stdout();
    let keys = env::temp_dir().join(format!("purlin-meters-{}", std::process::id()));
    let arguments = |role: &str, rest: &[String]| {
        let head = [role.to_owned(), keys.to_string_lossy().into_owned()];
        head.into_iter().chain(rest.iter().cloned()).collect::<Vec<_>>()
    };
    // Name and address of every node.
    let mut nodes: BTreeMap<String, (Process, String)> = BTreeMap::new();
    let host = |name: &str, nodes: &BTreeMap<String, (Process, String)>| {
        let seeds = nodes.values().map(|(_, address)| address.clone());
        let rest: Vec<String> = [name.to_owned()].into_iter().chain(seeds).collect();
        let process = Process::start(&arguments("host", &rest))?;
        let address = process.next_line()?;
        Ok::<_, Box<dyn Error>>((process, address))
    };
    for n in 1..=NODES {
        let name = format!("n{n}");
        let node = host(&name, &nodes)?;
        nodes.insert(name, node);
    }
    let seeds: Vec<String> = nodes.values().map(|(_, address)| address.clone()).collect();
    let reader = Process::start(&arguments("read", &seeds))?;
    writeln!(out, "{}", reader.next_line()?)?;
    for n in 1..=NODES {
        let name = format!("n{n}");
        let (process, _) = nodes.remove(&name).ok_or("unknown node")?;
        process.finish()?;
        let node = host(&name, &nodes)?;
        nodes.insert(name.clone(), node);
        writeln!(out, "{name} was drained and started again")?;
    }
    let Process { mut child, stdin, lines } = reader;
    drop(stdin);
    lines.iter().try_for_each(|line| writeln!(out, "{line}"))?;
    let read = child.wait()?;
    nodes.into_values().try_for_each(|(process, _)| process.finish())?;
    std::fs::remove_dir_all(&keys)?;
    if read.success() { Ok(()) } else { Err("the reader failed".into()) }
}

async fn start(keys: &Path, name: &str, seeds: &[&str]) -> Result<Node, Box<dyn Error>> {
    let seeds = seeds.iter().map(ToString::to_string);
    Ok(Node::builder().name(name).dev(&DevAuthority::in_dir(keys)?).join(seeds).start().await?)
}

/// A node that runs meters, until its standard input ends; then it drains.
async fn host(keys: &Path, name: &str, seeds: &[&str]) -> Result<(), Box<dyn Error>> {
    let node = start(keys, name, seeds).await?;
    let supervisor = node.supervisor("meters")?;
    // Allow a long handoff: a delayed call is better than a lost count.
    supervisor.configure(SupervisorConfig { hand_off_within: TIMEOUT, ..Default::default() })?;
    supervisor.register_kind(Meters)?;
    let others = NODES.min(seeds.len() + 1);
    node.cluster().wait_for_members(others, TIMEOUT).await?;
    writeln!(stdout(), "{}", node.cluster_addr())?;
    wait_for_the_end_of_input().await?;
    node.drain(Some(TIMEOUT)).await;
    Ok(())
}

async fn wait_for_the_end_of_input() -> Result<(), Box<dyn Error>> {
    Ok(tokio::task::spawn_blocking(|| stdin().lines().for_each(drop)).await?)
}

/// Statistics of call outcomes.
#[derive(Default)]
struct CallStats {
    done: AtomicU64,
    retried: AtomicU64,
    failed: AtomicU64,
    slowest_ms: AtomicU64,
    first_error: Mutex<Option<String>>,
}

/// Calls meters until standard input closes, then checks each meter's count.
async fn read(keys: &Path, seeds: &[&str]) -> Result<(), Box<dyn Error>> {
    let node = start(keys, "reader", seeds).await?;
    node.cluster().wait_for_members(NODES + 1, TIMEOUT).await?;
    let supervisor = node.supervisor("meters")?;
    let meters: Vec<MeterHandle> = (0..METERS)
        .map(|n| supervisor.actor::<Meters>(&format!("meter/{n}")))
        .map(|meter| MeterHandle::from(meter.address()).within(CALL_TIMEOUT))
        .collect();
    let expected: Arc<Vec<AtomicU64>> = Arc::new((0..METERS).map(|_| AtomicU64::new(0)).collect());
    let stats = Arc::new(CallStats::default());
    // Call every meter once to activate it.
    for (n, meter) in meters.iter().enumerate() {
        call(meter, &expected[n], &stats).await;
    }
    writeln!(stdout(), "{} meters are active", stats.done.load(Ordering::Relaxed))?;

    let mut pace = interval(Duration::from_secs(1) / u32::try_from(CALLS_PER_S)?);
    // On a slow machine, send fewer calls instead of a burst.
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let end = wait_for_the_end_of_input();
    tokio::pin!(end);
    let mut calls = tokio::task::JoinSet::new();
    for n in (0..METERS).cycle() {
        tokio::select! {
            ended = &mut end => {
                ended?;
                break;
            }
            _ = pace.tick() => {}
        }
        let (meter, expected, stats) =
            (meters[n].clone(), Arc::clone(&expected), Arc::clone(&stats));
        calls.spawn(async move { call(&meter, &expected[n], &stats).await });
        while calls.try_join_next().is_some() {}
    }
    calls.join_all().await;

    let mut wrong = 0;
    for (n, meter) in meters.iter().enumerate() {
        let counted = meter.add(0).await?;
        if counted != expected[n].load(Ordering::Relaxed) {
            wrong += 1;
            writeln!(stdout(), "meter/{n} counted {counted}, expected {:?}", expected[n])?;
        }
    }
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    writeln!(
        stdout(),
        "{} calls, {} retried once, {} failed, slowest {} ms, {wrong} meters with a wrong count",
        count(&stats.done),
        count(&stats.retried),
        count(&stats.failed),
        count(&stats.slowest_ms),
    )?;
    if let Some(error) = stats.first_error.lock().ok().and_then(|mut first| first.take()) {
        return Err(error.into());
    }
    node.shutdown().await;
    if wrong == 0 { Ok(()) } else { Err(format!("{wrong} meters with a wrong count").into()) }
}

/// Adds 1 to a meter. Retries only if the outcome is not done.
async fn call(meter: &MeterHandle, expected: &AtomicU64, stats: &CallStats) {
    let began = Instant::now();
    for attempt in 0..=RETRIES {
        match meter.add(1).await {
            Ok(_sum) => {
                expected.fetch_add(1, Ordering::Relaxed);
                stats.done.fetch_add(1, Ordering::Relaxed);
                let took = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
                stats.slowest_ms.fetch_max(took, Ordering::Relaxed);
                return;
            }
            Err(error) if error.outcome() == Outcome::NotDone && attempt < RETRIES => {
                stats.retried.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => {
                stats.failed.fetch_add(1, Ordering::Relaxed);
                if let Ok(mut first) = stats.first_error.lock() {
                    first.get_or_insert_with(|| format!("{error} ({:?})", error.outcome()));
                }
                return;
            }
        }
    }
}
