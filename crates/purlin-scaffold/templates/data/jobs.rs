//! Background jobs. A write enqueues one and returns its id, and a read returns its result.

use std::time::Duration;

use purlin::{
    Node,
    work::{JobError, WaitError, Work},
};

use crate::{DataSet, Error, Result};

struct Worker;

#[purlin::worker(queue = "__NAME__", at_once = 50)]
impl Worker {
    /// A job can run twice, so give its effect an idempotency key. `unique` refuses a second job for one key.
    #[job(tries = 20, timeout = "30s", unique = key)]
    async fn __NAME___job(
        &self,
        key: String,
        value: String,
    ) -> std::result::Result<String, JobError> {
        tracing::info!(key, "running a job");
        Ok(value)
    }
}

pub struct Store {
    work: Work,
    jobs: WorkerJobs,
}

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        let work = node.jobs().clone();
        // The worker waits for its store, and the service starts meanwhile.
        tokio::spawn(async move {
            if let Err(error) = WorkerJobs::work(&work, Worker).await {
                tracing::error!(%error, "this node runs no jobs");
            }
        });
        Ok(Self { work: node.jobs().clone(), jobs: WorkerJobs::client(node.jobs()) })
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let job = self
            .jobs
            .__NAME___job(key, value)
            .enqueue()
            .await
            .map_err(|it| Error::new(it.outcome(), it))?;
        Ok(job.id().to_string())
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let id = key.parse().map_err(|_| Error::invalid("read the id that the write returned"))?;
        match self.work.handle(id).wait(Duration::from_secs(1)).await {
            Ok(result) => Ok(Some(result)),
            Err(WaitError::TimedOut(_)) => Ok(None),
            Err(error) => Err(Error::not_done(error)),
        }
    }
}
