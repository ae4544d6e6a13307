//! The cases for a sink. A [`TestSource`] feeds it.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use super::{ALL, Ability, Case, PART, SinkSystem, Target, numbers, part};
use crate::{
    Message, Pipeline, Route,
    testing::{Fault, TestRun, TestSource, TestStore, eventually},
};

/// How long a case watches that a write to an unreachable server does not succeed.
const WATCH_FOR: Duration = Duration::from_millis(500);
/// The timeout of writes to a stalled server, and otherwise.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `cases`, usually [`Case::ALL`], against the sink of `system`. Returns those that it could run.
///
/// # Panics
/// If a case fails. The message names the case's target.
pub async fn check_sink(system: &impl SinkSystem, cases: &[Case]) -> Vec<Case> {
    let has = |ability| system.abilities().contains(&ability);
    let applies = |case: &Case| match case {
        Case::BrokerKilled => has(Ability::Kill),
        Case::ConnectionCut => has(Ability::Cut),
        Case::SlowSink => system.proxy().is_some(),
        Case::Poison => system.poison().is_some(),
        Case::Deleted => false,
        _ => true,
    };
    let cases = Vec::from_iter(cases.iter().copied().filter(applies));
    for &case in &cases {
        let target = Box::pin(Target::create(system, "sink", case)).await;
        let (source, store) = (TestSource::default(), TestStore::default());
        let check = Check { target, case, source, store };
        match case {
            Case::BytesKept => Box::pin(check.bytes_kept()).await,
            Case::Poison => Box::pin(check.poison()).await,
            Case::NodeKilled | Case::Drain => Box::pin(check.restarted()).await,
            _ => Box::pin(check.interrupted()).await,
        }
    }
    cases
}

struct Check<'a, S> {
    target: Target<'a, S>,
    case: Case,
    source: TestSource,
    store: TestStore,
}

impl<S: SinkSystem> Check<'_, S> {
    async fn bytes_kept(&self) {
        let sent = self.target.awkward_messages();
        sent.iter().for_each(|message| drop(self.source.push(message.clone())));
        let received = self.finish(&self.start(), 0).await;
        self.target.assert_kept(&sent, &received);
        self.target.assert_in_order(&received);
    }

    async fn poison(&self) {
        // The poison is inside a batch.
        self.push(0..PART + 5);
        let poison = self.target.system.poison().map(|it| self.source.push(it).position());
        self.push(PART + 5..ALL.end);
        self.finish(&self.start(), 1).await;
        let dead = self.store.dead_letters()[0].message.origin().map(|origin| origin.position);
        assert_eq!(dead, poison, "{}: the position of the dead letter", self.target.name);
    }

    async fn restarted(&self) {
        let run = self.start_and_settle().await;
        self.push(part(1));
        if self.case == Case::NodeKilled {
            // What the sink now accepts is not recorded, so the next run writes it again.
            self.store.faults().always(Fault::Hang);
            run.until(|status| status.sinks[0].written > PART).await;
        } else {
            run.until(|status| status.counts.read > PART).await;
            run.drain().await;
        }
        run.crash().await;
        self.store.faults().clear();
        self.push(part(2));
        self.finish(&self.start(), 0).await;
    }

    async fn interrupted(&self) {
        let (run, system) = (self.start_and_settle().await, self.target.system);
        let proxy = system.proxy().filter(|_| self.case != Case::BrokerKilled);
        proxy.inspect(|proxy| proxy.stall());
        if self.case == Case::BrokerKilled {
            system.kill().await;
        }
        self.push(part(1));
        run.until(|status| status.counts.read > PART).await;
        if self.case == Case::ConnectionCut {
            system.cut().await;
        } else {
            let failed = run.until(|status| status.failures > 0);
            let limit = if self.case == Case::SlowSink { Duration::MAX } else { WATCH_FOR };
            drop(tokio::time::timeout(limit, failed).await);
            let written = run.status().await.sinks[0].written;
            assert_eq!(written, PART, "{}: a write without a server succeeded", self.target.name);
        }
        proxy.inspect(|proxy| proxy.resume());
        if self.case == Case::BrokerKilled {
            system.restart().await;
        }
        self.push(part(2));
        self.finish(&run, 0).await;
    }

    fn start(&self) -> TestRun {
        let Target { system, name } = &self.target;
        let timeout = if self.case == Case::SlowSink { SHORT_TIMEOUT } else { TIMEOUT };
        let route = Route::sink("test", system.sink(name)).size(10).timeout(timeout);
        let pipeline = Pipeline::read::<Message>(name, self.source.clone()).routes([route]);
        TestRun::start_on(&self.store, "test", pipeline)
    }

    async fn start_and_settle(&self) -> TestRun {
        self.push(part(0));
        let run = self.start();
        self.until_acknowledged(&run).await;
        run
    }

    fn push(&self, numbers: Range<u64>) {
        numbers.for_each(|number| drop(self.source.push(self.target.message(number))));
    }

    async fn until_acknowledged(&self, run: &TestRun) {
        let look = || async {
            if self.source.unacknowledged() == 0 { Ok(()) } else { Err(run.status().await) }
        };
        eventually(&format!("all writes to {}", self.target.name), look).await;
    }

    /// Waits for all writes, drains the pipeline, and compares the ledger with the target's messages.
    async fn finish(&self, run: &TestRun, dead: u64) -> Vec<Message> {
        self.until_acknowledged(run).await;
        run.drain().await;
        let (Target { system, name }, counts) = (&self.target, self.store.counts());
        let letters = self.store.dead_letters();
        let causes = BTreeSet::from_iter(letters.iter().map(|letter| &letter.error));
        assert_eq!(
            (counts.done, counts.dead),
            (ALL.end, dead),
            "{name}: done and dead: {causes:?}"
        );
        assert_eq!(self.store.holes(), [], "{name}: no message was deleted");
        let received = system.read_back(name).await;
        assert_eq!(numbers(&received), ALL.collect(), "{name}: the messages in the target");
        if self.target.has(Ability::Deduplicates) {
            assert_eq!(received.len() as u64, ALL.end, "{name}: a message was written twice");
        }
        received
    }
}
