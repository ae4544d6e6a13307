//! Starts Purlin nodes as a service would: through the `purlin` crate, with TLS and failure
//! detection on.

use std::time::{Duration, Instant};

use purlin::{DevAuthority, Node};

use crate::failure::Failure;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(25);
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Starts a node of the cluster whose keys are in the folder `cluster`, on a free loopback port.
pub(crate) async fn start(cluster: &str, name: &str, seeds: &[String]) -> Result<Node, Failure> {
    let authority =
        DevAuthority::in_dir(cluster).map_err(Failure::role("making keys for the cluster"))?;
    Node::builder()
        .name(name)
        .dev(&authority)
        .join(seeds)
        .start()
        .await
        .map_err(Failure::role("starting a node"))
}

/// Repeats `attempt` until it succeeds or [`TIMEOUT`] has passed, for example during an election.
pub(crate) async fn retry<T, E>(attempt: impl AsyncFn() -> Result<T, E>) -> Result<T, E> {
    let until = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < until => tokio::time::sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}
