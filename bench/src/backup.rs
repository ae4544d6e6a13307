//! What a backup costs: how long its cut delays writes, and its speed and memory.
//!
//! The nodes are processes on loopback with TLS, and share one disk.

use std::cell::Cell;
use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use purlin::coordination::CoordinationCapability;
use purlin::events::NewEvent;
use purlin::host::cut::{Cut, NoCut, Participant, Round};
use purlin::{DevAuthority, Node};
use purlin_server::{HttpConfig, Token};
use tokio::time::sleep;

use crate::case::{Case, LimitRow, Measurement, Readings, readings, reported};
use crate::deployment::Process;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::machine::proc_file;
use crate::nodes::retry;
use crate::replacement::plain_copy;
use crate::worker::{Arguments, Role, Worker, runtime};

pub(crate) const ROLES: &[(&str, Role)] = &[("backup-node", node)];

const TOKEN: &str = "bench-token-0123456789-abcdefghij";
const WRITERS: u64 = 8;
/// The pause of each writer. Writers that saturate the machine would measure only its processors.
const WRITE_PAUSE: Duration = Duration::from_millis(10);
const CUTS: usize = 50;
const CUT_PAUSE: Duration = Duration::from_millis(200);
const EVENT_BYTES: usize = 4_000;
const TIMEOUT: Duration = Duration::from_secs(1_800);

pub(crate) fn cases() -> Vec<Case> {
    const CUT: &[LimitRow] = &[
        LimitRow { name: "backup-cut-median", unit: "ms", limit: 5.0 },
        LimitRow { name: "backup-cut-max", unit: "ms", limit: 50.0 },
        LimitRow { name: "backup-cut-500-max", unit: "ms", limit: 250.0 },
        reported("backup-cut-hold", "ms"),
        reported("backup-cut-500-hold", "ms"),
    ];
    const COPY: &[LimitRow] = &[
        LimitRow { name: "backup-time", unit: "times cp and sync", limit: 3.0 },
        LimitRow { name: "backup-restore-time", unit: "times cp and sync", limit: 3.0 },
        LimitRow { name: "backup-memory", unit: "MB", limit: 256.0 },
        LimitRow { name: "backup-restore-memory", unit: "MB", limit: 256.0 },
        reported("backup-speed", "MB/s"),
        reported("backup-restore-speed", "MB/s"),
    ];
    let cut = Measurement {
        name: "backup-cut",
        about: "the writes that overlap one of 50 cuts of 20 and of 500 groups, above the median at rest",
        rows: CUT,
        read: |harness, _| {
            let ([median, max, hold], [_, most, longer]) =
                (cuts(harness, 20)?, cuts(harness, 500)?);
            Ok(readings([median, max, most, hold, longer]))
        },
    };
    let copy = Measurement {
        name: "backup-copy",
        about: "5 GB of events (500 MB with --quick) are backed up and restored: time, and the node's added memory",
        rows: COPY,
        read: |harness, quick| copy(harness, if quick { 500 } else { 5_000 }),
    };
    vec![Case::Measurement(cut), Case::Measurement(copy)]
}

/// Its line `ready` has the addresses of its cluster port and of its HTTP API.
fn start(
    harness: &Harness,
    (cluster, voters): (&str, &str),
    name: &str,
    others: &[Process],
) -> Result<Process, Failure> {
    let data = harness.new_folder(name)?;
    let mut arguments = vec![cluster, &data, name, voters];
    arguments.extend(others.iter().filter_map(|node| node.ready.split(',').next()));
    harness.role("backup-node", &arguments)
}

fn request(node: &mut Process, what: &str) -> Result<Vec<f64>, Failure> {
    node.ask(what)?;
    let answer = node.expect("answer", TIMEOUT)?;
    answer
        .split(',')
        .map(str::parse)
        .collect::<Result<_, _>>()
        .map_err(Failure::role("reading a number"))
}

/// Returns the median and the greatest delay, and the median hold, in milliseconds.
fn cuts(harness: &Harness, groups: u32) -> Result<[f64; 3], Failure> {
    let (folder, mut nodes) = (harness.new_folder("backup")?, Vec::new());
    for name in ["n1", "n2", "n3"] {
        nodes.push(start(harness, (&folder, "n1,n2,n3"), name, &nodes)?);
    }
    let figures = request(&mut nodes[0], &format!("cut {groups}"))?;
    figures.try_into().map_err(|_other| Failure::Role("expected three numbers".to_owned()))
}

fn copy(harness: &Harness, megabytes: u32) -> Result<Readings, Failure> {
    let folder = harness.new_folder("backup")?;
    let (file, token) = (Path::new(&folder).join("files/backup"), Path::new(&folder).join("token"));
    std::fs::create_dir(Path::new(&folder).join("files"))
        .and_then(|()| std::fs::write(&token, TOKEN))
        .map_err(Failure::os("writing a token"))?;
    let run = |node: &Process, verb: &str| -> Result<(f64, f64), Failure> {
        let url = format!("http://{}", node.ready.split(',').nth(1).unwrap_or_default());
        let mut command = Command::new(harness.purlin()?);
        command
            .args(["--node", &url, "--token-file"])
            .arg(&token)
            .arg(verb)
            .arg(&file)
            .stdout(Stdio::null());
        // This resets the peak.
        std::fs::write(format!("/proc/{}/clear_refs", node.id()), "5")
            .map_err(Failure::os("resetting the peak memory"))?;
        let (before, began) = (peak_megabytes(node)?, Instant::now());
        if !command.status().map_err(Failure::os("starting purlin"))?.success() {
            return Err(Failure::Role(format!("purlin {verb} failed")));
        }
        Ok((f64::from(megabytes) / began.elapsed().as_secs_f64(), peak_megabytes(node)? - before))
    };
    let mut old = start(harness, (&folder, "n1"), "n1", &[])?;
    request(&mut old, &format!("fill {megabytes}"))?;
    Command::new("sync").status().map_err(Failure::os("starting sync"))?;
    let (saved, saving_memory) = run(&old, "backup")?;
    drop(old);
    let plain = plain_copy(&Path::new(&folder).join("files"))
        .map_err(Failure::role("running cp and sync"))?;
    let (restored, restoring_memory) =
        run(&start(harness, (&folder, "n1"), "n1", &[])?, "restore")?;
    Ok(readings([
        plain / saved,
        plain / restored,
        saving_memory,
        restoring_memory,
        saved,
        restored,
    ]))
}

fn peak_megabytes(node: &Process) -> Result<f64, Failure> {
    let status = proc_file(node.id(), "status")?;
    let peak = status.lines().find_map(|line| {
        line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse::<f64>().ok()
    });
    peak.map(|it| it * 1.024 / 1e3)
        .ok_or_else(|| Failure::Role("the kernel reports no peak memory".to_owned()))
}

fn node(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let _runtime_guard = runtime.enter();
    let authority = DevAuthority::in_dir(arguments.text(0)?)
        .map_err(Failure::role("making keys for the cluster"))?;
    let builder =
        Node::builder().data_dir(arguments.text(1)?).name(arguments.text(2)?).dev(&authority);
    let builder = builder.raft_voters(arguments.text(3)?.split(',')).join(arguments.rest(4));
    let node = runtime.block_on(builder.start()).map_err(Failure::role("starting a node"))?;
    let token = Token::new(TOKEN).map_err(Failure::role("making a token"))?;
    let config = HttpConfig::new(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).with_token(token);
    let server = runtime
        .block_on(purlin_server::serve(node.clone(), config))
        .map_err(Failure::role("serving HTTP"))?;
    worker.ready(&format!("{},{}", node.cluster_addr(), server.local_addr()));
    while let Some(request) = worker.next_request() {
        let answer = runtime.block_on(Box::pin(answer(&node, &request)));
        worker.answer(&answer.map_err(|error| Failure::Role(format!("{request}: {error}")))?);
    }
    Ok(())
}

async fn answer(node: &Node, request: &str) -> Result<String, Box<dyn Error>> {
    match request.split_once(' ').ok_or("the request lacks a number")? {
        ("cut", groups) => cut_under_load(node, groups.parse()?).await,
        (_, megabytes) => {
            let (scope, mut rng) =
                (node.event_store().default_scope(), purlin::core::Rng::from_seed(1));
            for number in 0..megabytes.parse::<u32>()? {
                let mut data = || {
                    Vec::from_iter((0..EVENT_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes()))
                };
                let events = (0..1_000_000 / EVENT_BYTES)
                    .map(|_| NewEvent::new("Seen", data()).stream(format!("s-{}", number % 100)));
                let events = Vec::from_iter(events);
                retry(async || scope.append(events.clone()).await).await?;
            }
            Ok("0".to_owned())
        }
    }
}

/// When each round 1 began, and when its round 2 was sent.
type Holds = Arc<Mutex<Vec<(Instant, Instant)>>>;

/// Notes the times of the rounds.
struct Probe(Holds, Instant);

impl Participant for Probe {
    fn hold(&mut self, _: Duration) -> Round<'_> {
        self.1 = Instant::now();
        Box::pin(async { Ok(()) })
    }

    fn release(&mut self) -> Round<'_> {
        self.0.lock().expect("no holder panics").push((self.1, Instant::now()));
        Box::pin(async { Ok(()) })
    }

    fn finish(self: Box<Self>, _: &mut Cut) -> Round<'_> {
        Box::pin(async { Ok(()) })
    }
}

async fn cut_under_load(node: &Node, groups: u32) -> Result<String, Box<dyn Error>> {
    // A store has at most 256 shards.
    for name in ["a", "b"] {
        retry(async || node.shards().create(name, groups / 2).await.map(drop)).await?;
    }
    let stores = [node.shards().open("a").await?, node.shards().open("b").await?];
    let catalogue =
        node.host().get::<CoordinationCapability>()?.catalogue().ok_or("no catalogue")?;
    let (holds, is_done) = (Holds::default(), Cell::new(false));
    let writer = async |writer: u64| {
        let mut times = Vec::new();
        while !is_done.get() {
            let (key, began) = (format!("{writer}/{}", times.len() % 1_000), Instant::now());
            retry(async || stores[times.len() % 2].put(&key, vec![0; 256]).await).await?;
            times.push((began, Instant::now()));
            sleep(WRITE_PAUSE).await;
        }
        Ok::<_, Box<dyn Error>>(times)
    };
    let cutter = async {
        // The leaders spread, and then the writes at rest are measured.
        sleep(Duration::from_secs(15)).await;
        let mut result = Ok::<_, NoCut>(());
        for _ in 0..CUTS {
            let probe =
                || Box::new(Probe(Arc::clone(&holds), Instant::now())) as Box<dyn Participant>;
            let pin = |attempt| {
                Box::pin(async move { Ok(vec![probe(), catalogue.pin(attempt).await?]) }) as _
            };
            result = result.and(Cut::take(&pin).await.map(drop));
            sleep(CUT_PAUSE).await;
        }
        is_done.set(true);
        result
    };
    let (writes, cut) = tokio::join!(join_all((0..WRITERS).map(writer)), cutter);
    cut.map_err(|why| format!("{why:?}"))?;
    let (writes, holds) = (
        writes.into_iter().collect::<Result<Vec<_>, _>>()?.concat(),
        holds.lock().expect("no holder panics").clone(),
    );
    let at_rest = millis(
        writes.iter().filter(|it| (1..6).contains(&holds[0].0.duration_since(it.1).as_secs())),
    );
    let held = millis(
        writes.iter().filter(|it| holds.iter().any(|hold| it.0 <= hold.1 && hold.0 <= it.1)),
    );
    let delay = |latency: f64| (latency - median(&at_rest)).max(0.0);
    Ok(format!(
        "{},{},{}",
        delay(median(&held)),
        delay(held.last().copied().unwrap_or(0.0)),
        median(&millis(holds.iter()))
    ))
}

/// Returns the lengths of `periods` in ascending order.
fn millis<'a>(periods: impl Iterator<Item = &'a (Instant, Instant)>) -> Vec<f64> {
    let mut all = Vec::from_iter(periods.map(|(from, to)| (*to - *from).as_secs_f64() * 1e3));
    all.sort_by(f64::total_cmp);
    all
}

fn median(sorted: &[f64]) -> f64 {
    sorted.get(sorted.len() / 2).copied().unwrap_or(0.0)
}
