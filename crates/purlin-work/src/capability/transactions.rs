//! The jobs of the transactions of tables. The item of an outbox is a [`NewJob`] in JSON.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use purlin_backend::FirstUse;
use purlin_core::Advice;
use purlin_host::Host;
use purlin_tables::{
    Json, OutboxJob, StoreError, TableError, TablesCapability,
    outbox::{Delivered, Delivery, Destination, OutboxItem, OutboxRow},
};
use purlin_work_engine::{Command, NewJob, RefusalKind};

use super::{JobService, WorkStore};
use crate::{Enqueue, Work, WorkError, enqueue::check};

const JOBS: &str = "jobs";

struct Jobs(Work, Arc<FirstUse>);

/// Does nothing if each node has its own jobs but shares its tables, because two nodes could then both store a job.
pub(super) fn register(host: &Host, service: &JobService) {
    let Ok(tables) = host.get::<TablesCapability>() else { return };
    let is_embedded = |store: &str| store == WorkStore::Embedded.as_str();
    if is_embedded(tables.tables().store()) || !is_embedded(service.store.kind.as_str()) {
        tables.deliver_to(JOBS, Arc::new(Jobs(service.work.clone(), Arc::clone(&service.tasks))));
    }
}

impl<R> OutboxJob for Enqueue<R> {
    fn into_item(self) -> OutboxItem {
        let job = self.returning::<()>();
        OutboxItem::new(JOBS, |_| async { encode(&job.build().await.map_err(table_error)?.1) })
    }
}

/// Returns the item of a job that is already built. For Purlin's own crates.
#[must_use]
pub fn outbox_item(job: NewJob) -> OutboxItem {
    OutboxItem::new(JOBS, |_| async move { encode(&job) })
}

fn encode(job: &NewJob) -> Result<Json, TableError> {
    check(job.clone()).map_err(table_error)?;
    Json::parse(serde_json::to_string(job).map_err(|why| TableError::Invalid(why.to_string()))?)
}

/// The transaction has written nothing, whatever the outcome of `error` is.
fn table_error(error: WorkError) -> TableError {
    match error.advice() {
        Advice::GiveUp => TableError::Invalid(format!("cannot enqueue the job: {error}")),
        _ => StoreError::Unavailable(format!("cannot prepare the job: {error}")).into(),
    }
}

impl Destination for Jobs {
    fn deliver<'a>(&'a self, _: &'a str, rows: &'a [OutboxRow]) -> BoxFuture<'a, Delivered> {
        self.1.start();
        let submit = |row: &OutboxRow| {
            let job = serde_json::from_str(row.item.as_str())
                .map_err(|why| format!("invalid job: {why}"))?;
            Ok(self.0.submit(Command::Enqueue {
                request: format!("outbox/{}", row.id),
                jobs: vec![job],
            }))
        };
        let submitted: Vec<Result<_, String>> = rows.iter().map(submit).collect();
        Box::pin(async move {
            let mut delivered = Delivered::default();
            for pending in submitted {
                let result = async { pending.map_err(WorkError::Invalid)?.await }.await;
                delivered.results.push(match result {
                    Ok(_) => Delivery::Done,
                    // A queue that drains reports a conflict.
                    Err(WorkError::Refused(why))
                        if matches!(why.kind, RefusalKind::Full | RefusalKind::Conflict) =>
                    {
                        Delivery::Later(why.message)
                    }
                    Err(why @ (WorkError::Refused(_) | WorkError::Invalid(_))) => {
                        Delivery::Refused(why.to_string())
                    }
                    Err(why) => Delivery::Later(delivered.stopped.insert(why.to_string()).clone()),
                });
            }
            delivered
        })
    }
}
