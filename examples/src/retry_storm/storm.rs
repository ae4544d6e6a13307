//! Two copies of a service, their clients, and a database that is slow for three seconds.
//!
//! Both copies have the same load, timeout, attempts and jittered backoff.

use std::{
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use purlin::{
    guard::{Breaker, Policy, Retry, Shedding},
    prelude::*,
};
use tokio::time::{Instant, interval, sleep};

pub(crate) const SECONDS: usize = 20;
/// The seconds in which each query takes ten times as long.
pub(crate) const SLOW: Range<usize> = 4..7;
/// Requests per second. The workers can handle 200.
pub(crate) const LOAD: u32 = 140;

const WORKERS: usize = 8;
const QUERY: Duration = Duration::from_millis(40);
const TIMEOUT: Duration = Duration::from_millis(300);

/// What one service achieved in one second.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Second {
    /// Queries that the workers completed, including those whose caller had timed out.
    pub(crate) handled: u32,
    /// Requests that received a reply.
    pub(crate) goodput: u32,
}

struct Timeline {
    start: Instant,
    seconds: Mutex<[Second; SECONDS]>,
}

impl Timeline {
    fn second(&self) -> usize {
        usize::try_from(self.start.elapsed().as_secs()).unwrap_or(usize::MAX)
    }

    fn record(&self, update: fn(&mut Second)) {
        if let Some(second) = self.seconds.lock().expect("no update panics").get_mut(self.second())
        {
            update(second);
        }
    }
}

struct Worker(Arc<Timeline>);

#[purlin::server(local)]
impl Worker {
    #[init]
    fn new(timeline: Arc<Timeline>) -> Self {
        Self(timeline)
    }

    #[call(idempotent)]
    async fn query(&self) {
        sleep(if SLOW.contains(&self.0.second()) { QUERY * 10 } else { QUERY }).await;
        self.0.record(|second| second.handled += 1);
    }

    #[call(idempotent, guard = Policy::new().shedding(Shedding::above(TIMEOUT / 2)))]
    async fn guarded_query(&self) {
        self.query().await;
    }
}

/// Runs the unguarded and the guarded service side by side, and returns them in that order.
pub(crate) async fn compare(processes: &Processes) -> Result<[[Second; SECONDS]; 2], String> {
    let retries = Policy::new().attempt_timeout(TIMEOUT).retry(Retry::attempts(5));
    let unguarded = run(processes, "unguarded", retries.clone().without_budget(), async |worker| {
        worker.query().await
    });
    let guarded = run(processes, "guarded", retries.breaker(Breaker::default()), async |worker| {
        worker.guarded_query().await
    });
    Ok(futures_util::future::try_join(unguarded, guarded).await?.into())
}

async fn run<F: Future<Output = Result<(), CallError>> + Send + 'static>(
    processes: &Processes,
    name: &str,
    client_policy: Policy,
    request: impl Fn(WorkerHandle) -> F,
) -> Result<[Second; SECONDS], String> {
    let client =
        processes.guards().register(name, client_policy).map_err(|error| error.to_string())?;
    let timeline = Arc::new(Timeline { start: Instant::now(), seconds: Mutex::default() });
    let mut workers = Vec::new();
    for _ in 0..WORKERS {
        let worker = WorkerHandle::spawn(processes, Arc::clone(&timeline)).await;
        workers.push(worker.map_err(|error| error.to_string())?.with_guard(&client));
    }
    // Users arrive at a fixed rate, whether or not earlier users were served.
    let mut arrivals = interval(Duration::from_secs(1) / LOAD);
    for worker in workers.iter().cycle() {
        arrivals.tick().await;
        if timeline.second() >= SECONDS {
            break;
        }
        let (reply, timeline) = (request(worker.clone()), Arc::clone(&timeline));
        tokio::spawn(async move {
            if reply.await.is_ok() {
                timeline.record(|second| second.goodput += 1);
            }
        });
    }
    Ok(*timeline.seconds.lock().expect("no update panics"))
}

/// Returns the seconds from the end of the slow period until the goodput stays at 80 % of its
/// peak, or `None` if it does not.
pub(crate) fn recovery_seconds(seconds: &[Second]) -> Option<usize> {
    let peak = seconds.iter().map(|second| second.goodput).max()?;
    let after = &seconds[SLOW.end..];
    let good = after.iter().rev().take_while(|second| second.goodput * 5 >= peak * 4).count();
    (good > 0).then_some(after.len() - good + 1)
}
