use super::*;

fn of(tenant: &str) -> NewJob {
    NewJob { tenant: Some(tenant.into()), ..mail() }
}

#[test]
fn jobs_start_by_priority_and_then_by_age() {
    let mut d = Driver::new();
    d.ok(enqueue(
        [5, 0, 9, 0].map(|priority| NewJob { priority: Some(priority), ..mail() }).into(),
    ));
    assert_eq!(d.claim("n1"), [2, 4, 1, 3]);
}

#[test]
fn each_queue_limit_holds_and_is_named_by_why() {
    let rate = Some(StartRate { count: 2, per_ms: 1_000 });
    for (change, started, blocker) in [
        (QueueChange::Pause, 0, Blocker::Paused),
        (QueueChange::LocalLimit(Some(3)), 6, Blocker::LocalLimit),
        (QueueChange::GlobalLimit(Some(3)), 3, Blocker::GlobalLimit),
        (QueueChange::Rate(rate), 2, Blocker::QueueRate),
        (QueueChange::TenantLimit(Some(1)), 2, Blocker::TenantLimit),
        (QueueChange::TenantRate(rate), 4, Blocker::TenantRate),
    ] {
        let mut d = Driver::new();
        d.ok(enqueue([vec![of("a"); 5], vec![of("b"); 5]].concat()));
        d.change(change);
        assert_eq!(d.claim("n1").len() + d.claim("n2").len(), started, "{blocker:?}");
        assert_eq!(d.why(10).blocked_by, Some(blocker));
    }
}

#[test]
fn the_rate_of_a_kind_blocks_only_that_kind_and_key() {
    let (mut d, mut spec) = (Driver::new(), spec("n1", 1));
    spec.kinds[0].rate = Some(StartRate { count: 1, per_ms: 1_000 });
    d.ok(Command::Register(spec));
    d.ok(enqueue(vec![
        of("a"),
        of("a"),
        of("a"),
        of("b"),
        NewJob { kind: "order".into(), ..of("a") },
    ]));
    assert_eq!(d.claim("n1"), [1, 4, 5]);
    d.advance(400);
    assert_eq!(
        d.why(3).text,
        "job 3 waits because kind \"mail\" is at its rate limit of 1 per 1s for key \"a\"; \
         the next start is in 600ms; it is number 2 in line"
    );
    d.advance(d.duties("n2").timers.wait_ms(d.now).unwrap());
    assert_eq!(d.claim("n2"), [2]);
}

#[test]
fn a_rate_is_reached_but_never_exceeded_in_any_period() {
    let mut d = Driver::new();
    d.change(QueueChange::TenantRate(Some(StartRate { count: 5, per_ms: 640 })));
    let mut starts = Vec::new();
    d.add(of("a"));
    while d.now.log_ms < 6_400 {
        for id in d.claim("n1") {
            starts.push(d.now.log_ms);
            d.finish(id, complete());
            d.add(of("a"));
        }
        d.advance(7);
    }
    assert!(starts.windows(6).all(|six| six[5] - six[0] >= 640), "{starts:?}");
    assert_eq!(starts.len(), 50);
}

#[test]
fn tenants_share_a_queue_by_weight() {
    let mut d = Driver::new();
    d.change(QueueChange::Weight(TenantWeight { tenant: "b".into(), weight: 4 }));
    d.ok(enqueue([vec![of("a"); 50], vec![of("b"); 50]].concat()));
    assert_eq!(d.claim("n1").iter().filter(|id| **id > 50).count(), 8);
}

#[test]
fn a_stream_of_new_tenants_does_not_starve_an_old_tenant() {
    let mut d = Driver::new();
    d.change(QueueChange::GlobalLimit(Some(1)));
    d.ok(enqueue(vec![of("old"); 3]));
    for n in 0..10 {
        d.add(of(&n.to_string()));
        let id = d.claim("n1")[0];
        d.finish(id, complete());
    }
    assert_eq!(d.job(3).state, JobState::Completed);
}

#[test]
fn a_claim_considers_one_offer_for_each_class_of_blocked_jobs() {
    let mut d = Driver::new();
    d.ok(Command::ChangeQueue { queue: "paused".into(), changes: vec![QueueChange::Pause] });
    d.change(QueueChange::TenantLimit(Some(1)));
    d.start(of("busy"));
    for job in
        [of("busy"), NewJob::new("unknown", "1"), NewJob { queue: Some("paused".into()), ..mail() }]
    {
        d.ok(enqueue(vec![job; 300]));
    }
    assert_eq!(d.engine.tenants.offers.values().flatten().count(), 2);
    d.start(mail());
}

#[test]
fn a_draining_queue_runs_its_jobs_and_refuses_new_jobs() {
    let mut d = Driver::new();
    let id = d.add(mail());
    d.change(QueueChange::Drain);
    assert_eq!(d.refused(enqueue(vec![mail()])), RefusalKind::Conflict);
    assert_eq!(d.claim("n1"), [id]);
    d.change(QueueChange::Resume);
    d.add(mail());
}

#[test]
fn a_bulk_action_continues_at_its_cursor() {
    let mut d = Driver::new();
    d.ok(enqueue(vec![mail(); PAGE_MAX + 5]));
    let cancel = |cursor| Command::Act {
        request: "key".into(),
        action: Action::Cancel,
        jobs: Selection::Filter { filter: Box::default(), cursor },
    };
    assert_eq!(d.ok(cancel(None)), Reply::Changed { count: PAGE_MAX as u64, next: Some(6) });
    assert_eq!(d.ok(cancel(Some(6))), Reply::Changed { count: 5, next: None });
}

#[test]
fn the_place_in_line_is_the_order_of_starts_across_tenants() {
    let mut d = Driver::new();
    d.change(QueueChange::LocalLimit(Some(100)));
    d.change(QueueChange::Weight(TenantWeight { tenant: "b".into(), weight: 3 }));
    d.ok(enqueue([vec![of("a"); 5], vec![of("b"); 7], vec![of("c"), of("d")]].concat()));
    d.add(NewJob { priority: Some(1), ..of("e") });
    let mut predicted = d.ids();
    predicted.sort_by_key(|id| d.why(*id).position);
    assert!(predicted.iter().zip(1..).all(|(id, place)| d.why(*id).position == Some(place)));
    assert_eq!(d.claim("n1"), predicted);
}
