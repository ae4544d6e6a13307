//! The bounds of calls to many members.

use std::{cell::Cell, future::ready, time::Duration};

use futures_util::StreamExt as _;
use purlin_cluster::MembersRpc;
use purlin_core::Outcome;
use purlin_fixtures::{TIMEOUT, TestMember};

#[tokio::test]
async fn a_thousand_calls_have_a_bounded_number_in_flight() {
    let rpc = TestMember::start("n1", 1, &[]).await.rpc;
    let (in_flight, most) = (&Cell::new(0), &Cell::new(0));
    let call = move |_, _| async move {
        in_flight.set(in_flight.get() + 1);
        most.set(most.get().max(in_flight.get()));
        tokio::task::yield_now().await;
        in_flight.set(in_flight.get() - 1);
        Ok(())
    };
    let calls = rpc.fan_out(Vec::from_iter(0..1_000), usize::MAX, TIMEOUT, call);
    let done = calls.filter(|(_, outcome)| ready(outcome.is_ok())).count().await;
    assert_eq!((done, most.get()), (1_000, MembersRpc::CALLS_IN_FLIGHT_MAX));
}

#[tokio::test]
async fn a_target_whose_turn_comes_after_the_deadline_is_named_as_not_done() {
    let rpc = TestMember::start("n1", 1, &[]).await.rpc;
    let calls = rpc.fan_out(vec!["a", "b"], 1, Duration::ZERO, |_, _| ready(Ok(())));
    let outcomes = calls.map(|(target, end)| (target, end.map_err(|error| error.outcome())));
    assert_eq!(outcomes.collect::<Vec<_>>().await, [("a", Ok(())), ("b", Err(Outcome::NotDone))]);
}
