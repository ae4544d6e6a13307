use super::*;

#[test]
fn a_job_is_retried_after_its_backoff_until_its_last_try() {
    let mut d = Driver::new();
    let error = || Ending::Error { error: "é".repeat(TEXT_BYTES_MAX), retry_in_ms: 500 };
    let id = d.start(NewJob { tries: Some(2), ..mail() });
    assert_eq!(d.finish(id, error()), JobState::Retrying);
    d.advance(499);
    assert!(d.claim("n1").is_empty());
    d.advance(1);
    assert_eq!(d.claim("n1"), [id]);
    assert_eq!(d.finish(id, error()), JobState::Discarded);
    assert!(d.job(id).error.unwrap().len() <= TEXT_BYTES_MAX);
}

#[test]
fn a_snooze_costs_no_try() {
    let mut d = Driver::new();
    let id = d.start(mail());
    d.finish(id, Ending::Snooze { delay_ms: 90_000 });
    assert_eq!(d.job(id).attempt, 0);
    assert_eq!(d.why(id).text, "job 1 is scheduled to start in 1m 30s");
}

#[test]
fn an_oversized_result_discards_the_job() {
    let mut d = Driver::new();
    let id = d.start(mail());
    assert_eq!(
        d.finish(id, Ending::Complete { result: "1".repeat(JSON_BYTES_MAX + 1).into() }),
        JobState::Discarded
    );
}

#[test]
fn a_unique_key_holds_only_in_its_states() {
    let mut d = Driver::new();
    let job = || NewJob {
        unique: Some(UniqueKey { states: vec![JobState::Available], ..key("a") }),
        ..mail()
    };
    assert_eq!(d.enqueued(enqueue(vec![job(), job()])), [1, 1]);
    d.claim("n1");
    assert_eq!(d.add(job()), 2);
}

#[test]
fn a_unique_window_outlasts_retention() {
    let mut d = Driver::new();
    let window = 3 * Retention::default().completed_ms;
    let job =
        || NewJob { unique: Some(UniqueKey { within_ms: Some(window), ..key("a") }), ..mail() };
    let id = d.start(job());
    d.finish(id, complete());
    d.advance(window - 1);
    assert_eq!(d.add(job()), id);
    d.advance(1);
    assert_ne!(d.add(job()), id);
}

#[test]
fn a_duplicate_replaces_a_waiting_job_but_not_a_running_job() {
    let mut d = Driver::new();
    let job = |args| NewJob {
        unique: Some(UniqueKey { replace: true, ..key("a") }),
        ..NewJob::new("mail", args)
    };
    let id = d.add(NewJob { delay_ms: Some(100), ..job("1") });
    assert_eq!(d.start(job("2")), id);
    assert_eq!(d.add(job("3")), id);
    assert_eq!(d.job(id).args.as_str(), "2");
}

#[test]
fn a_retry_cannot_create_a_second_holder_of_a_unique_key() {
    let mut d = Driver::new();
    let job = || NewJob { unique: Some(key("a")), ..mail() };
    let first = d.start(job());
    d.finish(first, discard());
    let second = d.add(job());
    assert!(!d.act(Action::Retry, first));
    d.act(Action::Cancel, second);
    assert!(d.act(Action::Retry, first));
}

#[test]
fn a_request_key_with_another_fingerprint_is_refused() {
    let mut d = Driver::new();
    let request = |key: &str| Command::Enqueue { request: key.into(), jobs: vec![mail()] };
    assert_eq!(d.ok(request("a\n1")), d.ok(request("a\n1")));
    assert_eq!(d.refused(request("a\n2")), RefusalKind::Invalid);
}

#[test]
fn a_failure_cancels_a_long_chain_of_dependents_over_several_commands() {
    let mut d = Driver::new();
    let last = DUE_PER_COMMAND_MAX as u64 + 10;
    d.start(mail());
    for id in 1..last {
        d.engine.apply(d.now, enqueue(vec![NewJob { depends_on: vec![id], ..mail() }]));
    }
    d.finish(1, discard());
    assert_eq!(d.job(last).state, JobState::Waiting);
    while d.duties("n1").tick {
        d.advance(0);
    }
    assert_eq!(d.job(last).state, JobState::Cancelled);
}

#[test]
fn a_batch_runs_the_callbacks_that_match_its_ending() {
    for (ending, expected) in [(complete(), [4, 6]), (discard(), [5, 6])] {
        let mut d = Driver::new();
        let callbacks = [RunIf::Completed, RunIf::Failed, RunIf::Ended]
            .map(|run_if| NewJob { run_if, ..mail() })
            .into();
        d.ok(Command::EnqueueBatch { request: String::new(), jobs: vec![mail(); 2], callbacks });
        assert_eq!(d.claim("n1"), [2, 3]);
        d.finish(2, ending);
        assert_eq!(d.job(1).progress.unwrap().percent, 50);
        assert!(d.claim("n1").is_empty());
        d.finish(3, complete());
        assert_eq!(d.claim("n1"), expected);
    }
}

#[test]
fn cancelling_a_batch_cancels_its_jobs() {
    let mut d = Driver::new();
    d.ok(Command::EnqueueBatch {
        request: String::new(),
        jobs: vec![mail(); 2],
        callbacks: vec![],
    });
    d.act(Action::Cancel, 1);
    assert_eq!(d.engine.status().counts.cancelled, 3);
}

#[test]
fn a_full_store_refuses_the_whole_request() {
    let mut d = Driver::new();
    d.ok(Command::Configure {
        capacity: Some(Capacity { jobs_max: 3, bytes_max: 10_000 }),
        retention: None,
    });
    assert_eq!(d.refused(enqueue(vec![mail(); 4])), RefusalKind::Full);
    assert_eq!(
        d.refused(enqueue(vec![NewJob::new("mail", "1".repeat(10_000))])),
        RefusalKind::Full
    );
    assert_eq!(d.enqueued(enqueue(vec![mail(); 3])), [1, 2, 3]);
}

#[test]
fn the_names_of_removed_jobs_are_reused() {
    let mut d = Driver::new();
    let ids =
        d.enqueued(enqueue((2..TABLE_MAX).map(|n| NewJob::new(n.to_string(), "1")).collect()));
    assert_eq!(d.refused(enqueue(vec![NewJob::new("new", "1")])), RefusalKind::Full);
    d.act(Action::Cancel, ids[0]);
    d.act(Action::Delete, ids[0]);
    let id = d.add(NewJob::new("new", "1"));
    assert_eq!(d.job(id).kind, "new");
    assert!(
        d.engine
            .list_events(Some(0), 1_000)
            .events
            .iter()
            .all(|event| event.kind != "new" || event.id == id)
    );
    assert!(restore(&records(&d.engine)).unwrap() == d.engine);
}

#[test]
fn many_successes_do_not_displace_a_failure() {
    let mut d = Driver::new();
    d.ok(Command::Configure {
        capacity: None,
        retention: Some(Retention { ended_max: 3, ..Retention::default() }),
    });
    for n in 0..10 {
        let id = d.start(mail());
        d.finish(id, if n == 0 { discard() } else { complete() });
    }
    d.advance(0);
    assert_eq!(d.ids(), [1, 9, 10]);
}

#[test]
fn an_expired_job_is_removed_unless_it_awaits_the_archive() {
    for archive in [false, true] {
        let mut d = Driver::new();
        d.ok(Command::Configure {
            capacity: None,
            retention: Some(Retention { archive, completed_ms: 100, ..Retention::default() }),
        });
        let id = d.start(mail());
        d.finish(id, complete());
        let jobs = if archive { vec![d.detail(id)] } else { vec![] };
        assert_eq!(d.duties("n1").timers.wait_ms(d.now), Some(100));
        d.advance(100);
        assert_eq!((d.duties("n1").archive, d.ids().len()), (archive, jobs.len()));
        assert_eq!(d.query(Query::Expired), QueryResult::Details { jobs, next: None });
    }
}

#[test]
fn a_reader_behind_the_event_ring_sees_a_gap() {
    let mut d = Driver::new();
    d.ok(enqueue(vec![mail(); EVENTS_MAX + 5]));
    for (after, gap, first) in [(4, true, 6), (5, false, 6), (9, false, 10)] {
        let page = d.engine.list_events(Some(after), 1);
        assert_eq!((page.gap, page.events[0].number, page.events[0].id), (gap, first, first));
    }
}

fn put_cron(expression: &str, next_at: u64) -> Command {
    let cron = CronSpec {
        name: "digest".into(),
        expression: expression.into(),
        job: mail(),
        ..CronSpec::default()
    };
    Command::PutCron { cron: Box::new(cron), next_at: Some(next_at) }
}

#[test]
fn a_deploy_keeps_the_stored_cron_tick_unless_the_schedule_changes() {
    let mut d = Driver::new();
    for (expression, next_at, stored) in [("@weekly", 5, 5), ("@weekly", 9, 5), ("@daily", 7, 7)] {
        d.ok(put_cron(expression, next_at));
        assert_eq!(d.engine.cron_views()[0].next_at, Some(stored));
    }
}

#[test]
fn a_cron_tick_is_enqueued_once_even_after_a_change_of_schedule() {
    let mut d = Driver::new();
    let tick = START.wall_ms;
    for (expression, expected) in [("@hourly", vec![1]), ("@daily", vec![])] {
        d.ok(put_cron(expression, tick));
        let revision = d.duties("n1").cron[0].revision;
        let fire = Command::FireCron {
            name: "digest".into(),
            revision,
            ticks: vec![tick],
            next_at: Some(tick + 60),
        };
        assert_eq!(d.enqueued(fire.clone()), expected);
        assert!(d.enqueued(fire).is_empty());
        assert!(d.duties("n2").cron.is_empty());
    }
}

#[test]
fn a_cron_tick_waits_while_its_queue_drains() {
    let mut d = Driver::new();
    d.ok(put_cron("@hourly", START.wall_ms));
    d.change(QueueChange::Drain);
    assert!(d.duties("n1").cron.is_empty());
    d.change(QueueChange::Resume);
    assert_eq!(d.duties("n1").cron[0].next_at, Some(START.wall_ms));
}

#[test]
fn an_argument_is_found_by_its_path_and_its_exact_text() {
    let args = r#"{"order": 7, "to": {"name": "A\u0064a"}, "a.b": 1.10, "items": [true]}"#;
    let job = JobView { args: args.into(), ..JobView::default() };
    for (path, value) in [("order", "7"), ("to.name", "Ada"), ("a.b", "1.10"), ("items.0", "true")]
    {
        assert!(job.has_argument(path, value), "{path}");
    }
    for (path, value) in [("order", "70"), ("name", "Ada"), ("a.b", "1.1"), ("order.x", "7")] {
        assert!(!job.has_argument(path, value), "{path}");
    }
}

#[test]
fn json_text_is_embedded_on_one_line() {
    let written = |text: &str| serde_json::to_string(&Json::from(text)).unwrap();
    assert_eq!(written("{\"a\":\r\n1}"), "{\"a\":\t\t1}");
    assert_eq!(written("{broken"), "\"{broken\"");
    assert_eq!(serde_json::from_str::<NewJob>(r#"{"kind":"mail","args":{}}"#).unwrap(), mail());
}

#[test]
fn the_limit_on_ended_jobs_does_not_shorten_a_unique_window() {
    let mut d = Driver::new();
    d.ok(Command::Configure {
        capacity: None,
        retention: Some(Retention { ended_max: 1, ..Retention::default() }),
    });
    for name in ["a", "b", "c"] {
        let id = d.start(NewJob {
            unique: Some(UniqueKey { within_ms: Some(100), ..key(name) }),
            ..mail()
        });
        d.finish(id, complete());
    }
    d.advance(99);
    assert_eq!(d.ids(), [1, 2, 3]);
    d.advance(1);
    assert_eq!(d.ids(), [3]);
}

#[test]
fn a_batch_does_not_take_over_an_existing_unique_job() {
    let mut d = Driver::new();
    let job = || NewJob { unique: Some(key("a")), ..mail() };
    d.add(job());
    d.ok(Command::EnqueueBatch {
        request: String::new(),
        jobs: vec![job()],
        callbacks: vec![job()],
    });
    d.act(Action::Cancel, 2);
    assert_eq!((d.job(1).state, d.job(3).state), (JobState::Available, JobState::Waiting));
}
