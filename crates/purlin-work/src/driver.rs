//! The I/O shell of the batcher and the runner: one task for each node.

use std::{
    collections::BTreeMap,
    future::{Future, pending},
    mem,
    ops::Range,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use purlin_core::{Instant, Rng};
use purlin_work_engine::{Command, Reply};
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use crate::{
    Job, Work, WorkError,
    backoff::millis,
    batcher::Batcher,
    runner::{Input, Output, Runner, earliest},
    store::StoreError,
    task::Task,
};

/// The longest delay of a batch by a [`Hold`].
const HOLD_MAX: Duration = Duration::from_millis(1);
/// Timers stop while the machine is suspended, so the clock is read at least this often.
const SLEEP_MAX: Duration = Duration::from_millis(250);
/// How often the output of running jobs is stored.
const LOG_INTERVAL: Duration = Duration::from_secs(2);
const MESSAGES_MAX: usize = 4096;

pub(crate) enum Message {
    Command(Command, Caller),
    Input(Input),
}

/// Delays the next batch until each task that the previous batch woke has run once. Otherwise the
/// first task would get a flush of its own, and all others would wait for two flushes.
pub(crate) type Hold = Option<Arc<oneshot::Sender<()>>>;
pub(crate) type Delivery = (Result<Reply, WorkError>, Hold);
type Caller = oneshot::Sender<Delivery>;

/// A completed call of the store.
struct Executed {
    sent_at: Instant,
    commands: Vec<Command>,
    replies: Result<Vec<Reply>, StoreError>,
}

pub(crate) struct Driver {
    work: Work,
    inbox: mpsc::UnboundedReceiver<Message>,
    runner: Runner,
    batcher: Batcher<Caller>,
    outputs: Vec<Output>,
    /// By the token with which each started.
    tasks: BTreeMap<u64, Task>,
    /// When the output of running jobs is next queued.
    logs_at: Instant,
    /// Whether no batch was stored since that output was last queued. An outage then adds no more.
    awaits_logs: bool,
    batch: Option<BoxFuture<'static, Executed>>,
    /// The commands of `batch` that came from the batcher.
    batched: Range<usize>,
    /// Bounded, because each heartbeat is abandoned after one lease.
    heartbeats: FuturesUnordered<BoxFuture<'static, Option<Executed>>>,
    held: Option<BoxFuture<'static, ()>>,
}

impl Driver {
    pub(crate) fn new(work: Work, inbox: mpsc::UnboundedReceiver<Message>, rng: Rng) -> Self {
        Self {
            runner: Runner::new(work.inner.runner.clone(), work.store().name() != "embedded", rng),
            batcher: Batcher::new(work.inner.request_timeout),
            work,
            inbox,
            outputs: Vec::new(),
            tasks: BTreeMap::new(),
            logs_at: Instant::ZERO,
            awaits_logs: false,
            batch: None,
            batched: 0..0,
            heartbeats: FuturesUnordered::new(),
            held: None,
        }
    }

    pub(crate) async fn run(mut self) {
        let (mut timer, mut timer_at) = (pin!(sleep(Duration::ZERO)), None);
        loop {
            let now = self.advance();
            // Only an earlier deadline replaces the timer, because waking early is harmless.
            if let Some(at) = earliest(self.runner.wake_at(now), self.batcher.wake_at())
                && timer_at.is_none_or(|set| at < set)
            {
                let longest =
                    if self.tasks.is_empty() { self.work.inner.request_timeout } else { SLEEP_MAX };
                let delay = at.saturating_since(now).min(longest);
                timer_at = Some(now + delay);
                timer.set(sleep(delay));
            }
            tokio::select! {
                biased;
                Some(executed) = self.heartbeats.next() => self.heartbeat_ended(executed),
                executed = completed(&mut self.batch) => self.batch_ended(executed),
                () = completed(&mut self.held) => {}
                () = &mut timer, if timer_at.is_some() => timer_at = None,
                // The end of a hold wakes this task once for all messages.
                Some(message) = self.inbox.recv(), if self.held.is_none() => self.receive(self.now(), message),
            }
        }
    }

    /// Handles the waiting messages and the timers, and sends the next batch.
    fn advance(&mut self) -> Instant {
        let now = self.now();
        for _ in 0..MESSAGES_MAX {
            let Ok(message) = self.inbox.try_recv() else { break };
            self.receive(now, message);
        }
        self.step(now, Input::TimerFired, &None);
        self.queue_logs(now);
        self.batcher.expire(now).into_iter().for_each(reject);
        self.publish_status();
        if self.batch.is_none() && self.held.is_none() && self.batcher.may_send() {
            let mut commands = Vec::from_iter(self.runner.registration(now));
            let first = commands.len();
            self.batcher.take(&mut commands);
            self.batched = first..commands.len();
            commands.extend(self.runner.claim_after(&commands));
            if !commands.is_empty() {
                self.batch = Some(Box::pin(self.execute(now, commands)));
            }
        }
        now
    }

    /// Needs no timer of its own, because the driver wakes every [`SLEEP_MAX`] while jobs run.
    fn queue_logs(&mut self, now: Instant) {
        if now < self.logs_at || self.awaits_logs {
            return;
        }
        self.logs_at = now + LOG_INTERVAL;
        for command in self.tasks.values().filter_map(|task| task.job.take_log()) {
            self.batcher.push(now, command, None);
            self.awaits_logs = true;
        }
    }

    fn receive(&mut self, now: Instant, message: Message) {
        match message {
            Message::Command(command, caller) => {
                self.batcher.push(now, command, Some(caller)).into_iter().for_each(reject);
            }
            Message::Input(input) => {
                let ended =
                    if let Input::HandlerEnded { token, .. } = input { Some(token) } else { None };
                self.step(now, input, &None);
                if let Some(token) = ended {
                    self.tasks.remove(&token);
                }
            }
        }
    }

    fn execute(
        &self,
        sent_at: Instant,
        commands: Vec<Command>,
    ) -> impl Future<Output = Executed> + use<> {
        let store = Arc::clone(self.work.store());
        async move { Executed { sent_at, replies: store.execute(&commands).await, commands } }
    }

    fn heartbeat_ended(&mut self, executed: Option<Executed>) {
        match executed.as_ref().map(|it| &it.replies) {
            Some(Ok(_)) => self.work.write_succeeded(),
            Some(Err(error)) => self.work.write_failed(error),
            None => self.work.write_failed(&"it does not reply"),
        }
        let Some(Executed { sent_at, commands, replies: Ok(replies) }) = executed else { return };
        for (command, reply) in commands.into_iter().zip(replies) {
            self.step(self.now(), Input::Replied { sent_at, command, reply }, &None);
        }
    }

    fn batch_ended(&mut self, Executed { sent_at, mut commands, replies }: Executed) {
        let now = self.now();
        let outcome = replies.as_ref().map_or_else(|error| error.outcome().as_str(), |_| "done");
        metrics::counter!("purlin_work_batches_total", "outcome" => outcome).increment(1);
        let replies = match replies {
            Ok(replies) => {
                self.work.write_succeeded();
                replies
            }
            Err(error) => {
                self.work.write_failed(&error);
                tracing::debug!(%error, "the job store did not acknowledge a batch");
                let commands = commands.drain(self.batched.clone()).collect();
                return self.batcher.failed(now, commands, error, self.work.random());
            }
        };
        metrics::counter!("purlin_work_commands_total").increment(commands.len() as u64);
        self.awaits_logs = false;
        let (hold, released) = oneshot::channel();
        let hold = Some(Arc::new(hold));
        let mut callers = self.batcher.stored().into_iter();
        let (mut deliveries, tasks_before) = (Vec::new(), self.tasks.len());
        for (index, (command, reply)) in commands.into_iter().zip(replies).enumerate() {
            match self.batched.contains(&index).then(|| callers.next().flatten()).flatten() {
                Some(caller) => deliveries.push((caller, reply)),
                None => self.step(now, Input::Replied { sent_at, command, reply }, &hold),
            }
        }
        // A caller may read the status as soon as it has its reply.
        self.publish_status();
        if deliveries.len() + self.tasks.len() - tasks_before > 1 {
            self.held = Some(Box::pin(async move { drop(timeout(HOLD_MAX, released).await) }));
        }
        for (caller, reply) in deliveries {
            let reply = reply.into_result().map_err(Into::into);
            if let Err(error) = &reply {
                self.work.note_refusal(error);
            }
            caller.send((reply, hold.clone())).ok();
        }
    }

    fn step(&mut self, now: Instant, input: Input, hold: &Hold) {
        let (mut outputs, before) = (mem::take(&mut self.outputs), self.runner.must_stop_at());
        self.runner.step(now, input, &mut outputs);
        let must_stop_at = self.runner.must_stop_at();
        if must_stop_at != before {
            self.work
                .inner
                .must_stop_at_ms
                .store(millis(must_stop_at.since_start()), Ordering::Release);
        }
        for output in outputs.drain(..) {
            self.perform(now, output, hold);
        }
        self.outputs = outputs;
    }

    fn perform(&mut self, now: Instant, output: Output, hold: &Hold) {
        let with_task =
            |token, action: fn(&Task)| self.tasks.get(&token).into_iter().for_each(action);
        match output {
            Output::Start(claimed) => {
                let job = Job::new(self.work.clone(), *claimed);
                self.tasks.insert(job.token(), Task::spawn(now, job, hold.clone()));
            }
            Output::NotifyCancelled(token) => with_task(token, Task::notify_cancelled),
            Output::Interrupt(token) => with_task(token, Task::interrupt),
            Output::Abort(token) => with_task(token, Task::abort),
            Output::Reclaimed { handler, token } => {
                self.tasks.get(&handler).into_iter().for_each(|task| task.job.set_token(token));
            }
            Output::Queue(command) => {
                if let Command::Finish { token, ending, .. } = &command
                    && let Some(task) = task_with(&self.tasks, *token)
                {
                    task.report(now, ending);
                    if let Some(log) = task.job.take_log() {
                        self.batcher.push(now, log, None);
                    }
                }
                self.batcher.push(now, command, None);
            }
            Output::Heartbeat(command) => {
                let lease = Duration::from_millis(self.work.inner.runner.lease_ms);
                let sent = timeout(lease, self.execute(now, vec![command]));
                self.heartbeats.push(Box::pin(async move { sent.await.ok() }));
            }
            Output::LeaseLost { jobs } => {
                metrics::counter!("purlin_work_leases_lost_total").increment(1);
                tracing::warn!(
                    jobs,
                    "the job lease was not renewed in time, so this node stops the jobs that need it"
                );
            }
            Output::Stuck { id, kind } => {
                metrics::counter!("purlin_work_stuck_total", "kind" => kind.name().to_owned())
                    .increment(1);
                tracing::error!(
                    job = id,
                    kind = kind.name(),
                    "a handler blocks its thread, so this node claims no job of its kind until it \
                     returns: move blocking code to a thread of its own"
                );
            }
        }
    }

    fn publish_status(&self) {
        let status = self.runner.status();
        if *self.work.inner.status.borrow() != status {
            self.work.inner.status.send_replace(status);
        }
    }

    fn now(&self) -> Instant {
        self.work.clock().continuous()
    }
}

/// Finds the task whose latest claim has `token`.
fn task_with(tasks: &BTreeMap<u64, Task>, token: u64) -> Option<&Task> {
    tasks.get(&token).or_else(|| tasks.values().find(|task| task.job.token() == token))
}

fn reject((caller, error): (Caller, WorkError)) {
    caller.send((Err(error), None)).ok();
}

/// Awaits the future in `slot` and clears the slot. Never completes if the slot is empty.
async fn completed<T>(slot: &mut Option<BoxFuture<'static, T>>) -> T {
    let Some(future) = slot else { return pending().await };
    let output = future.await;
    *slot = None;
    output
}
