//! Cases for projections whose read models are in the scope.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::{CASE_WITHIN, Case, Checked, cases, until};
use crate::{Event, EventError, HandlerError, Scope, Tx};

pub(super) fn all(scope: &Scope) -> Vec<Case<'_>> {
    cases![scope:
        a_read_model_equals_a_plain_fold,
        a_panic_parks_only_its_event,
        a_new_version_is_built_beside_the_live_one_and_replaces_it,
        a_command_is_done_although_its_projection_is_late,
    ]
}

async fn add(tx: &mut Tx, key: &str, sum: u64) -> Result<(), HandlerError> {
    let before: u64 = tx.get(key).await?.unwrap_or(0);
    Ok(tx.put(key, &(before + sum))?)
}

#[purlin_macros::event(crate = crate)]
#[derive(Debug, Serialize, Deserialize)]
struct Sold {
    sum: u64,
}

struct Sales;

#[purlin_macros::projection(lanes = 3, batch = 4, crate = crate)]
impl Sales {
    #[on]
    async fn sold(&self, tx: &mut Tx, at: &Event, event: Sold) -> Result<(), HandlerError> {
        add(tx, at.stream().unwrap_or_default(), event.sum).await?;
        // All lanes change this key.
        add(tx, "total", event.sum).await
    }
}

async fn a_read_model_equals_a_plain_fold(scope: &Scope) -> Checked {
    let model = scope.read_model::<Sales>();
    assert!(matches!(model.get::<u64>("total").await, Err(EventError::NotFound(_))));
    let (mut fold, mut running) = (BTreeMap::<String, u64>::new(), Vec::new());
    let mut last = 0;
    for sum in 1..=12 {
        let stream = format!("shop-{}", sum % 5);
        let events = [Sold { sum }, Sold { sum: 100 }];
        last = scope.append_to(&stream, crate::Expected::Any, events).await?.last;
        for key in [stream, "total".to_owned()] {
            *fold.entry(key).or_default() += sum + 100;
        }
        if [4, 8].contains(&sum) {
            running.push(scope.project(Sales).await?);
        }
    }
    assert!(scope.seen_by::<Sales>(last, CASE_WITHIN).await);
    let fold: Vec<_> = fold.into_iter().collect();
    assert_eq!(model.list::<u64>("", None, 100).await?, fold);
    assert_eq!(model.list::<u64>("shop-", Some("shop-1"), 2).await?, fold[2..4]);
    assert_eq!(model.get::<u64>("shop").await?, None);
    for running in running {
        running.stop().await;
    }
    Ok(())
}

#[purlin_macros::event(crate = crate)]
#[derive(Debug, Serialize, Deserialize)]
struct Measured {
    value: u64,
}

struct Fragile;

#[purlin_macros::projection(on_failure = "park", tries = 1, crate = crate)]
impl Fragile {
    #[on]
    async fn measured(&self, tx: &mut Tx, event: Measured) -> Result<(), HandlerError> {
        add(tx, "sum", event.value).await?;
        if event.value == 4 {
            // Unlike `panic!`, this does not run the hook, so it prints nothing.
            std::panic::resume_unwind(Box::new("four"));
        }
        Ok(())
    }
}

async fn a_panic_parks_only_its_event(scope: &Scope) -> Checked {
    let last = scope.append([1, 2, 4, 8, 16].map(|value| Measured { value })).await?.last;
    let running = scope.project(Fragile).await?;
    assert!(scope.seen_by::<Fragile>(last, CASE_WITHIN).await);
    assert_eq!(scope.read_model::<Fragile>().get::<u64>("sum").await?, Some(27));
    let letters = scope.consumer("fragile").await?.dead_letters(0, 10).await?;
    let errors: Vec<_> = letters.iter().map(|it| &*it.error).collect();
    assert_eq!(errors, ["the handler panicked: four"]);
    running.stop().await;
    Ok(())
}

#[purlin_macros::event(crate = crate)]
#[derive(Debug, Serialize, Deserialize)]
struct Visited {}

struct Visits;

#[purlin_macros::projection(crate = crate)]
impl Visits {
    #[on]
    async fn visited(&self, tx: &mut Tx, _: Visited) -> Result<(), HandlerError> {
        add(tx, "old", 1).await
    }
}

/// Its handler waits until the semaphore has a permit.
struct NewVisits(Arc<Semaphore>);

#[purlin_macros::projection(name = "visits", version = 2, crate = crate)]
impl NewVisits {
    #[on]
    async fn visited(&self, tx: &mut Tx, _: Visited) -> Result<(), HandlerError> {
        drop(self.0.acquire().await?);
        add(tx, "new", 10).await
    }
}

async fn a_new_version_is_built_beside_the_live_one_and_replaces_it(scope: &Scope) -> Checked {
    let (model, gate) = (scope.read_model::<Visits>(), Arc::new(Semaphore::new(0)));
    scope.append(Visited {}).await?;
    let old = scope.project(Visits).await?;
    let new = scope.project(NewVisits(Arc::clone(&gate))).await?;
    let last = scope.append(Visited {}).await?.last;
    assert!(scope.seen_by::<Visits>(last, CASE_WITHIN).await);
    assert_eq!(model.list::<u64>("", None, 10).await?, [("old".to_owned(), 2)]);
    assert!(scope.subscriptions().await?.iter().any(|it| it.is_rebuilding));
    gate.add_permits(1);
    until(async || {
        let rows = model.list::<u64>("", None, 10).await?;
        let is_swapped = rows == [("new".to_owned(), 20)];
        assert!(is_swapped || rows == [("old".to_owned(), 2)], "a reader saw {rows:?}");
        Ok(is_swapped)
    })
    .await?;
    tokio::join!(old.stop(), new.stop());
    Ok(())
}

#[purlin_macros::event(crate = crate)]
#[derive(Debug, Serialize, Deserialize)]
struct Rung {}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Bell {
    count: u64,
}

#[purlin_macros::aggregate(crate = crate)]
impl Bell {
    #[command]
    fn ring(&self) -> Result<Rung, String> {
        if self.count < 9 { Ok(Rung {}) } else { Err("too often".to_owned()) }
    }

    #[apply]
    fn rung(&mut self, _: &Rung) {
        self.count += 1;
    }
}

struct Rings;

#[purlin_macros::projection(crate = crate)]
impl Rings {
    #[on]
    async fn rung(&self, tx: &mut Tx, _: Rung) -> Result<(), HandlerError> {
        add(tx, "count", 1).await
    }
}

async fn a_command_is_done_although_its_projection_is_late(scope: &Scope) -> Checked {
    let bell = BellHandle::of(scope, "door");
    let late = bell.ring().seen_by::<Rings>().seen_within(Duration::from_millis(20)).await?;
    assert_eq!((late.stored, late.is_seen), (1, false));
    let running = scope.project(Rings).await?;
    assert!(bell.ring().seen_by::<Rings>().seen_within(CASE_WITHIN).await?.is_seen);
    assert_eq!(scope.read_model::<Rings>().get::<u64>("count").await?, Some(2));
    running.stop().await;
    Ok(())
}
