//! A drain finishes or returns every message.

use super::*;

async fn time_drain(run: &TestRun) -> Duration {
    let began = Instant::now();
    run.drain().await;
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_drain_writes_10_000_messages_of_half_full_batches_within_a_second() {
    let ends = Ends::default();
    ends.push_lanes(0..10_000, 40);
    ends.sink.faults().always(Fault::Slow(10 * MILLI));
    let route = ends.route().key(|number| number % 40).within(3_600 * SECOND);
    let run = TestRun::start(ends.flow().routes([route]).in_flight(20_000));
    run.until(|status| status.in_flight == 10_000).await;
    assert!(time_drain(&run).await <= SECOND);
    assert_eq!((ends.source.unacknowledged(), run.store().counts().done), (0, 10_000));
}

#[tokio::test(start_paused = true)]
async fn a_drain_returns_the_messages_that_slow_steps_have_not_begun() {
    let (ends, store) = (Ends::queue(), TestStore::default());
    ends.push(0..12_000);
    let run = TestRun::start_on(&store, "first", ends.checked(|_| pause(100 * MILLI)));
    run.until(|status| status.in_flight == 10_000).await;
    assert!(time_drain(&run).await <= SECOND);
    assert_eq!(ends.source.unacknowledged(), 12_000 - ends.written().len() as u64);
    ends.settle(&TestRun::start_on(&store, "second", ends.plain())).await;
    assert_eq!((ends.written().len(), store.counts().done), (12_000, 12_000));
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_for_a_retry_that_is_due_soon() {
    let ends = Ends::default();
    let pushed = ends.push(0..3);
    ends.sink.faults().next(1, Fault::Unavailable);
    let run = TestRun::start(ends.plain());
    run.until(|status| status.failures == 1).await;
    run.drain().await;
    assert!(pushed.is_acknowledged());
}

#[tokio::test(start_paused = true)]
async fn a_drain_does_not_wait_for_a_sink_that_is_down() {
    let ends = Ends::default();
    ends.push(0..3);
    ends.sink.faults().always(Fault::Unavailable);
    let run = TestRun::start(ends.plain());
    run.until(|status| status.failures == 1).await;
    assert!(time_drain(&run).await <= SECOND && ends.source.unacknowledged() == 3);
}

#[tokio::test(start_paused = true)]
async fn a_drain_does_not_wait_for_a_source_that_is_connecting() {
    let ends = Ends::default();
    let source = sessions::Scripted::new(|_, _| std::future::pending());
    let run = TestRun::start(ends.plain().with_source(source));
    sleep(SECOND).await;
    assert_eq!(time_drain(&run).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_drain_abandons_a_sink_and_a_ledger_that_hang() {
    let ends = Ends::default();
    let run = TestRun::start(ends.plain());
    run.outcome(&ends.push(0..1)).await;
    ends.sink.faults().always(Fault::Hang);
    run.store().faults().always(Fault::Hang);
    ends.push(1..2);
    run.until(|status| status.in_flight == 1).await;
    assert!(time_drain(&run).await <= 11 * SECOND && ends.source.unacknowledged() == 1);
    assert_eq!(run.runner.status().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_source_that_waits_to_deliver_gets_the_last_acknowledgement() {
    let (ends, committed) = (Ends::default(), Arc::new(parking_lot::Mutex::new(0)));
    let shared = Arc::clone(&committed);
    let source = sessions::Scripted::new(move |feed, mut acks| {
        let committed = Arc::clone(&shared);
        async move {
            let partition = feed.assign("log", Numbering::Log).await?;
            for position in 0.. {
                partition.deliver(vec![Delivery::new(Message::new("1"), position)]).await;
                while let Some(ack) = futures_util::FutureExt::now_or_never(acks.next()) {
                    let Some(ack) = ack else { return Ok(()) };
                    *committed.lock() = ack.next;
                }
            }
            Ok(())
        }
    });
    ends.sink.faults().always(Fault::Slow(100 * MILLI));
    let run = TestRun::start(ends.plain().with_source(source).in_flight(5));
    sleep(SECOND).await;
    assert!(time_drain(&run).await <= SECOND);
    assert_eq!(*committed.lock(), ends.written().len() as u64);
}
