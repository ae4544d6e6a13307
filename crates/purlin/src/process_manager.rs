//! Connects the event store to the job engine: events start and signal workflows.

use std::{fmt, sync::Arc};

use purlin_core::Advice;
use purlin_events::{
    Event, EventError, EventType, HandlerError, Query, Running, Scope, Subscription,
};
use purlin_work::{
    Enqueue, Work, WorkError,
    engine::{Command, JobRef, RefusalKind},
    serde_json,
};

type Route = Box<dyn Fn(&Event) -> Result<Option<Action>, HandlerError> + Send + Sync>;

enum Action {
    Start(Enqueue<serde_json::Value>),
    Signal { to: JobRef, name: String, payload: String },
}

/// Starts and signals workflows for the events of a scope. The workflow holds the state of the process.
///
/// ```text
/// ProcessManager::new("transfers")
///     .start(move |_, event: TransferRequested| Some(runs.prepare(event.id, event.sum)))
///     .signal("transfer", |_, event: &Approved| Some(event.transfer.to_string()))
///     .run(&scope, node.workflows())
///     .await?;
/// ```
///
/// # Guarantees
/// Events take effect in their order, each exactly once. A repeated delivery has the same request key,
/// and the job store remembers about 250,000 of those. It is a subscription with one lane, so run it on
/// several nodes that share the job store.
///
/// A signal for a workflow that has ended is dropped. A signal for one that does not exist becomes a
/// dead letter. While the job store is unavailable, events wait.
#[must_use]
pub struct ProcessManager {
    name: String,
    /// The name and the path of each type, and its route.
    routes: Vec<(&'static str, Option<&'static str>, Route)>,
    is_only_new: bool,
}

impl ProcessManager {
    /// Defines a process manager. `name` is the name of its subscription.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), routes: Vec::new(), is_only_new: false }
    }

    /// Ignores the events that are stored when the process manager runs for the first time.
    pub fn only_new(self) -> Self {
        Self { is_only_new: true, ..self }
    }

    /// Enqueues the workflow or job that `prepare` returns for an event of the type `E`.
    pub fn start<E: EventType, R>(
        mut self,
        prepare: impl Fn(&Event, E) -> Option<Enqueue<R>> + Send + Sync + 'static,
    ) -> Self {
        let route = move |event: &Event| {
            Ok(prepare(event, event.decode()?).map(|job| Action::Start(job.returning())))
        };
        self.routes.push((E::NAME, E::PATH, Box::new(route)));
        self
    }

    /// Sends an event of the type `E` to the `workflow` whose key `key` returns. The workflow waits for
    /// it with `flow.signal::<E>()`.
    pub fn signal<E: EventType>(
        mut self,
        workflow: impl Into<String>,
        key: impl Fn(&Event, &E) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        let kind = workflow.into();
        let route = move |event: &Event| {
            let decoded: E = event.decode()?;
            let Some(key) = key(event, &decoded) else { return Ok(None) };
            let name = purlin_work::workflow::signal_name::<E>().to_owned();
            let (to, payload) =
                (JobRef::Key { kind: kind.clone(), key }, serde_json::to_string(&decoded)?);
            Ok(Some(Action::Signal { to, name, payload }))
        };
        self.routes.push((E::NAME, E::PATH, Box::new(route)));
        self
    }

    /// Runs the process manager on this node, until the node stops.
    ///
    /// # Errors
    /// The name is invalid, there is no route, or the event store did not answer. It is safe to repeat.
    pub async fn run(self, scope: &Scope, work: &Work) -> Result<Running, EventError> {
        if self.routes.is_empty() {
            return Err(EventError::Invalid(format!("{} handles no event", self.name)));
        }
        let query = Query::all().of_kinds(self.routes.iter().map(|(kind, ..)| *kind));
        self.routes.iter().for_each(|(kind, path, _)| scope.expect_type(kind, *path));
        let subscription = Subscription::new(&self.name, query);
        let subscription = if self.is_only_new { subscription.only_new() } else { subscription };
        let consumer = scope.subscribe_as(subscription, purlin_events::OtherTypes::Keep).await?;
        let shared = Arc::new((self, scope.name().to_owned(), work.clone()));
        consumer.run(move |mut events| {
            events.retain(|event| !event.is_forgotten());
            let shared = Arc::clone(&shared);
            async move {
                let (manager, scope, work) = &*shared;
                for event in &events {
                    Box::pin(manager.deliver(scope, work, event)).await?;
                }
                Ok(())
            }
        })
    }

    async fn deliver(&self, scope: &str, work: &Work, event: &Event) -> Result<(), HandlerError> {
        let routes: Vec<_> =
            self.routes.iter().filter(|(kind, ..)| *kind == event.kind()).collect();
        for (at, (.., route)) in routes.into_iter().enumerate() {
            // After a restore, a position can belong to another event.
            let id = purlin_core::Fnv1a::hash(event.id().as_bytes());
            let request = format!("event/{scope}/{}/{}/{id:x}/{at}", self.name, event.position());
            let done = match route(event)? {
                None => Ok(()),
                Some(Action::Start(job)) => work.enqueue_once(&request, vec![job]).await.map(drop),
                Some(Action::Signal { to, name, payload }) => {
                    match work
                        .execute(Command::Signal { request, to, name, payload: payload.into() })
                        .await
                    {
                        // The workflow has ended.
                        Err(WorkError::Refused(why)) if why.kind == RefusalKind::Conflict => Ok(()),
                        done => done.map(drop),
                    }
                }
            };
            done.map_err(|error| match &error {
                WorkError::Refused(why) if why.kind == RefusalKind::Conflict => {
                    HandlerError::temporary(error)
                }
                _ if error.advice() == Advice::GiveUp => error.into(),
                _ => HandlerError::temporary(error),
            })?;
        }
        Ok(())
    }
}

impl fmt::Debug for ProcessManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ProcessManager").field(&self.name).finish()
    }
}
