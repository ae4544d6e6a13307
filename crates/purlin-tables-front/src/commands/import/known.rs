//! What the table's definition and a sample of its rows say about the names and types of its fields.

use std::collections::{BTreeMap, BTreeSet};

use purlin_api::tables::{RawJson, TableReport};
use purlin_tables::ColumnType;

use crate::commands::json::Fields;

/// What has decided the type of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The option `--type`.
    Option,
    /// The table's declaration.
    Declared,
    /// All values of the field in the sample.
    Stored,
}

pub(super) struct KnownFields<'a> {
    pub(super) table: &'a TableReport,
    /// The fields of the definition, and then those of the sample.
    pub(super) names: Vec<String>,
    pub(super) types: BTreeMap<String, (ColumnType, Origin)>,
}

impl<'a> KnownFields<'a> {
    pub(super) fn new(table: &'a TableReport, sample: &[RawJson]) -> Self {
        let indexed = table.key.iter().chain(table.indexes.iter().flat_map(|it| &it.fields));
        let mut stored = BTreeMap::<String, BTreeSet<_>>::new();
        for row in sample.iter().filter_map(|row| Fields::parse(row).ok()) {
            let nested = indexed.clone().filter_map(|path| Some((path, row.get(path)?)));
            for (name, json) in row.0.iter().map(|it| (&it.0, it.1)).chain(nested) {
                let types = stored.entry(name.clone()).or_default();
                types.extend((json != "null").then(|| ColumnType::of(json)));
            }
        }
        let names = indexed.chain(table.types.keys()).chain(stored.keys()).cloned().collect();
        let uniform = stored.into_iter().filter(|it| it.1.len() == 1);
        let stored =
            uniform.filter_map(|(name, it)| Some((name, ((*it.first()?)?, Origin::Stored))));
        let declared = table.types.iter().filter_map(|(name, it)| {
            Some((name.clone(), (ColumnType::parse(it)?, Origin::Declared)))
        });
        let mut types = BTreeMap::from_iter(stored);
        types.extend(declared);
        Self { table, names, types }
    }

    pub(super) fn is_key(&self, field: &str) -> bool {
        self.table.key.iter().any(|it| it == field)
    }
}

impl Origin {
    /// Completes "the column has this cell, but …".
    pub(super) fn explain(self, expected: ColumnType) -> String {
        match self {
            Self::Option => format!("--type gives it the type {expected}"),
            Self::Declared => format!("the table declares the type {expected}"),
            Self::Stored => format!("the stored rows have the type {expected}"),
        }
    }
}
