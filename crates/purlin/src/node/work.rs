//! Feature `work`: jobs, cron and workflows.

use futures_util::future::BoxFuture;
use purlin_work::{Work, WorkCapability, WorkError, engine::WorkflowGroup};

use super::Node;

impl Node {
    /// Durable jobs, queues and cron. Guarantee: a job runs at least once, and only the holder of
    /// its latest fencing token can store a result.
    ///
    /// The first call opens the store that `work.store` selects. Requests wait until it is open.
    /// With `raft.voters`, all nodes share one store. Otherwise each node has its own by default.
    #[must_use]
    pub fn jobs(&self) -> &Work {
        self.built_in::<WorkCapability>().start()
    }

    /// Durable workflows and sagas. Returns the same handle as [`Node::jobs`].
    #[must_use]
    pub fn workflows(&self) -> &Work {
        self.jobs()
    }

    /// Returns [`Node::jobs`] if it has started on this node. Does not start it.
    #[must_use]
    pub fn jobs_if_started(&self) -> Option<&Work> {
        self.built_in::<WorkCapability>().if_started()
    }

    /// Returns [`Node::jobs`] if this node, or an alive member that shares its store, has used it.
    /// Use it to read jobs without creating a store. Members have one second to reply.
    pub fn jobs_if_used(&self) -> BoxFuture<'_, Option<&Work>> {
        self.built_in::<WorkCapability>().if_used()
    }

    /// Lists the unfinished workflows that this node can finish and no other available member can.
    ///
    /// `purlin drain` refuses while there are any. [`Node::drain`] and SIGTERM do not check.
    ///
    /// # Errors
    /// The job store did not answer.
    pub async fn workflows_only_here(&self) -> Result<Vec<WorkflowGroup>, WorkError> {
        self.built_in::<WorkCapability>().workflows_only_here(self.cluster()).await
    }
}
