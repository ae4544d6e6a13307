//! Run-time control of a queue.

use std::time::Duration;

use purlin_work_engine::{
    Command, Query, QueryResult, QueueChange, QueueView, StartRate, TenantWeight,
    limits::DECLARED_PREFIX,
};

use crate::{JobState, Work, WorkError, backoff::millis};

/// Controls one queue on all nodes. Each change is stored, so it outlasts restarts and deploys.
///
/// A method that sets a limit takes the value, or `None` to remove the limit. Running jobs are
/// never interrupted. Each method is safe to repeat after an error.
#[derive(Debug, Clone)]
pub struct Queue {
    work: Work,
    name: String,
}

impl Work {
    /// Returns the controls of the queue `name`. The first job or change creates a queue.
    pub fn queue(&self, name: impl Into<String>) -> Queue {
        Queue { work: self.clone(), name: name.into() }
    }

    /// Reads all queues, in order of name.
    pub async fn queues(&self) -> Result<Vec<QueueView>, WorkError> {
        match self.query(Query::Queues).await? {
            QueryResult::Queues(queues) => Ok(queues),
            _ => Err(WorkError::unexpected()),
        }
    }

    /// Sets the gauges of all queues. Call it before a scrape. Every node reports the whole store.
    pub async fn publish_metrics(&self) -> Result<(), WorkError> {
        for QueueView { name, counts, settings, .. } in self.queues().await? {
            for state in JobState::ALL {
                let labels = [("queue", name.clone()), ("state", state.to_string())];
                metrics::gauge!("purlin_work_jobs", &labels).set(counts.get(state) as f64);
            }
            let paused = u8::from(settings.paused_at.is_some());
            metrics::gauge!("purlin_work_queue_paused", "queue" => name).set(paused);
        }
        Ok(())
    }
}

impl Queue {
    /// Stops starting jobs. The queue still accepts new jobs.
    pub async fn pause(&self) -> Result<(), WorkError> {
        self.change(QueueChange::Pause).await
    }

    /// Refuses new jobs, so that the queue empties. Does not wait for that.
    pub async fn drain(&self) -> Result<(), WorkError> {
        self.change(QueueChange::Drain).await
    }

    /// Ends a pause and a drain.
    pub async fn resume(&self) -> Result<(), WorkError> {
        self.change(QueueChange::Resume).await
    }

    /// Limits the running jobs of each node. Overrides [`Worker::at_once`](crate::Worker::at_once).
    pub async fn scale(&self, at_once: impl Into<Option<u32>>) -> Result<(), WorkError> {
        self.change(QueueChange::LocalLimit(at_once.into())).await
    }

    /// Limits the running jobs of the whole cluster.
    pub async fn limit(&self, limit: impl Into<Option<u32>>) -> Result<(), WorkError> {
        self.change(QueueChange::GlobalLimit(limit.into())).await
    }

    /// Starts at most `count` jobs in any `period`, in the whole cluster.
    pub async fn rate(
        &self,
        count: impl Into<Option<u32>>,
        period: Duration,
    ) -> Result<(), WorkError> {
        self.change(QueueChange::Rate(rate(count.into(), period))).await
    }

    /// Limits the running jobs of each tenant.
    pub async fn tenant_limit(&self, limit: impl Into<Option<u32>>) -> Result<(), WorkError> {
        self.change(QueueChange::TenantLimit(limit.into())).await
    }

    /// Starts at most `count` jobs of each tenant in any `period`.
    pub async fn tenant_rate(
        &self,
        count: impl Into<Option<u32>>,
        period: Duration,
    ) -> Result<(), WorkError> {
        self.change(QueueChange::TenantRate(rate(count.into(), period))).await
    }

    /// Gives `tenant` `weight` turns for each turn of an ordinary tenant. From 1 to 1,000.
    pub async fn weight(&self, tenant: &str, weight: u32) -> Result<(), WorkError> {
        self.change(QueueChange::Weight(TenantWeight { tenant: tenant.into(), weight })).await
    }

    /// Sets the limits of a configuration, but only those whose value differs from the previous
    /// declaration. A limit that an operator has changed since then therefore survives a restart.
    ///
    /// # Errors
    /// [`WorkError::Invalid`] if one of the changes does not set a limit or a rate.
    #[purlin_macros::compiled_once]
    pub async fn declare(&self, limits: &[QueueChange]) -> Result<(), WorkError> {
        let QueueView { settings, declared, .. } = self.status().await?;
        let mut records = declared.unwrap_or_default();
        records.extend(settings.weights.into_iter().map(|weight| weight.tenant));
        // Weight 1 removes a record, and any other weight stores it.
        let record = |tenant, weight| QueueChange::Weight(TenantWeight { tenant, weight });
        let mut changes = Vec::new();
        for limit in limits {
            let (name, value) = describe(limit)?;
            let prefix = format!("{DECLARED_PREFIX}{name}=");
            let declaration = format!("{prefix}{value}");
            let stale = records.iter().filter(|it| it.starts_with(&prefix) && **it != declaration);
            let stale: Vec<_> = stale.map(|it| record(it.clone(), 1)).collect();
            if !stale.is_empty() || !records.contains(&declaration) {
                tracing::debug!(queue = self.name, limit = name, value, "declaring a limit");
                changes.extend(stale);
                changes.extend([limit.clone(), record(declaration, 2)]);
            }
        }
        let command = Command::ChangeQueue { queue: self.name.clone(), changes };
        self.work.execute(command).await.map(drop)
    }

    /// Reads the queue's settings, counts and nodes. A queue that was never used is empty.
    pub async fn status(&self) -> Result<QueueView, WorkError> {
        let queues = self.work.queues().await?;
        let mut view = queues.into_iter().find(|queue| queue.name == self.name).unwrap_or_default();
        view.name.clone_from(&self.name);
        Ok(view)
    }

    async fn change(&self, change: QueueChange) -> Result<(), WorkError> {
        let command = Command::ChangeQueue { queue: self.name.clone(), changes: vec![change] };
        self.work.execute(command).await.map(drop)
    }
}

fn rate(count: Option<u32>, period: Duration) -> Option<StartRate> {
    count.map(|count| StartRate { count, per_ms: millis(period) })
}

/// Returns the name and the value of a limit. Both are stored, so no release may change them.
fn describe(limit: &QueueChange) -> Result<(&'static str, String), WorkError> {
    let count = |count: &Option<u32>| count.map(|it| it.to_string()).unwrap_or_default();
    let rate = |rate: &Option<StartRate>| {
        rate.map(|it| format!("{}/{}ms", it.count, it.per_ms)).unwrap_or_default()
    };
    Ok(match limit {
        QueueChange::LocalLimit(it) => ("local_limit", count(it)),
        QueueChange::GlobalLimit(it) => ("global_limit", count(it)),
        QueueChange::TenantLimit(it) => ("tenant_limit", count(it)),
        QueueChange::Rate(it) => ("rate", rate(it)),
        QueueChange::TenantRate(it) => ("tenant_rate", rate(it)),
        other => return Err(WorkError::Invalid(format!("{other:?} is not a limit or a rate"))),
    })
}
