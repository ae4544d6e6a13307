//! The checks that every back end must pass. They use only the public API.

mod aggregates;
mod appends;
mod projections;
mod reads;
mod subscriptions;

use std::{error::Error, panic::AssertUnwindSafe, time::Duration};

use futures_util::{
    FutureExt as _,
    future::{LocalBoxFuture, join_all},
};
use tokio::time::{sleep, timeout};

use crate::{Conflict, Event, EventError, NewEvent, Query, Scope};

/// The time after which a case has failed. A case needs less than a second on an idle machine.
const CASE_WITHIN: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(10);

type Checked<T = ()> = Result<T, Box<dyn Error>>;
type Case<'a> = (&'static str, LocalBoxFuture<'a, Checked>);

macro_rules! cases {
    ($scope:ident: $($case:ident,)*) => {
        vec![$((stringify!($case), futures_util::FutureExt::boxed_local($case($scope)))),*]
    };
}
use cases;

/// Runs all cases on `scope`, which must be empty and must have no other user.
///
/// # Panics
/// With the names of the cases that fail.
pub async fn run(scope: &Scope) {
    let mut failures = Vec::new();
    // These cases depend on the head of the scope, so nothing else may append.
    for case in reads::exclusive(scope) {
        failures.extend(failure_of(case).await);
    }
    let groups: [fn(&Scope) -> Vec<Case<'_>>; 5] =
        [appends::all, reads::all, subscriptions::all, aggregates::all, projections::all];
    for group in groups {
        failures
            .extend(join_all(group(scope).into_iter().map(failure_of)).await.into_iter().flatten());
    }
    assert!(failures.is_empty(), "the back end does not conform:\n{}", failures.join("\n"));
}

async fn failure_of((name, case): Case<'_>) -> Option<String> {
    let cause = match timeout(CASE_WITHIN, AssertUnwindSafe(case).catch_unwind()).await {
        Ok(Ok(Ok(()))) => return None,
        Ok(Ok(Err(error))) => error.to_string(),
        Ok(Err(panic)) => purlin_core::error::panic_message(&*panic).unwrap_or("panic").to_owned(),
        Err(_) => format!("it did not end within {CASE_WITHIN:?}"),
    };
    Some(format!("{name}: {cause}"))
}

async fn until(mut holds: impl AsyncFnMut() -> Checked<bool>) -> Checked {
    while !holds().await? {
        sleep(POLL).await;
    }
    Ok(())
}

/// Creates an event whose data is `number`.
fn note(number: usize) -> NewEvent {
    NewEvent::new("Noted", number.to_string())
}

fn notes(numbers: impl IntoIterator<Item = usize>) -> Vec<NewEvent> {
    numbers.into_iter().map(note).collect()
}

/// Returns the numbers of events that [`note`] has created.
fn numbers(events: &[Event]) -> Vec<usize> {
    let number = |event: &Event| serde_json::from_slice(event.data()).expect("it is a note");
    events.iter().map(number).collect()
}

async fn read_all(scope: &Scope, query: Query) -> Checked<Vec<Event>> {
    let (mut events, mut next) = (Vec::new(), Some(0));
    while let Some(after) = next {
        let page = scope.read(query.clone()).after(after).await?;
        next = page.next;
        events.extend(page.events);
    }
    Ok(events)
}

#[track_caller]
fn conflict<T: std::fmt::Debug>(result: Result<T, EventError>) -> Conflict {
    match result {
        Err(EventError::Conflict(conflict)) => conflict,
        other => panic!("expected a conflict, but got {other:?}"),
    }
}
