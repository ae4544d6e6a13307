//! Runs the jobs of a kind as messages.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_host::Host;
use purlin_work::{Job, JobError, Kind, Running, Work, WorkCapability, Worker, engine::Query};
use serde::Deserialize;
use tokio::{
    sync::{mpsc, oneshot},
    time::sleep,
};

use crate::{
    Acks, BoxFuture, CHUNK_BYTES, CHUNK_MESSAGES, Delivery, Description, Failure, Feed, Message,
    Numbering, PROGRESS_EVERY, Partition, Progress, Source,
};

/// Handles the jobs of a kind on every node. A job's arguments are the payload, and [`Job::key`] is the id.
///
/// A job runs until its message is acknowledged, and then completes. That includes a message that is
/// filtered or becomes a dead letter. If the session ends first, the job returns to its queue.
#[derive(Debug, Clone)]
#[must_use]
pub struct JobSource {
    work: Work,
    kind: Kind,
    at_once: Option<u32>,
}

/// A [`JobSource`] in the work file: `{ job = "KIND", queue = "mail", at_once = 500 }`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobSourceOptions {
    job: String,
    queue: Option<String>,
    at_once: Option<u32>,
}

/// A running job, and the sender that completes it.
type Claimed = (Job, oneshot::Sender<()>);
/// The senders of the delivered jobs, by receipt.
type Delivered = Mutex<BTreeMap<u64, oneshot::Sender<()>>>;

/// Removes the handler when the session ends, so that other nodes get the jobs.
struct Registration<'a>(&'a JobSource);

impl JobSourceOptions {
    /// Checks the options without I/O.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn check(&self) -> Result<(), String> {
        if self.at_once == Some(0) {
            return Err("at_once must be at least 1".to_owned());
        }
        self.kind().check(None).map_err(|why| why.to_string())
    }

    /// Builds the source.
    ///
    /// # Errors
    /// An option is invalid, or the node has no jobs.
    pub fn open(self, host: &Host) -> Result<JobSource, String> {
        self.check()?;
        let service = host.get::<WorkCapability>().map_err(|why| why.to_string())?;
        Ok(JobSource { at_once: self.at_once, ..JobSource::new(service.start(), self.kind()) })
    }

    fn kind(&self) -> Kind {
        self.queue.iter().fold(Kind::new(&self.job), Kind::queue)
    }
}

impl JobSource {
    /// Registers `kind` while the pipeline runs. The node must have no other handler for it.
    pub fn new(work: &Work, kind: Kind) -> Self {
        Self { work: work.clone(), kind, at_once: None }
    }

    /// Sets how many jobs of the kind's queue run on a node, which also bounds a batch. Default 10.
    pub fn at_once(self, jobs: u32) -> Self {
        Self { at_once: Some(jobs), ..self }
    }

    async fn session(&self, feed: Feed, mut acks: Acks) -> Result<(), Failure> {
        let name = self.kind.name();
        if self.work.kinds().iter().any(|kind| kind.name() == name) {
            return Err(Failure::unavailable(format!(
                "kind {name:?} has another handler on this node"
            )));
        }
        let ((sender, jobs), delivered) = (mpsc::channel(CHUNK_MESSAGES), Delivered::default());
        // It is dropped before the senders, so the node does not claim the returned jobs again.
        let _registration = Registration(self);
        let read = async {
            self.work.register(self.worker(sender)).await.map_err(Failure::unavailable)?;
            let partition = feed.assign(name, Numbering::Unnumbered).await?;
            tokio::select! {
                biased;
                ended = self.report(&partition) => ended,
                ended = deliver(jobs, &partition, &delivered) => ended,
            }
        };
        let acknowledge = async {
            while let Some(ack) = acks.next().await {
                let mut delivered = delivered.lock();
                for done in ack.receipts.iter().filter_map(|receipt| delivered.remove(receipt)) {
                    // A job that was cancelled or has timed out no longer waits.
                    done.send(()).ok();
                }
            }
        };
        tokio::select! {
            biased;
            () = acknowledge => Ok(()),
            Err(failure) = read => Err(failure),
        }
    }

    fn worker(&self, sender: mpsc::Sender<Claimed>) -> Worker {
        let handler = move |job: Job| -> Running {
            let (sender, (done, acknowledged)) = (sender.clone(), oneshot::channel());
            Box::pin(async move {
                let is_done = sender.send((job, done)).await.is_ok() && acknowledged.await.is_ok();
                if is_done { Ok("null".to_owned()) } else { Err(JobError::snooze(Duration::ZERO)) }
            })
        };
        let worker = Worker::new().handler(self.kind.clone(), Arc::new(handler));
        self.at_once.into_iter().fold(worker, |it, jobs| it.at_once(self.kind.queue_name(), jobs))
    }

    async fn report(&self, partition: &Partition) -> Result<Infallible, Failure> {
        loop {
            self.work.query(Query::Kinds).await.map_err(Failure::unavailable)?;
            partition.progress(Progress::new());
            sleep(PROGRESS_EVERY).await;
        }
    }
}

impl Source for JobSource {
    fn describe(&self) -> Description {
        let acknowledgement =
            "the job completes, also if its message was filtered or is a dead letter";
        Description::new("job", self.kind.name(), acknowledgement)
    }

    fn run(&self, feed: Feed, acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.session(feed, acks))
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.work.unregister(self.0.kind.name());
    }
}

async fn deliver(
    mut jobs: mpsc::Receiver<Claimed>,
    partition: &Partition,
    delivered: &Delivered,
) -> Result<Infallible, Failure> {
    let mut receipt = 0;
    while let Some(first) = jobs.recv().await {
        let (mut chunk, mut bytes, mut next) = (Vec::new(), 0, Some(first));
        while let Some((job, done)) = next {
            (receipt, bytes) = (receipt + 1, bytes + job.args_json().len());
            delivered.lock().insert(receipt, done);
            chunk.push(Delivery::new(message(&job), receipt).repeated(job.attempt() > 1));
            let has_space = chunk.len() < CHUNK_MESSAGES && bytes < CHUNK_BYTES;
            next = has_space.then(|| jobs.try_recv().ok()).flatten();
        }
        partition.deliver(chunk).await;
    }
    Err(Failure::unavailable("the handler was replaced, or the job service has stopped"))
}

fn message(job: &Job) -> Message {
    let message = Message::new(job.args_json().to_owned()).with_id(job.key());
    let headers = [("job-tenant", job.tenant()), ("job-metadata", job.metadata())];
    let tags = job.tags().iter().map(|tag| ("job-tag", Some(tag.as_str())));
    let headers = headers.into_iter().chain(tags).filter_map(|(name, value)| Some((name, value?)));
    headers.fold(message.with_header("job-id", job.id().to_string()), |message, (name, value)| {
        message.with_header(name, value.to_owned())
    })
}
