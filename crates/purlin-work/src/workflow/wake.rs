//! Wakes the workflows that wait for a signal or a timer that new code lacks.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use purlin_work_engine::{Command, JobId, Query, QueryResult, Reply};

use super::{Workflow, journal::WAKE};
use crate::{Work, WorkError, store::StoreError};

/// How often a node checks whether other nodes have stopped serving a kind.
const WATCH_INTERVAL: Duration = Duration::from_secs(10);
const WAKES_PER_FLUSH: usize = 500;
/// A Raft group raises its version shortly after it has refused a new command.
const UPGRADE_PAUSES_MS: [u64; 3] = [100, 500, 2_000];

/// A suspended workflow that waits for something else than the code does.
pub(super) struct Stranded {
    pub(super) id: JobId,
    /// The token of the claim that suspended it.
    pub(super) token: u64,
    /// A signal for which it waits, if there is one.
    pub(super) signal: Option<String>,
}

/// What a node knows about the deploy of one kind.
pub(super) struct Deploy {
    pub(super) code: Weak<Workflow>,
    /// The version under which this node serves `code`.
    pub(super) version: u64,
    pub(super) nodes: Vec<String>,
    /// The workflows that are not woken yet.
    pub(super) stranded: Vec<Stranded>,
    /// The newest workflow whose pin was checked. Unset if the kind uses no pins.
    pub(super) newest: Option<JobId>,
}

impl Work {
    /// Wakes the workflows that wait for a signal, and removes them from `stranded`. Every store
    /// accepts these commands.
    pub(super) async fn wake_by_signal(
        &self,
        stranded: &mut Vec<Stranded>,
    ) -> Result<(), WorkError> {
        let send = |Stranded { id, token, signal }: &Stranded| {
            Some(self.submit(Command::Signal {
                // All nodes use the same key, so each suspension ends once.
                request: format!("{WAKE}-{id}-{token}"),
                to: (*id).into(),
                name: signal.clone()?,
                payload: WAKE.into(),
            }))
        };
        for chunk in stranded.chunks(WAKES_PER_FLUSH) {
            let sent: Vec<_> = chunk.iter().filter_map(send).collect();
            for reply in join_all(sent).await {
                match reply {
                    // The workflow has ended since the rehearsal.
                    Ok(_) | Err(WorkError::Refused(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        stranded.retain(|workflow| workflow.signal.is_none());
        Ok(())
    }

    /// Wakes the workflows, and removes those that are done from `stranded`.
    async fn wake(&self, stranded: &mut Vec<Stranded>) -> Result<(), WorkError> {
        self.wake_by_signal(stranded).await?;
        while !stranded.is_empty() {
            let rest = stranded.len().saturating_sub(WAKES_PER_FLUSH);
            let wake =
                |it: &Stranded| Command::Wake { id: it.id, token: it.token, entries: vec![] };
            let wakes: Vec<_> = stranded[rest..].iter().map(wake).collect();
            // A refusal means that the workflow has run since the rehearsal.
            self.send_wakes(&wakes).await?;
            stranded.truncate(rest);
        }
        Ok(())
    }

    /// Sends `wakes` in a batch of their own, because a store with older readers refuses the batch.
    pub(super) async fn send_wakes(&self, wakes: &[Command]) -> Result<Vec<Reply>, WorkError> {
        let send = || self.unless_stopped(async { Ok(self.store().execute(wakes).await?) });
        for pause in UPGRADE_PAUSES_MS {
            match send().await {
                Err(WorkError::Store(StoreError::Unusable(_))) => {}
                result => return result,
            }
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        send().await
    }

    /// Returns the nodes that claim workflows of this kind.
    pub(super) async fn serving_nodes(&self, kind: &str) -> Result<Vec<String>, WorkError> {
        let QueryResult::Kinds(kinds) = self.query(Query::Kinds).await? else {
            return Err(WorkError::unexpected());
        };
        Ok(kinds.into_iter().filter(|view| view.name == kind).flat_map(|view| view.nodes).collect())
    }

    /// Keeps waking and excluding workflows, because during a rolling deploy a node with the old
    /// code can still start and suspend them. Returns when the code is no longer served.
    pub(super) async fn follow_deploy(self, mut deploy: Deploy) {
        loop {
            if let Err(error) = self.wake(&mut deploy.stranded).await {
                tracing::debug!(%error, "cannot wake waiting workflows; retrying");
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
            let Some(code) = deploy.code.upgrade().filter(|it| self.is_served(it)) else { return };
            if let Err(error) = self.review_deploy(&code, &mut deploy).await {
                tracing::debug!(%error, "cannot check waiting workflows; retrying");
            }
        }
    }

    fn is_served(&self, code: &Arc<Workflow>) -> bool {
        let is_registered = self.inner.workflows.0.lock().iter().any(|it| Arc::ptr_eq(it, code));
        is_registered && !self.inner.status.borrow().draining
    }

    async fn review_deploy(
        &self,
        code: &Arc<Workflow>,
        deploy: &mut Deploy,
    ) -> Result<(), WorkError> {
        let nodes = self.serving_nodes(code.name()).await?;
        if deploy.nodes.iter().any(|node| !nodes.contains(node)) {
            deploy.stranded = self.find_stranded(code).await?;
            self.exclude_pinned(code, deploy.version, 0).await?;
        } else if let Some(newest) = deploy.newest {
            // A drain can then tell which workflows need the last node of their release.
            deploy.newest = Some(self.exclude_pinned(code, deploy.version, newest).await?);
        }
        deploy.nodes = nodes;
        Ok(())
    }
}
