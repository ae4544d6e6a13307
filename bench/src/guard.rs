//! Benchmarks of guards: their cost per call, and the cost of a refusal.

use std::hint::black_box;
use std::time::{Duration, Instant};

use purlin::guard::{Breaker, Classified, Policy, Retry, Shedding};
use purlin::net::rpc::{self, Method};
use purlin::{Node, cluster::MemberCallError};
use purlin_process::CallError;

use crate::case::{Case, LimitRow, Measurement, Readings};
use crate::failure::Failure;
use crate::harness::Harness;
use crate::nodes;
use crate::stats::Median;
use crate::worker::runtime;

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::Measurement(Measurement {
        name: "guard",
        about: "one call under a breaker, a retry budget and shedding; a shed call by a served call with an empty handler, locally and between nodes",
        rows: &[
            LimitRow { name: "guard-call", unit: "ns", limit: 200.0 },
            LimitRow { name: "guard-refusal", unit: "% of a served call", limit: 10.0 },
            LimitRow { name: "guard-refusal-time", unit: "ns", limit: f64::INFINITY },
            // A refusal between nodes needs the same round trip as a reply.
            LimitRow {
                name: "guard-refusal-remote",
                unit: "% of a served call",
                limit: f64::INFINITY,
            },
        ],
        read,
    })]
}

const PING: Method<(), ()> = Method::new("bench.ping");
const TIMEOUT: Duration = Duration::from_secs(10);

/// The limit is 1, so the guard sheds every call while the benchmark holds a permit.
fn server_policy() -> Policy {
    Policy::new().breaker(Breaker::default()).shedding(Shedding::above(TIMEOUT).between(1, 1))
}

struct Empty;

#[purlin::server(local)]
impl Empty {
    #[init]
    fn new() -> Self {
        Self
    }

    #[call(guard = server_policy())]
    fn ping(&self) {}
}

fn read(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (runtime, cluster) = (runtime()?, harness.new_folder("guard")?);
    let server = runtime.block_on(nodes::start(&cluster, "server", &[]))?;
    let seeds = [server.cluster_addr().to_string()];
    let client = runtime.block_on(nodes::start(&cluster, "client", &seeds))?;
    let task = runtime.spawn(measure(server, client, if quick { 50_000 } else { 500_000 }));
    runtime
        .block_on(task)
        .map_err(Failure::role("running the rounds"))?
        .map_err(Failure::role("measuring guards"))
}

async fn measure(
    server: Node,
    client: Node,
    count: u32,
) -> Result<Readings, Box<dyn std::error::Error + Send + Sync>> {
    let caller = client.guards().register("caller", server_policy().retry(Retry::attempts(3)))?;
    let attempt = || std::future::ready(black_box(Ok::<(), Classified<()>>(())));
    let call = nanos(count, || caller.call(attempt), Result::is_ok).await?;

    let guard = server.guards().register("Empty.ping", server_policy())?;
    let process = EmptyHandle::spawn(server.processes()).await?;
    server.rpc().serve_guarded(&guard, PING, async |_, ()| Ok(()))?;
    client.cluster().wait_for_members(2, TIMEOUT).await?;
    let local = || process.address().call(EmptyPing {});
    let remote = || client.rpc().call(&server.id().name, PING, &(), TIMEOUT);
    let served = nanos(count, local, Result::is_ok).await?;
    let served_remote = nanos(count / 100, remote, Result::is_ok).await?;

    let _permit = guard.admit()?;
    let shed = nanos(count, local, |result| matches!(result, Err(CallError::Refused(_)))).await?;
    let shed_remote = nanos(count / 100, remote, |result| {
        matches!(result, Err(MemberCallError::Call(rpc::CallError::Overloaded(_))))
    })
    .await?;
    let readings = [call, 100.0 * shed / served, shed, 100.0 * shed_remote / served_remote];
    Ok(readings.map(|reading| vec![reading]).into())
}

/// Returns the time of one call in nanoseconds, as the median of nine rounds of `count` calls.
async fn nanos<F: Future>(
    count: u32,
    call: impl Fn() -> F,
    is_expected: fn(&F::Output) -> bool,
) -> Result<f64, &'static str> {
    let mut rounds = [0.0; 9];
    for round in &mut rounds {
        let started = Instant::now();
        for _ in 0..count {
            if !is_expected(&call().await) {
                return Err("a call had an unexpected result");
            }
        }
        *round = started.elapsed().as_secs_f64() * 1e9 / f64::from(count);
    }
    Ok(Median::of(&rounds).value)
}
