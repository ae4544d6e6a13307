//! A driver that checks the invariants after every command, and the tests that use it.

mod adoption;
mod generator;
mod history;
mod jobs;
mod leases;
mod logs;
mod properties;
mod queues;
mod stored;
mod workflows;

use crate::{limits::*, *};

const LEASE_MS: u64 = 10_000;
const START: Now = Now { wall_ms: 1_800_000_000_000, log_ms: 0 };

struct Driver {
    engine: Engine,
    now: Now,
    claims: u64,
}

impl Driver {
    /// Starts with the runners `n1` and `n2`, which know the job `mail` and the workflow `order`.
    fn new() -> Self {
        let mut driver = Self { engine: Engine::default(), now: START, claims: 0 };
        driver.ok(Command::Register(spec("n1", 1)));
        driver.ok(Command::Register(spec("n2", 1)));
        driver
    }

    #[track_caller]
    fn apply(&mut self, command: Command) -> Result<Reply, Refusal> {
        let reply = self.engine.apply(self.now, command);
        assert_eq!(self.engine.check_invariants(), [""; 0]);
        reply.into_result()
    }

    #[track_caller]
    fn ok(&mut self, command: Command) -> Reply {
        self.apply(command).unwrap()
    }

    #[track_caller]
    fn refused(&mut self, command: Command) -> RefusalKind {
        self.apply(command).unwrap_err().kind
    }

    #[track_caller]
    fn enqueued(&mut self, command: Command) -> Vec<JobId> {
        let Reply::Enqueued(jobs) = self.ok(command) else { panic!("wrong reply") };
        jobs.iter().map(|job| job.id).collect()
    }

    fn add(&mut self, job: NewJob) -> JobId {
        self.enqueued(enqueue(vec![job]))[0]
    }

    fn advance(&mut self, ms: u64) {
        self.now = Now { wall_ms: self.now.wall_ms + ms, log_ms: self.now.log_ms + ms };
        self.ok(Command::Tick);
    }

    fn claim(&mut self, node: &str) -> Vec<JobId> {
        self.claims += 1;
        let claim = Command::Claim { runner: runner(node), number: self.claims, max: u32::MAX };
        let Reply::Claimed(jobs) = self.ok(claim) else { panic!("wrong reply") };
        jobs.iter().map(|claimed| claimed.job.id).collect()
    }

    /// Enqueues a job and lets `n1` claim it.
    fn start(&mut self, job: NewJob) -> JobId {
        let id = self.add(job);
        assert_eq!(self.claim("n1"), [id]);
        id
    }

    #[track_caller]
    fn finish(&mut self, id: JobId, ending: Ending) -> JobState {
        self.ok(Command::Finish { id, token: self.job(id).token, ending });
        self.job(id).state
    }

    fn record(&mut self, id: JobId, entries: Vec<JournalEntry>) -> Result<Reply, Refusal> {
        self.apply(Command::Record { id, token: self.job(id).token, entries })
    }

    fn act(&mut self, action: Action, id: JobId) -> bool {
        let command =
            Command::Act { request: String::new(), action, jobs: Selection::Ids(vec![id]) };
        self.ok(command) == Reply::Changed { count: 1, next: None }
    }

    fn change(&mut self, change: QueueChange) {
        self.ok(Command::ChangeQueue { queue: DEFAULT_QUEUE.into(), changes: vec![change] });
    }

    fn query(&self, query: Query) -> QueryResult {
        self.engine.query(self.now, &query)
    }

    fn detail(&self, id: JobId) -> JobDetail {
        self.engine.detail(self.engine.job(id).unwrap())
    }

    fn job(&self, id: JobId) -> JobView {
        self.detail(id).job
    }

    fn ids(&self) -> Vec<JobId> {
        self.engine.jobs.keys().copied().collect()
    }

    fn why(&self, id: JobId) -> Why {
        self.engine.why(self.now, self.engine.job(id).unwrap())
    }

    fn duties(&self, node: &str) -> Duties {
        self.engine.duties(self.now, Some(&runner(node)), &[], Timers::default(), true)
    }
}

fn runner(node: &str) -> RunnerId {
    RunnerId { node: node.into(), incarnation: 1, session: 1 }
}

fn spec(node: &str, version: u64) -> RunnerSpec {
    let kind = |name: &str| KindSpec {
        name: name.into(),
        version,
        workflow: name == "order",
        ..KindSpec::default()
    };
    RunnerSpec {
        id: runner(node),
        lease_ms: LEASE_MS,
        kinds: vec![kind("mail"), kind("order")],
        ..RunnerSpec::default()
    }
}

fn mail() -> NewJob {
    NewJob::new("mail", "{}")
}

fn order() -> NewJob {
    NewJob::new("order", "{}")
}

fn key(key: &str) -> UniqueKey {
    UniqueKey { key: key.into(), ..UniqueKey::default() }
}

fn enqueue(jobs: Vec<NewJob>) -> Command {
    Command::Enqueue { request: String::new(), jobs }
}

fn complete() -> Ending {
    Ending::Complete { result: "42".into() }
}

fn discard() -> Ending {
    Ending::Discard { error: "bounced".into() }
}

fn records(engine: &Engine) -> Vec<Vec<u8>> {
    let mut records = Vec::new();
    let mut write = |record: &[u8]| {
        records.push(record.to_vec());
        Ok(())
    };
    engine.snapshot(&mut write).unwrap();
    records
}

fn restore(records: &[Vec<u8>]) -> Result<Engine, RestoreError> {
    let mut restore = Restore::default();
    records.iter().try_for_each(|record| restore.push(record))?;
    restore.finish()
}

fn backup(engine: &Engine) -> Vec<Command> {
    let (mut pages, mut cursor) = (Vec::new(), None);
    while pages.is_empty() || cursor.is_some() {
        let QueryResult::Backup { page, next } = engine.backup(cursor) else {
            panic!("wrong answer")
        };
        pages.push(Command::LoadBackup { page });
        cursor = next;
    }
    pages
}
