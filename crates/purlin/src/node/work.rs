//! Feature `work`: jobs, cron and workflows.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use purlin_cluster::{DrainHook, Stage};
use purlin_core::{Clock, Deadline};
use purlin_work::{
    Work, WorkError,
    engine::{Query, QueryResult, WorkflowGroup},
};

use super::Node;
use crate::{
    StartError,
    jobs::{Dependencies, JobService, Loaded},
};

impl Node {
    /// Durable jobs, queues and cron. Guarantee: a job runs at least once, and only the holder of
    /// its latest fencing token can store a result.
    ///
    /// The first call opens the store that `work.store` selects. Requests wait until it is open.
    /// With `raft.voters`, all nodes share one store. Otherwise each node has its own by default.
    #[must_use]
    pub fn jobs(&self) -> &Work {
        self.job_service().start()
    }

    /// Durable workflows and sagas. Returns the same handle as [`Node::jobs`].
    #[must_use]
    pub fn workflows(&self) -> &Work {
        self.jobs()
    }

    /// Returns [`Node::jobs`] if it has started on this node. Does not start it.
    #[must_use]
    pub fn jobs_if_started(&self) -> Option<&Work> {
        self.inner.services.jobs.get()?.if_started()
    }

    /// Returns [`Node::jobs`] if this node, or an alive member that shares its store, has used it.
    /// Use it to read jobs without creating a store. Members have one second to reply.
    #[must_use]
    pub fn jobs_if_used(&self) -> BoxFuture<'_, Option<&Work>> {
        Box::pin(async {
            #[cfg(feature = "coordination")]
            self.job_service().start_if_used().await;
            self.jobs_if_started()
        })
    }

    /// Returns the alarms of [`Node::jobs`]. Does not start it.
    #[must_use]
    pub fn job_alarms(&self) -> &purlin_work::Alarms {
        self.job_service().alarms()
    }

    /// Lists the unfinished workflows that this node can finish and no other available member can.
    ///
    /// `purlin drain` refuses while there are any. [`Node::drain`] and SIGTERM do not check.
    ///
    /// # Errors
    /// The job store did not answer.
    pub async fn workflows_only_here(&self) -> Result<Vec<WorkflowGroup>, WorkError> {
        let work = self.jobs_if_started().filter(|work| !work.kinds().is_empty());
        let Some(work) = work else { return Ok(Vec::new()) };
        let QueryResult::Workflows(mut groups) = work.query(Query::Workflows).await? else {
            return Ok(Vec::new());
        };
        let view = self.cluster().view();
        groups.retain(|group| {
            let can_finish = |name: &str| group.nodes.iter().any(|node| node == name);
            let mut others = view.members.iter().filter(|it| it.is_placeable() && it.id != view.me);
            can_finish(view.me.name.as_str()) && !others.any(|it| can_finish(it.name().as_str()))
        });
        Ok(groups)
    }

    pub(super) fn job_service(&self) -> &JobService {
        self.inner.services.jobs.get().expect("the job service is created with the node")
    }
}

pub(super) fn start(node: &Node, loaded: Loaded) -> Result<(), StartError> {
    let dependencies = Dependencies {
        node: node.id().clone(),
        clock: Arc::clone(node.clock()),
        rng: node.fork_rng(),
        data: node.data_dir().cloned(),
        #[cfg(feature = "coordination")]
        group: group_manager(node),
        #[cfg(feature = "work-external")]
        pubsub: node.pubsub().clone(),
        #[cfg(feature = "work-external")]
        url: node.inner.services.options.http_addr.map(|addr| super::programs::url(node, addr)),
    };
    let service = JobService::new(node.config(), loaded, dependencies)?;
    let hook = FinishJobs { service: Arc::downgrade(&service), clock: Arc::clone(node.clock()) };
    node.cluster().on_drain(Arc::new(hook));
    node.inner.services.jobs.get_or_init(|| service);
    Ok(())
}

#[cfg(feature = "coordination")]
fn group_manager(node: &Node) -> Option<crate::jobs::group::GroupManager> {
    let is_replicated = node.config().work.store == crate::config::WorkStore::Replicated;
    Some(crate::jobs::group::GroupManager {
        raft: node.raft().filter(|_| is_replicated)?.clone(),
        main: node.coordination()?.clone(),
        kv: node.kv()?,
        rpc: node.rpc().clone(),
    })
}

struct FinishJobs {
    service: Weak<JobService>,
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
            if let Some(service) = self.service.upgrade() {
                service.drain(grace).await;
            }
            Ok(())
        })
    }
}
