//! Wakes the workflows that wait for a signal that new code has dropped or renamed.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use purlin_work_engine::{Command, JobId, Query, QueryResult};

use super::{Workflow, journal::WAKE};
use crate::{Work, WorkError};

/// How often a node checks whether other nodes have stopped serving a kind.
const WATCH_INTERVAL: Duration = Duration::from_secs(10);
const WAKES_PER_FLUSH: usize = 500;

/// A suspended workflow that waits for other signals than the code does.
pub(super) struct Stranded {
    pub(super) id: JobId,
    /// The token of the claim that suspended it.
    pub(super) token: u64,
    /// A signal for which it waits.
    pub(super) signal: String,
}

impl Work {
    pub(super) async fn wake(&self, stranded: &[Stranded]) -> Result<(), WorkError> {
        let send = |Stranded { id, token, signal }: &Stranded| {
            self.submit(Command::Signal {
                // All nodes use the same key, so each suspension ends once.
                request: format!("{WAKE}-{id}-{token}"),
                to: (*id).into(),
                name: signal.clone(),
                payload: WAKE.into(),
            })
        };
        for chunk in stranded.chunks(WAKES_PER_FLUSH) {
            let sent: Vec<_> = chunk.iter().map(send).collect();
            for reply in join_all(sent).await {
                match reply {
                    // The workflow has ended since the rehearsal.
                    Ok(_) | Err(WorkError::Refused(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Returns the nodes that claim workflows of this kind.
    pub(super) async fn serving_nodes(&self, kind: &str) -> Result<Vec<String>, WorkError> {
        let QueryResult::Kinds(kinds) = self.query(Query::Kinds).await? else {
            return Err(WorkError::unexpected());
        };
        Ok(kinds.into_iter().filter(|view| view.name == kind).flat_map(|view| view.nodes).collect())
    }

    /// Wakes workflows again after one of `nodes` has left. During a rolling deploy, a node with the
    /// old code can suspend them for the old signal. Returns when `code` is no longer served.
    pub(super) async fn wake_after_deploys(self, code: Weak<Workflow>, mut nodes: Vec<String>) {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            let Some(code) = code.upgrade().filter(|code| self.is_served(code)) else { return };
            match self.wake_if_any_left(&code, &nodes).await {
                Ok(remaining) => nodes = remaining,
                Err(error) => tracing::debug!(%error, "cannot check waiting workflows; retrying"),
            }
        }
    }

    fn is_served(&self, code: &Arc<Workflow>) -> bool {
        let is_registered = self.inner.workflows.0.lock().iter().any(|it| Arc::ptr_eq(it, code));
        is_registered && !self.inner.status.borrow().draining
    }

    async fn wake_if_any_left(
        &self,
        code: &Arc<Workflow>,
        before: &[String],
    ) -> Result<Vec<String>, WorkError> {
        let nodes = self.serving_nodes(code.name()).await?;
        if before.iter().any(|node| !nodes.contains(node)) {
            self.wake(&self.find_stranded(code).await?).await?;
        }
        Ok(nodes)
    }
}
