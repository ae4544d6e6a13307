//! One group of tables on this node, and the store that runs its machine.

mod cut;
mod embedded;
mod handles;
#[cfg(feature = "replicated")]
mod replicated;

use std::sync::Arc;

use purlin_backend::{Deferred, StoreError};
use purlin_core::Clock;
use purlin_core::postcard;
use purlin_host::{cut::Pinned, restoring::Restoring};
use purlin_rows::Rows;

#[cfg(feature = "replicated")]
pub(crate) use self::replicated::{Replicated, TableMachine, raise_after_recovery};
pub(crate) use self::{embedded::Embedded, handles::Handles};
use crate::{
    TableError,
    error::Rejection,
    machine::{Answer, Command, Question, Reply, Schema, encode},
    outbox::Outboxes,
    transaction::Turns,
};

/// How recent the state of a read must be. The embedded store always reads the newest state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// It includes every write that was acknowledged before, on any node. A majority confirms this.
    #[default]
    Linearizable,
    /// The same, if no two clocks differ in rate by more than a tenth. The leader answers alone while it
    /// has a lease. Other nodes read linearizably.
    Leased,
    /// This node's copy, which may be arbitrarily old. It needs no majority.
    Stale,
}

/// A [`Consistency`], or the reads of transactions and watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    Of(Consistency),
    /// It includes what this node has written or read.
    Monotonic,
    /// As `Monotonic`, but it waits some seconds for a change.
    News,
}

impl Freshness {
    pub(crate) const LATEST: Self = Self::Of(Consistency::Linearizable);
}

#[derive(Debug)]
pub(crate) enum Store {
    Embedded(Embedded),
    #[cfg(feature = "replicated")]
    Replicated(Replicated),
    /// The group as it was at a cut, or why the cut lacks it.
    Pinned(Result<Arc<dyn Pinned>, String>),
}

#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) name: String,
    pub(crate) store: Deferred<Store>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) turns: Arc<Turns>,
    pub(crate) handles: Handles,
    pub(crate) outboxes: Arc<Outboxes>,
    /// The value of `tables.index_batch_rows`.
    pub(crate) step_rows: usize,
    pub(crate) restoring: Restoring,
}

impl Group {
    /// Waits briefly for the store to open.
    #[purlin_macros::compiled_once]
    pub(crate) async fn opened(&self) -> Result<&Store, StoreError> {
        self.check_not_restoring()?;
        match self.store.get() {
            Some(store) => Ok(store),
            None => self.store.forward(|it| Box::pin(async move { Ok(it) })).await,
        }
    }

    fn check_not_restoring(&self) -> Result<(), StoreError> {
        let refusal =
            self.restoring.refusal(|it| crate::capability::parts::is_closed(it, &self.name));
        refusal.map_or(Ok(()), |why| Err(StoreError::Unavailable(why)))
    }

    pub(crate) async fn execute(&self, command: &Command<'_>) -> Result<Reply, TableError> {
        self.send(encode(command)).await
    }

    #[purlin_macros::compiled_once]
    pub(crate) async fn send(&self, command: Vec<u8>) -> Result<Reply, TableError> {
        let reply = match self.opened().await? {
            Store::Embedded(store) => store.execute(command).await?,
            Store::Pinned(_) => {
                return Err(StoreError::Unusable("a backup only reads".to_owned()).into());
            }
            #[cfg(feature = "replicated")]
            Store::Replicated(store) => {
                let recovery = store.0.group().last_recovery();
                if self.handles.last_recovery() > self.handles.checked() {
                    self.check_handles().await?;
                }
                store.0.execute_after(recovery, command).await?
            }
        };
        let reply: Result<Reply, Rejection> = postcard::from_bytes(&reply)
            .map_err(|why| StoreError::Unknown(format!("cannot decode the reply: {why}")))?;
        Ok(reply?)
    }

    #[purlin_macros::compiled_once]
    pub(crate) async fn ask(
        &self,
        question: &Question<'_>,
        age: Freshness,
    ) -> Result<Answer, TableError> {
        let checked = self.handles.checked();
        let answer = self.ask_store(question, age).await;
        // The read itself may have revealed a recovery.
        if self.handles.last_recovery() > checked && !matches!(answer, Err(TableError::Store(_))) {
            self.check_handles().await?;
        }
        answer
    }

    /// Fails if a recovery has lost a table that is open here, because the caller may have used its id.
    #[purlin_macros::compiled_once]
    async fn check_handles(&self) -> Result<(), TableError> {
        let recovery = self.handles.last_recovery();
        let Answer::Tables(all, _) = self.ask_store(&Question::List, Freshness::LATEST).await?
        else {
            return Err(TableError::unreadable());
        };
        let text = "a recovery has lost a table that this node had opened: open it again";
        self.handles
            .check(recovery, &all)
            .then_some(())
            .ok_or_else(|| StoreError::Unavailable(text.to_owned()).into())
    }

    async fn ask_store(
        &self,
        question: &Question<'_>,
        age: Freshness,
    ) -> Result<Answer, TableError> {
        match self.opened().await? {
            Store::Embedded(store) => Box::pin(store.ask(question, age)).await,
            Store::Pinned(store) => Box::pin(cut::ask(store, question)).await,
            #[cfg(feature = "replicated")]
            Store::Replicated(store) => match store.ask(question, age).await {
                // A member that replays its log may not have reached the table's creation.
                Err(TableError::NotFound(_)) if age == Freshness::Of(Consistency::Stale) => {
                    Box::pin(store.ask(question, Freshness::Monotonic)).await
                }
                answer => answer,
            },
        }
    }

    /// Returns the tables that `question` asks for, and the group's revision.
    pub(crate) async fn schemas(
        &self,
        question: &Question<'_>,
        age: Freshness,
    ) -> Result<(Vec<Schema>, u64), TableError> {
        match Box::pin(self.ask(question, age)).await? {
            Answer::Tables(schemas, revision) => Ok((schemas, revision)),
            _ => Err(TableError::unreadable()),
        }
    }

    /// Reads this node's copy, and blocks the thread meanwhile.
    pub(crate) fn local<T>(&self, read: impl FnOnce(&Rows) -> T) -> Result<T, StoreError> {
        self.check_not_restoring()?;
        match self.store.get() {
            Some(Store::Embedded(store)) => store.local(read),
            #[cfg(feature = "replicated")]
            Some(Store::Replicated(store)) => store.local(read),
            Some(Store::Pinned(_)) | None => {
                Err(StoreError::Unavailable(format!("the group {} is not open", self.name)))
            }
        }
    }

    /// Converts the refusal of [`Group::local`], whose copy may be older than the table.
    pub(crate) fn local_error(&self, rejection: Rejection) -> TableError {
        match self.store.get() {
            #[cfg(feature = "replicated")]
            Some(Store::Replicated(store)) if store.is_behind() => {
                StoreError::Unavailable("this node's copy is catching up".to_owned()).into()
            }
            _ => rejection.into(),
        }
    }

    /// Returns the damage that is known in this node's file.
    pub(crate) fn damage(&self) -> Option<String> {
        match self.store.get()? {
            Store::Embedded(store) => store.damage(),
            Store::Pinned(_) => None,
            #[cfg(feature = "replicated")]
            Store::Replicated(store) => store.0.damage(),
        }
    }
}

impl Question<'_> {
    /// Whether it reads so few rows that a task may answer it without another thread.
    fn is_small(&self) -> bool {
        matches!(self, Self::Get(_) | Self::Find(_) | Self::Describe(_))
    }
}

/// Whether an answer ends the wait of a watch.
fn is_news(answer: &Result<Answer, Rejection>) -> bool {
    !matches!(answer, Ok(Answer::Changes(page)) if page.changes.is_empty() && page.position == page.head)
}
