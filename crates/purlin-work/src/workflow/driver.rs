//! Performs the actions of one claim, and stores the journal.
//!
//! The driver owns the running steps. They therefore finish although `run` drops their calls,
//! returns or waits.

use std::{future::poll_fn, sync::Arc, time::Duration};

use futures_util::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{FuturesOrdered, FuturesUnordered},
};
use purlin_core::Instant;
use purlin_work_engine::{
    self as engine, Command, Ending, JobId, JournalEntry, Json, RefusalKind, Reply, Selection,
};

use super::{
    Workflow,
    execution::{Action, Execution, Plan, Report},
    journal::{self, EntryExt as _},
    run::Run,
    step,
};
use crate::{Enqueue, Job, JobError, Kind, Pending, WorkError};

/// How long `run` may wait for a future that is not a call of its flow.
const OUTSIDE_WAIT_MAX: Duration = Duration::from_secs(60);
/// The size after which further entries go into another command.
const RECORD_BYTES: usize = 512 * 1024;
/// Ends a claim after an error of the store that may pass.
const TRY_LATER: Ending = Ending::Snooze { delay_ms: 1_000 };

type Actions = Vec<(usize, Action)>;

struct Driver {
    job: Job,
    run: Run,
    started: Instant,
    is_encrypted: bool,
    /// The writes in flight, each with the actions that wait for it.
    writes: FuturesOrdered<BoxFuture<'static, (Result<(), WorkError>, Actions)>>,
    /// Set by a failed write. No action may start after it.
    write_failure: Option<Ending>,
    tasks: FuturesUnordered<BoxFuture<'static, (usize, Report)>>,
}

/// Runs one claim of a workflow.
pub(super) async fn drive(workflow: Arc<Workflow>, job: Job) -> Result<String, JobError> {
    let park = |reason| JobError::finish(Ending::Park { reason });
    if let Some(reason) = workflow.foreign_pin(job.claimed()) {
        return Err(JobError::finish(Ending::Decline { reason }));
    }
    let (mut detail, pin) = (job.claimed().clone(), workflow.new_pin(job.claimed()));
    let is_encrypted = journal::open(job.work(), &mut detail).map_err(park)?;
    let (args, generation) = (std::mem::take(&mut detail.job.args), detail.job.generation);
    let mut execution = Execution::new(workflow, detail, true);
    if let Some(pin) = pin {
        execution.journal.add(pin);
    }
    execution.key_prefix = format!("{}.{generation}", job.key());
    execution.is_encrypted = is_encrypted;
    let mut driver = Driver {
        started: job.work().clock().now(),
        run: Run::start(execution, args),
        writes: FuturesOrdered::new(),
        write_failure: None,
        tasks: FuturesUnordered::new(),
        job: job.clone(),
        is_encrypted,
    };
    let ending = purlin_core::repolled(std::pin::pin!(driver.run_claim())).await;
    if let Some(difference) = driver.run.flow.0.lock().differences.first() {
        tracing::warn!(workflow = job.id(), difference, "the code differs from the journal");
    }
    match ending {
        Ending::Complete { result } => Ok(result.as_str().to_owned()),
        Ending::Restart { args } if is_encrypted => {
            let sealed = job.work().seal(job.kind(), args.as_str().to_owned());
            let args = sealed.map_err(|error| park(error.to_string()))?.into();
            Err(JobError::finish(Ending::Restart { args }))
        }
        ending => Err(JobError::finish(ending)),
    }
}

impl Driver {
    async fn run_claim(&mut self) -> Ending {
        loop {
            while let Some(Some((index, report))) = self.tasks.next().now_or_never() {
                self.report(index, report);
            }
            let plan = self.plan();
            let must_flush = !self.writes.is_empty() || self.run.flow.0.lock().journal.must_flush();
            if !plan.actions.is_empty() && !must_flush {
                self.start(plan.actions);
                continue;
            }
            self.write(plan.actions);
            match plan.ending {
                // The last result shares a batch with the completion, which is ordered after it.
                Some(ending @ Ending::Complete { .. }) => return ending,
                Some(ending) if self.writes.is_empty() => return ending,
                _ => self.wait(plan.wake_at).await,
            }
        }
    }

    fn plan(&mut self) -> Plan {
        let now = self.now();
        if self.job.cancel_requested() {
            self.run.flow.0.lock().cancel();
        }
        loop {
            self.run.advance();
            let mut execution = self.run.flow.0.lock();
            if !execution.resolve_next(now, &|| self.job.work().random()) {
                execution.is_draining = self.job.is_draining();
                return execution.plan(now);
            }
        }
    }

    async fn wait(&mut self, wake_at: Option<u64>) {
        let is_idle = self.writes.is_empty() && self.tasks.is_empty();
        let delay = wake_at.map(|at| Duration::from_millis(at.saturating_sub(self.now())));
        let timer = tokio::time::sleep(delay.unwrap_or(OUTSIDE_WAIT_MAX));
        tokio::select! {
            biased;
            Some((result, actions)) = self.writes.next() => {
                if let Err(error) = result {
                    self.fail_write(&error);
                }
                self.start(actions);
            }
            Some((index, report)) = self.tasks.next() => self.report(index, report),
            () = poll_fn(|context| self.run.poll_woken(context)) => {}
            () = timer, if is_idle || delay.is_some() => {
                if is_idle {
                    self.run.flow.0.lock().decline(format!(
                        "run waited {OUTSIDE_WAIT_MAX:?} for something outside its flow: move that \
                         code into a step, or use flow.sleep"
                    ));
                }
            }
        }
    }

    /// Continues the store's clock from the claim, so that timers do not depend on this node's.
    fn now(&self) -> u64 {
        let elapsed = self.job.work().clock().now().saturating_since(self.started);
        let claimed_at = self.job.claimed().job.started_at.unwrap_or(0);
        claimed_at.saturating_add(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
    }

    fn report(&self, index: usize, report: Report) {
        self.run.flow.0.lock().report(self.now(), index, report, self.job.work().random());
    }

    /// Submits the journal's changes. `actions` start when these and all earlier ones are durable.
    fn write(&mut self, actions: Actions) {
        let changes = self.run.flow.0.lock().journal.take_changes();
        if changes.is_empty() && actions.is_empty() {
            return;
        }
        let submitted = self.submit(changes);
        let stored = async move {
            for pending in submitted? {
                pending.await?;
            }
            Ok(())
        };
        self.writes.push_back(Box::pin(stored.map(|result| (result, actions))));
    }

    fn submit(&self, changes: Vec<JournalEntry>) -> Result<Vec<Pending>, WorkError> {
        let (work, id, token) = (self.job.work(), self.job.id(), self.job.token());
        let (mut submitted, mut chunk, mut bytes) = (Vec::new(), Vec::new(), 0);
        let count = changes.len();
        for (position, mut entry) in changes.into_iter().enumerate() {
            if self.is_encrypted {
                journal::seal(work, self.job.kind(), &mut entry)?;
            }
            bytes += entry.bytes();
            chunk.push(entry);
            if bytes >= RECORD_BYTES || position + 1 == count {
                let entries = std::mem::take(&mut chunk);
                submitted.push(work.submit(Command::Record { id, token, entries }));
                bytes = 0;
            }
        }
        Ok(submitted)
    }

    fn fail_write(&mut self, error: &WorkError) {
        let ending = self.write_failure.get_or_insert_with(|| match error {
            WorkError::Refused(refusal) if refusal.kind == RefusalKind::Fenced => Ending::Release,
            WorkError::Refused(_) | WorkError::Invalid(_) => {
                Ending::Park { reason: format!("cannot store the journal: {error}") }
            }
            _ => TRY_LATER,
        });
        self.run.flow.0.lock().halt = Some(ending.clone());
    }

    fn start(&mut self, actions: Actions) {
        for (index, action) in actions {
            if let Some(ending) = &self.write_failure {
                self.report(index, Report::Halted(ending.clone()));
                continue;
            }
            let task = perform(self.job.clone(), self.is_encrypted, action);
            self.tasks.push(Box::pin(task.map(move |report| (index, report))));
        }
    }
}

async fn perform(job: Job, is_encrypted: bool, action: Action) -> Report {
    match action {
        Action::Attempt(attempt) => {
            let outcome = step::perform(job, &attempt).await;
            Report::Attempted(attempt, outcome)
        }
        Action::StartChild { entry, args, options } => {
            let label = entry.label();
            match Box::pin(start_child(&job, is_encrypted, entry, args, options)).await {
                Ok(child) => Report::ChildStarted(Ok(child)),
                Err(WorkError::Invalid(error)) => invalid_child(&label, &error),
                Err(WorkError::Refused(refusal)) if refusal.kind == RefusalKind::Invalid => {
                    invalid_child(&label, &refusal.message)
                }
                Err(WorkError::Refused(refusal)) if refusal.kind == RefusalKind::Conflict => {
                    Report::ChildStarted(Err(refusal.message))
                }
                Err(error) => postpone(&job, &error),
            }
        }
        Action::CancelChildren(children) => match Box::pin(cancel_children(&job, children)).await {
            Ok(()) => Report::ChildrenCancelled,
            Err(error) => postpone(&job, &error),
        },
    }
}

/// An invalid child is a fault of the program, so `run` must not receive it as a failure.
fn invalid_child(label: &str, error: &str) -> Report {
    Report::Halted(Ending::Decline { reason: format!("cannot start {label}: {error}") })
}

fn postpone(job: &Job, error: &WorkError) -> Report {
    tracing::warn!(workflow = job.id(), %error, "cannot start or cancel a child; retrying");
    Report::Halted(TRY_LATER)
}

async fn start_child(
    parent: &Job,
    is_encrypted: bool,
    mut entry: Box<JournalEntry>,
    args: Json,
    options: Option<Kind>,
) -> Result<JobId, WorkError> {
    let child = match options {
        Some(kind) => Enqueue::new(parent.work(), &kind, &args),
        None => parent.work().job(&entry.name, &args),
    };
    let (work, job) = child.build().await?;
    if is_encrypted {
        journal::seal(&work, parent.kind(), &mut entry)?;
    }
    let (id, token) = (parent.id(), parent.token());
    match work.submit(Command::StartChild { id, token, entry, job: Box::new(job) }).await? {
        Reply::Enqueued(jobs) if !jobs.is_empty() => Ok(jobs[0].id),
        _ => Err(WorkError::unexpected()),
    }
}

async fn cancel_children(parent: &Job, children: Vec<JobId>) -> Result<(), WorkError> {
    let (work, mut own) = (parent.work(), Vec::new());
    for child in children {
        // A unique child may be an existing job, which others rely on.
        if work.workflow_detail(child.into()).await?.job.parent == Some(parent.id()) {
            own.push(child);
        }
    }
    work.act(engine::Action::Cancel, Selection::Ids(own)).await.map(drop)
}
