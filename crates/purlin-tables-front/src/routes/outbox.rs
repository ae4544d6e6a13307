//! The jobs and events of a transaction.

use axum::http::HeaderMap;
use purlin_api::tables::TableTransaction;
use purlin_endpoint::Service;
use purlin_handler::{Caller, Context, Problem, verbatim::invalid};
use purlin_tables::{TableError, Transaction};

/// Adds one job or append to an attempt.
pub(super) type Effect = Box<dyn Fn(&Transaction) -> Result<(), TableError> + Send + Sync>;

/// Checks the rights of `caller`, and returns the jobs and appends of `body`.
#[allow(unused_variables, unused_mut, clippy::unused_async, reason = "it depends on features")]
pub(super) async fn prepare(
    context: &Context,
    caller: &Caller,
    headers: &HeaderMap,
    body: &TableTransaction,
) -> Result<Vec<Effect>, Problem> {
    if (!cfg!(feature = "work") && !body.enqueue.is_empty())
        || (!cfg!(feature = "events") && !body.append.is_empty())
    {
        return Err(invalid("this server was built without jobs or without events"));
    }
    let mut effects = Vec::<Effect>::new();
    if !body.enqueue.is_empty() {
        // A job can run an operating-system command.
        super::require_token(caller, "a job", "operate")?;
        caller.require(Service::Jobs, "")?;
    }
    #[cfg(feature = "events")]
    for append in &body.append {
        let (scope, events) =
            purlin_events_front::prepare_append(context, caller, headers, append)?;
        effects.push(Box::new(move |tx| tx.append(scope.append(events.clone()))));
    }
    #[cfg(feature = "work")]
    for job in purlin_work_front::build_jobs(context, &body.enqueue).await? {
        effects.push(Box::new(move |tx| tx.enqueue(purlin_work::outbox_item(job.clone()))));
    }
    Ok(effects)
}
