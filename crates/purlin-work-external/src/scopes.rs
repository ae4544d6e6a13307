//! Triggers that follow a scope of the event store.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use purlin_core::{
    Advice, Fnv1a,
    event_types::{Linked, upcast},
};
use purlin_events::{Event, EventError, EventStore, HandlerError, Query, Subscription};
use purlin_work::{Work, WorkError, engine::RefusalKind};
use tokio::time::sleep;

use crate::{
    Trigger,
    table::{Parsed, Table},
    topics::{RETRY_DELAY, is_temporary},
};

/// Turns each selected event into a job, a workflow or a signal.
#[derive(Debug)]
pub(crate) struct ScopeTrigger {
    pub(crate) target: Trigger,
    pub(crate) name: String,
    pub(crate) scope: String,
    subscription: Subscription,
}

impl ScopeTrigger {
    pub(crate) fn parse(table: &Table<'_>, target: Trigger) -> Parsed<Self> {
        let (name, scope) = (table.required("subscription")?, table.text("scope")?);
        let mut query = Query::all().of_kinds(table.list("types")?.unwrap_or_default());
        query = table.list("tags")?.into_iter().flatten().fold(query, Query::with_tag);
        query = table.text("streams")?.into_iter().fold(query, Query::in_streams);
        let subscription = match &*table.text("from")?.unwrap_or("now").to_ascii_lowercase() {
            "now" => Subscription::new(name, query).only_new(),
            "start" => Subscription::new(name, query),
            _ => return Err(table.error("from", &"must be now or start")),
        };
        let scope = scope.unwrap_or("default");
        subscription.check_in(scope).map_err(|error| table.error("", &error))?;
        Ok(Self { target, name: name.to_owned(), scope: scope.to_owned(), subscription })
    }

    /// Returns the task that subscribes as soon as the event store answers.
    pub(crate) fn follow(self, store: EventStore, work: Work) -> BoxFuture<'static, ()> {
        let trigger = Arc::new(self);
        Box::pin(async move {
            let mut logged = None;
            while let Err(error) = Box::pin(trigger.subscribe(&store, &work)).await {
                if error.advice() == Advice::GiveUp && logged.as_ref() != Some(&error) {
                    tracing::error!(subscription = trigger.name, %error, "a trigger cannot subscribe");
                    logged = Some(error);
                }
                sleep(RETRY_DELAY).await;
            }
        })
    }

    async fn subscribe(
        self: &Arc<Self>,
        store: &EventStore,
        work: &Work,
    ) -> Result<(), EventError> {
        let consumer = store.scope(&self.scope)?.subscribe(self.subscription.clone()).await?;
        let (trigger, work) = (Arc::clone(self), work.clone());
        let running = consumer.run(move |events| {
            let (trigger, work) = (Arc::clone(&trigger), work.clone());
            async move {
                for event in &events {
                    Box::pin(trigger.deliver(&work, event)).await?;
                }
                Ok(())
            }
        });
        running.map(drop)
    }

    async fn deliver(&self, work: &Work, event: &Event) -> Result<(), HandlerError> {
        if event.is_forgotten() {
            return Ok(());
        }
        let data = match Linked::named(event.kind()) {
            Some(known) => upcast(known.upcasters, event.schema(), event.data())?,
            None => event.data().into(),
        };
        let (key, payload) = self.target.read(&data)?;
        // After a restore, a position can belong to another event.
        let id = Fnv1a::hash(event.id().as_bytes());
        let request = format!("event/{}/{}/{}/{id:x}", self.scope, self.name, event.position());
        match self.target.store(work, &request, key.as_deref(), &payload).await {
            // The workflow has ended, or else the queue drains.
            Err(WorkError::Refused(why)) if why.kind == RefusalKind::Conflict => {
                let waits = self.target.signal.is_none().then_some(why.message);
                waits.map_or(Ok(()), |why| Err(HandlerError::temporary(why)))
            }
            Err(error) if is_temporary(&error) => Err(HandlerError::temporary(error)),
            result => Ok(result?),
        }
    }
}
