//! The back ends and the outbox.
#![cfg(all(feature = "conformance", feature = "postgres", feature = "replicated"))]

mod conformance;
mod embedded;
mod outbox;
mod pooler;
mod postgres;
mod replicated;
mod tls;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use purlin_work::{
    engine::{Command, JobFilter, NewJob, Query, QueryResult, Reply},
    store::{EmbeddedStore, Store, StoreError, StoreFuture},
    testing::TestClock,
};

fn in_memory() -> Arc<dyn Store> {
    Arc::new(EmbeddedStore::in_memory(Arc::new(TestClock::new())))
}

/// Enqueues a job whose argument is `number`. It has no request key, so a duplicate would show.
async fn add(store: &dyn Store, number: u64) -> Result<(), StoreError> {
    let jobs = vec![NewJob::new("number", number.to_string())];
    let replies = store.execute(&[Command::Enqueue { request: String::new(), jobs }]).await?;
    assert!(matches!(replies[..], [Reply::Enqueued(_)]), "{replies:?}");
    Ok(())
}

/// Returns the arguments of the jobs of kind `number`, oldest first.
async fn numbers(store: &dyn Store) -> Vec<u64> {
    let filter = JobFilter { kind: Some("number".to_owned()), ..JobFilter::default() };
    let (mut numbers, mut cursor) = (Vec::new(), None);
    loop {
        let query = Query::List { filter: filter.clone(), cursor, limit: 1_000 };
        let page = purlin_fixtures::eventually("the store answers", async || {
            match store.query(&query).await {
                Ok(QueryResult::List(page)) => Some(page),
                Err(StoreError::Unavailable(_)) => None,
                other => panic!("{other:?}"),
            }
        });
        let page = page.await;
        numbers.extend(page.jobs.iter().map(|job| job.args.parse::<u64>().unwrap()));
        cursor = page.next;
        if cursor.is_none() {
            numbers.reverse();
            return numbers;
        }
    }
}

/// A store whose `execute` is replaced, to inject a fault.
#[derive(Debug)]
struct Intercepted(
    Arc<dyn Store>,
    for<'a> fn(&'a dyn Store, &'a [Command]) -> StoreFuture<'a, Vec<Reply>>,
);

impl Store for Intercepted {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn execute<'a>(&'a self, commands: &'a [Command]) -> StoreFuture<'a, Vec<Reply>> {
        self.1(&*self.0, commands)
    }

    fn query<'a>(&'a self, query: &'a Query) -> StoreFuture<'a, QueryResult> {
        self.0.query(query)
    }

    fn poll<'a>(
        &'a self,
        query: &'a Query,
        within: std::time::Duration,
    ) -> StoreFuture<'a, QueryResult> {
        self.0.poll(query, within)
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.0.close()
    }
}
