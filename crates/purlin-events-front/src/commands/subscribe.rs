//! `purlin eventstore subscribe`.

use std::time::Duration;

use futures_util::FutureExt as _;
use purlin_api::eventstore::{
    self as api, BatchAck, BatchFailure, EventFilter, RawJson, SubscriptionDefinition,
};
use purlin_client::Request;
use purlin_command::{
    CommandResult, Failure, Output,
    signals::Signals,
    watching::{ResumableStream, ResumeScope, StreamItem},
};
use purlin_events::Query;
use serde::Deserialize;

use super::{Scope, args::SubscribeArgs, read::print};

/// The length of one wait for a batch. Ctrl-C takes effect between waits, so no batch stays claimed.
const CLAIM_WAIT_MS: u64 = 1_000;
/// After this time, a consumer continues on the next node. A working node responds within 10 s.
const NODE_TIMEOUT: Duration = Duration::from_secs(12);
const LOST_EVENTS: &str = "the scope no longer has the events up to this position, as after a restore: \
                           continuing with new events";

#[derive(Deserialize)]
struct Batch {
    events: Vec<RawJson>,
    receipt: Option<String>,
}

pub(super) async fn subscribe(
    scope: Scope<'_>,
    args: &SubscribeArgs,
    output: &mut Output,
) -> CommandResult {
    let filter = args.filter.with_stream(args.stream.as_deref());
    let left = args.count.unwrap_or(u64::MAX);
    if let Some(name) = &args.name {
        define(scope, name, filter, args, output).await?;
        return consume(scope, name, left, output).await;
    }
    // A fixed position also holds if the connection breaks before the first event.
    let after = match args.only_new {
        true => {
            let newest = api::Read::new(scope.name).stream(&filter.stream).prefix(&filter.prefix);
            Some(scope.client.call(newest.backward(true).limit(1_u32), ()).await?.position)
        }
        false => args.filter.after,
    };
    let endpoint = api::Subscribe::new(scope.name).stream(&filter.stream).prefix(&filter.prefix);
    let endpoint = endpoint.tag(&filter.tags).r#type(&filter.types).after(after);
    follow(scope, endpoint, left, output).await
}

// `watching::follow` would parse each event, which changes large numbers in its data.
async fn follow(
    scope: Scope<'_>,
    endpoint: api::Subscribe,
    mut left: u64,
    output: &mut Output,
) -> CommandResult {
    let mut stream = ResumableStream::new(scope.client, endpoint, ResumeScope::AnyNode);
    while left > 0 {
        match stream.next(output).await? {
            StreamItem::Connected => {
                output.note(&format!("following scope {} on {}", scope.name, stream.url()));
            }
            StreamItem::Events(events) => {
                if events.iter().any(|event| event.kind == "gap") {
                    output.note(LOST_EVENTS);
                }
                let events = events.iter().filter(|event| event.kind == "event");
                for event in events.take(usize::try_from(left).unwrap_or(usize::MAX)) {
                    print(&event.data, output)?;
                    left -= 1;
                }
            }
            StreamItem::Restarted | StreamItem::Disconnected => {}
        }
    }
    Ok(())
}

/// Creates the subscription if it is missing. An application may own an existing one, so its
/// definition is never replaced.
async fn define(
    scope: Scope<'_>,
    name: &str,
    filter: EventFilter,
    args: &SubscribeArgs,
    output: &mut Output,
) -> CommandResult {
    let existing = match scope.client.call(api::ListSubscriptions::new(scope.name), ()).await {
        Err(failure) if failure.word() == "absent" => None,
        listed => listed?.subscriptions.into_iter().find(|it| it.name == name),
    };
    let status = match existing {
        Some(it) if filter == EventFilter::default() || it.query == in_words(&filter) => it,
        Some(it) => {
            return Err(Failure::NotDone(format!(
                "subscription {name} has another query ({}): omit the filters, or choose another name",
                it.query
            )));
        }
        None => {
            let mut definition = SubscriptionDefinition::default();
            (definition.query, definition.after) = (vec![filter], args.filter.after);
            definition.only_new = args.only_new;
            definition.batch = args.batch.or_else(|| args.count.map(|_| 1));
            scope.client.call(api::PutSubscription::new(scope.name, name), &definition).await?
        }
    };
    output.note(&format!("consuming {name} after position {}", status.position));
    Ok(())
}

fn in_words(filter: &EventFilter) -> String {
    let query = filter.tags.iter().fold(Query::all().of_kinds(&filter.types), Query::with_tag);
    let query = filter.stream.iter().fold(query, Query::in_stream);
    filter.prefix.iter().fold(query, Query::in_streams).to_string()
}

async fn consume(
    scope: Scope<'_>,
    name: &str,
    mut left: u64,
    output: &mut Output,
) -> CommandResult {
    let mut signals = Signals::new()?;
    let holder = format!("purlin-cli-{}", std::process::id());
    let claim = api::Claim::new(scope.name, name).wait_ms(CLAIM_WAIT_MS).consumer(&holder);
    while left > 0 && signals.next().now_or_never().is_none() {
        let batch: Batch =
            scope.client.retry_json(Request::to(claim.clone(), ()).timeout(NODE_TIMEOUT)).await?;
        let Some(receipt) = batch.receipt else { continue };
        let printed = batch.events.iter().try_for_each(|event| print(event, output));
        if let Err(failure) = printed.and_then(|()| output.flush()) {
            let mut body = BatchFailure::default();
            (body.receipt, body.temporary) = (receipt, true);
            body.error = "the command could not write its output".to_owned();
            // If this fails too, the claim expires.
            drop(scope.client.call(api::Fail::new(scope.name, name), &body).await);
            return Err(failure);
        }
        let mut ack = BatchAck::default();
        ack.receipt = receipt;
        let ack = Request::to(api::Ack::new(scope.name, name), &ack).timeout(NODE_TIMEOUT);
        match scope.client.retry(ack).await {
            Err(failure) if failure.word() == "claim_ended" => {
                output.note("the claim of the last batch has ended, so its events may be repeated");
            }
            acknowledged => drop(acknowledged?),
        }
        left = left.saturating_sub(batch.events.len() as u64);
    }
    Ok(())
}
