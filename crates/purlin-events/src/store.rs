//! The scopes of one node, and how each one opens.

use std::{collections::BTreeMap, fmt, sync::Arc};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use purlin_backend::{
    FirstUse, GroupClient, GroupManager, Record, StoreError, StoreKind, wait_after,
};
use purlin_core::{Clock, Rng};
use purlin_host::cut::Cut;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    EventError, Scope,
    backend::Backend,
    capability::backup::part_of,
    limits::{check_name, check_size},
    replicated::{AtCut, Replicated},
    spread::Spread,
};

/// The event store of a node. Cheap to clone.
#[derive(Clone)]
pub struct EventStore(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub(crate) kind: StoreKind,
    pub(crate) source: Source,
    pub(crate) spread: Option<Spread>,
    /// The file that prevents an accidental change of the back end.
    pub(crate) record: Record,
    pub(crate) scopes_max: usize,
    pub(crate) scopes: Mutex<BTreeMap<String, Scope>>,
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) failovers: purlin_backend::FailoverCheck,
}

/// Where the scopes are stored.
pub(crate) enum Source {
    /// The node has neither Raft nor a database.
    Missing,
    Replicated(Arc<GroupManager>),
    #[cfg(feature = "postgres")]
    Postgres(Arc<crate::postgres::Pool>),
}

/// What the scopes take from their node.
pub(crate) struct Runtime {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) rng: Mutex<Rng>,
    /// The name of this incarnation in claims.
    pub(crate) holder: String,
    pub(crate) tasks: FirstUse,
    /// The tasks that a stopping node waits for.
    pub(crate) handlers: TaskTracker,
    /// Cancelled when the node begins to stop. Consumers then claim no further batch.
    pub(crate) stopping: CancellationToken,
    pub(crate) closed: CancellationToken,
    /// See `Group::last_recovery`.
    pub(crate) recoveries: Arc<std::sync::atomic::AtomicU64>,
    /// A scope with this text in its name accepts only imports.
    pub(crate) copy_mark: std::sync::OnceLock<&'static str>,
    pub(crate) restoring: purlin_host::restoring::Restoring,
}

impl Runtime {
    /// Fails if a restore has closed `scope`. The empty name stands for scopes that are not known yet.
    pub(crate) fn check_not_restoring(&self, scope: &str) -> Result<(), StoreError> {
        let refusal = self.restoring.refusal(|pending| pending.has(&part_of(scope)));
        refusal.map_or(Ok(()), |why| Err(StoreError::Unavailable(why)))
    }
}

type Opened = (Box<dyn Backend>, BoxFuture<'static, ()>);

impl EventStore {
    /// The scope that always exists.
    pub const DEFAULT: &str = "default";
    /// The start of the name of each scope's Raft group.
    pub const GROUP_PREFIX: &str = crate::capability::STORE.group;

    /// Returns the scope `default`. Its first use opens it, and requests wait until it is open.
    #[must_use]
    pub fn default_scope(&self) -> Scope {
        self.open(Self::DEFAULT)
    }

    /// Returns the scope `name`, and creates it in the background if it is new. A scope is never deleted.
    ///
    /// # Errors
    /// The name is invalid, or the node has `events.scopes_max` scopes.
    pub fn scope(&self, name: &str) -> Result<Scope, EventError> {
        check_name("scope", name)?;
        let scopes = self.0.scopes.lock();
        if !scopes.contains_key(name) && name != Self::DEFAULT {
            let others = scopes.keys().filter(|it| *it != Self::DEFAULT).count();
            check_size("the number of scopes (events.scopes_max)", others + 2, self.0.scopes_max)?;
        }
        drop(scopes);
        Ok(self.open(name))
    }

    /// Returns the scope `name` if any node has used it. Does not create it.
    ///
    /// # Errors
    /// The name is invalid, the back end did not answer, or the scope is being restored.
    #[purlin_macros::compiled_once]
    pub async fn existing(&self, name: &str) -> Result<Option<Scope>, EventError> {
        check_name("scope", name)?;
        self.0.runtime.check_not_restoring(name)?;
        let is_open = self.0.scopes.lock().contains_key(name);
        let exists = is_open || Box::pin(self.names()).await?.iter().any(|other| other == name);
        Ok(exists.then(|| self.open(name)))
    }

    /// Lists the scopes that any node has used, in the order of their names.
    ///
    /// # Errors
    /// The back end did not answer, or all scopes are being restored.
    #[purlin_macros::compiled_once]
    pub async fn scopes(&self) -> Result<Vec<String>, EventError> {
        self.0.runtime.check_not_restoring("")?;
        self.names().await
    }

    pub(crate) async fn names(&self) -> Result<Vec<String>, EventError> {
        let mut names = match &self.0.source {
            Source::Missing => Vec::new(),
            Source::Replicated(manager) => Box::pin(manager.instances()).await?,
            #[cfg(feature = "postgres")]
            Source::Postgres(pool) => Box::pin(pool.scopes()).await?,
        };
        names.retain(|name| check_name("scope", name).is_ok());
        names.extend(self.0.scopes.lock().keys().cloned());
        names.sort();
        names.dedup();
        Ok(names)
    }

    /// Returns `replicated` or `postgres`, or `None` if the node has neither `raft.voters` nor a database.
    #[must_use]
    pub fn backend(&self) -> Option<&'static str> {
        (!matches!(self.0.source, Source::Missing)).then(|| self.0.kind.as_str())
    }

    /// Refuses appends to the scopes that have `mark` in their name. For Purlin's own crates.
    #[doc(hidden)]
    pub fn protect_copies(&self, mark: &'static str) {
        self.0.runtime.copy_mark.get_or_init(|| mark);
    }

    /// Returns the scopes that this node has opened.
    pub(crate) fn opened(&self) -> Vec<Scope> {
        self.0.scopes.lock().values().cloned().collect()
    }

    pub(crate) fn open(&self, name: &str) -> Scope {
        let mut scopes = self.0.scopes.lock();
        if let Some(scope) = scopes.get(name) {
            return scope.clone();
        }
        let scope = Scope::new(name, self.0.kind, Arc::clone(&self.0.runtime));
        if matches!(self.0.source, Source::Missing) {
            scope.0.backend.set_error(missing());
            return scope;
        }
        scopes.insert(name.to_owned(), scope.clone());
        drop(scopes);
        self.0.runtime.tasks.start();
        scope.spawn(Box::pin(self.clone().serve(scope.clone())));
        scope
    }

    /// Lists the scopes at `cut`, each with a handle that only reads.
    #[cfg_attr(
        not(feature = "postgres"),
        expect(clippy::unused_async, reason = "only PostgreSQL is asked")
    )]
    pub(crate) async fn scopes_at(
        &self,
        cut: &Cut,
    ) -> Result<Vec<(String, Result<Scope, String>)>, String> {
        let mut backends = BTreeMap::<String, Result<Box<dyn Backend>, String>>::new();
        match &self.0.source {
            Source::Missing => {}
            Source::Replicated(_) => {
                let own = cut
                    .names(Self::GROUP_PREFIX)
                    .map(|it| (it.to_owned(), format!("{}{it}", Self::GROUP_PREFIX)));
                let spread = purlin_shards::groups_at(cut, purlin_shards::Kind::Events).into_iter();
                for (name, group) in
                    own.chain(spread.filter_map(|(name, mut it)| Some((name, it.pop()?))))
                {
                    backends.insert(name, cut.store(&group).map(|it| Box::new(AtCut(it)) as _));
                }
            }
            #[cfg(feature = "postgres")]
            Source::Postgres(pool) => {
                let pool = Arc::new(pool.at(cut.store_as(crate::postgres::SNAPSHOT)?));
                for name in Box::pin(pool.scopes()).await.map_err(|error| error.to_string())? {
                    let opened =
                        Box::pin(crate::postgres::Postgres::open(Arc::clone(&pool), &name, None))
                            .await;
                    backends.insert(
                        name,
                        opened.map(|it| Box::new(it) as _).map_err(|it| it.to_string()),
                    );
                }
            }
        }
        let scope = |name: &str, backend| {
            let scope = Scope::new(name, self.0.kind, Arc::clone(&self.0.runtime));
            scope.0.backend.set_store(backend);
            scope
        };
        Ok(backends
            .into_iter()
            .map(|(name, it)| (name.clone(), it.map(|it| scope(&name, it))))
            .collect())
    }

    /// Opens the back end of `scope`, and then maintains it.
    async fn serve(self, scope: Scope) {
        let mut last_error = None;
        let (backend, maintenance) = loop {
            match Box::pin(self.connect(scope.name())).await {
                Ok(opened) => break opened,
                Err(error) => {
                    scope.0.backend.set_error(error.clone());
                    wait_after(&format!("{scope:?}"), error, &mut last_error).await;
                }
            }
        };
        scope.0.backend.set_store(backend);
        tokio::join!(maintenance, scope.watch_head());
    }

    async fn connect(&self, name: &str) -> Result<Opened, StoreError> {
        let record = self.0.record.instance(name).await?;
        match &self.0.source {
            Source::Missing => Err(missing()),
            Source::Replicated(manager) => {
                let is_on_voters = record.founders.as_ref().is_some_and(|it| !it.is_empty());
                if let Some(spread) = self.0.spread.as_ref().filter(|_| !is_on_voters)
                    && let Some(group) = spread.open(manager, name).await?
                {
                    let (client, sender) = GroupClient::new(group);
                    self.0.runtime.tasks.add(Box::pin(sender));
                    return Ok((Box::new(Replicated::new(client, manager)), Box::pin(async {})));
                }
                let (client, [sender, maintenance]) = manager.open_instance(name, record).await?;
                self.0.runtime.tasks.add(sender);
                Ok((Box::new(Replicated::new(client, manager)), maintenance))
            }
            #[cfg(feature = "postgres")]
            Source::Postgres(pool) => {
                let restored_at = self.0.runtime.restoring.restored_at("events");
                let backend =
                    crate::postgres::Postgres::open(Arc::clone(pool), name, restored_at).await?;
                Ok((Box::new(backend), Box::pin(async {})))
            }
        }
    }
}

fn missing() -> StoreError {
    let text = "the event store needs raft.voters, which may name only this node, or \
                events.postgres_url_file";
    StoreError::Unusable(text.to_owned())
}

impl fmt::Debug for EventStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} event store", self.0.kind)
    }
}
