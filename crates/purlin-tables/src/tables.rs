//! The groups of one node, and the tables in them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use purlin_backend::{Deferred, FirstUse, Record, StoreError, StoreKind, wait_after};
use purlin_core::{Advice, Clock};
use purlin_host::{DataDir, restoring::Restoring};
use tokio::time::Instant;

use crate::{
    Codec as _, Consistency, Definition, Json, Row, Table, TableError, TableInfo,
    capability::STORE,
    column_types::ColumnTypes,
    definition::{as_shard, is_group, split_name},
    limits::check_size,
    machine::{Answer, Command, Question, Reply, Schema},
    outbox::Outboxes,
    query::has_field,
    store::{Embedded, Freshness, Group, Store},
};

/// The group of Purlin's own tables.
pub(crate) const SYSTEM_GROUP: &str = "purlin";
/// How long the creation of a table waits for its group, whose other voters may start later.
const FORM_WITHIN: Duration = Duration::from_secs(30);
const GROUPS_AT_ONCE: usize = 64;

/// The tables of a node. Cheap to clone.
///
/// Each table belongs to a group, which its name gives: `billing.invoices` is in the group `billing`, and
/// `users` in the default group. A group is one Raft group, or one file on a node without `raft.voters`.
///
/// A name with a tag, such as `billing.{acme}.invoices`, is in the sharded store `billing`. The tag chooses
/// its shard, and a transaction can use the tables of one tag.
#[derive(Clone)]
pub struct Tables {
    pub(crate) inner: Arc<Inner>,
    /// Whether this handle may use [`SYSTEM_GROUP`].
    pub(crate) is_system: bool,
}

pub(crate) struct Inner {
    pub(crate) kind: StoreKind,
    pub(crate) source: Source,
    pub(crate) scrub_every: Duration,
    #[cfg(feature = "replicated")]
    pub(crate) shards: Option<purlin_shards::Shards>,
    /// The file that prevents an accidental change of the store.
    pub(crate) record: Record,
    pub(crate) groups_max: usize,
    pub(crate) step_rows: usize,
    pub(crate) groups: Mutex<BTreeMap<String, Arc<Group>>>,
    /// The tables whose changes the next backup includes, each with the positions of its readers.
    pub(crate) tails: Mutex<BTreeMap<String, BTreeSet<u64>>>,
    pub(crate) outboxes: Arc<Outboxes>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) tasks: FirstUse,
    pub(crate) restoring: Restoring,
}

impl Inner {
    pub(crate) fn new_group(
        &self,
        name: &str,
        store: Deferred<Store>,
        recoveries: Arc<AtomicU64>,
    ) -> Group {
        Group {
            name: name.to_owned(),
            store,
            clock: Arc::clone(&self.clock),
            turns: Arc::default(),
            outboxes: Arc::clone(&self.outboxes),
            handles: crate::store::Handles::new(recoveries),
            step_rows: self.step_rows,
            restoring: self.restoring.clone(),
        }
    }
}

/// Where the groups are stored.
pub(crate) enum Source {
    /// The node has no data dir.
    Missing,
    /// All groups are open, as they were at a cut.
    Cut,
    Embedded(Arc<DataDir>),
    #[cfg(feature = "replicated")]
    Replicated(Arc<purlin_backend::GroupManager>),
}

impl Tables {
    /// The group of a table whose name has no dot.
    pub const DEFAULT_GROUP: &str = "default";
    /// The start of the name of each group's Raft group.
    pub const GROUP_PREFIX: &str = STORE.group;

    /// Opens the table of `R`. Creates it or its new indexes if necessary, and waits until they are built.
    /// If a new index needs a field that stored rows lack, this rewrites those rows. Older code can then
    /// no longer use the table, so in a rolling deploy add the field first, and its index in a later one.
    ///
    /// An index that `R` does not declare is kept, so older code can open the table too.
    ///
    /// # Errors
    /// The stored table has another key, `R` changes the table but lacks the field of a stored index, an index cannot be built, or the group did not answer. It is safe
    /// to repeat.
    pub async fn open<R: Row>(&self) -> Result<Table<R>, TableError> {
        self.open_as(R::TABLE).await
    }

    /// As [`Tables::open`], with another name than that of `R`, such as `billing.{acme}.invoices`.
    ///
    /// # Errors
    /// As [`Tables::open`].
    pub async fn open_as<R: Row>(&self, name: &str) -> Result<Table<R>, TableError> {
        if matches!(self.inner.source, Source::Cut) {
            return Ok(self.find(name, Consistency::Linearizable).await?.with_type());
        }
        let definition = Definition { name: name.to_owned(), ..Definition::of::<R>() };
        check_not_reserved(name)?;
        let table = self.create_for(&definition, R::row_fields()).await?.with_type::<R>();
        table.check_fit().await?;
        Box::pin(table.complete_indexes()).await?;
        Ok(table)
    }

    /// Creates a table with JSON rows, or adds the indexes that it lacks. Those of a large table are built
    /// in the background: see [`Table::indexes_ready`].
    ///
    /// # Errors
    /// The definition is invalid, the stored table has another key, or the group did not answer. It is
    /// safe to repeat.
    pub async fn create(&self, definition: &Definition) -> Result<Table<Json>, TableError> {
        check_not_reserved(&definition.name)?;
        self.create_reserved(definition).await?.load_types(Freshness::Monotonic).await
    }

    /// As [`Tables::create`], also for names that begin with `_`. For Purlin's own crates.
    #[doc(hidden)]
    pub async fn create_reserved(
        &self,
        definition: &Definition,
    ) -> Result<Table<Json>, TableError> {
        self.create_for(definition, None).await
    }

    /// `fields` are those of the caller's rows, if it knows them.
    #[purlin_macros::compiled_once]
    async fn create_for(
        &self,
        definition: &Definition,
        fields: Option<&'static [&'static str]>,
    ) -> Result<Table<Json>, TableError> {
        definition.check()?;
        self.check_not_restoring(&definition.name)?;
        let group = match self.shard_of(&definition.name, true).await? {
            Some(shard) => shard,
            None => self.group(self.group_of(&definition.name)?)?,
        };
        let until = Instant::now() + FORM_WITHIN;
        let is_complete = |schema: &Schema| {
            schema.version >= definition.version
                && schema.missing_indexes(definition).is_ok_and(|missing| missing.is_empty())
        };
        let (mut found, revision) = loop {
            match group.schemas(&Question::Find(&definition.name), Freshness::LATEST).await {
                Err(error) if error.advice() == Advice::Retry && Instant::now() < until => {
                    tracing::info!(table = definition.name, %error, "waiting for the table's group");
                    tokio::time::sleep(FORM_WITHIN / 300).await;
                }
                found => break found?,
            }
        };
        if revision == 0 {
            let floor = self.inner.restoring.restored_at("tables");
            #[cfg(feature = "replicated")]
            let floor = match &self.inner.source {
                Source::Replicated(manager) => floor.max(manager.last_loss().await),
                _ => floor,
            };
            if let Some(floor) = floor {
                group.execute(&Command::Raise(floor)).await?;
            }
        }
        match (found.pop(), fields) {
            (Some(schema), _) if is_complete(&schema) => return Ok(Table::new(group, schema)),
            (Some(schema), Some(fields)) => check_indexed_fields(&schema, fields)?,
            _ => {}
        }
        Table::define(group, definition.clone()).await
    }

    /// Opens an existing table with JSON rows, whether or not a Rust type defines it. The handle checks the
    /// column types that the table has declared by now.
    ///
    /// # Errors
    /// [`TableError::NotFound`], or the group did not answer.
    pub async fn table(&self, name: &str) -> Result<Table<Json>, TableError> {
        self.table_with(name, Consistency::Linearizable).await
    }

    /// As [`Tables::table`]. With [`Consistency::Stale`] it needs no majority if this node knows the table.
    ///
    /// # Errors
    /// As [`Tables::table`].
    #[purlin_macros::compiled_once]
    pub async fn table_with(
        &self,
        name: &str,
        read: Consistency,
    ) -> Result<Table<Json>, TableError> {
        // After any other read, this node has seen every earlier declaration.
        let age =
            if read == Consistency::Stale { Freshness::Of(read) } else { Freshness::Monotonic };
        self.find(name, read).await?.load_types(age).await
    }

    /// As [`Tables::table_with`], but saves a read: the handle checks no declared types. For Purlin's own crates.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn find(&self, name: &str, read: Consistency) -> Result<Table<Json>, TableError> {
        self.check_not_restoring(name)?;
        let (group, shard) = (self.group_of(name)?, self.shard_of(name, false).await?);
        let is_open = shard.is_some() || self.inner.groups.lock().contains_key(group);
        if is_open || Box::pin(self.group_names()).await?.iter().any(|other| other == group) {
            let group = shard.unwrap_or_else(|| self.open_group(group));
            for age in [Freshness::Of(read), Freshness::LATEST] {
                if let Some(schema) = group.schemas(&Question::Find(name), age).await?.0.pop() {
                    return Ok(Table::new(group, schema));
                }
            }
        }
        Err(TableError::NotFound(format!("the table {name} does not exist")))
    }

    /// Lists the tables of all groups, in the order of their names.
    ///
    /// # Errors
    /// A group did not answer.
    pub async fn list(&self) -> Result<Vec<TableInfo>, TableError> {
        let (all, failures) = Box::pin(self.list_available()).await?;
        failures.into_values().next().map_or(Ok(all), Err)
    }

    /// As [`Tables::list`], but returns the error of each group that did not answer. For Purlin's own crates.
    #[purlin_macros::compiled_once]
    #[doc(hidden)]
    pub async fn list_available(
        &self,
    ) -> Result<(Vec<TableInfo>, BTreeMap<String, TableError>), TableError> {
        // A restore of all tables may not have created their groups yet.
        self.check_not_restoring("")?;
        let list = |name: String| async move {
            let listed = self.open_group(&name).schemas(&Question::List, Freshness::LATEST).await;
            (name, listed)
        };
        let names = stream::iter(Box::pin(self.group_names()).await?);
        let (mut lists, mut all, mut failures) =
            (names.map(list).buffered(GROUPS_AT_ONCE), Vec::new(), BTreeMap::new());
        while let Some((name, listed)) = lists.next().await {
            match listed {
                Ok((schemas, _)) => all.extend(schemas.into_iter().map(TableInfo::from)),
                Err(error) => drop(failures.insert(name, error)),
            }
        }
        all.sort_by(|left, right| left.name.cmp(&right.name));
        Ok((all, failures))
    }

    /// Removes a table with its rows and indexes. Later writes reuse its space in the file.
    ///
    /// # Errors
    /// As [`Tables::table`].
    #[purlin_macros::compiled_once]
    pub async fn remove(&self, name: &str) -> Result<(), TableError> {
        let table = self.find(name, Consistency::Linearizable).await?;
        // The types go first, so that a later table of this name cannot inherit them.
        if !table.read_types(Freshness::Monotonic).await?.is_empty() {
            table.update_types(&|_| Ok(ColumnTypes::new())).await?;
        }
        table.group.execute(&Command::RemoveTable(table.id())).await.map(drop)
    }

    /// Returns `embedded` or `replicated`.
    #[must_use]
    pub fn store(&self) -> &'static str {
        self.inner.kind.as_str()
    }

    /// Rebuilds the sizes and indexes from this node's copy of a group, and lists the differences.
    #[purlin_macros::compiled_once]
    #[doc(hidden)]
    pub async fn verify(&self, group: &str) -> Result<Vec<String>, TableError> {
        match self.group(group)?.ask(&Question::Verify, Freshness::LATEST).await? {
            Answer::Differences(differences) => Ok(differences),
            _ => Err(TableError::unreadable()),
        }
    }

    fn check_not_restoring(&self, table: &str) -> Result<(), StoreError> {
        let refusal =
            self.inner.restoring.refusal(|it| it.has(&crate::capability::parts::part_of(table)));
        refusal.map_or(Ok(()), |why| Err(StoreError::Unavailable(why)))
    }

    fn group_of<'a>(&self, table: &'a str) -> Result<&'a str, TableError> {
        match split_name(table)?.0 {
            SYSTEM_GROUP if !self.is_system => Err(TableError::Invalid(format!(
                "the group {SYSTEM_GROUP} is reserved: use another name"
            ))),
            group => Ok(group),
        }
    }

    /// A node without Raft has no sharded stores.
    #[cfg(not(feature = "replicated"))]
    fn shard_of(
        &self,
        table: &str,
        _: bool,
    ) -> std::future::Ready<Result<Option<Arc<Group>>, TableError>> {
        let text = format!(
            "a table with a tag needs raft.voters and a sharded store, unlike these {self:?}"
        );
        std::future::ready(if table.contains('{') {
            Err(TableError::Invalid(text))
        } else {
            Ok(None)
        })
    }

    /// Lists the groups that any node has used.
    #[cfg_attr(
        not(feature = "replicated"),
        expect(clippy::unused_async, reason = "only Raft waits")
    )]
    pub(crate) async fn group_names(&self) -> Result<Vec<String>, TableError> {
        let mut names: Vec<_> = self.inner.groups.lock().keys().cloned().collect();
        #[cfg(feature = "replicated")]
        if let Source::Replicated(manager) = &self.inner.source {
            names.extend(manager.instances().await?);
        }
        let is_cut = matches!(self.inner.source, Source::Cut);
        names.retain(|name| (is_cut || is_group(name)) && (self.is_system || name != SYSTEM_GROUP));
        #[cfg(feature = "replicated")]
        names.extend(self.shard_names().await?);
        names.sort();
        names.dedup();
        Ok(names)
    }

    /// Returns the groups that this node has opened.
    pub(crate) fn opened(&self) -> Vec<Arc<Group>> {
        self.inner.groups.lock().values().cloned().collect()
    }

    /// Returns a group, and creates it if the limit allows that. A group is never deleted.
    pub(crate) fn group(&self, name: &str) -> Result<Arc<Group>, TableError> {
        let is_counted = |name: &str| {
            ![Self::DEFAULT_GROUP, SYSTEM_GROUP].contains(&name) && as_shard(name).is_none()
        };
        let groups = self.inner.groups.lock();
        if is_counted(name) && !groups.contains_key(name) {
            let count = groups.keys().filter(|it| is_counted(it)).count() + 2;
            check_size("the number of groups (tables.groups_max)", count, self.inner.groups_max)?;
        }
        drop(groups);
        Ok(self.open_group(name))
    }

    pub(crate) fn open_group(&self, name: &str) -> Arc<Group> {
        let mut groups = self.inner.groups.lock();
        if let Some(group) = groups.get(name) {
            return Arc::clone(group);
        }
        let recoveries = match &self.inner.source {
            #[cfg(feature = "replicated")]
            Source::Replicated(manager) => manager.last_recovery(),
            _ => Arc::default(),
        };
        let store = Deferred::new(&STORE, self.inner.kind);
        let group = Arc::new(self.inner.new_group(name, store, recoveries));
        if matches!(self.inner.source, Source::Missing | Source::Cut) {
            group.store.set_error(missing());
            return group;
        }
        groups.insert(name.to_owned(), Arc::clone(&group));
        drop(groups);
        self.inner.tasks.start();
        let (tables, opening) = (self.clone(), Arc::clone(&group));
        self.inner.tasks.add(Box::pin(async move {
            let mut last_error = None;
            while let Err(error) = Box::pin(tables.connect(&opening)).await {
                opening.store.set_error(error.clone());
                wait_after(&format!("group {} of tables", opening.name), error, &mut last_error)
                    .await;
            }
        }));
        group
    }

    async fn connect(&self, group: &Group) -> Result<(), StoreError> {
        #[cfg(feature = "replicated")]
        if let Some(shard) = as_shard(&group.name) {
            return self.connect_shard(group, shard).await;
        }
        let Inner { source, record, clock, tasks, .. } = &*self.inner;
        let store = match (source, record.instance(&group.name).await?) {
            (Source::Missing | Source::Cut, _) => return Err(missing()),
            (Source::Embedded(data), mut record) => {
                let file = format!("tables_{}.rows", group.name);
                let open = Embedded::open(
                    Arc::clone(data),
                    &group.name,
                    Arc::clone(clock),
                    self.inner.scrub_every,
                );
                let (store, writer) = record.open_embedded(&file, open).await?;
                tasks.add(writer);
                Store::Embedded(store)
            }
            #[cfg(feature = "replicated")]
            (Source::Replicated(manager), record) => {
                let (client, started) = manager.open_instance(&group.name, record).await?;
                started.into_iter().for_each(|task| tasks.add(task));
                Store::Replicated(crate::store::Replicated(client))
            }
        };
        group.store.set_store(Box::new(store));
        Ok(())
    }
}

impl Table<Json> {
    pub(crate) async fn define(
        group: Arc<Group>,
        definition: Definition,
    ) -> Result<Self, TableError> {
        match group.execute(&Command::Define(definition, group.step_rows)).await? {
            Reply::Defined(schema) => Ok(Self::new(group, *schema)),
            _ => Err(TableError::unreadable()),
        }
    }
}

fn check_not_reserved(name: &str) -> Result<(), TableError> {
    match split_name(name)?.1.starts_with('_') {
        true => Err(TableError::Invalid(format!(
            "cannot create {name}: names that begin with `_` are reserved"
        ))),
        false => Ok(()),
    }
}

/// Refuses a change by code whose rows a stored index would refuse. After the change, the earlier code could not write either.
fn check_indexed_fields(
    Schema { name, indexes, .. }: &Schema,
    fields: &[&str],
) -> Result<(), TableError> {
    for index in indexes.iter().filter(|it| it.definition.is_strict && it.is_maintained()) {
        if let Some(field) = index.definition.fields.iter().find(|it| !has_field(fields, it)) {
            let index = index.definition.name();
            return Err(TableError::Invalid(format!(
                "the table {name} has an index on {field}, which this row type lacks, so nothing was changed: keep the field, \
                 or run `purlin table index remove {name} {index}` when no running code needs that index"
            )));
        }
    }
    Ok(())
}

fn missing() -> StoreError {
    StoreError::Unusable("tables need a data dir: set node.data_dir".to_owned())
}

impl fmt::Debug for Tables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} tables", self.store())
    }
}
