//! Alarms, metrics and the facts for a review. They are measured on request, so an idle node is quiet.

use std::{any::Any, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use purlin_core::watch;
use purlin_host::{
    Alarm, Facts,
    measure::{EventFacts, ITEMS_MAX, keep_worst, shortened},
};
use tokio::time::{Instant, timeout};

use crate::{EventStore, Scope, SubscriptionStatus, backend::Freshness, replicated::Replicated};

/// A measurement is reused for this long.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// How long a request waits for a new measurement, before it takes the previous one.
const WAIT: Duration = Duration::from_millis(400);
const MEASURE_WITHIN: Duration = Duration::from_secs(12);
/// The collecting node of a review waits 2 s for a member, and 5 s for itself.
const MEMBER_WITHIN: Duration = Duration::from_millis(1_500);
const COLLECTOR_WITHIN: Duration = Duration::from_secs(4);
const LAG_ALARM_MS: u64 = 60_000;
/// The failures of one event from which its lane counts as blocked.
const BLOCKED_TRIES: u32 = 5;

/// The head and the subscriptions of a scope, or why it did not answer.
type Measured = (String, Result<(u64, Vec<SubscriptionStatus>), String>);

#[derive(Debug, Default)]
struct Latest {
    scopes: Arc<[Measured]>,
    at: Option<Instant>,
    is_running: bool,
}

/// Measures in the background, because a slow back end must not delay an alarm list.
#[derive(Debug)]
pub(super) struct Monitor(Arc<watch::Sender<Latest>>);

impl Default for Monitor {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(Latest::default())))
    }
}

fn measure(
    scope: Scope,
    age: Freshness,
    with_subscriptions: bool,
    within: Duration,
) -> BoxFuture<'static, Measured> {
    Box::pin(async move {
        let measured = timeout(within, async {
            let head = scope.backend().await?.info(age).await?.head;
            let subscriptions =
                if with_subscriptions { scope.statuses(age).await? } else { Vec::new() };
            Ok::<_, crate::EventError>((head, subscriptions))
        });
        let late = |_| Err(format!("no answer within {within:?}"));
        let measured = measured.await.map_or_else(late, |it| it.map_err(|error| error.to_string()));
        (scope.name().to_owned(), measured)
    })
}

impl Monitor {
    async fn latest(&self, store: &EventStore) -> Arc<[Measured]> {
        let scopes = store.opened();
        let starts = self.0.send_if_modified(|latest| {
            let is_due = !scopes.is_empty() && latest.at.is_none_or(|at| at.elapsed() >= FRESH_FOR);
            is_due && !std::mem::replace(&mut latest.is_running, true)
        });
        if starts {
            let latest = Arc::clone(&self.0);
            store.0.runtime.tasks.add(Box::pin(async move {
                let each = scopes
                    .into_iter()
                    .map(|it| measure(it, Freshness::Monotonic, true, MEASURE_WITHIN));
                let scopes = join_all(each).await.into();
                latest.send_replace(Latest { scopes, at: Some(Instant::now()), is_running: false });
            }));
        }
        let mut changes = self.0.subscribe();
        timeout(WAIT, async { drop(changes.wait_for(|latest| !latest.is_running).await) })
            .await
            .ok();
        Arc::clone(&self.0.borrow().scopes)
    }

    pub(super) async fn alarms(&self, store: &EventStore) -> Vec<Alarm> {
        let mut alarms = Vec::new();
        for (scope, measured) in self.latest(store).await.iter() {
            match measured {
                Ok((_, all)) => {
                    alarms.extend(all.iter().flat_map(|it| alarms_of(scope, it)).take(ITEMS_MAX))
                }
                Err(why) => alarms.push(Alarm::error(
                    "event_store",
                    format!("scope {scope} does not answer: {why}"),
                )),
            }
        }
        alarms
    }

    #[expect(clippy::cast_precision_loss, reason = "gauges need not be exact")]
    pub(super) async fn publish(&self, store: &EventStore) {
        for (scope, measured) in self.latest(store).await.iter() {
            let Ok((head, all)) = measured else { continue };
            let labels = [("scope", scope.clone())];
            let lag_ms = all.iter().filter(|it| !it.is_rebuilding).map(|it| it.lag_ms).max();
            let dead_letters: u64 = all.iter().map(|it| it.dead_letters).sum();
            metrics::gauge!("purlin_events_head", &labels).set(*head as f64);
            metrics::gauge!("purlin_events_lag_seconds_max", &labels)
                .set(lag_ms.unwrap_or(0) as f64 / 1e3);
            metrics::gauge!("purlin_events_dead_letters", &labels).set(dead_letters as f64);
        }
    }
}

fn alarms_of(scope: &str, status: &SubscriptionStatus) -> impl Iterator<Item = Alarm> + use<> {
    let name = &status.name;
    let blocked = status.lanes.iter().find(|lane| lane.tries >= BLOCKED_TRIES).map(|lane| {
        let (position, error) =
            (lane.failing.unwrap_or(0), lane.error.as_deref().unwrap_or_default());
        let text = format!(
            "{name} in scope {scope} keeps failing at event {position}: {}",
            shortened(error)
        );
        Alarm::warning("event_lag", text)
    });
    let mut waiting = status.lanes.iter().filter(|lane| lane.failing.is_none());
    let obstacle = waiting.find_map(|lane| lane.error.as_deref()).map(|error| {
        Alarm::warning("event_lag", format!("{name} in scope {scope} {}", shortened(error)))
    });
    // A rebuild begins with the oldest event, so its lag says nothing.
    let late = (status.lag_ms >= LAG_ALARM_MS && !status.is_rebuilding).then(|| {
        let seconds = status.lag_ms / 1_000;
        let text =
            format!("{name} in scope {scope} is {seconds} s behind: check that a node runs it");
        Alarm::warning("event_lag", text)
    });
    let parked = (status.dead_letters > 0).then(|| {
        let count = status.dead_letters;
        let text =
            format!("{name} in scope {scope} has dead letters ({count}): replay or discard them");
        Alarm::warning("dead_letters", text)
    });
    blocked.or(obstacle).or(late).into_iter().chain(parked).map(|alarm| alarm.cluster_wide(None))
}

pub(super) async fn add_facts(store: &EventStore, facts: &mut Facts) {
    let scopes = store.opened();
    if scopes.is_empty() {
        return;
    }
    facts.used("events");
    facts.limit("events.scopes_max", scopes.len() as u64, store.0.scopes_max as u64);
    let mut found = EventFacts::default();
    let damage = |scope: &Scope| {
        let backend: &Replicated = (scope.0.backend.get()? as &dyn Any).downcast_ref()?;
        Some(shortened(&format!("{scope:?} is damaged: {}", backend.client.damage()?)))
    };
    found.errors.extend(scopes.iter().filter_map(damage));
    let is_collector = facts.is_collector();
    let within = if is_collector { COLLECTOR_WITHIN } else { MEMBER_WITHIN };
    let each = scopes.into_iter().map(|it| measure(it, Freshness::Latest, is_collector, within));
    for (scope, measured) in join_all(each).await {
        let (_, all) = measured.unwrap_or_else(|why| {
            found.errors.push(shortened(&format!("scope {scope}: {why}")));
            Default::default()
        });
        for status in all {
            let name = format!("{scope}/{}", status.name);
            let lag_ms = if status.is_rebuilding { 0 } else { status.lag_ms };
            keep_worst(&mut found.lag_ms, (name.clone(), lag_ms), |it| it.1);
            keep_worst(&mut found.dead_letters, (name, status.dead_letters), |it| it.1);
        }
    }
    found.errors.truncate(ITEMS_MAX);
    facts.node.events = Some(found);
}
