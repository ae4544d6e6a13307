//! The handlers and clients that every node runs.

use purlin::{
    Node,
    work::{
        Backoff, Cron, Job, JobError, Kind, Missed, Work, WorkError, Worker,
        engine::{Command, Ending, Query, QueryResult, QueueChange},
        workflow::{Flow, FlowError, Step, StepOptions, Workflow},
    },
};
use purlin_core::{Outcome, Rng};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::history::{Effect, EnqueueOutcome, Run, SharedHistory};
use crate::{ms, secs};

// Each kind has a queue of the same name.
pub(super) const PLAIN: &str = "plain";
pub(super) const LIMITED: &str = "limited";
pub(super) const RATED: &str = "rated";
pub(super) const TICK: &str = "tick";
pub(super) const ORDER: &str = "order";

/// The most `PLAIN` jobs that run on one node.
pub(super) const LOCAL_LIMIT: u32 = 2;
/// The most `LIMITED` jobs that run in the cluster.
pub(super) const GLOBAL_LIMIT: u32 = 3;
/// The most `LIMITED` jobs that run for one tenant.
pub(super) const TENANT_LIMIT: u32 = 2;
/// The most `RATED` jobs that start in `RATE_PERIOD_MS`.
pub(super) const RATE: u32 = 2;
pub(super) const RATE_PERIOD_MS: u64 = 300;
pub(super) const TICK_EVERY_MS: u64 = 2_000;
/// The steps of the saga, each with its compensation.
pub(super) const STEPS: [(&str, &str); 3] =
    [("create", "delete"), ("reserve", "release"), ("charge", "refund")];

/// Enough tries that injected errors never use them up.
const TRIES: u32 = 50;
/// How often a handler records that it is still running.
const PULSE_MS: u64 = 25;

/// The arguments of every kind.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Arguments {
    /// Unset for cron ticks and children.
    pub(super) request: Option<usize>,
    pub(super) tenant: usize,
    /// The index of the step that the service declines. No step fails if it is out of range.
    pub(super) declined_step: usize,
}

#[derive(Clone)]
pub(super) struct Application {
    work: Work,
    host: String,
    history: SharedHistory,
}

impl Application {
    pub(super) fn new(node: &Node, history: &SharedHistory) -> Self {
        let host = node.id().name.to_string();
        Self { work: node.jobs().clone(), host, history: history.clone() }
    }

    /// Registers the handlers, then checks the engine's invariants until the node stops.
    pub(super) async fn serve(self) {
        while self.register().await.is_err() {
            sleep(ms(200)).await;
        }
        self.history.lock().cron_from.get_or_insert_with(|| self.work.clock().wall().as_millis());
        loop {
            // Unlike a query, a poll reads this node's replica, also during a partition.
            let answer = self.work.poll(Query::Violations, secs(1)).await;
            if let Ok(QueryResult::Violations(found)) = answer
                && !found.is_empty()
            {
                self.history.lock().violations = found;
            }
            sleep(ms(300)).await;
        }
    }

    async fn register(&self) -> Result<(), WorkError> {
        let changes = vec![
            QueueChange::GlobalLimit(Some(GLOBAL_LIMIT)),
            QueueChange::TenantLimit(Some(TENANT_LIMIT)),
        ];
        self.work.execute(Command::ChangeQueue { queue: LIMITED.to_owned(), changes }).await?;
        let kind = |name| Kind::new(name).queue(name).tries(TRIES).backoff(Backoff::fixed(ms(50)));
        let rated = kind(RATED).rate(RATE, ms(RATE_PERIOD_MS));
        let cron = Cron::new(TICK, "*/2 * * * * *", TICK).missed(Missed::All);
        let mut worker = Worker::new().at_once(PLAIN, LOCAL_LIMIT).cron(cron);
        for kind in [kind(PLAIN), kind(LIMITED).per("tenant"), rated, kind(TICK)] {
            let this = self.clone();
            worker = worker.job(kind, move |job, arguments| this.clone().perform(job, arguments));
        }
        self.work.register(worker).await?;
        self.work.serve_workflow(self.saga()).await.map(drop)
    }

    /// Enqueues a job. May then cancel it if it is a saga, or wait for its result.
    pub(super) async fn request(self, kind: &str, arguments: Arguments, mut rng: Rng) {
        let mut job = self.work.job(kind, &arguments);
        if rng.chance(0.2) {
            job = job.after(rng.jitter(secs(1)));
        }
        let enqueued = job.enqueue().await;
        let request = arguments.request.expect("a client's job has a request number");
        self.history.lock().requests[request] = match &enqueued {
            Ok(job) => EnqueueOutcome::Done(job.id()),
            Err(error) if error.outcome() == Outcome::NotDone => EnqueueOutcome::NotDone,
            Err(_) => EnqueueOutcome::Unknown,
        };
        let Ok(job) = enqueued else { return };
        if kind == ORDER && rng.chance(0.3) {
            sleep(rng.jitter(ms(800))).await;
            self.history.lock().cancellations.push(job.id());
            drop(job.cancel().await);
        } else if kind == PLAIN
            && let Ok(result) = job.wait(secs(60)).await
        {
            self.history.lock().results.push((job.id(), result.as_u64().unwrap_or_default()));
        }
    }

    fn now_ms(&self) -> u128 {
        self.work.clock().now().since_start().as_millis()
    }

    async fn perform(self, job: Job, arguments: Arguments) -> Result<u64, JobError> {
        self.send_stale_result(&job);
        let now = self.now_ms();
        let index = self.history.lock().runs.len();
        self.history.lock().runs.push(Run {
            job: job.id(),
            token: job.token(),
            kind: job.kind().to_owned(),
            host: self.host.clone(),
            tenant: arguments.tenant,
            active: now..now,
            succeeded: false,
        });
        let mut rng = Rng::from_seed(self.work.random());
        // A few jobs outlast the lease, so they need heartbeats.
        for _ in 0..if rng.chance(0.04) { 55 } else { rng.below(10) } {
            sleep(ms(PULSE_MS)).await;
            self.history.lock().runs[index].active.end = self.now_ms();
        }
        match rng.below(20) {
            0 | 1 => Err("injected error".into()),
            2 => Err(JobError::snooze(ms(100))),
            _ => {
                self.history.lock().runs[index].succeeded = true;
                Ok(job.token())
            }
        }
    }

    /// Sends a result for the job's previous claim, as if the network had delayed it until now.
    fn send_stale_result(&self, job: &Job) {
        let mut history = self.history.lock();
        let tokens = history.runs_of(job.id()).map(|run| run.token);
        if let Some(token) = tokens.filter(|token| *token < job.token()).max() {
            history.stale_results += 1;
            let ending = Ending::Complete { result: token.to_string().into() };
            drop(self.work.submit(Command::Finish { id: job.id(), token, ending }));
        }
    }

    fn saga(&self) -> Workflow {
        let options = |name| StepOptions::new(name).tries(TRIES).backoff(Backoff::fixed(ms(50)));
        let mut saga = Workflow::new(ORDER, order).queue(ORDER);
        for (name, undo) in STEPS {
            let handler = |name| {
                let this = self.clone();
                move |step, is_declined| this.clone().call_service(step, name, is_declined)
            };
            saga = saga.step(options(name).undo(undo), handler(name));
            saga = saga.undo(options(undo), handler(undo));
        }
        saga
    }

    /// Calls a service that checks fencing tokens, and sometimes fails before or after its effect.
    /// A step's result is the `is_declined` of its compensation.
    async fn call_service(
        self,
        step: Step,
        name: &'static str,
        is_declined: bool,
    ) -> Result<bool, JobError> {
        let mut rng = Rng::from_seed(self.work.random());
        sleep(rng.jitter(ms(40))).await;
        if is_declined {
            return Err(JobError::discard("declined"));
        }
        let (saga, token) = (step.job().id(), step.job().token());
        let is_newer = |effect: &Effect| effect.saga == saga && effect.token > token;
        if self.history.lock().effects.iter().any(is_newer) || rng.chance(0.08) {
            return Err("the service refused the request".into());
        }
        let idempotency_key = step.key().to_owned();
        self.history.lock().effects.push(Effect { saga, token, name, idempotency_key });
        sleep(rng.jitter(ms(80))).await;
        if rng.chance(0.08) { Err(step.unknown("the reply was lost")) } else { Ok(false) }
    }
}

/// Runs the steps. Depending on the tenant, the saga sleeps or waits for a child between them.
async fn order(flow: Flow, arguments: Arguments) -> Result<(), FlowError> {
    for (index, (name, _)) in STEPS.into_iter().enumerate() {
        flow.step::<bool>(name, &(index == arguments.declined_step)).await?;
        match (index, arguments.tenant) {
            (0, 0) => flow.sleep(ms(300)).await?,
            (1, 1) => drop(flow.child::<u64>(PLAIN, &Arguments::default()).await?),
            _ => {}
        }
    }
    Ok(())
}
