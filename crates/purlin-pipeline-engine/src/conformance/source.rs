//! The cases for a source. It feeds a [`TestSink`].

use std::{collections::BTreeSet, ops::Range, time::Duration};

use super::{ALL, Ability, Case, PART, SourceSystem, Target, number, numbers, part};
use crate::{
    Failure, Hole, Message, Notation, Numbering, Pipeline, Route,
    testing::{Fault, TestRun, TestSink, TestStore, eventually},
};

/// Less than one part, so that the source must wait for the pipeline.
const IN_FLIGHT: usize = 30;

/// Runs `cases`, usually [`Case::ALL`], against the source of `system`. Returns those that it could run.
///
/// # Panics
/// If a case fails. The message names the case's target.
pub async fn check_source(system: &impl SourceSystem, cases: &[Case]) -> Vec<Case> {
    let has = |ability| system.abilities().contains(&ability);
    let applies = |case: &Case| match case {
        Case::BrokerKilled => has(Ability::Kill),
        Case::ConnectionCut => has(Ability::Cut),
        Case::Deleted => has(Ability::Delete),
        _ => true,
    };
    let cases = Vec::from_iter(cases.iter().copied().filter(applies));
    for &case in &cases {
        let target = Box::pin(Target::create(system, "source", case)).await;
        let check = Check { target, sink: TestSink::default(), store: TestStore::default() };
        match case {
            Case::BytesKept => Box::pin(check.bytes_kept()).await,
            Case::BrokerKilled | Case::NodeKilled | Case::ConnectionCut => {
                Box::pin(check.interrupted(case)).await;
            }
            Case::SlowSink => Box::pin(check.slow_sink()).await,
            Case::Poison => Box::pin(check.poison()).await,
            Case::Deleted => Box::pin(check.deleted()).await,
            Case::Drain => Box::pin(check.drain()).await,
        }
    }
    cases
}

struct Check<'a, S> {
    target: Target<'a, S>,
    sink: TestSink,
    store: TestStore,
}

impl<S: SourceSystem> Check<'_, S> {
    async fn bytes_kept(&self) {
        let sent = self.target.awkward_messages();
        self.target.system.publish(&self.target.name, &sent).await;
        self.finish(&self.start(), ALL.collect()).await;
        self.target.assert_kept(&sent, &self.sink.messages());
        self.target.assert_in_order(&self.sink.messages());
    }

    async fn interrupted(&self, case: Case) {
        let (mut run, system) = (self.start_and_hold().await, self.target.system);
        match case {
            Case::BrokerKilled => {
                system.kill().await;
                // The acknowledgements of the held messages now find no server.
                self.sink.faults().clear();
                system.restart().await;
            }
            Case::ConnectionCut => system.cut().await,
            _ => {
                run.crash().await;
                run = self.start();
            }
        }
        self.sink.faults().clear();
        self.publish(part(2)).await;
        self.finish(&run, ALL.collect()).await;
    }

    async fn slow_sink(&self) {
        let (run, name) = (self.start_and_hold().await, &self.target.name);
        self.publish(part(2)).await;
        assert!(run.status().await.in_flight <= IN_FLIGHT, "{name}: too many messages in memory");
        if let Some(open) = self.target.system.unacknowledged(name).await {
            assert!(open >= 2 * PART, "{name}: only {open} unwritten messages are unacknowledged");
        }
        self.sink.faults().clear();
        self.sink.faults().always(Fault::Slow(Duration::from_millis(10)));
        self.finish(&run, ALL.collect()).await;
    }

    async fn poison(&self) {
        self.sink.check(|message| match number(message) {
            PART => Err(Failure::rejected("poison")),
            _ => Ok(()),
        });
        self.publish(ALL).await;
        self.finish(&self.start(), ALL.collect()).await;
        assert_eq!(numbers(&self.dead()), [PART].into(), "{}: dead letters", self.target.name);
    }

    async fn deleted(&self) {
        self.publish(part(0)).await;
        self.finish(&self.start(), part(0).collect()).await;
        self.publish(part(1)).await;
        self.target.system.delete(&self.target.name).await;
        self.publish(part(2)).await;
        let run = self.start();
        // Other positions do not count messages.
        let is_counted = self.store.partitions().values().all(|it| it.notation == Notation::Number);
        let size = |hole: &Hole| hole.positions.end - hole.positions.start;
        let missed = || self.store.holes().iter().map(size).sum::<u64>();
        self.until(&run, "a hole", || missed() >= if is_counted { PART } else { 1 }).await;
        self.settle(&run, &part(0).chain(part(2)).collect()).await;
        let (name, holes) = (&self.target.name, self.store.holes());
        assert!(!is_counted || missed() == PART, "{name}: {PART} were deleted, not {holes:?}");
        assert!(holes.iter().all(|it| !it.cause.is_empty()), "{name}: no cause in {holes:?}");
    }

    async fn drain(&self) {
        let run = self.start_and_hold().await;
        self.publish(part(2)).await;
        futures_util::future::join(run.drain(), async { self.sink.faults().clear() }).await;
        let (done, written) = (self.store.counts().done, self.sink.messages().len() as u64);
        let name = &self.target.name;
        assert!(done > PART, "{name}: the drain has finished no message");
        self.until_unacknowledged(ALL.end.saturating_sub(done)).await;
        self.finish(&self.start(), ALL.collect()).await;
        let repeated = self.sink.messages().len() as u64 - ALL.end;
        // A queue may deliver a message again after a timeout.
        assert!(
            !self.is(Numbering::Log) || repeated <= written - done,
            "{name}: {repeated} repeats"
        );
    }

    fn start(&self) -> TestRun {
        let Target { system, name } = &self.target;
        let route = Route::sink("test", self.sink.clone()).size(10);
        let pipeline = Pipeline::read::<Message>(name, system.source(name)).routes([route]);
        TestRun::start_on(&self.store, "test", pipeline.in_flight(IN_FLIGHT).spill_bytes(0))
    }

    /// Starts a pipeline that has settled the first part, and whose sink hangs in the second.
    async fn start_and_hold(&self) -> TestRun {
        self.publish(part(0)).await;
        let run = self.start();
        self.until(&run, "the first messages", || self.store.counts().done >= PART).await;
        self.until_unacknowledged(0).await;
        self.sink.faults().always(Fault::Hang);
        self.publish(part(1)).await;
        run.until(|status| status.sinks[0].waiting > 0).await;
        run
    }

    async fn publish(&self, numbers: Range<u64>) {
        let messages = Vec::from_iter(numbers.map(|number| self.target.message(number)));
        self.target.system.publish(&self.target.name, &messages).await;
    }

    /// As [`Check::settle`], and asserts that the ledger has no hole.
    async fn finish(&self, run: &TestRun, expected: BTreeSet<u64>) {
        self.settle(run, &expected).await;
        assert_eq!(self.store.holes(), [], "{}: no message was deleted", self.target.name);
    }

    /// Waits for the `expected` messages, drains the pipeline, and compares the ledger with the sink.
    async fn settle(&self, run: &TestRun, expected: &BTreeSet<u64>) {
        let (name, total) = (&self.target.name, expected.len() as u64);
        let arrived = || [self.sink.messages(), self.dead()].concat();
        self.until(run, "all messages", || numbers(&arrived()).is_superset(expected)).await;
        let settled = || self.store.counts().done + self.store.counts().dead;
        self.until(run, "all messages in the ledger", || settled() >= total).await;
        self.until_unacknowledged(0).await;
        run.drain().await;
        assert_eq!(numbers(&arrived()), *expected, "{name}: the messages that have arrived");
        // Without numbers, the ledger cannot recognise a repeated message.
        let most = if self.is(Numbering::Unnumbered) { arrived().len() as u64 } else { total };
        let counts = self.store.counts();
        assert!(settled() <= most && counts.read >= total, "{name}: {total} sent, but {counts:?}");
        if self.is(Numbering::Log) {
            self.target.assert_in_order(&self.sink.messages());
        }
    }

    async fn until(&self, run: &TestRun, what: &str, is_reached: impl Fn() -> bool) {
        let look =
            || async { if is_reached() { Ok(()) } else { Err((run.status().await, &self.store)) } };
        eventually(&format!("{what} of {}", self.target.name), look).await;
    }

    async fn until_unacknowledged(&self, count: u64) {
        let Target { system, name } = &self.target;
        let look = || async {
            system.unacknowledged(name).await.filter(|open| *open != count).map_or(Ok(()), Err)
        };
        eventually(&format!("{count} unacknowledged messages in {name}"), look).await;
    }

    fn dead(&self) -> Vec<Message> {
        self.store.dead_letters().into_iter().map(|letter| letter.message).collect()
    }

    fn is(&self, numbering: Numbering) -> bool {
        self.store.partitions().values().all(|ledger| ledger.numbering == numbering)
    }
}
