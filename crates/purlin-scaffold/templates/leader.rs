//! The task that runs on one node at a time.

use std::{convert::Infallible, time::Duration};

use purlin::{
    Node,
    supervisor::singleton::{RunError, SingletonRun},
};

use crate::{Error, Result};

/// Offers to run the task on this node. Another node takes over when its node fails.
pub async fn offer(node: &Node) -> Result<()> {
    let singleton = node.singleton("leader").map_err(Error::not_done)?;
    // if fenced
    let singleton =
        singleton.fenced(node.fencing().ok_or_else(|| Error::not_done("set raft.voters"))?);
    // end
    match singleton.run(task).await {
        // The offer stands, and the task starts when enough nodes run.
        Err(error @ RunError::Start(_)) => tracing::warn!(%error, "the task has not started yet"),
        result => result.map_err(Error::not_done)?,
    }
    Ok(())
}

async fn task(run: SingletonRun) -> std::result::Result<(), Infallible> {
    loop {
        // if fenced
        // Send the token with each write, so that the store can refuse a former leader.
        // end
        tracing::info!(token = run.token, "this node runs the task");
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
}
