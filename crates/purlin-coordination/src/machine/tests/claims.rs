//! Locks, semaphores, elections, sequences, barriers.

use super::*;

fn claim(name: &str, mode: Mode, by: By, wait: bool) -> Command {
    let kind = match mode {
        Mode::Permits { .. } => Kind::Semaphore,
        Mode::Exclusive | Mode::Shared => Kind::Lock,
    };
    let resource = Resource::new(kind, name);
    Command::Claim { resource, mode, by, wait, value: Bytes::new() }
}

fn of(lease: u64) -> By {
    By::Lease { lease }
}

fn token(reply: &Reply) -> u64 {
    match reply {
        Reply::Granted { token, .. } => *token,
        other => panic!("{other:?}"),
    }
}

fn release(name: &str, lease: u64) -> Command {
    Command::Release { resource: Resource::new(Kind::Lock, name), lease }
}

fn holders(group: &Group, name: &str) -> Vec<u64> {
    let resource = Resource::new(Kind::Lock, name);
    let held = group.machine().held(&resource);
    held.map(|held| held.granted.iter().map(|claim| claim.lease).collect()).unwrap_or_default()
}

#[test]
fn an_exclusive_lock_has_one_holder_and_goes_to_the_next_in_line() {
    let mut group = Group::default();
    let [one, two, three] = [(); 3].map(|()| grant(&mut group, 1_000));
    let lock = |lease| claim("l", Mode::Exclusive, of(lease), true);
    let first = token(&group.run(&lock(one)));
    assert!(matches!(group.run(&lock(two)), Reply::Waits { ahead: 0, .. }));
    assert!(matches!(group.run(&lock(three)), Reply::Waits { ahead: 1, .. }));
    // Repeating a claim keeps its queue position.
    assert!(matches!(group.run(&lock(three)), Reply::Waits { ahead: 1, .. }));
    assert_eq!(token(&group.run(&lock(one))), first);
    assert_eq!(group.run(&release("l", one)), Reply::Noted);
    assert_eq!(group.run(&release("l", one)), Reply::NotHeld);
    assert_eq!(holders(&group, "l"), [two]);
    let second = token(&group.run(&lock(two)));
    assert!(second > first);
    // A waiter that withdraws is not granted the lock.
    assert_eq!(group.run(&release("l", three)), Reply::Noted);
    assert_eq!(group.run(&release("l", two)), Reply::Noted);
    assert!(holders(&group, "l").is_empty());
    assert_eq!(group.machine().usage().resources, 0);
}

#[test]
fn who_does_not_want_to_wait_is_told_who_has_it() {
    let mut group = Group::default();
    let by = |owner: &str, again| By::New { ttl_ms: 5_000, owner: owner.to_owned(), again };
    let first = group.run(&claim("l", Mode::Exclusive, by("n1", true), false));
    let Reply::Granted { token, lease, ttl_ms: 5_000 } = first else { panic!("{first:?}") };
    group.pass(1_000);
    let taken = Reply::Taken { owner: "n1".to_owned(), token, ttl_ms: 4_000 };
    assert_eq!(group.run(&claim("l", Mode::Exclusive, by("n2", true), false)), taken);
    assert_eq!(group.machine().usage().leases, 1, "what was refused left no lease behind");
    // The same owner gets the same grant, renewed.
    let again = group.run(&claim("l", Mode::Exclusive, by("n1", true), false));
    assert_eq!(again, Reply::Granted { token, lease, ttl_ms: 5_000 });
    // With `again` false, the same owner name makes a separate claim.
    let other = group.run(&claim("l", Mode::Exclusive, by("n1", false), true));
    assert!(matches!(other, Reply::Waits { .. }), "{other:?}");
}

#[test]
fn a_lease_made_for_a_claim_ends_with_its_release() {
    let mut group = Group::default();
    let by = By::New { ttl_ms: 5_000, owner: String::new(), again: false };
    let Reply::Granted { lease, .. } = group.run(&claim("l", Mode::Exclusive, by, true)) else {
        panic!()
    };
    assert_eq!(group.run(&release("l", lease)), Reply::Noted);
    assert_eq!(group.machine().usage().leases, 0);
}

#[test]
fn a_claim_is_renewed_with_its_token_as_long_as_there_is_one() {
    let mut group = Group::default();
    let by = By::New { ttl_ms: 1_000, owner: String::new(), again: false };
    let Reply::Granted { lease, token, .. } = group.run(&claim("l", Mode::Exclusive, by, true))
    else {
        panic!()
    };
    let other = grant(&mut group, 1_000);
    let renew =
        |lease| Command::Renew { lease, ttl_ms: None, of: Some(Resource::new(Kind::Lock, "l")) };
    group.pass(900);
    let granted = Reply::Granted { token, lease, ttl_ms: 1_000 };
    assert_eq!(group.run(&renew(lease)), granted);
    assert_eq!(group.run(&renew(other)), Reply::NotHeld);
    group.run(&claim("l", Mode::Exclusive, of(other), true));
    // The rejected renewal above did not extend the lease.
    group.pass(100);
    assert_eq!(group.run(&renew(other)), Reply::NoLease { lease: other });
    assert_eq!(group.run(&renew(lease)), granted);
    group.pass(1_000);
    assert_eq!(group.run(&renew(lease)), Reply::NoLease { lease });
}

#[test]
fn a_silent_holder_loses_its_lock_to_the_next_when_its_lease_is_over_and_not_before() {
    let mut group = Group::default();
    let (one, two) = (grant(&mut group, 1_000), grant(&mut group, 10_000));
    group.run(&claim("l", Mode::Exclusive, of(one), true));
    group.run(&claim("l", Mode::Exclusive, of(two), true));
    group.pass(999);
    assert_eq!(holders(&group, "l"), [one]);
    let mut group = group.copy();
    group.pass(1);
    assert_eq!(holders(&group, "l"), [two]);
    let gone = claim("l", Mode::Exclusive, of(one), true);
    assert_eq!(group.run(&gone), Reply::NoLease { lease: one });
}

#[test]
fn readers_share_a_lock_and_do_not_overtake_a_writer_that_waits() {
    let mut group = Group::default();
    let [r1, r2, w, r3, r4] = [(); 5].map(|()| grant(&mut group, 60_000));
    let read = |lease| claim("l", Mode::Shared, of(lease), true);
    token(&group.run(&read(r1)));
    token(&group.run(&read(r2)));
    let write = claim("l", Mode::Exclusive, of(w), true);
    assert!(matches!(group.run(&write), Reply::Waits { .. }));
    assert!(matches!(group.run(&read(r3)), Reply::Waits { .. }));
    assert!(matches!(group.run(&read(r4)), Reply::Waits { .. }));
    group.run(&release("l", r1));
    assert_eq!(holders(&group, "l"), [r2]);
    group.run(&release("l", r2));
    assert_eq!(holders(&group, "l"), [w]);
    group.run(&Command::Revoke { lease: w });
    assert_eq!(holders(&group, "l"), [r3, r4]);
    let refused = group.run(&claim("l", Mode::Exclusive, of(r3), true));
    assert!(matches!(refused, Reply::Refused(Refused::Malformed { .. })), "{refused:?}");
}

#[test]
fn a_fencing_token_grows_although_the_lock_was_gone_meanwhile() {
    let mut group = Group::default();
    let mut last = 0;
    for round in 0..20 {
        let lease = grant(&mut group, 1_000);
        let granted = token(&group.run(&claim("l", Mode::Exclusive, of(lease), true)));
        assert!(granted > last, "{granted} after {last}");
        last = granted;
        if round % 2 == 0 {
            group.pass(1_000);
        } else {
            group.run(&Command::Revoke { lease });
        }
        assert!(group.machine().held(&Resource::new(Kind::Lock, "l")).is_none());
        group = group.copy();
    }
}

#[test]
fn a_semaphore_gives_no_more_permits_than_it_has_in_the_order_they_were_asked_for() {
    let mut group = Group::default();
    let [a, b, c, d] = [(); 4].map(|()| grant(&mut group, 60_000));
    let take = |lease, take| claim("s", Mode::Permits { take, of: 4 }, of(lease), true);
    token(&group.run(&take(a, 3)));
    assert!(matches!(group.run(&take(b, 2)), Reply::Waits { .. }));
    // One permit is free, but a later claim must not overtake the queue.
    assert!(matches!(group.run(&take(c, 1)), Reply::Waits { .. }));
    group.run(&Command::Revoke { lease: a });
    token(&group.run(&take(b, 2)));
    token(&group.run(&take(c, 1)));
    let other = claim("s", Mode::Permits { take: 1, of: 5 }, of(d), true);
    let Reply::Refused(refused) = group.run(&other) else { panic!() };
    assert_eq!(
        refusals::for_display(refused).to_string(),
        "total permits \"5\" must match the semaphore, which has 4"
    );
    let much = claim("s", Mode::Permits { take: 5, of: 4 }, of(d), true);
    let Reply::Refused(refused) = group.run(&much) else { panic!() };
    assert_eq!(refused.to_string(), "permits of 5 exceeds limit 4");
}

#[test]
fn an_office_goes_to_the_next_candidate_when_its_holder_resigns_or_is_silent() {
    let mut group = Group::default();
    let office = Resource::new(Kind::Election, "chief");
    let [one, two] = [(); 2].map(|()| grant(&mut group, 1_000));
    let stand = |lease, value: &'static str| Command::Claim {
        resource: Resource::new(Kind::Election, "chief"),
        mode: Mode::Exclusive,
        by: of(lease),
        wait: true,
        value: Bytes::from_static(value.as_bytes()),
    };
    let leader = |group: &Group| {
        let held = group.machine().held(&Resource::new(Kind::Election, "chief"));
        held.map(|held| String::from_utf8(held.granted[0].value.to_vec()).unwrap())
    };
    let first = token(&group.run(&stand(one, "one")));
    group.run(&stand(two, "two"));
    assert_eq!(leader(&group).as_deref(), Some("one"));
    let say = |token, value: &'static str| Command::Proclaim {
        resource: Resource::new(Kind::Election, "chief"),
        token,
        value: Bytes::from_static(value.as_bytes()),
    };
    assert_eq!(group.run(&say(first, "still one")), Reply::Noted);
    assert_eq!(leader(&group).as_deref(), Some("still one"));
    let resign = Command::Release { resource: office, lease: one };
    assert_eq!(group.run(&resign), Reply::Noted);
    assert_eq!(leader(&group).as_deref(), Some("two"));
    assert_eq!(group.run(&say(first, "me")), Reply::NotHeld);
    assert_eq!(group.run(&say(0, "me")), Reply::NotHeld);
    group.pass(1_000);
    assert_eq!(leader(&group), None);
}

#[test]
fn names_of_different_kinds_do_not_meet() {
    let mut group = Group::default();
    let lease = grant(&mut group, 1_000);
    for (kind, mode) in [
        (Kind::Lock, Mode::Exclusive),
        (Kind::Election, Mode::Exclusive),
        (Kind::Semaphore, Mode::Permits { take: 1, of: 1 }),
    ] {
        let resource = Resource::new(kind, "x");
        let claim =
            Command::Claim { resource, mode, by: of(lease), wait: false, value: Bytes::new() };
        token(&group.run(&claim));
        let names: Vec<&str> = group.machine().all_held(kind, None).map(|(name, _)| name).collect();
        assert_eq!(names, ["x"]);
        assert_eq!(group.machine().all_held(kind, Some("x")).count(), 0);
    }
}

#[test]
fn numbers_of_a_sequence_never_come_twice() {
    let mut group = Group::default();
    let next = |count| Command::Next { sequence: "ids".to_owned(), count };
    assert_eq!(group.run(&next(1)), Reply::Numbers { first: 1, last: 1 });
    assert_eq!(group.run(&next(10)), Reply::Numbers { first: 2, last: 11 });
    let mut group = group.copy();
    assert_eq!(group.run(&next(1)), Reply::Numbers { first: 12, last: 12 });
    assert!(matches!(group.run(&next(0)), Reply::Refused(_)));
    let mut sequences = Sequences::default();
    sequences.insert("full".to_owned(), u64::MAX - 1);
    assert_eq!(sequences.take("full", 1), Ok((u64::MAX, u64::MAX)));
    let error = sequences.take("full", 1).unwrap_err().to_string();
    assert_eq!(error, "sequence \"full\" has no more numbers");
}

#[test]
fn a_barrier_opens_when_all_have_arrived_at_once_and_stays_open_for_them() {
    let mut group = Group::default();
    let [a, b, c, d] = [(); 4].map(|()| grant(&mut group, 1_000));
    let arrive = |lease| Command::Arrive { barrier: "b".to_owned(), parties: 3, lease };
    let at = |reply: &Reply| match reply {
        Reply::Arrived { round, is_open, arrived } => (*round, *is_open, *arrived),
        other => panic!("{other:?}"),
    };
    let (round, ..) = at(&group.run(&arrive(a)));
    assert_eq!(at(&group.run(&arrive(a))), (round, false, 1));
    assert_eq!(at(&group.run(&arrive(b))), (round, false, 2));
    // One party leaves before the round opens. The others keep waiting.
    group.run(&Command::Leave { barrier: "b".to_owned(), lease: a });
    assert_eq!(at(&group.run(&arrive(c))), (round, false, 2));
    assert_eq!(at(&group.run(&arrive(d))), (round, true, 3));
    assert!(group.machine().round("b", round).unwrap().is_open);
    // A later arrival starts a new round.
    let (next, is_open, arrived) = at(&group.run(&arrive(a)));
    assert!(next > round && !is_open && arrived == 1);
    let other = Command::Arrive { barrier: "b".to_owned(), parties: 2, lease: 0 };
    assert_eq!(group.run(&other), Reply::NoLease { lease: 0 });
    let mut group = group.copy();
    assert!(group.machine().round("b", round).unwrap().is_open);
    group.pass(1_000);
    assert!(group.machine().round("b", round).is_none());
    assert!(group.machine().round("b", next).is_none());
}

#[test]
fn a_flood_of_leases_ends_in_pieces_and_all_of_it_ends() {
    let mut group = Group::default();
    for _ in 0..limits::ENDED_MAX + 10 {
        group.put(&Hosted::<Coordination>::request(
            &Command::Grant { ttl_ms: 100, owner: String::new() },
            None,
        ));
    }
    group.time += 100;
    group.put(&Request::Tick);
    assert_eq!(group.machine().usage().leases, 10);
    assert_eq!(group.hosted.status().due, Some(LogTime::from_millis(101)));
    group.pass(1);
    assert_eq!(group.machine().usage().leases, 0);
}
