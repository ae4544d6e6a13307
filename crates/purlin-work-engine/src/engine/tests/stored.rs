//! The stored formats, and the size of the state.

use minicbor::bytes::ByteVec;

use super::*;

/// A log of behaviour version 1, and the snapshot and backup after it. Never rewrite this file.
const FORMAT_1: &[u8] = include_bytes!("format-1.cbor");

type Fixture = (Vec<(Now, Command)>, ByteVec, Vec<Command>);

#[test]
fn the_stored_log_replays_to_the_stored_snapshot() {
    let (log, snapshot, _): Fixture = minicbor::decode(FORMAT_1).unwrap();
    let mut engine = Engine::default();
    for (now, command) in log {
        engine.apply(now, command);
    }
    assert!(JobState::ALL.iter().all(|state| engine.status().counts.get(*state) > 0));
    assert!(restore(&[snapshot.into()]).unwrap() == engine, "stored logs now replay differently");
}

#[test]
fn the_stored_backup_loads() {
    let (_, snapshot, pages): Fixture = minicbor::decode(FORMAT_1).unwrap();
    let mut d = Driver::new();
    for page in pages {
        d.ok(page);
    }
    assert!(restore(&[snapshot.into()]).unwrap().jobs.into_keys().eq(d.ids()));
}

#[test]
fn a_backup_does_not_overwrite_another_job() {
    let (mut source, mut target) = (Driver::new(), Driver::new());
    source.add(mail());
    target.add(order());
    assert_eq!(target.refused(backup(&source.engine).remove(1)), RefusalKind::Conflict);
}

#[test]
fn a_snapshot_without_one_of_its_records_is_refused() {
    let mut d = Driver::new();
    d.ok(enqueue(vec![NewJob::new("mail", "1".repeat(JSON_BYTES_MAX)); 3]));
    let records = records(&d.engine);
    assert!(records.len() > 2 && restore(&records).is_ok());
    for at in 0..records.len() {
        assert!(restore(&[&records[..at], &records[at + 1..]].concat()).is_err());
    }
}

#[test]
fn a_snapshot_of_a_newer_format_is_refused() {
    assert_eq!(restore(&[vec![2]]), Err(RestoreError::Format(2)));
}

#[test]
fn a_plain_scheduled_job_takes_one_small_record() {
    let mut d = Driver::new();
    let id = d.add(NewJob { delay_ms: Some(5), tries: Some(3), timeout_ms: Some(9), ..mail() });
    let job = d.engine.job(id).unwrap();
    assert!(job.keys.is_none() && job.run.is_none() && job.links.is_none() && job.flow.is_none());
    assert!(size_of_val(job) <= 88);
}

#[test]
fn a_request_that_is_repeated_after_a_restore_gets_its_first_reply() {
    let (mut source, mut target) = (Driver::new(), Driver::new());
    let request = |key: &str| Command::Enqueue { request: key.to_owned(), jobs: vec![mail()] };
    // These old entries fill a page.
    (0..600).for_each(|hash| source.engine.requests.insert(hash, vec![0; 1_000].into()));
    let first = source.enqueued(request("a"));
    let (mut commands, mut cursor) = (backup(&source.engine), Some(Query::REQUESTS));
    while let Some(QueryResult::Backup { page, next }) =
        cursor.map(|_| source.engine.backup(cursor))
    {
        commands.extend(Command::load_requests(&page));
        cursor = next;
    }
    assert_eq!(commands.iter().filter(|it| it.since() == 3).count(), 2);
    [commands.clone(), commands].concat().into_iter().for_each(|it| drop(target.ok(it)));
    assert_eq!(target.engine.requests, source.engine.requests);
    assert_eq!(target.enqueued(request("a")), first);
    assert_ne!(target.enqueued(request("b")), first);
}
