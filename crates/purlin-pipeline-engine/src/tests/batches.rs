//! Routes, batches, and when the source is acknowledged.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_batch_is_written_at_its_size_and_the_rest_after_its_time() {
    let ends = Ends::default();
    ends.push(0..25);
    let route = ends.route().size(10).within(5 * SECOND);
    let (run, began) = (TestRun::start(ends.flow().routes([route])), Instant::now());
    sleep(4 * SECOND).await;
    assert_eq!((ends.sizes(), ends.source.unacknowledged()), (vec![10, 10], 5));
    ends.settle(&run).await;
    assert!(ends.sizes() == [10, 10, 5] && began.elapsed() < 6 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_batch_exceeds_its_bytes_only_with_one_message() {
    let ends = Ends::default();
    for size in [400, 400, 400, 5_000, 400] {
        ends.source.push(Message::new(vec![0; size]));
    }
    let route = Route::sink("out", ends.sink.clone()).bytes(1_000).within(SECOND);
    let run =
        TestRun::start(Pipeline::read::<Message>("bytes", ends.source.clone()).routes([route]));
    ends.settle(&run).await;
    assert_eq!(ends.sizes(), [2, 1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_has_one_key() {
    let ends = Ends::default();
    ends.push(0..9);
    let run = TestRun::start(ends.flow().routes([ends.route().key(|it| it % 3).within(SECOND)]));
    ends.settle(&run).await;
    let mut batches = Vec::from_iter(ends.written().chunks(3).map(<[u32]>::to_vec));
    batches.sort();
    assert_eq!(ends.sizes(), [3, 3, 3]);
    assert_eq!(batches, [[0, 3, 6], [1, 4, 7], [2, 5, 8]]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_cannot_fill_in_memory_does_not_wait_for_its_time() {
    let ends = Ends::default();
    ends.push(0..100);
    let route = ends.route().size(1_000).within(3_600 * SECOND);
    ends.settle(&TestRun::start(ends.flow().routes([route]).in_flight(50))).await;
    assert_eq!(ends.sizes(), [50, 50]);
}

#[tokio::test(start_paused = true)]
async fn a_lane_does_not_wait_for_the_batch_of_another_sink_to_fill() {
    let (ends, archive) = (Ends::default(), TestSink::default());
    ends.push(0..100);
    ends.sink.faults().always(Fault::Slow(MILLI));
    let archive_route = Route::sink("archive", archive.clone()).size(100).within(3_600 * SECOND);
    ends.settle(&TestRun::start(ends.flow().routes([ends.route().size(1), archive_route]))).await;
    assert_eq!((ends.written(), archive.batches().len()), (all(0..100), 1));
}

#[tokio::test(start_paused = true)]
async fn a_lane_behind_a_backlog_fills_the_next_batch() {
    let ends = Ends::default();
    ends.sink.faults().next(1, Fault::Slow(70 * SECOND));
    let route = ends.route().size(10).within(60 * SECOND).timeout(100 * SECOND);
    let run = TestRun::start(ends.flow().routes([route]));
    ends.push(0..3);
    sleep(61 * SECOND).await;
    ends.push(3..103);
    ends.settle(&run).await;
    assert_eq!(ends.sizes(), [3, 10, 10, 10, 10, 10, 10, 10, 10, 10, 10]);
}

#[tokio::test(start_paused = true)]
async fn a_message_is_acknowledged_only_after_every_sink_has_accepted_it() {
    let (ends, other) = (Ends::default(), TestSink::default());
    other.faults().always(Fault::Hang);
    let run =
        TestRun::start(ends.flow().routes([ends.route(), Route::sink("other", other.clone())]));
    let pushed = ends.push(0..1);
    sleep(10 * SECOND).await;
    assert!(ends.written() == [0] && !pushed.is_acknowledged());
    other.faults().clear();
    assert_eq!(run.outcome(&pushed).await, Stage::Done);
}

#[tokio::test(start_paused = true)]
async fn a_message_is_acknowledged_only_after_the_ledger_has_it() {
    let ends = Ends::default();
    let run = TestRun::start(ends.plain());
    run.until(|status| !status.partitions.is_empty()).await;
    run.store().faults().next(3, Fault::Unknown);
    run.store().faults().always(Fault::Unavailable);
    let pushed = ends.push(0..3);
    let status = run.until(|status| status.state == State::Blocked).await;
    assert!(status.error.unwrap().starts_with("cannot store the ledger"));
    sleep(10 * SECOND).await;
    assert!(!pushed.is_acknowledged());
    run.store().faults().clear();
    assert_eq!(ends.settle(&run).await.state, State::Running);
    assert_eq!(run.store().counts(), Counts { read: 3, done: 3, ..Counts::default() });
}

#[tokio::test(start_paused = true)]
async fn a_value_that_no_route_takes_is_filtered() {
    let ends = Ends::default();
    let run = TestRun::start(ends.flow().routes([ends.route().when(|number| *number > 0)]));
    let (zero, one) = (ends.push(0..1), ends.push(1..2));
    assert_eq!([run.outcome(&zero).await, run.outcome(&one).await], [Stage::Filtered, Stage::Done]);
    assert_eq!(run.store().counts(), Counts { read: 2, done: 1, filtered: 1, ..Counts::default() });
}

#[tokio::test(start_paused = true)]
async fn each_lane_is_written_in_order_by_concurrent_steps_and_writes() {
    let ends = Ends::default();
    ends.push_lanes(0..500, 7);
    ends.sink.faults().next(20, Fault::Slow(9 * MILLI));
    ends.sink.faults().next(3, Fault::Unavailable);
    let step = |number| async move { pause(number * 7 % 13 * MILLI).await.map(|()| number) };
    let pipeline = ends.flow().each("wait", step).routes([ends.route().size(5).at_once(3)]);
    ends.settle(&TestRun::start(pipeline)).await;
    ends.assert_each_lane_has(0..500, 7);
}

#[tokio::test(start_paused = true)]
async fn a_trace_and_the_hot_keys_show_a_lane() {
    let ends = Ends::default();
    ends.push_lanes(0..4, 2);
    let run = TestRun::start(ends.checked(|number| async move {
        if number == 1 { Err(Failure::unavailable("down")) } else { Ok(()) }
    }));
    let status = run.until(|status| status.counts.done == 2).await;
    let stages = async |key| Vec::from_iter(run.trace(key).await.iter().map(|entry| entry.stage));
    assert_eq!(stages("0").await, [Stage::Done, Stage::Done]);
    assert_eq!(stages("1").await, [Stage::Retrying, Stage::Waiting]);
    assert_eq!(Vec::from_iter(status.hot_keys.iter().map(|key| key.percent)), [50, 50]);
}
