//! Refuses a query that has found nothing because a value has another type than the stored ones.
//!
//! A field without a declared type may hold values of any type. This therefore refuses only comparisons that
//! are clearly mistaken, and never a search for the text `abc` among numbers.

use purlin_api::tables::RowCondition;
use purlin_handler::{Problem, verbatim::invalid};
use purlin_tables::{ColumnType, Json, Query};
use serde_json::Value;

use super::problem::problem;

/// The number of rows at each end of the table that show the type of a field.
const SAMPLE_ROWS: usize = 50;

/// A condition, and the types that its value can have.
struct Suspect<'a> {
    field: &'a str,
    value: &'a str,
    types: Vec<ColumnType>,
    /// For an equality, the only stored type that shows a mistake: the number for `"18"`, text for `18`, and a
    /// boolean for a typed `yes`.
    confused_with: Option<ColumnType>,
}

/// `all` lists the table.
pub(super) async fn check(all: &Query<Json>, conditions: &[RowCondition]) -> Result<(), Problem> {
    let mut suspects = Vec::from_iter(conditions.iter().filter_map(Suspect::new));
    let (mut rows, all) = (Vec::new(), || all.clone().limit(SAMPLE_ROWS));
    // The first row usually clears every condition.
    for sample in [all().limit(1), all(), all().backward()] {
        if suspects.is_empty() {
            return Ok(());
        }
        let page = sample.page().await.map_err(problem)?;
        rows.extend(page.rows.iter().filter_map(|it| serde_json::from_str(it.row.as_str()).ok()));
        suspects.retain(|suspect| !suspect.stored(&rows).any(|it| suspect.types.contains(&it)));
    }
    suspects.iter().find_map(|it| it.mistake(&rows)).map_or(Ok(()), |why| Err(invalid(why)))
}

impl<'a> Suspect<'a> {
    fn new(condition: &'a RowCondition) -> Option<Self> {
        let (is, field) = (condition.is.as_deref().unwrap_or("="), &condition.field);
        let value = condition.text.as_deref().or(condition.value.as_deref())?;
        let own = scalar_type(value);
        let types = match own {
            _ if value == "null" || is == "!=" => return None,
            Some(own) if condition.text.is_none() => vec![own],
            Some(own) if is != "^=" => vec![own, ColumnType::Text],
            _ => vec![ColumnType::Text],
        };
        let confused_with = match serde_json::from_str::<String>(value) {
            _ if is != "=" => None,
            Ok(text) => Some(scalar_type(&text).filter(|it| *it != ColumnType::Text)?),
            Err(_) if condition.text.is_none() => Some(ColumnType::Text),
            Err(_) => Some(ColumnType::Boolean),
        };
        Some(Self { field, value, types, confused_with })
    }

    /// Lists the types of the field's values in `rows`.
    fn stored(&self, rows: &[Value]) -> impl Iterator<Item = ColumnType> {
        rows.iter().filter_map(|row| match lookup(row, self.field)? {
            Value::String(_) => Some(ColumnType::Text),
            Value::Number(_) => Some(ColumnType::Number),
            Value::Bool(_) => Some(ColumnType::Boolean),
            _ => None,
        })
    }

    fn mistake(&self, rows: &[Value]) -> Option<String> {
        let Self { field, value, confused_with, .. } = self;
        let stored = self.stored(rows).find(|it| confused_with.is_none_or(|other| other == *it))?;
        Some(format!(
            "cannot compare the field {field:.130?} with {value:.60}: the stored rows have the type {stored}"
        ))
    }
}

/// Returns the type of `text` if it is JSON.
fn scalar_type(text: &str) -> Option<ColumnType> {
    Json::parse(text).ok().filter(|it| it.as_str() == text).and_then(|_| ColumnType::of(text))
}

fn lookup<'a>(row: &'a Value, path: &str) -> Option<&'a Value> {
    row.get(path).or_else(|| {
        let (name, rest) = path.split_once('.')?;
        lookup(row.get(name)?, rest)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn is_refused(condition: &RowCondition) -> bool {
        let rows = [json!({"age": 36, "zip": "10115", "home": {"rented": true}, "none": null})];
        let suspect = Suspect::new(condition);
        let suspect = suspect.filter(|it| !it.stored(&rows).any(|kind| it.types.contains(&kind)));
        suspect.is_some_and(|it| it.mistake(&rows).is_some())
    }

    #[test]
    fn a_value_that_no_stored_value_can_match_is_refused() {
        for typed in
            ["age>=18x", "age<1,5", "age^=3", r#"age="36""#, "home.rented>yes", "home.rented=yes"]
        {
            assert!(is_refused(&RowCondition::parse(typed).unwrap()), "{typed}");
        }
        for (field, is, json) in [("age", "=", r#""36""#), ("zip", "=", "10115"), ("zip", "<", "2")]
        {
            assert!(is_refused(&RowCondition::new(field, is, json)), "{field} {is} {json}");
        }
    }

    #[test]
    fn a_search_that_may_find_another_row_is_accepted() {
        for typed in ["age>=99", "age=abc", r#"age="abc""#, "age=null", "zip=1", "zip>9", "none>a"]
        {
            assert!(!is_refused(&RowCondition::parse(typed).unwrap()), "{typed}");
        }
    }

    #[test]
    fn the_operators_and_quotes_of_other_languages_are_refused() {
        for typed in ["a==1", "a=>1", "a = < 1", "a<>1", "a!==1", "a~=x", "a=~x", "a*=x", "a='x'"] {
            assert_eq!(RowCondition::parse(typed), None, "{typed}");
        }
        for typed in [r#"a="=1""#, "a=x=1", "a>-1", "a=", "a=~/x", "a='s-Hertogenbosch", "rate %>5"]
        {
            assert!(RowCondition::parse(typed).is_some(), "{typed}");
        }
    }
}
