//! The vocabulary of the cases. Every method panics on an unexpected result.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use purlin_work_engine::{
    Action, Command, Duties, Ending, JobDetail, JobFilter, JobId, JobView, KindSpec, NewJob, Query,
    QueryResult, RefusalKind, Reply, RunnerId, RunnerSpec, Selection, Timers,
};

use crate::store::{Store, StoreError, StoreFuture};

/// A time that never passes during a case.
pub(super) const HOUR_MS: u64 = 3_600_000;

/// One handle and its runner. The name of the case is the kind and the queue of its jobs.
pub(super) struct Client {
    pub(super) store: Arc<dyn Store>,
    pub(super) case: &'static str,
    pub(super) runner: RunnerId,
}

impl Client {
    pub(super) fn pair(case: &'static str, stores: &[Arc<dyn Store>; 2]) -> [Self; 2] {
        [0, 1].map(|n| {
            let runner = RunnerId { node: format!("n{n}"), incarnation: 1, session: next_number() };
            Self { store: Arc::clone(&stores[n]), case, runner }
        })
    }

    pub(super) async fn batch(&self, commands: &[Command]) -> Vec<Reply> {
        let replies = retry(|| self.store.execute(commands)).await;
        assert_eq!(replies.len(), commands.len(), "each command has one reply");
        replies
    }

    pub(super) async fn send(&self, command: Command) -> Reply {
        self.batch(&[command]).await.remove(0)
    }

    pub(super) async fn refusal(&self, command: Command) -> RefusalKind {
        self.send(command).await.into_result().expect_err("the command is refused").kind
    }

    pub(super) async fn query(&self, query: Query) -> QueryResult {
        retry(|| self.store.query(&query)).await
    }

    pub(super) async fn poll(&self, query: Query, within_ms: u64) -> QueryResult {
        retry(|| self.store.poll(&query, Duration::from_millis(within_ms))).await
    }

    pub(super) fn new_job(&self) -> NewJob {
        NewJob { queue: Some(self.case.to_owned()), ..NewJob::new(self.case, r#"{"é":"\u0000"}"#) }
    }

    pub(super) async fn add(&self, job: NewJob) -> JobId {
        ids(&self.send(enqueue(vec![job])).await)[0]
    }

    pub(super) async fn add_many(&self, count: usize) -> Vec<JobId> {
        ids(&self.send(enqueue(vec![self.new_job(); count])).await)
    }

    pub(super) fn spec(&self) -> RunnerSpec {
        RunnerSpec {
            id: self.runner.clone(),
            lease_ms: HOUR_MS,
            kinds: vec![KindSpec { name: self.case.to_owned(), ..KindSpec::default() }],
            queues: vec![(self.case.to_owned(), 100)],
            ..RunnerSpec::default()
        }
    }

    pub(super) async fn claim_as(&self, spec: RunnerSpec, max: u32) -> Vec<JobDetail> {
        let claim = Command::Claim { runner: self.runner.clone(), number: next_number(), max };
        match self.batch(&[Command::Register(spec), claim]).await.remove(1) {
            Reply::Claimed(jobs) => jobs,
            other => panic!("expected a claim: {other:?}"),
        }
    }

    pub(super) async fn claim(&self, max: u32) -> Vec<JobView> {
        self.claim_as(self.spec(), max).await.into_iter().map(|detail| detail.job).collect()
    }

    /// Enqueues a job and claims it.
    pub(super) async fn start(&self) -> JobView {
        self.add_many(1).await;
        self.claim(1).await.pop().expect("the job is claimed")
    }

    pub(super) fn heartbeat(&self, job: &JobView) -> Command {
        Command::Heartbeat { runner: self.runner.clone(), settled: 0, held: vec![job.token] }
    }

    pub(super) async fn job(&self, id: JobId) -> JobView {
        match self.query(Query::Job(id.into())).await {
            QueryResult::Job(detail) => detail.job,
            other => panic!("expected job {id}: {other:?}"),
        }
    }

    pub(super) fn filter(&self) -> JobFilter {
        JobFilter { queue: Some(self.case.to_owned()), ..JobFilter::default() }
    }

    /// Reads all pages of the matching jobs.
    pub(super) async fn list(&self, filter: JobFilter) -> Vec<JobDetail> {
        let (mut all, mut cursor) = (Vec::new(), None);
        loop {
            let page = Query::Details { filter: filter.clone(), cursor, limit: 50 };
            let QueryResult::Details { jobs, next } = self.query(page).await else {
                panic!("no page")
            };
            all.extend(jobs);
            cursor = next;
            if cursor.is_none() {
                return all;
            }
        }
    }

    /// Applies `action` to the jobs of this case, and returns how many changed.
    pub(super) async fn act(&self, action: Action) -> u64 {
        let jobs = Selection::Filter { filter: Box::new(self.filter()), cursor: None };
        match self.send(Command::Act { request: request_key(), action, jobs }).await {
            Reply::Changed { count, .. } => count,
            other => panic!("expected a count: {other:?}"),
        }
    }

    pub(super) async fn duties(&self) -> Duties {
        let (cancelling, timers) = (Vec::new(), Timers::default());
        match self.query(Query::Duties { runner: None, cancelling, timers, archives: false }).await
        {
            QueryResult::Duties(duties) => duties,
            other => panic!("expected duties: {other:?}"),
        }
    }

    /// Ends a case, so that its lease does not affect the next.
    pub(super) async fn leave(&self) {
        self.send(Command::Leave { runner: self.runner.clone() }).await;
        assert_eq!(self.query(Query::Violations).await, QueryResult::Violations(Vec::new()));
    }
}

pub(super) fn enqueue(jobs: Vec<NewJob>) -> Command {
    Command::Enqueue { request: request_key(), jobs }
}

pub(super) fn finish(job: &JobView, ending: Ending) -> Command {
    Command::Finish { id: job.id, token: job.token, ending }
}

pub(super) fn complete(job: &JobView, result: &str) -> Command {
    finish(job, Ending::Complete { result: result.into() })
}

pub(super) fn ids(reply: &Reply) -> Vec<JobId> {
    let Reply::Enqueued(jobs) = reply else { panic!("expected enqueued jobs: {reply:?}") };
    jobs.iter().map(|job| job.id).collect()
}

pub(super) fn request_key() -> String {
    next_number().to_string()
}

pub(super) async fn pause() {
    tokio::time::sleep(Duration::from_millis(20)).await;
}

fn next_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Repeats a request after temporary errors, such as an election on a busy machine.
async fn retry<'a, T>(request: impl Fn() -> StoreFuture<'a, T>) -> T {
    for _ in 0..100 {
        match request().await {
            Ok(value) => return value,
            Err(StoreError::Unavailable(_) | StoreError::Unknown(_)) => {}
            Err(error) => panic!("{error}"),
        }
        pause().await;
    }
    request().await.expect("the store answers")
}
