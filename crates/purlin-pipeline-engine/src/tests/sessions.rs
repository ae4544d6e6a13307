//! Connections, leases, revocations, silence and holes.

use super::*;

type Script = Box<dyn Fn(Feed, Acks) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync>;

/// A source whose sessions are a closure.
pub(super) struct Scripted(Script, Placement);

impl Scripted {
    pub(super) fn new<F>(session: impl Fn(Feed, Acks) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        Self(Box::new(move |feed, acks| Box::pin(session(feed, acks))), Placement::EveryNode)
    }
}

impl Source for Scripted {
    fn describe(&self) -> Description {
        Description::default()
    }

    fn placement(&self) -> Placement {
        self.1.clone()
    }

    fn run(&self, feed: Feed, acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        self.0(feed, acks)
    }
}

fn deliveries(positions: Range<u64>) -> Vec<Delivery> {
    positions.map(|at| Delivery::new(Message::new(at.to_string()), at)).collect()
}

/// Starts a pipeline, and returns the first session of its source.
async fn start_by_hand(pipeline: Pipeline) -> (TestRun, Feed, Acks) {
    let (sender, mut sessions) = tokio::sync::mpsc::unbounded_channel();
    let run = TestRun::start(pipeline.with_source(Scripted::new(move |feed, acks| {
        drop(sender.send((feed, acks)));
        std::future::pending()
    })));
    let (feed, acks) = sessions.recv().await.unwrap();
    (run, feed, acks)
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_is_down_at_the_start_is_reported_until_it_answers() {
    let ends = Ends::default();
    ends.push(0..3);
    ends.source.faults().always(Fault::Fail(Failure::unavailable("the password has expired")));
    let run = TestRun::start(ends.plain());
    sleep(60 * SECOND).await;
    let Status { state, error, .. } = run.status().await;
    assert_eq!((state, &*error.unwrap()), (State::Connecting, "source: the password has expired"));
    ends.source.faults().clear();
    assert_eq!(ends.settle(&run).await.error, None);
}

#[tokio::test(start_paused = true)]
async fn a_source_that_fails_after_each_connection_is_never_shown_as_running() {
    let sessions = Counter::default();
    let source = Scripted::new(move |feed, mut acks| {
        let session = sessions.add();
        async move {
            feed.assign("file", Numbering::Log).await?;
            if session < 10 {
                sleep(SECOND).await;
                return Err("the file is not UTF-8".into());
            }
            acks.closed().await;
            Ok(())
        }
    });
    let run = TestRun::start(Ends::default().plain().with_source(source));
    run.until(|it| it.error.is_some()).await;
    for _ in 0..100 {
        assert_eq!(run.status().await.state, State::Connecting);
        sleep(100 * MILLI).await;
    }
    run.until(|it| it.state == State::Running && it.error.is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn a_session_that_panics_or_never_connects_is_started_again() {
    let (ends, sessions) = (Ends::default(), Counter::default());
    let source = Scripted::new(move |feed, mut acks| {
        let session = sessions.add();
        async move {
            assert!(session > 0, "the connector has a bug");
            if session > 1 {
                feed.connected();
            }
            acks.closed().await;
            Ok(())
        }
    });
    let run = TestRun::start(ends.plain().with_source(source));
    run.until(|it| it.error.as_ref().is_some_and(|it| it.contains("has a bug"))).await;
    run.until(|it| it.error.as_ref().is_some_and(|it| it.contains("not connected"))).await;
    run.until(|it| it.state == State::Running).await;
}

#[tokio::test(start_paused = true)]
async fn a_crash_repeats_what_the_ledger_lacks_and_counts_it_once() {
    let (ends, store) = (Ends::default(), TestStore::default());
    let run = TestRun::start_on(
        &store,
        "first",
        ends.flow().routes([ends.route().size(5).within(9 * SECOND)]),
    );
    ends.push(0..8);
    sleep(2 * SECOND).await;
    run.crash().await;
    ends.settle(&TestRun::start_on(&store, "second", ends.plain())).await;
    assert_eq!(ends.written(), all(0..8));
    assert_eq!(store.counts(), Counts { read: 11, done: 8, repeated: 3, ..Counts::default() });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_hangs_does_not_finish_after_a_crash() {
    for _ in 0..200 {
        let ends = Ends::default();
        ends.sink.faults().always(Fault::Hang);
        let run = TestRun::start(ends.plain());
        ends.push(0..1);
        run.until(|status| status.sinks[0].waiting == 1).await;
        run.crash().await;
        ends.sink.faults().clear();
        tokio::task::yield_now().await;
        assert_eq!(ends.written(), all(0..0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_revoked_partition_loses_its_half_full_batch_and_gets_no_acknowledgement() {
    let ends = Ends::default();
    let (run, feed, mut acks) =
        start_by_hand(ends.flow().routes([ends.route().within(SECOND)])).await;
    let revoked = feed.assign("revoked", Numbering::Log).await.unwrap();
    let kept = feed.assign("kept", Numbering::Log).await.unwrap();
    revoked.deliver(deliveries(0..3)).await;
    kept.deliver(deliveries(10..12)).await;
    run.until(|status| status.sinks[0].waiting == 5).await;
    revoked.revoke();
    let ack = acks.next().await.unwrap();
    assert_eq!((ack.partition.name(), ack.next, ends.written()), ("kept", 12, vec![10, 11]));
    run.drain().await;
    assert!(acks.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_another_has_fenced_changes_no_ledger_and_gets_no_acknowledgement() {
    let ends = Ends::default();
    let (run, feed, mut acks) = start_by_hand(ends.plain()).await;
    let old = feed.assign("log", Numbering::Log).await.unwrap();
    run.store().rewind("log", 0);
    old.deliver(deliveries(0..3)).await;
    run.until(|status| status.counts.done == 3 && status.partitions.is_empty()).await;
    run.drain().await;
    assert!(acks.next().await.is_none() && run.store().counts() == Counts::default());
}

#[tokio::test(start_paused = true)]
async fn a_partition_that_delivers_nothing_despite_a_lag_is_silent_within_10_s() {
    let ends = Ends::default();
    ends.sink.faults().always(Fault::Slow(10 * MILLI));
    let (run, feed, _acks) = start_by_hand(ends.plain().in_flight(5)).await;
    let mut partitions = Vec::new();
    for name in ["busy", "idle", "stuck", "mute"] {
        partitions.push(feed.assign(name, Numbering::Log).await.unwrap());
    }
    for second in 0..10 {
        // Each burst fills the pipeline for a moment.
        partitions[0].deliver(deliveries(second * 10..second * 10 + 10)).await;
        partitions[1].progress(Progress::new().lag(0));
        partitions[2].progress(Progress::new().lag(7));
        sleep(SECOND).await;
    }
    let silent = Vec::from_iter(run.status().await.partitions.iter().map(|it| it.is_silent));
    assert_eq!(silent, [false, false, true, true]);
    run.until(|status| status.partitions.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_source_keeps_its_session() {
    let ends = Ends::default();
    let run = TestRun::start(ends.plain());
    sleep(300 * SECOND).await;
    assert_eq!(run.outcome(&ends.push(0..1)).await, Stage::Done);
    assert_eq!(run.store().partitions()[TestSource::PARTITION].generation, 1);
}

#[tokio::test(start_paused = true)]
async fn a_leased_part_is_read_by_one_node_at_a_time() {
    let (ends, store) = (Ends::default(), TestStore::default());
    let start = |node| {
        let Scripted(script, _) = Scripted::new(|feed, mut acks| async move {
            feed.assign(feed.part().unwrap(), Numbering::Log).await?;
            acks.closed().await;
            Ok(())
        });
        let source = Scripted(script, Placement::Leased(vec!["file".to_owned()]));
        TestRun::start_on(&store, node, ends.plain().with_source(source))
    };
    let (first, second) = (start("first"), start("second"));
    first.until(|status| status.state == State::Running).await;
    assert_eq!(second.status().await.state, State::Standby);
    store.expire_leases();
    second.until(|status| status.state == State::Running).await;
    assert_eq!(first.status().await.state, State::Standby);
    second.drain().await;
    first.until(|status| status.state == State::Running).await;
}

#[tokio::test(start_paused = true)]
async fn lanes_make_one_node_read_a_broker_that_gives_any_message_to_any_node() {
    for (has_lanes, expected) in [(false, State::Running), (true, State::Standby)] {
        let store = TestStore::default();
        let start = |node| {
            let Scripted(script, _) = Scripted::new(|feed, mut acks| async move {
                feed.connected();
                acks.closed().await;
                Ok(())
            });
            let plain = Ends::default().plain().with_source(Scripted(script, Placement::AnyNode));
            TestRun::start_on(&store, node, if has_lanes { plain.lane_of(|_| None) } else { plain })
        };
        let (first, second) = (start("first"), start("second"));
        first.until(|status| status.state == State::Running).await;
        sleep(SECOND).await;
        assert_eq!(second.status().await.state, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_log_is_finished_after_its_last_message_is_settled() {
    let ends = Ends::default();
    let (run, feed, _acks) = start_by_hand(ends.checked(|_| pause(SECOND))).await;
    let partition = feed.assign("rotated", Numbering::Log).await.unwrap();
    partition.finish(3);
    partition.deliver(deliveries(0..3)).await;
    run.until(|_| run.store().partitions()["rotated"].is_finished).await;
    assert_eq!((run.store().counts().done, run.status().await.partitions), (3, vec![]));
}

#[tokio::test(start_paused = true)]
async fn a_rewind_repeats_messages_and_counts_them_as_repeated() {
    let ends = Ends::default();
    let run = TestRun::start(ends.plain());
    run.outcome(&ends.push(0..5)).await;
    run.rewind(TestSource::PARTITION, 3).await;
    run.until(|_| run.store().counts().repeated == 2).await;
    assert_eq!((ends.written(), run.store().counts().done), (vec![0, 1, 2, 3, 4, 3, 4], 5));
}

#[tokio::test(start_paused = true)]
async fn moving_past_a_halted_message_ends_the_halt_and_leaves_a_hole() {
    let ends = Ends::default();
    ends.push(0..5);
    ends.reject_at_sink(2);
    let run = TestRun::start(ends.plain().on_failure(OnFailure::Halt));
    run.until(|status| status.state == State::Halted && ends.source.unacknowledged() == 3).await;
    run.rewind(TestSource::PARTITION, 4).await;
    ends.settle(&run).await;
    assert_eq!((ends.written(), &run.store().holes()[0].positions), (vec![0, 1, 4], &(2..4)));
}
