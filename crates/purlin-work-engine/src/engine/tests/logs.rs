//! The output of tries.

use super::*;

fn log(d: &Driver, id: JobId, text: &str) -> Command {
    let log = TryLog { token: d.job(id).token, text: text.into(), ..TryLog::default() };
    Command::Log { id, log: Box::new(log) }
}

fn texts(d: &Driver, id: JobId) -> Vec<String> {
    let QueryResult::Logs(logs) = d.query(Query::Logs(id)) else { panic!("wrong answer") };
    logs.into_iter().map(|log| log.text).collect()
}

#[test]
fn a_job_keeps_the_last_output_of_its_latest_tries() {
    let mut d = Driver::new();
    let id = d.add(mail());
    for attempt in 1..=12 {
        d.claim("n1");
        d.ok(log(&d, id, "replaced"));
        d.ok(log(&d, id, &attempt.to_string()));
        d.finish(id, Ending::Error { error: "busy".into(), retry_in_ms: 0 });
    }
    assert_eq!(texts(&d, id), Vec::from_iter((3..=12).map(|attempt| attempt.to_string())));
}

#[test]
fn logs_survive_a_snapshot_and_a_backup() {
    let (mut d, mut restored) = (Driver::new(), Driver::new());
    let id = d.start(mail());
    d.ok(log(&d, id, "sent"));
    assert!(restore(&records(&d.engine)).unwrap() == d.engine);
    for page in backup(&d.engine) {
        restored.ok(page);
    }
    assert_eq!(texts(&restored, id), ["sent"]);
}

#[test]
fn logs_at_their_bound_displace_the_oldest_and_change_nothing_else() {
    let (mut d, mut version_1) = (Driver::new(), Driver::new());
    let capacity = Some(Capacity { jobs_max: 100, bytes_max: 8 * 40_000 });
    for d in [&mut d, &mut version_1] {
        d.ok(Command::Configure { capacity, retention: None });
        d.ok(enqueue(vec![mail(); 3]));
        d.claim("n1");
    }
    for id in 1..=3 {
        assert_eq!(d.ok(log(&d, id, &"x".repeat(LOG_BYTES_MAX))), version_1.ok(Command::Tick));
    }
    assert_eq!([1, 2, 3].map(|id| texts(&d, id).len()), [0, 1, 1]);
    assert_eq!(d.query(Query::Status), version_1.query(Query::Status));
    d.engine.jobs.values_mut().for_each(|job| job.run_mut().logs = None);
    assert_eq!(records(&d.engine), records(&version_1.engine));
}
