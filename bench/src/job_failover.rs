//! Kills one of three nodes with `SIGKILL` while all three enqueue and run jobs.
//!
//! Each node appends what it observes to a file without buffering, so the kill loses no line. A
//! job's result is the fencing token of its run. The files are compared with the stored jobs. The
//! runs kill the leader and each follower in turn, and the killed node always holds a job.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use purlin::work::engine::{JobFilter, Query, QueryResult};
use purlin::work::store::ReplicatedStore;
use purlin::work::{Job, JobError, Kind, Work};
use purlin::{DevAuthority, Node};
use purlin_core::{Clock as _, SystemClock};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::case::{Case, LimitRow, Measurement, Readings};
use crate::deployment::Process;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::progress::Progress;
use crate::worker::{Arguments, Role, Worker, runtime};

pub(crate) const ROLES: &[(&str, Role)] = &[("job-kill-node", node)];

const VOTERS: [&str; 3] = ["n1", "n2", "n3"];
const KIND: &str = "numbered";
const LEASE_MS: u64 = 2_000;
/// The jobs that each node enqueues per second. The two survivors alone exceed 1,000. An
/// unoptimised build only tests correctness.
const RATE: u32 = if cfg!(debug_assertions) { 25 } else { 510 };
const LOAD_BEFORE_KILL: Duration = Duration::from_millis(1_500);
const LOAD_AFTER_KILL: Duration = Duration::from_millis(LEASE_MS + 1_500);
/// A job that has not ended this long after the load counts as lost.
const TIMEOUT: Duration = Duration::from_secs(40);

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::Measurement(Measurement {
        name: "job-kill",
        about: "SIGKILL of one of three nodes under more than 1,000 jobs/s, with a lease of 2 s; the worst of --kills runs",
        rows: &[
            LimitRow { name: "job-kill-lost", unit: "jobs", limit: 0.0 },
            LimitRow { name: "job-kill-committed-twice", unit: "jobs", limit: 0.0 },
            LimitRow { name: "job-kill-rate", unit: "ms per 1,000 jobs", limit: 1_000.0 },
            LimitRow { name: "job-kill-failover", unit: "ms after the lease", limit: 2_000.0 },
        ],
        read: measure,
    })]
}

fn measure(harness: &Harness, _quick: bool) -> Result<Readings, Failure> {
    let mut readings = vec![Vec::new(); 4];
    for run in 0..usize::from(harness.kills) {
        let Summary { lost, twice, completed, rescued, elapsed_ms, failover_ms } =
            kill_one(harness, run)?;
        let rate = f64::from(completed) * 1e3 / elapsed_ms as f64;
        let role = if run % VOTERS.len() == 0 { "the leader" } else { "a follower" };
        Progress::new().note(&format!(
            "job-kill {}, {role}: {completed} jobs at {rate:.0}/s, {lost} lost, {twice} committed \
             twice, {rescued} restarted within {failover_ms} ms after the lease",
            run + 1
        ));
        let values = [lost.into(), twice.into(), 1e6 / rate, failover_ms as f64];
        readings.iter_mut().zip(values).for_each(|(row, value)| row.push(value));
    }
    Ok(readings)
}

fn kill_one(harness: &Harness, run: usize) -> Result<Summary, Failure> {
    let folder = harness.new_folder("job-kill")?;
    let mut nodes: Vec<Process> = Vec::new();
    for name in VOTERS {
        let mut arguments = vec![folder.as_str(), name];
        arguments.extend(nodes.iter().map(|node| node.ready.as_str()));
        nodes.push(harness.role("job-kill-node", &arguments)?);
    }
    request_all(&mut nodes, "register")?;
    request_all(&mut nodes, "load")?;
    std::thread::sleep(LOAD_BEFORE_KILL);
    let leader: usize =
        nodes[0].request("leader")?.parse().map_err(Failure::role("reading a number"))?;
    let mut victim = nodes.remove((leader + run) % VOTERS.len());
    victim.request("hold")?;
    let killed_at = SystemClock::new().wall().as_millis();
    victim.kill()?;
    std::thread::sleep(LOAD_AFTER_KILL);
    request_all(&mut nodes, "stop")?;
    nodes[0].request("list")?;
    drop(nodes);
    let mut jobs: BTreeMap<String, Vec<Event>> = BTreeMap::new();
    for name in VOTERS {
        let text = fs::read_to_string(format!("{folder}/{name}.events"))
            .map_err(Failure::os("reading a node's events"))?;
        // The kill can interrupt the last write.
        for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            let (label, event) =
                serde_json::from_str(line).map_err(Failure::role("reading an event"))?;
            jobs.entry(label).or_default().push(event);
        }
    }
    fs::remove_dir_all(&folder).map_err(Failure::os("removing the nodes' data"))?;
    Ok(Summary::of(jobs.into_values(), killed_at))
}

fn request_all(nodes: &mut [Process], request: &str) -> Result<(), Failure> {
    nodes.iter_mut().try_for_each(|node| node.ask(request))?;
    nodes.iter_mut().try_for_each(|node| node.answer().map(drop))
}

/// An observation about one job. Times are Unix milliseconds.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Event {
    /// The enqueue was acknowledged.
    Enqueued,
    Started {
        token: u64,
        at: u64,
    },
    /// A waiting client received the result.
    Received {
        result: u64,
    },
    /// The final listing has the job.
    Stored {
        result: Option<u64>,
        created_at: u64,
        ended_at: Option<u64>,
    },
}

#[derive(Debug, Default)]
struct Summary {
    completed: u32,
    /// Jobs that were acknowledged, started or stored, and have no stored result.
    lost: u32,
    /// Jobs that are stored twice, ran twice with one token, or had a result from any run but the
    /// latest.
    twice: u32,
    /// Jobs that started before the kill and again after it.
    rescued: u32,
    /// From the first enqueue to the last result.
    elapsed_ms: u64,
    /// From one lease after the kill until the last rescued job started.
    failover_ms: u64,
}

impl Summary {
    fn of(jobs: impl IntoIterator<Item = Vec<Event>>, killed_at: u64) -> Self {
        let (mut summary, mut first, mut last) = (Self::default(), u64::MAX, 0);
        for events in jobs {
            let (mut runs, mut received, mut stored) = (Vec::new(), None, Vec::new());
            for event in events {
                match event {
                    Event::Enqueued => {}
                    Event::Started { token, at } => runs.push((token, at)),
                    Event::Received { result } => received = Some(result),
                    Event::Stored { result, created_at, ended_at } => {
                        stored.extend(result);
                        (first, last) = (first.min(created_at), last.max(ended_at.unwrap_or(0)));
                    }
                }
            }
            runs.sort_unstable();
            let Some(&(token, started_at)) = runs.last().filter(|_| !stored.is_empty()) else {
                summary.lost += 1;
                continue;
            };
            let shares_token = runs.windows(2).any(|pair| pair[0].0 == pair[1].0);
            let differs = stored != [token] || received.is_some_and(|result| result != token);
            summary.completed += 1;
            summary.twice += u32::from(shares_token || differs);
            if runs[0].1 <= killed_at && killed_at < started_at {
                summary.rescued += 1;
                let late_ms = started_at.saturating_sub(killed_at + LEASE_MS);
                summary.failover_ms = summary.failover_ms.max(late_ms);
            }
        }
        Self { elapsed_ms: last.saturating_sub(first), ..summary }
    }
}

/// The arguments of a job.
#[derive(Serialize, Deserialize)]
struct Labelled {
    label: String,
}

/// The state of one node process.
struct Member {
    node: Node,
    work: Work,
    events: File,
    is_loading: AtomicBool,
    load_ended: Notify,
    /// Makes the next job run until the process is killed.
    holds_next: AtomicBool,
    holding: Notify,
}

fn node(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let _runtime_guard = runtime.enter();
    let (folder, name) = (arguments.text(0)?, arguments.text(1)?);
    let authority =
        DevAuthority::in_dir(folder).map_err(Failure::role("making keys for the cluster"))?;
    let builder = Node::builder()
        .name(name)
        .dev(&authority)
        .join(arguments.rest(2))
        .data_dir(format!("{folder}/{name}.data"))
        .raft_voters(VOTERS)
        .set("work.lease", format!("{LEASE_MS}ms"));
    let node = runtime.block_on(builder.start()).map_err(Failure::role("starting a node"))?;
    let events = File::options().create(true).append(true).open(format!("{folder}/{name}.events"));
    let member = Arc::new(Member {
        work: node.jobs().clone(),
        node,
        events: events.map_err(Failure::os("creating the file of events"))?,
        is_loading: AtomicBool::new(true),
        load_ended: Notify::new(),
        holds_next: AtomicBool::new(false),
        holding: Notify::new(),
    });
    worker.ready(&member.node.cluster_addr().to_string());
    while let Some(request) = worker.next_request() {
        worker.answer(&runtime.block_on(member.handle_with_retries(&request))?);
    }
    Ok(())
}

impl Member {
    /// Repeats a request that fails, for example during an election.
    async fn handle_with_retries(self: &Arc<Self>, request: &str) -> Result<String, Failure> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let is_last_try = Instant::now() >= deadline;
            match self.handle(request, is_last_try).await {
                Err(_) if !is_last_try => tokio::time::sleep(Duration::from_millis(100)).await,
                result => return result,
            }
        }
    }

    async fn handle(self: &Arc<Self>, request: &str, is_last_try: bool) -> Result<String, Failure> {
        let this = Arc::clone(self);
        match request {
            "register" => {
                let perform = move |job, arguments| Arc::clone(&this).perform(job, arguments);
                let worker = purlin::work::Worker::new().at_once("default", 200);
                let registered = self.work.register(worker.job(Kind::new(KIND), perform)).await;
                registered.map_err(Failure::role("registering a worker"))?;
            }
            "load" => drop(tokio::spawn(this.load())),
            "leader" => {
                let leader = self.leader().map(|index| index.to_string());
                return leader.ok_or_else(|| Failure::Role("there is no leader".to_owned()));
            }
            "hold" => {
                self.holds_next.store(true, Ordering::Relaxed);
                self.holding.notified().await;
            }
            "stop" => {
                self.is_loading.store(false, Ordering::Relaxed);
                self.load_ended.notified().await;
            }
            "list" => self.record_stored_jobs(is_last_try).await?,
            _ => return Err(Failure::Role(format!("unknown request `{request}`"))),
        }
        Ok("done".to_owned())
    }

    fn leader(&self) -> Option<usize> {
        let mut groups = self.node.raft()?.statuses().into_iter();
        let leader = groups.find(|group| group.name == ReplicatedStore::GROUP)?.leader?;
        VOTERS.iter().position(|name| *name == leader.as_str())
    }

    fn record(&self, label: &str, event: Event) {
        let line = serde_json::to_string(&(label, event)).expect("an event is plain data") + "\n";
        (&self.events).write_all(line.as_bytes()).expect("the scratch directory has space");
    }

    async fn perform(self: Arc<Self>, job: Job, arguments: Labelled) -> Result<u64, JobError> {
        let (token, at) = (job.token(), self.node.clock().wall().as_millis());
        self.record(&arguments.label, Event::Started { token, at });
        if self.holds_next.swap(false, Ordering::Relaxed) {
            self.holding.notify_one();
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
        Ok(token)
    }

    /// Enqueues jobs one by one at a fixed rate, however long the replies take.
    async fn load(self: Arc<Self>) {
        let mut interval = tokio::time::interval(Duration::from_secs(1) / RATE);
        let mut clients = JoinSet::new();
        while self.is_loading.load(Ordering::Relaxed) {
            interval.tick().await;
            let label = format!("{}-{}", self.node.id().name, clients.len());
            clients.spawn(Arc::clone(&self).enqueue_and_wait(Labelled { label }));
        }
        clients.join_all().await;
        self.load_ended.notify_one();
    }

    async fn enqueue_and_wait(self: Arc<Self>, arguments: Labelled) {
        let Ok(job) = self.work.job(KIND, &arguments).enqueue().await else { return };
        self.record(&arguments.label, Event::Enqueued);
        if let Ok(result) = job.wait(TIMEOUT).await {
            let result = result.as_u64().unwrap_or_default();
            self.record(&arguments.label, Event::Received { result });
        }
    }

    async fn record_stored_jobs(&self, accepts_unfinished: bool) -> Result<(), Failure> {
        let (mut jobs, mut cursor) = (Vec::new(), None);
        loop {
            let query = Query::List { filter: JobFilter::default(), cursor, limit: 1_000 };
            let answer = self.work.query(query).await.map_err(Failure::role("listing jobs"))?;
            let QueryResult::List(page) = answer else { unreachable!("a list query") };
            jobs.extend(page.jobs);
            cursor = page.next;
            if cursor.is_none() {
                break;
            }
        }
        if !accepts_unfinished && jobs.iter().any(|job| !job.state.is_ended()) {
            return Err(Failure::Role("some jobs have not ended".to_owned()));
        }
        for job in jobs {
            let Labelled { label } =
                serde_json::from_str(&job.args).map_err(Failure::role("reading arguments"))?;
            let result = job.result.and_then(|result| result.parse().ok());
            let (created_at, ended_at) = (job.created_at, job.ended_at);
            self.record(&label, Event::Stored { result, created_at, ended_at });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{Event, LEASE_MS, Summary};

    #[test]
    fn lost_and_twice_committed_jobs_are_counted() {
        let first = Event::Started { token: 1, at: 5 };
        let second = Event::Started { token: 2, at: LEASE_MS + 40 };
        let stored = |result| Event::Stored { result, created_at: 0, ended_at: None };
        for (events, expected) in [
            (vec![second, first, stored(Some(2))], (0, 0, 30)),
            (vec![Event::Enqueued], (1, 0, 0)),
            (vec![first, stored(None)], (1, 0, 0)),
            (vec![first, second, stored(Some(1))], (0, 1, 30)),
            (vec![first, Event::Received { result: 1 }, second, stored(Some(2))], (0, 1, 30)),
            (vec![first, first, stored(Some(1))], (0, 1, 0)),
            (vec![first, stored(Some(1)), stored(Some(1))], (0, 1, 0)),
        ] {
            let summary = Summary::of([events.clone()], 10);
            assert_eq!((summary.lost, summary.twice, summary.failover_ms), expected, "{events:?}");
        }
    }
}
