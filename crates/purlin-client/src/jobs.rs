//! Jobs and workflows. Nodes run them; a client enqueues, observes and signals them.
//!
//! A workflow is a job with a journal, so the same methods start, read and cancel it. A parameter
//! `job` is the job's id, or `KIND:KEY` if the job has a unique key.

use std::{fmt::Display, time::Duration};

use purlin_api::{jobs, workflows};
use purlin_endpoint::{
    Endpoint,
    content::{Encode, Untyped},
};
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::{Value, json};

use crate::{
    Client, Error, Request,
    request::not_json,
    stream::{ResumeScope, Watch},
};

/// The jobs and workflows of a cluster.
#[derive(Debug, Clone)]
pub struct Jobs {
    client: Client,
    idempotency_key: Option<String>,
}

impl Client {
    /// Returns the jobs and workflows.
    #[must_use]
    pub fn jobs(&self) -> Jobs {
        Jobs { client: self.clone(), idempotency_key: None }
    }
}

impl Jobs {
    /// Makes one enqueue, signal or retry safe to repeat after an unknown outcome. The node refuses
    /// a different request with the same key.
    #[must_use]
    pub fn with_idempotency_key(&self, key: &str) -> Self {
        Self { client: self.client.clone(), idempotency_key: Some(key.to_owned()) }
    }

    /// Enqueues a job or starts a workflow. If no node runs its kind, it waits for such a node.
    pub async fn enqueue(&self, job: &NewJob) -> Result<Enqueued, Error> {
        #[derive(Deserialize)]
        struct One {
            jobs: [Enqueued; 1],
        }
        let One { jobs: [job] } =
            self.client.json(self.write(jobs::Enqueue::new(), &job.0)).await?;
        Ok(job)
    }

    /// Enqueues up to 10,000 jobs: all of them or none.
    pub async fn enqueue_all(&self, jobs: &[NewJob]) -> Result<Vec<Enqueued>, Error> {
        #[derive(Deserialize)]
        struct All {
            jobs: Vec<Enqueued>,
        }
        let jobs: Vec<_> = jobs.iter().map(|job| &job.0).collect();
        let request = self.write(jobs::Enqueue::new(), &json!({ "jobs": jobs }));
        Ok(self.client.json::<All>(request).await?.jobs)
    }

    /// Reads a job. Returns `None` if it does not exist or is no longer retained.
    pub async fn get(&self, job: impl Display) -> Result<Option<Job>, Error> {
        let found = self.client.find(Request::to(jobs::Get::new(job.to_string()), ())).await?;
        found.map(|response| response.json().map(|Detail { job }| job)).transpose()
    }

    /// Waits up to `within`, at most 5 minutes, for a job to end. Check its `state` afterwards.
    pub async fn wait(&self, job: impl Display, within: Duration) -> Result<Job, Error> {
        let request = Request::to(jobs::Get::new(job.to_string()), ()).wait(within);
        Ok(self.client.json::<Detail>(request).await?.job)
    }

    /// Cancels a job. A workflow compensates its steps. Returns whether the job was unfinished.
    pub async fn cancel(&self, id: u64) -> Result<bool, Error> {
        self.act(jobs::Cancel::new(), id).await
    }

    /// Makes a job available now, or resumes a parked workflow. Returns whether its state allowed it.
    pub async fn retry(&self, id: u64) -> Result<bool, Error> {
        self.act(jobs::Retry::new(), id).await
    }

    /// Sends a signal to a workflow. It is stored until the workflow waits for it.
    pub async fn signal(
        &self,
        job: impl Display,
        name: &str,
        payload: &impl Serialize,
    ) -> Result<(), Error> {
        let signal = workflows::Signal::new(job.to_string(), name);
        self.client.json(self.write(signal, payload)).await.map(|IgnoredAny| ())
    }

    /// Reads the value that a workflow exposes as `name`, or the result of its step `name`.
    pub async fn query<T>(&self, job: impl Display, name: &str) -> Result<T, Error>
    where
        T: DeserializeOwned,
    {
        let query = workflows::Query::new(job.to_string(), name);
        let body = self.client.send(Request::to(query, ())).await?.body;
        let other_type =
            |why| Error::Invalid(format!("the value {name:?} has another type: {why}"));
        serde_json::from_slice(&body).map_err(other_type)
    }

    /// Streams the state changes of all jobs, from now. It resumes on any node.
    pub async fn watch(&self) -> Result<Watch<JobChange>, Error> {
        self.client.watch(Request::to(jobs::Watch::new(), ()), ResumeScope::AnyNode).await
    }

    async fn act(&self, action: impl Endpoint<Body = Untyped>, id: u64) -> Result<bool, Error> {
        let request = self.write(action, &json!({ "ids": [id] }));
        Ok(self.client.json::<jobs::ChangedJobs>(request).await?.changed > 0)
    }

    fn write<E: Endpoint>(&self, endpoint: E, body: impl Encode<E::Body>) -> Request {
        Request::to(endpoint, body).idempotency_key(self.idempotency_key.as_deref())
    }
}

#[derive(Deserialize)]
struct Detail {
    job: Job,
}

/// A job to enqueue. An option that is not set has the value that the job's kind has registered.
#[derive(Debug, Clone)]
#[must_use]
pub struct NewJob(Value);

impl NewJob {
    /// Creates a job of the worker or workflow `kind`.
    ///
    /// # Errors
    /// [`Error::Invalid`] if `args` cannot be serialized as JSON.
    pub fn new(kind: &str, args: &impl Serialize) -> Result<Self, Error> {
        Ok(Self(json!({ "kind": kind, "args": serde_json::to_value(args).map_err(not_json)? })))
    }

    /// Sets the queue.
    pub fn queue(self, queue: &str) -> Self {
        self.option("queue", queue)
    }

    /// Delays the start.
    pub fn after(self, delay: Duration) -> Self {
        self.option("after", format!("{}ms", delay.as_millis()))
    }

    /// Returns the existing job of this kind and key, if there is one, instead of adding a job.
    pub fn unique(self, key: &str) -> Self {
        self.option("unique", key)
    }

    /// Sets any field of `POST /v1/jobs`, such as `priority`, `tries`, `tenant` or `depends_on`.
    pub fn option(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.0[name] = value.into();
        self
    }
}

/// The result of enqueuing one job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Enqueued {
    /// The job's id.
    pub id: u64,
    /// Whether a job with the same unique key existed, so that none was added.
    pub duplicate: bool,
}

/// A job or workflow.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Job {
    /// The id.
    pub id: u64,
    /// The name of the worker or workflow.
    pub kind: String,
    /// The queue.
    pub queue: String,
    /// The state.
    pub state: JobState,
    /// The arguments.
    #[serde(default)]
    pub args: Value,
    /// The number of the current or last try.
    pub attempt: u32,
    /// The result of a completed job.
    pub result: Option<Value>,
    /// The latest error.
    pub error: Option<String>,
}

/// The state of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum JobState {
    /// The job waits for a free slot.
    Available,
    /// The job waits for its start time.
    Scheduled,
    /// The job waits for other jobs.
    Waiting,
    /// A node runs it.
    Running,
    /// A try failed, and it waits for the next.
    Retrying,
    /// The workflow waits for a timer, a signal or a child.
    Suspended,
    /// The workflow waits for an operator.
    Parked,
    /// The job ended with a result.
    Completed,
    /// The job was cancelled.
    Cancelled,
    /// The job failed permanently.
    Discarded,
    /// A state of a later release.
    #[serde(other)]
    Other,
}

/// A change of a job's state.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct JobChange {
    /// The job's id.
    pub id: u64,
    /// The name of the worker or workflow.
    pub kind: String,
    /// The queue.
    pub queue: String,
    /// The new state.
    pub state: JobState,
}
