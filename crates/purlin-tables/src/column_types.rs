//! The declared types of a JSON table's fields.
//!
//! They are one row of the table `_types` in the same group, and the handles check them. The machine does not
//! know them, so replicas of all releases apply the same commands.

use std::{collections::BTreeMap, fmt, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::{
    Json, Table, TableError, Transaction,
    definition::check_fields,
    limits::{PAGE_ROWS_MAX, check_size},
    machine::Question,
    store::Freshness,
    transaction,
    value::Object,
};

pub(crate) const TYPES_TABLE: &str = "_types";
/// The number of fields with a type in one table.
const TYPES_MAX: usize = 256;

/// The type of a field's values. Each type also allows null. For Purlin's own crates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
// It is stored, so add variants at the end.
pub enum ColumnType {
    /// A JSON string.
    Text,
    /// A JSON number.
    Number,
    /// `true` or `false`.
    Boolean,
}

pub(crate) type ColumnTypes = BTreeMap<String, ColumnType>;
/// The new type of each listed field. `None` removes the type.
type TypeChanges = BTreeMap<String, Option<ColumnType>>;

/// A row of `_types`.
#[derive(Serialize, Deserialize)]
struct Declaration {
    table: String,
    types: ColumnTypes,
}

impl ColumnType {
    /// Returns the type with this name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Text, Self::Number, Self::Boolean].into_iter().find(|it| it.to_string() == name)
    }

    /// Returns the type of a valid JSON value, or `None` for null, an array or an object.
    #[must_use]
    pub fn of(json: &str) -> Option<Self> {
        match json.as_bytes().first()? {
            b'"' => Some(Self::Text),
            b'-' | b'0'..=b'9' => Some(Self::Number),
            b't' | b'f' => Some(Self::Boolean),
            _ => None,
        }
    }

    /// Whether a field of this type may have the valid JSON value `json`.
    #[must_use]
    pub fn allows(self, json: &str) -> bool {
        json == "null" || Self::of(json) == Some(self)
    }
}

impl fmt::Display for ColumnType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text => "text",
            Self::Number => "number",
            Self::Boolean => "boolean",
        })
    }
}

impl Table<Json> {
    /// Returns the types that were declared when this handle was opened. For Purlin's own crates.
    #[doc(hidden)]
    pub fn column_types(&self) -> impl Iterator<Item = (&str, ColumnType)> {
        self.types.iter().flat_map(|it| it.iter()).map(|(field, it)| (field.as_str(), *it))
    }

    /// Declares the types of fields, or removes them, and returns a handle that checks them. For Purlin's own
    /// crates.
    ///
    /// # Errors
    /// A field has another declared type, or a stored row has a value of another type. It is safe to repeat.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn declare_types(&self, changes: &TypeChanges) -> Result<Self, TableError> {
        let known = self.read_types(Freshness::LATEST).await?;
        let mut types = self.changed_types(known.clone(), changes)?;
        if types != known {
            types.retain(|field, _| !known.contains_key(field));
            self.check_stored_rows(&types).await?;
            types = self.update_types(&|known| self.changed_types(known, changes)).await?;
        }
        Ok(self.with_types(types))
    }

    /// Returns a handle that checks the table's declared types.
    pub(crate) async fn load_types(self, age: Freshness) -> Result<Self, TableError> {
        Ok(self.with_types(self.read_types(age).await?))
    }

    #[purlin_macros::compiled_once]
    pub(crate) async fn read_types(&self, age: Freshness) -> Result<ColumnTypes, TableError> {
        let name = self.name_beside(TYPES_TABLE);
        let Some(schema) = self.group.schemas(&Question::Find(&name), age).await?.0.pop() else {
            return Ok(ColumnTypes::new());
        };
        let declarations = Self::new(Arc::clone(&self.group), schema);
        let (row, _) = declarations.fetch(&declarations.row_key(self.name())?, age).await?;
        decode(row.map(|row| declarations.decode_row(&row)).transpose()?)
    }

    /// Replaces the stored types with the result of `change`, and returns it.
    #[purlin_macros::compiled_once]
    pub(crate) async fn update_types(
        &self,
        change: &(dyn Fn(ColumnTypes) -> Result<ColumnTypes, TableError> + Sync),
    ) -> Result<ColumnTypes, TableError> {
        let declarations = &self.beside(TYPES_TABLE, "table").await?;
        let key = &Json::from_value(self.name())?;
        let update = |tx: Transaction| async move {
            let types = change(decode(tx.get(declarations, key).await?)?)?;
            let row = Declaration { table: self.name().to_owned(), types };
            match row.types.is_empty() {
                true => tx.delete(declarations, key)?,
                false => tx.put(declarations, &Json::from_value(&row)?)?,
            }
            Ok(row.types)
        };
        transaction::run(Transaction::WITHIN, update).await
    }

    fn with_types(&self, types: ColumnTypes) -> Self {
        let mut table = self.clone();
        table.types = (!types.is_empty()).then(|| Arc::new(types));
        table
    }

    /// Never replaces a type, so that the script of an earlier release cannot change it back.
    fn changed_types(
        &self,
        mut types: ColumnTypes,
        changes: &TypeChanges,
    ) -> Result<ColumnTypes, TableError> {
        for (field, new) in changes {
            check_fields("a type", std::slice::from_ref(field))?;
            let Some(new) = *new else {
                types.remove(field);
                continue;
            };
            if let Some(old) = types.insert(field.clone(), new).filter(|old| *old != new) {
                return Err(TableError::Invalid(format!(
                    "the field {field:?} of {} has the type {old}, not {new}: to change it, declare the type any first",
                    self.name()
                )));
            }
        }
        check_size("the number of fields with a type", types.len(), TYPES_MAX).map(|()| types)
    }

    async fn check_stored_rows(&self, types: &ColumnTypes) -> Result<(), TableError> {
        let mut query = (!types.is_empty()).then_some(self.query().limit(PAGE_ROWS_MAX));
        while let Some(current) = query {
            let page = current.page().await?;
            for json in page.rows.iter().map(|it| it.row.as_str().as_bytes()) {
                Object::parse(json).and_then(|row| check_row(types, &row)).map_err(|why| {
                    let row = self.schema.describe(json);
                    TableError::Invalid(format!("cannot declare the types: in {row}, {why}"))
                })?;
            }
            query = page.next.map(|next| current.after(&next));
        }
        Ok(())
    }
}

pub(crate) fn check_row(types: &ColumnTypes, row: &Object<'_>) -> Result<(), String> {
    for (field, expected) in types {
        if let Some(json) = row.get(field)?.filter(|json| !expected.allows(json)) {
            return Err(format!(
                "the field {field:?} must have the type {expected}, but is {json:.60}"
            ));
        }
    }
    Ok(())
}

fn decode(row: Option<Json>) -> Result<ColumnTypes, TableError> {
    let Some(row) = row else { return Ok(ColumnTypes::new()) };
    let types = serde_json::from_str::<Declaration>(row.as_str()).map(|it| it.types);
    types.map_err(|why| TableError::Undecodable(format!("invalid row in {TYPES_TABLE}: {why}")))
}
