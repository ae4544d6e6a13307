//! Handlers, and their registration on a node.

use std::{fmt, future::Future, pin::Pin, sync::Arc, time::Duration};

use purlin_core::Fnv1a;
use purlin_work_engine::{Command, Engine, Now, RunnerSpec};
use serde::{Serialize, de::DeserializeOwned};

use crate::{Cron, Job, JobError, Kind, Work, WorkError, driver::Message, runner::Input};

const ADOPTION_RETRY_DELAY: Duration = Duration::from_millis(250);

/// One try of a job. Its result is JSON text.
pub type Running = Pin<Box<dyn Future<Output = Result<String, JobError>> + Send>>;

/// Runs the jobs of a kind, with JSON as input and output. [`Worker::job`] adds the types.
pub trait Handler: Send + Sync + 'static {
    /// Starts one try. [`Job::cancelled`] describes when the future is dropped.
    fn run(&self, job: Job) -> Running;
}

impl<F: Fn(Job) -> Running + Send + Sync + 'static> Handler for F {
    fn run(&self, job: Job) -> Running {
        self(job)
    }
}

/// A set of handlers and cron entries for [`Work::register`]. `#[worker]` builds one from methods.
#[derive(Clone, Default)]
#[must_use = "a worker runs nothing until it is passed to `Work::register`"]
pub struct Worker {
    handlers: Vec<(Kind, Arc<dyn Handler>)>,
    queues: Vec<(String, u32)>,
    cron: Vec<Cron>,
    /// The kinds that the node does not offer yet, because their early jobs are not adopted.
    withheld: Vec<String>,
    /// How often the node has added handlers.
    registrations: u64,
}

impl Worker {
    /// Creates an empty worker.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets how many jobs of `queue` this node runs at once. The default is 10.
    pub fn at_once(mut self, queue: impl Into<String>, slots: u32) -> Self {
        let queue = queue.into();
        self.queues.retain(|(name, _)| *name != queue);
        self.queues.push((queue, slots));
        self
    }

    /// Runs the jobs of `kind` with an async function of the job and its arguments.
    pub fn job<A, R, E, F>(
        self,
        kind: Kind,
        run: impl Fn(Job, A) -> F + Send + Sync + 'static,
    ) -> Self
    where
        A: DeserializeOwned,
        R: Serialize,
        E: Into<JobError>,
        F: Future<Output = Result<R, E>> + Send + 'static,
    {
        let handler = move |job: Job| -> Running {
            let running = job.args().map(|args| run(job, args));
            Box::pin(async move {
                let result = running?.await.map_err(Into::<JobError>::into)?;
                // Another try would repeat the job's effects and fail in the same way.
                serde_json::to_string(&result).map_err(|error| {
                    JobError::discard(format_args!(
                        "the job ran, but its result is not JSON: {error}"
                    ))
                })
            })
        };
        self.handler(kind, Arc::new(handler))
    }

    /// Runs the jobs of `kind` with `handler`.
    pub fn handler(mut self, kind: Kind, handler: Arc<dyn Handler>) -> Self {
        self.handlers.push((kind, handler));
        self
    }

    /// Adds a cron entry, as [`Work::put_cron`] does.
    pub fn cron(mut self, cron: Cron) -> Self {
        self.cron.push(cron);
        self
    }

    pub(crate) fn find(&self, name: &str) -> Option<&(Kind, Arc<dyn Handler>)> {
        self.handlers.iter().find(|(kind, _)| kind.name() == name)
    }

    fn kinds(&self) -> Vec<Kind> {
        self.handlers.iter().map(|(kind, _)| kind.clone()).collect()
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.handlers.iter().map(|(kind, _)| kind.name())).finish()
    }
}

impl Work {
    /// Starts running the worker's jobs on this node, and stores its cron entries.
    ///
    /// Registering a kind again replaces its handler for later tries. The first registration of a
    /// kind also applies its options to the jobs that were enqueued before it.
    /// The first call waits for up to
    /// [`Settings::formation_timeout`](crate::Settings::formation_timeout) for the store.
    ///
    /// # Errors
    /// If an option or a schedule is invalid, nothing is registered. If the store is unreachable,
    /// the handlers start when it returns, but the cron entries need another call.
    #[purlin_macros::compiled_once]
    pub async fn register(&self, mut worker: Worker) -> Result<(), WorkError> {
        self.validate(&worker)?;
        let cron = std::mem::take(&mut worker.cron);
        // No node may claim these jobs until they have the options of their kind.
        let mut adopting = worker.kinds();
        adopting.retain(Kind::changes_new_jobs);
        if Box::pin(self.adopt_early_jobs(&adopting)).await.is_ok() {
            self.add_handlers(worker)?;
        } else {
            worker.withheld = adopting.iter().map(|kind| kind.name().to_owned()).collect();
            self.add_handlers(worker)?;
            self.spawn(Box::pin(self.unowned().offer_after_adoption(adopting)));
        }
        // The registration is stored at the latest with this command.
        Box::pin(self.tick_once_formed()).await?;
        let refusal = self.inner.status.borrow().refusal.clone();
        refusal.map_or(Ok(()), Err)?;
        for entry in cron {
            Box::pin(self.put_cron(entry.clone())).await?;
            self.forget_cron(&entry.name);
            self.inner.worker.lock().cron.push(entry);
        }
        Ok(())
    }

    /// Offers this node's kinds again, and stores those of its workers' cron entries that are missing.
    #[purlin_macros::compiled_once]
    pub(crate) async fn register_again(&self) -> Result<(), WorkError> {
        // This fails until the store has been recovered.
        let stored = self.cron_entries().await?;
        let adopting = Vec::from_iter(self.kinds().into_iter().filter(Kind::changes_new_jobs));
        Box::pin(self.adopt_early_jobs(&adopting)).await?;
        let mut missing = {
            let mut all = self.inner.worker.lock();
            if !all.handlers.is_empty() {
                self.offer(&mut all);
            }
            all.cron.clone()
        };
        missing.retain(|entry| stored.iter().all(|it| it.name != entry.name));
        for entry in missing {
            Box::pin(self.put_cron(entry)).await?;
        }
        Ok(())
    }

    /// Keeps [`Work::register_again`] from storing an entry that the program no longer wants.
    pub(crate) fn forget_cron(&self, name: &str) {
        self.inner.worker.lock().cron.retain(|it| it.name != name);
    }

    /// Stops claiming the jobs of `kind` on this node. Running tries continue. For Purlin's own crates.
    #[doc(hidden)]
    pub fn unregister(&self, kind: &str) {
        let mut all = self.inner.worker.lock();
        let removed: Vec<_> = all.handlers.extract_if(.., |it| it.0.name() == kind).collect();
        if !removed.is_empty() {
            self.offer(&mut all);
        }
        // Dropping a handler runs the application's code, which must not hold this lock.
        drop(all);
    }

    /// Returns the kinds that are registered on this node.
    #[must_use]
    pub fn kinds(&self) -> Vec<Kind> {
        self.inner.worker.lock().kinds()
    }

    fn validate(&self, worker: &Worker) -> Result<(), WorkError> {
        let kinds = worker.kinds();
        for (index, kind) in kinds.iter().enumerate() {
            let name = kind.name();
            if kinds[..index].iter().any(|earlier| earlier.name() == name) {
                return Err(WorkError::Invalid(format!(
                    "kind {name:?} has two handlers: rename one"
                )));
            }
            if kind.is_workflow() && kind.outlives_lease() {
                return Err(WorkError::Invalid(format!(
                    "workflow {name:?} cannot outlive its lease, because each step needs the store"
                )));
            }
            if kind.is_encrypted() {
                self.inner.keys.require(name)?;
            }
        }
        for entry in &worker.cron {
            entry.schedule()?;
        }
        // All kinds of a node are registered together, so an invalid kind would block the others.
        let spec = RunnerSpec {
            kinds: kinds.iter().map(Kind::to_spec).collect(),
            queues: worker.queues.clone(),
            ..self.inner.runner.clone()
        };
        Engine::default().apply(Now::default(), Command::Register(spec)).into_result()?;
        Ok(())
    }

    /// Repeats an adoption for which the store was unreachable, and then offers its kinds.
    async fn offer_after_adoption(self, kinds: Vec<Kind>) {
        while Box::pin(self.adopt_early_jobs(&kinds)).await.is_err() {
            tokio::time::sleep(ADOPTION_RETRY_DELAY).await;
        }
        let mut all = self.inner.worker.lock();
        all.withheld.retain(|name| kinds.iter().all(|kind| kind.name() != name));
        self.offer(&mut all);
    }

    fn add_handlers(&self, new: Worker) -> Result<(), WorkError> {
        let mut all = self.inner.worker.lock();
        if self.inner.stopped.is_cancelled() {
            return Err(WorkError::Stopped);
        }
        let is_replaced = |(kind, _): &mut (Kind, _)| new.find(kind.name()).is_some();
        let _replaced: Vec<_> = all.handlers.extract_if(.., is_replaced).collect();
        all.withheld.retain(|name| new.find(name).is_none());
        all.withheld.extend(new.withheld);
        all.handlers.extend(new.handlers);
        all.queues.retain(|(old, _)| new.queues.iter().all(|(name, _)| name != old));
        all.queues.extend(new.queues);
        self.offer(&mut all);
        // Dropping a handler runs the application's code, which must not hold this lock.
        drop(all);
        Ok(())
    }

    fn offer(&self, all: &mut Worker) {
        all.registrations += 1;
        // No hash of the code covers the types inside the arguments. So each registration is its
        // own version, and a job that it cannot decode is offered to every other.
        let registration = format!("{:?} {}", self.inner.runner.id, all.registrations);
        let version = Fnv1a::hash(registration.as_bytes());
        let mut kinds = all.kinds();
        kinds.retain(|kind| all.withheld.iter().all(|name| name != kind.name()));
        self.send(Message::Input(Input::Offered {
            kinds: kinds.into_iter().map(|kind| kind.or_version(version)).collect(),
            queues: all.queues.clone(),
        }));
    }
}
