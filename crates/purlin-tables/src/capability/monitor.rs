//! Alarms, metrics and the facts for a review. They are measured on request, so an idle node is quiet.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use purlin_backend::StoreKind;
use purlin_host::{Alarm, Facts};
use tokio::time::timeout;

use crate::{
    Consistency, IndexState, Tables,
    definition::as_shard,
    machine::{Question, Schema},
    outbox::DEAD_LETTERS,
    store::{Freshness, Group, Store},
};

/// Below the time limits of an alarm list and of a scrape.
const LOCAL_WITHIN: Duration = Duration::from_millis(400);
/// The collecting node of a review waits 2 s for a member, and 5 s for itself.
const MEMBER_WITHIN: Duration = Duration::from_millis(1_500);
const COLLECTOR_WITHIN: Duration = Duration::from_secs(4);
/// The most alarms and facts about the indexes or outboxes of one group.
const INDEXES_MAX: usize = 16;

/// A group with its tables, or its error. It has neither if it did not answer in time.
type Measured = (Arc<Group>, Option<Result<Vec<Schema>, String>>);

async fn measure(tables: &Tables, consistency: Consistency, within: Duration) -> Vec<Measured> {
    // A shard is measured where it has a replica, and the balancer reports one without a majority.
    let mut groups = tables.opened();
    groups.retain(|it| as_shard(&it.name).is_none() || it.local(|_| ()).is_ok());
    let each = groups.into_iter().map(|group| async move {
        let listed =
            timeout(within, group.schemas(&Question::List, Freshness::Of(consistency))).await;
        (
            group,
            listed.ok().map(|it| it.map(|(schemas, _)| schemas).map_err(|error| error.to_string())),
        )
    });
    join_all(each.collect::<Vec<_>>()).await
}

fn stopped_indexes(schemas: &[Schema]) -> Vec<String> {
    let mut stopped = Vec::new();
    for schema in schemas {
        let indexes = schema.indexes.iter();
        let indexes =
            indexes.filter(|it| matches!(it.state, IndexState::Waiting(_) | IndexState::Failed(_)));
        stopped.extend(indexes.map(|index| index.obstacle(schema)));
    }
    stopped.truncate(INDEXES_MAX);
    stopped
}

fn dead_letters(schemas: &[Schema]) -> impl Iterator<Item = Alarm> {
    let dead = schemas.iter().filter(|it| it.rows > 0 && it.is_beside(DEAD_LETTERS));
    dead.take(INDEXES_MAX).map(|Schema { name, rows, .. }| {
        let text = format!(
            "refused jobs or events of transactions: {rows}; see `purlin table query '{name}'`"
        );
        Alarm::warning("table_outbox", text)
    })
}

/// Raft has its own alarms for a group without a majority.
pub(super) async fn alarms(tables: &Tables) -> Vec<Alarm> {
    let problems = tables.inner.outboxes.problems.lock().clone().into_iter().take(INDEXES_MAX);
    let waits =
        |(name, why)| Alarm::error("table_outbox", format!("the rows of {name} wait: {why}"));
    let mut alarms = Vec::from_iter(problems.map(waits));
    for (group, measured) in measure(tables, Consistency::Stale, LOCAL_WITHIN).await {
        if let Some(why) =
            group.damage().filter(|_| matches!(group.store.get(), Some(Store::Embedded(_))))
        {
            let text = format!(
                "the file of the group {} of tables has failed on this node: {why}",
                group.name
            );
            alarms.push(Alarm::error("damaged_rows", text));
        }
        let unopened =
            || group.store.get().is_none().then(|| Err("it has not opened yet".to_owned()));
        match measured.or_else(unopened) {
            Some(Ok(schemas)) => {
                let indexes = stopped_indexes(&schemas).into_iter();
                let indexes = indexes.map(|text| Alarm::warning("table_index", text));
                let is_shared = tables.inner.kind != StoreKind::Embedded;
                let found = indexes.chain(dead_letters(&schemas));
                alarms.extend(found.map(|it| if is_shared { it.cluster_wide(None) } else { it }));
            }
            Some(Err(why)) => {
                let text = format!("the group {} of tables does not answer: {why}", group.name);
                alarms.push(Alarm::error("table_store", text));
            }
            None => {}
        }
    }
    alarms
}

#[expect(clippy::cast_precision_loss, reason = "gauges need not be exact")]
pub(super) async fn publish(tables: &Tables) {
    for (group, measured) in measure(tables, Consistency::Stale, LOCAL_WITHIN).await {
        let Some(Ok(schemas)) = measured else { continue };
        let labels = [("group", group.name.clone())];
        let sum = |of: fn(&Schema) -> u64| schemas.iter().map(of).sum::<u64>() as f64;
        metrics::gauge!("purlin_tables_rows", &labels).set(sum(|it| it.rows));
        metrics::gauge!("purlin_tables_bytes", &labels).set(sum(|it| it.bytes));
    }
}

pub(super) async fn add_facts(tables: &Tables, facts: &mut Facts) {
    let within = if facts.is_collector() { COLLECTOR_WITHIN } else { MEMBER_WITHIN };
    let measured = measure(tables, Consistency::Linearizable, within).await;
    if measured.is_empty() {
        return;
    }
    facts.used("tables");
    let groups = measured.iter().filter(|(group, _)| as_shard(&group.name).is_none()).count();
    facts.limit("tables.groups_max", groups as u64, tables.inner.groups_max as u64);
    let (mut errors, mut stopped) = (Vec::new(), Vec::new());
    for (group, listed) in measured {
        let listed = listed.unwrap_or_else(|| Err(format!("no answer within {within:?}")));
        let problems = group.damage().into_iter().chain(listed.as_ref().err().cloned());
        errors.extend(problems.map(|why| format!("group {}: {why:.200}", group.name)));
        stopped.extend(stopped_indexes(&listed.unwrap_or_default()));
    }
    #[cfg(feature = "cluster")]
    {
        let mut found = purlin_host::measure::TableFacts::default();
        found.is_local = tables.inner.kind == StoreKind::Embedded;
        let reports_indexes = found.is_local || facts.is_collector();
        found.errors.extend(errors.into_iter().take(INDEXES_MAX));
        found
            .stopped_indexes
            .extend(stopped.into_iter().filter(|_| reports_indexes).take(INDEXES_MAX));
        facts.node.tables = Some(found);
    }
}
