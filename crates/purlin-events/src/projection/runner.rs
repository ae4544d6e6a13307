//! The task that runs the generations of one projection on one node.

use std::{collections::BTreeMap, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use tokio::{task::JoinSet, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{
    Projection, Sink,
    control::{self, Control},
};
use crate::{
    Consumer, EventError, HandlerError, OnFailure, Query, Running, Scope, StoreError, Subscription,
    backend::{Commit, Freshness},
    limits::check_name,
    subscription::{State, describe_panic},
};

/// How often the control record is read, and how often while a generation is being built.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const BUILD_INTERVAL: Duration = Duration::from_millis(100);
/// A batch is one transaction, so a short claim suffices. It bounds the pause after a node is lost.
const ACK_WITHIN: Duration = Duration::from_secs(10);

struct Runner<S> {
    scope: Scope,
    sink: Arc<S>,
    name: &'static str,
    version: u32,
    definition: Subscription,
    /// Stops the consumer of each generation that runs here.
    running: BTreeMap<u64, CancellationToken>,
    tasks: JoinSet<()>,
    /// The head at the previous check. A generation that has passed it has caught up.
    target: Option<u64>,
    /// The version of the last restore that is known not to have changed the read model.
    restore: u64,
}

pub(super) async fn start<P: Projection>(
    scope: &Scope,
    sink: impl Sink,
) -> Result<Running, EventError> {
    check_name("projection", P::NAME)?;
    let definition = Subscription::new(P::NAME, Query::all().of_kinds(P::TYPES.iter().copied()));
    let definition = P::options(definition.on_failure(OnFailure::Retry).ack_within(ACK_WITHIN));
    definition.check()?;
    P::TYPES.iter().zip(P::PATHS).for_each(|(name, path)| scope.expect_type(name, *path));
    if State::find(scope, P::NAME, Freshness::Latest).await?.is_some() {
        return Err(EventError::Invalid(format!("a subscription has the name {}", P::NAME)));
    }
    let mut runner = Runner {
        scope: scope.clone(),
        sink: Arc::new(sink),
        name: P::NAME,
        version: P::VERSION,
        definition,
        running: BTreeMap::new(),
        tasks: JoinSet::new(),
        target: None,
        restore: 0,
    };
    // The first check reports a failing setup to the caller.
    match Box::pin(runner.check()).await {
        Ok(_) => {
            let (control, _) = scope.control(P::NAME, Freshness::Monotonic).await?;
            if control.running(P::VERSION).is_empty() {
                let text = "a greater version has replaced this one: after a rollback, rebuild it";
                tracing::warn!(scope = scope.name(), projection = P::NAME, "{text}");
            }
            Ok(Running::spawn(scope, |stop| runner.run(stop)))
        }
        Err(error) if error.is_temporary => Err(StoreError::Unavailable(error.text).into()),
        Err(error) => Err(EventError::Invalid(format!("cannot start {}: {}", P::NAME, error.text))),
    }
}

impl<S: Sink> Runner<S> {
    async fn run(mut self, stop: CancellationToken) {
        let mut last_error = None;
        while let Some(checked) = stop.run_until_cancelled(Box::pin(self.check())).await {
            let pause = if checked == Ok(true) { BUILD_INTERVAL } else { CHECK_INTERVAL };
            let error = checked.err().filter(|error| !error.is_temporary).map(|error| error.text);
            if error.is_some() && error != last_error {
                tracing::warn!(
                    scope = self.scope.name(),
                    projection = self.name,
                    error,
                    "retrying"
                );
            }
            last_error = error;
            stop.run_until_cancelled(sleep(pause)).await;
        }
        self.running.values().for_each(CancellationToken::cancel);
        while self.tasks.join_next().await.is_some() {}
    }

    /// Follows the control record. Returns whether a generation of this version is being built.
    async fn check(&mut self) -> Result<bool, HandlerError> {
        let (name, version) = (self.name, self.version);
        let (mut control, mut revision) = self.scope.control(name, Freshness::Monotonic).await?;
        let before = control.clone();
        control.enter(version);
        if control != before {
            self.scope.change_control(name, |control| control.enter(version)).await?;
            (control, revision) = self.scope.control(name, Freshness::Monotonic).await?;
        }
        let wanted = control.running(version);
        let is_unwanted = |number: &u64, _: &mut _| wanted.iter().all(|(it, _)| it != number);
        self.running.extract_if(.., is_unwanted).for_each(|(_, stop)| stop.cancel());
        while self.tasks.try_join_next().is_some() {}
        // A consumer ends if a recovery has lost its subscription.
        self.running.retain(|_, stop| !stop.is_cancelled());
        for &(number, is_live) in &wanted {
            if !self.running.contains_key(&number) {
                self.begin(number, is_live, revision).await?;
            }
        }
        if let [(number, true)] = wanted[..] {
            self.rebuild_if_restored(number).await?;
        }
        if !control.retired.is_empty() {
            self.scope.clear_retired(name).await?;
        }
        match wanted.iter().find(|(number, is_live)| !is_live && self.running.contains_key(number))
        {
            Some((number, _)) => self.approach(*number, control, revision).await.map(|()| true),
            None => Ok(false),
        }
    }

    /// Replaces the live generation `number` if a restore has changed its read model.
    async fn rebuild_if_restored(&mut self, number: u64) -> Result<(), HandlerError> {
        let (restoring, version) = (&self.scope.0.runtime.restoring, self.version);
        let restore = restoring.version();
        if restore == self.restore || restoring.unfinished().is_some() {
            return Ok(());
        } else if !self.sink.is_restored().await? {
            self.restore = restore;
            return Ok(());
        }
        tracing::warn!(
            scope = self.scope.name(),
            projection = self.name,
            "rebuilding after a restore"
        );
        self.scope.change_control(self.name, |control| control.replace(number, version)).await?;
        Ok(())
    }

    /// Starts the consumer of a generation, unless the control record has changed since `revision`.
    async fn begin(
        &mut self,
        number: u64,
        is_live: bool,
        revision: u64,
    ) -> Result<(), HandlerError> {
        let prepared = AssertUnwindSafe(self.sink.prepare(number, is_live)).catch_unwind().await;
        let mut commit = prepared.map_err(|panic| describe_panic(&*panic))??;
        commit.checks.push((control::key(self.name), revision));
        let name = control::subscription(self.name, number);
        let mut definition = self.definition.clone();
        definition.name.clone_from(&name);
        if State::define(&self.scope, definition, commit, crate::OtherTypes::Keep).await? {
            let (sink, stop) =
                (Arc::clone(&self.sink), self.scope.0.runtime.stopping.child_token());
            let mut consumer = Consumer::new(&self.scope, name);
            consumer.handled = Some(Arc::new(self.definition.query.clone()));
            let consuming = consumer.consume(
                Arc::new(move |batch| {
                    let sink = Arc::clone(&sink);
                    Box::pin(async move { sink.handle(number, batch).await })
                }),
                stop.clone(),
            );
            let ended = stop.clone().drop_guard();
            self.tasks.spawn(async move {
                consuming.await;
                drop(ended);
            });
            self.running.insert(number, stop);
        }
        Ok(())
    }

    /// Freezes the live generation once `number` has caught up, and swaps once it has overtaken it.
    async fn approach(
        &mut self,
        number: u64,
        mut control: Control,
        revision: u64,
    ) -> Result<(), HandlerError> {
        let (scope, name) = (&self.scope, self.name);
        let building = Consumer::new(scope, control::subscription(name, number));
        let mut commit = Commit::default();
        let head = scope.info().await?.head;
        // Under load the head always moves, so a generation must pass an earlier head.
        let target = self.target.replace(head).unwrap_or(head);
        if !building.has_passed(target).await? {
            return Ok(());
        }
        if let Some(live) = control.live(name).filter(|_| !control.is_frozen) {
            if let Some(state) = State::find(scope, &live, Freshness::Latest).await? {
                state.delete(&mut commit);
            }
            control.is_frozen = true;
        } else {
            // This head was read after the freeze, so it covers everything that readers have seen.
            let patience = tokio::time::Instant::now() + ACK_WITHIN;
            while !building.has_passed(head).await? {
                if tokio::time::Instant::now() >= patience {
                    return Ok(());
                }
                sleep(BUILD_INTERVAL / 10).await;
            }
            match self.sink.swap(number).await {
                // The status shows it. An error would keep a restarted service from running.
                Err(error) if !error.is_temporary => {
                    let why = Some(format!("cannot replace the live read model: {}", error.text));
                    if why != control.obstacle {
                        tracing::warn!(scope = scope.name(), projection = name, why, "retrying");
                        control.obstacle = why;
                        commit.replace(control::key(name), revision, &control);
                        scope.commit(&commit).await?;
                    }
                    sleep(CHECK_INTERVAL).await;
                    return Ok(());
                }
                swapped => swapped?,
            }
            control.swap();
            tracing::info!(scope = scope.name(), projection = name, "the new read model is live");
        }
        commit.replace(control::key(name), revision, &control);
        Ok(scope.commit(&commit).await.map(drop)?)
    }
}
