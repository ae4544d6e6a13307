//! Retries, dead letters, halts and bad input.

use std::future::ready;

use super::*;

fn dead(run: &TestRun) -> Vec<(u32, String)> {
    let letters = run.store().dead_letters().into_iter();
    letters.map(|letter| (u32::decode(&letter.message).unwrap(), letter.step)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_failed_step_is_repeated_before_the_next_message_of_its_lane() {
    let (ends, calls) = (Ends::default(), Counter::default());
    ends.push(0..3);
    let check = move |_| ready(if calls.add() < 4 { Err("not yet".into()) } else { Ok(()) });
    let status = ends.settle(&TestRun::start(ends.checked(check))).await;
    assert_eq!((ends.written(), status.failures), (all(0..3), 4));
}

#[tokio::test(start_paused = true)]
async fn a_step_that_panics_or_hangs_makes_a_dead_letter_after_its_tries() {
    let ends = Ends::default();
    ends.push(0..4);
    let check = |number| async move {
        sleep(if number == 2 { Duration::MAX } else { number % 2 * MILLI }).await;
        assert!(number == 3, "bad number");
        Ok(())
    };
    let run = TestRun::start(ends.checked(check).tries(2).timeout(SECOND));
    assert_eq!((ends.settle(&run).await.failures, ends.written()), (6, vec![3]));
    let errors = Vec::from_iter(run.store().dead_letters().into_iter().map(|it| it.error));
    assert_eq!(errors, ["panicked: bad number", "panicked: bad number", "no result within 1s"]);
    assert_eq!(dead(&run)[2], (2, "check".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn an_unavailable_sink_uses_no_try() {
    let ends = Ends::default();
    ends.push(0..3);
    ends.sink.faults().next(10, Fault::Unavailable);
    let run = TestRun::start(ends.plain().tries(1));
    let status = run.until(|status| status.state == State::Blocked).await;
    assert_eq!(status.error.as_deref(), Some("out: injected fault"));
    assert_eq!((ends.settle(&run).await.error, ends.written()), (None, all(0..3)));
}

#[tokio::test(start_paused = true)]
async fn a_failure_can_set_the_time_of_the_next_try() {
    let ends = Ends::default();
    let pushed = ends.push(0..1);
    ends.sink.faults().next(1, Fault::Fail(Failure::unavailable("busy").retry_after(40 * SECOND)));
    let run = TestRun::start(ends.plain());
    sleep(39 * SECOND).await;
    assert!(!pushed.is_acknowledged());
    ends.settle(&run).await;
}

#[tokio::test(start_paused = true)]
async fn a_long_delay_is_shown_and_an_operator_can_end_it() {
    let ends = Ends::default();
    ends.push(0..1);
    let failure = Failure::unavailable("busy").retry_after(3_600 * SECOND);
    ends.sink.faults().next(1, Fault::Fail(failure));
    let run = TestRun::start(ends.plain());
    run.until(|status| status.error.as_ref().is_some_and(|it| it.contains("3600s"))).await;
    run.retry_halted().await;
    ends.settle(&run).await;
}

#[tokio::test(start_paused = true)]
async fn a_write_that_hangs_is_reported_and_repeated() {
    let ends = Ends::default();
    ends.push(0..3);
    ends.sink.faults().next(2, Fault::Hang);
    let run = TestRun::start(ends.plain());
    let status = run.until(|status| status.state == State::Blocked).await;
    assert_eq!(status.sinks[0].error.as_deref(), Some("no answer within 30s"));
    ends.settle(&run).await;
    assert_eq!(ends.written(), all(0..3));
}

#[tokio::test(start_paused = true)]
async fn only_the_rejected_message_of_a_batch_becomes_a_dead_letter() {
    let ends = Ends::default();
    ends.push(0..100);
    ends.reject_at_sink(37);
    let run = TestRun::start(ends.plain());
    assert!(ends.settle(&run).await.failures <= 8);
    assert_eq!(dead(&run), [(37, "out".to_owned())]);
    assert_eq!(ends.written(), [all(0..37), all(38..100)].concat());
}

#[tokio::test(start_paused = true)]
async fn a_batch_function_that_panics_loses_only_the_value_at_fault() {
    let ends = Ends::default();
    ends.push(0..20);
    let write = |numbers: Vec<u32>| {
        assert!(!numbers.contains(&5));
        pause(MILLI)
    };
    let run = TestRun::start(ends.flow().routes([Route::batch("store", write)]));
    ends.settle(&run).await;
    assert_eq!((dead(&run), run.store().counts().done), (vec![(5, "store".to_owned())], 19));
}

#[tokio::test(start_paused = true)]
async fn a_message_is_acknowledged_only_after_its_dead_letter_is_stored() {
    let ends = Ends::default();
    let run = TestRun::start(ends.checked(|_| ready(reject_if(true))));
    run.until(|status| !status.partitions.is_empty()).await;
    sleep(5 * SECOND).await;
    run.store().faults().next(1, Fault::Hang);
    let pushed = ends.push(0..1);
    sleep(10 * SECOND).await;
    assert_eq!(run.status().await.state, State::Blocked);
    assert!(!pushed.is_acknowledged());
    assert_eq!((run.outcome(&pushed).await, dead(&run).len()), (Stage::Dead, 1));
}

#[tokio::test(start_paused = true)]
async fn the_dead_letters_of_a_log_are_replayed_in_order() {
    let (ends, calls) = (Ends::default(), Counter::default());
    ends.push(0..2);
    // Both messages are rejected at first. In the replay, the first step to start yields to the other.
    let run = TestRun::start(ends.checked(move |_| {
        let call = calls.add();
        async move {
            for _ in 0..if call == 2 { 100 } else { 0 } {
                tokio::task::yield_now().await;
            }
            reject_if(call < 2)
        }
    }));
    ends.settle(&run).await;
    let letters = run.store().dead_letters();
    let results = tokio::join!(run.replay(&letters[0]), run.replay(&letters[1]));
    assert_eq!((results, ends.written()), ((Ok(()), Ok(())), all(0..2)));
}

#[tokio::test(start_paused = true)]
async fn a_dead_letter_can_be_replayed_without_changing_the_ledger() {
    let ends = Ends::default();
    ends.push(0..2);
    ends.reject_at_sink(0);
    let run = TestRun::start(ends.plain());
    ends.settle(&run).await;
    let (letter, counts) = (&run.store().dead_letters()[0], run.store().counts());
    assert_eq!(run.replay(letter).await.unwrap_err().to_string(), "poison");
    ends.sink.check(|_| Ok(()));
    run.replay(letter).await.unwrap();
    run.drain().await;
    assert_eq!((ends.written(), dead(&run).len(), run.store().counts()), (vec![1, 0], 1, counts));
    assert_eq!(ends.sink.messages()[1].identity().as_deref(), Some("test:0"));
}

#[tokio::test(start_paused = true)]
async fn a_message_that_a_sink_keeps_rejecting_delays_only_its_lane() {
    let ends = Ends::default();
    ends.push_lanes(0..300, 3);
    ends.reject_at_sink(4);
    let run =
        TestRun::start(ends.flow().routes([ends.route().size(10)]).on_failure(OnFailure::Retry));
    run.until(|status| status.counts.done == 201).await;
    ends.push_lanes(300..330, 3);
    run.until(|status| status.counts.done == 221).await;
    ends.sink.check(|_| Ok(()));
    ends.settle(&run).await;
    ends.assert_each_lane_has(0..330, 3);
}

#[tokio::test(start_paused = true)]
async fn a_halt_holds_the_position_until_the_message_is_skipped() {
    let ends = Ends::default();
    ends.push(0..5);
    let check = |number| ready(reject_if(number == 2));
    let run = TestRun::start(ends.checked(check).on_failure(OnFailure::Halt));
    sleep(60 * SECOND).await;
    let Status { state, halts, partitions, .. } = run.status().await;
    assert_eq!((state, halts[0].origin.as_ref().unwrap().position), (State::Halted, 2));
    assert!(ends.source.unacknowledged() == 3 && !partitions[0].is_silent);
    assert_eq!(run.runner.skip(None, Some(3)).await, Some(0));
    assert_eq!(run.skip().await, 1);
    ends.settle(&run).await;
    assert_eq!((dead(&run), ends.written()), (vec![(2, "check".to_owned())], vec![0, 1, 3, 4]));
}

#[tokio::test(start_paused = true)]
async fn a_halted_batch_continues_in_order_when_it_is_retried() {
    let ends = Ends::default();
    ends.push(0..5);
    ends.reject_at_sink(2);
    let run = TestRun::start(ends.plain().on_failure(OnFailure::Halt));
    run.until(|status| status.state == State::Halted).await;
    ends.sink.check(|_| Ok(()));
    assert_eq!(run.retry_halted().await, 1);
    ends.settle(&run).await;
    assert_eq!((dead(&run), ends.written()), (vec![], all(0..5)));
}

#[tokio::test(start_paused = true)]
async fn invalid_utf8_becomes_a_dead_letter_with_its_bytes() {
    let ends = Ends::default();
    let pushed = ends.source.push(Message::new(&b"\xff\xfe"[..]).with_key(&b"\xff"[..]));
    let run = TestRun::start(ends.plain().lane(|number: &u32| *number));
    assert_eq!(run.outcome(&pushed).await, Stage::Dead);
    let letter = &run.store().dead_letters()[0];
    assert_eq!((&letter.message.payload()[..], &*letter.step), (&b"\xff\xfe"[..], "decode"));
}

#[tokio::test(start_paused = true)]
async fn a_message_of_100_mb_leaves_an_excerpt_and_a_hole() {
    let ends = Ends::default();
    let (large, next) = (ends.source.push(Message::new(vec![0; 100_000_000])), ends.push(1..2));
    let run = TestRun::start(ends.plain());
    assert_eq!([run.outcome(&large).await, run.outcome(&next).await], [Stage::Dead, Stage::Done]);
    let (letter, hole) = (&run.store().dead_letters()[0], &run.store().holes()[0]);
    assert!(letter.message.size() < 5_000 && letter.truncated_from >= Some(100_000_000));
    assert!(hole.positions == (0..1) && hole.cause.contains("exceeds limit"));
}
