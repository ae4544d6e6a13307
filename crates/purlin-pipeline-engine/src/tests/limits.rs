//! Demand, concurrency, rates and guards.

use purlin_guard::{Breaker, Guard, Policy, Rate};

use super::*;

#[tokio::test(start_paused = true)]
async fn reading_stops_at_the_limit_of_messages_in_memory() {
    let ends = Ends::queue();
    ends.push(0..5_000);
    ends.sink.faults().always(Fault::Hang);
    let run = TestRun::start(ends.plain().in_flight(100));
    sleep(20 * SECOND).await;
    let status = run.status().await;
    assert_eq!((status.in_flight, status.counts.read), (100, 100));
    assert!(!status.partitions[0].is_silent);
}

#[tokio::test(start_paused = true)]
async fn reading_stops_at_the_limit_of_bytes_in_memory() {
    let ends = Ends::queue();
    (0..100).for_each(|_| drop(ends.source.push(Message::new(vec![0; 999]).with_id("a"))));
    ends.sink.faults().always(Fault::Hang);
    let pipeline = Pipeline::read::<Message>("bytes", ends.source.clone()).to(ends.sink.clone());
    let run = TestRun::start(pipeline.in_flight_bytes(10_000));
    sleep(SECOND).await;
    assert_eq!(run.status().await.in_flight_bytes, 10_000);
}

#[tokio::test(start_paused = true)]
async fn reading_stops_while_the_ledger_does_not_answer() {
    let ends = Ends::default();
    let run = TestRun::start(ends.plain());
    run.outcome(&ends.push(0..1)).await;
    run.store().faults().always(Fault::Hang);
    ends.push(1..2);
    sleep(2 * SECOND).await;
    ends.push(2..3);
    run.until(|status| status.state == State::Blocked).await;
    assert_eq!(ends.written(), [0, 1]);
    run.store().faults().clear();
    ends.settle(&run).await;
}

#[tokio::test(start_paused = true)]
async fn the_concurrency_changes_while_the_pipeline_runs() {
    let ends = Ends::queue();
    ends.push(0..1_000);
    let run = TestRun::start(ends.checked(|_| pause(SECOND)).at_once(2));
    sleep(5_500 * MILLI).await;
    assert_eq!(ends.written().len(), 10);
    run.set_limits(|limits| limits.at_once = 50).await;
    sleep(1_100 * MILLI).await;
    assert_eq!(ends.written().len(), 60);
}

#[tokio::test(start_paused = true)]
async fn the_rate_changes_while_the_pipeline_runs() {
    let ends = Ends::default();
    ends.push(0..5_000);
    let run = TestRun::start(ends.plain().rate(20));
    sleep(10 * SECOND).await;
    let slow = ends.written().len();
    run.set_limits(|limits| limits.rate = Some(2_000)).await;
    sleep(SECOND).await;
    let fast = ends.written().len() - slow;
    assert!((195..=203).contains(&slow) && (1_950..=2_201).contains(&fast), "{slow} and {fast}");
}

#[tokio::test(start_paused = true)]
async fn a_paused_pipeline_starts_no_message() {
    let ends = Ends::default();
    let run = TestRun::start(ends.plain());
    run.set_limits(|limits| limits.is_paused = true).await;
    ends.push(0..3);
    sleep(60 * SECOND).await;
    assert_eq!((run.status().await.state, ends.written()), (State::Paused, vec![]));
    run.set_limits(|limits| limits.is_paused = false).await;
    ends.settle(&run).await;
}

#[tokio::test(start_paused = true)]
async fn an_open_breaker_keeps_writes_from_the_sink_and_uses_no_try() {
    let ends = Ends::default();
    ends.push(0..3);
    ends.sink.faults().next(2, Fault::Unavailable);
    let guard = Guard::new("out", Policy::new().breaker(Breaker::new(2, 2).open_for(60 * SECOND)));
    let run = TestRun::start(ends.flow().routes([ends.route().guard(guard)]).tries(1));
    sleep(50 * SECOND).await;
    assert_eq!((run.status().await.state, ends.written()), (State::Blocked, vec![]));
    ends.settle(&run).await;
    assert_eq!(ends.written(), all(0..3));
}

#[tokio::test(start_paused = true)]
async fn the_rate_of_a_guard_delays_writes_without_failing_them() {
    let ends = Ends::default();
    ends.push(0..100);
    let guard = Guard::new("out", Policy::new().rate(Rate::per_second(2).burst(1)));
    let run = TestRun::start(ends.flow().routes([ends.route().size(1).guard(guard)]));
    sleep(10_200 * MILLI).await;
    assert_eq!((ends.written().len(), run.status().await.failures), (21, 0));
}

#[test]
fn invalid_names_and_options_are_refused() {
    let ends = Ends::default();
    for (pipeline, cause) in [
        (Pipeline::read::<u32>("../up", ends.source.clone()).routes([]), "invalid pipeline name"),
        (ends.flow().routes([ends.route(), ends.route()]), "two sinks have the name out"),
        (ends.flow().routes([ends.route().size(0)]), "the size of a batch must be from 1"),
        (ends.plain().at_once(0), "at_once must be from 1"),
        (ends.plain().rate(0), "rate must be at least 1"),
        (ends.plain().tries(0), "tries must be above 0"),
    ] {
        assert!(pipeline.check().unwrap_err().contains(cause), "{cause}");
    }
}
