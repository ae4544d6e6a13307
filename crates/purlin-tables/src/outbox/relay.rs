//! Delivers the rows of outboxes.
//!
//! A node reads an outbox after it has written to it, or has found rows in its own copy. Any number of nodes can deliver
//! the same rows safely. To save work, only the writer of the first row does, unless that row stays.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use super::{DEAD_LETTERS, Delivered, Delivery, OUTBOX, OutboxRow, check_not_full};
use crate::{
    Consistency, Entry, Json, Table, TableError, Tables, Transaction,
    limits::PAGE_ROWS_MAX,
    machine::Question,
    store::{Freshness, Group},
    transaction::run,
};

const SEARCH_EVERY: Duration = Duration::from_secs(3);
/// How long the first row may stay before a node that has not written it delivers it.
const TAKE_OVER_AFTER: Duration = Duration::from_secs(2);
const POLL_EVERY: Duration = Duration::from_millis(25);
const RETRY_AFTER: Duration = Duration::from_secs(1);
const ALARM_AFTER: Duration = Duration::from_secs(20);
/// The bounds of one delivery, unless one row is larger. Its dead letters fit into one transaction.
const BATCH_ROWS_MAX: usize = 500;
const BATCH_BYTES_MAX: usize = 512 << 10;

/// Runs until the node stops.
pub(crate) async fn relay(tables: Tables) {
    let outboxes = &tables.inner.outboxes;
    let (mut running, mut names) = (FuturesUnordered::new(), BTreeSet::new());
    let deliver = async {
        loop {
            tokio::select! {
                biased;
                Some(name) = running.next() => drop(names.remove(&name)),
                () = outboxes.wake.notified() => {}
            }
            let mut woken = outboxes.woken.lock();
            // A running task may have read its outbox before the new row, so that outbox stays in the list.
            for (name, outbox) in woken.extract_if(.., |name, _| names.insert(name.clone())) {
                running.push(async move {
                    Box::pin(empty(&outbox)).await;
                    name
                });
            }
        }
    };
    tokio::join!(biased; deliver, Box::pin(search(&tables)));
}

/// Finds the rows of writers that have stopped. It reads only this node's copies.
async fn search(tables: &Tables) {
    let mut ticks = interval_at(Instant::now() + SEARCH_EVERY, SEARCH_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        #[cfg(feature = "replicated")]
        tables.open_held_shards();
        for group in tables.opened().into_iter().filter(|it| it.local(|_| ()).is_ok()) {
            let listed = group.schemas(&Question::List, Freshness::Of(Consistency::Stale)).await;
            let schemas = listed.into_iter().flat_map(|(schemas, _)| schemas);
            for schema in schemas.filter(|it| it.rows > 0 && it.is_beside(OUTBOX)) {
                group.outboxes.wake(Table::new(Arc::clone(&group), schema));
            }
        }
    }
}

/// Returns when `outbox` is empty or cannot be read.
async fn empty(outbox: &Table<Json>) {
    let Group { outboxes, restoring, .. } = &*outbox.group;
    let (mut first, mut failing_since) = (None, None);
    // The search finds the rows again after a restore, which may have replaced the table.
    while restoring.unfinished().is_none() {
        match step(outbox, &mut first).await {
            Ok(false) | Err(TableError::NotFound(_)) => break,
            Ok(true) => {
                drop(failing_since.take().map(|_| outboxes.problems.lock().remove(outbox.name())))
            }
            Err(error) => {
                if failing_since.get_or_insert_with(Instant::now).elapsed() >= ALARM_AFTER {
                    outboxes.problems.lock().insert(outbox.name().to_owned(), error.to_string());
                }
                sleep(RETRY_AFTER).await;
            }
        }
    }
    outboxes.problems.lock().remove(outbox.name());
}

/// Delivers the present rows, or waits for their writer. Returns whether there was a row.
async fn step(
    outbox: &Table<Json>,
    first: &mut Option<(u64, Instant)>,
) -> Result<bool, TableError> {
    let query = outbox.query().limit(1);
    let select = query.first_page(false)?;
    // The search finds the rows that this read misses, as after a commit with an unknown outcome.
    let Ok(page) = query.fetch(select.clone(), Freshness::Monotonic).await else {
        return Ok(false);
    };
    let page = query.decode(&select, page)?;
    let Some(Entry { row, revision, .. }) = page.rows.first() else { return Ok(false) };
    first.take_if(|(earlier, _)| earlier != revision);
    let (_, since) = first.get_or_insert_with(|| (*revision, Instant::now()));
    if !parse(row).id.contains(&outbox.group.outboxes.writer) && since.elapsed() < TAKE_OVER_AFTER {
        sleep(POLL_EVERY).await;
        return Ok(true);
    }
    let lanes = read(outbox).await?;
    let delivered = join_all(lanes.iter().map(|(to, rows)| deliver(outbox, to, rows))).await;
    delivered.into_iter().try_for_each(|it| it).map(|()| true)
}

/// An administrator can write any row. An invalid one is kept whole, as the item of a dead letter.
fn parse(row: &Json) -> OutboxRow {
    serde_json::from_str(row.as_str()).unwrap_or_else(|_| {
        let fields =
            serde_json::from_str::<BTreeMap<String, Json>>(row.as_str()).unwrap_or_default();
        let id = fields.get("id").map(ToString::to_string).unwrap_or_default();
        OutboxRow { id, to: String::new(), item: row.clone(), error: None, restored: false }
    })
}

/// Returns the rows by their address, in the order of their commits.
async fn read(outbox: &Table<Json>) -> Result<BTreeMap<String, Vec<OutboxRow>>, TableError> {
    let query = outbox.query().limit(PAGE_ROWS_MAX);
    let mut page = query.page().await?;
    let (revision, mut rows) = (page.revision, page.rows);
    while let Some(cursor) = page.next {
        page = query.clone().after(&cursor).page().await?;
        // A later row may follow one that was added to a page after it was read.
        rows.extend(page.rows.into_iter().filter(|it| it.revision <= revision));
    }
    rows.sort_by_cached_key(|it| OutboxRow::rank(it.row.as_str(), it.revision));
    let mut lanes = BTreeMap::<_, Vec<_>>::new();
    for row in rows.into_iter().map(|it| parse(&it.row)) {
        lanes.entry(row.to.clone()).or_default().push(row);
    }
    Ok(lanes)
}

async fn deliver(outbox: &Table<Json>, to: &str, mut rows: &[OutboxRow]) -> Result<(), TableError> {
    let mut waits = None;
    while !rows.is_empty() {
        let mut bytes = 0;
        let fits = |row: &&OutboxRow| {
            bytes += row.item.as_str().len();
            bytes <= BATCH_BYTES_MAX
        };
        let batch;
        (batch, rows) =
            rows.split_at(rows.iter().take(BATCH_ROWS_MAX).take_while(fits).count().max(1));
        let Delivered { results, stopped } = match outbox.group.outboxes.destination(to) {
            _ if to.is_empty() => {
                let why = "the row needs an `item`, and a text as `id` and as `to`".to_owned();
                Delivered { results: vec![Delivery::Refused(why); batch.len()], stopped: None }
            }
            Ok((destination, address)) => destination.deliver(address, batch).await,
            Err(why) => Delivered { results: Vec::new(), stopped: Some(why) },
        };
        run(Transaction::WITHIN, |tx| settle(tx, outbox, batch, &results)).await?;
        if stopped.is_some() {
            waits = stopped;
            break;
        }
        let later = |it| if let Delivery::Later(why) = it { Some(why) } else { None };
        waits = waits.or_else(|| results.into_iter().find_map(later));
    }
    waits.map_or(Ok(()), |why| Err(TableError::Invalid(format!("{to}: {why}"))))
}

/// Deletes the delivered rows, and moves the refused ones to the dead letters.
async fn settle(
    tx: Transaction,
    outbox: &Table<Json>,
    rows: &[OutboxRow],
    results: &[Delivery],
) -> Result<(), TableError> {
    for (OutboxRow { id, to, item, .. }, result) in rows.iter().zip(results) {
        let key = if to.is_empty() { outbox.key_of(item) } else { Json::from_value(id) }?;
        match result {
            Delivery::Later(_) => continue,
            // Another node has settled the row, and an operator may have removed its dead letter since.
            Delivery::Refused(_) if tx.get(outbox, &key).await?.is_none() => continue,
            Delivery::Refused(why) => {
                let dead = outbox.beside(DEAD_LETTERS, "id").await?;
                check_not_full(&dead.schema)?;
                let error = Some(format!("{why:.500}"));
                let row = OutboxRow {
                    id: id.clone(),
                    to: to.clone(),
                    item: item.clone(),
                    error,
                    restored: false,
                };
                tx.put(&dead, &row.to_json()?)?;
            }
            Delivery::Done => {}
        }
        tx.delete(outbox, &key)?;
    }
    Ok(())
}
