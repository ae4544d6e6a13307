//! Cases for persistent subscriptions.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;

use super::{Case, Checked, cases, note, notes, numbers, read_all, until};
use crate::{Consumer, EventError, Expected, HandlerError, OnFailure, Query, Scope, Subscription};

pub(super) fn all(scope: &Scope) -> Vec<Case<'_>> {
    cases![scope:
        a_subscription_continues_after_its_checkpoint,
        a_subscription_to_new_events_skips_the_past,
        lanes_deliver_each_stream_in_order,
        an_expired_claim_is_taken_over_and_fenced,
        only_the_failing_event_is_parked_and_it_can_be_replayed,
        a_skipped_event_leaves_no_dead_letter,
        a_seek_delivers_events_again,
        a_checkpoint_stays_valid_when_its_event_is_deleted,
        a_removed_subscription_is_not_found,
    ]
}

/// Appends the numbers 1 to `count` to the stream `name`, and defines a subscription to it.
async fn prepare(scope: &Scope, name: &str, count: usize) -> Checked<Subscription> {
    scope.append_to(name, Expected::None, notes(1..=count)).await?;
    Ok(Subscription::new(name, Query::stream(name)))
}

/// Acknowledges the next batch, and returns its numbers.
async fn take(consumer: &Consumer) -> Checked<Vec<usize>> {
    let batch = consumer.next().await?;
    let taken = numbers(batch.events());
    batch.ack().await?;
    Ok(taken)
}

async fn a_subscription_continues_after_its_checkpoint(scope: &Scope) -> Checked {
    let subscription = prepare(scope, "checkpoint", 3).await?.batch(2);
    assert_eq!(take(&scope.subscribe(subscription.clone()).await?).await?, [1, 2]);
    let consumer = scope.subscribe(subscription).await?;
    assert!(consumer.status().await?.behind > 0);
    let batch = consumer.next().await?;
    assert_eq!(numbers(batch.events()), [3]);
    assert!(consumer.next_within(Duration::ZERO).await?.is_none(), "a lane has one claim");
    scope.consumer("checkpoint").await?.ack(&batch.receipt()).await?;
    assert_eq!(batch.ack().await, Err(EventError::Fenced));
    assert_eq!(consumer.status().await?.behind, 0);
    let (live, appended) =
        tokio::join!(take(&consumer), scope.append_to("checkpoint", 3, note(4)).into_future());
    assert_eq!((live?, appended?.stored), (vec![4], 1));
    Ok(())
}

async fn a_subscription_to_new_events_skips_the_past(scope: &Scope) -> Checked {
    let consumer = scope.subscribe(prepare(scope, "only-new", 2).await?.only_new()).await?;
    scope.append_to("only-new", 2, note(3)).await?;
    assert_eq!(take(&consumer).await?, [3]);
    Ok(())
}

async fn lanes_deliver_each_stream_in_order(scope: &Scope) -> Checked {
    let event = |at: usize| note(at).tag("lanes").stream(format!("lanes-{}", at % 8));
    scope.append((0..48).map(event).collect::<Vec<_>>()).await?;
    let subscription = Subscription::new("lanes", Query::tag("lanes")).lanes(4).batch(5);
    let (seen, mut running) = (Arc::new(Mutex::new(Vec::new())), Vec::new());
    for name in ["first", "second"] {
        let (consumer, seen) = (scope.subscribe(subscription.clone()).await?, Arc::clone(&seen));
        running.push(consumer.named(name).run(move |events| {
            seen.lock().extend(numbers(&events));
            async { Ok(()) }
        })?);
    }
    let consumer = scope.consumer("lanes").await?;
    until(async || Ok(consumer.status().await?.behind == 0)).await?;
    for running in running {
        running.stop().await;
    }
    let (mut seen, mut wanted) = (seen.lock().clone(), (0..48).collect::<Vec<_>>());
    // The sort is stable, so it keeps the order within each stream.
    seen.sort_by_key(|at| at % 8);
    wanted.sort_by_key(|at| at % 8);
    assert_eq!(seen, wanted);
    Ok(())
}

async fn an_expired_claim_is_taken_over_and_fenced(scope: &Scope) -> Checked {
    let subscription = prepare(scope, "fenced", 1).await?.ack_within(Duration::from_millis(100));
    let consumer = scope.subscribe(subscription).await?;
    let stale = consumer.clone().named("slow").next().await?;
    let batch = consumer.clone().named("quick").next().await?;
    assert_eq!(batch.events(), stale.events());
    assert!(batch.token() > stale.token());
    assert_eq!(stale.ack().await, Err(EventError::Fenced));
    assert_eq!(consumer.status().await?.lanes[0].holder.as_deref(), Some("quick"));
    Ok(batch.ack().await?)
}

/// Runs a handler that fails for the number 5, until no event waits. Returns the handled numbers.
async fn run_failing(consumer: &Consumer) -> Checked<Vec<usize>> {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let handled = Arc::clone(&seen);
    let running = consumer.run(move |events| {
        let numbers = numbers(&events);
        let is_bad = numbers.contains(&5);
        handled.lock().extend(numbers.into_iter().filter(|_| !is_bad));
        async move { if is_bad { Err(HandlerError::from("five")) } else { Ok(()) } }
    })?;
    until(async || Ok(consumer.status().await?.behind == 0)).await?;
    running.stop().await;
    Ok(seen.lock().clone())
}

async fn only_the_failing_event_is_parked_and_it_can_be_replayed(scope: &Scope) -> Checked {
    let consumer = scope.subscribe(prepare(scope, "parked", 8).await?.tries(2)).await?;
    assert_eq!(run_failing(&consumer).await?, [1, 2, 3, 4, 6, 7, 8]);
    let position = read_all(scope, Query::stream("parked")).await?[4].position();
    let letters = consumer.dead_letters(0, 10).await?;
    let letters: Vec<_> = letters.iter().map(|it| (it.position, it.tries, &*it.error)).collect();
    assert_eq!((letters, consumer.status().await?.dead_letters), (vec![(position, 2, "five")], 1));
    assert_eq!(consumer.replay(Some(position)).await?, 1);
    assert!(matches!(consumer.replay(Some(position)).await, Err(EventError::NotFound(_))));
    assert_eq!(take(&consumer).await?, [5]);
    assert_eq!(consumer.status().await?.dead_letters, 0);
    assert!(consumer.next_within(Duration::ZERO).await?.is_none());
    Ok(())
}

async fn a_skipped_event_leaves_no_dead_letter(scope: &Scope) -> Checked {
    let subscription = prepare(scope, "skipped", 6).await?.tries(1).on_failure(OnFailure::Skip);
    let consumer = scope.subscribe(subscription).await?;
    assert_eq!(run_failing(&consumer).await?, [1, 2, 3, 4, 6]);
    assert_eq!(consumer.dead_letters(0, 10).await?, []);
    Ok(())
}

async fn a_seek_delivers_events_again(scope: &Scope) -> Checked {
    let consumer = scope.subscribe(prepare(scope, "seek", 3).await?).await?;
    let batch = consumer.next().await?;
    consumer.seek(batch.events()[0].position()).await?;
    assert_eq!(batch.ack().await, Err(EventError::Fenced));
    assert_eq!(take(&consumer).await?, [2, 3]);
    consumer.seek(0).await?;
    assert_eq!(take(&consumer).await?, [1, 2, 3]);
    assert!(matches!(consumer.seek(u64::MAX).await, Err(EventError::Invalid(_))));
    Ok(())
}

async fn a_checkpoint_stays_valid_when_its_event_is_deleted(scope: &Scope) -> Checked {
    let consumer = scope.subscribe(prepare(scope, "trimmed", 5).await?.batch(2)).await?;
    assert_eq!(take(&consumer).await?, [1, 2]);
    scope.truncate("trimmed", 4).await?;
    assert_eq!(take(&consumer).await?, [4, 5]);
    Ok(())
}

async fn a_removed_subscription_is_not_found(scope: &Scope) -> Checked {
    let subscription = prepare(scope, "removed", 1).await?;
    let consumer = scope.subscribe(subscription.clone()).await?;
    let stale = consumer.next().await?;
    consumer.remove().await?;
    assert!(matches!(consumer.next().await, Err(EventError::NotFound(_))));
    assert!(scope.subscriptions().await?.iter().all(|it| it.name != "removed"));
    let batch = scope.subscribe(subscription).await?.next().await?;
    assert_eq!(
        stale.ack().await,
        Err(EventError::Fenced),
        "the old claim must not end the new one"
    );
    Ok(batch.ack().await?)
}
