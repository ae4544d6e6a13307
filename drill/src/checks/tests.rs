//! Each check must accept a correct run, and catch a forged one.

use std::time::Duration;

use super::*;
use crate::record::{Loss, Ticket};

const AT: Duration = Duration::from_secs(5);
const AROUND: std::ops::Range<Duration> = Duration::from_secs(4)..Duration::from_secs(6);

/// A run with the order 1, and the forgotten customer 2.
struct Run {
    record: Record,
    effects: Vec<Effect>,
    events: Vec<Stored>,
    report: Report,
}

fn event(id: &str, version: u64, is_forgotten: bool) -> Stored {
    Stored { id: id.to_owned(), place: Some(("cart".to_owned(), version)), is_forgotten }
}

fn lock(request: &str, token: u64) -> [Effect; 2] {
    let request = request.to_owned();
    [Effect::LockRequested { request: request.clone() }, Effect::LockGranted { request, token }]
}

fn violations(forge: impl FnOnce(&mut Run)) -> Vec<Violation> {
    let done = |id| BTreeMap::from([(id, Outcome::Done(AT))]);
    let mut run = Run {
        record: Record {
            orders: done(1),
            registered: done(2),
            forgotten: done(2),
            tickets: vec![Ticket { number: 7, issued: AT..AT }],
            read: [1].into(),
            lookups: vec![(1, item_of(1))],
            ..Record::default()
        },
        effects: [&lock("a", 5)[..], &[Effect::Booked { key: "k".to_owned(), order: 1 }]].concat(),
        events: vec![event("order-1", 3, false), event("customer-2", 4, true)],
        report: Report {
            sagas: [(1, "completed".to_owned())].into(),
            reserved: [1].into(),
            counted: 1,
            indexed: [1].into(),
            sales: [(1, 1)].into(),
        },
    };
    forge(&mut run);
    let Run { record, effects, events, report } = &run;
    let found = [of_record(record, effects), of_cluster(record, effects, events, report)].concat();
    found.into_iter().map(|it| it.violation).collect()
}

type Forgery = fn(&mut Run);

#[test]
fn each_forged_run_has_its_violation() {
    let cases: [(Violation, Forgery); 18] = [
        (Violation::LostWrite, |it| _ = it.record.orders.insert(9, Outcome::Done(AT))),
        (Violation::LostWrite, |it| it.record.forgotten.clear()),
        (Violation::RefusedButDone, |it| _ = it.record.orders.insert(1, Outcome::NotDone)),
        (Violation::WrongValue, |it| it.record.tickets.push(Ticket { number: 7, issued: AT..AT })),
        (Violation::WrongValue, |it| it.record.lookups.push((1, item_of(2)))),
        (Violation::EventWithoutJob, |it| it.report.sagas.clear()),
        (Violation::UnfinishedJob, |it| _ = it.report.sagas.insert(1, "parked".to_owned())),
        (Violation::JobWithoutEffect, |it| it.report.indexed.clear()),
        (Violation::EffectWithoutEvent, |it| _ = it.report.indexed.insert(9)),
        (Violation::CountedTwice, |it| it.report.counted = 2),
        (Violation::CountedTwice, |it| {
            it.effects.push(Effect::Booked { key: "l".into(), order: 1 })
        }),
        (Violation::ProjectionSkipped, |it| it.report.sales.clear()),
        (Violation::SinkSkipped, |it| {
            it.effects.insert(0, Effect::Booked { key: "k".into(), order: 9 })
        }),
        (Violation::ReaderSkipped, |it| it.record.read.clear()),
        (Violation::TornStream, |it| it.events.push(event("visit", 6, false))),
        (Violation::FallingToken, |it| it.effects.extend(lock("b", 5))),
        (Violation::Unforgotten, |it| it.events[1].is_forgotten = false),
        (Violation::Outage, |it| it.effects.push(Effect::Superseded { node: "n1".to_owned() })),
    ];
    for (violation, forge) in cases {
        assert_eq!(violations(forge), [violation]);
    }
}

#[test]
fn what_may_happen_is_no_violation() {
    let cases: [Forgery; 5] = [
        |_| (),
        |it| _ = it.record.orders.insert(9, Outcome::Unknown),
        |it| {
            it.record.orders.insert(9, Outcome::Done(AT));
            it.record.restored.push(AROUND);
        },
        |it| it.effects.push(Effect::Booked { key: "k".to_owned(), order: 1 }),
        // A frozen holder reports its old token late.
        |it| {
            let [requested, granted] = lock("b", 4);
            it.effects.insert(0, requested);
            it.effects.push(granted);
        },
    ];
    for forge in cases {
        assert_eq!(violations(forge), []);
    }
}

#[test]
fn a_restore_does_not_excuse_readable_personal_data() {
    let found = violations(|it| {
        it.events[1].is_forgotten = false;
        it.record.restored.push(AROUND);
    });
    assert_eq!(found, [Violation::Unforgotten]);
}

#[test]
fn an_entry_of_a_list_may_be_lost_only_with_the_node_that_alone_had_it() {
    let found = |list, loss: Option<(&'static str, bool)>, views: [&[u64]; 2]| {
        let losses = loss.map(|(node, includes_disk)| Loss { node, period: AROUND, includes_disk });
        let entries = [(1, (Outcome::Done(AT), "n1")), (2, (Outcome::NotDone, "n1"))];
        let lists = [(list, entries.into())].into();
        let record = Record { lists, losses: losses.into_iter().collect(), ..Record::default() };
        let views = views.map(|it| it.iter().copied().collect()).into();
        Vec::from_iter(of_lists(&record, &[(list, views)].into()).iter().map(|it| it.violation))
    };
    let lost = [Violation::LostWrite];
    assert_eq!(found(List::Wishes, None, [&[1], &[1]]), []);
    assert_eq!(found(List::Wishes, None, [&[1], &[]]), lost);
    assert_eq!(found(List::Wishes, None, [&[1], &[1, 2]]), [Violation::RefusedButDone]);
    assert_eq!(found(List::Wishes, Some(("n1", true)), [&[], &[]]), []);
    assert_eq!(found(List::Wishes, Some(("n2", true)), [&[], &[]]), lost);
    assert_eq!(found(List::Wishes, Some(("n1", false)), [&[], &[]]), lost);
    assert_eq!(found(List::Tills, Some(("n1", false)), [&[], &[]]), []);
    assert_eq!(found(List::Invoices, Some(("n1", true)), [&[], &[]]), lost);
}

#[test]
fn the_audit_must_agree_with_the_accounts() {
    let skipped = [Finding { violation: Violation::SinkSkipped, evidence: String::new() }];
    let is_false = |has_hole, found| of_audit(has_hole, found).is_some();
    assert!(is_false(false, &skipped[..]) && is_false(true, &[]));
    assert!(!is_false(true, &skipped[..]) && !is_false(false, &[]));
}
