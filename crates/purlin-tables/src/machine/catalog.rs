//! Creates, extends and removes tables and indexes.

use bytes::Bytes;

use super::{
    Machine, Reply, Schema,
    layout::{INDEXES, Index, find, name_key, prefix, rows_prefix},
};
use crate::{
    Definition, IndexState,
    definition::IndexDefinition,
    error::Rejection,
    limits::{INDEXES_MAX, TABLES_MAX},
};

/// The removed tables and indexes that are still being deleted. At this bound, no new ones are created.
const REMOVED_MAX: usize = 1_024;

impl Machine<'_> {
    /// Never removes an index or lowers the version, so older code can open the table.
    pub(super) fn define(
        &mut self,
        definition: Definition,
        step_rows: usize,
    ) -> Result<Reply, Rejection> {
        definition.check().map_err(|error| Rejection::Invalid(error.to_string()))?;
        if self.state.removed.len() >= REMOVED_MAX {
            return Err(Rejection::TooLarge(
                "too many removed tables are still being deleted".into(),
            ));
        }
        let table = match find(self.rows, &definition.name) {
            Some(table) => table,
            None => self.create(&definition)?,
        };
        let schema = self.load(table)?;
        let added = schema.missing_indexes(&definition)?;
        schema.version = schema.version.max(definition.version);
        schema.indexes.retain(|known| added.iter().all(|it| it.fields != known.definition.fields));
        for definition in added {
            self.state.last_id += 1;
            let (id, next) = (self.state.last_id, Bytes::copy_from_slice(&rows_prefix(table)));
            let index = Index {
                id,
                definition,
                state: IndexState::Building,
                next,
                step_rows: step_rows.max(1),
                built: 0,
                lacking: 0,
            };
            self.load(table)?.indexes.push(index);
        }
        // A small table is complete after this step, so its caller need not wait.
        self.build(table);
        Ok(Reply::Defined(Box::new(self.load(table)?.clone())))
    }

    fn create(&mut self, Definition { name, key, .. }: &Definition) -> Result<u32, Rejection> {
        if self.state.tables as usize >= TABLES_MAX {
            let text =
                format!("the group has {TABLES_MAX} tables, which is its limit: use another group");
            return Err(Rejection::TooLarge(text));
        }
        self.state.tables += 1;
        self.state.last_id += 1;
        self.state.revision += 1;
        let (id, revision) = (self.state.last_id, self.state.revision);
        self.rows.put(&name_key(name), &id.to_be_bytes());
        let (name, key, indexes) = (name.clone(), key.clone(), Vec::new());
        let schema = Schema {
            id,
            name,
            key,
            version: 1,
            indexes,
            rows: 0,
            bytes: 0,
            created: revision,
            revision,
        };
        self.schemas.insert(id, schema);
        Ok(id)
    }

    pub(super) fn remove_table(&mut self, table: u32) -> Result<(), Rejection> {
        self.load(table)?;
        let schema = self.schemas.remove(&table).expect("it was loaded");
        schema.delete(self.rows);
        self.state.tables -= 1;
        self.delete_later(&rows_prefix(table));
        schema.indexes.iter().for_each(|index| self.delete_later(&prefix(INDEXES, index.id)));
        Ok(())
    }

    pub(super) fn remove_index(&mut self, table: u32, fields: &[String]) -> Result<(), Rejection> {
        let schema = self.load(table)?;
        let Some(at) = schema.indexes.iter().position(|it| it.definition.fields == fields) else {
            let text = format!("the table {} has no index {:.300}", schema.name, fields.join(","));
            return Err(Rejection::NotFound(text));
        };
        let index = schema.indexes.remove(at);
        self.delete_later(&prefix(INDEXES, index.id));
        Ok(())
    }
}

impl Schema {
    /// Returns the indexes of `wanted` that must be built, which include those whose build has failed.
    pub(crate) fn missing_indexes(
        &self,
        wanted: &Definition,
    ) -> Result<Vec<IndexDefinition>, Rejection> {
        let name = &self.name;
        if self.key != wanted.key {
            let (key, other) = (self.key.join(","), wanted.key.join(","));
            let text =
                format!("the table {name} has the key {key}, not {other}: a key cannot change");
            return Err(Rejection::Invalid(text));
        }
        let (mut missing, mut count) = (Vec::new(), self.indexes.len());
        for index in &wanted.indexes {
            let known = self.indexes.iter().find(|known| known.definition.fields == index.fields);
            count += usize::from(known.is_none());
            match known.filter(|known| known.is_maintained()) {
                None => missing.push(index.clone()),
                Some(known) if index.is_unique && !known.definition.is_unique => {
                    let index = index.name();
                    let text =
                        format!("the index {index} of {name} is not unique: remove it first");
                    return Err(Rejection::Invalid(text));
                }
                Some(_) => {}
            }
        }
        if count > INDEXES_MAX {
            let text =
                format!("{name} would have {count} indexes, which exceeds limit {INDEXES_MAX}");
            return Err(Rejection::TooLarge(text));
        }
        Ok(missing)
    }
}
