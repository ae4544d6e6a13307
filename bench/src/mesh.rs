//! The time in which 50 nodes on one machine form a full mesh.
//!
//! The nodes run in this process, with real sockets and TLS, and start together with one seed.

use std::time::{Duration, Instant};

use purlin::{DevAuthority, Node};

use crate::case::{Case, LimitRow, Measurement, Readings};
use crate::failure::Failure;
use crate::harness::Harness;

/// An unoptimised build only tests correctness.
const NODES: usize = if cfg!(debug_assertions) { 20 } else { 50 };
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::Measurement(Measurement {
        name: "mesh",
        about: "time from the start of 50 complete nodes in one process until each sees all others alive and is connected to them over TLS on loopback",
        rows: &[LimitRow { name: "mesh-50", unit: "s", limit: 5.0 }],
        read,
    })]
}

fn read(_: &Harness, quick: bool) -> Result<Readings, Failure> {
    let round = |_| {
        let runtime = tokio::runtime::Runtime::new().map_err(Failure::role("starting tokio"))?;
        runtime.block_on(form()).map(|elapsed| elapsed.as_secs_f64())
    };
    Ok(vec![(0..if quick { 1 } else { 3 }).map(round).collect::<Result<_, _>>()?])
}

async fn form() -> Result<Duration, Failure> {
    let authority = DevAuthority::new().map_err(Failure::role("making keys for the cluster"))?;
    let (started, mut nodes) = (Instant::now(), Vec::<Node>::new());
    for number in 1..=NODES {
        let seed = nodes.first().map(Node::cluster_addr);
        let node = Node::builder().name(format!("n{number}")).dev(&authority).join(seed);
        nodes.push(node.start().await.map_err(Failure::role("starting a node"))?);
    }
    while !nodes.iter().all(is_meshed) {
        if started.elapsed() > TIMEOUT {
            let meshed = nodes.iter().filter(|node| is_meshed(node)).count();
            let hint = "the mesh needs about 10,000 open files: check `ulimit -n`";
            return Err(Failure::Role(format!(
                "{meshed} nodes are complete after {TIMEOUT:?}; {hint}"
            )));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(started.elapsed())
}

fn is_meshed(node: &Node) -> bool {
    let connected = node.transport().peers().iter().filter(|peer| peer.is_up()).count();
    node.cluster().view().alive().count() == NODES && connected == NODES - 1
}
