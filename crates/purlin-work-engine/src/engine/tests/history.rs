//! Moves of ended jobs to a history.

use super::*;

fn keyed(name: &str) -> NewJob {
    NewJob { unique: Some(key(name)), ..mail() }
}

impl Driver {
    /// Runs `job` to its end, and returns its record.
    fn surplus_of(&mut self, job: NewJob) -> JobRecord {
        let id = self.start(job);
        self.finish(id, complete());
        let QueryResult::Records { mut jobs, .. } = self.query(Query::Surplus { keep: 0 }) else {
            panic!("wrong answer")
        };
        jobs.pop().unwrap()
    }

    fn move_out(&mut self, record: &JobRecord) -> bool {
        let jobs = vec![(record.detail.job.id, record.fingerprint)];
        self.ok(Command::Move { jobs }) == Reply::Changed { count: 1, next: None }
    }

    fn moves(&self) -> u64 {
        let QueryResult::Moves { count, .. } = self.query(Query::Moves { cron: Vec::new() }) else {
            panic!("wrong answer")
        };
        count
    }

    fn checked(&mut self, moves: u64, job: NewJob) -> Result<Reply, Refusal> {
        self.ok(Command::Check { moves });
        self.apply(enqueue(vec![job]))
    }
}

#[test]
fn a_job_that_changed_after_it_was_read_does_not_move() {
    let mut driver = Driver::new();
    let record = driver.surplus_of(mail());
    assert!(driver.act(Action::Retry, 1) && driver.claim("n1") == [1]);
    driver.finish(1, complete());
    assert!(!driver.move_out(&record));
}

#[test]
fn a_command_is_refused_if_its_job_moved_after_the_search() {
    let mut driver = Driver::new();
    let first = driver.surplus_of(keyed("a"));
    assert!(driver.move_out(&first));
    let (before, second) = (driver.moves(), driver.surplus_of(keyed("b")));
    assert!(driver.move_out(&second));
    driver.engine = restore(&records(&driver.engine)).unwrap();

    let dependent = NewJob { depends_on: vec![2], ..mail() };
    for (moves, job) in [(before, keyed("b")), (before, dependent), (0, keyed("c"))] {
        assert_eq!(driver.checked(moves, job), Err(Refusal::stale_check()));
    }
    driver.checked(before, keyed("c")).unwrap();
    driver.ok(Command::LoadBackup { page: second.page.unwrap() });
    let duplicate = Enqueued { id: 2, duplicate: true, replaced: false };
    assert_eq!(driver.checked(driver.moves(), keyed("b")), Ok(Reply::Enqueued(vec![duplicate])));
}

#[test]
fn the_page_of_a_record_answers_like_the_engine() {
    let mut driver = Driver::new();
    let page = driver.surplus_of(keyed("a")).page.unwrap();
    for query in [Query::Job(1.into()), Query::Why(1)] {
        assert_eq!(Engine::from_page(&page).unwrap().query(START, &query), driver.query(query));
    }
}
