//! Stores the entries of a work file one by one, so that a refused entry does not stop the others.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join, join_all};
use purlin_core::{Advice, watch};
use purlin_work::{
    Job, Kind, Work, WorkError, Worker,
    engine::{Json, limits::DEFAULT_QUEUE},
};
use tokio::time::sleep;

use crate::{
    WorkFile,
    action::{self, Action, Failure, Runners},
    applied::Applied,
    file::{CRON_PREFIX, CronEntry, Queue},
};

pub(crate) const ALARM: &str = "work_file";
const RETRY_DELAY: Duration = Duration::from_millis(500);
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(60);

struct Registration {
    work: Work,
    runners: Arc<Runners>,
    /// After a repeat of the same file, the stored limits and cron entries stay, because they may be newer.
    applied: Applied,
    /// The names of the entries that are stored.
    stored: BTreeSet<String>,
    /// Whether the store has refused an entry in this pass.
    has_refusal: bool,
    /// The kinds that are registered.
    kinds: watch::Sender<BTreeSet<String>>,
}

/// Registers `file`, and runs each trigger's task from the time that its kind is registered.
pub(crate) async fn serve(
    file: WorkFile,
    work: Work,
    runners: Arc<Runners>,
    triggers: Vec<(String, BoxFuture<'static, ()>)>,
    applied: Applied,
) {
    let (kinds, registered) = watch::channel(BTreeSet::new());
    let mut tasks = Vec::new();
    for (kind, task) in triggers {
        let mut registered = registered.clone();
        tasks.push(async move {
            // A job of an unknown kind would be neither unique nor encrypted.
            if registered.wait_for(|kinds: &BTreeSet<String>| kinds.contains(&kind)).await.is_ok() {
                task.await;
            }
        });
    }
    let (stored, mut recoveries) = (BTreeSet::new(), work.recoveries());
    let mut registration =
        Registration { work, runners, applied, stored, has_refusal: false, kinds };
    let register = async {
        loop {
            let replaced = registration.applied.restoring.replaced(purlin_work::backup::PART);
            let passed = Box::pin(registration.pass(&file)).await;
            let text = passed.as_ref().err().map(|error| {
                format!("the work file is not loaded completely, so its jobs may not run: {error}")
            });
            registration.work.alarms().set(ALARM, "", text);
            match passed {
                Ok(()) if !registration.has_refusal => {
                    registration.applied.finish().await;
                    tokio::select! {
                        biased;
                        changed = recoveries.changed() => if changed.is_err() { break },
                        () = replaced => {}
                    }
                    // The store may have lost entries.
                    registration.stored.clear();
                    registration.applied.forget().await;
                }
                Ok(()) => sleep(REFUSED_RETRY_DELAY).await,
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    };
    join(register, join_all(tasks)).await;
}

impl Registration {
    /// Stores the entries that are not stored yet. Fails if the store is unavailable.
    async fn pass(&mut self, file: &WorkFile) -> Result<(), WorkError> {
        let (work, runners) = (self.work.clone(), Arc::clone(&self.runners));
        self.has_refusal = false;
        // A query waits until the store has opened, and `history` does not.
        let stored_cron = work.cron_entries().await?;
        let is_repeat = self.applied.begin(file.digest, work.store().history().await?).await;
        // The limits come first, and no job starts without those of its queue.
        let mut blocked = Vec::new();
        for queue in &file.queues {
            if !self
                .store(format!("queues.{}", queue.name), store_queue(&work, queue, is_repeat))
                .await?
            {
                blocked.push(queue.name.as_str());
            }
        }
        let mut kept_cron = Vec::new();
        if is_repeat {
            kept_cron.extend(stored_cron.into_iter().map(|it| it.name));
        } else {
            self.store("cron".to_owned(), remove_stale_cron(&work, file)).await?;
        }
        let jobs = file.jobs.iter().filter(|(kind, _)| !blocked.contains(&kind.queue_name()));
        let jobs: Vec<_> = jobs.collect();
        // One registration for all jobs is faster. Only a refusal needs one for each.
        let is_new = self.kinds.borrow().is_empty();
        let all = worker(&jobs, &runners);
        let has_all = match if is_new { Some(work.register(all).await) } else { None } {
            Some(Err(error)) if error.advice() != Advice::GiveUp => return Err(error),
            result => matches!(result, Some(Ok(()))),
        };
        for job in jobs {
            let (name, worker) = (job.0.name(), worker(&[job], &runners));
            let register = async { if has_all { Ok(()) } else { work.register(worker).await } };
            if self.store(format!("jobs.{name}"), register).await? {
                self.add_kind(name);
            }
        }
        for it in &file.workflows {
            let serve = work.serve_workflow(it.workflow(&runners));
            if !blocked.contains(&it.queue.as_deref().unwrap_or(DEFAULT_QUEUE))
                && self.store(format!("workflows.{}", it.name), serve).await?
            {
                self.add_kind(&it.name);
            }
        }
        for CronEntry { name, kind, cron } in &file.cron {
            let is_registered = self.kinds.borrow().contains(kind);
            if is_registered && !kept_cron.contains(name) {
                let entry = name.replacen(CRON_PREFIX, "cron.", 1);
                self.store(entry, work.put_cron(cron.clone())).await?;
            }
        }
        Ok(())
    }

    /// Runs `request` unless `entry` is already stored. Returns whether it is stored afterwards.
    async fn store<T>(
        &mut self,
        entry: String,
        request: impl Future<Output = Result<T, WorkError>>,
    ) -> Result<bool, WorkError> {
        if self.stored.contains(&entry) {
            return Ok(true);
        }
        match request.await {
            Ok(_) => {
                self.work.alarms().set(ALARM, &entry, None);
                Ok(self.stored.insert(entry))
            }
            Err(error) if error.advice() == Advice::GiveUp => {
                tracing::error!(entry, %error, "an entry of the work file is refused; retrying in a minute");
                let text = format!(
                    "{entry} of the work file is not loaded, nor is what depends on it: {error}"
                );
                self.work.alarms().set(ALARM, &entry, Some(text));
                self.has_refusal = true;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    fn add_kind(&self, name: &str) {
        self.kinds.send_if_modified(|kinds| kinds.insert(name.to_owned()));
    }
}

async fn store_queue(work: &Work, queue: &Queue, is_repeat: bool) -> Result<(), WorkError> {
    let Queue { name, at_once, changes } = queue;
    let queue = work.queue(name);
    if !is_repeat || queue.status().await?.declared.is_none_or(|it| it.is_empty()) {
        queue.declare(changes).await?;
    }
    match at_once {
        Some(at_once) => work.register(Worker::new().at_once(name, *at_once)).await,
        None => Ok(()),
    }
}

fn worker(jobs: &[&(Kind, Arc<Action>)], runners: &Arc<Runners>) -> Worker {
    jobs.iter().fold(Worker::new(), |worker, (kind, action)| {
        let (action, runners) = (Arc::clone(action), Arc::clone(runners));
        worker.job(kind.clone(), move |job: Job, _args: Json| {
            let (action, runners) = (Arc::clone(&action), Arc::clone(&runners));
            async move {
                let values = action::values(&job, &job.key(), job.attempt(), None);
                let result = action
                    .run(&runners, &job, &values, pin!(job.cancelled()), Arc::default())
                    .await;
                result.map_err(Failure::into_error)
            }
        })
    })
}

/// Keeps the entries for other kinds, because other nodes may have other files.
async fn remove_stale_cron(work: &Work, file: &WorkFile) -> Result<(), WorkError> {
    for entry in work.cron_entries().await? {
        if entry.name.starts_with(CRON_PREFIX)
            && file.kinds().contains(&entry.kind.as_str())
            && !file.cron.iter().any(|it| it.name == entry.name)
        {
            work.remove_cron(&entry.name).await?;
        }
    }
    Ok(())
}
