//! What jobs need from a drain.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use purlin_cluster::{Cluster, DrainHook, Stage};
use purlin_core::{Clock, Deadline};
use purlin_host::{Host, Objection};

use super::JobService;
use crate::{
    Work, WorkError,
    engine::{Query, QueryResult, WorkflowGroup},
};

/// How long the check of workflows waits for the store. It covers an election.
const CHECK_WITHIN: Duration = Duration::from_secs(4);

impl JobService {
    /// Lists the unfinished workflows that this node can finish and no other available member can.
    #[purlin_macros::compiled_once]
    #[doc(hidden)]
    pub async fn workflows_only_here(
        &self,
        cluster: &Cluster,
    ) -> Result<Vec<WorkflowGroup>, WorkError> {
        let work = self.if_started().filter(|work| !work.kinds().is_empty());
        let Some(work) = work else { return Ok(Vec::new()) };
        let QueryResult::Workflows(mut groups) = work.query(Query::Workflows).await? else {
            return Ok(Vec::new());
        };
        let view = cluster.view();
        groups.retain(|group| {
            let can_finish = |name: &str| group.nodes.iter().any(|node| node == name);
            let mut others = view.members.iter().filter(|it| it.is_placeable() && it.id != view.me);
            can_finish(view.me.name.as_str()) && !others.any(|it| can_finish(it.name().as_str()))
        });
        Ok(groups)
    }
}

/// Objects to the drain of the last node that can finish a workflow.
pub(super) async fn check_workflows(service: &JobService, host: &Host) -> Result<(), Objection> {
    let (name, Ok(cluster)) = (&host.id().name, host.cluster()) else { return Ok(()) };
    let unknown = |why: String| {
        format!("cannot check whether workflows need {name} ({why}): repair the job store")
    };
    let cause = match tokio::time::timeout(CHECK_WITHIN, service.workflows_only_here(cluster)).await
    {
        Ok(Ok(groups)) if groups.is_empty() => return Ok(()),
        Ok(Ok(groups)) => {
            let kinds = groups.iter().take(5).map(|it| format!("{} of {}", it.count, it.kind));
            let kinds = kinds.collect::<Vec<_>>().join(", ");
            format!("only {name} can finish some workflows ({kinds}): start a node that runs them")
        }
        Ok(Err(error)) => unknown(error.to_string()),
        Err(_) => unknown("timed out".to_owned()),
    };
    Err(Objection::new("last_runner", format!("{cause}; the workflows stay stored")))
}

/// Makes a drain wait for the running jobs, for as long as the result is kept.
pub(super) fn register(host: &Host, work: &Work) -> Arc<Work> {
    let work = Arc::new(work.clone());
    if let Ok(cluster) = host.cluster() {
        let hook = FinishJobs { work: Arc::downgrade(&work), clock: Arc::clone(host.clock()) };
        cluster.on_drain(Arc::new(hook));
    }
    work
}

struct FinishJobs {
    work: Weak<Work>,
    clock: Arc<dyn Clock>,
}

impl DrainHook for FinishJobs {
    fn name(&self) -> &str {
        "running jobs"
    }

    fn stage(&self) -> Stage {
        Stage::HandOff
    }

    fn run(&self, deadline: Deadline) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            // The other half is for releasing jobs, transferring leadership and answering requests.
            let grace = deadline.remaining(self.clock.now()).unwrap_or_default() / 2;
            if let Some(work) = self.work.upgrade() {
                Box::pin(work.drain(grace)).await;
            }
            Ok(())
        })
    }
}
