use super::*;

fn heartbeat(settled: u64, held: Vec<u64>) -> Command {
    Command::Heartbeat { runner: runner("n1"), settled, held }
}

#[test]
fn a_stale_token_can_neither_write_nor_free_a_slot() {
    let mut d = Driver::new();
    d.change(QueueChange::GlobalLimit(Some(1)));
    let id = d.start(order());
    let token = d.job(id).token;
    d.add(mail());
    d.advance(LEASE_MS);
    assert_eq!(d.claim("n2"), [id]);
    for write in [
        Command::Finish { id, token, ending: complete() },
        Command::Progress { id, token, percent: 1, note: String::new() },
        Command::Record { id, token, entries: vec![JournalEntry::default()] },
        Command::StartChild { id, token, entry: Box::default(), job: Box::new(mail()) },
    ] {
        assert_eq!(d.refused(write), RefusalKind::Fenced);
    }
    assert!(d.claim("n2").is_empty());
}

#[test]
fn a_heartbeat_renews_only_a_live_lease() {
    let mut d = Driver::new();
    d.start(mail());
    for _ in 0..3 {
        d.advance(LEASE_MS - 1);
        assert_eq!(
            d.ok(heartbeat(1, vec![1, 7])),
            Reply::Renewed { cancel: vec![], lost: vec![7] }
        );
    }
    d.now.log_ms += LEASE_MS;
    assert_eq!(d.refused(heartbeat(1, vec![1])), RefusalKind::UnknownRunner);
}

#[test]
fn a_jump_of_the_wall_clock_expires_no_lease() {
    let mut d = Driver::new();
    let id = d.start(mail());
    d.now.wall_ms += 1_000 * LEASE_MS;
    assert_eq!(d.finish(id, complete()), JobState::Completed);
}

#[test]
fn a_heartbeat_releases_only_the_jobs_of_settled_claims() {
    let mut d = Driver::new();
    let (lost, in_flight) = (d.start(mail()), d.start(mail()));
    d.ok(heartbeat(1, vec![]));
    assert_eq!((d.job(lost).state, d.job(lost).attempt), (JobState::Available, 0));
    assert_eq!(d.job(in_flight).state, JobState::Running);
}

#[test]
fn an_idle_runner_has_no_duty_and_no_timer() {
    let mut d = Driver::new();
    d.add(NewJob::new("unknown", "1"));
    d.advance(100 * LEASE_MS);
    assert!(!QueryResult::Duties(d.duties("n1")).is_news());
}

#[test]
fn a_new_incarnation_waits_for_the_lease_of_the_old() {
    let mut d = Driver::new();
    let id = d.start(mail());
    d.ok(Command::Register(RunnerSpec {
        id: RunnerId { incarnation: 2, ..runner("n1") },
        ..spec("n1", 1)
    }));
    assert_eq!(d.job(id).state, JobState::Running);
}

#[test]
fn a_job_that_loses_every_lease_is_parked() {
    let mut d = Driver::new();
    let id = d.add(NewJob { tries: Some(1), ..mail() });
    for _ in 0..LOST_LEASES_MAX {
        d.ok(Command::Register(spec("n1", 1)));
        assert_eq!(d.claim("n1"), [id]);
        d.advance(LEASE_MS);
        d.advance(d.why(id).wait_ms.unwrap_or(0));
    }
    assert_eq!(d.job(id).state, JobState::Parked);
}

#[test]
fn jobs_that_keep_losing_a_lease_together_are_separated() {
    let mut d = Driver::new();
    d.ok(enqueue(vec![mail(); 2]));
    for _ in 0..4 {
        d.ok(Command::Register(spec("n1", 1)));
        assert_eq!(d.claim("n1"), [1, 2]);
        d.advance(LEASE_MS);
    }
    assert!(d.job(1).run_at.abs_diff(d.job(2).run_at) > 100);
}

#[test]
fn a_cancelled_job_keeps_its_slot_until_its_runner_stops_it() {
    let mut d = Driver::new();
    let id = d.start(mail());
    d.act(Action::Cancel, id);
    assert_eq!(d.duties("n1").cancel, [d.job(id).token]);
    assert_eq!(d.job(id).state, JobState::Running);
    assert_eq!(d.finish(id, Ending::Release), JobState::Cancelled);
}

#[test]
fn the_invariant_check_reports_stuck_jobs_and_miscounted_slots() {
    let mut d = Driver::new();
    d.start(mail());
    d.ok(enqueue(vec![
        mail(),
        NewJob { delay_ms: Some(5), ..mail() },
        NewJob { depends_on: vec![1], ..mail() },
    ]));
    let report = |damage: fn(&mut Engine)| {
        let mut engine = d.engine.clone();
        damage(&mut engine);
        engine.check_invariants().remove(0)
    };
    assert_eq!(report(|e| e.runners.clear()), "job 1 is running without a live lease");
    assert_eq!(report(|e| e.tenants.offers.clear()), "job 2 is available without a place in line");
    assert_eq!(report(|e| e.index.timers.clear()), "job 3 is scheduled without a timer");
    assert_eq!(report(|e| e.waiters.clear()), "job 4 is waiting without a dependency to wake it");
    assert!(report(|e| e.queues[0].running = 0).contains("used slots"));
}
