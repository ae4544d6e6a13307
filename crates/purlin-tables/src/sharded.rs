//! The tables of a sharded store. Each of its shards is a group, whose name is `STORE#NUMBER`.

use std::sync::Arc;

use purlin_backend::{GroupClient, StoreError};
use purlin_consensus::OnDisk;
use purlin_host::Host;
use purlin_shards::{Kind, ShardError, Shards, ShardsCapability};

use crate::{
    TableError, Tables,
    store::{Group, Replicated, Store, TableMachine},
};

/// Lets the node hold shards of tables, also if it never uses one itself.
pub(crate) fn register(host: &Host) -> Option<Shards> {
    let shards = host.started::<ShardsCapability>()?.shards().clone();
    shards.register::<OnDisk<TableMachine>>(Kind::Tables);
    Some(shards)
}

impl Tables {
    /// Returns the shard of a table with a tag, and `None` for any other table. With `creates`, the first
    /// table of a store creates the shards of its tables.
    #[purlin_macros::compiled_once]
    pub(crate) async fn shard_of(
        &self,
        table: &str,
        creates: bool,
    ) -> Result<Option<Arc<Group>>, TableError> {
        let Some((store, _)) = table.split_once(".{") else {
            return if creates {
                Box::pin(self.check_untagged(table)).await.map(|()| None)
            } else {
                Ok(None)
            };
        };
        let shards = self.inner.shards.as_ref().ok_or_else(|| convert(ShardError::Disabled))?;
        let count = match creates {
            true => Box::pin(shards.ensure(Kind::Tables, store)).await.map(Some),
            false => Box::pin(shards.count(Kind::Tables, store)).await,
        };
        let missing = || TableError::NotFound(format!("the table {table} does not exist"));
        let index = purlin_shards::shard_of(table, count.map_err(convert)?.ok_or_else(missing)?);
        Ok(Some(self.open_group(&format!("{store}#{index}"))))
    }

    /// Refuses a new group with the name of a sharded store, because the table's tag was probably forgotten.
    async fn check_untagged(&self, table: &str) -> Result<(), TableError> {
        let (Some(shards), Some((store, name))) = (&self.inner.shards, table.split_once('.'))
        else {
            return Ok(());
        };
        if shards.knows(Kind::Keys, store)
            && !self.group_names().await?.iter().any(|it| it == store)
        {
            return Err(TableError::Invalid(format!(
                "{store} is a sharded store: give the table a tag, as in {store}.{{TAG}}.{name}"
            )));
        }
        Ok(())
    }

    #[purlin_macros::compiled_once]
    pub(crate) async fn shard_names(&self) -> Result<Vec<String>, TableError> {
        let Some(shards) = &self.inner.shards else { return Ok(Vec::new()) };
        let stores = Box::pin(shards.counts(Kind::Tables)).await.map_err(convert)?;
        let names =
            |(store, count): (String, u32)| (0..count).map(move |at| format!("{store}#{at}"));
        Ok(stores.into_iter().flat_map(names).collect())
    }

    pub(crate) fn open_held_shards(&self) {
        for (store, index) in self.inner.shards.iter().flat_map(|it| it.held(Kind::Tables)) {
            self.open_group(&format!("{store}#{index}"));
        }
    }

    pub(crate) async fn connect_shard(
        &self,
        group: &Group,
        (store, index): (&str, usize),
    ) -> Result<(), StoreError> {
        let opened = match &self.inner.shards {
            Some(shards) => shards.group(Kind::Tables, store, index).await,
            None => Err(ShardError::Disabled),
        };
        let (inner, name) = (Arc::downgrade(&self.inner), group.name.clone());
        // A new store of the same name gets new groups.
        let forget = move || drop(inner.upgrade().map(|inner| inner.groups.lock().remove(&name)));
        match opened {
            Ok((raft_group, removed)) => {
                let (client, sender) = GroupClient::new(raft_group);
                group.store.set_store(Box::new(Store::Replicated(Replicated(client))));
                self.inner.tasks.add(Box::pin(async move {
                    tokio::select! {
                        biased;
                        () = removed => forget(),
                        () = sender => {}
                    }
                }));
            }
            Err(error @ ShardError::NotFound(_)) => {
                group.store.set_error(StoreError::Unusable(error.to_string()));
                forget();
            }
            Err(error) => return Err(StoreError::Unavailable(error.to_string())),
        }
        Ok(())
    }
}

/// The outcome concerns the store's shards. The table's own request was not sent.
fn convert(error: ShardError) -> TableError {
    match error {
        ShardError::NotFound(_) => TableError::NotFound(error.to_string()),
        ShardError::Unavailable(why) | ShardError::Unknown(why) => {
            StoreError::Unavailable(why).into()
        }
        error => TableError::Invalid(error.to_string()),
    }
}
