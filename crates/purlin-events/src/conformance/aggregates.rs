//! Cases for aggregates, decisions and upcasters.

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{Case, Checked, cases, note, read_all};
use crate::{DecisionError, EventError, NewEvent, Query, Scope, testing::verify_stored};

pub(super) fn all(scope: &Scope) -> Vec<Case<'_>> {
    cases![scope:
        a_refused_command_stores_nothing,
        a_cached_state_equals_a_replay,
        a_snapshot_of_other_code_is_ignored,
        a_snapshot_with_other_fields_is_ignored,
        an_event_that_would_not_decode_is_refused,
        a_command_decides_again_after_another_writer,
        a_command_with_a_key_runs_once,
        the_keys_of_two_streams_do_not_collide,
        a_snapshot_replaces_the_events_before_it,
        a_truncation_leaves_an_aggregate_what_it_needs,
        an_unknown_type_stops_an_aggregate,
        racing_decisions_keep_a_rule_across_streams,
        an_upcaster_converts_an_earlier_version,
    ]
}

#[purlin_macros::event(crate = crate)]
#[derive(Debug, Serialize, Deserialize)]
struct Stocked {
    count: u32,
}

#[purlin_macros::event(crate = crate)]
#[derive(Debug, Serialize, Deserialize)]
struct Picked {}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Shelf {
    count: u32,
}

#[purlin_macros::aggregate(snapshot = "4 events", crate = crate)]
impl Shelf {
    #[command]
    fn stock(&self, count: u32) -> Result<Stocked, String> {
        self.count.checked_add(count).map(|_| Stocked { count }).ok_or_else(|| "full".to_owned())
    }

    #[command]
    fn pick(&self, count: u32) -> Result<Vec<Picked>, String> {
        match count <= self.count {
            true => Ok((0..count).map(|_| Picked {}).collect()),
            false => Err(format!("only {}", self.count)),
        }
    }

    #[apply]
    fn stocked(&mut self, event: &Stocked) {
        self.count += event.count;
    }

    #[apply]
    fn picked(&mut self, _: &Picked) {
        self.count -= 1;
    }
}

/// Keeps what only the store knows of an event.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Stamps(Vec<(u64, String, u64)>);

impl crate::Aggregate for Stamps {
    const NAME: &'static str = "stamps";
    const TYPES: &'static [&'static str] = &["Stamped"];

    fn apply(&mut self, event: &crate::Event) -> Result<(), EventError> {
        self.0.push((event.position(), event.id().into_owned(), event.at().as_millis()));
        Ok(())
    }
}

async fn a_cached_state_equals_a_replay(scope: &Scope) -> Checked {
    let (stamps, event) = (scope.aggregate::<Stamps>(1), || NewEvent::new("Stamped", "{}"));
    stamps.dispatch(move |_| Ok::<_, String>(vec![event(), event()])).await?;
    let stored = stamps.load().await?.state;
    let compare = move |cached: &Stamps| {
        assert_eq!(*cached, stored);
        Ok::<_, String>(event())
    };
    stamps.dispatch(compare).await?;
    Ok(())
}

async fn a_refused_command_stores_nothing(scope: &Scope) -> Checked {
    let shelf = ShelfHandle::of(scope, "refusal");
    shelf.stock(2).await?;
    assert_eq!(shelf.pick(3).await, Err(DecisionError::Refused("only 2".to_owned())));
    assert_eq!(shelf.pick(0).await?.stored, 0);
    let results = join_all((0..4).map(|_| shelf.pick(1).into_future())).await;
    assert_eq!(results.iter().flatten().count(), 2);
    let loaded = shelf.load().await?;
    assert_eq!((loaded.state.count, loaded.version), (0, 3));
    Ok(())
}

async fn a_command_decides_again_after_another_writer(scope: &Scope) -> Checked {
    let shelf = ShelfHandle::of(scope, "conflict");
    shelf.stock(1).await?;
    scope.append_to(shelf.stream(), 1, Picked {}).await?;
    assert_eq!(shelf.pick(1).await, Err(DecisionError::Refused("only 0".to_owned())));
    scope.append_to(shelf.stream(), 2, Stocked { count: 1 }).await?;
    assert_eq!(shelf.pick(1).await?.version, 4, "a stale state must not refuse a command");
    Ok(())
}

async fn a_command_with_a_key_runs_once(scope: &Scope) -> Checked {
    let shelf = ShelfHandle::of(scope, "once");
    shelf.stock(2).await?;
    let (first, second) = (shelf.pick(2).once("order").await?, shelf.pick(2).once("order").await?);
    assert_eq!((first.stored, second.stored), (2, 0));
    assert_eq!((second.position, second.version), (first.position, 3));
    let other = ShelfHandle::of(scope, "once-more").stock(1).once("order").await?;
    assert_eq!(other.stored, 1, "a key belongs to one stream");
    Ok(())
}

async fn the_keys_of_two_streams_do_not_collide(scope: &Scope) -> Checked {
    for stored in [1, 0] {
        for (id, key) in [("acme/eu", "7"), ("acme", "eu/7")] {
            assert_eq!(ShelfHandle::of(scope, id).stock(1).once(key).await?.stored, stored, "{id}");
        }
    }
    assert!(ShelfHandle::of(scope, "acme").stock(1).once("").await.is_err());
    Ok(())
}

async fn a_snapshot_replaces_the_events_before_it(scope: &Scope) -> Checked {
    let shelf = ShelfHandle::of(scope, "snapshot");
    shelf.stock(9).await?;
    shelf.pick(3).await?;
    shelf.pick(1).await?;
    assert_eq!(shelf.load_at(2).await?.state.count, 8);
    assert_eq!(scope.inspect(shelf.stream(), 3).await?.state, r#"{"count":7}"#);
    scope.truncate(shelf.stream(), 5).await?;
    let loaded = shelf.load().await?;
    assert_eq!((loaded.state.count, loaded.version), (5, 5));
    assert!(matches!(shelf.load_at(2).await, Err(EventError::Undecodable(_))));
    scope.delete(shelf.stream()).await?;
    assert!(shelf.load().await.is_err() && shelf.stock(1).await.is_err());
    Ok(())
}

async fn a_truncation_leaves_an_aggregate_what_it_needs(scope: &Scope) -> Checked {
    let shelf = ShelfHandle::of(scope, "cut-short");
    for (count, covered) in [(2, 0), (3, 4)] {
        for _ in 0..count {
            shelf.stock(1).await?;
        }
        let refused = scope.truncate(shelf.stream(), covered + 2).await;
        assert!(matches!(refused, Err(EventError::Invalid(_))), "{refused:?}");
        assert_eq!(scope.truncate(shelf.stream(), covered + 1).await?, covered);
    }
    assert_eq!(shelf.load().await?.state.count, 5);
    assert_eq!(DeliveriesHandle::of(scope, "cut-short").load().await?.state.count, 5);
    assert_eq!(RaisedHandle::of(scope, "cut-short").load().await?.state.count, 5);
    Ok(())
}

/// A later release of a shelf, with a new version of its snapshots.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Raised {
    count: u32,
}

#[purlin_macros::aggregate(name = "shelf", snapshot = "2 events", snapshot_version = 2, crate = crate)]
impl Raised {
    #[command]
    fn stock(&self) -> Result<Stocked, String> {
        self.count.checked_add(1).map(|_| Stocked { count: 1 }).ok_or_else(String::new)
    }

    #[apply]
    fn stocked(&mut self, it: &Stocked) {
        self.count += it.count;
    }
}

/// A later release of a shelf, which counts deliveries.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Deliveries {
    count: u32,
}

#[purlin_macros::aggregate(name = "shelf", snapshot = "2 events", crate = crate)]
impl Deliveries {
    #[command]
    fn deliver(&self) -> Result<Stocked, String> {
        self.count.checked_add(1).map(|_| Stocked { count: 1 }).ok_or_else(String::new)
    }

    #[apply]
    fn stocked(&mut self, _: &Stocked) {
        self.count += 1;
    }
}

async fn a_snapshot_of_other_code_is_ignored(scope: &Scope) -> Checked {
    let shelf = ShelfHandle::of(scope, "changed");
    for _ in 0..5 {
        shelf.stock(2).await?;
    }
    let deliveries = DeliveriesHandle::of(scope, "changed");
    assert_eq!((deliveries.stream(), deliveries.load().await?.state.count), (shelf.stream(), 5));
    Ok(())
}

/// A later release of a shelf, with the same code and another stored name for its field.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Renamed {
    #[serde(default, rename = "stock")]
    count: u32,
}

impl crate::Aggregate for Renamed {
    const NAME: &'static str = Shelf::NAME;
    const TYPES: &'static [&'static str] = Shelf::TYPES;
    const SNAPSHOT_EVERY: Option<u64> = Shelf::SNAPSHOT_EVERY;
    const CODE: u64 = Shelf::CODE;

    fn apply(&mut self, event: &crate::Event) -> Result<(), EventError> {
        self.count += event.decode::<Stocked>()?.count;
        Ok(())
    }
}

async fn a_snapshot_with_other_fields_is_ignored(scope: &Scope) -> Checked {
    let shelf = ShelfHandle::of(scope, "renamed");
    for _ in 0..5 {
        shelf.stock(2).await?;
    }
    assert_eq!(scope.aggregate::<Renamed>("renamed").load().await?.state.count, 10);
    Ok(())
}

#[purlin_macros::event(crate = crate)]
#[derive(Debug, Serialize, Deserialize)]
struct Weighed {
    grams: f64,
}

async fn an_event_that_would_not_decode_is_refused(scope: &Scope) -> Checked {
    let refused = scope.append(Weighed { grams: f64::NAN }).await;
    assert!(matches!(refused, Err(EventError::Invalid(_))), "{refused:?}");
    Ok(())
}

async fn an_unknown_type_stops_an_aggregate(scope: &Scope) -> Checked {
    let shelf = ShelfHandle::of(scope, "unknown");
    let unknown = EventError::UnknownType { kind: "Noted".to_owned(), reader: "shelf" };
    let foreign = shelf.dispatch(|_| Ok::<_, String>(note(1))).await;
    assert_eq!(foreign, Err(unknown.clone().into()));
    scope.append_to(shelf.stream(), 0, note(1)).await?;
    assert_eq!(shelf.load().await.err().as_ref(), Some(&unknown));
    assert_eq!(shelf.stock(1).await, Err(unknown.into()));
    Ok(())
}

async fn racing_decisions_keep_a_rule_across_streams(scope: &Scope) -> Checked {
    let enrol = |student: usize| {
        let event = note(student).tag("course:1").stream(format!("student-{student}"));
        scope.decide(
            Query::tag("course:1"),
            |count: &mut usize, _| {
                *count += 1;
                Ok(())
            },
            move |count| if *count < 3 { Ok(event.clone()) } else { Err("full") },
        )
    };
    let results = join_all((0..8).map(enrol)).await;
    let refused: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert_eq!(refused, vec![DecisionError::Refused("full"); 5]);
    assert_eq!(read_all(scope, Query::tag("course:1")).await?.len(), 3);
    Ok(())
}

#[purlin_macros::event(upcast = [in_cents], crate = crate)]
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Priced {
    cents: u32,
}

fn in_cents(euros: u32) -> Priced {
    Priced { cents: euros * 100 }
}

async fn an_upcaster_converts_an_earlier_version(scope: &Scope) -> Checked {
    scope.append((NewEvent::new("Priced", "3"), Priced { cents: 300 })).await?;
    for event in read_all(scope, Query::of::<Priced>()).await? {
        assert_eq!(event.decode::<Priced>()?, Priced { cents: 300 });
    }
    assert_eq!(verify_stored::<Priced>(scope).await?, [(1, 1), (2, 1)].into());
    scope.append(NewEvent::new("Priced", r#"{"cents":1}"#).schema(3)).await?;
    assert!(matches!(verify_stored::<Priced>(scope).await, Err(EventError::Undecodable(_))));
    Ok(())
}
