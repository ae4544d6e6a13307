//! Checks the rows of a file for what a node would refuse only after it has stored earlier rows.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher as _, RandomState},
};

use purlin_command::splitter::Object;
use purlin_tables::{
    ColumnType, encode_value,
    limits::{INDEXED_BYTES_MAX, KEY_BYTES_MAX, ROW_BYTES_MAX},
};

use super::known::{KnownFields, Origin};
use crate::commands::{
    cell::shown,
    json::{self, Fields},
};

/// The most keys and unique values that are kept to find repetitions. They need about 100 MB.
const VALUES_MAX: usize = 3_000_000;

pub(super) struct Checker<'a> {
    /// The key, and then the indexes.
    rules: Vec<Rule<'a>>,
    /// The known types. A stored type is removed after its first warning.
    types: BTreeMap<String, (ColumnType, Origin)>,
    /// The typed fields that may be nested.
    paths: Vec<&'a str>,
    warnings: Vec<String>,
    /// The line of each key and unique value, by its hash. The hashes differ between runs, so a
    /// collision, which is very rare, does not refuse a file twice.
    lines: HashMap<u64, u64>,
    hasher: RandomState,
    /// The first line whose values exceeded [`VALUES_MAX`].
    full_at: Option<u64>,
    rows: u64,
}

struct Rule<'a> {
    fields: &'a [String],
    is_unique: bool,
    /// Whether any row has all the fields.
    is_used: bool,
}

impl<'a> Checker<'a> {
    pub(super) fn new(KnownFields { table, types, .. }: &'a KnownFields<'a>) -> Self {
        let indexes = table.indexes.iter().filter(|it| it.state != "failed");
        let all = [(&table.key, true)].into_iter().chain(indexes.map(|it| (&it.fields, it.unique)));
        let rules = all.map(|(fields, is_unique)| Rule { fields, is_unique, is_used: false });
        let (lines, hasher, warnings) = Default::default();
        let paths = types.keys().map(String::as_str).filter(|it| it.contains('.')).collect();
        Self {
            rules: rules.collect(),
            types: types.clone(),
            paths,
            warnings,
            lines,
            hasher,
            full_at: None,
            rows: 0,
        }
    }

    pub(super) fn check(&mut self, Object { line, text }: &Object) -> Result<(), String> {
        let fields = Fields::parse(text).map_err(|error| {
            let (message, line) = (error.to_string(), line + error.line().saturating_sub(1) as u64);
            format!(
                "line {line}: {}",
                message.rsplit_once(" at line ").map_or(&*message, |it| it.0)
            )
        })?;
        let size = json::on_one_line(text).len();
        if size > ROW_BYTES_MAX {
            return Err(format!("line {line}: row of {size} bytes exceeds limit {ROW_BYTES_MAX}"));
        }
        self.rows += 1;
        self.check_types(&fields, *line)?;
        (0..self.rules.len())
            .try_for_each(|rule| self.check_rule(rule, &fields, *line))
            .map_err(|why| format!("line {line}: {why}"))
    }

    /// Refuses a value against a declared type. A type that only the stored rows show gives a warning.
    fn check_types(&mut self, row: &Fields<'_>, line: u64) -> Result<(), String> {
        let nested = self.paths.iter().filter_map(|path| Some((*path, row.get(path)?)));
        for (field, json) in row.0.iter().map(|it| (it.0.as_str(), it.1)).chain(nested) {
            let Some(&(expected, origin)) = self.types.get(field).filter(|it| !it.0.allows(json))
            else {
                continue;
            };
            let (name, json) = (shown(field), json::on_one_line(json));
            let text = format!(
                "line {line}: field {name} is {json:.40}, but {}",
                origin.explain(expected)
            );
            if origin == Origin::Declared {
                return Err(text);
            }
            self.warnings.push(format!(
                "warning: {text}; keys, unique indexes and queries tell the types apart"
            ));
            self.types.remove(field);
        }
        Ok(())
    }

    fn check_rule(&mut self, number: usize, row: &Fields<'_>, line: u64) -> Result<(), String> {
        let (rule, is_key) = (&mut self.rules[number], number == 0);
        let (mut values, mut is_complete, mut has_null) = (Vec::new(), true, false);
        for field in rule.fields {
            let json = row.get(field);
            is_complete &= json.is_some();
            has_null |= json.is_none_or(|it| it == "null");
            if is_key && has_null {
                return Err(format!("the row lacks the key {}", shown(field)));
            }
            if row.0.iter().filter(|it| it.0 == *field).count() > 1 {
                return Err(format!("the row has the field {} twice", shown(field)));
            }
            encode_value(json.unwrap_or("null"), &mut values)
                .map_err(|why| format!("{} {why}", shown(field)))?;
        }
        let limit = if is_key { KEY_BYTES_MAX } else { INDEXED_BYTES_MAX };
        if values.len() > limit {
            let what =
                if is_key { "the key".into() } else { format!("index {}", rule.fields.join(",")) };
            return Err(format!("{what} has {} bytes, which exceeds limit {limit}", values.len()));
        }
        rule.is_used |= is_complete;
        if !rule.is_unique || has_null {
            return Ok(());
        }
        let hash = self.hasher.hash_one((number, values));
        if let Some(first) = self.lines.get(&hash) {
            let value = |field: &String| {
                let json = row.get(field).unwrap_or_default();
                format!(
                    "{field} {}",
                    json::text_of(json).map_or_else(|| json.into(), |it| shown(&it))
                )
            };
            let values = rule.fields.iter().map(value).collect::<Vec<_>>().join(", ");
            let what = if is_key { "key" } else { "unique value" };
            return Err(format!("line {first} has the same {what}: {values}"));
        }
        if self.lines.len() < VALUES_MAX {
            self.lines.insert(hash, line);
        } else {
            self.full_at.get_or_insert(line);
        }
        Ok(())
    }

    /// Returns the number of rows.
    pub(super) fn finish(self, notes: &mut Vec<String>) -> u64 {
        notes.extend(self.warnings);
        for rule in self.rules.iter().filter(|it| !it.is_used && self.rows > 0) {
            let index = rule.fields.join(",");
            notes.push(format!("warning: no row has the fields of index {index}"));
        }
        notes.extend(self.full_at.map(|line| {
            format!(
                "warning: the rows from line {line} on were not compared with each other: of two with the same key, the later one is kept"
            )
        }));
        self.rows
    }
}
